// SPDX-License-Identifier: Apache-2.0
//
// Polls the console, and shows the view that the address names: #VIEW?PARAMETERS. A timer also
// draws the page, so that its data goes out of date even if a request hangs.

import { badge, duration, element, link, number, prose, sentence, total, update } from "./dom.js";
import { assess } from "./problems.js";
import { record } from "./traffic.js";
import { showAudit } from "./view_audit.js";
import { showAlerts, showApprovals, showPolicy } from "./view_governance.js";
import { showKeys } from "./view_keys.js";
import { showCluster, showOverview } from "./view_overview.js";

const POLL_MS = 1000;
const SILENCE_MS = 8000; // without a reply, the console counts as unreachable
const OVERDUE_MS = 15000; // a source whose next result is this late is stale
const SCAN_OVERDUE_MS = 120000;
const SCANS = new Set(["keys", "violations", "verification"]);
const SYMBOLS = { good: "✓", warning: "!", critical: "!", neutral: "?" };

// Each view has a title, a function, the source that "Check again" reads, and a number for its tab.
const VIEWS = new Map([
  ["overview", ["Overview", showOverview, "all"]],
  ["cluster", ["Cluster", showCluster, "status"]],
  ["keys", ["Keys", showKeys, "keys"]],
  ["policy", ["Policy", showPolicy, "all", ({ violations }) => violations.data?.total]],
  ["approvals", ["Approvals", showApprovals, "approvals", (s) => total(s.approvals, "approvals")]],
  ["alerts", ["Alerts", showAlerts, "alerts", ({ status }) => status.data.open_alerts]],
  ["audit", ["Audit", showAudit, "verification"]],
]);

let state = null; // the last reply to /api/state
let receivedAt = Date.now();
let failure = null; // of the last poll
let page = {}; // of keys: {key, value}
let search = {}; // of the audit log: {key, value, isRunning}

// --- requests ---

// Unlike a cookie, sessionStorage is private to this port and this tab.
function takeToken() {
  const match = /^#token=([0-9a-f]+)$/.exec(location.hash);

  if (!match) return;
  sessionStorage.setItem("token", match[1]);
  history.replaceState(null, "", "#overview");
}

async function get(name, parameters, timeoutMs) {
  const response = await fetch(`/api/${name}?${new URLSearchParams(parameters)}`, {
    headers: { Authorization: `Bearer ${sessionStorage.getItem("token")}` },
    signal: AbortSignal.timeout(timeoutMs),
  });

  if (response.ok) return response.json();
  throw Object.assign(new Error((await response.text()).trim()), { status: response.status });
}

async function poll(parameters = {}) {
  const sentAt = Date.now();

  try {
    state = await get("state", parameters, SILENCE_MS);
    receivedAt = sentAt;
    failure = null;
  } catch (error) {
    failure = error;
  }

  if (!failure) record(state.sources.metrics);
  render();
}

async function pollForever() {
  try {
    await poll();
  } finally {
    setTimeout(pollForever, POLL_MS);
  }
}

/** Returns the page of a list of keys, or null at first. Fetches it if it is not current. */
function pageOf(name) {
  const { parameters } = route();
  const key = JSON.stringify([name, parameters, state.sources[name].finished_ms]);

  if (page.key !== key) {
    const request = { name, key, value: page.name === name ? page.value : null };

    page = request;
    get(name, parameters, SILENCE_MS).then((value) => {
      request.value = value;
      render();
    }, () => (request.key = null));
  }
  return page.value;
}

/** Returns the result of the search in the address, or null while it runs. */
function searchAudit() {
  const { outcome, ...parameters } = route().parameters;
  const key = location.hash;

  if (search.key !== key && !search.isRunning) {
    search = { key, isRunning: true };
    get("audit", outcome ? { ...parameters, [outcome]: 1 } : parameters, 60000)
      .catch((error) => ({ state: "failed", message: error.message }))
      .then((value) => {
        Object.assign(search, { value, isRunning: false });
        render();
      });
  }
  return search.key === key ? search.value : null;
}

// --- drawing ---

function route() {
  const [, name, query] = /^#?([^?]*)\??(.*)$/.exec(location.hash);

  return {
    view: VIEWS.has(name) ? name : "overview",
    parameters: Object.fromEntries(new URLSearchParams(query)),
  };
}

function currentSources() {
  const elapsed = Date.now() - receivedAt;

  return Object.fromEntries(Object.entries(state.sources).map(([name, source]) => [name, {
    ...source,
    age_ms: source.age_ms + elapsed,
    isStale: source.overdue_ms + elapsed > (SCANS.has(name) ? SCAN_OVERDUE_MS : OVERDUE_MS),
  }]));
}

function assessConsole() {
  const unknown = (tone, title, text) => ({ verdict: { tone, title, text }, isKnown: false });

  if (failure?.status === 401) {
    return unknown("critical", "This page has no valid token",
      "Open the whole address that `keymoot console` printed. It changes with each start.");
  }
  if (failure) {
    return unknown("critical", "The console is not responding",
      "The state of the cluster is not known. Check that `keymoot console` is still running.");
  }
  if (!state || Math.abs(Date.now() - receivedAt) > SILENCE_MS) {
    return unknown("neutral", "Waiting for the console", "The state of the cluster is not known.");
  }

  const sources = currentSources();
  return { sources, ...assess(sources) };
}

function showVerdict({ tone, title, text }, isCompact) {
  update("verdict", element("div", { class: `verdict ${tone} ${isCompact ? "compact" : ""}` },
    element("span", { class: "symbol", "aria-hidden": "true" }, SYMBOLS[tone]),
    element("div", {},
      element("strong", {}, isCompact ? element("a", { href: "#overview" }, title) : title),
      !isCompact && element("p", {}, prose(text)))));
}

function showFrame(view, { sources, isKnown, verdict }) {
  update("navigation", [...VIEWS].map(([name, [title, , , counter]]) => {
    const n = isKnown && counter?.(sources);

    return element("a", { href: `#${name}`, "aria-current": name === view && "page" },
      title, n > 0 && badge("neutral", number(n)));
  }));

  const isChecking = isKnown && [...SCANS].some((name) => sources[name].running);
  const isBad = verdict.tone === "critical" || verdict.tone === "warning";

  update("title", VIEWS.get(view)[0]);
  update("cluster-name", state?.cluster);
  update("identity", state && [state.identity, " ", badge("neutral", "read-only")]);
  update("updated", isChecking ? "Checking…"
    : isKnown && `Updated ${duration(sources.status.age_ms / 1000)} ago`);
  document.title = `${isBad ? "(!) " : ""}${state?.cluster ?? "console"} · keymoot`;

  if (view === "overview" || !isKnown) showVerdict(verdict, false);
  else if (isBad) showVerdict(verdict, true);
  else update("verdict");

  // Old data is hidden, so that it cannot be taken for the current state.
  document.getElementById("content").hidden = !isKnown;
  for (const section of document.querySelectorAll("[data-views]")) {
    section.hidden = !section.dataset.views.split(" ").includes(view);
  }
}

function render() {
  const { view, parameters } = route();

  try {
    const assessment = assessConsole();

    showFrame(view, assessment);
    if (assessment.isKnown) VIEWS.get(view)[1]({ ...assessment, parameters, pageOf, searchAudit });
  } catch (error) {
    showVerdict({ tone: "critical", title: "The page failed", text: sentence(error.message) });
    throw error;
  }
}

// --- events ---

function fillForm(id, parameters) {
  const form = document.getElementById(id);

  form.reset();
  for (const field of form.elements) {
    if (Object.hasOwn(parameters, field.name)) field.value = parameters[field.name];
  }
}

function onAddressChange() {
  takeToken();

  const { view, parameters } = route();
  if (view === "keys") fillForm("key-search", parameters);
  if (view === "audit") fillForm("audit-search", parameters);
  else search.key = null;
  render();
}

function onSubmit(id, view, keptParameters) {
  document.getElementById(id).addEventListener("submit", (event) => {
    const fields = [...new FormData(event.target)].map(([name, text]) => [name, text || null]);
    const hash = link(view, { ...keptParameters(), ...Object.fromEntries(fields) });

    event.preventDefault();
    search.key = null;
    if (hash === location.hash) render();
    else location.hash = hash;
  });
}

onSubmit("key-search", "keys", () => ({ ...route().parameters, offset: null }));
onSubmit("audit-search", "audit", () => ({}));
document.getElementById("refresh").addEventListener("click", () => {
  search.key = null;
  poll({ refresh: VIEWS.get(route().view)[2] });
});
window.addEventListener("hashchange", onAddressChange);
document.addEventListener("visibilitychange", render);

onAddressChange();
pollForever();
setInterval(() => Math.abs(Date.now() - receivedAt) > 2 * POLL_MS && render(), POLL_MS);
