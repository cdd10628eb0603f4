// The console's shell: signing in, navigation and periodic refreshes.
//
// A page has a `title`, may need a `role` and the `admin` listener, and may define `enter(parameters)`, `refresh()`
// and `leave()`, and `updated()` if its data can be older than its last refresh. Its element is `#page-NAME`.

import { TOKEN, describe } from "./api.js";
import { KEYS_PARAMETERS, keysPage } from "./browse.js";
import { bucketsPage } from "./buckets.js";
import { changesPage } from "./changes.js";
import { $, code, link, onSubmit, patch } from "./dom.js";
import { eventsPage } from "./events.js";
import { clock } from "./format.js";
import { forgetKey } from "./key.js";
import { metricsPage } from "./metrics.js";
import { MOODS, overviewPage } from "./overview.js";
import { ringPage } from "./ring.js";
import { address, can, identify, observe, onAdmin, session } from "./session.js";
import { tokensPage } from "./tokens.js";
import { topPage } from "./top.js";

const REFRESH_MS = 2000;
const LATE_MS = 5000;
const PAGES = new Map(Object.entries({
  overview: overviewPage, metrics: metricsPage, top: topPage, events: eventsPage, keys: keysPage,
  changes: changesPage, buckets: bucketsPage, ring: ringPage, tokens: tokensPage,
}));

const isServed = (page) => onAdmin || !page.admin;
const isAllowed = (page) => !page.role || can(page.role);

/** The open page; null if there is none, or the caller may not use it. */
let current = null;
/** The token for which the address was opened. */
let openedFor;

function pageName(parameters) {
  if (PAGES.has(parameters.get("page"))) return parameters.get("page");
  if (KEYS_PARAMETERS.some((name) => parameters.has(name))) return "keys";
  return can("read") && !(onAdmin && can("metrics")) ? "keys" : "overview";
}

function explainDenial(page) {
  if (!isServed(page)) return ["This page is on the admin listener, which has port 9081 by default and 9080 under ", code("make up"), "."];
  const { name, role } = session.token;
  return ["This page needs a token with the ", code(page.role), " role. The token ", code(name), " has the role ", code(role), "."];
}

function openAddress() {
  const parameters = new URLSearchParams(location.hash.slice(1));
  const name = pageName(parameters);
  const page = PAGES.get(name);
  current?.leave?.();
  current = isServed(page) && isAllowed(page) ? page : null;
  patch($("pages"), [...PAGES].filter(([, other]) => isServed(other)).map(([id, other]) => Object.assign(
    link(other.title, address({ page: id }), isAllowed(other) ? "" : "locked"), { ariaCurrent: other === page ? "page" : null })));
  $("title").textContent = page.title;
  document.title = `${page.title} · torc · ${$("node").textContent}`;
  for (const [id, other] of PAGES) $(`page-${id}`).hidden = other !== current;
  $("denied").hidden = Boolean(current);
  patch($("denied"), !current && explainDenial(page));
  current?.enter?.(parameters);
}

function showHealth(text, mood = "") {
  $("health").className = `pill ${mood}`;
  patch($("health"), text);
}

function showSession() {
  const { token, status, health } = session;
  const verdict = status?.verdict ?? (health.status === "ok" ? "healthy" : health.status);
  showHealth(verdict, MOODS[verdict]);
  $("sign-in").hidden = true;
  $("main").hidden = $("pages").hidden = false;
  $("account").hidden = !token;
  if (token) patch($("who"), `${token.name} (${token.role})`);
}

function askForToken() {
  $("sign-in-note").textContent = sessionStorage.getItem(TOKEN) ? "The token is unknown, expired or revoked." : "";
  sessionStorage.removeItem(TOKEN);
  current?.leave?.();
  current = null;
  if (openedFor) forgetKey();
  openedFor = undefined;
  showHealth("signed out");
  $("title").textContent = "Sign in";
  $("main").hidden = $("pages").hidden = $("account").hidden = $("offline").hidden = true;
  $("sign-in").hidden = false;
  $("token").focus();
}

const markStale = () => $("main").classList.add("stale");

async function update() {
  const secret = sessionStorage.getItem(TOKEN);
  let isReachable = false;
  // A hung node must not keep its last verdict and figures until the request times out.
  const late = setTimeout(() => {
    markStale();
    if (!isReachable) showHealth("not responding", "warn");
  }, LATE_MS);
  try {
    await identify().then(observe);
    isReachable = true;
    showSession();
    const caller = JSON.stringify([session.enforced, session.token]);
    if (openedFor !== caller) openAddress();
    openedFor = caller;
    await current?.refresh?.();
    $("offline").hidden = true;
    $("main").classList.remove("stale");
    $("seen").textContent = `Updated ${clock(current?.updated?.() ?? Date.now())}`;
  } catch (error) {
    if (error.status === 401) {
      // A request with the previous secret says nothing about the present one.
      if (secret === sessionStorage.getItem(TOKEN)) askForToken();
      return;
    }
    patch($("offline"), describe(error), error.status === 403 ? "" : " Retrying.");
    $("offline").hidden = false;
    markStale();
    if (!isReachable) showHealth(error.status && error.facts.type ? "not ready" : "unreachable", "bad");
  } finally {
    clearTimeout(late);
  }
}

let wake = () => {};
let isDue = true;

function refreshNow() {
  isDue = true;
  wake();
}

/** Runs one update at a time, so that an old response never replaces a newer one. */
async function keepFresh() {
  for (;;) {
    const isWanted = isDue || (!document.hidden && $("sign-in").hidden);
    isDue = false;
    if (isWanted) await update();
    else markStale();
    if (!isDue) await new Promise((done) => { wake = done; setTimeout(done, REFRESH_MS); });
  }
}

onSubmit("sign-in", () => {
  sessionStorage.setItem(TOKEN, $("token").value.trim());
  $("token").value = "";
  refreshNow();
});
$("sign-out").addEventListener("click", () => { sessionStorage.removeItem(TOKEN); location.reload(); });
$("skip").addEventListener("click", (event) => { event.preventDefault(); $("main").focus(); });
window.addEventListener("hashchange", () => {
  if (openedFor === undefined) return;
  openAddress();
  refreshNow();
});
document.addEventListener("changed", refreshNow);
document.addEventListener("visibilitychange", () => { if (!document.hidden && $("sign-in").hidden) refreshNow(); });
keepFresh();
