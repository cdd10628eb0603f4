// Key patterns: `*` is any text, `?` any character, and `[a-c]` or `[^a-c]` one of a set.
// A backslash makes the next `*`, `?`, `[` or backslash literal.

const STAR = Symbol("star");
const PARTS = /\\([*?[\\])|\[(\^?)([^\]]+)\]|./gsu;

/** Returns the text that `parseGlob` reads as this prefix. */
export const escapeGlob = (prefix) => prefix.replace(/[*?[]|\\(?=[*?[\\])/g, "\\$&");

/** Returns a literal character, `STAR`, or a test of one character. */
function parsePart([text, escaped, negated, set]) {
  if (set) {
    const ranges = Array.from(set.matchAll(/(.)(?:-(.))?/gsu), ([, from, to = from]) => [from.codePointAt(0), to.codePointAt(0)]);
    return (letter) => ranges.some(([from, to]) => from <= letter.codePointAt(0) && letter.codePointAt(0) <= to) !== Boolean(negated);
  }
  if (text === "?") return () => true;
  return text === "*" ? STAR : escaped ?? text;
}

/** Retries only from the last star. A regular expression would take exponential time on `*a*a*a*b`. */
function isMatch(parts, letters) {
  let [part, letter, star, resume] = [0, 0, -1, 0];
  while (letter < letters.length) {
    const next = parts[part];
    if (next === STAR) [star, resume, part] = [part, letter, part + 1];
    else if (typeof next === "function" ? next(letters[letter]) : next === letters[letter]) [part, letter] = [part + 1, letter + 1];
    else if (star < 0) return false;
    else [part, letter, resume] = [star + 1, resume + 1, resume + 1];
  }
  return parts.slice(part).every((rest) => rest === STAR);
}

/** Returns the `prefix` of every match. If the text has a wildcard, `matches` tests the bytes of a whole key. */
export function parseGlob(text) {
  const parts = Array.from(text.matchAll(PARTS), parsePart);
  const wild = parts.findIndex((part) => typeof part !== "string");
  if (wild < 0) return { prefix: parts.join("") };
  const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
  return { prefix: parts.slice(0, wild).join(""), matches: (key) => isMatch(parts, Array.from(decoder.decode(key))) };
}
