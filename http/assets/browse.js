// The key list and the search by pattern. In a bucket without an index, folders and sorting cover only the keys loaded so far.

import { describe } from "./api.js";
import { $, button, incomplete, make, offer, onSubmit, patch, span } from "./dom.js";
import { base64, compare, decoded, keyText, marked, named, number, plural, readable, size, unbase64, utf8 } from "./format.js";
import { escapeGlob, parseGlob } from "./glob.js";
import { askToDeleteFolder, newKey, onBucketChange, openKey, refreshKey, showControls } from "./key.js";
import { listKeys } from "./kv.js";
import { address, bucketNamed, bucketNames, can, remember, withinScope } from "./session.js";

const PAGE_KEYS = 1000;
const KEYS_MAX = 10000;
/** One step of a search, or of skipping folders, ends after this many pages or this time. */
const STEP_PAGES = 50;
const STEP_MS = 5000;
const FILTER_DELAY_MS = 250;
/** A listing may read the whole bucket, so the next one waits this many times as long as it took. */
const RELIST_PAUSE_FACTOR = 10;
const BASE64 = /^(?:[A-Za-z0-9+/]{4})*[A-Za-z0-9+/]{2}(?:[A-Za-z0-9+/]{2}|[A-Za-z0-9+/]=|==)$/;

export const KEYS_PARAMETERS = ["bucket", "prefix", "pattern", "key", "base64"];

let listing = null;
/** The bucket and key in the editor. */
let opened = null;
let filterTimer;

const separators = () => [...$("folders").value];
const parentOf = (name) => name.slice(0, Math.max(-1, ...separators().map((separator) => name.lastIndexOf(separator))) + 1);
const entryCount = ({ keys, folders }) => keys.size + folders.size;

/** `next` has the parameters of the next page, and is null after the last. */
const emptyContents = (delimiter) => ({ keys: new Map(), folders: new Set(), hasBinaryFolders: false, next: { delimiter }, pages: 0, scanned: 0, warning: null });

/** Lists a prefix, or searches it for the keys that match a pattern. */
function list({ prefix, pattern }) {
  clearTimeout(filterTimer);
  const bucket = $("bucket").value;
  const typed = parseGlob($("prefix").value);
  if (pattern || typed.matches || typed.prefix !== prefix) $("prefix").value = pattern ?? escapeGlob(prefix);
  const folds = pattern ? [] : separators();
  const delimiter = bucketNamed(bucket)?.ordered ? folds[0] : undefined;
  const matches = pattern && parseGlob(pattern).matches;
  listing = { bucket, prefix, pattern, matches, folds, delimiter, ...emptyContents(delimiter), listed: Date.now(), cost: 0, edits: 0 };
  render();
  loadPage();
}

/** Reads the filter's text as a prefix or a pattern. */
function filterOf(text) {
  const { prefix, matches } = parseGlob(text);
  return matches ? { prefix: withinScope(prefix), pattern: text } : { prefix };
}

function navigate(filter, replace = false) {
  remember(address({ bucket: $("bucket").value, ...filter.pattern ? { pattern: filter.pattern } : filter }), replace);
  list(filter);
}

function note(text, mood = "") {
  $("list-note").className = `hint ${mood}`;
  patch($("list-note"), text);
}

async function fetchPage(own) {
  try {
    return await listKeys(own.bucket, { prefix: own.prefix, ...own.next, limit: PAGE_KEYS });
  } catch (error) {
    if (!own.delimiter || own.loaded || error.status !== 503) throw error;
    // The index may still be building. Any other error will repeat.
    Object.assign(own, { delimiter: undefined, next: {} });
    return fetchPage(own);
  }
}

/** Returns the start of a key up to its first separator after the prefix: no bytes if it has none. */
function folderOf({ prefix, folds }, key) {
  const from = utf8(prefix).length;
  return key.subarray(0, key.findIndex((byte, at) => at >= from && folds.includes(String.fromCharCode(byte))) + 1);
}

/** Adds a key or its folder, unless the pattern excludes it. */
function addKey(own, key, bytes) {
  const folder = readable(folderOf(own, key));
  if (folder) own.folders.add(folder);
  else if (!own.matches || own.matches(key)) own.keys.set(base64(key), { key, size: bytes });
}

/** A node skips folders by one separator only. If a page ends within a folder of the other, this skips the rest of that. */
function nextPage(own, cursor, [lastKey, lastPrefix]) {
  if (!cursor) return null;
  const last = lastKey && lastPrefix && indexedDB.cmp(lastKey, lastPrefix) > 0 ? lastKey : lastPrefix ?? lastKey;
  const folder = own.delimiter && last && readable(folderOf(own, last));
  if (!folder) return { ...own.next, cursor };
  const delimiter = folder.at(-1);
  return { start: folder.slice(0, -1) + String.fromCharCode(delimiter.charCodeAt(0) + 1), delimiter };
}

async function addPage(own) {
  const started = performance.now();
  const page = await fetchPage(own).finally(() => { own.cost += performance.now() - started; });
  const prefixes = (page.prefixes ?? []).map((prefix) => decoded({ prefix, encoding: page.prefixes_encoding }, "prefix"));
  for (const prefix of prefixes) {
    const name = readable(folderOf(own, prefix));
    if (name) own.folders.add(name);
    else own.hasBinaryFolders = true;
  }
  const keys = page.keys.map((entry) => decoded(entry, "key"));
  keys.forEach((key, at) => addKey(own, key, page.keys[at].size));
  const next = nextPage(own, page.cursor, [keys.at(-1), prefixes.at(-1)]);
  Object.assign(own, { next, loaded: true, pages: own.pages + 1, scanned: own.scanned + keys.length, warning: page.warning ?? own.warning });
}

async function loadPage() {
  const own = listing;
  own.edits += 1;
  own.isLoading = $("more").disabled = true;
  note("Loading…");
  try {
    const [entries, pages, until] = [entryCount(own) + PAGE_KEYS, own.pages + STEP_PAGES, performance.now() + STEP_MS];
    // Without an index, each page reads much of the bucket, so only a search goes on by itself.
    const goesOn = () => own.next && (own.matches || own.delimiter) && entryCount(own) < entries && own.pages < pages && performance.now() < until;
    for (await addPage(own); own === listing && goesOn(); await addPage(own)) {
      if (own.matches) note(`Searching: ${number(own.keys.size)} of ${plural(own.scanned, "key")} match…`);
    }
    if (own === listing) render();
  } catch (error) {
    if (own !== listing) return;
    render();
    note(`${own.loaded ? "Incomplete. " : ""}${describe(error)}`, "bad");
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
  const fresh = { ...own, ...emptyContents(own.delimiter), listed: Date.now(), cost: 0 };
  const isWanted = () => own === listing && own.edits === fresh.edits;
  own.isRelisting = true;
  try {
    do await addPage(fresh); while (fresh.next && fresh.pages < own.pages && isWanted());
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
  const { bucket, prefix, pattern, keys, next } = listing;
  const parent = parentOf(prefix);
  const folders = [...listing.folders].map((name) => name.slice(parent.length));
  const files = Array.from(keys, ([id, entry]) => {
    const rest = !pattern && keyText(entry.key)?.slice(parent.length);
    return { ...entry, id, name: rest ? marked(rest) : named(entry.key) };
  });
  const row = (className, name, onclick, detail, value = "") => make("li", {},
    make("button", { type: "button", className, onclick, value, title: name, tabIndex: -1 }, span("name", name), span("hint", detail)));
  const focused = document.activeElement.closest("#keys button")?.title;
  patch($("keys"),
    folders.sort(compare).map((name) => row("folder", marked(name), () => navigate({ prefix: parent + name }))),
    files.sort((a, b) => compare(a.name, b.name)).map((file) => row("file", file.name, () => openKey(file.key), size(file.size), file.id)));
  // The list is one stop of the Tab key; the arrow keys move within it.
  $("keys").querySelector("button")?.setAttribute("tabindex", 0);
  // Rows are reused by position, and a refresh may have moved the focused key.
  if (focused !== undefined) [...$("keys").querySelectorAll("button")].find((other) => other.title === focused)?.focus({ preventScroll: true });
  markOpened();
  const steps = parent ? parent.split(new RegExp(`(?<=[${$("folders").value}])`)) : [];
  patch($("crumbs"), [bucket, ...steps].map((name, depth) => button(marked(name), () => navigate({ prefix: withinScope(steps.slice(0, depth).join("")) }), "crumb")));
  $("more").hidden = !next || !listing.loaded || entryCount(listing) >= KEYS_MAX;
  patch($("more"), pattern ? "Search further" : "Load more");
  $("delete-folder").hidden = Boolean(pattern) || !parent || parent !== prefix || !can("write");
  $("follow").href = address({ page: "changes", bucket, prefix });
  summarize(listing);
}

function summarize({ pattern, keys, folders, next, scanned, hasBinaryFolders, warning }) {
  patch($("list-warning"), incomplete(warning));
  const bytes = [...keys.values()].reduce((sum, entry) => sum + entry.size, 0);
  const total = `${folders.size ? `${plural(folders.size, "folder")}, ` : ""}${plural(keys.size, "key")}, ${size(bytes)}`;
  const advice = $("more").hidden ? "Use a longer prefix." : `${$("more").textContent}, or use a longer prefix.`;
  if (next && pattern) note(`Incomplete: ${number(keys.size)} of the first ${plural(scanned, "key")} match. ${advice}`, "warn");
  else if (next) note(`Incomplete: ${total} loaded. ${advice}`, "warn");
  else if (hasBinaryFolders) note(`${total}. Turn folders off to see those with binary names.`, "warn");
  else note(`${folders.size + keys.size ? total : "No matching keys"}.${pattern ? ` Searched ${plural(scanned, "key")}.` : ""}`);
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
  // A long search is repeated only on request.
  const isLive = listing && !(listing.pattern && listing.pages > 1);
  if (isLive && !listing.isLoading && !listing.isRelisting && performance.now() >= listing.due) relist(listing);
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
    patch($("list-warning"));
    note(bucket ? `The bucket “${bucket}” does not exist, or the token has no access to it.` : "There is no bucket to show.", "bad");
    return;
  }
  $("bucket").value = bucket;
  if (bucket !== listing?.bucket) onBucketChange();
  const isBare = KEYS_PARAMETERS.every((name) => !parameters.has(name));
  const pattern = isBare ? listing?.pattern : parameters.get("pattern");
  const prefix = isBare ? listing?.prefix ?? "" : parameters.get("prefix") ?? parentOf(parameters.get("key") ?? "");
  list(pattern ? filterOf(pattern) : { prefix: withinScope(prefix) });
  if (parameters.has("key")) openKey(utf8(parameters.get("key")));
  else if (BASE64.test(parameters.get("base64") ?? "")) openKey(unbase64(parameters.get("base64")));
}

// Without an index, a new listing would read the whole bucket again.
document.addEventListener("written", ({ detail }) => {
  if (!listing?.loaded || listing.bucket !== detail.bucket || !utf8(listing.prefix).every((byte, at) => detail.key[at] === byte)) return;
  listing.edits += 1;
  if (detail.size === undefined) listing.keys.delete(base64(detail.key));
  else addKey(listing, detail.key, detail.size);
  render();
});
document.addEventListener("folder-deleted", ({ detail }) => { if (listing?.bucket === detail.bucket) list(listing); });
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
onSubmit("list-form", () => navigate(filterOf($("prefix").value)));
$("prefix").addEventListener("input", () => {
  clearTimeout(filterTimer);
  const filter = filterOf($("prefix").value);
  // A search may read the whole bucket, so it waits for Enter.
  if (!filter.pattern && bucketNamed($("bucket").value)?.ordered) filterTimer = setTimeout(() => navigate(filter, true), FILTER_DELAY_MS);
});
$("bucket").addEventListener("change", () => navigate({ prefix: withinScope("") }));
$("folders").addEventListener("change", () => { if (listing) list(listing); });
$("more").addEventListener("click", loadPage);
$("new-key").addEventListener("click", () => newKey(parentOf(listing?.prefix ?? "")));
$("delete-folder").addEventListener("click", () => { if (listing) askToDeleteFolder(listing.bucket, listing.prefix); });

export const keysPage = { title: "Keys", role: "read", enter, refresh, updated: () => updated, leave: () => clearTimeout(filterTimer) };
