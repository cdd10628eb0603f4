// Requests to the node that serves the page.

const TIMEOUT_MS = 15000;
/** The path under which a proxy serves the node, such as `/torc`; empty without one. */
export const BASE = new URL("..", import.meta.url).pathname.slice(0, -1);
/** The token's name in session storage. Other paths of this origin may be other clusters. */
export const TOKEN = `torc-token${BASE}`;

/** An error for the user. `status` is 0 without a response, and `facts` has the problem's other members. */
export class Refused extends Error {
  constructor(title, detail = "", status = 0, facts = {}) {
    super(title);
    Object.assign(this, { detail, status, facts });
  }
}

export const describe = (error) => (error.detail ? `${error.message}: ${error.detail}` : error.message);

export async function request(path, { signal, timeout = TIMEOUT_MS, ...options } = {}) {
  const headers = new Headers(options.headers);
  const token = sessionStorage.getItem(TOKEN);
  if (token) headers.set("Authorization", `Bearer ${token}`);
  const signals = [AbortSignal.timeout(timeout), signal].filter(Boolean);
  try {
    return await fetch(location.origin + BASE + path, { cache: "no-store", ...options, headers, signal: AbortSignal.any(signals) });
  } catch (error) {
    const outcome = options.method ? " A change may still have taken effect." : "";
    if (error.name === "TimeoutError") throw new Refused("Request timed out", `No response within ${timeout / 1000} s.${outcome}`);
    throw new Refused("The node is unreachable", `It may have stopped, or the network is down.${outcome}`);
  }
}

/** Reads a problem document (RFC 9457). A proxy may send something else. */
export async function refusal(response) {
  const text = await response.text().catch(() => "");
  try {
    const { title, detail, ...facts } = JSON.parse(text);
    return new Refused(title ?? `Status ${response.status}`, detail, response.status, facts);
  } catch {
    const isPlain = response.headers.get("Content-Type")?.startsWith("text/plain");
    return new Refused(`Status ${response.status}`, isPlain ? text.slice(0, 500) : response.statusText, response.status);
  }
}

/** Sends JSON, and returns the response if it is a success. */
export async function send(method, path, body, options = {}) {
  const response = await request(path, { method, headers: { "Content-Type": "application/json" }, body: JSON.stringify(body), ...options });
  if (!response.ok) throw await refusal(response);
  return response;
}

export const sendJson = async (...parameters) => (await send(...parameters)).json();

/** Reads a page of keys or changes. Its `warning` is set if the node says that it may be incomplete. */
export const readPage = async (response) => ({ ...await response.json(), warning: response.headers.get("X-Torc-Warning") });

export async function getJson(path) {
  const response = await request(path, { headers: { Accept: "application/json" } });
  if (!response.ok) throw await refusal(response);
  return response.json();
}

/**
 * Returns a check for a form that shows `shown` and whose route has no conditions. The check throws if any of `fields`
 * differs in the state `now`, and accepts that state from then on, so that the user can decide and submit again.
 */
export function changeGuard(what, shown, fields) {
  let last = shown;
  return (now) => {
    if (!now) throw new Refused("Nothing was changed", `${what} no longer exists.`);
    const text = (state, name) => JSON.stringify(state[name] ?? "none");
    const changes = fields.filter((name) => text(now, name) !== text(last, name)).map((name) => `${name} is now ${text(now, name)}`);
    last = now;
    if (changes.length) throw new Refused("Nothing was changed", `${what} was changed since you opened this form: ${changes.join(", ")}. Submit again to continue anyway.`);
  };
}

/** Encodes the parameters that have a value. */
export const query = (parameters) => new URLSearchParams(Object.entries(parameters).filter(([, value]) => value || value === 0));

export const sleep = (ms) => new Promise((done) => { setTimeout(done, ms); });
