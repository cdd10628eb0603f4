// The key list. In a bucket without an index, folders and sorting cover only the keys loaded so far.

import { $, base64, button, decoded, describe, json, make, named, onSubmit, readable, size, unbase64, utf8 } from "./common.js";
import { openKey } from "./key.js";

const PAGE_KEYS = 1000;
const KEYS_MAX = 10000;
const compare = new Intl.Collator(undefined, { numeric: true }).compare;

let listing = null;

function list(prefix) {
  $("prefix").value = prefix;
  listing = { bucket: $("bucket").value, prefix, keys: new Map(), folders: new Set(), cursor: null, delimited: $("folders").checked };
  render();
  loadPage();
}

function navigate(prefix) {
  history.pushState(null, "", `#${new URLSearchParams({ bucket: $("bucket").value, prefix })}`);
  list(prefix);
}

function note(text, mood = "") {
  Object.assign($("list-note"), { textContent: text, className: `hint ${mood}` });
}

async function fetchPage(own) {
  const query = new URLSearchParams({ prefix: own.prefix, limit: PAGE_KEYS, deadline: "10s" });
  if (own.cursor) query.set("cursor", own.cursor);
  if (own.delimited) query.set("delimiter", "/");
  try {
    return await json(`/kv/${encodeURIComponent(own.bucket)}?${query}`);
  } catch (error) {
    if (!own.delimited || own.loaded) throw error;
    // The bucket may have no index. Any other error will repeat.
    own.delimited = false;
    return fetchPage(own);
  }
}

async function loadPage() {
  const own = listing;
  $("more").disabled = true;
  note("Loading…");
  try {
    const page = await fetchPage(own);
    for (const prefix of page.prefixes ?? []) {
      const name = readable(decoded({ prefix, encoding: page.prefixes_encoding }, "prefix"));
      if (name) own.folders.add(name);
    }
    for (const entry of page.keys) {
      const key = decoded(entry, "key");
      own.keys.set(base64(key), { key, size: entry.size });
    }
    Object.assign(own, { cursor: page.cursor, loaded: true });
    if (own === listing) render();
  } catch (error) {
    if (own === listing) note(describe(error), "bad");
  } finally {
    if (own === listing) $("more").disabled = false;
  }
}

const counted = (count, noun) => `${count.toLocaleString()} ${noun}${count === 1 ? "" : "s"}`;
const parentOf = (name) => name.slice(0, name.lastIndexOf("/") + 1);

function render() {
  const { bucket, prefix, keys, cursor } = listing;
  const grouped = $("folders").checked;
  const parent = parentOf(prefix);
  const folders = new Set([...listing.folders].map((name) => name.slice(parent.length)));
  const files = [];
  for (const entry of keys.values()) {
    const rest = grouped ? readable(entry.key)?.slice(parent.length) : "";
    const folder = rest?.slice(0, rest.indexOf("/") + 1);
    if (folder) folders.add(folder);
    else files.push([rest || named(entry.key), entry]);
  }
  const sorted = (entries) => [...entries].sort(([a], [b]) => compare(a, b));
  const row = (control, detail) => make("li", {}, control, make("span", {}, detail));
  $("keys").replaceChildren(
    ...[...folders].sort(compare).map((name) => row(button(name, () => navigate(parent + name), "folder"), "")),
    ...sorted(files).map(([name, entry]) => row(button(name, () => openKey(entry.key), "file"), size(entry.size))));
  const steps = parent.match(/[^/]*\//g) ?? [];
  $("crumbs").replaceChildren(...[bucket, ...steps].map((name, depth) => button(name, () => navigate(steps.slice(0, depth).join("")))));
  $("more").hidden = !cursor || keys.size >= KEYS_MAX;
  const bytes = files.reduce((sum, [, entry]) => sum + entry.size, 0);
  const total = `${folders.size ? `${counted(folders.size, "folder")}, ` : ""}${counted(files.length, "key")}, ${size(bytes)}`;
  if (cursor) note(`Incomplete: ${total} loaded. Load more, or use a longer prefix.`, "warn");
  else note(folders.size + files.length ? `${total}.` : "No matching keys.");
}

/** Shows what the address names, or else the token's scope. */
export function followAddress(token) {
  const address = new URLSearchParams(location.hash.slice(1));
  const bucket = address.get("bucket") ?? token?.bucket ?? $("bucket").value;
  if (!Array.from($("bucket").options).some((option) => option.value === bucket)) {
    note(`Bucket “${bucket}” does not exist.`, "bad");
    return;
  }
  $("bucket").value = bucket;
  const prefix = address.get("prefix") ?? parentOf(address.get("key") ?? "");
  list(prefix.startsWith(token?.prefix ?? "") ? prefix : token.prefix);
  if (address.has("key")) openKey(utf8(address.get("key")));
  else if (address.has("base64")) openKey(unbase64(address.get("base64")));
}

// Without an index, a new listing would read the whole bucket again.
document.addEventListener("written", ({ detail }) => {
  if (!listing?.loaded || listing.bucket !== detail.bucket || !utf8(listing.prefix).every((byte, at) => detail.key[at] === byte)) return;
  if (detail.size === undefined) listing.keys.delete(base64(detail.key));
  else listing.keys.set(base64(detail.key), detail);
  render();
});
onSubmit("list-form", () => navigate($("prefix").value));
$("bucket").addEventListener("change", () => navigate(""));
$("folders").addEventListener("change", () => { if (listing) list(listing.prefix); });
$("more").addEventListener("click", loadPage);
