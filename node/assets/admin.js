// Bucket sizes, the replicas of a key, and ring changes.

import { $, button, confirmed, describe, json, make, offer, onSubmit, plural, size, table } from "./common.js";

/** Estimating sizes reads the disk. */
const USAGE_INTERVAL_MS = 30000;
const ENDINGS = { switched: "completed", aborted: "was aborted", no_target_quorum: "failed: the new ring had no quorum" };

let usageDue = 0;

const line = (text, mood = "") => make("p", { className: `detail ${mood}` }, text);

/** Fills an element with what `work` returns, or with its error. */
async function fill(id, work) {
  $(id).replaceChildren(...await work().catch((error) => [line(describe(error), "bad")]));
}

async function bucketSizes({ buckets, nodes }) {
  const usage = await json("/usage");
  const address = (nodes.find((node) => node.alive) ?? nodes[0]).http;
  return [table(["Bucket", "Conflicts", "n", "Keys", "Size"], buckets.map(({ name, conflict, n }) => {
    const used = usage.buckets.find((bucket) => bucket.name === name);
    return [make("a", { href: `//${address}/#bucket=${name}` }, name), conflict, n, used?.keys.toLocaleString() ?? "–", used ? size(used.bytes) : "–"];
  }))];
}

async function replicas() {
  const { agree, owners, partition } = await json(`/ring/verify?${new URLSearchParams({ bucket: $("replica-bucket").value, key: $("replica-key").value })}`);
  return [line(`Partition ${partition}: ${agree ? "all replicas agree" : "replicas differ or did not respond"}.`, agree ? "good" : "warn"),
    table(["Node", "Zone", "State", "Version"], owners.map((owner) => [owner.name, owner.zone, owner.answer, make("code", {}, owner.version ?? "–")]))];
}

function layouts(plan) {
  return plan.layouts.flatMap((layout) => [
    line(`${layout.buckets.join(", ")}: ${layout.partitions_moving} of ${plan.partitions} partitions move.`),
    ...layout.partitions_majority_abandoned
      ? [line(`${plural(layout.partitions_majority_abandoned, "partition")} would lose a majority of replicas: acknowledged writes may be lost.`, "bad")] : [],
    table(["Node", "Replicas", "After", "Gains", "Loses"], layout.nodes.map((node) => [node.name, node.before, node.after, node.gains, node.loses])),
  ]);
}

async function decide(question, action, path, body) {
  if (!await confirmed(question, action)) return;
  await fill("plan", async () => [line(`Accepted as config ${(await json(path, body)).config_version}.`, "good")]);
}

async function planChange() {
  const change = { change: $("change").value, node: $("change-node").value };
  if (change.change === "reweigh") change.weight = Number($("change-to").value);
  if (change.change === "rezone") change.zone = $("change-to").value;
  const question = `${$("change").selectedOptions[0].text}: ${change.node}?`;
  const plan = await json("/ring/plan", { changes: [change] });
  const commit = () => decide(question, "Commit", "/ring/commit", { changes: [change], config_version: plan.config_version });
  return [...layouts(plan), line(plan.estimated_bytes ? `About ${size(plan.estimated_bytes)} to transfer.` : ""), button("Commit", commit, "")];
}

function progress({ phase, done, total, bytes, seconds_left: left, waits_for: waits }) {
  const eta = left === null ? "no estimate yet" : `about ${left} s left`;
  return [make("progress", { max: total || 1, value: done }),
    line(`${phase}: ${done} of ${total} bucket partitions, ${size(bytes)} transferred, ${eta}.${waits.length ? ` Waiting for ${waits.join(", ")}.` : ""}`)];
}

export async function refreshAdmin(cluster, status) {
  if (Date.now() >= usageDue) {
    usageDue = Date.now() + USAGE_INTERVAL_MS;
    fill("buckets", () => bucketSizes(cluster));
  }
  const { plan, last, waiting } = await json("/ring/change");
  offer($("change-node"), [...new Set([...status.nodes, ...waiting].map((node) => node.name))]);
  $("abort").hidden = !status.change;
  if (status.change) $("progress").replaceChildren(...progress(status.change), ...plan ? layouts(plan) : []);
  else $("progress").replaceChildren(line(`No change is running.${last ? ` The last one ${ENDINGS[last.end]}.` : ""}`));
}

onSubmit("replica-form", () => fill("replicas", replicas));
onSubmit("change-form", () => fill("plan", planChange));
$("change-form").addEventListener("input", () => {
  $("plan").replaceChildren();
  $("change-to").disabled = !["reweigh", "rezone"].includes($("change").value);
});
$("abort").addEventListener("click", () => decide("Abort the running ring change?", "Abort", "/ring/abort", {}));
