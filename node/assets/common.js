// Requests, elements and byte conversions that all parts of the console use.

const PATIENCE_MS = 15000;
const SVG = "http://www.w3.org/2000/svg";
/** The token's name in session storage; docs.js reads it too. */
export const TOKEN = "torc-token";

export const $ = (id) => document.getElementById(id);
export const onAdmin = document.documentElement.dataset.listener === "admin";

/** An element with properties and children; strings become text. */
export function make(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

// ---- talking to the node --------------------------------------------------------------------------

/** A refusal of the node, or its silence, in words. */
export class Refused extends Error {
  constructor(title, detail, status = 0, facts = {}) {
    super(title);
    Object.assign(this, { detail, status, facts });
  }
}

export async function ask(path, options = {}) {
  const headers = new Headers(options.headers);
  const token = sessionStorage.getItem(TOKEN);
  if (token) headers.set("Authorization", `Bearer ${token}`);
  try {
    return await fetch(path, { cache: "no-store", signal: AbortSignal.timeout(PATIENCE_MS), ...options, headers });
  } catch (error) {
    const late = error.name === "TimeoutError";
    throw new Refused(late ? "Request timed out" : "The node is unreachable",
      late ? `No response within ${PATIENCE_MS / 1000} s. A write may still have taken effect.`
        : "It may have stopped, or the network is down. A write may still have taken effect.");
  }
}

/** What a failed answer says; the node explains itself as RFC 9457 has it. */
export async function refusal(response) {
  const text = await response.text().catch(() => "");
  try {
    const { title, detail, type, status, ...facts } = JSON.parse(text);
    return new Refused(title ?? `Status ${response.status}`, detail ?? "", response.status, facts);
  } catch {
    return new Refused(`Status ${response.status}`, text.slice(0, 500), response.status);
  }
}

/** Gets JSON, or posts it if there is a body. */
export async function json(path, body) {
  const response = await ask(path, body
    ? { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) }
    : { headers: { Accept: "application/json" } });
  if (!response.ok) throw await refusal(response);
  return response.json();
}

// ---- bytes ----------------------------------------------------------------------------------------

export const base64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
export const unbase64 = (text) => Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));

/** The text that bytes are, or null when they are none that a person could read. */
export function readable(bytes) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return /[\u0000-\u0008\u000b\u000c\u000e-\u001f\u007f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

export function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = Array.from(bytes.subarray(at, at + 16));
    const hex = row.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${hex.padEnd(47)}  ${letters}`);
  }
  return lines.join("\n");
}

export function size(bytes) {
  const units = ["bytes", "KiB", "MiB", "GiB"];
  let unit = 0;
  while (bytes >= 1024 && unit + 1 < units.length) { bytes /= 1024; unit += 1; }
  return unit === 0 ? `${bytes} ${bytes === 1 ? "byte" : "bytes"}` : `${bytes.toFixed(1)} ${units[unit]}`;
}

export function svg(tag, attributes, text = "") {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.textContent = text;
  return element;
}

export const utf8 = (text) => new TextEncoder().encode(text);
export const named = (key) => readable(key) ?? `base64 ${base64(key)}`;
export const plural = (count, noun) => `${count.toLocaleString()} ${noun}${count === 1 ? "" : "s"}`;
export const describe = (error) => `${error.message}. ${error.detail ?? ""}`;

/** The bytes of a key or value in the API's JSON. */
export const decoded = (entry, field) => (entry.encoding === "base64" ? unbase64 : utf8)(entry[field]);

export function button(label, onclick, className = "quiet") {
  return make("button", { type: "button", className, onclick }, label);
}

export function table(headings, rows) {
  const row = (tag, cells) => make("tr", {}, ...cells.map((cell) => make(tag, {}, cell)));
  return make("table", {}, make("thead", {}, row("th", headings)), make("tbody", {}, ...rows.map((cells) => row("td", cells))));
}

export function onSubmit(id, handler) {
  $(id).addEventListener("submit", (event) => { event.preventDefault(); handler(); });
}

/** Sets a select's options and keeps its selection. */
export function offer(select, names) {
  if (names.join("\n") === Array.from(select.options, (option) => option.value).join("\n")) return;
  const chosen = select.value;
  select.replaceChildren(...names.map((name) => make("option", {}, name)));
  if (names.includes(chosen)) select.value = chosen;
}

/** Asks before an action that loses something. */
export function confirmed(question, action) {
  const dialog = make("dialog", { ariaLabel: action }, make("p", { className: "detail" }, question),
    make("form", { method: "dialog", className: "row" },
      make("button", { id: "cancel", className: "quiet" }, "Cancel"),
      make("button", { id: "confirm", className: "danger", value: "yes" }, action)));
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.onclose = () => { dialog.remove(); resolve(dialog.returnValue === "yes"); };
  });
}
