/**
 * The health of the node that responds, from `/health`.
 */

import { Problem, hasSucceededSince, requestJson } from "./api.js";
import { pollCluster } from "./cluster.js";
import { byId, createProperties, setText, updateChildren } from "./elements.js";
import { capitalize, formatBytes, formatSentence, renderAddresses } from "./format.js";
import { startPolling } from "./polling.js";
import { logChange } from "./statuslog.js";

/** @typedef {"cache" | "queue" | "store"} Kind */
/**
 * @typedef {object} Tier
 * @property {"up" | "down"} status
 * @property {string} backend
 * @property {string} [server]
 * @property {string} breaker
 * @property {number} ping_ms
 * @property {string} [detail]
 * @property {string[]} [warnings]
 */
/** @typedef {Partial<Record<Kind, Tier>>} Tiers */

/**
 * @typedef {object} Health the response of `GET /health`
 * @property {"healthy" | "degraded" | "unhealthy"} status
 * @property {string[]} [problems]
 * @property {string} [impact]
 * @property {Tiers} components
 * @property {string} version
 * @property {string} node
 * @property {string} profile
 * @property {string} [detail]
 * @property {{max_key_bytes: number, max_value_bytes: number}} limits
 * @property {"accepted" | "stored"} default_ack
 * @property {boolean} [can_queue_writes]
 */

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 3000;

/** @type {Health | null} */
let health = null;
let nodeStatus = "";
let failure = "";
/** The last known state of the node and of each tier. @type {Map<string, string>} */
const states = new Map();

/** When the previous check began, if it failed. @type {number | null} */
let failedCheckAt = null;

let pollNow = () => {};
/** @type {PromiseWithResolvers<void>} */
const firstLoad = Promise.withResolvers();

/** Resolves when the health is known for the first time. */
export const healthLoaded = firstLoad.promise;

/** Poll the health, whichever view is shown. */
export function startHealth() {
  pollNow = startPolling(poll, INTERVAL_MS);
}

/** Poll at once. */
export function pollHealth() {
  pollNow();
}

/** Return the last known health, or null. */
export function currentHealth() {
  return health;
}

/** Return what the health check has found, such as "Healthy" or "Unreachable". Before the first check, return "". */
export function getNodeStatus() {
  return nodeStatus;
}

/** Return why the health is not current, or "". */
export function getHealthFailure() {
  return failure;
}

async function poll() {
  const [startedAt, previousFailureAt] = [performance.now(), failedCheckAt];
  failedCheckAt = null;
  try {
    show(await read());
    return true;
  } catch (error) {
    const { status, message } = /** @type {Problem} */ (error);
    const lastKnown = health === null ? "" : " This page shows the last known state.";
    if (status === 401 || status === 403) {
      setStatus("Token needed", `${formatSentence(message)}${lastKnown}`);
      return true;
    }
    failedCheckAt = startedAt;
    // A single check can time out on a busy node or a slow network, so only the second failure in a row is shown.
    if (previousFailureAt === null) return false;
    if (hasSucceededSince(previousFailureAt))
      setStatus("Health unknown", `The health check fails or is slow, but other requests succeed.${lastKnown}`);
    else setStatus("Unreachable", `${formatSentence(message)}${lastKnown}`);
    return false;
  }
}

/** @returns {Promise<Health>} */
async function read() {
  try {
    return await requestJson("/health", { isBackground: true, timeoutMs: TIMEOUT_MS });
  } catch (error) {
    // An unhealthy node responds with 503 and the same document.
    if (error instanceof Problem && error.document.components) return /** @type {Health} */ (error.document);
    throw error;
  }
}

/** @param {Health} latest */
function show(latest) {
  health = latest;
  firstLoad.resolve();
  const { status, components, version, node, profile, limits, detail } = latest;
  const tiers = /** @type {[Kind, Tier][]} */ (Object.entries(components));
  for (const [kind, tier] of tiers) {
    const state = tier.breaker === "closed" ? tier.status : `${tier.status}, circuit breaker ${tier.breaker}`;
    recordState(`${capitalize(kind)}, from this node`, state);
  }

  const properties = createProperties([
    ["Version", version],
    ["Node", node],
    ["Profile", profile],
    ["Largest key", formatBytes(limits.max_key_bytes)],
    ["Largest value", formatBytes(limits.max_value_bytes)],
    ...(detail ? [["Errors of this node", ...renderAddresses(formatSentence(detail))]] : []),
  ]);
  updateChildren(byId("node-properties"), properties);
  setText(byId("node-name"), `kvcore ${version}, node ${node}, profile ${profile}`);
  byId("dead-letters-link").hidden = !components.queue;
  setStatus(capitalize(status));
}

/**
 * @param {string} status
 * @param {string} reason why the check has failed
 */
function setStatus(status, reason = "") {
  if (status !== nodeStatus) pollCluster();
  nodeStatus = status;
  failure = reason;
  recordState("This node", status);
  document.dispatchEvent(new Event("statuschange"));
}

/**
 * @param {string} name
 * @param {string} state
 */
function recordState(name, state) {
  logChange(name, states.get(name) ?? state, state);
  states.set(name, state);
}

/**
 * Return what a tier does, or "" while the node has a problem. Only the summary then says what still works.
 *
 * @param {Kind} kind a tier that the node has
 */
export function describeTier(kind) {
  const { status, components, can_queue_writes: canQueue, default_ack: defaultAck } = health;
  if (status !== "healthy" || failure) return "";
  if (kind === "cache") return "Serves reads of cached keys, even while the store is down.";
  if (kind === "store")
    return components.cache
      ? "Has all keys. Serves listings, conditional writes, and reads of keys that are not cached."
      : "Has all keys. Serves all reads, because this node has no cache.";

  // A queue that lacks a cache that pins has a warning, so the node is not healthy then.
  if (!canQueue) return "Takes no writes, because it is less durable than the store.";
  const writes = defaultAck === "stored" ? "writes with ack=accepted" : "writes over HTTP";
  return `Accepts ${writes}, and keeps them until a worker has stored them.`;
}
