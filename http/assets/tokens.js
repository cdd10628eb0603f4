// Listing, creating, changing and revoking tokens.

import { TOKEN, changeGuard, getJson, send, sendJson } from "./api.js";
import { $, button, code, dialog, field, hint, make, notice, patch, span, state, table } from "./dom.js";
import { date, relative } from "./format.js";
import { refreshSoon, session } from "./session.js";

const ROLES = [["read", "read: read keys"], ["write", "write: read and write keys"], ["metrics", "metrics: monitor"], ["admin", "admin: everything"]];

const path = (name) => `/tokens/${encodeURIComponent(name)}`;
const isOwn = (name) => name === session.token?.name;

function report(text) {
  patch($("tokens-note"), notice("good", text));
  refreshSoon();
}

function showSecret(name, secret) {
  const control = field("Secret", { name: "secret", value: secret, readOnly: true, onfocus: (event) => event.target.select() });
  return dialog({ title: `The secret of ${name}`, action: "Done", cancel: false, body: [hint("Copy it now. The cluster stores only its hash."), control] });
}

function fields(token) {
  return make("div", { className: "fields" },
    field("Name", { name: "token", value: token?.name, required: true, disabled: Boolean(token) }),
    field("Role", { name: "role", value: token?.role ?? "read", options: ROLES }),
    field("Only this bucket", { name: "bucket", value: token?.bucket ?? "", placeholder: "any", help: "For read and write tokens" }),
    field("Only this key prefix", { name: "prefix", value: token?.prefix ?? "", placeholder: "any" }),
    field("Expires in", { name: "expires", placeholder: token?.expires_ms ? "unchanged" : "never", help: "Such as 12h, 90d or never" }),
    token && field("Replace the secret", { name: "rotate", value: false, help: "The old one stops working" }));
}

/** Returns a check that the token still has the settings that a form shows. */
function guard(token) {
  const check = changeGuard(`The token ${token.name}`, token, ["role", "bucket", "prefix", "expires_ms"]);
  return async () => check((await getJson("/tokens")).tokens.find(({ name }) => name === token.name));
}

async function save(controls, token, check) {
  const expires = controls.expires.value.trim();
  const wanted = { role: controls.role.value, bucket: controls.bucket.value.trim() || null, prefix: controls.prefix.value || null };
  const expiry = expires && { expires: expires === "never" ? null : expires };
  if (!token) return sendJson("POST", "/tokens", { name: controls.token.value.trim(), ...wanted, ...expiry });
  await check();
  // A text field drops line breaks, so an untouched field may differ from its setting.
  const changed = Object.entries(wanted).filter(([name, value]) => (value ?? "") !== (token[name] ?? "").replace(/[\r\n]/g, ""));
  return sendJson("PUT", path(token.name), { ...Object.fromEntries(changed), ...expiry, rotate: controls.rotate.checked });
}

async function edit(token) {
  const wasOwn = token && isOwn(token.name);
  const check = token && guard(token);
  const saved = await dialog({
    title: token ? `Token ${token.name}` : "New token", action: token ? "Save" : "Create", submit: (controls) => save(controls, token, check),
    body: [fields(token), token && notice("", "A new role, bucket or prefix also replaces the secret: its clients then need the new one.")],
  });
  if (!saved) return;
  if (saved.token && wasOwn) sessionStorage.setItem(TOKEN, saved.token);
  // The next form must start from this change, or its guard takes it for another client's. The page's own refresh reports errors.
  await refresh().catch(() => {});
  report(`${token ? "Changed" : "Created"} the token ${saved.name}.`);
  if (saved.token) showSecret(saved.name, saved.token);
}

async function revoke(token) {
  const [{ name }, check] = [token, guard(token)];
  const revoked = await dialog({
    title: `Revoke the token ${name}?`, action: "Revoke", danger: true, submit: () => check().then(() => send("DELETE", path(name))),
    body: make("p", {}, "Its secret stops working for good.", isOwn(name) && " You are signed in with it."),
  });
  if (revoked) report(`Revoked the token ${name}.`);
}

function expiry(at) {
  if (!at) return span("hint", "never");
  return make("time", { title: date(at) }, at > Date.now() ? relative(at) : state("bad", `expired ${relative(at)}`));
}

function row(token) {
  const any = () => span("hint", "any");
  const action = (label, onclick, className) => Object.assign(button(label, onclick, `small ${className}`), { ariaLabel: `${label} ${token.name}` });
  return [[make("b", {}, token.name), isOwn(token.name) && span("hint", " (yours)")], token.role, token.bucket ?? any(), token.prefix ? code(token.prefix) : any(),
    expiry(token.expires_ms), span("buttons", action("Edit", () => edit(token), "edit"), action("Revoke", () => revoke(token), "danger"))];
}

async function refresh() {
  const { tokens } = await getJson("/tokens");
  $("auth-off").hidden = session.enforced;
  patch($("tokens"), table(["Token", "Role", "Bucket", "Prefix", "Expires", ""], tokens.map(row), "There are no tokens."));
}

$("new-token").addEventListener("click", () => edit());

export const tokensPage = { title: "Tokens", role: "admin", admin: true, refresh, leave: () => patch($("tokens-note")) };
