// The Ring page's hash ring: loads the chosen bucket's partitions, and follows the user's selection.
//
// The node computes every placement. A selection is shown only with the response to it.

import { describe, getJson, query } from "./api.js";
import { $, hint, notice, offer, onSubmit, patch } from "./dom.js";
import { clock } from "./format.js";
import { drawRing, partitionAt } from "./ring-drawing.js";
import { ringModel } from "./ring-model.js";
import { closeUp, legend, nodeTable, ringNotices, selectionDetails } from "./ring-tables.js";
import { address, bucketNamed, refreshSoon, remember, session } from "./session.js";

const TYPING_MS = 150;

/** The `bucket`, and perhaps a `key` or a `partition`. */
let chosen = {};
let model = null;
/** The id of the highlighted node. */
let focusId;
/** The last response of `/ring/change`. */
let change = null;
/** Counts selections and loads, so that a late response is dropped. */
let generation = 0;
let typing;

function draw() {
  $("ownership").hidden = !model;
  if (!model) return;
  const focus = model.nodes.find(({ id }) => id === focusId);
  patch($("ring-drawing"), drawRing(model, focus));
  patch($("ring-legend"), legend(model, focus));
  patch($("ring-nodes"), nodeTable(model, focus));
}

function showOnly(message) {
  model = null;
  draw();
  patch($("ring-notices"), message);
}

/** Returns the `table`, or the `refusal` of the user's input. */
async function fetchTable(parameters) {
  try {
    return { table: await getJson(`/ring/partitions?${query(parameters)}`) };
  } catch (error) {
    if (![400, 404, 414].includes(error.status)) throw error;
    return { refusal: notice("bad", describe(error)) };
  }
}

async function load() {
  generation += 1;
  const own = generation;
  const first = await fetchTable(chosen);
  const { table, refusal } = first.table ? first : await fetchTable({ bucket: chosen.bucket });
  if (own !== generation) return;
  if (!table) {
    showOnly(refusal);
    return;
  }
  model = ringModel(table, session.cluster.sync, change);
  draw();
  patch($("ring-notices"), ringNotices(model));
  patch($("ring-selection"), first.refusal ?? selectionDetails(model, chosen.key));
  patch($("ring-close-up"), closeUp(model));
  patch($("ring-seen"), `as ${session.cluster.seen_from.name} saw it at ${clock(Date.now())}`);
}

function choose(selection, delay = 0) {
  generation += 1;
  chosen = { bucket: $("ownership-bucket").value, ...selection };
  if (!chosen.key) $("ring-key").value = "";
  remember(address({ page: "ring", ...chosen }), true);
  if (model?.bucket !== chosen.bucket) showOnly(hint("Loading…"));
  if (model?.selected) {
    model.selected = null;
    draw();
  }
  patch($("ring-selection"), hint("Locating…"));
  clearTimeout(typing);
  // The shell's refresh reports a failure.
  typing = setTimeout(() => load().catch(refreshSoon), delay);
}

/** A deleted bucket stays chosen, so that the page does not switch to another unnoticed. */
function offerBuckets() {
  offer($("ownership-bucket"), [...new Set([...session.cluster.buckets.map(({ name }) => name), chosen.bucket])]);
}

export function enterOwnership(parameters) {
  generation += 1;
  const bucket = parameters.get("bucket") || ((bucketNamed("default") ?? session.cluster.buckets[0])?.name ?? "default");
  chosen = { bucket, key: parameters.get("key"), partition: parameters.get("partition") };
  change = null;
  offerBuckets();
  $("ownership-bucket").value = bucket;
  $("ring-key").value = chosen.key ?? "";
  patch($("ring-seen"));
  showOnly(hint("Loading…"));
}

export function refreshOwnership(latestChange) {
  change = latestChange;
  offerBuckets();
  return load();
}

onSubmit("ring-form", () => choose({ key: $("ring-key").value }));
$("ring-key").addEventListener("input", () => choose({ key: $("ring-key").value }, TYPING_MS));
$("ownership-bucket").addEventListener("change", () => choose({ key: chosen.key, partition: chosen.partition }));
$("ownership").addEventListener("click", (event) => {
  const drawing = event.target.closest("svg");
  const { node, partition = drawing && partitionAt(drawing, event, model.partitions.length) } = event.target.closest("[data-node], [data-partition]")?.dataset ?? {};
  if (node) {
    focusId = node === focusId ? undefined : node;
    draw();
  } else if (partition || partition === 0) choose({ partition });
});
