/**
 * Every node, worker and server in one picture. Each tier also says how this node sees it, which is all that a token
 * without the scope `admin` gets.
 */

import { getClusterFailure, lastKnownCluster } from "./cluster.js";
import { byId, createProperties, element, updateChildren } from "./elements.js";
import { capitalize, formatBytes, formatCount, formatDuration, formatNumber, renderAddresses } from "./format.js";
import { currentHealth, describeTier, getHealthFailure } from "./health.js";

/** @typedef {import("./cluster.js").Member} Member */
/** @typedef {import("./cluster.js").Process} Process */
/** @typedef {import("./health.js").Kind} Kind */

/** The class of each status. Others are neutral. @type {Record<string, string>} */
const TONES = { healthy: "good", up: "good", degraded: "warn", unhealthy: "bad", down: "bad", gone: "bad" };
const LEADING_ROLES = ["master", "primary"];

/** Draw the last known state. */
export function showTopology() {
  const cluster = lastKnownCluster();
  const [cache, queue, store] = ["cache", "queue", "store"].map(createTier);
  byId("topology").classList.toggle("old-members", getClusterFailure() !== "");
  byId("topology").classList.toggle("old-health", getHealthFailure() !== "");
  if (cluster === null) {
    updateChildren(byId("topology"), [element("div", { class: "tiers" }, cache, queue, store)]);
    return;
  }

  const nodes = cluster.processes.filter(({ role }) => role === "node");
  const workers = cluster.processes.filter(({ role }) => role === "worker");
  const belowQueue = workers.length > 0 ? [createLink("batches"), createProcesses("Workers", workers)] : [];
  const branches = [
    cache && element("div", {}, createLink("reads"), cache),
    queue && element("div", {}, createLink("accepted writes"), queue, ...belowQueue),
    store && element("div", {}, createLink(cache ? "misses, stored writes" : "reads, writes"), store),
  ];
  updateChildren(byId("topology"), [createProcesses("Nodes", nodes), element("div", { class: "branches" }, ...branches)]);
}

/** @param {string} label what flows along the arrow */
function createLink(label) {
  return element("div", { class: "link", "aria-hidden": "true" }, element("span", {}, label));
}

/**
 * @param {string} title
 * @param {Process[]} processes
 */
function createProcesses(title, processes) {
  const healthy = processes.filter(({ status }) => status === "healthy").length;
  const cards = processes.map((process) => {
    const { role, version, requests_per_s: requests, applied_per_s: applied, memory_bytes: memory } = process;
    const [rate, unit] = role === "node" ? [requests, "requests"] : [applied, "writes"];
    const facts = [rate !== null && `${formatNumber(rate)} ${unit}/s`, memory !== null && formatBytes(memory)];
    const card = createCard({ ...process, version: `kvcore ${version}` }, facts.filter(Boolean).join(" · "));
    card.title = `${role} ${process.id} on ${process.host}`;
    return card;
  });
  return createGroup(title, `${healthy} of ${processes.length} healthy`, null, element("ul", {}, ...cards));
}

/**
 * Return the box of a tier, or null if there is no such tier.
 *
 * @param {Kind} kind
 */
function createTier(kind) {
  const ofCluster = lastKnownCluster()?.tiers[kind];
  const ofNode = currentHealth()?.components[kind];
  if (!ofCluster && !ofNode) return null;

  const { backend, status } = getClusterFailure() ? (ofNode ?? ofCluster) : (ofCluster ?? ofNode);
  const { servers = [], detail } = ofCluster ?? {};
  return createGroup(
    capitalize(kind),
    servers.length > 1 ? `${backend}, ${formatCount(servers.length, "server")}` : backend,
    status,
    ofNode && element("p", { class: "note" }, describeTier(kind)),
    ofCluster && element("ul", {}, ...servers.map((server) => createCard(server))),
    detail && detail !== ofNode?.detail ? element("p", { class: "detail" }, detail) : null,
    ofNode && createConnection(servers.some((server) => server.detail === ofNode.detail) ? { ...ofNode, detail: "" } : ofNode),
  );
}

/** @param {import("./health.js").Tier} tier as this node sees it */
function createConnection({ status, server, breaker, ping_ms: ping, detail, warnings = [] }) {
  const properties = createProperties([
    ["From this node", element("span", { class: status }, status)],
    ["Ping", formatDuration(ping / 1000)],
    ["Circuit breaker", breaker],
    ["Server", ...renderAddresses(server || "–")],
  ]);
  const advice = ["To find the cause, run ", element("code", {}, "kvctl doctor"), " with the configuration of this node."];
  return element(
    "div",
    { class: "connection" },
    element("dl", { class: "properties" }, ...properties),
    detail ? element("p", { class: "down" }, ...renderAddresses(detail)) : null,
    ...warnings.map((warning) => element("p", { class: "warning" }, "Warning: ", ...renderAddresses(warning))),
    status === "up" ? null : element("p", {}, ...advice),
  );
}

/**
 * @param {string} title
 * @param {string} note
 * @param {string | null} status
 * @param {...import("./elements.js").Child} content
 */
function createGroup(title, note, status, ...content) {
  return element(
    "section",
    { class: `panel group ${title.toLowerCase()} ${TONES[status ?? ""] ?? ""}`, "aria-label": title },
    element(
      "div",
      { class: "heading" },
      element("h3", {}, title),
      element("span", { class: "note" }, note),
      status && createStatus(status),
    ),
    ...content,
  );
}

/**
 * @param {Member} member
 * @param {string} facts
 */
function createCard({ address, role, version, status, detail }, facts = "") {
  return element(
    "li",
    { class: `member ${TONES[status] ?? ""}` },
    element("strong", { class: address ? "address" : null }, address || version || "Unknown server"),
    createStatus(status),
    element(
      "p",
      { class: "note" },
      element("span", { class: LEADING_ROLES.includes(role) ? "role leading" : "role" }, role),
      address && version ? ` ${version}` : null,
    ),
    facts ? element("p", { class: "note" }, facts) : null,
    detail ? element("p", { class: "detail" }, capitalize(detail)) : null,
  );
}

/** @param {string} status */
function createStatus(status) {
  return element("span", { class: `state ${TONES[status] ?? ""}` }, status);
}
