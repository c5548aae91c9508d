// SPDX-License-Identifier: Apache-2.0
//
// Polls the console, and shows the view that the address names: #VIEW?PARAMETERS. A timer also
// draws the page, so that its data goes out of date even if a request hangs.

import { link, parse, unsorted } from "./address.js";
import {
  ago, anchor, badge, duration, element, muted, notice, number, prose, sentence, total, update,
  visible,
} from "./dom.js";
import { assess } from "./problems.js";
import { accessToken, openInNewTab, takePastedToken, takeTokenFromAddress } from "./token.js";
import { record } from "./traffic.js";
import { showAudit } from "./view_audit.js";
import { certificatePage, identityPage, keyPage } from "./view_details.js";
import {
  approvalPage, policyPage, showAlerts, showApprovals, showPolicy,
} from "./view_governance.js";
import { showExpiry, showKeys, showList } from "./view_keys.js";
import { showCluster, showOverview } from "./view_overview.js";

const POLL_MS = 1000;
const SILENCE_MS = 8000; // without a reply, the console counts as unreachable
const OVERDUE_MS = 15000; // a source whose next result is this late is stale
const SCAN_OVERDUE_MS = 120000;
const OLD_MS = 60000; // a view whose data is this old has a notice
const QUERY_MS = 60000;
const RETRY_MS = 5000; // of a failed query; it doubles each time
const LISTS = ["keys", "secrets", "certificates", "identities"];
const SCANS = new Set([...LISTS, "expiring", "violations", "verification"]);
const AUDIT_QUERIES = new Set(["audit", "tail", "summary"]);
const SYMBOLS = { good: "✓", warning: "!", critical: "!", neutral: "?" };

// A view's age is that of its oldest source or query. The console reads a view's sources more often
// while it is shown. "Check again" reads them at once, or else those in `refresh`.
const VIEWS = new Map(Object.entries({
  overview: { title: "Overview", show: showOverview, sources: ["status"], refresh: ["all"] },
  cluster: { title: "Cluster", show: showCluster, sources: ["status"] },
  keys: { title: "Keys", show: showKeys, sources: ["keys", "tokens"] },
  secrets: { title: "Secrets", show: showList, sources: ["secrets"] },
  certificates: { title: "Certificates", show: showList, sources: ["certificates"] },
  identities: { title: "Identities", show: showList, sources: ["identities"] },
  expiry: { title: "Expiry", show: showExpiry, sources: ["expiring"] },
  policy: {
    title: "Policy",
    show: showPolicy,
    sources: ["policy", "violations"],
    counter: ({ violations }) => violations.data?.total,
  },
  approvals: {
    title: "Approvals",
    show: showApprovals,
    sources: ["approvals"],
    counter: ({ approvals }) => total(approvals, "approvals"),
  },
  alerts: {
    title: "Alerts",
    show: showAlerts,
    sources: ["alerts"],
    counter: ({ status }) => status.data.open_alerts,
  },
  audit: { title: "Audit", show: showAudit, sources: [], refresh: ["verification"] },
}));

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
const pages = new Map(); // of each list: {key, value}
let hasHistory = false;
let visit = null; // of the current address: {hash, tab, title, results, drawn}
const running = new Set(); // "audit" and "other": the console runs one query of each at a time

// --- requests ---

async function get(name, parameters, timeoutMs) {
  if (!accessToken()) throw Object.assign(new Error("there is no token"), { status: 401 });

  const response = await fetch(`/api/${name}?${new URLSearchParams(parameters)}`, {
    headers: { Authorization: `Bearer ${accessToken()}` },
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

function shownSources() {
  // A certificate's page needs the list for its versions.
  const view = visit.tab === "certificates" ? visit.tab : route().view;

  return VIEWS.get(view)?.sources ?? [];
}

async function poll(parameters = {}) {
  const sentAt = Date.now();

  try {
    if (!hasHistory) await loadHistory();

    state = await get("state", { ...parameters, shown: shownSources() }, SILENCE_MS);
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
function pageOf(name, parameters) {
  const key = JSON.stringify([parameters, state.sources[name].finished_ms]);
  const old = pages.get(name);
  if (old?.key === key) return old.value;

  // Rows that are being read again stay, but not those of another search.
  const search = link(name, { ...unsorted(parameters), offset: null });
  const request = { key, search, value: old?.search === search ? old.value : null };

  pages.set(name, request);
  get(name, parameters, SILENCE_MS).then((value) => {
    request.value = value;
    render();
  }, () => (request.key = null));
  return request.value;
}

/** Returns the result of a query, which is pending at first. Draws the page when it arrives. */
function query(name, parameters) {
  const key = link(name, parameters);
  const kind = AUDIT_QUERIES.has(name) ? "audit" : "other";
  const { results } = visit;
  const old = results.get(key);
  const sentAt = Date.now();

  const keep = (result) => {
    results.set(key, Object.assign(result, { kind, sentAt }));
    if (result.state !== "failed" && result.state !== "unreachable") return;

    result.pauseMs = old?.pauseMs ? 2 * old.pauseMs : RETRY_MS;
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

function route(hash) {
  const { view, parameters } = parse(hash);

  return { view: VIEWS.has(view) || PAGES.has(view) ? view : "overview", parameters };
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
      "Paste the address that `keymoot console` printed. It changes with each start.");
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

/** Returns the age of the oldest data in the view, or -Infinity if it has none yet. */
function ageOfView(sources) {
  return Math.max(
    ...shownSources().map((name) => sources[name]).filter(({ state }) => state !== "pending")
      .map((source) => source.age_ms),
    ...[...visit.results.values()].map(({ sentAt }) => Date.now() - sentAt));
}

function showAge(sources) {
  const { lease_valid: hasLease, reported_by: id, servers } = sources.status.data;
  const reporter = servers.find((server) => server.id === id)?.name ?? id;
  const ageMs = ageOfView(sources);

  update("updated", ageMs === -Infinity ? "Checking…" : `Updated ${ago(ageMs)}`);
  update("staleness",
    !hasLease && notice("warning", "This may be out of date.",
      `Server ${reporter} has no lease, so it may not know the latest changes.`),
    ageMs > OLD_MS && notice("neutral", `Some of this view is ${duration(ageMs / 1000)} old.`,
      "Choose “Check again” to read it again."));
}

/** Tells the entries of the browser's history apart. */
function titleOf({ view, parameters }) {
  const { title } = VIEWS.get(visit.tab);
  const isChoice = ([name]) => VIEWS.has(view) || name === "since" || name === "version";
  const choices = Object.entries(parameters).filter(isChoice).map((each) => each.join(" "));

  return [visit.title, title, choices.join(", "), state?.cluster ?? "console", "keymoot"]
    .filter(Boolean).join(" · ");
}

function showFrame(view, { sources, isKnown, verdict }) {
  update("navigation", [...VIEWS].map(([name, { title, counter }]) => {
    const n = isKnown && counter?.(sources);

    return element("a", { href: `#${name}`, "aria-current": name === visit.tab && "page" },
      title, n > 0 && badge("neutral", number(n)));
  }));

  const isBad = verdict.tone === "critical" || verdict.tone === "warning";
  const { title } = VIEWS.get(visit.tab);

  update("title", VIEWS.has(view) ? title
    : [anchor(`#${visit.tab}`, title), muted(" / "), visit.title]);
  update("cluster-name", state?.cluster);
  update("identity", state && [state.identity, " ", badge("neutral", "read-only")]);
  document.title = visible(`${isBad ? "(!) " : ""}${titleOf(route())}`);
  document.getElementById("token-form").hidden = failure?.status !== 401;

  if (isKnown) showAge(sources);
  else update("updated");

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
  const input = JSON.stringify(
    [alerts.state, alerts.data, certificates.state, policy.data, contacts]);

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
    if (assessment.isKnown) VIEWS.get(view)?.show(context);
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
  const { view } = route();
  const tab = PAGES.get(view)?.[0] ?? view;

  visit = { hash: location.hash, tab, results: new Map() };
  update("details");
  render();
}

/** Returns the address without its orders, and without what is null in `omitted`. */
function reduced(hash, omitted = {}) {
  const { view, parameters } = route(hash);

  return link(view, { ...unsorted(parameters), ...omitted });
}

const subjectOf = (hash) => reduced(hash, { since: null, version: null });

/** Reads everything again. The properties stay until then, and so does the scroll position. */
function repeatQueries() {
  visit.results = new Map([...visit.results].filter(([, { kind }]) => kind !== "audit").map(
    ([key, result]) => [key, { ...result, isDue: true }]));
}

function onAddressChange() {
  takeTokenFromAddress(visit?.hash || "#overview");

  const { view, parameters } = route();
  if (LISTS.includes(view)) fillForm("key-search", parameters);
  if (view === "audit") fillForm("audit-search", parameters);

  const isSameSearch = visit && reduced(visit.hash) === reduced(location.hash);
  const isSamePage = visit && !VIEWS.has(view) &&
    subjectOf(visit.hash) === subjectOf(location.hash);
  if (!isSameSearch && !isSamePage) return startVisit();

  if (!isSameSearch) repeatQueries();
  Object.assign(visit, { hash: location.hash, drawn: null });
  render();
}

/** Shows the start of what a link leads to. The browser restores the position for Back. */
function scrollForLink(event) {
  const anchor = event.target.closest("a[href^='#']");
  if (!anchor || event.defaultPrevented) return;

  const { view } = route(anchor.hash);
  const isOtherPage = !VIEWS.has(view) && subjectOf(anchor.hash) !== subjectOf(location.hash);
  const list = anchor.closest(".card:has(.pager)");

  // After the browser has recorded the position, and scrolled to any element with the view's name.
  if (anchor.closest(".pager")) setTimeout(() => list.scrollIntoView());
  else if (view !== route().view || isOtherPage) setTimeout(() => scrollTo(0, 0));
}

function onSubmit(id, keptParameters) {
  document.getElementById(id).addEventListener("submit", (event) => {
    const fields = [...new FormData(event.target)].map(
      ([name, text]) => [name, text.trim() || null]);
    const hash = link(route().view, { ...keptParameters(), ...Object.fromEntries(fields) });

    event.preventDefault();
    if (hash === location.hash) startVisit();
    else location.hash = hash;
  });
}

onSubmit("key-search", () => ({ ...route().parameters, offset: null }));
onSubmit("audit-search", () => ({}));
document.getElementById("refresh").addEventListener("click", () => {
  const refresh = VIEWS.get(route().view)?.refresh ?? ["status", ...shownSources()];

  startVisit();
  poll({ refresh });
});
document.getElementById("token-form").addEventListener("submit", (event) => {
  const field = event.target.elements.text;

  event.preventDefault();
  if (takePastedToken(field.value)) {
    event.target.reset();
    poll();
  } else {
    field.setCustomValidity("The printed address ends with #token= and hexadecimal digits.");
    field.reportValidity();
    field.addEventListener("input", () => field.setCustomValidity(""), { once: true });
  }
});
document.addEventListener("click", openInNewTab);
document.addEventListener("auxclick", openInNewTab);
document.addEventListener("click", scrollForLink);
window.addEventListener("hashchange", onAddressChange);
document.addEventListener("visibilitychange", render);

onAddressChange();
pollForever();
setInterval(() => Math.abs(Date.now() - receivedAt) > 2 * POLL_MS && render(), POLL_MS);
