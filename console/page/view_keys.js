// SPDX-License-Identifier: Apache-2.0
//
// The lists of keys, secrets, certificates and identities, and what expires next. The console
// counts, filters, sorts and pages; the browser never has more than one page of a list.

import { link, linkWith, unsorted } from "./address.js";
import {
  ago, anchor, badge, card, code, columns, count, element, empty, footnote, identityLink, keyLink,
  muted, number, omissionNote, sourceNotice, stateBadge, tabs, time, update,
} from "./dom.js";
import { pagedTable, table } from "./table.js";

const GROUPS = {
  policy_class: "Class",
  state: "State",
  rotation: "Rotation due",
  algorithm: "Algorithm",
  token: "Token",
};

const PERIODS = new Map([
  ["due", "Due now"],
  ["week", "Within 7 days"],
  ["month", "In 8 to 30 days"],
  ["later", "Later"],
  ["", "Not scheduled"],
]);

const EXPIRIES = [["due", "Expired"], ...[...PERIODS].slice(1, -1)];

const labelColumn = (view) =>
  ["Label", (row) => keyLink(row.token, row.object, row.label || row.alias, view), "text"];

// Each list has the name of one row, and its columns for pagedTable.
const LISTS = {
  keys: ["key", {
    label: labelColumn("key"),
    state: ["State", stateCell],
    token: ["Token", (key) => key.token],
    policy_class: ["Class", (key) => key.policy_class],
    algorithm: ["Algorithm", (key) => key.algorithm],
    version: ["Version", (key) => key.version, "number minor"],
    last_use: ["Last use (UTC)", (key) => time(key.last_use)],
    next_rotation: ["Rotation due (UTC)", rotationCell],
  }],
  secrets: ["secret", {
    label: labelColumn("secret"),
    state: ["State", stateCell],
    token: ["Token", (secret) => secret.token],
    policy_class: ["Class", (secret) => secret.policy_class],
    version: ["Version", (secret) => secret.version],
    next_rotation: ["Rotation due (UTC)", rotationCell],
  }],
  certificates: ["certificate", {
    label: labelColumn("certificate"),
    status: ["Status", (row) => stateBadge(row.status)],
    token: ["Token", (row) => row.token],
    version: ["Key version", (row) => [Number(row.version) || "", " ", muted(row.position)]],
    expires: ["Expires (UTC)", (row) => time(row.expires)],
    subject: ["Subject", (row) => row.subject, "text wide"],
  }],
  identities: ["identity", {
    label: ["Identity", (row) => identityLink(row.label), "text"],
    state: ["State", stateCell],
    key: ["Key", (row) => row.key && code(row.key.slice(0, 16)), "minor"],
    expires: ["Expires (UTC)", (row) => time(row.expires)],
    reason: ["Reason for revocation", (row) => row.reason, "text wide"],
  }],
};

function nameOf(group, value) {
  if (group === "rotation") return PERIODS.get(value);
  return value || "None";
}

function countsCard(group, summary, parameters) {
  const periods = [...PERIODS.keys()];
  const entries = Object.entries(summary.counts[group]).sort(([a, m], [b, n]) =>
    (group === "rotation" ? periods.indexOf(a) - periods.indexOf(b) : n - m));
  const others = entries.reduce((rest, [, n]) => rest - n, summary.total);

  const item = ([value, n]) => {
    const isSelected = parameters[group] === value;
    const href = linkWith({ [group]: isSelected ? null : value, offset: null });

    return element("li", {}, element("a", { href, "aria-current": isSelected && "true" },
      element("span", {}, nameOf(group, value)),
      muted(number(n)),
      element("progress", { value: n, max: summary.total, "aria-hidden": "true" })));
  };

  return card(GROUPS[group],
    element("ul", { class: "counts" }, entries.map(item)),
    others > 0 && footnote(`${number(others)} in others`));
}

function filterLinks(parameters) {
  return Object.keys(GROUPS).filter((group) => group in parameters).map((group) =>
    element("a", {
      class: "badge info",
      href: linkWith({ [group]: null, offset: null }),
      title: "Remove this filter",
    }, `${GROUPS[group]}: ${nameOf(group, parameters[group])} ×`));
}

/** Links to the list's rows of each period. */
function expiryTabs(view, { counts, total }, parameters) {
  const tab = (expiry, text, n) => [
    `${text} (${number(n)})`,
    link(view, { ...parameters, expiry, offset: null }),
    (parameters.expiry ?? null) === expiry,
  ];

  return tabs([
    tab(null, "All", total),
    ...EXPIRIES.map(([expiry, text]) => tab(expiry, text, counts.expiry[expiry] ?? 0)),
  ]);
}

/** Details follow the state after commas: "suspended, may process, to be erased at TIME". */
function stateCell({ state, full_state: full = state }) {
  const details = full.split(", ").filter((part) => !state.split(", ").includes(part));

  return [stateBadge(state), details.map((part) => muted(` ${part}`))];
}

export function rotationCell(key) {
  return key.rotation === "due" ? badge("warning", time(key.next_rotation))
    : time(key.next_rotation);
}

/** The list has only current versions, so the cluster is asked for any other name of a key. */
function namedKeys(query, search) {
  const result = query("named", { label: search });
  const objects = result.data?.keys ?? [];
  const isPublic = (key) => key.class === "public";
  const pairOf = (key) => `${key.token} ${key.fingerprint}`;
  const pairs = new Set(objects.filter((key) => key.class === "private").map(pairOf));
  const keys = objects.filter((key) => !isPublic(key) || !pairs.has(pairOf(key)));
  const { label: [heading, cell, kind], ...others } = LISTS.keys[1];
  const label = [heading, (key) => [cell(key), isPublic(key) && muted(" public key")], kind];

  if (keys.length > 0) return table("Keys with this name", [label, ...Object.values(others)], keys);
  return result.state === "missing" ? empty("No key matches.")
    : sourceNotice(result, "the other names of keys");
}

function listTable({ view, sources, parameters, pageOf, query }) {
  const [noun, columnsByField] = LISTS[view];
  const { search, ...filters } = unsorted(parameters);
  const page = pageOf(view, parameters);

  if (!page) return empty("Loading…");
  if (page.matches > 0) return pagedTable(view, columnsByField, page);
  if (view === "keys" && search && Object.keys(filters).length === 0) {
    return namedKeys(query, search);
  }

  const { state, data: { kept, total } } = sources[view];
  return empty(`No ${noun} ${state === "ok" && kept === total ? "" : "that was read "}matches.`);
}

function showRows(context) {
  const { view, sources: { [view]: { data } }, parameters } = context;
  const hasRows = data?.total > 0;

  document.getElementById("key-list").hidden = !hasRows;
  update("key-filters", filterLinks(parameters),
    hasRows && LISTS[view][1].expires && expiryTabs(view, data, parameters));
  update("key-page", hasRows && listTable(context),
    view === "keys" && footnote("The last use may be later than this list knows. A key's page " +
      "asks all servers."));
}

function tokenTable(source) {
  const pin = (state) => (state === "locked" ? badge("critical", state) : state);

  if (!source.data) return null;
  if (source.data.tokens.length === 0) {
    return empty("There are no tokens. An officer creates one with `keymoot token create`.");
  }

  return [
    table("Tokens", [
      ["Label", (token) => token.label, "text"],
      ["Owner", (token) => identityLink(token.owner)],
      ["Objects", (token) => number(token.objects), "number"],
      ["User PIN", (token) => pin(token.user_pin)],
      ["SO PIN", (token) => pin(token.so_pin)],
      ["Consistency", (token) => token.consistency],
    ], source.data.tokens),
    omissionNote(source, "tokens", "token list"),
  ];
}

/** Says when the keys were read, and whether the console could keep them all. */
export function scanNote(source) {
  const { total, kept } = source.data;

  return `Read ${ago(source.age_ms)}.` +
    (kept < total ? ` Only ${number(kept)} of them can be listed here.` : "");
}

export function showList(context) {
  const { view, sources: { [view]: source } } = context;

  update("key-summary", sourceNotice(source, `the ${view}`),
    source.state === "ok" && source.data.total === 0 &&
      element("section", { class: "card" }, empty(`There are no ${view}.`)));
  showRows(context);
  update("tokens", source.data?.total > 0 && footnote(scanNote(source)));
}

function expiringName({ kind, name }) {
  if (kind === "identity") return identityLink(name);
  return kind === "certificate" ? anchor(link("certificates", { search: name }), name) : name;
}

export function showExpiry({ sources: { expiring: source } }) {
  update("expiry", card("Certificates, identities, servers and CAs",
    sourceNotice(source, "all that expires"),
    source.data && [
      table("Expiry", [
        ["Expires (UTC)", (row) => time(row.expires)],
        ["Status", (row) => stateBadge(row.status)],
        ["Kind", (row) => row.kind],
        ["Token", (row) => row.token],
        ["Name", expiringName, "text"],
        ["Detail", (row) => row.detail, "text wide"],
      ], source.data.expiring),
      omissionNote(source, "expiring", "certificate list --expiring"),
      source.data.not_covered.map((gap) => footnote(`Not covered: ${gap}.`)),
    ]));
}

export function showKeys(context) {
  const { sources: { keys, tokens }, parameters } = context;
  const summary = keys.data;
  const hasKeys = summary?.total > 0;

  update("key-summary",
    sourceNotice(keys, hasKeys && keys.state !== "ok" ? "all keys" : "the keys"),
    keys.state === "ok" && !hasKeys &&
      card("Keys", empty("There are no keys. Create one with `keymoot key create`.")),
    hasKeys && [
      element("h2", {}, count(summary.total, "key"),
        muted(`Public keys are not counted. ${scanNote(keys)}`)),
      columns("narrow", Object.keys(GROUPS).map((group) => countsCard(group, summary, parameters))),
    ]);

  showRows(context);
  update("tokens", card("Tokens", sourceNotice(tokens, "the tokens"), tokenTable(tokens)));
}
