// Draws a request's `X-Torc-Trace` as a timeline, with one row for each step.

import { code, hint, link, make, notice, span, svg } from "./dom.js";
import { duration, plural } from "./format.js";
import { address, can, onAdmin } from "./session.js";

const EXPLANATIONS = new Map(Object.entries({
  digest: "asks for the version without the value",
  hedge: "asks one more replica because another is slow",
  repair: "sends the newest version to a stale replica",
  hint: "keeps the write for a replica that missed it",
  prepare: "is the first round of Paxos",
  accept: "is the second round of Paxos",
}));

const time = (micros) => (micros ? duration(micros / 1e6) : "0 ms");
const endOf = (step) => step.end_us ?? step.start_us;
const isPending = (step) => Boolean(step.node) && typeof step.end_us !== "number";

/** Draws a step on a scale of `total` microseconds, over a line for each of the request's `moments`. */
function bar(step, total, moments) {
  const x = (micros) => `${(100 * micros / total).toFixed(2)}%`;
  const [from, to] = [x(step.start_us), x(isPending(step) ? total : endOf(step))];
  return svg("svg", { "aria-hidden": "true" },
    ...moments.map((moment) => svg("line", { class: "guide", x1: x(endOf(moment)), x2: x(endOf(moment)), y2: "100%" })),
    svg("line", { class: isPending(step) ? "pending" : "bar", x1: from, x2: to, y1: "50%", y2: "50%" }),
    isPending(step) ? "" : svg("text", { x: to, y: "50%" }, step.failed ? "✕" : step.node ? "●" : "◆"));
}

function row(step, total, moments) {
  const isNotable = isPending(step) || ["stale", "differs"].includes(step.result) || ["repair", "hint"].includes(step.action);
  const period = isPending(step) ? `from ${time(step.start_us)}`
    : [...new Set([step.start_us, endOf(step)].map(time))].join(" – ");
  return make("li", { className: step.failed ? "bad" : isNotable ? "warn" : step.node ? "s0" : "" },
    span("step", make("b", {}, step.action), step.node && ` ${step.node}`, step.for && ` for ${step.for}`, step.hedge && [" ", span("tag", "hedge")], make("small", {}, period)),
    bar(step, total, moments),
    span("step", step.result ?? (step.failed ? "failed" : isPending(step) && "no response"), step.version && make("small", {}, code(step.version))));
}

function draw(bucket, { coordinator, partition, replicas = [], steps, omitted }) {
  const total = Math.max(1, ...steps.map(endOf));
  const moments = steps.filter((step) => !step.node);
  const terms = [...new Set(steps.flatMap((step) => [step.action, step.hedge && "hedge"]))].filter((term) => EXPLANATIONS.has(term));
  const place = `Partition ${partition}`;
  return [
    hint(`Coordinated by ${coordinator}. `, replicas.length > 0 && [
      onAdmin && can("metrics") ? link(place, address({ page: "ring", bucket, partition })) : place, ` is on ${replicas.join(", ")}.`]),
    make("ol", { className: "timeline" }, steps.map((step) => row(step, total, moments))),
    omitted > 0 && notice("warn", `${plural(omitted, "more step")} did not fit into the trace.`),
    terms.length > 0 && hint(terms.map((term) => [make("b", {}, term), ` ${EXPLANATIONS.get(term)}. `])),
  ];
}

/** Returns the timeline of a reply, or the reason why it has none. Never throws: the request has its own outcome. */
export function timeline(bucket, { trace, isBatch, error }) {
  if (isBatch) return hint("No trace: the console had to send this request as a batch. It does so to keep or remove an expiry, and for keys that do not fit into a URL.");
  if (!trace) return hint(error ? "No trace: the request was refused before it began, or by a proxy." : "The response had no trace.");
  try {
    return draw(bucket, JSON.parse(trace));
  } catch {
    return notice("warn", "The trace could not be read.");
  }
}
