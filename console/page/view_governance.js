// SPDX-License-Identifier: Apache-2.0
//
// The views Policy, Approvals and Alerts.

import { link } from "./address.js";
import { diff, listing } from "./diff.js";
import {
  anchor, badge, card, code, count, element, empty, facts, footnote, identityLink, keyLink, muted,
  notice, number, omissionNote, sourceNotice, stateBadge, tabs, time, update,
} from "./dom.js";
import { pagedTable, table } from "./table.js";
import { rotationCell, scanNote } from "./view_keys.js";

// The policy in report-only mode has no number.
const idOf = ({ version }) => String(version ?? "report-only");
const titleOf = ({ version }) => (version === null ? "Report-only" : `Version ${version}`);

function versionTable(policies) {
  return table("Versions of the policy", [
    ["Version", (policy) => anchor(link("policy", { version: idOf(policy) }), titleOf(policy))],
    ["State", (policy) => stateBadge(policy.state)],
    ["Applied (UTC)", (policy) => time(policy.applied)],
    ["By", (policy) => identityLink(policy.author)],
    ["SHA-256", (policy) => policy.sha256 && code(policy.sha256.slice(0, 12))],
    ["Comment", (policy) => policy.comment, "text"],
  ], [...policies].reverse());
}

function violationTable(page) {
  if (!page) return empty("Loading…");

  return pagedTable("Violations", {
    label: ["Label", (key) => keyLink(key.token, key.object, key.label), "text"],
    token: ["Token", (key) => key.token],
    policy_class: ["Class", (key) => key.policy_class],
    algorithm: ["Algorithm", (key) => key.algorithm],
    next_rotation: ["Rotation due (UTC)", rotationCell],
    reason: ["Reason", (key) => key.reason, "text wide"],
  }, page);
}

export function showPolicy({ sources: { policy, violations }, parameters, pageOf }) {
  const n = violations.data?.total;

  update("policy",
    card(["Violations", n > 0 && muted(`${count(n, "key")}. ${scanNote(violations)}`)],
      sourceNotice(violations, "the policy violations"),
      n > 0 && violationTable(pageOf("violations", parameters)),
      n === 0 && violations.state === "ok" && empty("No key violates the policy.")),
    card("History",
      sourceNotice(policy, "the policy"),
      policy.data && element("div", { class: "history" }, versionTable(policy.data.policies))));
}

/** The text of the selected version, or what it changed. It follows the cards of showPolicy. */
export function policyPage({ sources, parameters, query }) {
  const policies = sources.policy.data?.policies ?? [];
  const inForce = policies.find(({ state }) => state === "in force");
  const policy = parameters.version ? policies.find((each) => idOf(each) === parameters.version)
    : inForce;
  if (!policy) return { content: inForce && empty("The history does not list this version.") };

  const previous = policy.version === null ? inForce
    : policies.find(({ version }) => version === policy.version - 1);
  const showsDiff = Boolean(previous && parameters.diff);
  const results = (showsDiff ? [previous, policy] : [policy]).map(({ version, sha256 }) =>
    query("policy", version === null ? { "report-only": sha256 } : { version }));
  const missing = results.find(({ state }) => state !== "ok");
  const draw = showsDiff ? diff : listing;

  const choices = previous && tabs([
    ["Text", link("policy", { version: idOf(policy) }), !showsDiff],
    [`Changes from version ${previous.version}`,
      link("policy", { version: idOf(policy), diff: 1 }), showsDiff],
  ]);
  return {
    content: card([titleOf(policy), muted(policy.state), choices],
      missing ? sourceNotice(missing, "its text")
        : draw(...results.map(({ data }) => data.policy))),
  };
}

export function approvalPage({ parameters: { id }, query }) {
  const result = query("approval", { id });
  if (result.state !== "ok") return { title: id, content: sourceNotice(result, "the approval") };

  const approval = result.data;
  const names = (list) =>
    list.length > 0 && list.map((name, i) => [i > 0 && ", ", identityLink(name)]);
  const isApproved = approval.state === "approved";

  const content = [
    isApproved && notice("info", "It has all its votes, but the change is not made yet.",
      `${approval.requester} must repeat the command or call before the approval expires.`),
    card("Request", facts({
      "Change": approval.description.map((line) => element("p", {}, line)),
      "State": stateBadge(approval.state),
      "Requester": [identityLink(approval.requester), muted(` from ${approval.source}`)],
      "Requested": time(approval.requested),
      "Expires": time(approval.expires),
      "Approved by": approval.quorums.length === 0 && names(approval.voters),
      "Rejected by": identityLink(approval.rejected_by),
    })),
    approval.policy && card("Changes to the policy",
      diff(approval.old_policy ?? "", approval.policy)),
    approval.quorums.length > 0 && card("Votes",
      table("Votes", [
        ["Rule", (quorum) => quorum.rule],
        ["Votes", (quorum) => `${quorum.approved_by.length} of ${quorum.need}`],
        ["Approved by", (quorum) => names(quorum.approved_by), "text"],
        ["May approve", (quorum) => names(quorum.may_approve), "text wide"],
      ], approval.quorums),
      !isApproved && footnote(`To vote, run \`keymoot approval approve ${approval.id}\`.`)),
  ];

  return { title: approval.id, content };
}

export function showApprovals({ sources: { approvals } }) {
  const rows = approvals.data?.approvals;
  const state = ({ votes_missing: n }) =>
    (n > 0 ? badge("info", `${count(n, "vote")} missing`)
      : [badge("good", "approved"), muted(" The requester must repeat the command.")]);

  update("approvals", card("Pending changes",
    sourceNotice(approvals, "the approvals"),
    rows?.length === 0 && empty("No approval is pending."),
    rows?.length > 0 && [
      table("Approvals", [
        ["Id", (approval) => anchor(link("approval", { id: approval.id }), code(approval.id))],
        ["Change", (approval) => approval.change, "text wide"],
        ["State", state, "text"],
        ["Requester", (approval) => identityLink(approval.requester)],
        ["Requested (UTC)", (approval) => time(approval.requested)],
        ["Expires (UTC)", (approval) => time(approval.expires)],
      ], rows),
      omissionNote(approvals, "approvals", "approval list"),
      footnote("Select an id to see exactly what the change would do."),
    ]));
}

export function showAlerts({ sources: { alerts, status } }) {
  const { lease_valid: hasLease } = status.data;
  const rows = alerts.data?.alerts;
  const identityCell = ({ identity, first, blocked }) => [
    anchor(link("identity", { name: identity, since: first }), identity),
    blocked && [" ", badge("critical", "blocked")],
  ];

  update("alerts", card("Open alerts",
    sourceNotice(alerts, "the alerts"),
    !hasLease && !rows?.length && empty("Unknown: no server that answers has a lease."),
    hasLease && rows?.length === 0 &&
      empty("No alert is open. The policy's `alerts` section has the rules."),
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
        ["Key", (alert) => keyLink(alert.token, alert.key, alert.key_label), "text"],
      ], rows),
      omissionNote(alerts, "alerts", "alerts"),
      footnote("An identity links to its activity. An officer closes an alert with " +
        "`keymoot alerts clear ID`, which also ends its block."),
    ]));
}
