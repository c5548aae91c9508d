// SPDX-License-Identifier: Apache-2.0
//
// The views Policy, Approvals and Alerts.

import {
  badge, card, code, count, element, empty, footnote, link, muted, number, omissionNote, pager,
  sourceNotice, table, time, update,
} from "./dom.js";
import { rotationCell, scanNote } from "./view_keys.js";

const POLICY_TONES = new Map([["in force", "good"], ["report-only", "info"]]);

function versionTable(policies) {
  return table("Versions of the policy", [
    ["Version", (policy) => policy.version?.toString()],
    ["State", (policy) => badge(POLICY_TONES.get(policy.state) ?? "neutral", policy.state)],
    ["Applied (UTC)", (policy) => time(policy.applied)],
    ["By", (policy) => policy.author],
    ["SHA-256", (policy) => policy.sha256 && code(policy.sha256.slice(0, 12))],
    ["Comment", (policy) => policy.comment, "text"],
  ], [...policies].reverse());
}

function violationTable(page, parameters) {
  if (!page) return empty("Loading…");

  return [
    table("Violations", [
      ["Label", (key) => key.label, "text"],
      ["Token", (key) => key.token],
      ["Class", (key) => key.policy_class],
      ["Algorithm", (key) => key.algorithm],
      ["Rotation due (UTC)", rotationCell],
      ["Reason", (key) => key.reason, "text"],
    ], page.rows),
    pager("policy", parameters, page),
  ];
}

export function showPolicy({ sources: { policy, violations }, parameters, pageOf }) {
  const n = violations.data?.total;

  update("policy",
    card(["Violations", n > 0 && muted(`${count(n, "key")}. ${scanNote(violations)}`)],
      sourceNotice(violations, "the policy violations"),
      n > 0 && violationTable(pageOf("violations"), parameters),
      n === 0 && violations.state === "ok" && empty("No key violates the policy.")),
    card("Versions",
      sourceNotice(policy, "the policy"),
      policy.data && versionTable(policy.data.policies),
      footnote("`keymoot policy show` prints the policy in force.")));
}

export function showApprovals({ sources: { approvals } }) {
  const rows = approvals.data?.approvals;
  const state = ({ votes_missing: n }) =>
    (n > 0 ? badge("info", `${count(n, "vote")} missing`) : badge("good", "approved"));

  update("approvals", card("Pending changes",
    sourceNotice(approvals, "the approvals"),
    rows?.length === 0 && empty("No approval is pending."),
    rows?.length > 0 && [
      table("Approvals", [
        ["Id", (approval) => code(approval.id)],
        ["Change", (approval) => approval.change, "text"],
        ["State", state],
        ["Requester", (approval) => approval.requester],
        ["Requested (UTC)", (approval) => time(approval.requested)],
        ["Expires (UTC)", (approval) => time(approval.expires)],
      ], rows),
      omissionNote(approvals, "approvals", "approval list"),
      footnote("`keymoot approval show ID` shows exactly what a change would do, and " +
        "`keymoot approval approve ID` votes for it. The requester then repeats the change."),
    ]));
}

export function showAlerts({ sources: { alerts } }) {
  const rows = alerts.data?.alerts;
  const identityCell = ({ identity, first, blocked }) => [
    element("a", { href: link("audit", { identity, since: first }) }, identity),
    blocked && [" ", badge("critical", "blocked")],
  ];

  update("alerts", card("Open alerts",
    sourceNotice(alerts, "the alerts"),
    rows?.length === 0 && empty("No alert is open. The policy's `alerts` section has the rules."),
    rows?.length > 0 && [
      table("Alerts", [
        ["Id", (alert) => alert.id],
        ["Rule", (alert) => alert.rule],
        ["Kind", (alert) => alert.kind],
        ["Identity", identityCell],
        ["Events", (alert) => number(alert.count), "number"],
        ["Last event (UTC)", (alert) => time(alert.last)],
        ["Source", (alert) => alert.source],
        ["Token", (alert) => alert.token],
        ["Key", (alert) => alert.key_label, "text"],
      ], rows),
      omissionNote(alerts, "alerts", "alerts"),
      footnote("An identity links to its audit records. An officer closes an alert with " +
        "`keymoot alerts clear ID`, which also ends its block."),
    ]));
}
