// Listing, creating, changing and deleting buckets.

import { Refused, changeGuard, getJson, send } from "./api.js";
import { $, button, code, dialog, field, hint, link, make, notice, patch, span, table } from "./dom.js";
import { NONE, date, number, relative, replicasText, size } from "./format.js";
import { survival } from "./overview.js";
import { commitChanges, parseReplicas, planChanges } from "./ring.js";
import { address, can, refreshSoon, session } from "./session.js";

/** Estimating sizes reads the disk. */
const USAGE_INTERVAL_MS = 30000;
/** Making a bucket read-only waits for the writes in flight. */
const CHANGE_TIMEOUT_MS = 90000;

let usage = { buckets: [], due: 0 };

const path = (name) => `/buckets/${encodeURIComponent(name)}`;
const orNull = (text) => text || null;

function integer(text) {
  if (/^\d*$/.test(text) && Number.isSafeInteger(Number(text))) return Number(text);
  throw new Refused("Invalid number", `“${text}” is not a whole number below 2^53.`);
}

/** Each setting's label and field. `parse` makes its JSON, and `fixed` ones can be chosen only at creation. */
const SETTINGS = {
  conflict: { label: "Conflict mode", initial: "lww", options: ["lww", "siblings", "linearizable"], fixed: true },
  replicas: { label: "Replicas", placeholder: "3", help: "A number, or one for each region: eu=3,us=3" },
  r: { label: "Read quorum", placeholder: "default", help: "one, quorum, all, local, each or a number" },
  w: { label: "Write quorum", placeholder: "default", help: "one, quorum, all, local, each or a number" },
  ttl: { label: "Default TTL", placeholder: "none", help: "Such as 90s or 7d", parse: orNull },
  changes: { label: "Change log", placeholder: "off", help: "Its size on each node, such as 256MiB", parse: orNull },
  quota: { label: "Quota", placeholder: "off", help: "Writes are refused beyond this size, such as 10GiB", parse: orNull },
  read_repair: { label: "Read repair", options: [["", "default"], "blocking", "async", "off"] },
  colocate: { label: "Colocated segments", placeholder: "0", help: "Leading key segments that choose the partition", parse: integer, fixed: true },
  revision_floor: { label: "Revision floor", help: "New revisions exceed it; it is never lowered", parse: integer, only: "linearizable" },
  ordered: { label: "Ordered", initial: true, help: "An index for scans, folders and prefix deletes" },
  sloppy: { label: "Sloppy quorum", initial: false, help: "Other nodes substitute for dead replicas" },
  read_only: { label: "Read-only", initial: false, help: "Writes are refused" },
};

/** Returns a setting as its field shows it. */
function shown(name, bucket) {
  const value = name === "replicas" && bucket ? replicasText(bucket) : bucket?.[name] ?? SETTINGS[name].initial ?? "";
  return typeof value === "boolean" ? value : String(value);
}

function fields(bucket) {
  const offered = Object.entries(SETTINGS).filter(([, { only }]) => !only || only === bucket?.conflict);
  return offered.map(([name, { label, help, placeholder, options, fixed }]) => field(label, {
    name, help, value: shown(name, bucket), disabled: Boolean(bucket && fixed),
    ...options ? { options: options.filter((option) => !bucket || option[0] !== "") } : placeholder && { placeholder },
    ...bucket && ["r", "w", "replicas"].includes(name) && { required: true },
  }));
}

/** Returns only the settings that the user changed, so that the others keep their latest values. */
function edits(controls, bucket) {
  const update = {};
  for (const [name, { parse = (value) => value }] of Object.entries(SETTINGS)) {
    const control = controls[name];
    const value = control?.type === "checkbox" ? control.checked : control?.value.trim();
    if (control && value !== shown(name, bucket)) Object.assign(update, name === "replicas" ? parseReplicas(value) : { [name]: parse(value) });
  }
  return update;
}

/** `PUT` both creates and changes, so each checks that it does the intended one. */
const find = async (name) => (await getJson("/buckets")).buckets.find((bucket) => bucket.name === name);

/** Returns a check that the bucket is still the one that a form shows. */
function guard(bucket) {
  const check = changeGuard(`The bucket ${bucket.name}`, bucket, ["n", ...Object.keys(SETTINGS)]);
  return async () => {
    const now = await find(bucket.name);
    if (now && now.id !== bucket.id) throw new Refused("Nothing was changed", `The bucket ${bucket.name} was deleted and created again. Close this form.`);
    check(now);
  };
}

async function report(text, warnings = [], mood = "good") {
  // The next form must start from this change, or its guard takes it for another client's. The page's own refresh reports errors.
  await refresh().catch(() => {});
  patch($("buckets-note"), notice(mood, text), warnings.map((warning) => notice("warn", warning)));
  usage.due = 0;
  refreshSoon();
  return true;
}

async function create(controls) {
  const name = controls.bucket.value;
  if (await find(name)) throw new Refused("Name in use", `The bucket ${name} already exists.`);
  const response = await send("PUT", path(name), edits(controls));
  const { warnings = [], tokens } = await response.json();
  if (response.status !== 201) return report(`Another client created the bucket ${name} at the same moment. Your settings were applied to it.`, warnings, "warn");
  return report(`Created the bucket ${name}.`, tokens ? [...warnings, `These existing tokens have access to it: ${tokens.join(", ")}.`] : warnings);
}

async function change(controls, bucket, check) {
  const { name } = bucket;
  const update = edits(controls, bucket);
  const count = Object.keys(update).length;
  if (count === 0) return true;
  await check();
  if ("n" in update || "replicas" in update) {
    if (count > 1) throw new Refused("Nothing was changed", "A change of replicas moves data. Save it separately from other settings.");
    const changes = [{ change: "replicas", bucket: name, ...update }];
    if (!await commitChanges(changes, await planChanges(changes))) return false;
    return report([`The replicas of ${name} are changing to ${replicasText(update)}. `, link("Follow the progress", address({ page: "ring" }))]);
  }
  const response = await send("PUT", path(name), update, { timeout: CHANGE_TIMEOUT_MS });
  const { warnings } = await response.json();
  if (response.status === 201) return report(`Another client deleted the bucket ${name} at the same moment. Saving created an empty one.`, warnings, "warn");
  return report(`Changed ${name}: ${Object.entries(update).map(([setting, value]) => `${setting} = ${value ?? "none"}`).join(", ")}.`, warnings);
}

function edit(bucket) {
  const name = !bucket && field("Name", { name: "bucket", required: true, pattern: "[a-z0-9_\\-]{1,64}", help: "Up to 64 of a-z, 0-9, _ and -" });
  const check = bucket && guard(bucket);
  dialog({
    title: bucket ? `Bucket ${bucket.name}` : "New bucket", action: bucket ? "Save" : "Create",
    body: make("div", { className: "fields" }, name, fields(bucket)),
    submit: (controls) => (bucket ? change(controls, bucket, check) : create(controls)),
  });
}

function remove(bucket, used) {
  const { name } = bucket;
  const check = guard(bucket);
  dialog({
    title: `Delete the bucket ${name}?`, action: "Delete", danger: true,
    body: [make("p", {}, `This deletes all of its keys${used ? `, about ${number(used.keys)},` : ""} and cannot be undone. Last backup: `, lastBackup(bucket), "."),
      field("Type its name to confirm", { name: "bucket", required: true })],
    submit: async (controls) => {
      if (controls.bucket.value !== name) throw new Refused("Nothing was deleted", "The name does not match.");
      await check();
      const tokens = (await send("DELETE", path(name))).headers.get("X-Torc-Tokens");
      return report(`Deleted the bucket ${name}.`, tokens ? [`These tokens would have access to a new bucket of that name: ${tokens}.`] : []);
    },
  });
}

const lastBackup = ({ last_backup_ms: at }) => (at ? make("time", { title: date(at) }, relative(at)) : span("hint", "never"));

function tags(bucket) {
  const set = [bucket.read_only && "read-only", bucket.ttl && `TTL ${bucket.ttl}`, bucket.changes && `log ${bucket.changes}`,
    bucket.sloppy && "sloppy", !bucket.ordered && "unordered", bucket.colocate > 0 && `colocate ${bucket.colocate}`].filter(Boolean);
  return set.length ? set.map((text) => [span(text === "read-only" ? "tag warn" : "tag", text), " "]) : NONE;
}

/** Shows a bucket's size, and the part of its quota that it uses. Nodes write a quota in bytes or a binary unit. */
function sizeAndQuota({ quota }, used) {
  if (!quota) return size(used?.bytes);
  const bytes = parseInt(quota, 10) * 1024 ** ("KMGT".indexOf(quota.at(-3)) + 1);
  const part = used ? `${Math.floor(100 * used.bytes / bytes)} % of ` : "";
  return [size(used?.bytes), " ", span(used?.bytes >= 0.9 * bytes ? "tag warn" : "tag", `${part}quota ${quota}`)];
}

function row(bucket) {
  const { name } = bucket;
  const used = usage.buckets.find((other) => other.name === name);
  const placement = session.status.placement?.find((other) => other.bucket === name);
  const action = (label, onclick, className) => Object.assign(button(label, onclick, `small ${className}`), { ariaLabel: `${label} ${name}` });
  return [can("read") ? link(name, address({ bucket: name })) : name, bucket.conflict, code(replicasText(bucket)), `${bucket.r} / ${bucket.w}`, tags(bucket),
    ...session.status.regions ? [placement ? survival(placement) : NONE] : [], number(used?.keys), sizeAndQuota(bucket, used), lastBackup(bucket),
    can("admin") && span("buttons", action("Edit", () => edit(bucket), "edit"), action("Delete", () => remove(bucket, used), "danger"))];
}

async function refresh() {
  $("new-bucket").hidden = !can("admin");
  const { buckets } = await getJson("/buckets");
  const headings = ["Bucket", "Conflicts", "Replicas", "r / w", "Settings", ...session.status.regions ? ["Survives loss of"] : [], "#Keys", "#Size", "Last backup", ""];
  const render = () => patch($("buckets"), table(headings, buckets.map(row), "There are no buckets."),
    hint("Keys and sizes are estimates for one replica.", !can("admin") && [" Changes need the ", code("admin"), " role."]));
  render();
  if (performance.now() < usage.due) return;
  usage = { ...await getJson("/usage"), due: performance.now() + USAGE_INTERVAL_MS };
  render();
}

$("new-bucket").addEventListener("click", () => edit());

export const bucketsPage = { title: "Buckets", role: "metrics", admin: true, refresh, leave: () => patch($("buckets-note")) };
