// SPDX-License-Identifier: Apache-2.0
//
// The view Audit. A compromised server can write any record, so no member is trusted to exist or to
// have its usual type.

import { unsorted } from "./address.js";
import {
  ago, badge, card, count, duration, element, empty, footnote, identityLink, keyLink, muted, notice,
  number, omissionNote, sentence, sourceNotice, time, update,
} from "./dom.js";
import { table } from "./table.js";

const FAILURES = new Set(["changed", "missing", "misplaced", "damaged"]);

let shown = {}; // {result, hash}

/** Returns the sentences with which `keymoot audit verify` qualifies its result. */
function caveats({ shortened_logs: shortened, uncovered_records: uncovered }) {
  return [
    shortened > 0 &&
      `The older records of ${count(shortened, "log")} are absent and were not verified.`,
    uncovered > 0 &&
      `${count(uncovered, "record is", "records are")} not covered by a checkpoint and may be ` +
      "forged.",
  ].filter(Boolean);
}

/** Returns {value, note, tone} for the result of `keymoot audit verify`. */
export function verificationState({ state, data, age_ms: ageMs }) {
  const note = `checked ${ago(ageMs)}`;

  if (state === "pending") return { value: "–", note: "verifying…" };
  if (state === "refused") return { value: "–", note: "not permitted" };
  if (!data) return { value: "Not verified", note, tone: "warning" };
  if (!data.passed) return { value: "Failed", note, tone: "critical" };
  if (!data.complete || data.uncovered_records > 0) {
    return { value: "Partly verified", note, tone: "warning" };
  }

  // Every log loses its oldest records when their retention ends.
  if (data.shortened_logs > 0) {
    return { value: "Partly verified", note: `older records absent; ${note}`, tone: "neutral" };
  }
  return { value: "Verified", note, tone: "good" };
}

function verificationCard(source) {
  const { value, note, tone } = verificationState(source);
  const { passed, complete, findings } = source.data;
  const result = (finding) =>
    badge(FAILURES.has(finding.result) ? "critical" : "neutral", finding.result);

  let text = "The hash chains of all logs and their copies agree with the committed heads.";
  if (!complete) text = "Some servers could not be checked. The other logs and copies agree.";
  if (!passed) text = "Records were changed, removed or damaged. Treat this as an incident.";

  return card(["Verification", muted(note)],
    notice(tone, `${value}.`, [text, ...caveats(source.data)].join(" ")),
    element("details", { open: !passed && "" },
      element("summary", {}, "Results for each log and copy"),
      table("Results of the verification", [
        ["Log of server", (finding) => finding.server],
        ["Source", (finding) => finding.source],
        ["Records", ({ first, last }) => first && `${number(first)}–${number(last)}`],
        ["Result", result],
        ["Details", (finding) => finding.details, "text"],
      ], findings),
      omissionNote(source, "findings", "audit verify")),
    footnote("This does not detect someone who controls all servers. For that, run " +
      "`keymoot audit verify --checkpoints`."));
}

const textOf = (value) => (typeof value === "string" ? value : "");

function outcomeCell(record) {
  if (record.denied) return badge("critical", "denied");
  if (!record.outcome) return null;
  if (record.outcome !== "answer") return badge("neutral", textOf(record.outcome));
  if (record.rv) return badge("warning", "failed");
  return record.would_deny ? badge("info", "ok, would be denied") : badge("good", "ok");
}

const timeOf = (ms) => time(new Date(typeof ms === "number" ? ms : NaN).toJSON());

function repeatCell({ record, count: n, first_ms: firstMs }) {
  return n > 1 && [
    badge("info", `${number(n)} times`),
    record.time_ms > firstMs &&
      muted(` in ${duration(Math.ceil((record.time_ms - firstMs) / 1000))}`),
  ];
}

function identityCell({ record }) {
  const name = textOf(record.identity).replace(/^spiffe:\/\/[^/]*\//, "");
  const gateway = textOf(record.gateway);

  return name && [identityLink(name), gateway && [" via ", identityLink(gateway)]];
}

function objectCell({ record }) {
  const objects = Array.isArray(record.objects) ? record.objects : [];
  const token = textOf(record.token_label);

  // Name a pair, or the versions of a key, once.
  const byName = new Map(objects.map((each) => [textOf(each?.label ?? each?.id), each]));
  const links = [...byName].slice(0, 2).map(
    ([name, object], i) => [i > 0 && ", ", keyLink(token, textOf(object?.id), name)]);

  // The target of other operations is not an identity.
  const target = /^(identity|kmip)\./.test(textOf(record.op)) && textOf(record.args?.target);

  if (target) return identityLink(target);
  if (links.length === 0) return token && muted(token);
  return [token && muted(`${token} / `), links, byName.size > 2 && ` and ${byName.size - 2} more`];
}

function detailsCell({ record }) {
  const lines = JSON.stringify(record, null, 2).split("\n");

  return element("details", {},
    element("summary", {}, textOf(record.reason) || muted("Record")),
    element("pre", {}, lines.map((line) => [line, element("br", {})])));
}

/** Missing records must never look as if nothing happened. */
export function incompleteNotice({ state, message }) {
  if (state === "ok") return message && notice("neutral", "Note:", sentence(message));

  return notice("warning", "Records may be missing.",
    `${sentence(message)} If the search took too long, choose a shorter period.`);
}

/** Leaves out the proposal of each change whose success is listed too. */
function withoutProposals(groups) {
  const changeOf = ({ record: { server, identity, op, session, number: n, request, objects } }) =>
    JSON.stringify([server, identity, op, session, n, request, objects?.[0]?.id]);
  const completed = new Set(
    groups.filter(({ record }) => record.outcome === "answer" && !record.rv).map(changeOf));

  return groups.filter(
    (group) => group.record.outcome !== "proposed" || !completed.has(changeOf(group)));
}

/** Shows the result of the query "audit" or "tail". */
export function recordTable(result) {
  const { state, data } = result;
  const groups = withoutProposals(data?.groups ?? []);

  if (state !== "ok" && groups.length === 0) return sourceNotice(result, "the records");
  if (groups.length === 0) {
    const text = result.message ? "No record that was read matches." : "No record matches.";

    return [incompleteNotice(result), empty(text)];
  }

  return [
    incompleteNotice(result),
    table("Audit records", [
      ["Last time (UTC)", ({ record }) => timeOf(record.time_ms)],
      ["Identity", identityCell, "text"],
      ["Operation", ({ record }) => textOf(record.op)],
      ["Object", objectCell, "text"],
      ["Outcome", ({ record }) => outcomeCell(record)],
      ["Repeated", repeatCell],
      ["Details", detailsCell, "text wide"],
    ], groups),
    footnote([
      `Read ${count(data.matches, "record")}. Repeated ones share a row.`,
      data.has_more && `These are the newest ${groups.length} rows; use Until in Audit for others.`,
      data.has_overflowed && "Too many records differ, so a row may lack its older repetitions.",
    ].filter(Boolean).join(" ")),
  ];
}

export function showAudit({ sources: { verification }, parameters, query }) {
  const isRefused = verification.state === "refused";

  update("verification", verification.data ? verificationCard(verification)
    : sourceNotice(verification, "the audit log"));

  document.getElementById("audit-list").hidden = isRefused;
  if (isRefused) return;

  const search = unsorted(parameters);
  const { outcome, ...filter } = search;
  const name = Object.keys(search).length > 0 ? "audit" : "tail";
  const result = query(name, outcome ? { ...filter, [outcome]: 1 } : filter);

  // The table is too large to build again for each poll.
  if (result === shown.result && location.hash === shown.hash) return;

  update("audit-records", recordTable(result));
  shown = { result, hash: location.hash };
}
