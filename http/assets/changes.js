// A live view of a bucket's change stream.

import { describe, readPage, send, sleep } from "./api.js";
import { $, code, incomplete, link, notice, offer, onSubmit, patch, span, state, table } from "./dom.js";
import { NONE, clock, decoded, named, plural, readable, size } from "./format.js";
import { address, bucketNames, can, keyAddress, onAdmin, remember, withinScope } from "./session.js";

const ROWS_MAX = 200;
const PREVIEW_MAX = 120;
/** Each delivered key costs a quorum read, so the page takes at most `ROWS_MAX` keys in this time. */
const INTERVAL_MS = 500;
const RETRY_MS = 2000;

/** The followed `bucket` and `prefix`, with the `cursor` and the `rows` so far. */
let stream = null;
/** Stops the requests; null while none run. */
let following = null;

function preview(change) {
  if (change.siblings) return plural(change.siblings.length, "sibling");
  if (change.value === undefined) return NONE;
  const text = readable(decoded(change, "value"));
  if (text === null) return span("hint", "binary");
  // A substring would keep the whole value in memory.
  return code(Array.from(text.slice(0, PREVIEW_MAX)).join("") + (text.length > PREVIEW_MAX ? "…" : ""));
}

function row(change) {
  const key = decoded(change, "key");
  return [link(named(key), keyAddress(stream.bucket, key), "key"), state(change.op === "put" ? "good" : "bad", change.op), preview(change), size(change.size), clock(Date.now())];
}

function render() {
  const copy = (cell) => (cell instanceof Node ? cell.cloneNode(true) : cell);
  patch($("changes"), table(["Key", "Change", "Value", "#Size", "#Seen"], stream.rows.map((cells) => cells.map(copy)), "Changes appear here, newest first."));
}

const showState = (mood, text) => patch($("changes-state"), state(mood, text));

function stop() {
  following?.abort();
  following = null;
  patch($("changes-pause"), "Resume");
  showState("", "paused");
}

/** Reports an error, and stops unless another attempt may succeed. */
function fail(error) {
  if (error.status === 410) {
    stream.cursor = undefined;
    return patch($("changes-note"), notice("warn", "Some changes are missing: the log no longer reached back to them."));
  }
  if (error.facts?.type?.endsWith(":no-change-log")) {
    stop();
    const remedy = onAdmin && can("admin") ? link("its settings", address({ page: "buckets" })) : code(`torc bucket update ${stream.bucket} --changes 256MiB`);
    return patch($("changes-note"), notice("warn", `The bucket ${stream.bucket} has no change log. Turn it on with `, remedy, "."));
  }
  if (!error.status || error.status === 429 || error.status >= 500) return showState("bad", `reconnecting (${describe(error)})`);
  stop();
  return patch($("changes-note"), notice("bad", describe(error)));
}

async function follow() {
  following?.abort();
  const { signal } = following = new AbortController();
  patch($("changes-pause"), "Pause");
  patch($("changes-note"));
  patch($("changes-warning"));
  showState("", "connecting");
  // The first response comes at once, and shows that the stream works.
  let wait;
  while (!signal.aborted) {
    try {
      const { bucket, prefix, cursor } = stream;
      const page = await send("POST", `/kv/${encodeURIComponent(bucket)}/_changes`, { cursor, prefix: prefix || undefined, limit: ROWS_MAX, wait }, { signal, timeout: 30000 }).then(readPage);
      if (signal.aborted) return;
      Object.assign(stream, { cursor: page.cursor, rows: [...page.changes.map(row).reverse(), ...stream.rows].slice(0, ROWS_MAX) });
      wait = "20s";
      patch($("changes-warning"), incomplete(page.warning));
      if (page.warning) showState("warn", "incomplete");
      else if (page.more && page.changes.length > 0) showState("warn", "behind: Clear skips to the present");
      else showState("good", "live");
      if (page.changes.length > 0) render();
      do await sleep(INTERVAL_MS); while (document.hidden && !signal.aborted);
    } catch (error) {
      if (signal.aborted) return;
      wait = undefined;
      fail(error);
      await sleep(RETRY_MS);
    }
  }
}

function restart() {
  $("changes-prefix").value = withinScope($("changes-prefix").value);
  stream = { bucket: $("changes-bucket").value, prefix: $("changes-prefix").value, rows: [] };
  remember(address({ page: "changes", bucket: stream.bucket, prefix: stream.prefix }), true);
  render();
  if (stream.bucket) follow();
  else patch($("changes-note"), notice("warn", "No such bucket."));
}

const refresh = () => offer($("changes-bucket"), bucketNames());

function enter(parameters) {
  refresh();
  if (!stream && bucketNames().includes("default")) $("changes-bucket").value = "default";
  if (parameters.has("bucket")) {
    $("changes-bucket").value = parameters.get("bucket");
    $("changes-prefix").value = parameters.get("prefix") ?? "";
  }
  if (stream?.bucket && stream.bucket === $("changes-bucket").value && stream.prefix === $("changes-prefix").value) follow();
  else restart();
}

onSubmit("changes-form", restart);
$("changes-bucket").addEventListener("change", restart);
$("changes-clear").addEventListener("click", restart);
$("changes-pause").addEventListener("click", () => (following ? stop() : follow()));

export const changesPage = { title: "Changes", role: "read", enter, refresh, leave: stop };
