// The key list. Listings are unordered, so folders and sorting cover only the keys loaded so far.

import { $, base64, button, decoded, describe, json, make, named, onSubmit, readable, size, unbase64, utf8 } from "./common.js";
import { openKey } from "./key.js";

const PAGE_KEYS = 1000;
const KEYS_MAX = 10000;
const compare = new Intl.Collator(undefined, { numeric: true }).compare;

let listing = null;

function list(prefix) {
  $("prefix").value = prefix;
  listing = { bucket: $("bucket").value, prefix, keys: new Map(), cursor: null };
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

async function loadPage() {
  const own = listing;
  const query = new URLSearchParams({ prefix: own.prefix, limit: PAGE_KEYS, deadline: "10s" });
  if (own.cursor) query.set("cursor", own.cursor);
  $("more").disabled = true;
  note("Loading…");
  try {
    const page = await json(`/kv/${encodeURIComponent(own.bucket)}?${query}`);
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

const counted = (count) => `${count.toLocaleString()} ${count === 1 ? "key" : "keys"}`;
const parentOf = (name) => name.slice(0, name.lastIndexOf("/") + 1);

function render() {
  const { bucket, prefix, keys, cursor } = listing;
  const grouped = $("folders").checked;
  const parent = parentOf(prefix);
  const folders = new Map();
  const files = [];
  let bytes = 0;
  for (const entry of keys.values()) {
    bytes += entry.size;
    const rest = grouped ? readable(entry.key)?.slice(parent.length) : "";
    const folder = rest?.slice(0, rest.indexOf("/") + 1);
    if (folder) folders.set(folder, (folders.get(folder) ?? 0) + 1);
    else files.push([rest || named(entry.key), entry]);
  }
  const sorted = (entries) => [...entries].sort(([a], [b]) => compare(a, b));
  const row = (control, detail) => make("li", {}, control, make("span", {}, detail));
  $("keys").replaceChildren(
    ...sorted(folders).map(([name, count]) => row(button(name, () => navigate(parent + name), "folder"), `${cursor ? "≥ " : ""}${counted(count)}`)),
    ...sorted(files).map(([name, entry]) => row(button(name, () => openKey(entry.key), "file"), size(entry.size))));
  const steps = parent.match(/[^/]*\//g) ?? [];
  $("crumbs").replaceChildren(...[bucket, ...steps].map((name, depth) => button(name, () => navigate(steps.slice(0, depth).join("")))));
  $("more").hidden = !cursor || keys.size >= KEYS_MAX;
  if (cursor) note(`Incomplete: ${counted(keys.size)} loaded. Keys and folders may be missing anywhere in this list; a longer prefix narrows it.`, "warn");
  else note(keys.size ? `${counted(keys.size)}, ${size(bytes)}.` : "No matching keys.");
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

// A new listing would read the whole bucket again.
document.addEventListener("written", ({ detail }) => {
  if (!listing?.loaded || listing.bucket !== detail.bucket || !utf8(listing.prefix).every((byte, at) => detail.key[at] === byte)) return;
  if (detail.size === undefined) listing.keys.delete(base64(detail.key));
  else listing.keys.set(base64(detail.key), detail);
  render();
});
onSubmit("list-form", () => navigate($("prefix").value));
$("bucket").addEventListener("change", () => navigate(""));
$("folders").addEventListener("change", () => { if (listing?.loaded) render(); });
$("more").addEventListener("click", loadPage);
