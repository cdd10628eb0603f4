// The key form's quorums and trace switch, and the warning and trace of its last request.

import { $, make, notice, offer, patch, span, withCode } from "./dom.js";
import { clock, named } from "./format.js";
import { isLinearizable } from "./kv.js";
import { bucketNamed, session } from "./session.js";
import { timeline } from "./trace.js";

/** Offers the values of `r` and `w` that the bucket accepts. */
export function offerQuorums(bucket) {
  const n = bucketNamed(bucket)?.n ?? 0;
  const counts = Array.from({ length: n }, (_, at) => at + 1).filter((count) => count > (isLinearizable(bucket) ? n / 2 : 1));
  const names = isLinearizable(bucket) ? ["quorum", "all"] : ["one", "quorum", "all", ...session.cluster.regions ? ["local", "each"] : []];
  for (const id of ["read-quorum", "write-quorum"]) offer($(id), [["", "default"], ...names, ...counts.map(String)]);
}

export function clearReport() {
  patch($("key-warning"));
  patch($("trace"));
}

/** Returns the options of `read` or `write` for a request that the user asked for. */
export function requestOptions(method, { bucket, key }) {
  const [name, id] = method === "GET" ? ["r", "read-quorum"] : ["w", "write-quorum"];
  const [quorum, trace] = [$(id).value || undefined, $("traced").checked];
  const onReply = (reply) => {
    patch($("key-warning"), reply.warning && notice("warn", make("b", {}, "Warning: "), withCode(reply.warning)));
    const title = `${method} ${named(key)}${quorum ? ` with ${name}=${quorum}` : ""}: ${reply.status} `;
    patch($("trace"), trace && [make("h2", {}, title, span("hint", `at ${clock(Date.now())}`)), timeline(bucket, reply)]);
  };
  return { [name]: quorum, trace, onReply };
}

$("traced").addEventListener("change", () => patch($("trace")));
