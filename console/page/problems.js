// SPDX-License-Identifier: Apache-2.0
//
// Lists the cluster's findings, and what the console's other sources show. The verdict is good only
// if every source that the caller may read has a current result.
//
// The console cuts long lists, so a check uses a total. Rows only serve as examples.

import { count, sentence, total } from "./dom.js";

const TONES = ["critical", "warning", "info"];

const SEVERITY_TONES = new Map([["error", "critical"], ["warning", "warning"], ["notice", "info"]]);

// The views with the details of a finding. Any other topic gets no link.
const TOPIC_VIEWS = new Map([
  ["alerts", "alerts"],
  ["audit", "audit"],
  ["clients-expiring", "expiry"],
  ["clients-expired", "identities?expiry=due"],
  ["connection-expiring", "expiry"],
  ["key-certificates", "certificates?sort=expires"],
  ["pins", "keys"],
  ["policy", "policy"],
  ["retirement", "policy"],
  ["starter-policy", "policy"],
  ...[
    "backup", "backup-missed", "backup-old", "hsm", "hsm-count", "hsm-key-sets", "lag", "leader",
    "link", "master-key", "not-serving", "quorum", "server-down", "spare-hsm", "timers",
    "vendor-backup", "zone-loss",
  ].map((topic) => [topic, "cluster"]),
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

function quorumOf(status) {
  const voters = status.servers.filter((server) => server.role === "voter");

  return {
    voters,
    needed: Math.floor(voters.length / 2) + 1,
    up: voters.filter((server) => server.up).length,
  };
}

const hasFinding = (status, topic) => status.findings.some((finding) => finding.topic === topic);

function* showFindings(status) {
  for (const { topic, severity, cause, remedy } of status.findings) {
    yield problem(SEVERITY_TONES.get(severity), TOPIC_VIEWS.get(topic), heading(cause), "",
      sentence(remedy));
  }
}

// The number of keys whose only violation is that their algorithm will retire. A finding says when
// that is near.
function countRetiring({ counts }) {
  return Object.entries(counts.retires)
    .filter(([time]) => time !== "")
    .reduce((sum, [, n]) => sum + n, 0);
}

function* checkGovernance({ violations, verification }) {
  if (verification.data?.passed === false) {
    yield problem("critical", "audit", "The audit log failed verification",
      "Records were changed, removed or damaged.",
      "Treat this as a security incident. `keymoot audit verify` names the records.");
  }

  const due = violations.data && violations.data.total - countRetiring(violations.data);
  if (due > 0) {
    yield problem("warning", "policy", `${count(due, "key violates", "keys violate")} the policy`,
      "A rotation is overdue, or an algorithm is no longer allowed.",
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
  if (hasFinding(sources.status.data, "quorum")) {
    return { tone: "critical", title: "Outage: the cluster has no quorum", text };
  }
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
    ...showFindings(status.data),
    ...checkGovernance(sources),
    ...checkApprovals(sources),
    ...checkSources(sources),
  ].sort((a, b) => TONES.indexOf(a.tone) - TONES.indexOf(b.tone));

  return { verdict: verdictOf(problems, sources), problems, isKnown: true };
}
