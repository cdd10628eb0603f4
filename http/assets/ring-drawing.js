// Draws a ring model: partitions around a circle with one track for each replica, and the nodes inside it.
//
// Positions are in turns, clockwise from the top.

import { svg } from "./dom.js";
import { number, plural } from "./format.js";
import { conditions, copiedText, hintText, isMoving, lacksMajority } from "./ring-model.js";

const EXTENT = 280;
const OUTER = 244;
const INNER = 199;
/** With more nodes, there is no room for their names. */
const NAMED_MAX = 8;
const NAME_LENGTH = 14;
/** Only the largest transfers get an arrow. */
const ARROWS_MAX = 40;
/** More arcs would be thinner than a pixel. Partitions then share one, which shows the first that has a key. */
const ARCS_MAX = 2048;
const TURN = 2 * Math.PI;

const coordinates = (radius, turns) => [radius * Math.sin(TURN * turns), -radius * Math.cos(TURN * turns)];
const pair = (position) => position.map((value) => value.toFixed(2)).join(" ");
const point = (radius, turns) => pair(coordinates(radius, turns));
const path = (className, d, attributes = {}) => svg("path", { class: className, d, ...attributes });
const text = (className, position, content) => svg("text", { class: className, transform: `translate(${position})` }, content);

function arc(radius, from, to) {
  // One arc cannot close a circle.
  const ends = to - from > 0.4 ? [(from + to) / 2, to] : [to];
  return `M${point(radius, from)}${ends.map((end) => `A${radius} ${radius} 0 0 1 ${point(radius, end)}`).join("")}`;
}

/** Returns the arcs of the partitions, grouped by `keyOf(slots)`. Those without a key are left out. */
function arcsBy(partitions, radius, keyOf) {
  const step = Math.ceil(partitions.length / ARCS_MAX);
  const keyAt = (_, at) => {
    const slots = partitions.slice(at * step, (at + 1) * step).find(keyOf);
    return slots && keyOf(slots);
  };
  const [keys, arcs] = [Array.from({ length: partitions.length / step }, keyAt), new Map()];
  let from = 0;
  keys.forEach((key, at) => {
    if (key === keys[at + 1]) return;
    if (key) arcs.set(key, (arcs.get(key) ?? "") + arc(radius, from / keys.length, (at + 1) / keys.length));
    from = at + 1;
  });
  return [...arcs];
}

function tracks({ partitions, tracks: count, nodes }, focus) {
  const pitch = (OUTER - INNER) / count;
  // A few dead nodes must stand out among many live ones.
  const isMuted = nodes.some((node) => !node.alive && node.count);
  return Array.from({ length: count }, (_, track) => {
    const radius = Number((OUTER - pitch * (track + 0.5)).toFixed(2));
    const holder = (slots) => (focus && slots[track].next === focus ? focus : slots[track].node);
    return arcsBy(partitions, radius, holder).map(([node, d]) => {
      const emphasis = focus ? (node === focus ? "" : "faded") : isMuted && node.alive ? "muted" : "";
      return path(`track ${node.alive ? node.colour : "dead"} ${emphasis}`, d, { "stroke-width": pitch * 0.84 });
    });
  }).flat();
}

function rims({ partitions }) {
  const moving = (slots) => isMoving(slots) && `moving ${slots.find(({ next }) => next)?.next.colour ?? ""}`;
  return [...arcsBy(partitions, OUTER + 8, moving), ...arcsBy(partitions, INNER - 4, (slots) => lacksMajority(slots) && "no-majority")]
    .map(([className, d]) => path(className, d));
}

function scale({ partitions: { length } }) {
  const marks = [0, 0.25, 0.5, 0.75].filter((turns) => Number.isInteger(turns * length));
  return marks.map((turns) => svg("g", { transform: `rotate(${360 * turns})` }, path("tick", `M0 ${-OUTER}v-14`),
    svg("text", { class: "soft", transform: `translate(0 ${-OUTER - 23}) rotate(${turns === 0.5 ? 180 : 0})` }, number(turns * length))));
}

function nodeLayout(nodes) {
  const isNamed = nodes.length <= NAMED_MAX;
  const orbit = isNamed ? 118 : 170;
  const size = Math.min(isNamed ? 19 : 14, 0.38 * TURN * orbit / nodes.length);
  return { isNamed, orbit, size, turnsOf: (node) => (nodes.indexOf(node) + 0.5) / nodes.length };
}

function arrows({ partitions }, { orbit, size, turnsOf }) {
  const flows = new Map();
  for (const slot of partitions.flat().filter(({ node, next }) => node && next)) {
    const key = slot.node.id + slot.next.id;
    flows.set(key, { ...slot, count: (flows.get(key)?.count ?? 0) + 1 });
  }
  return [...flows.values()].sort((a, b) => b.count - a.count).slice(0, ARROWS_MAX).map(({ node, next, count }) => {
    const [from, to] = [node, next].map((end) => coordinates(orbit, turnsOf(end)));
    // Bending towards the shorter way around keeps the arrow clear of the centre.
    const apart = (turnsOf(next) - turnsOf(node) + 1.5) % 1 - 0.5;
    const bend = coordinates(0.7 * orbit, turnsOf(node) + apart / 2);
    const gap = (size + 8) / Math.hypot(bend[0] - to[0], bend[1] - to[1]);
    const tip = to.map((value, axis) => value + (bend[axis] - value) * gap);
    return svg("path", { class: `flow ${node.colour} ${next.copied < 1 ? "copying" : ""}`, d: `M${pair(from)}Q${pair(bend)} ${pair(tip)}`, "marker-end": "url(#arrow)" },
      svg("title", {}, `${next.name} takes over ${plural(count, "replica")} from ${node.name}`));
  });
}

function selection({ selected, partitions: { length } }, { orbit, turnsOf }) {
  const { partition, token, slots, fallbacks } = selected;
  const turns = token ? parseInt(token, 16) / 2 ** 64 : (partition + 0.5) / length;
  const spoke = (className, node) => path(`spoke ${className}`, `M0 0L${point(orbit, turnsOf(node))}`);
  return [
    path("pin", `M0 ${-INNER + 4}V${-OUTER - 2}l-7 -14h14l-7 14`, { transform: `rotate(${(360 * turns).toFixed(3)})` }),
    ...fallbacks.map(({ node }) => spoke("fallback", node)),
    ...slots.filter(({ node }) => node).map(({ node }) => spoke("replica", node)),
    svg("circle", { class: "hub", r: 33 }), text("soft", "0 -10", "partition"), text("large", "0 8", partition),
  ];
}

/** Writes from a node towards the centre, so that the captions of neighbours do not overlap. */
function radialCaption(content, turns, offset) {
  const side = turns < 0.5 ? -1 : 1;
  return svg("text", { class: `caption ${side < 0 ? "before" : "after"}`, transform: `rotate(${360 * turns + 90 * side})`, x: side * offset, y: -7 }, content);
}

function nodeMark(node, { isNamed, orbit, size, turnsOf }, focus) {
  const notes = [conditions(node).join(", "), node.hints > 0 && hintText(node), node.gains > 0 && copiedText(node)].filter(Boolean);
  const name = node.name.length > NAME_LENGTH ? `…${node.name.slice(1 - NAME_LENGTH)}` : node.name;
  const [x, y] = coordinates(orbit, turnsOf(node));
  // Captions face outwards, away from the arrows.
  const top = y < -1 ? -size - 14 - 13 * notes.length : size + 14;
  const captions = isNamed ? [name, ...notes].map((line, at) => text(at ? "caption soft" : "caption", `0 ${top + 13 * at}`, line))
    : [node.hints > 0 ? radialCaption(hintText(node), turnsOf(node), size + 5) : ""];
  const sign = !node.alive ? "✕" : node.isSilent ? "?" : { joining: "+", leaving: "−" }[node.state];
  return svg("g", { class: `member ${node.alive ? node.colour : "dead"} ${node === focus ? "focus" : ""}`, transform: `translate(${pair([x, y])})`, "data-node": node.id },
    svg("title", {}, [node.name, plural(node.count, "replica"), ...notes].join(", ")),
    svg("circle", { class: "disc", r: size }), svg("text", { class: "label", "font-size": Math.min(15, 0.95 * size) }, node.label),
    node.gains && node.copied ? path("copied", arc(size + 3.5, 0, node.copied)) : "",
    sign ? svg("g", { class: "sign", transform: `translate(${point(size + 3, isNamed ? 0.125 : turnsOf(node))})` }, svg("circle", { r: 7 }), svg("text", {}, sign)) : "",
    ...captions);
}

/** `focus` is the node whose partitions are highlighted, if any. */
export function drawRing(model, focus) {
  const layout = nodeLayout(model.nodes);
  const label = `The hash ring of ${model.bucket}. The tables on this page have the same information.`;
  const head = svg("marker", { id: "arrow", viewBox: "0 0 8 8", refX: 6, refY: 4, markerWidth: 5, markerHeight: 5, orient: "auto" }, path("head", "M0 0L8 4L0 8Z"));
  const layers = [tracks(model, focus), rims(model), scale(model), arrows(model, layout),
    model.selected ? selection(model, layout) : [text("large caption", "0 -8", number(model.partitions.length)), text("soft caption", "0 10", "partitions")],
    model.nodes.map((node) => nodeMark(node, layout, focus))];
  return svg("svg", { class: "ring", viewBox: `${-EXTENT} ${-EXTENT} ${2 * EXTENT} ${2 * EXTENT}`, role: "img", "aria-label": label },
    head, ...layers.map((layer) => svg("g", {}, ...layer)));
}

/** Returns the partition under a pointer event on the drawing, or undefined. */
export function partitionAt(drawing, { clientX, clientY }, count) {
  const { x, y } = new DOMPoint(clientX, clientY).matrixTransform(drawing.getScreenCTM().inverse());
  const isOnRing = Math.hypot(x, y) > INNER - 8 && Math.hypot(x, y) < OUTER + 12;
  return isOnRing ? Math.floor(count * ((Math.atan2(x, -y) / TURN + 1) % 1)) : undefined;
}
