// SPDX-License-Identifier: Apache-2.0
//
// Polls the console, and shows the view that the address names: #VIEW?PARAMETERS. A timer also
// draws the page, so that its data goes out of date even if a request hangs.

import {
  anchor, badge, duration, element, link, muted, number, prose, sentence, total, update,
} from "./dom.js";
import { assess } from "./problems.js";
import { record } from "./traffic.js";
import { showAudit } from "./view_audit.js";
import { certificatePage, identityPage, keyPage } from "./view_details.js";
import {
  approvalPage, policyPage, showAlerts, showApprovals, showPolicy,
} from "./view_governance.js";
import { showKeys, showList } from "./view_keys.js";
import { showCluster, showOverview } from "./view_overview.js";

const POLL_MS = 1000;
const SILENCE_MS = 8000; // without a reply, the console counts as unreachable
const OVERDUE_MS = 15000; // a source whose next result is this late is stale
const SCAN_OVERDUE_MS = 120000;
const QUERY_MS = 60000;
const RETRY_MS = 5000; // of a failed query; it doubles each time
const LISTS = ["keys", "secrets", "certificates", "identities"];
const SCANS = new Set([...LISTS, "violations", "verification"]);
const AUDIT_QUERIES = new Set(["audit", "tail", "summary"]);
const SYMBOLS = { good: "✓", warning: "!", critical: "!", neutral: "?" };

// Each view has a title, a function, the source that "Check again" reads, and a number for its tab.
const VIEWS = new Map([
  ["overview", ["Overview", showOverview, "all"]],
  ["cluster", ["Cluster", showCluster, "status"]],
  ["keys", ["Keys", showKeys, "keys"]],
  ["secrets", ["Secrets", showList, "secrets"]],
  ["certificates", ["Certificates", showList, "certificates"]],
  ["identities", ["Identities", showList, "identities"]],
  ["policy", ["Policy", showPolicy, "all", ({ violations }) => violations.data?.total]],
  ["approvals", ["Approvals", showApprovals, "approvals", (s) => total(s.approvals, "approvals")]],
  ["alerts", ["Alerts", showAlerts, "alerts", ({ status }) => status.data.open_alerts]],
  ["audit", ["Audit", showAudit, "verification"]],
]);

// Pages that are read once, on request. Each has a tab, and a function that returns its content and
// optionally a title and another tab.
const PAGES = new Map([
  ["key", ["keys", keyPage]],
  ["secret", ["secrets", keyPage]],
  ["certificate", ["certificates", certificatePage]],
  ["identity", ["identities", identityPage]],
  ["approval", ["approvals", approvalPage]],
  ["policy", ["policy", policyPage]],
]);

let state = null; // the last reply to /api/state
let receivedAt = Date.now();
let failure = null; // of the last poll
let page = {}; // of keys: {key, value}
let hasHistory = false;
let visit = null; // of the current address: {subject, tab, title, results, startedAt, drawn}
const running = new Set(); // "audit" and "other": the console runs one query of each at a time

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

async function loadHistory() {
  const { now_ms: now, samples } = await get("history", {}, SILENCE_MS);

  for (const sample of hasHistory ? [] : samples) {
    record({ ...sample, data: JSON.parse(sample.text), age_ms: now - sample.finished_ms });
  }
  hasHistory = true;
}

async function poll(parameters = {}) {
  const sentAt = Date.now();

  try {
    if (!hasHistory) await loadHistory();

    // The pages of a secret and an identity do not need their lists.
    const shown = visit.tab === "certificates" ? visit.tab : route().view;
    state = await get("state", { ...parameters, shown }, SILENCE_MS);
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

/** Returns the result of a query, which is pending at first. Draws the page when it arrives. */
function query(name, parameters) {
  const key = link(name, parameters);
  const kind = AUDIT_QUERIES.has(name) ? "audit" : "other";
  const { results } = visit;
  const old = results.get(key);

  const keep = (result) => {
    results.set(key, result);
    if (result.state !== "failed" && result.state !== "unreachable") return;

    result.pauseMs = old ? 2 * old.pauseMs : RETRY_MS;
    setTimeout(() => {
      result.isDue = true;
      visit.drawn = null;
    }, result.pauseMs);
  };

  if ((!old || old.isDue) && !running.has(kind)) {
    running.add(kind);
    get(name, parameters, QUERY_MS).then(keep, (error) => {
      // If another tab's query is running, the next poll tries again.
      if (error.status !== 429) keep({ state: "failed", message: error.message });
    }).then(() => {
      running.delete(kind);
      visit.drawn = null;
      if (results.get(key) !== old) render();
    });
  }
  return old ?? { state: "pending" };
}

// --- drawing ---

function route() {
  const [, name, search] = /^#?([^?]*)\??(.*)$/.exec(location.hash);

  return {
    view: VIEWS.has(name) || PAGES.has(name) ? name : "overview",
    parameters: Object.fromEntries(new URLSearchParams(search)),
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

    return element("a", { href: `#${name}`, "aria-current": name === visit.tab && "page" },
      title, n > 0 && badge("neutral", number(n)));
  }));

  const isChecking = isKnown && [...SCANS].some((name) => sources[name].running);
  const isBad = verdict.tone === "critical" || verdict.tone === "warning";

  const [title] = VIEWS.get(visit.tab);
  const ageMs = VIEWS.has(view) ? sources?.status.age_ms : Date.now() - visit.startedAt;

  update("title", VIEWS.has(view) ? title
    : [anchor(`#${visit.tab}`, title), muted(" / "), visit.title]);
  update("cluster-name", state?.cluster);
  update("identity", state && [state.identity, " ", badge("neutral", "read-only")]);
  update("updated", isChecking ? "Checking…" : isKnown && `Updated ${duration(ageMs / 1000)} ago`);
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

/** The results of queries are too large to draw for each poll, so this waits for new input. */
function showDetails(context) {
  const { alerts, certificates, policy, status } = context.sources;
  const contacts = status.data.servers.map(({ up }) => up);
  const input = JSON.stringify([alerts.data, certificates.state, policy.data, contacts]);

  if (input === visit.drawn) return;

  const { content, ...heading } = PAGES.get(context.view)[1](context);
  Object.assign(visit, heading, { drawn: input });
  update("details", content);
}

function render() {
  const { view, parameters } = route();

  try {
    const assessment = assessConsole();
    const context = { ...assessment, view, parameters, pageOf, query };

    if (assessment.isKnown && PAGES.has(view)) showDetails(context);
    showFrame(view, assessment);
    if (assessment.isKnown) VIEWS.get(view)?.[1](context);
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

function startVisit() {
  const { view, parameters } = route();
  const subject = link(view, { ...parameters, since: null });
  const tab = PAGES.get(view)?.[0] ?? view;

  visit = { subject, tab, results: new Map(), startedAt: Date.now() };
  update("details");
  render();
}

function onAddressChange() {
  takeToken();

  const { view, parameters } = route();
  if (LISTS.includes(view)) fillForm("key-search", parameters);
  if (view === "audit") fillForm("audit-search", parameters);

  // Keep the rest of a page, and so the scroll position, if only its period changes.
  const isSame = PAGES.has(view) && visit?.subject === link(view, { ...parameters, since: null });
  if (isSame) {
    visit.drawn = null;
    render();
  } else {
    startVisit();
  }
}

function onSubmit(id, keptParameters) {
  document.getElementById(id).addEventListener("submit", (event) => {
    const fields = [...new FormData(event.target)].map(([name, text]) => [name, text || null]);
    const hash = link(route().view, { ...keptParameters(), ...Object.fromEntries(fields) });

    event.preventDefault();
    if (hash === location.hash) startVisit();
    else location.hash = hash;
  });
}

onSubmit("key-search", () => ({ ...route().parameters, offset: null }));
onSubmit("audit-search", () => ({}));
document.getElementById("refresh").addEventListener("click", () => {
  startVisit();
  poll({ refresh: VIEWS.get(route().view)?.[2] ?? "status" });
});
window.addEventListener("hashchange", onAddressChange);
document.addEventListener("visibilitychange", render);

onAddressChange();
pollForever();
setInterval(() => Math.abs(Date.now() - receivedAt) > 2 * POLL_MS && render(), POLL_MS);
