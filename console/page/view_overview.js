// SPDX-License-Identifier: Apache-2.0
//
// The views Overview and Cluster.

import { drawCharts } from "./charts.js";
import {
  badge, bytes, card, columns, count, duration, element, muted, number, prose, sentence, table,
  tile, total, update,
} from "./dom.js";
import { current, rounded } from "./traffic.js";
import { verificationState } from "./view_audit.js";

const SEVERITIES = { critical: "Critical", warning: "Warning", info: "Pending" };
const ABSENCES = { pending: "reading…", refused: "not permitted" };

function problemItem({ tone, view, title, cause, remedy }) {
  return element("li", {},
    badge(tone, SEVERITIES[tone]),
    element("div", {},
      element("h3", {}, title),
      cause && element("p", { class: "muted" }, cause),
      element("p", {}, prose(remedy))),
    view && element("a", { href: `#${view}`, "aria-label": `Details in ${view}` }, "Details"));
}

/** A tile that `describe` fills from the source's data, if that is complete. */
function sourceTile(label, view, source, describe) {
  const content = source.state === "ok" ? describe(source.data)
    : { value: "–", note: ABSENCES[source.state] ?? "unavailable" };

  return tile({ label, href: `#${view}`, ...content });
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
    }),
    sourceTile("Approvals", "approvals", approvals, () => ({
      value: number(total(approvals, "approvals")), note: "pending",
    })),
    sourceTile("Alerts", "alerts", status, (data) => ({
      value: number(data.open_alerts), note: "open", tone: data.open_alerts > 0 && "warning",
    })),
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
    "Lag": server.up && count(server.lag, "entry", "entries"),
    "Feature level": server.feature_level,
    "HSM": server.hsm !== "?" && [server.hsm, server.hsm_reason].filter(Boolean).join(": "),
    "Audit log": audit && `${bytes(audit.bytes)} of ${bytes(audit.limit_bytes)}`,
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

export function showCluster({ sources }) {
  const status = sources.status.data;
  const { servers, settings, last_backup: backup } = status;
  const voters = servers.filter((server) => server.role === "voter");

  update("cluster",
    columns("narrow",
      tile({
        label: "Leader",
        value: servers.find((server) => server.leader)?.name ?? "None",
        note: `term ${number(status.term)}, index ${number(status.commit_index)}`,
      }),
      tile({
        label: "Voters in contact",
        value: `${voters.filter((server) => server.up).length} of ${voters.length}`,
        note: `${Math.floor(voters.length / 2) + 1} needed`,
      }),
      settings && tile({
        label: "Election timeout",
        value: `${number(settings.election_ms)} ms`,
        note: `lease ${number(settings.lease_ms)} ms`,
      }),
      tile({
        label: "Last backup",
        value: backup ? `${duration(backup.age_s)} ago` : "None",
        note: `${count(status.keys_since_backup, "key")} without a backup`,
      })),
    zones(servers, true));
  update("servers", servers.length > 1 && roundTrips(servers));
  drawCharts(sources.metrics);
}
