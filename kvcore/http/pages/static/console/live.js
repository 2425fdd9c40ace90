/**
 * The Live view: what the node does now, from `/metrics`, and the state of the queue.
 */

import { Problem, request, requestJson } from "./api.js";
import { Chart } from "./chart.js";
import { byId, fill, fillFacts, setText } from "./elements.js";
import { bytes, counted, number, relativeTime } from "./format.js";
import { currentHealth, healthKnown } from "./health.js";
import { sentences } from "./notices.js";
import { startPolling } from "./polling.js";
import { increases, parseMetrics, quantileOf, sums } from "./prometheus.js";

const INTERVAL_MS = 2000;
const QUEUE_INTERVAL_MS = 10_000;
/** Rates are averages over this many readings: 10 seconds. */
const READINGS = 5;
/** @type {Record<string, string>} */
const OPERATIONS = {
  getValue: "Reads",
  getRawValue: "Reads",
  putValue: "Writes",
  putRawValue: "Writes",
  deleteValue: "Deletes",
  deleteRawValue: "Deletes",
  deleteKeys: "Deletes",
  listKeys: "Listings",
  runBatch: "Batches",
};
/** Errors that clients expect: the key does not exist, or has another version. */
const EXPECTED = ["404", "412"];
const DURATION = "kvcore_http_request_duration_seconds";

/** @type {Record<string, string>} */
const CHANNELS = { writes: "Writes", refreshes: "Cache refreshes" };

const charts = {
  requests: new Chart("Requests", "Requests for keys per second", 1),
  latency: new Chart("Latency", "Time to answer requests for keys", 0.001, milliseconds),
  errors: new Chart("Errors", "Errors per second, except 404 and 412", 1),
  hits: new Chart("Cache hits", "Reads that the cache answers", 1, percent),
  queue: new Chart("Queue", "Messages that wait for a worker", 10),
  lag: new Chart("Lag", "Time for a write to pass through the queue", 0.001, milliseconds),
};

/** @typedef {{at: number, process: number, metrics: import("./prometheus.js").Metrics}} Reading */

/** @type {Reading[]} */
let readings = [];
let pollNow = () => {};

/** Poll the metrics, whichever view is shown, so that the charts have a history. */
export function startLive() {
  fill(byId("charts"), ...Object.values(charts).map((chart) => chart.figure));
  startPolling(pollMetrics, INTERVAL_MS);
  pollNow = startPolling(pollQueue, QUEUE_INTERVAL_MS);
}

/** Ask for the state of the queue at once. */
export function pollLive() {
  pollNow();
}

async function pollMetrics() {
  try {
    const response = await request("/metrics", { isBackground: true });
    const metrics = parseMetrics(await response.text());
    const process = valueOf(metrics, "process_start_time_seconds");
    const now = { at: Date.now(), process, metrics };
    const before = readings.filter((reading) => reading.process === process).slice(-READINGS)[0];
    readings = [...readings.slice(-4 * READINGS), now];
    showNode(metrics);
    if (before) showRates(before, now);
    setText(
      byId("live-note"),
      areMixed()
        ? "Several nodes answer at this address, and the charts mix them. Open the console at the address of one node."
        : "",
    );
    return true;
  } catch (error) {
    const problem = error instanceof Problem ? sentences(error) : "The connection was lost.";
    setText(byId("live-note"), `The console cannot read the metrics. ${problem}`);
    return error instanceof Problem && error.status > 0;
  }
}

/** Return true if the responses come from several nodes in turn, as behind a load balancer. */
function areMixed() {
  const turns = readings.map(({ process }) => process).filter((process, at, all) => process !== all[at - 1]);
  return new Set(turns).size < turns.length;
}

/** @param {import("./prometheus.js").Metrics} metrics */
function showNode(metrics) {
  fillFacts(byId("live-facts"), [
    ["Started", relativeTime(new Date(valueOf(metrics, "process_start_time_seconds") * 1000))],
    ["Memory", bytes(valueOf(metrics, "process_resident_memory_bytes"))],
    ["Connections", number(valueOf(metrics, "kvcore_http_connections"))],
  ]);
}

/**
 * @param {import("./prometheus.js").Metrics} metrics
 * @param {string} name
 */
function valueOf(metrics, name) {
  return metrics.get(name)?.[0].value ?? 0;
}

/**
 * @param {Reading} before
 * @param {Reading} now
 */
function showRates(before, now) {
  const grown = (/** @type {string} */ name) => increases(before.metrics, now.metrics, name);
  const perSecond = (/** @type {Map<string, number>} */ counts) =>
    new Map([...counts].map(([name, count]) => [name, (count * 1000) / (now.at - before.at)]));
  const requests = grown(`${DURATION}_count`);
  const counts = sums(requests, ({ operation }) => OPERATIONS[operation]);
  charts.requests.add(
    perSecond(
      new Map(["Reads", "Writes", "Deletes", "Listings", "Batches"].map((name) => [name, counts.get(name) ?? 0])),
    ),
  );
  const errors = sums(requests, ({ status }) =>
    status >= "4" && !EXPECTED.includes(status) ? `Status ${status}` : undefined,
  );
  const isSeen = (/** @type {string} */ name) => charts.errors.names.includes(name) || errors.get(name) !== 0;
  charts.errors.add(perSecond(new Map([...errors].filter(([name]) => isSeen(name)))));
  charts.errors.say(charts.errors.names.length === 0 ? "None" : "");
  const buckets = grown(`${DURATION}_bucket`).filter(({ labels }) => labels.operation in OPERATIONS);
  charts.latency.add(
    new Map([
      ["Median", quantileOf(buckets, 0.5)],
      ["99th percentile", quantileOf(buckets, 0.99)],
    ]),
  );
  const reads = sums(grown("kvcore_cache_reads_total"), ({ result }) =>
    result === "hit" || result === "negative" ? "hits" : "others",
  );
  const [hits, others] = [reads.get("hits") ?? 0, reads.get("others") ?? 0];
  charts.hits.add(new Map([["Hits", hits + others === 0 ? null : hits / (hits + others)]]));
}

// --- the queue ------------------------------------------------------------------------------------------------------

async function pollQueue() {
  await healthKnown;
  const hasQueue = currentHealth()?.components.queue !== undefined;
  charts.queue.figure.hidden = charts.lag.figure.hidden = !hasQueue;
  const queue = hasQueue && !byId("view-live").hidden ? await ask("/admin/queue", charts.queue) : null;
  if (queue === null) return true;
  const channels = /** @type {[string, Record<string, number | null>][]} */ (Object.entries(queue.channels));
  charts.queue.add(new Map(channels.map(([channel, { waiting }]) => [CHANNELS[channel], waiting])));
  if (queue.channels.writes.consumers === 0) {
    charts.queue.say("No worker takes the writes. Start one with “kvctl worker”.", true);
    return true; // the measurement below would stay in the queue
  }
  if (queue.dead_letters) charts.queue.say(counted(queue.dead_letters, "dead letter"));
  const lag = await ask("/admin/queue/lag", charts.lag);
  charts.lag.add(new Map([["Lag", lag && lag.lag_s]]));
  return true;
}

/**
 * Return data of the administration. If it is not available, show why in a chart and return null.
 *
 * @param {string} path
 * @param {Chart} chart
 */
async function ask(path, chart) {
  try {
    const { data } = await requestJson(path, { isBackground: true, scope: "admin" });
    chart.say("");
    return data;
  } catch (error) {
    chart.say(sentences(/** @type {Problem} */ (error)));
    return null;
  }
}

/** @param {number | null | undefined} share */
function percent(share) {
  return typeof share === "number" ? `${number(share * 100)}%` : "–";
}

/** @param {number | null | undefined} seconds */
function milliseconds(seconds) {
  return typeof seconds === "number" ? `${number(seconds * 1000)} ms` : "–";
}
