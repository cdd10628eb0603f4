// Charts of the history that the nodes keep, for the cluster or per node.

import { getJson, query } from "./api.js";
import { Chart, UNITS } from "./chart.js";
import { $, facts, notice, offer, patch, state } from "./dom.js";
import { NONE, percent } from "./format.js";
import { address, refreshSoon, remember, session } from "./session.js";

const HOUR_MS = 3600000;
const POLL_MS = 4000;
const VERSIONS_POLL_MS = 10000;
/** Recent points are requested again, because nodes complete theirs at different times. */
const OVERLAP_MS = 30000;
/** The choice that draws a line for each node. No node can have this name. */
const EACH = "*";
const LINES_MAX = 16;
const ABSENCES = { dead: "down", timeout: "no response", unsupported: "older release", disabled: "disabled" };

/** `lines` maps a line's name to its field in a point. A chart of each node shows only the last of them. */
const CHARTS = {
  requests: { title: "Requests", help: "on keys", unit: UNITS.rate, lines: { Requests: "requests_per_second" } },
  latency: { title: "Latency", help: "p99 for each node", unit: UNITS.latency, lines: { p50: "latency_p50_seconds", p99: "latency_p99_seconds" } },
  errors: { title: "Errors", help: "5xx and 429", unit: UNITS.rate, lines: { Errors: "errors_per_second" } },
  cpu: { title: "CPU", help: "100 % is one core", unit: UNITS.cpu, lines: { CPU: "cpu_cores" } },
  memory: { title: "Memory", help: "resident", unit: UNITS.bytes, lines: { Memory: "memory_bytes" } },
  hints: { title: "Hints", help: "held for other nodes", unit: UNITS.count, lines: { Hints: "hints_waiting" } },
  disk: { title: "Disk used", unit: UNITS.bytes, lines: { Used: "disk_bytes" } },
  free: { title: "Disk free", unit: UNITS.bytes, lines: { Free: "disk_free_bytes" } },
  repair: { title: "Repair", help: "keys fixed by anti-entropy", unit: UNITS.rate, lines: { Keys: "repaired_keys_per_second" } },
  verified: { title: "Repair age", help: "oldest verification", unit: UNITS.age, lines: { Age: "agreement_age_seconds" } },
  wan: { title: "WAN lag", help: "oldest missing write", unit: UNITS.age, lines: { Lag: "wan_lag_seconds" } },
};

/** The last response for each node, and for the cluster under "", with the points of earlier ones. */
const histories = new Map();

export async function loadHistory(node = "") {
  const known = histories.get(node);
  if (known && performance.now() - known.loaded < POLL_MS) return known;
  const since = known?.points.length ? known.points.at(-1).time_ms - OVERLAP_MS : 0;
  const fresh = await getJson(`/metrics/history?${query({ node, since_ms: since })}`);
  const kept = known?.points.filter(({ time_ms: time }) => time > fresh.now_ms - HOUR_MS && time < (fresh.points[0]?.time_ms ?? Infinity)) ?? [];
  histories.set(node, { ...fresh, node, points: [...kept, ...fresh.points], loaded: performance.now() });
  return histories.get(node);
}

let versions = { nodes: null, due: 0 };

/** Returns a node's release and commit as last loaded. Loading waits for hung nodes, so it runs in the background. */
export function versionOf(node) {
  if (performance.now() >= versions.due) {
    versions.due = Infinity;
    getJson("/upgrade").catch(() => ({ nodes: [] })).then(({ nodes }) => {
      if (!versions.nodes) refreshSoon();
      versions = { nodes, due: performance.now() + VERSIONS_POLL_MS };
    });
  }
  if (!versions.nodes || !node.alive) return NONE;
  return versions.nodes.find(({ name }) => name === node.name)?.binary ?? "unknown";
}

/** Adds the named charts to an element. Returns a function that draws histories in them. */
export function addCharts(parent, names) {
  const charts = names.map((name) => {
    const { title, unit, help } = CHARTS[name];
    const chart = new Chart(title, unit);
    chart.element.dataset.chart = name;
    chart.element.hidden = name === "wan";
    parent.append(chart.element);
    return { name, chart, help };
  });
  return (shown, minutes) => {
    const line = (name, { points }, field) => ({
      name, values: new Map(points.filter((point) => typeof point[field] === "number").map((point) => [point.time_ms, point[field]])),
    });
    const to = Math.max(...shown.map((history) => history.now_ms));
    for (const { name, chart, help } of charts) {
      const lines = Object.entries(CHARTS[name].lines);
      const series = shown.length > 1
        ? shown.map((history) => line(history.node, history, lines.at(-1)[1]))
        : lines.map(([label, field]) => line(label, shown[0], field));
      chart.element.hidden = name === "wan" && !session.cluster.regions;
      chart.show({ series, from: to - minutes * 60000, to, step: shown[0].step_ms, help: lines.length > 1 && shown.length === 1 ? "" : help });
    }
  };
}

/** Says which nodes a response lacks, and why. */
export function absences(nodes, what = "figures") {
  const absent = nodes.filter((node) => node.state !== "ok").map((node) => `${node.name} (${ABSENCES[node.state] ?? node.state})`);
  return absent.length > 0 && notice("warn", `No ${what} from ${absent.join(", ")}.`);
}

export function nodeState(node) {
  if (!node.alive) return state("bad", node.state === "member" ? "down" : `${node.state}, down`);
  if (node.disk_full) return state("bad", "disk full");
  return node.state === "member" ? state("good", "up") : state("warn", node.state);
}

/** Offers the nodes and `others` in a select, and chooses `wanted` even if it has left. */
export function offerNodes(select, others, wanted) {
  const options = [...others, ...session.nodes.map(({ name }) => [name, name])];
  offer(select, options.some(([value]) => value === wanted) ? options : [...options, [wanted, wanted]]);
  select.value = wanted;
}

const draw = addCharts($("charts"), Object.keys(CHARTS));
let chosen = "";

function showChoice() {
  offerNodes($("metrics-node"), [["", "Whole cluster"], [EACH, "Each node"]], chosen);
  const node = session.nodes.find(({ name }) => name === chosen);
  $("node-facts").hidden = !node;
  patch($("node-facts"), node && facts({
    State: nodeState(node), Version: versionOf(node), Region: node.region, Zone: node.zone, Weight: node.weight, Share: percent(node.share),
    "Data address": node.http, "Peer address": node.peer, Id: node.id,
  }));
}

async function refresh() {
  showChoice();
  const wanted = chosen;
  const members = session.nodes.map(({ name }) => name);
  $("charts").hidden = !["", EACH, ...members].includes(wanted);
  if ($("charts").hidden) return patch($("metrics-note"), notice("warn", `${wanted} is not a member of the cluster.`));
  const shown = await Promise.all((wanted === EACH ? members.slice(0, LINES_MAX) : [wanted]).map((name) => loadHistory(name)));
  if (wanted !== chosen) return undefined;
  patch($("metrics-note"), absences(shown.flatMap((history) => history.nodes)),
    wanted === EACH && members.length > LINES_MAX && notice("", `Only the first ${LINES_MAX} nodes are drawn. Choose another by its name.`));
  return draw(shown, Number($("metrics-range").value));
}

function enter(parameters) {
  chosen = parameters.get("node") ?? "";
  if (["5", "15", "60"].includes(parameters.get("minutes"))) $("metrics-range").value = parameters.get("minutes");
  showChoice();
}

$("metrics-form").addEventListener("change", () => {
  chosen = $("metrics-node").value;
  remember(address({ page: "metrics", node: chosen, minutes: $("metrics-range").value }));
  refreshSoon();
});

export const metricsPage = { title: "Metrics", role: "metrics", admin: true, enter, refresh };
