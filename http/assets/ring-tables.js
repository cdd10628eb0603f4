// The ring as text: its state, the selected partition and its neighbours, each node's share, and what a plan moves.

import { code, hint, make, meter, notice, span, state, table } from "./dom.js";
import { number, percent, plural } from "./format.js";
import { byPlace, conditions, copiedText, hasDeadReplica, hasMajority, isMoving, lacksMajority, zoneOf } from "./ring-model.js";
import { bucketNamed, session } from "./session.js";

const BUCKETS_NAMED = 5;
const NEIGHBOURS = 3;

const sum = (nodes, field) => nodes.reduce((total, node) => total + node[field], 0);
const groups = (nodes, keyOf) => [...new Set(nodes.map(keyOf))].map((key) => nodes.filter((node) => keyOf(node) === key));
const hasZones = (nodes) => nodes.some(({ zone }) => zone && zone !== "default");
const bold = (text) => make("b", {}, text);
const chip = (node) => make("span", { className: `chip ${node.alive ? node.colour : "dead"}`, title: [node.name, ...conditions(node)].join(", ") }, span("", node.label));
const named = (node) => [chip(node), " ", span("name", node.name)];
const condition = (node) => state(!node.alive ? "bad" : conditions(node).length ? "warn" : "good", conditions(node).join(", ") || "up");

/** Lists sorted nodes under their regions and zones. `summary` gives the figure of such a group. */
function groupedTable(nodes, headings, row, summary, isListed = () => true) {
  const heading = (kind, name, members) => (name && members.some(isListed) ? [{ group: [`${kind} ${name} `, span("hint", summary(members))] }] : []);
  const rows = groups(nodes, ({ region }) => region).flatMap((region) => [
    ...heading("Region", region[0].region, region),
    ...groups(region, zoneOf).flatMap((zone) => [...heading("Zone", hasZones(nodes) && zone[0].zone, zone), ...zone.filter(isListed).map(row)]),
  ]);
  return make("div", { className: "owners", tabIndex: 0, role: "group", ariaLabel: "Replicas by node" }, table(["Node", ...headings], rows));
}

export function nodeTable({ nodes }, focus) {
  const share = (members) => percent(sum(members, "count") / sum(nodes, "count"));
  const row = (node) => {
    const toggle = make("button", { type: "button", className: "plain", title: "Highlight its partitions", ariaPressed: String(node === focus) }, named(node));
    toggle.dataset.node = node.id;
    const hints = !node.mayHaveMoreHints ? number(node.hints) : node.hints ? `≥ ${number(node.hints)}` : span("hint", "none known");
    return [toggle, [condition(node), node.gains > 0 && make("small", {}, copiedText(node))], number(node.weight),
      [number(node.count), node.gains + node.loses > 0 && ` → ${number(node.count + node.gains - node.loses)}`], share([node]), hints];
  };
  return groupedTable(nodes, ["State", "#Weight", "#Replicas", "#Share", "#Hints for it"], row, share);
}

export function ringNotices({ nodes, partitions }) {
  const count = (test) => partitions.filter(test).length;
  const some = (test) => `${number(count(test))} of ${plural(partitions.length, "partition")}`;
  const members = nodes.filter((node) => node.state !== "joining");
  const down = nodes.filter((node) => !node.alive);
  const silent = nodes.filter((node) => node.isSilent);
  const names = (list) => list.map(({ name }) => name).join(", ");
  return [
    !hasMajority(members)
      && notice("bad", `${session.cluster.seen_from.name} reaches no majority of the members. It may be the one that is cut off, and its ring may be outdated.`),
    down.length > 0 && notice(count(lacksMajority) ? "bad" : "warn", bold(`Down: ${names(down)}. `), `${some(hasDeadReplica)} lack a replica`,
      count(lacksMajority) ? `, and ${number(count(lacksMajority))} have no majority.` : "; all still have a majority.",
      count(lacksMajority) > 0 && groups(nodes, ({ region }) => region).length > 1 && " A local quorum needs only a majority within one region.",
      down.some(({ hints }) => hints) && " Other nodes keep the missed writes as hints, and deliver them when the replica is back."),
    silent.length > 0 && notice("warn", bold(`Not responding: ${names(silent)}.`)),
    count(isMoving) > 0 && notice("", bold(`${some(isMoving)} are moving. `),
      "Their requests need a quorum of both the old and the new replicas. When all are copied, they switch together."),
  ];
}

export function legend({ nodes, partitions, replicas, selected, colouredBy }, focus) {
  const entry = (mark, text) => span("", span(`mark ${mark}`), text);
  return [
    make("div", { className: "legend" }, selected && entry("replica", "replica"), selected?.fallbacks.length > 0 && entry("fallback", "fallback replica"),
      nodes.some((node) => !node.alive) && entry("dead", "replica on a dead node"), partitions.some(isMoving) && span("", "outer rim: moving partitions"),
      partitions.some(lacksMajority) && entry("no-majority", "inner rim: no majority")),
    hint(`${plural(partitions.length, "partition")} with ${plural(replicas, "replica")} each, one per track. `, colouredBy && `Colours are ${colouredBy}s. `,
      focus ? bold(`Highlighted: ${focus.name}.`) : "Click a partition or a node."),
  ];
}

/** Magnifies the partitions around the selected one. */
export function closeUp({ partitions, selected, tracks }) {
  const { length } = partitions;
  const first = selected && length > 2 * NEIGHBOURS ? selected.partition - NEIGHBOURS + length : 0;
  const column = (_, offset) => {
    const at = (first + offset) % length;
    const element = make("button", { type: "button", className: "plain", ariaPressed: String(at === selected?.partition) }, span("hint", at),
      partitions[at].map(({ node, next, moves }) => span("", node && chip(node), moves && ["→", next ? chip(next) : "∅"])));
    element.dataset.partition = at;
    return element;
  };
  return [make("div", { className: "hint" }, span("", "Partition"), Array.from({ length: tracks }, (_, at) => span("", `Replica ${at + 1}`))),
    Array.from({ length: Math.min(length, 2 * NEIGHBOURS + 1) }, column)];
}

function fallbackRule({ bucket, sloppy, selected }, w) {
  if (bucketNamed(bucket)?.conflict === "linearizable") return "A linearizable bucket needs a majority of the replicas, and uses no fallbacks.";
  const strict = "the node that receives a write keeps a hint for a dead replica. That hint does not count towards w.";
  if (selected.fallbacks.length === 0) return `No other node can be a fallback, so ${strict}`;
  const rule = `a fallback stores a dead replica's writes as hints, and counts towards w${w === "local" ? " in the region that receives the write" : ""}.`;
  return sloppy ? `This bucket is sloppy: ${rule}` : ["With ", code("sloppy=true"), `, ${rule} Otherwise ${strict}`];
}

export function selectionDetails(model, key) {
  const { bucket, nodes, selected } = model;
  if (!selected) {
    return make("p", {}, "A key's hash is a position on the ring. The ring is cut into equal partitions, and each partition is stored on its own set of nodes: ",
      "its replicas. A node that joins or leaves moves whole partitions. ", bold("Type a key to see where it is stored."));
  }
  const { partition, token, slots, fallbacks } = selected;
  const colocate = token && bucketNamed(bucket)?.colocate;
  const prefix = colocate > 0 && key.split("/").length > colocate && `${key.split("/", colocate).join("/")}/`;
  const { r, w } = session.cluster.quorums?.find((quorums) => quorums.bucket === bucket) ?? {};
  const row = (kind, role, node, note) => make("li", { className: kind }, span("hint", role), span("", named(node), " ",
    span("hint", [node.region, hasZones(nodes) && `zone ${node.zone}`].filter(Boolean).join(", "))), span("", condition(node), note && ` · ${note}`));
  return [
    make("p", {}, token ? [span("key", key), " hashes to ", code(token), ", in ", bold(`partition ${partition}`), "."] : bold(`Partition ${partition}`),
      prefix && [" All keys that begin with ", span("key", prefix), " are colocated there."]),
    make("ul", { className: "preference" },
      slots.map(({ node, moves }, at) => node && row("replica", `Replica ${at + 1}`, node, moves && "gives it up")),
      slots.map(({ next }) => next && row("next", "New replica", next)),
      fallbacks.map(({ node, replaces }, at) => row("fallback", `Fallback ${at + 1}`, node, replaces && `takes sloppy writes for ${replaces.name}`))),
    hint(r && ["A write goes to all replicas and waits for ", code(`w=${w}`), "; a read waits for ", code(`r=${r}`), ". "], fallbackRule(model, w)),
  ];
}

/** Lists what a plan moves. `target` has the id, zone and region of each member afterwards. */
export function movement(plan, target) {
  const hasRegions = session.cluster.regions || target.some(({ region }) => region !== target[0].region);
  const placed = (node) => {
    const { zone = "", region } = [...target, ...session.nodes].find(({ id }) => id === node.id) ?? {};
    return { ...node, zone, region: hasRegions ? region : undefined, isDown: session.nodes.some(({ id, alive }) => id === node.id && !alive) };
  };
  const signed = (sign, count) => (count ? sign + number(count) : "0");
  return plan.layouts.filter((layout) => layout.partitions_moving > 0).map(({ buckets, nodes, partitions_moving: moving, replicas_after: total }) => {
    const more = buckets.length - BUCKETS_NAMED;
    const row = (node) => [[node.name, node.isDown && [" ", state("bad", "down")]], number(node.before), signed("+", node.gains), signed("−", node.loses),
      number(node.after), meter(node.after / total, percent(node.after / total))];
    return [
      make("p", {}, bold([buckets.slice(0, BUCKETS_NAMED).join(", "), more > 0 && ` and ${number(more)} more`, ": "]),
        `${number(moving)} of ${plural(plan.partitions, "partition")} change their replicas.`),
      groupedTable(nodes.map(placed).sort(byPlace), ["#Before", "#Gains", "#Loses", "#After", "#Share"], row,
        (members) => `${percent(sum(members, "after") / total)} afterwards`, (node) => node.before || node.after),
    ];
  });
}
