// SPDX-License-Identifier: Apache-2.0
//
// The views Overview and Cluster.

import { drawCharts } from "./charts.js";
import {
  ago, badge, bytes, card, columns, count, element, muted, number, prose, sentence, tile, total,
  update,
} from "./dom.js";
import { table } from "./table.js";
import { current, rounded } from "./traffic.js";
import { verificationState } from "./view_audit.js";

const SEVERITIES = { critical: "Critical", warning: "Warning", info: "Pending" };
const UNKNOWN = { value: "Unknown", note: "no server that answers has a lease" };
const RECENT_MS = 10000;
const ABSENCES = { pending: "reading…", refused: "not permitted" };

function problemItem({ tone, view, title, cause, remedy }) {
  return element("li", {},
    badge(tone, SEVERITIES[tone]),
    element("div", {},
      element("h3", {}, title),
      cause && element("p", { class: "muted" }, cause),
      element("p", {}, prose(remedy))),
    view && element("a", { href: `#${view}`, "aria-label": `Details: ${title}` }, "Details"));
}

/** Follows a tile's note if its value is older than the rest of the overview. */
const ageNote = ({ age_ms: ageMs }) => (ageMs > RECENT_MS ? `; read ${ago(ageMs)}` : "");

/** A tile that `describe` fills from the source's data, if that is complete. */
function sourceTile(label, view, source, describe, oldest = source) {
  const href = `#${view}`;

  if (source.state !== "ok") {
    return tile({ label, href, value: "–", note: ABSENCES[source.state] ?? "unavailable" });
  }

  const content = describe(source.data);
  return tile({ label, href, ...content, note: content.note + ageNote(oldest) });
}

function tiles({ keys, policy, violations, approvals, status, verification }) {
  const noncompliant = violations.state === "ok" ? violations.data.total : null;

  return columns("narrow",
    sourceTile("Keys", "keys", keys, ({ total: n, counts }) => {
      const { due = 0, week = 0, month = 0 } = counts.rotation;
      return { value: number(n), note: `${number(due + week + month)} to rotate within 30 days` };
    }),
    sourceTile("Policy", "policy", policy, ({ policies }) => {
      const version = policies.find(({ state }) => state === "in force")?.version;
      return {
        value: version === 0 ? "Starter" : `Version ${version}`,
        note: noncompliant === null ? "violations not known" : count(noncompliant, "violation"),
      };
    }, noncompliant !== null && violations.age_ms > policy.age_ms ? violations : policy),
    sourceTile("Approvals", "approvals", approvals, () => ({
      value: number(total(approvals, "approvals")), note: "pending",
    })),
    sourceTile("Alerts", "alerts", status, ({ open_alerts: n }) =>
      (n === null ? UNKNOWN : { value: number(n), note: "open", tone: n > 0 && "warning" })),
    tile({ label: "Audit log", href: "#audit", ...verificationState(verification) }));
}

function serverState(server) {
  if (!server.up) return badge("critical", "Down");
  return server.serving ? badge("good", "Serving") : badge("critical", "Not serving");
}

function trafficText(server) {
  const traffic = current()?.servers.get(server.name);

  if (!server.up) return "No contact";
  if (!traffic) return "Traffic not measured yet";
  if (traffic.p99 === null) return "No application requests";
  return `${rounded(traffic.requests)} requests/s · 99% within ${rounded(traffic.p99)} ms`;
}

function serverDetails(server) {
  const { audit } = server;
  const facts = {
    "Address": server.address,
    "Id": server.id,
    "Lag": server.up && server.lag !== null && count(server.lag, "entry", "entries"),
    "Feature level": server.feature_level,
    "HSM": server.hsm !== "?" && [server.hsm, server.hsm_reason].filter(Boolean).join(": "),
    "Audit log": audit &&
      [bytes(audit.bytes), audit.limit_bytes > 0 && ` of ${bytes(audit.limit_bytes)}`],
    "Free disk": audit && bytes(audit.disk_free_bytes),
  };

  return [
    server.problem && element("p", {}, sentence(server.problem)),
    element("dl", {}, Object.entries(facts).map(
      ([name, value]) => [element("dt", {}, name), element("dd", {}, value || "–")])),
  ];
}

function zones(servers, hasDetails) {
  const names = [...new Set(servers.map((server) => server.zone))].sort();
  const item = (server) => element("div", { class: "server" },
    element("h3", {}, server.name,
      server.leader ? badge("info", "leader") : badge("neutral", server.role),
      serverState(server)),
    element("p", { class: "muted" }, trafficText(server)),
    hasDetails && serverDetails(server));

  return columns("medium", names.map((zone) => element("section", { class: "card zone" },
    element("h2", {}, `Zone ${zone}`),
    servers.filter((server) => server.zone === zone).map(item))));
}

function roundTrips(servers) {
  const cell = (from, to) => from.up && to.up && Object.hasOwn(from.round_trips_ms, to.name) &&
    rounded(from.round_trips_ms[to.name]);

  return card(["Round trips", muted("milliseconds")], table("Round trips", [
    ["From", (from) => from.name],
    ...servers.map((to) => [`to ${to.name}`, (from) => cell(from, to), "number"]),
  ], servers));
}

export function showOverview({ sources, problems }) {
  update("overview",
    problems.length > 0 && element("ul", { class: "card problems" }, problems.map(problemItem)),
    tiles(sources),
    zones(sources.status.data.servers, false));
  drawCharts(sources.metrics);
}

function describeBackup({ last_backup: backup, keys_since_backup: n, lease_valid: hasLease }) {
  if (backup?.age_s === null) return UNKNOWN;

  const value = backup ? ago(backup.age_s * 1000) : "None";
  if (!hasLease) return { value, note: "or later; this may be out of date" };
  return { value, note: `${count(n, "key")} without a backup` };
}

export function showCluster({ sources }) {
  const status = sources.status.data;
  const { servers, settings, lease_valid: hasLease } = status;
  const voters = servers.filter((server) => server.role === "voter");

  update("cluster",
    columns("narrow",
      tile({
        label: "Leader",
        value: servers.find((server) => server.leader)?.name ?? (hasLease ? "None" : "Unknown"),
        note: hasLease ? `term ${number(status.term)}, index ${number(status.commit_index)}`
          : UNKNOWN.note,
      }),
      tile({
        label: "Voters in contact",
        value: `${voters.filter((server) => server.up).length} of ${voters.length}`,
        note: `${Math.floor(voters.length / 2) + 1} needed`,
        ...(voters.length === 0 && UNKNOWN),
      }),
      settings && tile({
        label: "Election timeout",
        value: `${number(settings.election_ms)} ms`,
        note: `lease ${number(settings.lease_ms)} ms`,
      }),
      tile({ label: "Last backup", ...describeBackup(status) })),
    zones(servers, true));
  update("servers", servers.length > 1 && roundTrips(servers));
  drawCharts(sources.metrics);
}
