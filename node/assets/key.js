// Reading, writing and deleting one key.

import { $, Refused, ask, base64, button, confirmed, decoded, hexDump, json, make, named, onSubmit, readable, refusal, size, unbase64 } from "./common.js";
import * as editor from "./editor.js";

/** For how long a queued write is followed. */
const FOLLOW_MS = 60000;
const TEXT_SHOWN_MAX = 64 * 1024;
const HEX_SHOWN_MAX = 1024;
const PICTURES = ["image/png", "image/jpeg", "image/gif", "image/webp"];

/** The last state seen of one key: `path`, `context`, `expires`, and `etag` in a linearizable bucket. */
let seen = {};

function chosenKey() {
  const text = $("key").value;
  if (text === "") throw new Refused("Key required", "A key must be 1 to 1024 bytes.");
  if ($("key-form-of").value === "text") return new TextEncoder().encode(text);
  try {
    return unbase64(text);
  } catch {
    throw new Refused("Invalid base64", "Choose “text” to use the key as typed.");
  }
}

function target(bucket, key) {
  const escape = (byte) => {
    const letter = String.fromCharCode(byte);
    return /[A-Za-z0-9_~-]/.test(letter) ? letter : `%${byte.toString(16).toUpperCase().padStart(2, "0")}`;
  };
  return `/kv/${encodeURIComponent(bucket)}/${Array.from(key, escape).join("")}`;
}

/** Browsers take these keys for steps through folders, also when escaped; a batch names them in its body. */
const isDots = (key) => [".", ".."].includes(readable(key));

/** The key in the form, and what is known of it. */
function chosen() {
  const bucket = $("bucket").value;
  const key = chosenKey();
  const path = target(bucket, key);
  return { bucket, key, path, known: seen.path === path ? seen : {} };
}

function remember({ bucket, key, path }, reply) {
  const etag = reply.revision && reply.status !== 404 ? reply.etag : undefined;
  seen = { path, etag, context: reply.context ?? undefined, expires: reply.expires_ms };
  $("ttl").placeholder = seen.expires ? "unchanged" : "default";
  const hash = `#${new URLSearchParams(keyText(key) === null ? { bucket, base64: base64(key) } : { bucket, key: keyText(key) })}`;
  if (location.hash !== hash) history.pushState(null, "", hash);
}

/** An input field would drop line breaks. */
const keyText = (key) => (key.includes(10) || key.includes(13) ? null : readable(key));

async function byBatch({ bucket, key }, line) {
  const response = await ask(`/kv/${encodeURIComponent(bucket)}/_batch`, {
    method: "POST", headers: { "Content-Type": "application/x-ndjson" },
    body: JSON.stringify({ ...line, key: base64(key), encoding: "base64" }),
  });
  if (!response.ok) throw await refusal(response);
  const reply = await response.json();
  reply.etag &&= `"${reply.etag}"`;
  reply.error &&= new Refused(reply.error.title, reply.error.detail, reply.status, reply.error);
  if (reply.status === 200) reply.bytes = decoded(reply, "value");
  return reply;
}

/** Sends a request, and returns the response in the shape of a batch result. */
async function byPath(path, options) {
  const response = await ask(path, options);
  const header = (name) => response.headers.get(name);
  const reply = {
    response, status: response.status, etag: header("ETag"), context: header("X-Torc-Context"),
    revision: header("X-Torc-Revision"), content_type: header("Content-Type"), written: header("Last-Modified"),
    expires_ms: Number(header("X-Torc-Expires")), superseded: header("X-Torc-Superseded") === "true",
  };
  if (response.status === 300) return { ...reply, ...await response.json() };
  if (!response.ok) return { ...reply, error: await refusal(response) };
  return { ...reply, bytes: new Uint8Array(await response.arrayBuffer()) };
}

function read(at, query = "") {
  return isDots(at.key) ? byBatch(at, { op: "get" }) : byPath(at.path + query, { headers: { Accept: "application/json" } });
}

async function getKey() {
  const at = chosen();
  const reply = await read(at, $("one").checked ? "?r=one" : "");
  if (reply.status === 404) {
    remember(at, reply);
    if (reply.context) reply.error.detail = "It was deleted, or has expired.";
  }
  if (reply.error) throw reply.error;
  if (editor.isChanged() && !await confirmed("The editor has unsaved changes.", "Discard")) return restoreKey();
  remember(at, reply);
  holdKey();
  $("ttl").value = "";
  editor.load(reply.bytes ?? new Uint8Array(), reply.siblings ? "" : reply.content_type);
  return (reply.siblings ? showSiblings : showValue)(at.key, reply);
}

/** The key that the editor's content belongs to, so that a cancelled read does not redirect the next Put. */
let held = [];
const holdKey = () => { held = ["bucket", "key", "key-form-of"].map((id) => [id, $(id).value]); };

function restoreKey() {
  const bucket = $("bucket").value;
  for (const [id, value] of held) $(id).value = value;
  if ($("bucket").value !== bucket) $("bucket").dispatchEvent(new Event("change"));
}

/** Stores a value, or deletes the key if there is none. */
async function write(at, value) {
  const { context, etag, expires } = at.known;
  let ttl = value ? $("ttl").value.trim() : "";
  const kept = value && !ttl && expires ? expires : undefined;
  if (kept < Date.now()) throw new Refused("The value has expired", "Enter a new TTL, or “never”.");
  const queued = $("queued").checked;
  let reply;
  // Only a batch can set an absolute expiry.
  if (isDots(at.key) || ttl === "never" || (kept && !queued)) {
    const expiry = ttl === "never" ? { expires_ms: 0 } : { ttl: ttl || undefined, expires_ms: kept };
    const line = value ? { op: "put", value: base64(value.bytes), content_type: value.type, ...expiry } : { op: "delete" };
    const hasSiblings = $("bucket").selectedOptions[0].dataset.conflict === "siblings";
    reply = await byBatch(at, { ...line, if_match: etag, context: hasSiblings ? context : undefined });
  } else {
    if (kept) ttl = `${kept - Date.now()}ms`;
    const headers = Object.entries({ "Content-Type": value?.type, "X-Torc-Context": context, "If-Match": etag, Prefer: queued && "respond-async" });
    reply = await byPath(ttl ? `${at.path}?ttl=${encodeURIComponent(ttl)}` : at.path,
      { method: value ? "PUT" : "DELETE", headers: headers.filter(([, text]) => text), body: value?.bytes });
  }
  if (reply.error) throw reply.error;
  if (value) editor.load(value.bytes, value.type);
  if (value && !reply.context) {
    // Without a new context, the next Put would add a sibling. It may cover only the value just written.
    const now = await read(at).catch(() => ({}));
    if (now.status === 200 && now.etag === reply.etag) reply.context = now.context;
  }
  remember(at, value ? { ...reply, expires_ms: kept } : { context: reply.context });
  document.dispatchEvent(new CustomEvent("written", { detail: { ...at, size: value?.bytes.length } }));
  const what = value ? `Stored ${size(value.bytes.length)} as ${named(at.key)}` : `Deleted ${named(at.key)}`;
  if (reply.status === 202) return follow(what, reply.response);
  return say(reply.superseded ? "warn" : "good", what, reply.superseded ? "A newer version already exists and is kept." : "", { ETag: reply.etag });
}

async function putKey() {
  const at = chosen();
  const value = await editor.content();
  if (value.bytes.length > 0 || await confirmed(`Store an empty value as ${named(at.key)}?`, "Store")) await write(at, value);
}

async function deleteKey() {
  const at = chosen();
  if (await confirmed(`Delete ${named(at.key)} from the bucket ${at.bucket}?`, "Delete")) await write(at);
}

/** A write that was accepted: looks every half second what has become of it, and says so. */
async function follow(what, response) {
  const write = response.headers.get("Location");
  const more = { ETag: response.headers.get("ETag"), Write: write };
  const until = Date.now() + FOLLOW_MS;
  say("good", "Accepted; waiting for a worker", what, more);
  while (Date.now() < until) {
    const { state, superseded, reason } = await json(write);
    if (state === "applied") {
      return say(superseded ? "warn" : "good", `${what}, by a worker`, superseded ? "A newer version already exists and is kept." : "", more);
    }
    if (state === "failed") return say("bad", "The queued write failed", reason ?? "", more);
    await new Promise((done) => setTimeout(done, 500));
  }
  return say("warn", "Accepted; still waiting for a worker", what, more);
}

const blobUrls = [];

function clearResult() {
  for (const url of blobUrls.splice(0)) URL.revokeObjectURL(url);
  $("result").replaceChildren();
}

function facts(entries) {
  const list = make("dl");
  for (const [name, value] of Object.entries(entries)) {
    if (value !== null && value !== undefined) list.append(make("dt", {}, name), make("dd", {}, String(value)));
  }
  return list.childElementCount ? [list] : [];
}

function say(mood, title, detail = "", more = {}) {
  clearResult();
  $("result").append(make("p", { className: `outcome ${mood}` }, title));
  if (detail) $("result").append(make("p", { className: "detail" }, detail));
  $("result").append(...facts(more));
}

function shown(bytes, type, blobUrl) {
  const text = readable(bytes);
  if (bytes.length === 0) return [make("p", { className: "detail" }, "The value is empty.")];
  if (text !== null) {
    const parts = [make("pre", { className: "shown", tabIndex: 0 }, text.slice(0, TEXT_SHOWN_MAX))];
    if (text.length > TEXT_SHOWN_MAX) parts.push(make("p", { className: "hint" }, "Only the beginning is shown; the download has the full value."));
    return parts;
  }
  const hex = make("pre", { className: "shown hex", tabIndex: 0 }, hexDump(bytes.subarray(0, HEX_SHOWN_MAX)));
  const note = bytes.length > HEX_SHOWN_MAX ? `Binary; the first ${HEX_SHOWN_MAX} bytes are shown.` : "Binary.";
  const parts = [make("p", { className: "hint" }, note), hex];
  if (PICTURES.includes(type)) parts.unshift(make("img", { className: "picture", alt: "Image preview of the value", src: blobUrl }));
  return parts;
}

function preview(key, bytes, { content_type: type, expires_ms: expires }) {
  // Offered as bytes, whatever its type: a stored page must not run on this origin.
  const href = URL.createObjectURL(new Blob([bytes], { type: PICTURES.includes(type) ? type : "application/octet-stream" }));
  blobUrls.push(href);
  const expiry = expires ? `expires ${new Date(expires).toLocaleString()}` : "never expires";
  const download = make("a", { href, download: named(key).split("/").pop() || "value" }, "Download");
  return [make("p", { className: "hint" }, `${size(bytes.length)} · ${type || "no content type"} · ${expiry} · `, download), ...shown(bytes, type, href)];
}

function showValue(key, reply) {
  say("good", named(key));
  $("result").append(...preview(key, reply.bytes, reply), ...facts({ ETag: reply.etag, Revision: reply.revision, Written: reply.written }));
}

function showSiblings(key, { siblings }) {
  say("warn", `${named(key)} has ${siblings.length} values`, "They were written concurrently. Put replaces all that are shown here.");
  $("result").append(make("div", { className: "columns siblings" }, ...siblings.map((sibling) => {
    const bytes = decoded(sibling, "value");
    return make("div", {}, ...preview(key, bytes, sibling), button("Copy to the editor", () => {
      editor.load(bytes, sibling.content_type);
      seen.expires = sibling.expires_ms;
    }));
  })));
}

/** Runs one action at a time. The form is locked meanwhile, so that a late response cannot land on another key. */
async function run(work) {
  if ($("get").disabled) return;
  lock(true);
  try {
    await work();
  } catch (error) {
    const { outcome, required, received, limit } = error.facts ?? {};
    say("bad", error.message, error.detail ?? "", { Status: error.status || null, Outcome: outcome, Required: required, Received: received, Limit: limit });
  } finally {
    lock(false);
  }
}

function lock(locked) {
  for (const control of $("key-form").querySelectorAll("button, select")) control.disabled = locked;
  for (const field of $("key-form").querySelectorAll("input, textarea")) field.readOnly = locked;
}

export function openKey(key) {
  run(() => {
    $("key-form-of").value = keyText(key) === null ? "base64" : "text";
    $("key").value = keyText(key) ?? base64(key);
    return getKey();
  });
}

onSubmit("key-form", () => run(getKey));
$("put").addEventListener("click", () => run(putKey));
$("delete").addEventListener("click", () => run(deleteKey));
$("value").addEventListener("keydown", (event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) { event.preventDefault(); run(putKey); }
});
for (const id of ["value", "file"]) $(id).addEventListener("input", holdKey);
