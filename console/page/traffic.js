// SPDX-License-Identifier: Apache-2.0
//
// Turns the servers' counters into rates and latency percentiles for the last few minutes.

export const WINDOW_MS = 5 * 60 * 1000;
export const GAP_MS = 30 * 1000; // readings that are further apart are not compared

// Administration and monitoring, which include the console's own requests. The members of a batch
// are counted by themselves.
const IGNORED_GROUPS = new Set([
  "alert", "approval", "audit", "batch", "cluster", "hsm", "identity", "master-key", "metrics",
  "policy", "progress", "server",
]);
const IGNORED_OPERATIONS = new Set(["key.inspect", "key.list", "key.show", "token.list"]);

/** The points, oldest first: {time, all, servers}. Their values are results of summarize(). */
export const points = [];

let last = { finishedMs: 0, readings: new Map() };

function isApplication(operation = "") {
  return !IGNORED_GROUPS.has(operation.split(".")[0]) && !IGNORED_OPERATIONS.has(operation);
}

function addTo(map, key, value) {
  map.set(key, (map.get(key) ?? 0) + value);
}

function read(samples) {
  const reading = { seconds: 0, requests: 0, failures: 0, buckets: new Map() };

  for (const { name, labels, value } of samples) {
    if (name === "keymoot_time_seconds") reading.seconds = value;
    if (!isApplication(labels.operation)) continue;

    if (name === "keymoot_requests_total") {
      reading.requests += value;
      if (labels.outcome !== "success") reading.failures += value;
    } else if (name === "keymoot_request_duration_seconds_bucket") {
      addTo(reading.buckets, labels.le === "+Inf" ? Infinity : Number(labels.le), value);
    }
  }
  return reading;
}

/** Returns the rates between two readings, or null if the server has restarted in between. */
function difference(before, after) {
  const seconds = after.seconds - before.seconds;

  if (seconds <= 0 || seconds * 1000 > GAP_MS || after.requests < before.requests) return null;
  return {
    requests: (after.requests - before.requests) / seconds,
    failures: Math.max(after.failures - before.failures, 0) / seconds,
    buckets: [...after.buckets].map(
      ([bound, n]) => [bound, (n - (before.buckets.get(bound) ?? 0)) / seconds]),
  };
}

/** Interpolates within a bucket, as Prometheus does. Returns milliseconds, or null. */
function percentile(buckets, fraction) {
  const sorted = [...buckets].sort(([a], [b]) => a - b);
  const rank = fraction * (sorted.at(-1)?.[1] ?? 0);
  let [lowBound, lowCount] = [0, 0];

  if (rank <= 0) return null;
  for (const [bound, n] of sorted) {
    if (n >= rank && bound !== Infinity) {
      return 1000 * (lowBound + (bound - lowBound) * (rank - lowCount) / (n - lowCount));
    }
    if (bound !== Infinity) [lowBound, lowCount] = [bound, n];
  }
  return 1000 * lowBound;
}

function summarize(differences) {
  const sum = (name) => differences.reduce((result, each) => result + each[name], 0);
  const buckets = new Map();

  for (const [bound, n] of differences.flatMap((each) => each.buckets)) addTo(buckets, bound, n);
  return {
    requests: sum("requests"),
    successes: Math.max(sum("requests") - sum("failures"), 0),
    failures: sum("failures"),
    median: percentile(buckets, 0.5),
    p99: percentile(buckets, 0.99),
  };
}

/** Adds a point if the source has a new result. */
export function record(source) {
  if (!source.data || source.finished_ms === last.finishedMs) return;

  const readings = new Map(source.data.servers.map(({ name, samples }) => [name, read(samples)]));
  const differences = new Map();

  for (const [name, reading] of readings) {
    const rates = last.readings.has(name) && difference(last.readings.get(name), reading);
    if (rates) differences.set(name, rates);
  }
  last = { finishedMs: source.finished_ms, readings };
  if (differences.size === 0) return;

  points.push({
    time: Date.now() - source.age_ms,
    all: summarize([...differences.values()]),
    servers: new Map([...differences].map(([name, rates]) => [name, summarize([rates])])),
  });
  while (points.length > 0 && points[0].time < Date.now() - WINDOW_MS) points.shift();
}

/** Returns the newest point unless it is old. */
export function current() {
  const point = points.at(-1);

  return point && Date.now() - point.time < GAP_MS ? point : null;
}

/** Rounds a rate or a latency for display. */
export function rounded(value) {
  return value.toLocaleString("en-US", { maximumFractionDigits: value < 10 ? 1 : 0 });
}
