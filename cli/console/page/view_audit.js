// SPDX-License-Identifier: Apache-2.0
//
// The view Audit. A compromised server can write any record, so no member is trusted to exist or to
// have its usual type.

import {
  badge, card, count, duration, element, empty, footnote, muted, notice, number, omissionNote,
  sentence, sourceNotice, table, time, update,
} from "./dom.js";

const FAILURES = new Set(["changed", "missing", "misplaced", "damaged"]);

let shownResult = null;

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
  const note = `checked ${duration(ageMs / 1000)} ago`;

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

/** A record has one character for each byte of UTF-8. */
function decode(value) {
  if (typeof value !== "string") return "";
  return new TextDecoder().decode(Uint8Array.from(value, (character) => character.charCodeAt(0)));
}

function outcomeCell(record) {
  if (record.denied) return badge("critical", "denied");
  if (!record.outcome) return null;
  if (record.outcome !== "answer") return badge("neutral", decode(record.outcome));
  return record.rv ? badge("warning", "failed") : badge("good", "ok");
}

function timeCell(record) {
  const date = new Date(typeof record.time_ms === "number" ? record.time_ms : NaN);

  return time(date.toJSON());
}

function detailsCell(record) {
  const objects = Array.isArray(record.objects) ? record.objects : [];
  const names = [record.token_label, objects[0]?.label ?? objects[0]?.id].map(decode);
  const text = [
    names.filter(Boolean).join(" / "),
    decode(record.reason),
    Number.isInteger(record.count) && `${number(record.count)} times`,
  ].filter(Boolean);
  const lines = JSON.stringify(record, null, 2).split("\n");

  return element("details", {},
    element("summary", {}, text.length ? text.map((part, i) => [i > 0 && " · ", part]) : "Record"),
    element("pre", {}, lines.map((line) => [decode(line), element("br", {})])));
}

function recordTable(result) {
  if (!result) return empty("Searching…");

  const { state, message, data } = result;
  const records = data?.records ?? [];

  if (state !== "ok" && records.length === 0) return sourceNotice(result, "the records");
  if (records.length === 0) return empty("No record matches.");

  return [
    state !== "ok" && notice("warning", "Records may be missing.",
      `${sentence(message)} If the search took too long, choose a shorter period.`),
    state === "ok" && message && notice("neutral", "Note:", sentence(message)),
    table("Audit records", [
      ["Time (UTC)", timeCell],
      ["Record", (record) => muted(JSON.stringify([record.server, record.seq]).slice(1, -1)
        .replace(",", ":"))],
      ["Identity", (record) => decode(record.identity).replace(/^spiffe:\/\/[^/]*\//, "")
        + (record.on_behalf_of ? ` for ${decode(record.on_behalf_of)}` : "")],
      ["Operation", (record) => decode(record.op)],
      ["Outcome", outcomeCell],
      ["Details", detailsCell, "text"],
    ], records),
    footnote(data.matches > records.length
      ? `The newest ${records.length} of ${number(data.matches)} matches. Use Until for older ones.`
      : `${count(records.length, "record")}, newest first.`),
  ];
}

export function showAudit({ sources: { verification }, searchAudit }) {
  const isRefused = verification.state === "refused";

  update("verification", verification.data ? verificationCard(verification)
    : sourceNotice(verification, "the audit log"));

  document.getElementById("audit-list").hidden = isRefused;
  if (isRefused) return;

  // The table is too large to build again for each poll.
  const result = searchAudit();
  if (!result || result !== shownResult) update("audit-records", recordTable(result));
  shownResult = result;
}
