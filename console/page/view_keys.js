// SPDX-License-Identifier: Apache-2.0
//
// The lists of keys, secrets, certificates and identities. The console counts, filters and pages;
// the browser never has more than one page.

import {
  badge, card, columns, count, duration, element, empty, footnote, identityLink, keyLink, link,
  muted, number, omissionNote, pager, sourceNotice, stateBadge, table, time, update,
} from "./dom.js";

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

const labelColumn = (view) =>
  ["Label", (row) => keyLink(row.token, row.object, row.label, view), "text"];

// Each list has the name of one row, and its columns.
const LISTS = {
  keys: ["key", [
    labelColumn("key"),
    ["State", stateCell],
    ["Token", (key) => key.token],
    ["Class", (key) => key.policy_class],
    ["Algorithm", (key) => key.algorithm],
    ["Version", (key) => key.version, "number minor"],
    ["Last use (UTC)", (key) => time(key.last_use)],
    ["Rotation due (UTC)", rotationCell],
  ]],
  secrets: ["secret", [
    labelColumn("secret"),
    ["State", stateCell],
    ["Token", (secret) => secret.token],
    ["Class", (secret) => secret.policy_class],
    ["Version", (secret) => secret.version],
    ["Rotation due (UTC)", rotationCell],
  ]],
  certificates: ["certificate", [
    labelColumn("certificate"),
    ["Status", (row) => stateBadge(row.status)],
    ["Token", (row) => row.token],
    ["Key version", (row) => Number(row.version)],
    ["Expires (UTC)", (row) => time(row.expires)],
    ["Subject", (row) => row.subject, "text wide"],
  ]],
  identities: ["identity", [
    ["Identity", (row) => identityLink(row.label), "text"],
    ["State", stateCell],
    ["Expires (UTC)", (row) => time(row.expires)],
    ["Reason for revocation", (row) => row.reason, "text wide"],
  ]],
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
    const href = link("keys", { ...parameters, [group]: isSelected ? null : value, offset: null });

    return element("li", {}, element("a", { href, "aria-current": isSelected && "true" },
      element("span", {}, nameOf(group, value)),
      muted(number(n)),
      element("progress", { value: n, max: summary.total, "aria-hidden": "true" })));
  };

  return card(GROUPS[group],
    element("ul", { class: "counts" }, entries.map(item)),
    others > 0 && footnote(`${number(others)} in others`));
}

function filterLinks(view, parameters) {
  return Object.keys(GROUPS).filter((group) => group in parameters).map((group) =>
    element("a", {
      class: "badge info",
      href: link(view, { ...parameters, [group]: null, offset: null }),
      title: "Remove this filter",
    }, `${GROUPS[group]}: ${nameOf(group, parameters[group])} ×`));
}

function stateCell(key) {
  return [
    stateBadge(key.state),
    key.erase_at && muted(` erased on ${key.erase_at.slice(0, 10)}`),
  ];
}

export function rotationCell(key) {
  return key.rotation === "due" ? badge("warning", time(key.next_rotation))
    : time(key.next_rotation);
}

function listTable(view, page, parameters) {
  const [noun, columnList] = LISTS[view];

  if (!page) return empty("Loading…");
  if (page.matches === 0) return empty(`No ${noun} matches.`);
  return [table(view, columnList, page.rows), pager(view, parameters, page)];
}

function showRows({ view, sources, parameters, pageOf }) {
  const hasRows = sources[view].data?.total > 0;

  document.getElementById("key-list").hidden = !hasRows;
  update("key-filters", filterLinks(view, parameters));
  update("key-page", hasRows && listTable(view, pageOf(view), parameters));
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

  return `Read ${duration(source.age_ms / 1000)} ago.` +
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
