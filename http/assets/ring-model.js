// Combines `/ring/partitions` with the cluster's hints and the running change's progress.
//
// A partition is a list of slots, one for each replica. A slot has the `node` that holds it, and if it is moving, the
// `next` one. When the number of replicas changes, a moving slot lacks one of the two.

import { compare, plural, size } from "./format.js";

/** Red is left out: it means a failure. */
const COLOURS = ["s0", "s1", "s2", "s3", "s5", "s6", "s7"];

export const zoneOf = ({ region, zone }) => JSON.stringify([region, zone]);
export const byPlace = (a, b) => compare(a.region ?? "", b.region ?? "") || compare(a.zone, b.zone) || compare(a.name, b.name);

/** Gives each node a short `label` and a `colour`. Returns what the colours stand for: `node`, `zone`, `region` or nothing. */
function decorate(nodes) {
  const numbers = nodes.map(({ name }) => /\d{1,3}$/.exec(name)?.[0]);
  const areDistinct = new Set(numbers.filter(Boolean)).size === nodes.length;
  const distinct = (keyOf) => [...new Set(nodes.map(keyOf))];
  const choices = Object.entries({ node: ({ id }) => id, zone: zoneOf, region: ({ region }) => region });
  const [meaning, keyOf] = choices.find(([, of]) => distinct(of).length > 1 && distinct(of).length <= COLOURS.length) ?? ["", choices[0][1]];
  const keys = distinct(keyOf);
  nodes.forEach((node, at) => Object.assign(node, { label: areDistinct ? numbers[at] : String(at + 1), colour: COLOURS[keys.indexOf(keyOf(node)) % COLOURS.length] }));
  return meaning;
}

function slotsOf(current, target) {
  const gaining = target.filter((node) => !current.includes(node));
  const slots = current.map((node) => ({ node, moves: !target.includes(node) }));
  // A successor is preferably in the same zone, or else in the same region.
  for (const placeOf of [zoneOf, ({ region }) => region, () => ""]) {
    for (const slot of slots.filter(({ moves, next }) => moves && !next)) {
      const at = gaining.findIndex((node) => placeOf(node) === placeOf(slot.node));
      if (at >= 0) [slot.next] = gaining.splice(at, 1);
    }
  }
  return [...slots, ...gaining.map((next) => ({ next, moves: true }))];
}

/** Returns the completed share of a transfer, or undefined if that is unknown. Older nodes count only partitions. */
export function shareOf({ done, total }, transfer) {
  if (transfer?.bytes_left === null) return undefined;
  const bytes = transfer ? transfer.bytes + transfer.bytes_left : 0;
  return total ? Math.min(0.99, bytes ? transfer.bytes / bytes : done / total) : undefined;
}

/** Likewise for one node. */
function copied(node, change) {
  const progress = node.alive && !node.isSilent && change?.nodes.find(({ id }) => id === node.id)?.progress;
  if (progress?.covered) return 1;
  return progress ? shareOf(progress, node.transfer) : undefined;
}

/** `sync` is that of `/cluster`, and `change` is `/ring/change`. */
export function ringModel(table, sync, change) {
  const listed = table.nodes.map((node) => ({
    ...node, count: 0, gains: 0, loses: 0, isSilent: node.alive && Boolean(sync?.silent.includes(node.name)),
    hints: sync?.nodes.find(({ id }) => id === node.id)?.hints_waiting, transfer: sync?.nodes.find(({ id }) => id === node.id)?.transfer,
  }));
  const resolve = (positions) => positions.map((at) => listed[at]);
  const partitions = table.replicas.map((current, at) => slotsOf(resolve(current), resolve(table.next_replicas?.[at] ?? current)));
  for (const { node, next, moves } of partitions.flat()) {
    if (node) node.count += 1;
    if (node && moves) node.loses += 1;
    if (next) next.gains += 1;
  }
  for (const node of listed) {
    node.copied = copied(node, change?.ring_version === table.ring_version ? change : null);
    node.mayHaveMoreHints = !sync?.supported || listed.some((other) => other !== node && (!other.alive || other.isSilent));
  }
  // In the order of names, a new node usually comes last, and the others keep their colours.
  const colouredBy = decorate(listed.toSorted((a, b) => compare(a.name, b.name)));
  const selected = table.selected && {
    ...table.selected, slots: partitions[table.selected.partition],
    fallbacks: table.selected.fallbacks.map(({ node, replaces }) => ({ node: listed[node], replaces: listed[replaces] })),
  };
  return {
    bucket: table.bucket, sloppy: table.sloppy, nodes: listed.toSorted(byPlace), partitions, selected, colouredBy,
    replicas: table.replicas[0].length, tracks: partitions[0].length,
  };
}

export const isMoving = (slots) => slots.some(({ moves }) => moves);
export const hasDeadReplica = (slots) => slots.some(({ node }) => node?.alive === false);
export const hasMajority = (nodes) => 2 * nodes.filter(({ alive }) => alive).length > nodes.length;

/** A moving partition needs a majority of its old and of its new replicas. */
export function lacksMajority(slots) {
  const rings = [slots.map(({ node }) => node), slots.map(({ node, next, moves }) => (moves ? next : node))];
  return rings.some((nodes) => !hasMajority(nodes.filter(Boolean)));
}

export const hintText = (node) => `${node.mayHaveMoreHints ? "≥ " : ""}${plural(node.hints, "hint")}`;
export function copiedText({ copied: share, transfer }) {
  if (share !== undefined) return `${Math.floor(100 * share)} % copied`;
  if (!transfer) return "no report";
  return `${transfer.bytes ? size(transfer.bytes) : "0 %"} copied`;
}

/** Returns what is unusual about a node, as words. */
export const conditions = (node) => [!node.alive && "down", node.isSilent && "not responding", node.state !== "member" && node.state].filter(Boolean);
