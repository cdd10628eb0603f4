// The nodes, their health and the cluster's verdict.

import { $, make, offer, plural, size, svg } from "./common.js";

const hue = (at) => `hsl(${(38 + at * 137.5) % 360} 55% 52%)`;

function drawRing(nodes, alive) {
  const parts = [svg("circle", { cx: 60, cy: 60, r: 48 })];
  const whole = nodes.reduce((sum, node) => sum + node.share, 0) || 1;
  let from = 0;
  nodes.forEach((node, at) => {
    const part = node.share / whole;
    // A whole circle has no end that differs from its start; a gap shows where one share ends.
    const to = from + Math.min(part, 0.9999);
    const point = (turn) => `${60 + 48 * Math.sin(2 * Math.PI * turn)} ${60 - 48 * Math.cos(2 * Math.PI * turn)}`;
    const gap = nodes.length > 1 ? Math.min(0.004, part / 4) : 0;
    const path = svg("path", {
      d: `M ${point(from + gap)} A 48 48 0 ${part > 0.5 ? 1 : 0} 1 ${point(to - gap)}`,
      stroke: hue(at), class: node.alive ? "" : "dead",
    });
    path.append(svg("title", {}, `${node.name}: ${percent(node.share)}`));
    if (part > 0) parts.push(path);
    from += part;
  });
  parts.push(svg("text", { x: 60, y: 63 }, `${alive} / ${nodes.length}`), svg("text", { x: 60, y: 76, class: "small" }, "nodes alive"));
  $("donut").replaceChildren(...parts);
}

const percent = (share) => `${(100 * share).toFixed(1)} %`;

function nodeRow(node, at, self) {
  const dot = make("span", { className: "dot" });
  dot.style.background = hue(at);
  const name = make("td", {}, dot, node.name, node.id === self ? " (this)" : "");
  const state = node.alive ? node.state : `${node.state}, down`;
  const bar = make("span", { className: "bar" }, make("i"));
  bar.firstChild.style.width = `${Math.min(100, 100 * node.share)}%`;
  bar.firstChild.style.background = hue(at);
  const drift = typeof node.clock_offset_us === "number" ? `${(node.clock_offset_us / 1000).toFixed(1)} ms` : "–";
  const told = (value, show = String) => make("td", { className: "number admin-only" }, value === undefined ? "–" : show(value));
  const row = make("tr", {}, name, make("td", { className: !node.alive ? "bad" : node.state === "member" ? "good" : "warn" }, state),
    make("td", {}, node.zone), make("td", { className: "number" }, String(node.weight)),
    make("td", {}, bar, percent(node.share)), make("td", {}, make("a", { href: `//${node.http}/`, title: "The console of this node" }, node.http)),
    told(node.requests_per_second), told(node.disk_bytes, size), told(node.hints_waiting), make("td", { className: "number admin-only" }, drift));
  // Narrow screens show each cell under its heading.
  for (const cell of row.cells) cell.dataset.label = $("nodes").parentNode.rows[0].cells[cell.cellIndex].textContent;
  return row;
}

export function showCluster(picture) {
  const nodes = [...(picture.nodes ?? picture.members)].sort((a, b) => a.name.localeCompare(b.name, undefined, { numeric: true }));
  const self = picture.seen_from?.id ?? picture.node;
  const alive = nodes.filter((node) => node.alive).length;
  drawRing(nodes, alive);
  // The rows are new each time; a link that has the keyboard's focus keeps it.
  const focused = document.activeElement?.closest("#nodes a")?.href;
  $("nodes").replaceChildren(...nodes.map((node, at) => nodeRow(node, at, self)));
  if (focused) Array.from(document.querySelectorAll("#nodes a")).find((link) => link.href === focused)?.focus();
  const copies = Math.max(0, ...picture.buckets.filter((bucket) => bucket.name === "default").map((bucket) => bucket.n));
  const moving = nodes.filter((node) => node.state !== "member").map((node) => `${node.name} is ${node.state}`);
  const said = [];
  if (alive < nodes.length) said.push(`${nodes.length - alive} of ${nodes.length} nodes ${nodes.length - alive === 1 ? "is" : "are"} down.`);
  if (nodes.length < copies) said.push(`Keys need ${copies} replicas, but the cluster has ${plural(nodes.length, "node")}.`);
  if (moving.length) said.push(`${moving.join(", ")}.`);
  $("verdict").textContent = said.join(" ") || `${nodes.length} of ${plural(nodes.length, "node")} alive; each key has ${plural(Math.min(copies, nodes.length), "replica")}.`;
  $("versions").textContent = `Cluster ${picture.cluster} · config ${picture.config_version} · ring ${picture.ring_version}`;
  for (const id of ["bucket", "replica-bucket"]) offer($(id), picture.buckets.map((bucket) => bucket.name));
  picture.buckets.forEach((bucket, at) => { $("bucket").options[at].dataset.conflict = bucket.conflict; });
}

const LEGACY_ALIASES = ["storage", "message_queue"];
const MOODS = { ok: "good", healthy: "good", unavailable: "bad", degraded: "warn", down: "bad", absent: "" };

export function showHealth(health) {
  const words = { ok: "healthy", degraded: "degraded", down: "down" };
  $("health").textContent = words[health.status] ?? health.status;
  $("health").className = `pill ${MOODS[health.status] ?? ""}`;
  const parts = Object.entries(health.components ?? {}).filter(([name]) => !LEGACY_ALIASES.includes(name)).map(([name, part]) => {
    const item = make("li", {}, make("b", {}, name), make("span", { className: MOODS[part.status] ?? "" }, part.status === "absent" ? "not configured" : part.status));
    const more = Object.entries(part).filter(([key]) => key !== "status").map(([key, value]) => (key === "reason" ? value : `${key.replaceAll("_", " ")} ${value}`));
    if (more.length) item.append(make("small", {}, more.join(", ")));
    return item;
  });
  $("parts").replaceChildren(...parts);
  const queue = health.components?.queue?.status ?? "absent";
  $("queued-row").hidden = queue === "absent";
  if (queue === "absent") $("queued").checked = false;
}

/** Shows the verdict of `torc status`. */
export function showStatus({ verdict, reasons, failures_survived: spare }) {
  Object.assign($("health"), { textContent: verdict, className: `pill ${MOODS[verdict]}` });
  const margin = verdict === "unavailable" ? "Some keys cannot be read or written."
    : `Every key is available; the cluster tolerates ${plural(spare, "more node failure")}.`;
  $("verdict").textContent = [margin, ...reasons].join(" ");
}
