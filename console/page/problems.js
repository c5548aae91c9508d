// SPDX-License-Identifier: Apache-2.0
//
// Decides whether anything is wrong. The verdict is good only if every source that the caller may
// read has a current result. docs/reference/console.md lists the checks.
//
// The console cuts long lists, so a check uses a total or a metric. Rows only serve as examples.

import { count, sentence, total } from "./dom.js";

const LAG_WARNING = 1000; // log entries, as in contrib/prometheus/keymoot.rules.yml
const TONES = ["critical", "warning", "info"];

// The topics of the status's warnings that have another tone than "warning".
const TOPIC_TONES = new Map([["history", "critical"], ["erasure", "info"]]);

// The views that list all that a warning counts.
const TOPIC_VIEWS = new Map([
  ["clients-expiring", "expiry"],
  ["clients-expired", "identities?expiry=due"],
  ["connection-expiring", "expiry"],
  ["key-certificates", "certificates?sort=expires"],
  ["policy", "policy"],
]);

const SUBJECTS = {
  metrics: "the metrics",
  alerts: "the alerts",
  approvals: "the approvals",
  tokens: "the tokens",
  policy: "the policy",
  keys: "the keys",
  violations: "the policy violations",
  verification: "the audit log",
};

const problem = (tone, view, title, cause, remedy) => ({ tone, view, title, cause, remedy });
const heading = (message) => sentence(message).slice(0, -1);
const list = (items) => new Intl.ListFormat("en-US").format(items);

const samplesOf = (server, metric) => server.samples.filter(({ name }) => name === metric);
const valueOf = (server, metric) => samplesOf(server, metric)[0]?.value;

function quorumOf(status) {
  const voters = status.servers.filter((server) => server.role === "voter");

  return {
    voters,
    needed: Math.floor(voters.length / 2) + 1,
    up: voters.filter((server) => server.up).length,
  };
}

// Shows the results of the rules in cli/cluster/health.c, which `keymoot doctor` also uses.
function* checkHealth({ health, servers }) {
  // A server that is down is a problem of its own, and explains why another zone is vital.
  const isServerDown = servers.some((server) => !server.up);

  for (const { check, status, message, remedy } of health) {
    if (status === "ok" || (check === "zones" && status === "warning" && isServerDown)) continue;

    yield problem(status === "error" ? "critical" : "warning", "cluster", heading(message), "",
      sentence(remedy));
  }
}

function* checkLeader(status) {
  const { needed, up } = quorumOf(status);

  if (up >= needed && (status.leader_id === null || !status.lease_valid)) {
    yield problem("critical", "cluster", "No server has confirmed a leader",
      "This report may be out of date.",
      "An election takes seconds. If this lasts, check the network between the servers.");
  }
}

function* checkServer(server) {
  const { name } = server;

  if (!server.up) {
    yield problem("critical", "cluster", `Server ${name} in zone ${server.zone} is down`,
      sentence(server.problem),
      "Run `systemctl status keymootd` and `keymoot doctor` on its machine. If it is lost, run " +
      "`keymoot cluster remove` and invite another.");
    return;
  }

  if (!server.serving) {
    yield problem("critical", "cluster", `Server ${name} is not serving keys`,
      sentence(server.problem), "Run `keymoot doctor` on its machine, and read its log.");
  } else if (server.hsm_reason) {
    yield problem("warning", "cluster", `The HSM of server ${name} is not in use`,
      sentence(`${server.hsm}: ${server.hsm_reason}`), "Run `keymoot hsm status` on its machine.");
  }

  if (server.lag > LAG_WARNING) {
    yield problem("warning", "cluster", `Server ${name} is behind`,
      `It has not applied ${count(server.lag, "log entry", "log entries")}.`,
      "If this lasts, check its disk and its network.");
  }
  if (server.warning) {
    yield problem("critical", "cluster", `Check the master key of server ${name}`,
      sentence(server.warning), "Run `keymoot master-key status`.");
  }
  for (const warning of server.audit?.warnings ?? []) {
    yield problem("warning", "audit", `Check the audit log of server ${name}`, sentence(warning),
      server.audit.damage_ms
        ? "Run `keymoot audit verify`. Treat unexplained damage as a security incident."
        : "Export the records, and add disk space or change `audit` in the policy.");
  }
}

function* checkStatus(status) {
  yield* checkHealth(status);
  yield* checkLeader(status);
  for (const server of status.servers) yield* checkServer(server);

  for (const { topic, message, remedy } of status.warnings) {
    if (status.health.some((result) => result.message === message)) continue;

    yield problem(TOPIC_TONES.get(topic) ?? "warning", TOPIC_VIEWS.get(topic), heading(message),
      "", sentence(remedy));
  }
  if (status.timers_remedy) {
    yield problem("warning", "cluster", "The round trips are too long for the election timeout",
      "Elections may fail.", `Run \`${status.timers_remedy}\`.`);
  }
  if (status.open_alerts > 0) {
    const blocked = status.blocked_identities;

    yield problem(blocked ? "critical" : "warning", "alerts",
      count(status.open_alerts, "alert is open", "alerts are open"),
      blocked ? `${count(blocked, "identity is", "identities are")} blocked.` : "",
      "Look up the identity in the audit log. An officer then runs `keymoot alerts clear ID`.");
  }
}

function* checkPins(server, tokens) {
  const n = valueOf(server, "keymoot_pin_lockouts");
  const example = tokens.data?.pin_failures.find((failure) => failure.locked);

  if (n > 0) {
    yield problem("warning", "keys",
      `${count(n, "PIN is", "PINs are")} locked after wrong attempts`,
      example && `This affects ${example.identity} on token ${example.token}.`,
      "`keymoot token list` names each application. Correct its PIN. An officer then runs " +
      "`keymoot token unlock`.");
  }
}

function* checkMetrics({ metrics, status, tokens }) {
  const servers = metrics.data?.servers ?? [];
  const leader = status.data.servers.find((server) => server.leader);

  // Every server reports the replicated state, but a follower may be behind.
  const server = servers.find(({ name }) => name === leader?.name) ?? servers[0];
  if (server) yield* checkPins(server, tokens);
}

// The number of keys whose only violation is that their algorithm retires in more than a year.
function countDistantRetirements({ counts }) {
  const limit = Date.now() + 365 * 24 * 3600 * 1000;
  return Object.entries(counts.retires)
    .filter(([time]) => Date.parse(time) > limit)
    .reduce((sum, [, n]) => sum + n, 0);
}

function* checkGovernance({ violations, verification }) {
  if (verification.data?.passed === false) {
    yield problem("critical", "audit", "The audit log failed verification",
      "Records were changed, removed or damaged.",
      "Treat this as a security incident. `keymoot audit verify` names the records.");
  }

  const due = violations.data && violations.data.total - countDistantRetirements(violations.data);
  if (due > 0) {
    yield problem("warning", "policy", `${count(due, "key violates", "keys violate")} the policy`,
      "A rotation is overdue, or an algorithm retires within a year or is no longer allowed.",
      "The Policy page gives each reason. Rotation keeps a key's algorithm, so replace a key of " +
      "such an algorithm with `keymoot key create`.");
  }
}

function* checkApprovals({ approvals }) {
  const approved = approvals.data?.approvals.filter((row) => row.votes_missing === 0).length ?? 0;
  const waiting = total(approvals, "approvals") - approved;

  if (waiting > 0) {
    yield problem("info", "approvals",
      `${count(waiting, "change waits", "changes wait")} for approval`, "",
      "An approver runs `keymoot approval approve ID`.");
  }
  if (approved > 0) {
    yield problem("info", "approvals",
      `${count(approved, "change is", "changes are")} approved, but not made yet`, "",
      "The requester must repeat the command or call.");
  }
}

// A check that failed is a problem. A server that is down already explains an incomplete one.
function* checkSources(sources) {
  const isServerDown = sources.status.data.servers.some((server) => !server.serving);

  for (const [name, subject] of Object.entries(SUBJECTS)) {
    const { state, message, data } = sources[name];
    const isExplained = (state === "unreachable" && isServerDown) || data?.passed === false;

    if (!["ok", "pending", "refused"].includes(state) && !isExplained) {
      yield problem("warning", null, `The last check of ${subject} was incomplete`,
        sentence(message), "Choose “Check again”.");
    }
  }
}

function verdictWithoutStatus(status) {
  if (status.state === "pending" || status.state === "ok") {
    return { tone: "neutral", title: "Waiting for the cluster", text: "Its state is not known." };
  }
  if (status.state === "unreachable") {
    return {
      tone: "critical",
      title: "Possible outage: the cluster is unreachable",
      text: "No server answers this console. Check the network and the addresses in its " +
        "configuration file, and run `systemctl status keymootd` on the servers.",
    };
  }
  return {
    tone: "critical",
    title: "The state of the cluster cannot be read",
    text: sentence(status.message),
  };
}

function verdictOf(problems, sources) {
  const subjects = (test) => list(
    Object.keys(SUBJECTS).filter((name) => test(sources[name])).map((name) => SUBJECTS[name]));
  const waiting = subjects((source) => source.state === "pending" || source.isStale);
  const refused = subjects((source) => source.state === "refused");

  const { servers } = sources.status.data;
  const serving = servers.filter((server) => server.serving).length;
  const { voters, needed, up } = quorumOf(sources.status.data);
  const n = problems.filter(({ tone }) => tone !== "info").length;
  const text = [
    `${serving} of ${count(servers.length, "server")} ${serving === 1 ? "is" : "are"} serving.`,
    up === needed && up < voters.length ? "One more failure stops the cluster." : "",
    waiting && `Still checking ${waiting}.`,
    refused && `Not checked, because this identity lacks permission: ${refused}.`,
  ].join(" ");

  if (serving === 0) {
    const cause = voters.length > 0 && up < needed
      ? `${up} of ${voters.length} voters are in contact.` : "";
    return {
      tone: "critical",
      title: "Outage: no server is serving keys",
      text: `Applications' requests fail. ${cause}`,
    };
  }
  if (up < needed) return { tone: "critical", title: "Outage: the cluster has no quorum", text };
  if (n > 0) {
    const title = `${count(n, "problem needs", "problems need")} attention`;
    return { tone: problems[0].tone, title, text };
  }
  if (waiting) return { tone: "neutral", title: "No problems so far", text };
  return { tone: "good", title: refused ? "No problems found" : "All is well", text };
}

/** Returns {verdict, problems, isKnown}, with the most serious problems first. */
export function assess(sources) {
  const { status } = sources;

  if (status.state !== "ok" || status.isStale) {
    return { verdict: verdictWithoutStatus(status), problems: [], isKnown: false };
  }

  const problems = [
    ...checkStatus(status.data),
    ...checkMetrics(sources),
    ...checkGovernance(sources),
    ...checkApprovals(sources),
    ...checkSources(sources),
  ].sort((a, b) => TONES.indexOf(a.tone) - TONES.indexOf(b.tone));

  return { verdict: verdictOf(problems, sources), problems, isKnown: true };
}
