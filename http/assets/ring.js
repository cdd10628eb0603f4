// The ring's ownership, and planning, committing and following its changes.

import { Refused, describe, getJson, sendJson } from "./api.js";
import { $, button, dialog, hint, make, notice, offer, onSubmit, patch, span } from "./dom.js";
import { duration, number, plural, replicasText, size } from "./format.js";
import { enterOwnership, refreshOwnership } from "./ownership.js";
import { shareOf } from "./ring-model.js";
import { movement } from "./ring-tables.js";
import { can, refreshSoon, session } from "./session.js";

const ENDINGS = { switched: "completed", aborted: "was aborted", no_target_quorum: "failed: the new ring had no quorum" };

/** Parses `3` or `eu=3,us=3` into a bucket's setting. */
export function parseReplicas(text) {
  if (/^\d+$/.test(text)) return { n: Number(text) };
  const pairs = text.split(",").map((pair) => /^\s*([^=\s]+)\s*=\s*(\d+)\s*$/.exec(pair));
  if (pairs.includes(null) || new Set(pairs.map(([, region]) => region)).size < pairs.length) {
    throw new Refused("Invalid replicas", "Enter a number, or one for each region, such as eu=3,us=3.");
  }
  return { replicas: Object.fromEntries(pairs.map(([, region, count]) => [region, Number(count)])) };
}

const members = () => session.nodes.map(({ name }) => name);
/** The nodes that wait to join. */
let waiting = [];

/** For each change: the label and choices of its subject, its value's label and field, and its description. */
const KINDS = {
  join: { names: () => waiting, text: ({ node }) => `Add ${node}` },
  leave: { text: ({ node }) => `Decommission ${node}` },
  remove: { text: ({ node }) => `Remove the dead node ${node}` },
  replace: { field: "dead", value: "By", parse: (by) => ({ by }), text: ({ dead, by }) => `Replace the dead node ${dead} by ${by}` },
  reweigh: { value: "Weight", parse: (text) => ({ weight: /^\d+$/.test(text) ? Number(text) : text }), text: ({ node, weight }) => `Set the weight of ${node} to ${weight}` },
  rezone: { value: "Zone", parse: (zone) => ({ zone }), text: ({ node, zone }) => `Move ${node} to the zone ${zone}` },
  replicas: {
    field: "bucket", names: () => session.cluster.buckets.map(({ name }) => name), value: "Replicas", parse: parseReplicas,
    text: (change) => `Set the replicas of ${change.bucket} to ${replicasText(change)}`,
  },
};

const described = (change) => KINDS[change.change].text(change);
/** The node's warnings, which the CLI prints too. */
const warnings = (plan) => (plan.warnings ?? []).map((text) => notice("warn warning", make("b", {}, "Warning: "), text));

/** Removing a region's nodes changes buckets too. */
const placements = (plan) => (plan.replicas ?? []).map(({ bucket, before, after }) => make("p", {},
  `The replicas of ${bucket} change from ${replicasText({ replicas: before })} to ${replicasText({ replicas: after })}.`));

function transfer({ layouts, estimated_bytes: bytes }) {
  if (layouts.every((layout) => layout.replicas_moved === 0)) return "No data would be transferred.";
  return typeof bytes === "number" ? `About ${size(bytes)} would be transferred.` : "Data would be transferred.";
}

/** Returns the id, zone and region of each member of the running change's target ring. */
function targetMembers() {
  const { members: all = [], regions = [] } = session.cluster.target_ring ?? {};
  return all.map((member) => ({ ...member, region: regions.find((region) => region.members.includes(member.id))?.name }));
}

export const planChanges = (changes) => sendJson("POST", "/ring/plan", { changes });

/** Asks, and commits if the config is still that of the plan. Resolves to undefined if the user cancels. */
export function commitChanges(changes, plan) {
  return dialog({
    title: "Change the ring?", action: "Commit", danger: warnings(plan).length > 0,
    body: [make("ul", {}, changes.map((change) => make("li", {}, described(change)))), placements(plan), warnings(plan), hint(transfer(plan))],
    submit: () => sendJson("POST", "/ring/commit", { changes, config_version: plan.config_version }),
  });
}

/** The changes of the plan. It is replaced, never modified, so that a late plan can tell that it is outdated. */
let staged = [];

async function stage(changes) {
  staged = changes;
  patch($("staged"), changes.map((change) => make("li", {}, span("", described(change)),
    button("Remove", () => stage(changes.filter((other) => other !== change)), "small"))));
  patch($("plan"), changes.length > 0 && hint("Planning…"));
  if (changes.length === 0) return;
  const commit = async (plan) => {
    const decided = await commitChanges(changes, plan);
    // The config may have moved on, so a cancelled plan is made again.
    stage(decided ? [] : changes);
    if (decided) patch($("plan"), notice("good", `Committed as config ${decided.config_version}.`));
    refreshSoon();
  };
  const shown = await planChanges(changes).then(
    (plan) => [warnings(plan), placements(plan), movement(plan, plan.members ?? []), make("div", { className: "row" }, button("Commit…", () => commit(plan), "primary"), span("hint", transfer(plan)))],
    (error) => notice("bad", describe(error)));
  if (staged === changes) patch($("plan"), shown);
}

function addChange() {
  const [name, subject] = [$("change").value, $("change-subject").value];
  const { field = "node", parse } = KINDS[name];
  try {
    const change = { change: name, [field]: subject, ...parse?.($("change-to").value.trim()) };
    stage([...staged.filter((other) => other.change !== name || other[field] !== subject), change]);
  } catch (error) {
    patch($("plan"), notice("bad", describe(error)));
  }
}

function showForm() {
  const { field, names = members, value } = KINDS[$("change").value];
  $("planner").hidden = !can("admin");
  $("planner-denied").hidden = can("admin");
  patch($("change-subject-label"), field === "bucket" ? "Bucket" : "Node");
  offer($("change-subject"), names());
  patch($("change-to-label"), value);
  $("change-to").disabled = $("change-to").parentNode.hidden = !value;
}

function progress({ phase, done, total, bytes, seconds_left: left, waits_for: waits }) {
  const eta = left === null ? "no estimate yet" : `about ${duration(left)} left`;
  const transfer = session.status.sync?.transfer;
  const share = shareOf({ done, total }, transfer);
  const rest = transfer?.bytes_left === null ? " of an unknown total" : transfer?.bytes_left ? ` of about ${size(transfer.bytes + transfer.bytes_left)}` : "";
  return [make("progress", { ...share !== undefined && { value: share }, ariaLabel: "Progress" }),
    make("p", {}, make("b", {}, `${phase}: `), `${number(done)} of ${plural(total, "bucket partition")} copied or compared, ${size(bytes)}${rest} transferred, ${eta}.`,
      waits.length > 0 && ` Waiting for ${waits.join(", ")}.`)];
}

/** Identifies the running change that the page shows: each change that ends alters one of its parts. */
let shownChange;

async function abort(shown) {
  const { ring_version: ring, last } = await getJson("/ring/change");
  if (JSON.stringify([ring, last]) !== shown) throw new Refused("Nothing was aborted", "That change has ended or moved on. Close this form to see the present state.");
  return sendJson("POST", "/ring/abort", {});
}

async function refresh() {
  const report = await getJson("/ring/change");
  const { plan, last, waiting: joiners, ring_version: ring } = report;
  shownChange = JSON.stringify([ring, last]);
  const { change } = session.status;
  waiting = joiners.map(({ name }) => name);
  showForm();
  $("abort").hidden = !change || !can("admin");
  patch($("progress"), change ? [progress(change), plan && movement(plan, targetMembers())]
    : make("p", {}, "No change is running.", last && ` The last one ${ENDINGS[last.end] ?? last.end}.`),
  waiting.length > 0 && notice("", `Waiting to join: ${waiting.join(", ")}.`));
  await refreshOwnership(report);
}

function enter(parameters) {
  patch($("progress"));
  $("abort").hidden = true;
  showForm();
  enterOwnership(parameters);
}

onSubmit("change-form", addChange);
$("change").addEventListener("change", () => { $("change-to").value = ""; showForm(); });
$("abort").addEventListener("click", () => dialog({
  title: "Abort the running ring change?", action: "Abort", danger: true, body: hint("The cluster returns to the ring that it had before."),
  submit: abort.bind(null, shownChange),
}).then(refreshSoon));

export const ringPage = { title: "Ring", role: "metrics", admin: true, enter, refresh };
