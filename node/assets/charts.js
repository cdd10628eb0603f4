// Live charts, from the differences between scrapes of /metrics.

import { $, ask, make, refusal, svg } from "./common.js";

const WINDOW_MS = 120000;
const WIDTH = 300;
const HEIGHT = 80;

let previous = null;
let samples = [];

async function scrape() {
  const response = await ask("/metrics");
  if (!response.ok) throw await refusal(response);
  const text = await response.text();
  const errors = text.matchAll(/^torc_http_requests_total\{.*status="5\d\d".*\} (\d+)$/gm);
  const buckets = text.matchAll(/^torc_http_request_seconds_bucket\{le="(.+)"\} (\d+)$/gm);
  return {
    time: performance.now(),
    errors: Array.from(errors).reduce((sum, [, count]) => sum + Number(count), 0),
    buckets: Array.from(buckets, ([, bound, count]) => ({ ms: 1000 * bound, count: Number(count) })),
  };
}

/** Interpolates in a cumulative histogram, whose last bucket has no upper bound. */
function quantile(buckets, fraction) {
  const rank = fraction * buckets.at(-1).count;
  const at = buckets.findIndex(({ count }) => count >= rank);
  const low = buckets[at - 1] ?? { ms: 0, count: 0 };
  if (at === buckets.length - 1) return low.ms;
  return low.ms + (buckets[at].ms - low.ms) * (rank - low.count) / (buckets[at].count - low.count);
}

const rounded = (number) => number.toLocaleString(undefined, { maximumSignificantDigits: 3 });

function chart(title, unit, series) {
  const latest = samples.at(-1);
  const peak = Math.max(0, ...samples.flatMap((sample) => series.map((name) => sample[name])));
  const plot = svg("svg", { viewBox: `0 -4 ${WIDTH} ${HEIGHT + 8}`, role: "img", "aria-label": title });
  const span = latest?.time - samples[0]?.time || 1;
  for (const name of series) {
    const points = samples.map((sample) => `${WIDTH * (1 - (latest.time - sample.time) / span)},${HEIGHT * (1 - sample[name] / (peak || 1))}`);
    plot.append(svg("polyline", { class: name, points: points.join(" ") }));
  }
  const current = latest ? `${series.map((name) => rounded(latest[name])).join(" / ")} ${unit}` : "–";
  return make("figure", {}, make("figcaption", { className: "hint" }, title), make("strong", {}, current), plot,
    make("p", { className: "hint" }, `Peak in the last ${Math.round(span / 1000)} s: ${rounded(peak)} ${unit}`));
}

export async function refreshCharts(nodes) {
  const now = await scrape();
  // Counters start over when the node restarts.
  if (previous && now.buckets.at(-1).count > previous.buckets.at(-1).count) {
    const buckets = now.buckets.map(({ ms, count }, at) => ({ ms, count: count - previous.buckets[at].count }));
    samples = samples.filter((sample) => now.time - sample.time <= WINDOW_MS);
    samples.push({
      time: now.time,
      requests: nodes.filter((node) => node.alive).reduce((sum, node) => sum + (node.requests_per_second ?? 0), 0),
      p50: quantile(buckets, 0.5),
      p99: quantile(buckets, 0.99),
      errors: 1000 * Math.max(0, now.errors - previous.errors) / (now.time - previous.time),
    });
  }
  previous = now;
  $("charts").replaceChildren(chart("Requests, all nodes", "/s", ["requests"]),
    chart("Latency p50 / p99, this node", "ms", ["p50", "p99"]), chart("5xx errors, this node", "/s", ["errors"]));
}
