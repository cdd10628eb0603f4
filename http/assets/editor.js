// The value editor, and read-only views of values. It returns the bytes that it was given, except where the user changed them.

import { $, button, hint, make, patch, span, state, table } from "./dom.js";
import { hexDump, plural, readable, size, utf8 } from "./format.js";

const EDITABLE_MAX = 1 << 20;
const TEXT_SHOWN_MAX = 64 * 1024;
const HEX_SHOWN_MAX = 1024;
const CELL_SHOWN_MAX = 1024;
const CHECK_DELAY_MS = 150;
/** Indentation grows with the square of the depth. */
const FORMAT_DEPTH_MAX = 100;
const PICTURES = ["image/png", "image/jpeg", "image/gif", "image/webp"];
/** The name and the columns of each type of collection. */
const COLLECTIONS = {
  hash: ["Hash", "Field", "Value"], set: ["Set", "Member"], zset: ["Sorted set", "Member", "#Score"], list: ["List", "Element"], stream: ["Stream", "ID", "Fields"],
};
/** The names of the strings in the items that describe a stream's consumer groups. */
const GROUP_ITEMS = {
  counters: ["entries added", "highest deleted ID"], group: ["name", "last delivered ID", "entries read"],
  consumer: ["group", "name", "seen at", "active at"], pending: ["group", "ID", "consumer", "delivered at", "deliveries"],
};

/** The editor's content before the user typed: `text` is what the text area showed for `bytes`. */
let original = { bytes: new Uint8Array(), text: "", isSaved: true };
let blobUrls = [];

/** Returns a URL of the bytes, valid until the next `load`. Only images keep their type: a stored page must not run on this origin. */
export function blobUrl(bytes, type) {
  blobUrls.push(URL.createObjectURL(new Blob([bytes], { type: PICTURES.includes(type) ? type : "application/octet-stream" })));
  return blobUrls.at(-1);
}

/** Shows a value that is not being edited. */
export function preview(bytes, type) {
  const text = readable(bytes);
  const block = (className, content) => make("pre", { className, tabIndex: 0 }, content);
  if (bytes.length === 0) return [hint("The value is empty.")];
  if (text !== null) return [text.length > TEXT_SHOWN_MAX && hint("Only the beginning is shown."), block("shown", text.slice(0, TEXT_SHOWN_MAX))];
  return [PICTURES.includes(type) && make("img", { className: "picture", alt: "The value as an image", src: blobUrl(bytes, type) }),
    hint(bytes.length > HEX_SHOWN_MAX ? `Binary; the first ${size(HEX_SHOWN_MAX)} is shown.` : "Binary."), block("shown hex", hexDump(bytes.subarray(0, HEX_SHOWN_MAX)))];
}

export function summary({ type, length, last_id: lastId }) {
  return `${COLLECTIONS[type][0]} of ${plural(length, "item")}${lastId ? `, last ID ${lastId}` : ""}`;
}

/** Shows a string of a collection, which is text or `{ base64 }`. */
function itemText(string) {
  const text = string.base64 ?? string;
  return [string.base64 && span("hint", "base64 "), span("key", text.slice(0, CELL_SHOWN_MAX)), text.length > CELL_SHOWN_MAX && span("hint", "… (truncated)")];
}

/** Shows a page of a collection. */
export function itemTable({ type, items }) {
  const streamRow = ([id, ...fields]) => [itemText(id), fields.flatMap((name, at) => (at % 2 ? [] : make("div", {}, itemText(name), span("hint", " = "), itemText(fields[at + 1]))))];
  const named = ([id, ...strings]) => [id, ...(GROUP_ITEMS[id]?.flatMap((name, at) => [name, strings[at]]) ?? strings)];
  return table(COLLECTIONS[type].slice(1), items.map(type === "stream" ? (item) => streamRow(named(item)) : (item) => item.map(itemText)), "No items on this page.");
}

/** Puts a value into the editor. One that is not `isSaved` counts as an edit. */
export function set(bytes, type, isSaved = false) {
  const text = bytes.length <= EDITABLE_MAX ? readable(bytes) : null;
  $("value").value = text ?? "";
  $("value").hidden = text === null;
  $("preview").hidden = text !== null;
  $("preview").replaceChildren(make("div", {}, text === null && [
    button("Replace with text", () => { set(new Uint8Array(), ""); $("value").focus(); }, "small"), preview(bytes, type)]));
  $("type").value = type ?? "";
  original = { bytes, text: $("value").value, isSaved };
  check();
}

/** Shows a stored value, or with no arguments nothing. */
export function load(bytes = new Uint8Array(), type = "") {
  for (const url of blobUrls) URL.revokeObjectURL(url);
  blobUrls = [];
  set(bytes, type, true);
}

const isTyped = () => $("value").value !== original.text;
export const isChanged = () => !original.isSaved || isTyped();

/** A text area turns CR and CRLF into LF. Unchanged lines get their ending back, others that of the first line. */
function restoreLineEndings(before, after) {
  const parts = before.split(/(\r\n|\r|\n)/);
  const endings = new Map();
  for (let at = parts.length - 3; at >= 0; at -= 2) {
    if (!endings.has(parts[at])) endings.set(parts[at], []);
    endings.get(parts[at]).push(parts[at + 1]);
  }
  const lines = after.split("\n");
  const last = lines.pop();
  return lines.map((line) => line + (endings.get(line)?.pop() ?? parts[1] ?? "\n")).join("") + last;
}

const isJsonType = () => /^[^;]*[/+]json\s*(;|$)/i.test($("type").value);
const looksLikeJson = () => /^\s*[[{]/.test($("value").value);

function parseError() {
  try {
    JSON.parse($("value").value);
    return null;
  } catch (error) {
    return error.message;
  }
}

/** Returns why the text is not the JSON that its content type promises, or null. */
export const jsonError = () => (isJsonType() && !$("value").hidden ? parseError() : null);

export function content() {
  const type = $("type").value.trim() || (looksLikeJson() && !parseError() ? "application/json" : "text/plain; charset=utf-8");
  if (!isTyped()) return { type, bytes: original.bytes };
  return { type, bytes: utf8(restoreLineEndings(readable(original.bytes) ?? "", $("value").value)) };
}

/** Indents valid JSON. It changes only white space: parsing would round large numbers, and drop or reorder members. */
function formatJson(text) {
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, FORMAT_DEPTH_MAX))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token[0] === '"') return token;
    if (token === "{" || token === "[") { depth += 1; return token + newline(); }
    if (token === "}" || token === "]") { depth -= 1; return newline() + token; }
    return { ",": `,${newline()}`, ":": ": " }[token] ?? token.replace(/\s/g, "");
  });
}

function check() {
  const text = $("value").value;
  const isJson = text !== "" && (isJsonType() || looksLikeJson());
  const error = isJson && parseError();
  $("format").disabled = !isJson || Boolean(error);
  patch($("syntax"), isJson && (error ? state(isJsonType() ? "bad" : "warn", `Invalid JSON: ${error}`) : state("good", "Valid JSON")));
  patch($("extent"), isChanged() && "Unsaved · ", text && `${plural(text.split("\n").length, "line")} · `, size(isTyped() ? utf8(text).length : original.bytes.length));
}

let checkTimer;
for (const id of ["value", "type"]) {
  $(id).addEventListener("input", () => {
    clearTimeout(checkTimer);
    checkTimer = setTimeout(check, CHECK_DELAY_MS);
  });
}
$("format").addEventListener("click", () => {
  if (!parseError()) $("value").value = formatJson($("value").value);
  $("value").dispatchEvent(new Event("input"));
});
window.addEventListener("beforeunload", (event) => { if (isChanged()) event.preventDefault(); });
