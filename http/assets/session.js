// What all pages know: the caller, the cluster as last seen, and the addresses of pages.

import { getJson, query, request } from "./api.js";
import { base64, compare, keyText } from "./format.js";

export const onAdmin = document.documentElement.dataset.listener === "admin";

/** `cluster` is `/cluster`, or `/ring` for a caller that cannot read it. `status` is null without the `metrics` role. */
export const session = { enforced: false, token: null, health: null, cluster: null, status: null, nodes: [] };

const INCLUDED = { admin: ["admin", "metrics", "write", "read"], metrics: ["metrics"], write: ["write", "read"], read: ["read"] };
export const can = (role) => !session.enforced || INCLUDED[session.token.role].includes(role);

export async function identify() {
  const { enabled, token } = await getJson("/auth");
  Object.assign(session, { enforced: enabled, token });
}

export async function observe() {
  const monitors = can("metrics");
  const [health, cluster, status] = await Promise.all([
    // A 503 has the components too.
    request("/health").then((response) => response.json()),
    getJson(onAdmin && monitors ? "/cluster" : "/ring"),
    monitors ? getJson("/status") : null,
  ]);
  // `/ring` lists a region's members by id, and the other routes by name.
  const regionOf = (node) => cluster.regions?.find((region) => region.members?.includes(node.id) || region.nodes?.includes(node.name))?.name;
  const nodes = (cluster.nodes ?? cluster.members).map((node) => ({ ...node, region: regionOf(node) }));
  Object.assign(session, { health, cluster, status, nodes: nodes.sort((a, b) => compare(a.name, b.name)) });
}

export const bucketNamed = (name) => session.cluster.buckets.find((bucket) => bucket.name === name);

/** The names of the buckets whose keys the caller may read. */
export function bucketNames() {
  const only = session.enforced && session.token.bucket;
  return session.cluster.buckets.map((bucket) => bucket.name).filter((name) => !only || name === only);
}

/** Returns the prefix, or the token's own if it lies outside that. */
export function withinScope(prefix) {
  const scope = (session.enforced && session.token.prefix) || "";
  return prefix.startsWith(scope) ? prefix : scope;
}

export const address = (parameters) => `#${query(parameters)}`;
export const keyAddress = (bucket, key) => address(keyText(key) === null ? { bucket, base64: base64(key) } : { bucket, key: keyText(key) });
export const nodeAddress = (node) => address({ page: "metrics", node });

/** Changes the address without opening it. */
export function remember(hash, replace = false) {
  if (location.hash !== hash) history[replace ? "replaceState" : "pushState"](null, "", hash);
}

/** Refreshes the page now, after a change. */
export const refreshSoon = () => document.dispatchEvent(new Event("changed"));
