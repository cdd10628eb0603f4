// Bytes as text, and numbers with their units. A missing figure is a dash, never 0.

export const NONE = "–";

export const utf8 = (text) => new TextEncoder().encode(text);
export const base64 = (bytes) => btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
export const unbase64 = (text) => Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));

/** The bytes of a key or value in the API's JSON. */
export const decoded = (entry, field) => (entry.encoding === "base64" ? unbase64 : utf8)(entry[field]);

/** Returns the bytes as text, or null if they are binary. */
export function readable(bytes) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    return /[\u0000-\u0008\u000b\u000c\u000e-\u001f\u007f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** Returns a key as text, or null if an input field cannot hold it. */
export const keyText = (key) => (key.includes(10) || key.includes(13) ? null : readable(key));

/** Shows white space at either end of a name, and before a folder's final separator. */
export const marked = (name) => name.replace(/^\s+|\s+(?=[/:]?$)/g, (blank) => "␣".repeat(blank.length));
export const named = (key) => marked(keyText(key) ?? `base64 ${base64(key)}`);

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

const optional = (format) => (value) => (typeof value === "number" ? format(value) : NONE);
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const FRACTIONAL = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const CLOCK = new Intl.DateTimeFormat("en", { timeStyle: "medium", hourCycle: "h23" });

export const number = optional((value) => (Math.abs(value) >= 100 ? WHOLE : FRACTIONAL).format(value));
export const rate = optional((value) => `${number(value)}/s`);
export const percent = optional((share) => `${(100 * share).toFixed(1)} %`);
/** 100 % is one core, as in `top`. */
export const cpu = optional((cores) => `${(100 * cores).toFixed(cores > 0 && cores < 0.1 ? 1 : 0)} %`);
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

export const size = optional((bytes) => {
  if (bytes < 1024) return plural(bytes, "byte");
  const power = Math.min(4, Math.floor(Math.log2(bytes) / 10));
  return `${number(bytes / 1024 ** power)} ${["KiB", "MiB", "GiB", "TiB"][power - 1]}`;
});

/** Each unit, its length in seconds, and the shortest time that it is used for. */
const TIME_UNITS = [["d", 86400, 86400], ["h", 3600, 3600], ["min", 60, 60], ["s", 1, 1], ["ms", 1e-3, 1e-9], ["s", 1, 0]];
export const timeUnit = (seconds) => TIME_UNITS.find(([, , least]) => Math.abs(seconds) >= least);

export const duration = optional((seconds) => {
  const [unit, length] = timeUnit(seconds);
  return `${number(seconds / length)} ${unit}`;
});

export const clock = (ms) => CLOCK.format(ms);
export const date = (ms) => new Date(ms).toLocaleString();

/** Returns a time as "5 min ago" or "in 3 d". */
export function relative(ms) {
  const seconds = Math.max(1, Math.abs(ms - Date.now()) / 1000);
  const [unit, length] = timeUnit(seconds);
  const span = `${Math.round(seconds / length)} ${unit}`;
  return ms > Date.now() ? `in ${span}` : `${span} ago`;
}

/** Orders names with their numbers by value: node-2 before node-10. */
export const compare = new Intl.Collator(undefined, { numeric: true }).compare;

/** Returns a bucket's replicas as the CLI takes them: `3` or `eu=3,us=3`. */
export const replicasText = ({ n, replicas }) => (replicas ? Object.entries(replicas).map((pair) => pair.join("=")).join(",") : String(n));
