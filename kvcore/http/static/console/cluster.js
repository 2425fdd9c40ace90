/**
 * The state of every node, worker and server, from `/admin/cluster`.
 */

import { requestJson } from "./api.js";
import { hasScope, loadCaller } from "./caller.js";
import { byId } from "./elements.js";
import { capitalize } from "./format.js";
import { formatProblem } from "./notices.js";
import { startPolling } from "./polling.js";
import { logChange } from "./statuslog.js";

/**
 * @typedef {object} Metrics the response of `GET /metrics/cluster`
 * @property {number} nodes
 * @property {number} workers
 * @property {Record<string, number>} requests_per_s
 * @property {Record<string, number>} errors_per_s
 * @property {number | null} latency_p50_s
 * @property {number | null} latency_p99_s
 * @property {number | null} hit_ratio
 * @property {number | null} queue_lag_s
 * @property {number | null} cache_staleness_s
 * @property {number} connections
 * @property {number | null} memory_bytes
 * @property {string} detail
 */
/** @typedef {{address: string, role: string, version: string, status: string, detail: string}} Member */
/**
 * @typedef {Member & {id: string, host: string, uptime_s: number, requests_per_s: number | null,
 *   applied_per_s: number | null, memory_bytes: number | null}} Process
 */
/** @typedef {{backend: string, status: string, detail: string, servers: Member[]}} Tier */
/**
 * @typedef {object} Cluster
 * @property {string} status
 * @property {string[]} problems
 * @property {string} [impact]
 * @property {Metrics} metrics
 * @property {number | null} queue_waiting
 * @property {Process[]} processes
 * @property {Partial<Record<"cache" | "queue" | "store", Tier>>} tiers
 * @property {import("./tokentraffic.js").Traffic[]} [tokens] the busiest first
 */

const INTERVAL_MS = 1000;
const BADGE_INTERVAL_MS = 5000;
const TIMEOUT_MS = 8000;

/** @type {Cluster | null} */
let cluster = null;
let failure = "Loading the state of the cluster…";
/** The last known role and status of each process and server. @type {Map<string, string>} */
let states = new Map();
let pollNow = () => {};

/** Poll the cluster, whichever view is shown. */
export function startCluster() {
  const showsRates = () => !byId("view-status").hidden || !byId("view-tokens").hidden;
  pollNow = startPolling(poll, () => (showsRates() ? INTERVAL_MS : BADGE_INTERVAL_MS));
  document.addEventListener("tokenchange", pollNow);
}

/** Poll at once. */
export function pollCluster() {
  pollNow();
}

/** Return the cluster, or null if the last poll has failed. */
export function currentCluster() {
  return failure ? null : cluster;
}

/** Return the cluster as the last successful poll saw it, or null. */
export function lastKnownCluster() {
  return cluster;
}

/** Return why the console cannot see the cluster, or "". */
export function getClusterFailure() {
  return failure;
}

async function poll() {
  await loadCaller();
  if (hasScope("admin")) await read();
  else reportMissingToken();

  document.dispatchEvent(new Event("statuschange"));
  return failure === "";
}

function reportMissingToken() {
  cluster = null;
  failure = "To see the other nodes and the servers, press “Token” and enter a token with the scope “admin” for all keys.";
}

async function read() {
  try {
    cluster = (await requestJson("/admin/cluster", { isBackground: true, scope: "admin", timeoutMs: TIMEOUT_MS })).data;
    failure = "";
    recordChanges(cluster);
  } catch (error) {
    if (error.status === 401) return reportMissingToken();

    const lastKnown = cluster === null ? "" : " The servers, faults and tokens are shown in their last known state.";
    failure = `The console cannot read /admin/cluster. ${formatProblem(error)}${lastKnown}`;
  }
}

/**
 * Add a row to the table of changes for each new process, and for each new role or status.
 *
 * @param {Cluster} cluster
 */
function recordChanges({ processes, tiers }) {
  const before = states;
  states = new Map();
  for (const { role, address, host, id, status } of processes)
    states.set(`${capitalize(role)} ${address === host ? id : address}`, status);
  for (const [kind, { servers }] of Object.entries(tiers))
    for (const { address, role, status } of servers) states.set(`${capitalize(kind)} ${address}`, `${role} ${status}`);

  if (before.size === 0) return;
  for (const [name, state] of states) logChange(name, before.get(name) ?? "new", state);
}
