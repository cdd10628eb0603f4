// The busiest keys and partitions, and the slowest requests.

import { getJson, query } from "./api.js";
import { $, code, link, make, meter, patch, span, state, table } from "./dom.js";
import { NONE, clock, decoded, duration, named, percent, rate } from "./format.js";
import { absences, offerNodes } from "./metrics.js";
import { address, keyAddress, nodeAddress, refreshSoon, remember } from "./session.js";

const ROWS = 10;
let chosen = "";

function keyCell(entry) {
  if (entry.key === undefined) return NONE;
  const key = decoded(entry, "key");
  return link(named(key), keyAddress(entry.bucket, key), "key");
}

const nodeLinks = (names) => (names.length ? names.map((name, at) => [at > 0 && ", ", link(name, nodeAddress(name))]) : NONE);

async function refresh() {
  const node = chosen;
  offerNodes($("top-node"), [["", "Whole cluster"]], node);
  const top = await getJson(`/top?${query({ node, limit: ROWS })}`);
  if (node !== chosen) return;
  const load = ({ reads_per_second: reads, writes_per_second: writes }) => {
    const share = Math.min(1, (reads + writes) / (top.operations_per_second || Infinity));
    return [rate(reads), rate(writes), meter(share, percent(share))];
  };
  const loadHeadings = ["#Reads", "#Writes", "Share"];
  const idle = "No requests in the last 10 s.";
  patch($("top-total"), `${rate(top.operations_per_second)} in total. Rates are estimates from a sample.`);
  patch($("top-note"), absences(top.nodes));
  patch($("hot-keys"), top.keys_hidden ? make("p", { className: "empty" }, "Key names need the ", code("admin"), " role.")
    : table(["Key", "Bucket", "#Partition", ...loadHeadings], top.keys.map((entry) => [keyCell(entry), entry.bucket, entry.partition, ...load(entry)]), idle));
  patch($("hot-partitions"), table(["Partition", "Bucket", "Replicas", ...loadHeadings],
    top.partitions.map((entry) => [entry.partition, entry.bucket, nodeLinks(entry.replicas), ...load(entry)]), idle));
  patch($("slow"), table(["Key", "Bucket", "Operation", "#Duration", "Outcome", "Coordinator", "Waited for", "Time"], top.slow.map((entry) => [
    keyCell(entry), entry.bucket, entry.operation, duration(entry.seconds), state(entry.outcome === "ok" ? "good" : "bad", entry.outcome),
    nodeLinks([entry.node]), nodeLinks(entry.waited_for),
    Object.assign(span("", clock(entry.time_ms)), { title: entry.request_id ? `Request id ${entry.request_id}` : "" }),
  ]), "No request took 1 ms or more in the last minute."));
}

$("top-node").addEventListener("change", () => {
  chosen = $("top-node").value;
  remember(address({ page: "top", node: chosen }));
  refreshSoon();
});

export const topPage = { title: "Hot keys", role: "metrics", admin: true, enter: (parameters) => { chosen = parameters.get("node") ?? ""; }, refresh };
