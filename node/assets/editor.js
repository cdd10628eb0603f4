// The value editor. It returns the bytes that it was given, except where the user changed them.

import { $, readable, size, utf8 } from "./common.js";

const EDITABLE_MAX = 1 << 20;
const PLACEHOLDER = $("value").placeholder;

/** `text` is what the text area showed for `bytes`. */
let original = { bytes: new Uint8Array(), text: "" };

export function load(bytes, type) {
  const text = bytes.length <= EDITABLE_MAX ? readable(bytes) : null;
  $("value").value = text ?? "";
  $("value").placeholder = text === null ? `${size(bytes.length)} that cannot be edited as text. Put keeps them; typing replaces them.` : PLACEHOLDER;
  $("type").value = type;
  $("file").value = "";
  original = { bytes, text: $("value").value };
}

export const isChanged = () => $("file").files.length > 0 || $("value").value !== original.text;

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

export async function content() {
  const file = $("file").files[0];
  const type = $("type").value.trim() || (file ? "application/octet-stream" : "text/plain; charset=utf-8");
  if (file) return { type, bytes: new Uint8Array(await file.arrayBuffer()) };
  if (!isChanged()) return { type, bytes: original.bytes };
  return { type, bytes: utf8(restoreLineEndings(readable(original.bytes) ?? "", $("value").value)) };
}

$("value").addEventListener("input", () => { $("file").value = ""; });
$("file").addEventListener("change", () => { $("type").value = $("file").files[0]?.type || $("type").value; });
