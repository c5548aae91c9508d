// SPDX-License-Identifier: Apache-2.0
//
// Who used an object, or what an identity used, in a period: the cards from the audit log that end
// the pages of keys, secrets, certificates and identities.

import { linkWith } from "./address.js";
import {
  badge, card, empty, footnote, identityLink, keyLink, muted, notice, number, omissionNote,
  sentence, sourceNotice, tabs, time,
} from "./dom.js";
import { table } from "./table.js";
import { incompleteNotice, recordTable } from "./view_audit.js";

const PERIODS = [["1h", "1 hour"], ["24h", "24 hours"], ["7d", "7 days"], ["30d", "30 days"]];
const ROWS_MAX = 200;

// Creating an object is no use of it. Recent activity lists these.
const CREATIONS = new Set(["key.generate", "key.generate-pair", "object.create", "secret.create"]);

// Each has a title, the first columns, and what distinguishes its rows.
export const BY_IDENTITY = [
  "Users", [["Identity", (row) => identityLink(row.identity)]], (row) => row.identity,
];
export const BY_OBJECT = [
  "Keys and secrets used",
  [
    ["Label", (row) => (row.key_id ? keyLink(row.token, row.key_id, row.key) : muted("no key")),
      "text"],
    ["Token", (row) => row.key_id && row.token],
  ],
  (row) => row.key_id,
];

// A change whose result was not recorded is only proposed.
const requestsIn = (row) =>
  (CREATIONS.has(row.operation) ? row.denied + row.failed : row.count || row.proposed);

/** Joins the rows of `audit search --summary`, which has one for each operation and address. */
function usageTable(result, [title, firstColumns, keyOf]) {
  if (!result.data) return sourceNotice(result, "the audit log");

  const { matches, coverage_gaps: gaps } = result.data;
  const groups = Map.groupBy(
    matches.filter(requestsIn).sort((a, b) => `${b.last}`.localeCompare(a.last)), keyOf);
  const joined = [...groups.values()].slice(0, ROWS_MAX).map((rows) => ({ ...rows[0], rows }));

  const sum = ({ rows }, valueOf) => rows.reduce((n, row) => n + valueOf(row), 0);
  const distinct = ({ rows }, name) =>
    [...new Set(rows.map((row) => row[name]))].filter(Boolean).join(", ");
  const flagged = (tone, n) => n > 0 && badge(tone, number(n));
  const isComplete = result.state === "ok" && gaps.length === 0;

  return [
    gaps.length > 0 && notice("warning", "The log does not cover this period.",
      gaps.map(sentence).join(" ")),
    (result.state !== "ok" || gaps.length === 0) && incompleteNotice(result),
    groups.size === 0 && empty(isComplete ? "No use is recorded for this period."
      : "The records that exist show no use."),
    groups.size > 0 && table(title, [
      ...firstColumns,
      ["Operations", (group) => distinct(group, "operation"), "text"],
      ["From", (group) => distinct(group, "address"), "text"],
      ["Requests", (group) => number(sum(group, requestsIn)), "number"],
      ["Denied", (group) => flagged("critical", sum(group, (row) => row.denied)), "number"],
      ["Failed", (group) => flagged("warning", sum(group, (row) => row.failed)), "number"],
      ["Last (UTC)", (group) => time(group.last)],
    ], joined),
    groups.size > ROWS_MAX && footnote(`The latest ${ROWS_MAX} of ${number(groups.size)}.`),
    omissionNote(result, "matches", "audit search --summary"),
  ];
}

/**
 * `filter` has options of `keymoot audit search`, and `grouping` is BY_IDENTITY or BY_OBJECT.
 * Returns `whenMissing()` if the search does not know a name in the filter.
 */
export function activity({ parameters, query, sources }, filter, grouping, whenMissing) {
  const since = parameters.since ?? "24h";
  const summary = query("summary", { ...filter, since });
  const isUsual = PERIODS.some(([value]) => value === since);
  const periods = tabs((isUsual ? PERIODS : [[since, `since ${time(since)}`], ...PERIODS]).map(
    ([value, text]) => [text, linkWith({ since: value }), value === since]));
  const title = filter.version ? `${grouping[0]} of version ${filter.version}` : grouping[0];

  if (summary.state === "missing" && whenMissing) return whenMissing();
  if (["refused", "missing"].includes(summary.state)) return sourceNotice(summary, "the audit log");
  return [
    sources.status.data.servers.map(({ name, up }) => !up && notice("neutral",
      `The last records of server ${name} may be missing.`, "It is down, so a copy is read.")),
    card([title, periods], usageTable(summary, grouping)),
    card("Recent activity", recordTable(query("audit", { ...filter, since }))),
  ];
}
