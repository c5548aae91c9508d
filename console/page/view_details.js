// SPDX-License-Identifier: Apache-2.0
//
// The pages of one key, secret, certificate or identity. Objects are found by their ids, because
// clients choose labels. Each function returns {title, content} for the results that have arrived.

import { link, linkWith } from "./address.js";
import {
  anchor, badge, card, code, columns, count, empty, facts, footnote, identityLink, keyLink, muted,
  notice, omissionNote, sourceNotice, stateBadge, tabs, tile, time,
} from "./dom.js";
import { table } from "./table.js";
import { BY_IDENTITY, BY_OBJECT, activity } from "./view_activity.js";

const day = (text) => text?.slice(0, 10);
const yesOrNo = (value) => value !== null && (value ? "yes" : "no");

// An object that the policy hides looks like one that does not exist.
const isAbsent = ({ state }) => state === "missing" || state === "refused";

/** Fingerprints also find public keys and copies. The search knows the id of a certificate only
 * from its records, which a restore may have lost, so the first object may have to be left out. */
function objectActivity(context, objects) {
  const ids = objects.flatMap((each) => [each.object, each.fingerprint]).filter(Boolean);

  if (ids.length === 0) return card("Users", empty("No stored record names this object."));
  return activity(context, { objects: ids.join() }, BY_IDENTITY,
    () => objectActivity(context, objects.slice(1)));
}

// --- keys and secrets ---

function keyFacts(key, isSecret, current) {
  return facts({
    "Token": anchor(link(isSecret ? "secrets" : "keys", { token: key.token }), key.token),
    "Policy class": key.policy_class && anchor("#policy", key.policy_class),
    "Owner": key.owner,
    "Purpose": key.purpose,
    "Classification": key.classification,
    ...(!isSecret && {
      "Algorithm": `${key.algorithm}, ${key.class} key`,
      "Usage": key.usage,
      "Extractable": yesOrNo(key.extractable),
      "Back end": key.backend,
    }),
    "Certificate": key.certificate && [
      anchor(link("certificate", { token: key.token, id: current.id }), key.certificate),
      " ", stateBadge(key.certificate_status),
    ],
  }, "paired");
}

const stateOf = ({ state, may_process: mayProcess }) =>
  (mayProcess ? `${state}, may process` : state);

function lastUseTile({ last_use: lastUse, is_last_use_exact: isExact }) {
  return tile({
    label: "Last use",
    value: day(lastUse) ?? (isExact ? "None recorded" : "Unknown"),
    note: [lastUse && `${time(lastUse).slice(11)} UTC`, isExact ? "on any server" : "not exact"]
      .filter(Boolean).join(", "),
  });
}

function versionCard(versions, selected) {
  const choice = ({ version }) => (String(version) === selected ? badge("info", "shown below")
    : anchor(linkWith({ version }), "Show users"));

  return card(["Versions", selected && tabs([["Show all users", linkWith({ version: null })]])],
    table("Versions", [
      ["Version", (version) => [version.version, " ", muted(version.position)]],
      ["State", (version) => stateBadge(stateOf(version))],
      ["Created (UTC)", (version) => time(version.created)],
      ["By", (version) => identityLink(version.creator)],
      ["Origin", (version) => version.origin],
      ["Last use (UTC)", (version) => time(version.last_use)],
      ["Object id", (version) => version.object && code(version.object), "minor"],
      ["Users", choice],
    ], versions));
}

function describeKey(context, key, isSecret) {
  const { token, object, version } = context.parameters;
  const versions = [...key.versions].reverse();
  const current = versions.find(({ position }) => position === "current") ?? versions[0];

  const content = [
    key.noncompliant && notice("warning", "It violates the policy:", key.noncompliant),
    key.rotation_problem && notice("warning", "It is not rotating:", key.rotation_problem),
    key.destruction && notice("warning", "Destruction:", key.destruction),
    current.may_process && notice("warning", `It is ${current.state}, but may process data.`,
      "It can still decrypt, verify and unwrap."),
    columns("narrow",
      tile({ label: "State", value: stateOf(current), note: `version ${current.version}` }),
      tile({ label: "Created", value: day(key.created) ?? "–", note: identityLink(key.creator) }),
      lastUseTile(key),
      tile({
        label: "Next rotation",
        value: day(key.next_rotation) ?? "–",
        note: key.next_rotation ? key.rotation_mode : "not scheduled",
      })),
    card(["Properties", isSecret && muted("The console cannot read a secret's value.")],
      keyFacts(key, isSecret, current)),
    versionCard(versions, version),
    activity(context, { key: object, token, ...(version && { version }) }, BY_IDENTITY),
  ];

  const title = key.label ?? key.alias ?? "No label";
  return { tab: isSecret ? "secrets" : "keys", title, content };
}

/** A record can name a pair by its public key, whose properties say little. */
function describePublicKey(context, key) {
  const { id, fingerprint } = key.versions.at(-1);
  const pair = id && fingerprint && context.query("key", { token: key.token, id });
  if (pair?.state === "pending") return { content: sourceNotice(pair, "the object") };

  const isPair = pair?.data?.versions?.some((each) => each.fingerprint === fingerprint);
  return describeKey(context, isPair ? pair.data : key, false);
}

/** An audit record does not say what kind its object is, so this tries one kind after another. */
export function keyPage(context) {
  const { view, parameters: { token, object }, query } = context;

  for (const isSecret of view === "secret" ? [true] : [false, true]) {
    const result = query("key", { token, object, ...(isSecret && { secrets: 1 }) });

    if (result.data?.class === "public") return describePublicKey(context, result.data);
    if (result.state === "ok") return describeKey(context, result.data, isSecret);
    if (!isAbsent(result)) return { content: sourceNotice(result, "the object") };
  }
  return certificatePage(context);
}

// --- certificates ---

function certificateVersions({ sources: { certificates }, query }, certificate) {
  if (certificates.state !== "ok") return sourceNotice(certificates, "the versions");

  const page = query("certificates", { search: certificate.series });
  if (!page.rows) return sourceNotice(page, "the versions");

  return [
    table("Versions", [
      ["Key version", ({ token, object, version }) =>
        anchor(link("certificate", { token, object }), `Version ${version}`)],
      ["Status", (row) => stateBadge(row.status)],
      ["Expires (UTC)", (row) => time(row.expires)],
      ["Subject", (row) => row.subject, "text wide"],
    ], page.rows.sort((a, b) => b.version - a.version)),
    page.matches > page.rows.length && footnote("`keymoot certificate list` has more versions."),
  ];
}

function issuerCard(chain, certificate) {
  if (chain.state !== "ok") return sourceNotice(chain, "the chain");

  // The key may have several certificates, and the chain is that of only one.
  const [first, ...issuers] = chain.data.certificates;
  return first.sha256 === certificate.sha256 && issuers.length > 0 &&
    card("Issuers", table("Issuers", [
      ["Subject", (row) => row.subject, "text"],
      ["Status", (row) => stateBadge(row.status)],
      ["Expires (UTC)", (row) => time(row.expires)],
    ], issuers));
}

function missingObject(context) {
  return {
    title: "Object not found",
    content: [
      notice("neutral", "The cluster does not list this object.",
        "It may be destroyed, temporary, another kind of object, or hidden by the policy."),
      objectActivity(context, [{ object: context.parameters.object }]),
    ],
  };
}

export function certificatePage(context) {
  const { parameters: { token, object = "", id = "" }, query } = context;
  const result = query("certificate", { token, object, id });

  if (result.state !== "ok" && !isAbsent(result)) {
    return { content: sourceNotice(result, "the object") };
  }

  // Of several with the key's id, `key show` names the last to expire.
  const [certificate] = (result.data?.certificates ?? [])
    .sort((a, b) => `${b.expires}`.localeCompare(a.expires));
  if (!certificate) return missingObject(context);

  const hasKey = certificate.version !== null;
  const key = hasKey && query("key", { token, id: certificate.id });
  const version = key.data?.versions?.find((each) => each.version === certificate.version);
  const days = Math.floor((Date.parse(certificate.expires) - Date.now()) / 86400e3);

  const content = [
    columns("narrow",
      tile({
        label: "Status",
        value: certificate.status,
        note: "by its dates",
        tone: certificate.status !== "valid" && "warning",
      }),
      tile({
        label: "Expires",
        value: day(certificate.expires),
        note: days >= 0 && `in ${count(days, "day")}`,
      }),
      tile({
        label: "Key",
        value: version ? keyLink(token, version.object, key.data.label) : "–",
        note: hasKey ? `version ${certificate.version}, ${certificate.position}` : "none",
      })),
    card("Properties", facts({
      "Subject": certificate.subject,
      "Names": certificate.names,
      "Issuer": certificate.issuer,
      "Valid from": time(certificate.valid_from),
      "Token": anchor(link("certificates", { token }), token),
      "Serial": code(certificate.serial),
      "SHA-256": code(certificate.sha256),
    })),
    version && issuerCard(query("chain", { token, object: version.object }), certificate),
    hasKey && card("Versions", certificateVersions(context, certificate)),

    // Applications use a certificate by signing with its key.
    hasKey && sourceNotice(key, "its key and users"),
    (version || !hasKey) && objectActivity(context, [certificate, version ?? {}]),
  ];

  return { tab: "certificates", title: certificate.label ?? certificate.subject, content };
}

// --- identities ---

function credentialTable(result) {
  if (result.state === "missing") return empty("The cluster knows no certificate of it.");
  if (result.state !== "ok") return sourceNotice(result, "the identity");

  return table("Certificates and invitations", [
    ["Key", (row) => row.key && code(row.key.slice(0, 16))],
    ["State", (row) => stateBadge(row.state)],
    ["Expires (UTC)", (row) => time(row.expires)],
    ["Issuer", (row) => (row.issuer === "ca" ? "offline CA" : row.issuer)],
    ["Invited by", (row) => identityLink(row.invited_by)],
    ["Revoked by", (row) => identityLink(row.revoked_by)],
    ["Reason", (row) => row.reason, "text"],
  ], result.data.identities);
}

function accessCards(result) {
  if (result.state !== "ok") return sourceNotice(result, "its tokens and rules");

  const { access, rules } = result.data;
  const allowedCell = (row) =>
    (row.hidden_by ? [badge("critical", "hidden"), " by ", code(row.hidden_by)] : row.allowed);

  return [
    card("Tokens",
      access.length === 0 ? empty("It owns no token, and the policy lets it see none.") : [
        table("Tokens", [
          ["Token", (row) => anchor(link("keys", { token: row.token }), row.token)],
          ["Owner", (row) => identityLink(row.owner)],
          ["Scope", (row) => row.scope],
          ["Allowed", allowedCell, "text"],
          ["With approval", (row) => row.with_approval, "text"],
          ["From some addresses", (row) => row.by_source, "text"],
        ], access),
        omissionNote(result, "access", "policy explain"),
        footnote("By the rules in force at this time. Tokens that you cannot see are left out."),
      ]),
    card("Rules", rules.length === 0 ? empty("No rule names it, so every request is denied.") : [
      table("Rules", [
        ["Rule", (row) => [anchor("#policy", row.rule), muted(` line ${row.line}`)]],
        ["Effect", (row) => badge(row.effect === "allow" ? "good" : "critical", row.effect)],
        ["Actions", (row) => row.actions, "text"],
        ["Tokens", (row) => row.tokens, "text"],
        ["Classes", (row) => row.classes, "text"],
        ["Conditions", (row) => row.conditions, "text"],
      ], rules),
      omissionNote(result, "rules", "policy explain"),
    ]),
  ];
}

export function identityPage(context) {
  const { parameters: { name }, query, sources } = context;
  const alerts = sources.alerts.data?.alerts.filter(({ identity }) => identity === name) ?? [];

  const content = [
    sources.alerts.state !== "ok" && sourceNotice(sources.alerts, "its alerts"),
    alerts.map(({ id, rule, blocked }) => notice(blocked ? "critical" : "warning",
      anchor("#alerts", `Alert ${id} is open.`),
      `Its rule is \`${rule}\`.${blocked ? " It blocks this identity." : ""}`)),
    /^(client|operator|officer|auditor|issuer)\//.test(name) &&
      card("Certificates and invitations", credentialTable(query("identity", { name }))),
    /^(client|operator|officer|auditor)\//.test(name) && accessCards(query("access", { name })),
    activity(context, { identity: name }, BY_OBJECT),
  ];

  return { title: name, content };
}
