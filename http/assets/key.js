// The form that reads, writes and deletes one key.

import { Refused, describe, getJson, sleep } from "./api.js";
import { $, button, code, confirmed, facts, hint, make, notice, onSubmit, patch, span, withCode } from "./dom.js";
import * as editor from "./editor.js";
import { deleteFolder } from "./folder.js";
import { base64, date, decoded, keyText, named, plural, size, unbase64, utf8 } from "./format.js";
import { isLinearizable, isSame, keyPath, read, reread, write } from "./kv.js";
import { compareReplicas } from "./replicas.js";
import { clearReport, offerQuorums, requestOptions } from "./request-options.js";
import { bucketNamed, can, keyAddress, onAdmin, remember, session } from "./session.js";

/** For how long a queued write is followed. */
const FOLLOW_MS = 60000;
/** No node accepts a larger value. */
const UPLOAD_MAX = 64 << 20;
const SUPERSEDED = "A newer version already exists and is kept.";

/**
 * The last state that the user saw of one key: `at` and its `path`, whether it `exists`, and its `etag`, `context`,
 * `collection` and `expires` (0 for never, absent if unknown). Only the user's actions change it, never a refresh.
 */
let seen = {};
/** The refresh of the open key: the newer state that is `shown`, and the time of its last success. */
let watch = {};

function chosenKey() {
  const text = $("key").value;
  if (text === "") throw new Refused("Key required", "A key must be 1 to 1024 bytes.");
  if ($("key-form-of").value === "text") return utf8(text);
  try {
    return unbase64(text);
  } catch {
    throw new Refused("Invalid base64", "Choose “text” to use the key as typed.");
  }
}

const chosen = () => ({ bucket: $("bucket").value, key: chosenKey() });
const knownOf = (at) => (seen.path === keyPath(at) ? seen : {});

function see(at, { exists, etag, context, siblings, collection, expires_ms: expires }) {
  seen = { at, path: keyPath(at), exists, etag, collection, context: context ?? undefined, expires: siblings ? undefined : expires };
  $("ttl").placeholder = seen.expires === undefined ? "default" : "unchanged";
  // The user may have gone to another page meanwhile.
  if (!$("page-keys").hidden) remember(keyAddress(at.bucket, at.key));
  document.dispatchEvent(new CustomEvent("key-opened", { detail: at }));
}

const show = (...children) => $("result").replaceChildren(make("div", {}, children));

function say(mood, title, detail = "", ...more) {
  show(make("p", { className: `notice ${mood}` }, make("b", { className: "outcome" }, title), detail && [" ", detail]), more);
}

function download(key, bytes, type) {
  return make("a", { href: editor.blobUrl(bytes, type), download: (keyText(key) ?? named(key)).split("/").pop() || "value" }, "Download");
}

const expiry = (ms) => (ms ? date(ms) : "never");

function showFacts(at, reply, value) {
  const written = reply.written && date(Date.parse(reply.written));
  $("key-facts").replaceChildren(facts({
    Written: written, Expires: reply.expires_ms === undefined ? "" : expiry(reply.expires_ms), Revision: reply.revision, ETag: reply.etag && code(reply.etag),
  }), value ? download(at.key, value.bytes, value.type) : "");
}

/** Shows the value, the siblings or the collection's summary of a read. */
function previews(now) {
  if (now.siblings) return now.siblings.map((sibling) => editor.preview(decoded(sibling, "value"), sibling.content_type));
  return now.collection ? hint(editor.summary(now.collection)) : now.exists && editor.preview(now.bytes, now.content_type);
}

function difference(at, now) {
  const existed = knownOf(at).exists;
  const what = !now.exists ? "was deleted, or expired, since you read it"
    : existed === undefined ? "already exists" : `was ${existed ? "changed" : "created"} since you read it`;
  return `${named(at.key)} ${what}.${now.siblings ? " Its values are now:" : now.exists ? " Its value is now:" : ""}`;
}

function resetWatch() {
  watch = { checked: Date.now() };
  patch($("key-news"));
}

function isOpen() {
  try {
    return seen.path === keyPath(chosen());
  } catch {
    return false;
  }
}

/** Shows another client's change of the open key above the editor. Returns when the key was last read. */
export function refreshKey() {
  if (!isOpen()) return Date.now();
  if (!isBusy && !watch.isReading) checkKey(watch);
  return watch.checked ?? Date.now();
}

async function checkKey(own) {
  const [{ at }, last] = [seen, own.shown ?? seen];
  own.isReading = true;
  const now = await reread(at, last).catch((error) => ({ error }));
  own.isReading = false;
  if (own !== watch || isBusy) return;
  const tell = (...children) => $("key-news").replaceChildren(...make("div", {}, children).childNodes);
  if (now.error) {
    own.shown = undefined;
    tell(notice("warn", `${named(at.key)} could not be checked for changes. ${describe(now.error)}`));
    return;
  }
  own.checked = Date.now();
  if (isSame(seen, now)) tell();
  else if (!isSame(last, now)) tell(notice("warn", difference(at, now)), previews(now), button(now.collection ? "Show its items" : "Load into the editor", () => run(getKey), "small"));
  own.shown = now;
}

function showSiblings(key, siblings) {
  say("warn", `${named(key)} has ${siblings.length} values.`, "They were written concurrently. Put replaces all that are shown here.",
    make("div", { className: "siblings" }, siblings.map((sibling) => {
      const [bytes, type] = [decoded(sibling, "value"), sibling.content_type];
      const copy = () => { editor.set(bytes, type); seen.expires = sibling.expires_ms ?? 0; };
      return make("div", {}, hint(`${size(bytes.length)} · ${type || "no content type"} · expires ${expiry(sibling.expires_ms)} · `, download(key, bytes, type)),
        editor.preview(bytes, type), button("Copy to the editor", copy, "small"));
    })));
}

/** Shows a page of a collection instead of the editor. `cursors` has that of each page after the first, up to this one. */
function showItems(at, reply, cursors) {
  const { collection } = reply;
  const turn = (label, id, to) => make("button", { type: "button", id, className: "small", disabled: !to, onclick: () => run(() => turnPage(at, to)) }, label);
  patch($("collection"),
    make("div", { className: "row status" }, make("b", {}, editor.summary(collection)), span("hint end", `Page ${cursors.length + 1}`),
      turn("Previous", "previous-items", cursors.length > 0 && cursors.slice(0, -1)),
      turn("Next", "next-items", collection.cursor && [...cursors, collection.cursor])),
    make("div", { id: "items", tabIndex: 0 }, editor.itemTable(collection)));
  $("items").scrollTop = 0;
  showFacts(at, reply);
}

async function turnPage(at, cursors) {
  const reply = await read(at, { ...requestOptions("GET", at), cursor: cursors.at(-1) }).catch((error) => {
    if (!error.facts?.type?.endsWith(":collection-changed")) throw error;
    return {};
  });
  if (!reply.collection) {
    await getKey();
    if (seen.exists) say("warn", `${named(at.key)} was replaced while you were reading it.`);
    return;
  }
  see(at, reply);
  show();
  showItems(at, reply, cursors);
}

/** Brings the editor back. The collection then counts as unread, so that Put cannot replace it without asking. */
function closeCollection() {
  if (!$("collection").hasChildNodes()) return;
  patch($("collection"));
  if (seen.collection) seen = {};
}

const mayDiscard = () => !editor.isChanged() || confirmed("Discard your changes?", "Discard", hint("The editor has a value that is not stored."));

/** The key that the editor's content belongs to, so that a cancelled read does not redirect the next Put. */
let held = [];
const holdKey = () => { held = ["bucket", "key", "key-form-of"].map((id) => [id, $(id).value]); };

function restoreKey() {
  const bucket = $("bucket").value;
  for (const [id, value] of held) $(id).value = value;
  if ($("bucket").value !== bucket) $("bucket").dispatchEvent(new Event("change"));
}

function clear() {
  resetWatch();
  editor.load();
  patch($("collection"));
  $("ttl").value = "";
  patch($("key-facts"));
  show();
}

/** Leaves nothing for the next person who signs in. */
export function forgetKey() {
  clearReport();
  seen = {};
  clear();
}

async function getKey() {
  const at = chosen();
  const isHeld = held.every(([id, value]) => !value || $(id).value === value);
  const reply = await read(at, requestOptions("GET", at)).catch((error) => {
    if (isHeld) throw error;
    // Otherwise Put would store the previous key's value under this one.
    closeCollection();
    (editor.isChanged() ? restoreKey : clear)();
    throw error;
  });
  // A value that was typed for this key stays, if there is no other to show.
  const keepsEdit = !reply.exists && editor.isChanged() && isHeld;
  if (!keepsEdit && !await mayDiscard()) return restoreKey();
  see(at, reply);
  holdKey();
  if (!keepsEdit) clear();
  if (!reply.exists) return say("", `${named(at.key)} does not exist.`, reply.context ? "It was deleted, or has expired." : "");
  if (reply.siblings) return showSiblings(at.key, reply.siblings);
  if (reply.collection) return showItems(at, reply, []);
  editor.load(reply.bytes, reply.content_type);
  return showFacts(at, reply, { bytes: reply.bytes, type: reply.content_type });
}

/** Explains why nothing was written, with the state `now`. The edit stays in the editor. */
function showConflict(at, now, title, isPut = false) {
  const insist = () => run(() => { see(at, now); return putKey(); });
  const label = !now.exists ? "Create it again" : `Replace ${now.siblings ? "them" : "it"} with mine`;
  watch.shown = knownOf(at) === seen ? now : undefined;
  say("bad", title, difference(at, now), previews(now), isPut && button(label, insist, "small danger"));
}

/** Stands in for a condition, which only a linearizable bucket has. Returns whether the write may go ahead. */
async function isUnchanged(at, known, value) {
  const title = `Nothing was ${value ? "stored" : "deleted"}.`;
  let now;
  try {
    now = await reread(at, known);
  } catch (error) {
    // A write may need fewer replicas than a read.
    if (error.status !== 503) throw error;
    const agreed = await confirmed("Continue without checking?", value ? "Store" : "Delete",
      hint(`${named(at.key)} could not be read, so it may have a value that you have not seen. ${describe(error)}`));
    if (!agreed) say("warn", title);
    return agreed;
  }
  if (!isSame(known, now)) showConflict(at, now, title, Boolean(value));
  return isSame(known, now);
}

/** Stores a value, or deletes the key if there is none. */
async function change(at, known, value, ttl = value ? $("ttl").value.trim() : "") {
  const expires = value && !ttl ? known.expires : undefined;
  if (expires && expires < Date.now()) throw new Refused("The value has expired", "Enter a new TTL, or “never”.");
  if (!isLinearizable(at.bucket) && !await isUnchanged(at, known, value)) return undefined;
  let reply;
  try {
    reply = await write(at, known, value, {
      ...requestOptions(value ? "PUT" : "DELETE", at), ttl, expires: expires || undefined, queued: $("queued").checked && !isLinearizable(at.bucket),
    });
  } catch (error) {
    if (error.status !== 412) throw error;
    return showConflict(at, await read(at).catch(() => { throw error; }), `Nothing was ${value ? "stored" : "deleted"} (412).`, Boolean(value));
  }
  if (reply.superseded) return say("warn", "The write had no effect.", SUPERSEDED);
  const isQueued = reply.status === 202;
  if (isQueued && !await isApplied(reply.location)) return undefined;
  see(at, value ? { ...reply, exists: true, expires_ms: expires } : { exists: false, context: reply.context });
  holdKey();
  if (value) {
    editor.load(value.bytes, value.type);
    showFacts(at, { etag: reply.etag, revision: reply.revision }, value);
  } else {
    clear();
  }
  document.dispatchEvent(new CustomEvent("written", { detail: { ...at, size: value?.bytes.length } }));
  const what = `${value ? `Stored ${size(value.bytes.length)} as` : "Deleted"} ${named(at.key)}${isQueued ? ", by a worker" : ""}`;
  const now = await reread(at, {}).catch(() => undefined);
  const isStored = now?.exists && isOwn(now, reply, value);
  // A replica may still have the replaced value.
  if (now?.exists && !isStored && !isSame(known, now)) {
    watch.shown = now;
    // The write's ETag may cover siblings that its context does not.
    seen.etag = undefined;
    return say("warn", `${what}, but another client wrote it too.`, now.siblings ? "Its values are now:" : "Its value is now:", previews(now));
  }
  // The next Put needs the ETag and context that a read gives, and keeps the expiry.
  if (isStored) see(at, now);
  if (expires !== 0 || !isStored || !now.expires_ms) return say("good", what);
  // The value had no expiry, and got the bucket's TTL. Only a batch can refuse that, but it cannot carry an `lww` context.
  return change(at, seen, value, "never").catch((error) => say("warn", `${what}, with the bucket's TTL.`,
    `It now expires at ${date(now.expires_ms)}: Put it with the TTL “never”. ${describe(error)}`));
}

/** Returns whether a read found only the value that was just written. A queued write has no ETag. */
function isOwn(now, reply, value) {
  if (!value || now.siblings) return false;
  return now.etag === reply.etag || (now.bytes.length === value.bytes.length && now.bytes.every((byte, at) => byte === value.bytes[at]));
}

/** Follows a queued write. Says what became of it unless it took effect. */
async function isApplied(location) {
  const until = Date.now() + FOLLOW_MS;
  say("", "Accepted; waiting for a worker");
  while (Date.now() < until) {
    const { state, superseded, reason } = await getJson(location);
    if (state === "applied") return !superseded || say("warn", "The queued write had no effect.", SUPERSEDED);
    if (state === "failed") return say("bad", "The queued write failed.", reason);
    await sleep(500);
  }
  return say("warn", "Accepted; still waiting for a worker.", `Its status is at ${location}.`);
}

async function putKey() {
  const at = chosen();
  const value = editor.content();
  if (value.bytes.length === 0) {
    if (!await confirmed(`Store an empty value as ${named(at.key)}?`, "Store")) return;
  } else if (editor.jsonError() && !await confirmed("Store invalid JSON?", "Store", hint(editor.jsonError()))) return;
  await change(at, knownOf(at), value);
}

async function removeFolder(bucket, prefix) {
  const outcome = await deleteFolder(bucket, prefix, (text) => say("", text));
  if (outcome === null) return show();
  if (seen.path?.startsWith(keyPath({ bucket, key: utf8(prefix) })) && !editor.isChanged()) {
    seen = {};
    clear();
  }
  const { deleted, warning } = outcome;
  return say(warning ? "warn" : "good", `Deleted ${plural(deleted, "key")} in ${prefix}`, warning ? ["– some may remain: ", withCode(warning)] : "");
}

/** A delete succeeds whether or not the key exists, so this checks first. */
async function deleteKey() {
  const at = chosen();
  const known = knownOf(at).exists ? knownOf(at) : await reread(at, {});
  const folder = /[/:]$/.test(keyText(at.key)) && keyText(at.key);
  if (!known.exists && folder) return removeFolder(at.bucket, folder);
  if (!known.exists) return say("warn", "Nothing was deleted.", `${named(at.key)} does not exist.`);
  if (knownOf(at).exists === false) return showConflict(at, known, "Nothing was deleted.");
  const agreed = await confirmed(`Delete ${named(at.key)}?`, "Delete",
    hint(`This deletes one key from the bucket ${at.bucket}.`, folder && " The keys in the folder of that name stay."),
    known.collection && hint(`${editor.summary(known.collection)}. All its items are deleted, including those added since.`));
  if (!agreed) return undefined;
  // A busy collection, such as a queue, would never keep its ETag for long enough.
  const isCollection = known.collection && (await reread(at, {})).collection;
  return change(at, isCollection ? { ...known, etag: "*" } : known);
}

async function upload(file) {
  if (file.size > UPLOAD_MAX) throw new Refused("File too large", `A value can have at most ${size(UPLOAD_MAX)}.`);
  if (!await mayDiscard()) return;
  editor.set(new Uint8Array(await file.arrayBuffer()), file.type || "application/octet-stream");
  $("key").value ||= file.name;
  holdKey();
}

let isBusy = false;
/** The key to open once the running action has ended. */
let nextKey = null;

/** Runs one action at a time. The form is locked meanwhile, so that a late response cannot land on another key. */
async function run(work) {
  if (isBusy) return;
  setBusy(true);
  clearReport();
  resetWatch();
  try {
    await work();
  } catch (error) {
    const { outcome, required, received, limit } = error.facts ?? {};
    say("bad", `${error.message}.`, error.detail, facts({ Status: error.status || null, Outcome: outcome, Required: required, Received: received, Limit: limit }));
  } finally {
    setBusy(false);
  }
  if (nextKey) openKey(nextKey);
}

/** Buttons are not disabled, because they would lose the focus. */
function setBusy(busy) {
  isBusy = busy;
  $("key-form").ariaBusy = String(busy);
  for (const control of $("key-form").querySelectorAll("input, textarea")) control.readOnly = busy;
  for (const id of ["bucket", "key-form-of"]) $(id).disabled = busy;
}

export function openKey(key) {
  nextKey = isBusy ? key : null;
  run(() => {
    $("key-form-of").value = keyText(key) === null ? "base64" : "text";
    $("key").value = keyText(key) ?? base64(key);
    return getKey();
  });
}

export const newKey = (prefix) => run(async () => {
  if (!await mayDiscard()) return;
  seen = {};
  clear();
  $("ttl").placeholder = "default";
  $("key-form-of").value = "text";
  $("key").value = prefix;
  $("key").focus();
});

export const askToDeleteFolder = (bucket, prefix) => run(() => removeFolder(bucket, prefix));

/** Offers only what the token, the listener and the bucket allow. */
export function showControls() {
  offerQuorums($("bucket").value);
  for (const control of document.querySelectorAll("#page-keys .writes")) control.hidden = !can("write");
  $("unconditional").hidden = !can("write") || bucketNamed($("bucket").value)?.conflict !== "lww";
  $("compare").hidden = !onAdmin || !can("admin");
  $("queued").parentNode.hidden = !can("write") || isLinearizable($("bucket").value) || (session.health.components?.queue?.status ?? "absent") === "absent";
}

/** Drops what is shown of the previous bucket, except an edit. */
export function onBucketChange() {
  clearReport();
  resetWatch();
  closeCollection();
  if (!editor.isChanged()) clear();
  showControls();
}

onSubmit("key-form", () => run(getKey));
$("put").addEventListener("click", () => run(putKey));
$("delete").addEventListener("click", () => run(deleteKey));
$("compare").addEventListener("click", () => run(async () => show(await compareReplicas(chosen()))));
$("upload").addEventListener("click", () => $("file").click());
$("file").addEventListener("change", () => {
  const [file] = $("file").files;
  $("file").value = "";
  if (file) run(() => upload(file));
});
$("value").addEventListener("keydown", (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) { event.preventDefault(); run(putKey); }
});
$("value").addEventListener("input", holdKey);
$("key-form-of").addEventListener("change", () => { closeCollection(); resetWatch(); clearReport(); });
// What is shown belongs to the previous key.
$("key").addEventListener("input", () => { closeCollection(); patch($("key-facts")); show(); resetWatch(); clearReport(); });
$("bucket").addEventListener("change", onBucketChange);
