// A time chart with axes. The pointer or the arrow keys select a time, whose values it then shows.

import { make, patch, span, svg } from "./dom.js";
import { NONE, clock, cpu, duration, number, rate, size, timeUnit } from "./format.js";

const HEIGHT = 150;
const MARGIN = { top: 8, right: 10, bottom: 22, left: 66 };
const COLOURS = 8;
const TICK_MINUTES = [1, 2, 5, 10, 15, 30];
const TICK_WIDTH_MIN = 64;

/** `scale` gives the unit in which an axis up to a value has round ticks; `least` is the end of an empty axis. */
export const UNITS = {
  count: { format: number, least: 4, scale: () => 1 },
  rate: { format: rate, least: 1, scale: () => 1 },
  cpu: { format: cpu, least: 0.4, scale: () => 1 },
  bytes: { format: size, least: 4096, scale: (peak) => 1024 ** Math.floor(Math.log2(peak) / 10) },
  latency: { format: duration, least: 0.001, scale: () => 1 },
  age: { format: duration, least: 4, scale: (peak) => timeUnit(peak)[1] },
};

/** Returns up to five round values from 0 to at least `peak`. */
function valueTicks(peak, unit) {
  const scale = unit.scale(peak);
  const rough = peak / scale / 4;
  const magnitude = 10 ** Math.floor(Math.log10(rough));
  const step = scale * magnitude * [1, 2, 5, 10].find((factor) => factor * magnitude >= rough);
  return Array.from({ length: Math.ceil(peak / step) + 1 }, (_, at) => at * step);
}

function timeTicks(from, to, width) {
  const step = 60000 * (TICK_MINUTES.find((minutes) => width * minutes * 60000 / (to - from) >= TICK_WIDTH_MIN) ?? 60);
  const first = Math.ceil(from / step);
  return Array.from({ length: Math.floor(to / step) - first + 1 }, (_, at) => (first + at) * step);
}

const swatch = (at) => span(`swatch s${at % COLOURS}`);

export class Chart {
  #unit;
  #help = span("hint");
  #current = span("current");
  #plot = svg("svg", { height: HEIGHT, "aria-hidden": "true" });
  #cursor = svg("g", {});
  #tooltip = make("div", { className: "tooltip", role: "status", hidden: true });
  #legend = make("div", { className: "legend" });
  #frame;
  #data = null;
  #times = [];
  #selected = null;
  #x;
  #y;

  constructor(title, unit) {
    this.#unit = unit;
    this.#frame = make("div", { className: "plot", tabIndex: 0, role: "group", ariaLabel: `${title}: the arrow keys show values` }, this.#plot, this.#tooltip);
    this.element = make("figure", { className: "card chart" },
      make("figcaption", {}, make("h2", {}, title), this.#help, this.#current), this.#frame, this.#legend);
    this.#frame.onpointermove = this.#frame.onpointerdown = (event) => this.#selectNear(event.clientX - this.#frame.getBoundingClientRect().x);
    this.#frame.onpointerleave = (event) => { if (event.pointerType === "mouse") this.#select(null); };
    this.#frame.onblur = () => this.#select(null);
    this.#frame.onkeydown = (event) => this.#move(event);
    new ResizeObserver(() => this.#draw()).observe(this.#frame);
  }

  /** `series` is a list of `{ name, values }`, where `values` maps multiples of `step` to numbers. Times are in ms. */
  show(data) {
    this.#data = data;
    const times = new Set(data.series.flatMap(({ values }) => [...values.keys()]));
    this.#times = [...times].filter((time) => time >= data.from).sort((a, b) => a - b);
    // An old point is not the current value.
    const latest = ({ values }) => this.#unit.format(values.get([...values.keys()].findLast((time) => data.to - time <= 3 * data.step)));
    const isSingle = data.series.length === 1;
    patch(this.#help, data.help);
    patch(this.#current, isSingle && latest(data.series[0]));
    patch(this.#legend, !isSingle && data.series.map((line, at) => span("", swatch(at), `${line.name} `, make("b", {}, latest(line)))));
    this.#draw();
  }

  #draw() {
    const width = this.#frame.clientWidth;
    if (!this.#data || width === 0) return;
    const { series, from, to } = this.#data;
    const [left, right, bottom] = [MARGIN.left, width - MARGIN.right, HEIGHT - MARGIN.bottom];
    const peaks = series.map(({ values }) => Math.max(...this.#times.map((time) => values.get(time) ?? 0)));
    const ticks = valueTicks(Math.max(this.#unit.least, ...peaks), this.#unit);
    const x = this.#x = (time) => left + (right - left) * (time - from) / (to - from);
    const y = this.#y = (value) => bottom - (bottom - MARGIN.top) * value / ticks.at(-1);
    this.#plot.replaceChildren(
      ...ticks.flatMap((value) => [
        svg("line", { class: value ? "grid" : "axis", x1: left, x2: right, y1: y(value), y2: y(value) }),
        svg("text", { class: "y", x: left - 8, y: y(value) + 4 }, value ? this.#unit.format(value) : "0"),
      ]),
      ...timeTicks(from, to, right - left).flatMap((time) => [
        svg("line", { class: "axis", x1: x(time), x2: x(time), y1: bottom, y2: bottom + 4 }),
        svg("text", { class: "x", x: Math.min(x(time), width - 18), y: HEIGHT - 4 }, clock(time).slice(0, 5)),
      ]),
      ...series.map((line, at) => svg("path", { class: `line s${at % COLOURS}`, d: this.#path(line.values) })),
      this.#times.length ? this.#cursor : svg("text", { class: "x", x: (left + right) / 2, y: bottom / 2 }, "No data in this period"));
    this.#select(this.#times.includes(this.#selected) ? this.#selected : null);
  }

  /** A missing time is a gap. `h0` gives an isolated point a dot. */
  #path(values) {
    const { from, step } = this.#data;
    return this.#times.filter((time) => values.has(time)).map((time) => {
      const point = `${this.#x(time).toFixed(1)} ${this.#y(values.get(time)).toFixed(1)}`;
      return values.has(time - step) && time - step >= from ? `L${point}` : `M${point}h0`;
    }).join("");
  }

  #selectNear(offset) {
    const distance = (time) => Math.abs(this.#x(time) - offset);
    this.#select(this.#times.reduce((best, time) => (distance(time) < distance(best) ? time : best), this.#times[0] ?? null));
  }

  #move(event) {
    const last = this.#times.length - 1;
    const at = this.#selected === null ? last + 1 : this.#times.indexOf(this.#selected);
    const next = { ArrowLeft: Math.max(0, at - 1), ArrowRight: Math.min(last, at + 1), Home: 0, End: last, Escape: -1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    this.#select(this.#times[next] ?? null);
  }

  #select(time) {
    this.#selected = time;
    this.#tooltip.hidden = time === null;
    this.#cursor.replaceChildren();
    if (time === null) return;
    const { series } = this.#data;
    const x = this.#x(time);
    this.#cursor.append(svg("line", { class: "axis", x1: x, x2: x, y1: MARGIN.top, y2: HEIGHT - MARGIN.bottom }),
      ...series.flatMap(({ values }, at) => (values.has(time) ? svg("circle", { class: `s${at % COLOURS}`, cx: x, cy: this.#y(values.get(time)), r: 3.5 }) : [])));
    patch(this.#tooltip, make("time", {}, clock(time)), series.map(({ name, values }, at) => make("div", {},
      swatch(at), `${name} `, make("b", {}, values.has(time) ? this.#unit.format(values.get(time)) : NONE))));
    const room = this.#tooltip.offsetWidth + 12;
    this.#tooltip.style.left = `${x + room < this.#frame.clientWidth ? x + 12 : Math.max(0, x - room)}px`;
  }
}
