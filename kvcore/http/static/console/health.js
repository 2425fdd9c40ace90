/**
 * The health of the node: the Health view, and the status that the badge starts from.
 */

import { Problem, hasSucceededSince, requestJson } from "./api.js";
import { setNodeStatus } from "./badge.js";
import { byId, element, setChildren, setProperties, setText } from "./elements.js";
import { formatBytes, formatDuration, renderAddresses } from "./format.js";
import { startPolling } from "./polling.js";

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
const MAX_CHANGES = 50;
const STATUS = { healthy: "Healthy", degraded: "Degraded", unhealthy: "Unhealthy" };

/** @type {Health | null} */
let health = null;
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

async function poll() {
  const [startedAt, previousFailureAt] = [performance.now(), failedCheckAt];
  failedCheckAt = null;
  try {
    show(await read());
    return true;
  } catch (error) {
    const { status, message } = /** @type {Problem} */ (error);
    const lastKnown = health === null ? "" : " This is the last known state:";
    if (status === 401 || status === 403) {
      showStatus("Token needed", `${message}${lastKnown}`);
      return true;
    }
    failedCheckAt = startedAt;
    // A single check can time out on a busy node or a slow network, so only the second failure in a row is shown.
    if (previousFailureAt === null) return false;
    if (hasSucceededSince(previousFailureAt))
      showStatus("Health unknown", `The health check fails or is slow, but other requests succeed.${lastKnown}`);
    else showStatus("Unreachable", `${message}${lastKnown}`);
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
  const { status, components, version, node, profile, limits } = latest;
  const tiers = /** @type {[Kind, Tier][]} */ (Object.entries(components));
  showStatus(STATUS[status], formatSummary(tiers) + (latest.detail ? ` The node says: ${latest.detail}` : ""));
  for (const [kind, tier] of tiers)
    recordState(kind, tier.breaker === "closed" ? tier.status : `${tier.status}, circuit breaker ${tier.breaker}`);
  byId("dead-letters-link").hidden = !components.queue;
  setChildren(byId("tiers"), ...tiers.map(([kind, tier]) => createCard(kind, tier, components)));
  setProperties(byId("node-properties"), [
    ["Version", version],
    ["Node", node],
    ["Profile", profile],
    ["Largest key", formatBytes(limits.max_key_bytes)],
    ["Largest value", formatBytes(limits.max_value_bytes)],
  ]);
  setText(byId("node-name"), `kvcore ${version}, node ${node}, profile ${profile}`);
}

/**
 * @param {string} status
 * @param {string} summary
 */
function showStatus(status, summary) {
  const name = status.toLowerCase().replace(" ", "-");
  recordState("node", status);
  setNodeStatus(status);
  if (byId("health-summary").textContent !== summary) setChildren(byId("health-summary"), ...renderAddresses(summary));
  byId("health-summary").className = `summary ${name}`;
  byId("tiers").classList.toggle("outdated", name === "unreachable" || name === "health-unknown");
}

/**
 * @param {Kind} kind
 * @param {Tier} tier
 * @param {Tiers} tiers
 */
function createCard(kind, { status, backend, server, breaker, ping_ms: ping, detail, warnings = [] }, tiers) {
  const properties = element("dl", { class: "properties" });
  setProperties(properties, [
    ["Status", element("span", { class: status }, status)],
    ["Backend", backend],
    ["Server", ...renderAddresses(server || "–")],
    ["Ping", formatDuration(ping / 1000)],
    ["Circuit breaker", breaker],
  ]);
  return element(
    "article",
    { class: `panel tier ${status}${warnings.length > 0 ? " warned" : ""}`, "aria-labelledby": `tier-${kind}` },
    element("h2", { id: `tier-${kind}` }, kind[0].toUpperCase() + kind.slice(1)),
    properties,
    detail ? element("p", { class: "down" }, ...renderAddresses(detail)) : null,
    ...warnings.map((warning) => element("p", { class: "warning" }, "Warning: ", ...renderAddresses(warning))),
    element("p", {}, (status === "up" ? UP_DESCRIPTIONS : DOWN_DESCRIPTIONS)[kind](tiers)),
    status === "up"
      ? null
      : element(
          "p",
          {},
          "To find the cause, run ",
          element("code", {}, "kvctl doctor"),
          " with the configuration of this node.",
        ),
  );
}

/**
 * Add a row to the table of changes if a state has changed.
 *
 * @param {string} name
 * @param {string} state
 */
function recordState(name, state) {
  const before = states.get(name);
  states.set(name, state);
  if (before === state || before === undefined) return;
  const rows = byId("changes").tBodies[0];
  const now = new Date();
  const time = element("time", { datetime: now.toISOString() }, now.toLocaleTimeString([], { hourCycle: "h23" }));
  rows.prepend(
    element("tr", {}, element("td", {}, time), element("td", {}, name), element("td", {}, `${before} → ${state}`)),
  );
  if (rows.children.length > MAX_CHANGES) rows.lastElementChild.remove();
  byId("changes").hidden = false;
  byId("no-changes").hidden = true;
}

// --- what the state of a tier means for reads and writes; the source is docs/understand/guarantees.md -----------------

/** @param {[Kind, Tier][]} tiers */
function formatSummary(tiers) {
  const down = tiers.filter(([, { status }]) => status === "down").map(([kind]) => kind);
  if (down.length > 0) return `The ${down.join(" and the ")} ${down.length === 1 ? "is" : "are"} down.`;
  const withWarnings = tiers.filter(([, { warnings }]) => warnings?.length).map(([kind]) => kind);
  if (withWarnings.length > 0)
    return `All tiers are up, but see the warnings of the ${withWarnings.join(" and the ")}.`;
  return tiers.some(([, { breaker }]) => breaker !== "closed")
    ? "All tiers are up again. A circuit breaker still limits the calls to one of them."
    : "All tiers are up.";
}

/** @type {Record<Kind, (tiers: Tiers) => string>} */
const UP_DESCRIPTIONS = {
  cache: () => "Serves reads of cached keys, even while the store is down.",
  queue: ({ store }) => {
    if (!health?.can_queue_writes) return "Takes no writes, because it is less durable than the store.";
    const writes = health.default_ack === "stored" ? "writes with ack=accepted" : "writes";
    return store?.status === "up"
      ? `Accepts ${writes}, which workers then bring to the store.`
      : `Accepts ${writes}, and keeps them until the store is back.`;
  },
  store: ({ cache }) =>
    cache
      ? "Has all keys. Serves listings, conditional writes, and reads of keys that are not cached."
      : "Has all keys. Serves all reads, because this node has no cache.",
};

/** @type {Record<Kind, (tiers: Tiers) => string>} */
const DOWN_DESCRIPTIONS = {
  cache: ({ store }) =>
    store?.status === "up"
      ? "Reads go to the store, which is slower. Writes still work."
      : "Reads fail, because the store is down too.",
  queue: ({ store }) =>
    store?.status === "up"
      ? `Writes go directly to the store${health?.default_ack === "stored" ? "" : ", which is slower"}. The queue keeps the writes that it has accepted.`
      : "Writes fail, because the store is down too.",
  store: ({ cache, queue }) => {
    const reads =
      cache?.status === "up"
        ? "Cached keys can still be read. Other reads and listings fail."
        : `Reads fail, because ${cache ? "the cache is down too" : "this node has no cache"}.`;
    if (queue?.status !== "up" || !health?.can_queue_writes) return `${reads} Writes fail.`;
    return health.default_ack === "stored"
      ? `${reads} Writes fail, unless they have ack=accepted and no condition.`
      : `${reads} Writes wait in the queue. Those with a condition or ack=stored fail.`;
  },
};
