// The cluster at a glance: its verdict, main figures, regions, nodes and latest events.

import { $, code, hint, link, make, meter, notice, patch, span, state, table, withCode } from "./dom.js";
import { eventTable, loadEvents } from "./events.js";
import { NONE, cpu, duration, number, percent, plural, rate, replicasText, size } from "./format.js";
import { addCharts, loadHistory, nodeState, versionOf } from "./metrics.js";
import { address, can, nodeAddress, onAdmin, session } from "./session.js";

export const MOODS = { ok: "good", healthy: "good", degraded: "warn", unavailable: "bad", down: "bad" };
const CHART_MINUTES = 5;
const EVENTS_SHOWN = 5;
const LEGACY_ALIASES = ["storage", "message_queue"];

const draw = addCharts($("overview-charts"), ["requests", "latency", "wan"]);
const monitors = () => onAdmin && can("metrics");
/** The cluster's history as last loaded. */
let history = null;

function verdict() {
  const { status, cluster } = session;
  if (!status) return notice("", "The cluster's verdict and load need a token with the ", code("metrics"), " role.");
  const margin = status.verdict === "unavailable" ? "Some keys cannot be read or written."
    : status.failures_survived === 0 ? "Every key is available, but one more node failure could change that."
      : `Every key is available, and the cluster tolerates ${plural(status.failures_survived, "more node failure")}.`;
  const findings = cluster.findings?.filter((finding) => !finding.unhealthy).map((finding) => finding.message) ?? [];
  const lines = [...new Set([...status.reasons, ...status.backlogs ?? [], ...findings, ...status.notices ?? []])];
  return make("div", { className: `notice ${MOODS[status.verdict]}` }, make("b", {}, margin),
    status.change && [" ", onAdmin && link("Follow the ring change", address({ page: "ring" }))],
    lines.length > 0 && make("ul", {}, lines.map((line) => make("li", {}, withCode(line)))));
}

/** A node's latest point. A dead node has none, whatever it last reported. */
const latestOf = (node) => (node.alive && history?.nodes.find(({ name }) => name === node.name)?.latest) || {};

function tiles() {
  const { nodes, cluster } = session;
  const alive = nodes.filter((node) => node.alive);
  const tile = (label, value, mood = "") => make("div", { className: "card tile" }, span("hint", label), make("strong", { className: mood }, value));
  const total = (values) => (values.some(Number.isFinite) ? values.reduce((sum, value) => sum + (value ?? 0), 0) : null);
  const sum = (field) => total(alive.map((node) => latestOf(node)[field]));
  const [errors, hints] = [sum("errors_per_second"), sum("hints_waiting")];
  return [
    tile("Nodes up", `${alive.length} of ${nodes.length}`, alive.length < nodes.length ? "bad" : ""),
    tile("Buckets", number(cluster.buckets.length)),
    monitors() && [
      tile("Requests", rate(sum("requests_per_second"))),
      tile("Errors", rate(errors), errors ? "bad" : ""),
      tile("Hints", number(hints), hints ? "warn" : ""),
      tile("Disk used", size(total(alive.map((node) => node.disk_bytes)))),
    ],
  ];
}

function nodeRow(node) {
  const { cluster } = session;
  const isSelf = node.id === (cluster.seen_from?.id ?? cluster.node);
  // A node's own address may exist only inside its network, so the link stays within the console.
  const name = [monitors() ? link(node.name, nodeAddress(node.name)) : node.name, isSelf && span("hint", " (this)")];
  const place = [name, nodeState(node), node.zone || NONE, number(node.weight), meter(node.share, percent(node.share))];
  if (!monitors()) return [...place, code(node.http)];
  const [live, latest] = [node.alive ? node : {}, latestOf(node)];
  const offset = typeof live.clock_offset_us === "number" ? `${(Math.round(live.clock_offset_us / 100) / 10).toFixed(1)} ms` : NONE;
  const version = versionOf(node);
  // An older release has points without these figures.
  const reported = (value, format) => (latest.time_ms && typeof value !== "number" ? "unknown" : format(value));
  return [...place, make("span", { title: version }, version.split(" ")[0]), rate(latest.requests_per_second), duration(latest.latency_p99_seconds),
    reported(latest.cpu_cores, cpu), reported(latest.memory_bytes, size), size(live.disk_bytes), size(live.disk_free_bytes), number(node.hints_waiting), offset];
}

function nodeTable() {
  const headings = ["Node", "State", "Zone", "#Weight", "Share", ...monitors() ? ["Version", "#Requests", "#p99", "#CPU", "#Memory", "#Disk", "#Free", "#Hints for it", "#Clock"] : ["Address"]];
  const regions = [...new Set(session.nodes.map((node) => node.region))].sort();
  return table(headings, regions.flatMap((region) => [
    ...region ? [{ group: `Region ${region}` }] : [],
    ...session.nodes.filter((node) => node.region === region).map(nodeRow),
  ]));
}

function regionRow({ name, nodes, alive, rtt_ms: rtt, lag_seconds: lag, lag_unknown: unknown, hints_waiting: hints }) {
  const mood = alive === nodes.length ? "good" : alive ? "warn" : "bad";
  return [[make("b", {}, name), name === session.status.region && span("hint", " (this)")], state(mood, `${alive} of ${nodes.length} up`),
    duration(typeof rtt === "number" ? rtt / 1000 : null), span(unknown || lag > 0 ? "warn" : "", unknown ? "unknown" : duration(lag)), number(hints)];
}

/** Shows which regions' loss a bucket survives. */
export function survival({ survives }) {
  const fatal = session.status.regions.map(({ name }) => name).filter((name) => !survives.includes(name));
  if (fatal.length === 0) return state("good", "any one region");
  return state("warn", survives.length ? `${survives.join(" or ")}, not ${fatal.join(" or ")}` : "no region");
}

function render() {
  const { status, health, cluster } = session;
  patch($("verdict"), verdict(), !onAdmin && hint("Metrics, events, buckets, tokens and the ring are in the console of the admin listener."));
  patch($("tiles"), tiles());
  patch($("nodes"), nodeTable());
  $("overview-charts").hidden = $("event-card").hidden = !monitors();
  $("region-cards").hidden = !status?.regions;
  if (status?.regions) {
    patch($("regions"), table(["Region", "Nodes", "#Round trip", "#Behind", "#Hints"], status.regions.map(regionRow)));
    patch($("placement"), table(["Bucket", "Replicas", "Survives the loss of"], (status.placement ?? []).map((bucket) => [
      bucket.bucket, code(replicasText(bucket)), survival(bucket)]), "No bucket is placed by region."));
  }
  const components = Object.entries(health.components ?? {}).filter(([name]) => !LEGACY_ALIASES.includes(name));
  patch($("parts"), components.map(([name, part]) => make("li", {}, span("hint", name),
    state(MOODS[part.status] ?? "", part.status === "absent" ? "not configured" : part.status), part.reason && make("small", {}, part.reason))));
  patch($("versions"), `Cluster ${cluster.cluster} · config ${cluster.config_version} · ring ${cluster.ring_version}`);
}

async function refresh() {
  render();
  if (!monitors()) return;
  const [loaded, { events }] = await Promise.all([loadHistory(), loadEvents(EVENTS_SHOWN)]);
  history = loaded;
  patch($("latest-events"), eventTable(events));
  render();
  draw([history], CHART_MINUTES);
}

export const overviewPage = { title: "Overview", enter: render, refresh };
