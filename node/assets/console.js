// The console of a torc node. Keys, values and names come from anywhere: all of it enters the page as
// text (textContent, values of fields), never as markup, and the policy of the page allows no other script.

import { refreshAdmin } from "./admin.js";
import { followAddress } from "./browse.js";
import { refreshCharts } from "./charts.js";
import { showCluster, showHealth, showStatus } from "./cluster.js";
import { $, TOKEN, ask, describe, json, onAdmin, onSubmit } from "./common.js";

const REFRESH_MS = 2000;

/** The name, role and scope of the token in use. */
let token = null;
let started = false;

function askForToken() {
  $("sign-in-note").textContent = sessionStorage.getItem(TOKEN) ? "The token is unknown, expired or revoked." : "";
  sessionStorage.removeItem(TOKEN);
  Object.assign($("health"), { textContent: "signed out", className: "pill" });
  $("main").hidden = $("sign-out").hidden = $("offline").hidden = true;
  $("sign-in").hidden = false;
  $("token").focus();
}

async function update() {
  ({ token } = await json("/auth"));
  $("main").hidden = false;
  $("sign-in").hidden = true;
  $("sign-out").hidden = !token;
  if (token) $("sign-out").textContent = `Sign out ${token.name} (${token.role})`;
  // A link cannot carry the token.
  for (const link of document.querySelectorAll("nav .raw")) link.hidden = Boolean(token);
  // 503 has the components too.
  const health = await (await ask("/health")).json();
  // Other roles see this node's health in place of the cluster's verdict.
  const monitors = !token || ["admin", "metrics"].includes(token.role);
  const [cluster, status] = await Promise.all([json(onAdmin ? "/cluster" : "/ring"), monitors && json("/status")])
    .finally(() => showHealth(health));
  showCluster(cluster);
  if (status) showStatus(status);
  if (onAdmin) {
    await Promise.all([refreshCharts(cluster.nodes), refreshAdmin(cluster, status)]);
  } else if (!started) {
    started = true;
    followAddress(token);
  }
}

async function refresh() {
  const offline = $("offline");
  try {
    await update();
    offline.hidden = true;
    $("seen").textContent = `Updated ${new Date().toLocaleTimeString()}`;
  } catch (error) {
    if (error.status === 401) { askForToken(); return; }
    const said = `${describe(error)} Retrying.`;
    // Said once: a screen reader reads out every change.
    if (offline.hidden || offline.textContent !== said) offline.textContent = said;
    offline.hidden = false;
    if (!error.status) { $("health").textContent = "unreachable"; $("health").className = "pill bad"; }
  }
}

async function keepFresh() {
  await refresh();
  for (;;) {
    await new Promise((done) => setTimeout(done, REFRESH_MS));
    if (!document.hidden && $("sign-in").hidden) await refresh();
  }
}

onSubmit("sign-in", () => {
  sessionStorage.setItem(TOKEN, $("token").value.trim());
  $("token").value = "";
  refresh();
});
$("sign-out").addEventListener("click", () => { sessionStorage.removeItem(TOKEN); location.reload(); });
window.addEventListener("hashchange", () => { if (started && location.hash !== "#main") followAddress(token); });
keepFresh();
