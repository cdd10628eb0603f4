// The cluster's recent events.

import { getJson } from "./api.js";
import { $, make, patch, state, table, withCode } from "./dom.js";
import { clock, date, plural } from "./format.js";
import { absences } from "./metrics.js";

const EVENTS_MAX = 256;
const OBSERVERS_NAMED = 2;
/** The label and mood of each kind. */
const KINDS = {
  "node-started": ["Node started"], "member-down": ["Node down", "bad"], "member-up": ["Node up", "good"],
  "member-joined": ["Node joined"], "member-left": ["Node left"], "ring-change-began": ["Ring change"], "ring-change-ended": ["Ring change"],
  "bucket-created": ["Bucket created"], "bucket-deleted": ["Bucket deleted"], "upgrade-finalized": ["Upgrade"],
  "finding-raised": ["Finding", "warn"], "finding-cleared": ["Finding cleared", "good"],
};

export const loadEvents = (limit) => getJson(`/events?limit=${limit}`);

function row({ time_ms: time, kind, message, seen_by: observers }) {
  const [label, mood = ""] = KINDS[kind] ?? [kind];
  const isToday = new Date(time).toDateString() === new Date().toDateString();
  return [make("time", { title: date(time) }, isToday ? clock(time) : date(time)), state(mood, label),
    make(kind === "finding-cleared" ? "s" : "span", {}, withCode(message)),
    make("span", { title: observers.join(", ") }, observers.length > OBSERVERS_NAMED ? plural(observers.length, "node") : observers.join(", "))];
}

export const eventTable = (events) => table(["Time", "Event", "Details", "Seen by"], events.map(row), "No events.");

async function refresh() {
  const { nodes, events } = await loadEvents(EVENTS_MAX);
  patch($("events-note"), absences(nodes, "events"));
  patch($("events"), eventTable(events));
}

export const eventsPage = { title: "Events", role: "metrics", admin: true, refresh };
