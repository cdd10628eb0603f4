// Reading and writing one key. `at` is `{ bucket, key }`, with the key as bytes; a reply has the shape of a batch result.

import { BASE, Refused, query, readPage, refusal, request } from "./api.js";
import { base64, decoded } from "./format.js";
import { bucketNamed } from "./session.js";

const COLLECTION = "application/vnd.torc.collection+json";

export function escaped(key) {
  return Array.from(key, (byte) => {
    const letter = String.fromCharCode(byte);
    return /[A-Za-z0-9_~-]/.test(letter) ? letter : `%${byte.toString(16).toUpperCase().padStart(2, "0")}`;
  }).join("");
}

export const bucketPath = (bucket) => `/kv/${encodeURIComponent(bucket)}`;
export const keyPath = ({ bucket, key }) => `${bucketPath(bucket)}/${escaped(key)}`;
export const isLinearizable = (bucket) => bucketNamed(bucket)?.conflict === "linearizable";

/** Reads one page of a listing. */
export async function listKeys(bucket, parameters) {
  const response = await request(`${bucketPath(bucket)}?${query({ ...parameters, deadline: "10s" })}`, { headers: { Accept: "application/json" } });
  if (!response.ok) throw await refusal(response);
  return readPage(response);
}

/**
 * Returns whether a URL would name another key, or none. Browsers resolve `.` and `..`, even when escaped. A proxy that
 * strips a sub-path also resolves them between slashes, merges slashes, and refuses NUL. A batch names the key in its body.
 */
const needsBatch = (key) => (BASE ? /(^|\/)(\/|\.\.?(\/|$))|\0/ : /^\.\.?$/).test(Array.from(key, (byte) => String.fromCharCode(byte)).join(""));

async function byBatch({ bucket, key }, line) {
  const response = await request(`${bucketPath(bucket)}/_batch`, {
    method: "POST", headers: { "Content-Type": "application/x-ndjson" },
    body: JSON.stringify({ ...line, key: base64(key), encoding: "base64" }),
  });
  if (!response.ok) throw await refusal(response);
  const reply = { ...await readPage(response), isBatch: true };
  reply.etag &&= `"${reply.etag}"`;
  reply.error &&= new Refused(reply.error.title, reply.error.detail, reply.status, reply.error);
  if (reply.status === 200) reply.bytes = decoded(reply, "value");
  return reply;
}

async function byPath(at, parameters, options) {
  const response = await request([keyPath(at), String(query(parameters))].filter(Boolean).join("?"), options);
  const header = (name) => response.headers.get(name) ?? undefined;
  const reply = {
    status: response.status, etag: header("ETag"), context: header("X-Torc-Context"),
    // A proxy may have added its own address.
    location: header("Location")?.replace(/^.*(?=\/writes\/)/, ""),
    revision: header("X-Torc-Revision"), content_type: header("Content-Type"), written: header("Last-Modified"),
    expires_ms: Number(header("X-Torc-Expires") ?? 0), superseded: header("X-Torc-Superseded") === "true",
    warning: header("X-Torc-Warning"), trace: header("X-Torc-Trace"),
  };
  if (response.status === 304) return reply;
  if (response.status === 300) return { ...reply, ...await response.json() };
  if (!response.ok) return { ...reply, error: await refusal(response) };
  return { ...reply, bytes: new Uint8Array(await response.arrayBuffer()) };
}

/** Returns the page of a collection, if the reply has one. Before 0.4.0, any value could have this content type. */
function collectionOf({ content_type: type, bytes }) {
  try {
    const page = type === COLLECTION && JSON.parse(new TextDecoder().decode(bytes));
    return page.items.every(Array.isArray) ? page : undefined;
  } catch {
    return undefined;
  }
}

/**
 * Reads a key. The reply's `exists` is false if the key is absent; other failures throw. If the key still has the ETag
 * `unless`, the reply may lack the value. Its `collection` is the page at `cursor`, if the key is a collection.
 * `onReply` gets the reply even if it is an error; `trace` asks for its trace.
 */
export async function read(at, { r, unless, cursor, trace, onReply } = {}) {
  if (cursor && needsBatch(at.key)) throw new Refused("The page cannot be read", "A browser cannot put this key into a URL. Use a Redis client.");
  const headers = { Accept: "application/json", ...unless && { "If-None-Match": unless } };
  const reply = await (needsBatch(at.key) ? byBatch(at, { op: "get", r }) : byPath(at, { r, cursor, trace }, { headers }));
  onReply?.(reply);
  if (reply.status === 404 && !reply.error?.facts.type?.endsWith(":no-such-bucket")) return { exists: false, context: reply.context };
  if (reply.error) throw reply.error;
  return { ...reply, exists: true, expires_ms: reply.expires_ms ?? 0, collection: collectionOf(reply) };
}

/** Returns whether two states of a key are the same. A key that was never seen counts as absent. */
export const isSame = (known, now) => (now.exists ? Boolean(known.exists) && known.etag === now.etag : !known.exists);

/** Reads a key to compare it with `known`. One replica, or the cache, may not have another client's write. */
export function reread(at, known) {
  const readsOne = ["one", "1"].includes(String(bucketNamed(at.bucket)?.r));
  return read(at, { r: readsOne ? "quorum" : undefined, unless: known.exists && known.etag });
}

/**
 * Stores `value`, or deletes the key if there is none. `known` is the key's state as last seen. In a linearizable bucket
 * the write succeeds only in that state, and a key that was never seen must be absent. `expires` keeps an expiry.
 * `trace` and `onReply` are as for `read`.
 */
export async function write(at, known, value, { ttl = "", expires, queued = false, w, trace, onReply } = {}) {
  const isConditional = isLinearizable(at.bucket);
  const ifMatch = isConditional && known.exists ? known.etag : undefined;
  const ifNoneMatch = isConditional && !ifMatch ? "*" : undefined;
  let reply;
  // Only a batch can set an absolute expiry.
  if (needsBatch(at.key) || ttl === "never" || (expires && !queued)) {
    const expiry = ttl === "never" ? { expires_ms: 0 } : { ttl: ttl || undefined, expires_ms: expires };
    const line = value ? { op: "put", value: base64(value.bytes), content_type: value.type, ...expiry } : { op: "delete" };
    const context = bucketNamed(at.bucket)?.conflict === "siblings" ? known.context : undefined;
    reply = await byBatch(at, { ...line, w, if_match: ifMatch, if_none_match: ifNoneMatch, context });
  } else {
    const lifetime = expires ? `${expires - Date.now()}ms` : ttl;
    const headers = Object.entries({
      "Content-Type": value?.type, "X-Torc-Context": known.context, "If-Match": ifMatch, "If-None-Match": ifNoneMatch, Prefer: queued && "respond-async",
    });
    reply = await byPath(at, { ttl: lifetime, w, trace },
      { method: value ? "PUT" : "DELETE", headers: headers.filter(([, text]) => text), body: value?.bytes });
  }
  onReply?.(reply);
  if (reply.error) throw reply.error;
  return reply;
}
