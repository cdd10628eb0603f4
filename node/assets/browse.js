// The key list. In a bucket without an index, folders and sorting cover only the keys loaded so far.

import { describe, getJson, query } from "./api.js";
import { $, button, make, offer, onSubmit, patch, span } from "./dom.js";
import { base64, compare, decoded, keyText, marked, named, plural, readable, size, unbase64, utf8 } from "./format.js";
import { askToDeleteFolder, newKey, onBucketChange, openKey, refreshKey, showControls } from "./key.js";
import { bucketPath } from "./kv.js";
import { address, bucketNamed, bucketNames, can, remember, withinScope } from "./session.js";

const PAGE_KEYS = 1000;
const KEYS_MAX = 10000;
const FILTER_DELAY_MS = 250;
/** A listing may read the whole bucket, so the next one waits this many times as long as it took. */
const RELIST_PAUSE_FACTOR = 10;
const BASE64 = /^(?:[A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2}(?:[A-Za-z0-9+/]{2}|[A-Za-z0-9+/]=|==)$/;

let listing = null;
/** The bucket and key in the editor. */
let opened = null;
let filterTimer;

const parentOf = (name) => name.slice(0, name.lastIndexOf("/") + 1);

const emptyContents = () => ({ keys: new Map(), folders: new Set(), hasBinaryFolders: false, cursor: null, pages: 0 });

function list(prefix) {
  clearTimeout(filterTimer);
  const bucket = $("bucket").value;
  if ($("prefix").value !== prefix) $("prefix").value = prefix;
  listing = { bucket, prefix, ...emptyContents(), delimited: $("folders").checked && bucketNamed(bucket)?.ordered, listed: Date.now(), cost: 0, edits: 0 };
  render();
  loadPage();
}

function navigate(prefix, replace = false) {
  remember(address({ bucket: $("bucket").value, prefix }), replace);
  list(prefix);
}

function note(text, mood = "") {
  $("list-note").className = `hint ${mood}`;
  patch($("list-note"), text);
}

async function fetchPage(own) {
  const { bucket, prefix, cursor, delimited } = own;
  try {
    return await getJson(`${bucketPath(bucket)}?${query({ prefix, cursor, limit: PAGE_KEYS, deadline: "10s", delimiter: delimited && "/" })}`);
  } catch (error) {
    if (!delimited || own.loaded || error.status !== 503) throw error;
    // The index may still be building. Any other error will repeat.
    own.delimited = false;
    return fetchPage(own);
  }
}

async function addPage(own) {
  const started = performance.now();
  const page = await fetchPage(own).finally(() => { own.cost += performance.now() - started; });
  for (const prefix of page.prefixes ?? []) {
    const name = readable(decoded({ prefix, encoding: page.prefixes_encoding }, "prefix"));
    if (name) own.folders.add(name);
    else own.hasBinaryFolders = true;
  }
  for (const entry of page.keys) {
    const key = decoded(entry, "key");
    own.keys.set(base64(key), { key, size: entry.size });
  }
  Object.assign(own, { cursor: page.cursor, loaded: true, pages: own.pages + 1 });
}

async function loadPage() {
  const own = listing;
  own.edits += 1;
  own.isLoading = $("more").disabled = true;
  note("Loading…");
  try {
    await addPage(own);
    if (own === listing) render();
  } catch (error) {
    if (own === listing) note(describe(error), "bad");
  } finally {
    own.isLoading = false;
    pause(own);
    if (own === listing) $("more").disabled = false;
  }
}

function pause(own) {
  own.due = performance.now() + RELIST_PAUSE_FACTOR * own.cost;
}

/** Loads the same number of pages again. The result is dropped if the user has changed the list meanwhile. */
async function relist(own) {
  const fresh = { ...own, ...emptyContents(), listed: Date.now(), cost: 0 };
  const isWanted = () => own === listing && own.edits === fresh.edits;
  own.isRelisting = true;
  try {
    do await addPage(fresh); while (fresh.cursor && fresh.pages < own.pages && isWanted());
    if (!isWanted()) return;
    Object.assign(own, fresh);
    render();
  } catch (error) {
    if (isWanted()) note(`${own.loaded ? "The list is out of date. " : ""}${describe(error)}`, "bad");
  } finally {
    Object.assign(own, { isRelisting: false, cost: fresh.cost });
    pause(own);
  }
}

function markOpened() {
  const id = opened?.bucket === listing?.bucket && opened && base64(opened.key);
  for (const row of $("keys").querySelectorAll(".file")) row.ariaCurrent = row.value === id ? "true" : null;
}

function render() {
  const { bucket, prefix, keys, cursor } = listing;
  const grouped = $("folders").checked;
  const parent = parentOf(prefix);
  const folders = new Set([...listing.folders].map((name) => name.slice(parent.length)));
  const files = [];
  for (const [id, entry] of keys) {
    const rest = grouped ? keyText(entry.key)?.slice(parent.length) : "";
    const folder = rest?.slice(0, rest.indexOf("/") + 1);
    if (folder) folders.add(folder);
    else files.push({ ...entry, id, name: rest ? marked(rest) : named(entry.key) });
  }
  const row = (className, name, onclick, detail, value = "") => make("li", {},
    make("button", { type: "button", className, onclick, value, title: name, tabIndex: -1 }, span("name", name), span("hint", detail)));
  const focused = document.activeElement.closest("#keys button")?.title;
  patch($("keys"),
    [...folders].sort(compare).map((name) => row("folder", marked(name), () => navigate(parent + name))),
    files.sort((a, b) => compare(a.name, b.name)).map((file) => row("file", file.name, () => openKey(file.key), size(file.size), file.id)));
  // The list is one stop of the Tab key; the arrow keys move within it.
  $("keys").querySelector("button")?.setAttribute("tabindex", 0);
  // Rows are reused by position, and a refresh may have moved the focused key.
  if (focused !== undefined) [...$("keys").querySelectorAll("button")].find((other) => other.title === focused)?.focus({ preventScroll: true });
  markOpened();
  const steps = parent.match(/[^/]*\//g) ?? [];
  patch($("crumbs"), [bucket, ...steps].map((name, depth) => button(marked(name), () => navigate(withinScope(steps.slice(0, depth).join(""))), "crumb")));
  $("more").hidden = !cursor || keys.size + listing.folders.size >= KEYS_MAX;
  $("delete-folder").hidden = !prefix.endsWith("/") || !can("write");
  $("follow").href = address({ page: "changes", bucket, prefix });
  const bytes = files.reduce((sum, file) => sum + file.size, 0);
  const total = `${folders.size ? `${plural(folders.size, "folder")}, ` : ""}${plural(files.length, "key")}, ${size(bytes)}`;
  if (cursor) note(`Incomplete: ${total} loaded. Load more, or use a longer prefix.`, "warn");
  else if (listing.hasBinaryFolders) note(`${total}. Turn folders off to see those with binary names.`, "warn");
  else note(folders.size + files.length ? `${total}.` : "No matching keys.");
}

function showBuckets() {
  // A deleted bucket stays selected, so that a Put cannot go to another one.
  offer($("bucket"), [...new Set([...bucketNames(), $("bucket").value].filter(Boolean))]);
  showControls();
}

/** The time of the oldest data on the page. */
let updated;

/** Starts reading the list and the open key again. It does not wait for them, because either may be slow. */
function refresh() {
  showBuckets();
  if (listing && !listing.isLoading && !listing.isRelisting && performance.now() >= listing.due) relist(listing);
  updated = Math.min(listing?.listed ?? Infinity, refreshKey());
}

/** Shows what the address names, or else the token's scope. */
function enter(parameters) {
  const names = bucketNames();
  const bucket = parameters.get("bucket") ?? listing?.bucket ?? (names.includes("default") ? "default" : names[0]);
  showBuckets();
  if (!names.includes(bucket)) {
    listing = null;
    patch($("keys"));
    note(bucket ? `The bucket “${bucket}” does not exist, or the token has no access to it.` : "There is no bucket to show.", "bad");
    return;
  }
  $("bucket").value = bucket;
  if (bucket !== listing?.bucket) onBucketChange();
  const isBare = ["bucket", "prefix", "key", "base64"].every((name) => !parameters.has(name));
  list(withinScope(isBare ? listing?.prefix ?? "" : parameters.get("prefix") ?? parentOf(parameters.get("key") ?? "")));
  if (parameters.has("key")) openKey(utf8(parameters.get("key")));
  else if (BASE64.test(parameters.get("base64") ?? "")) openKey(unbase64(parameters.get("base64")));
}

// Without an index, a new listing would read the whole bucket again.
document.addEventListener("written", ({ detail }) => {
  if (!listing?.loaded || listing.bucket !== detail.bucket || !utf8(listing.prefix).every((byte, at) => detail.key[at] === byte)) return;
  listing.edits += 1;
  if (detail.size === undefined) listing.keys.delete(base64(detail.key));
  else listing.keys.set(base64(detail.key), detail);
  render();
});
document.addEventListener("folder-deleted", ({ detail }) => { if (listing?.bucket === detail.bucket) list(listing.prefix); });
document.addEventListener("key-opened", ({ detail }) => { opened = detail; markOpened(); });
document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || $("page-keys").hidden || event.target.closest("input, textarea, select, dialog")) return;
  event.preventDefault();
  $("prefix").focus();
});
$("keys").addEventListener("keydown", (event) => {
  const row = event.target.closest("li");
  const next = { ArrowDown: row?.nextSibling, ArrowUp: row?.previousSibling, Home: $("keys").firstChild, End: $("keys").lastChild }[event.key];
  if (!next) return;
  event.preventDefault();
  next.firstChild.focus();
});
onSubmit("list-form", () => navigate($("prefix").value));
$("prefix").addEventListener("input", () => {
  clearTimeout(filterTimer);
  if (bucketNamed($("bucket").value)?.ordered) filterTimer = setTimeout(() => navigate($("prefix").value, true), FILTER_DELAY_MS);
});
$("bucket").addEventListener("change", () => navigate(withinScope("")));
$("folders").addEventListener("change", () => { if (listing) list(listing.prefix); });
$("more").addEventListener("click", loadPage);
$("new-key").addEventListener("click", () => newKey(parentOf(listing?.prefix ?? "")));
$("delete-folder").addEventListener("click", () => { if (listing) askToDeleteFolder(listing.bucket, listing.prefix); });

export const keysPage = { title: "Keys", role: "read", enter, refresh, updated: () => updated, leave: () => clearTimeout(filterTimer) };
