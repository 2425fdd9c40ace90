/**
 * The Cluster view: every node, worker and server in one picture, from `/admin/cluster`.
 */

import { requestJson } from "./api.js";
import { byId, element, setText } from "./elements.js";
import { formatBytes, formatCount, formatDuration, formatNumber, formatPercent } from "./format.js";
import { formatProblem } from "./notices.js";
import { startPolling } from "./polling.js";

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
 * @property {Metrics} metrics
 * @property {number | null} queue_waiting
 * @property {Process[]} processes
 * @property {Partial<Record<"cache" | "queue" | "store", Tier>>} tiers
 */

const INTERVAL_MS = 1000;
const TIMEOUT_MS = 8000;
const MAX_CHANGES = 50;
/** The class of each status. Others are neutral. @type {Record<string, string>} */
const TONES = { healthy: "good", up: "good", degraded: "warn", unhealthy: "bad", down: "bad", gone: "bad" };
const LEADING_ROLES = ["master", "primary"];

/** The last known role and status of each process and server. @type {Map<string, string>} */
let states = new Map();
let mayAskForToken = false;
let pollNow = () => {};

/** Poll the cluster while its view is shown. */
export function startCluster() {
  pollNow = startPolling(poll, INTERVAL_MS);
}

/** Poll at once, and ask for a token if the node needs one. */
export function showCluster() {
  mayAskForToken = true;
  pollNow();
}

async function poll() {
  if (byId("view-cluster").hidden) {
    states.clear(); // the times of changes in the meantime are unknown
    return true;
  }
  const isBackground = !mayAskForToken;
  mayAskForToken = false;
  try {
    show((await requestJson("/admin/cluster", { isBackground, scope: "admin", timeoutMs: TIMEOUT_MS })).data);
    return true;
  } catch (error) {
    const isShown = byId("topology").hasChildNodes();
    const problem = formatProblem(/** @type {import("./api.js").Problem} */ (error));
    showSummary("unreachable", `${problem}${isShown ? " This is the last known state." : ""}`);
    return false;
  }
}

/** @param {Cluster} cluster */
function show(cluster) {
  const { status, problems, processes, tiers } = cluster;
  const nodes = processes.filter(({ role }) => role === "node");
  const workers = processes.filter(({ role }) => role === "worker");
  const remarks = new Set([`the cluster is ${status}`, ...problems, cluster.metrics.detail].filter(Boolean));
  showSummary(status, [...remarks].map((text) => `${capitalize(text)}.`).join(" "));
  update(byId("cluster-figures"), createFigures(cluster));
  const columns = [
    tiers.cache && [createLink("reads"), createTier("Cache", tiers.cache)],
    tiers.queue && [
      createLink("accepted writes"),
      createTier("Queue", tiers.queue),
      ...(workers.length > 0 ? [createLink("batches"), createProcesses("Workers", workers)] : []),
    ],
    tiers.store && [
      createLink(tiers.cache ? "misses, stored writes" : "reads, writes"),
      createTier("Store", tiers.store),
    ],
  ];
  update(byId("topology"), [
    createProcesses("Nodes", nodes),
    element("div", { class: "branches" }, ...columns.map((parts) => parts && element("div", {}, ...parts))),
  ]);
  recordChanges(cluster);
}

/**
 * @param {string} status
 * @param {string} text
 */
function showSummary(status, text) {
  setText(byId("cluster-summary"), text);
  byId("cluster-summary").className = `summary ${status}`;
  byId("view-cluster").classList.toggle("disconnected", status === "unreachable");
}

/**
 * Replace the children of an element, but keep the nodes that are unchanged, so that a text selection survives.
 *
 * @param {Node} parent
 * @param {Node[]} children
 */
function update(parent, children) {
  const present = [...parent.childNodes];
  present.slice(children.length).forEach((child) => child.remove());
  children.forEach((child, index) => {
    const old = present[index];
    if (old === undefined) parent.appendChild(child);
    else if (old.cloneNode().isEqualNode(child.cloneNode())) update(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
}

/** @param {Cluster} cluster */
function createFigures({ metrics, tiers, queue_waiting: waiting }) {
  const sum = (/** @type {Record<string, number>} */ rates) => Object.values(rates).reduce((a, b) => a + b, 0);
  const isStuck = waiting && !metrics.workers && metrics.queue_lag_s === null;
  const figures = [
    ["Requests", `${formatNumber(sum(metrics.requests_per_s))}/s`],
    ["Errors", `${formatNumber(sum(metrics.errors_per_s))}/s`],
    ["Latency, p99", formatDuration(metrics.latency_p99_s)],
    tiers.cache && ["Hit rate", formatPercent(metrics.hit_ratio)],
    tiers.cache && ["Cache staleness", formatDuration(metrics.cache_staleness_s)],
    tiers.queue && ["Queue lag", isStuck ? "no worker" : formatDuration(metrics.queue_lag_s)],
    tiers.queue && ["Waiting messages", formatNumber(waiting)],
  ];
  return figures
    .filter((figure) => figure !== undefined)
    .map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value)));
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
  return createGroup(title, `${healthy} of ${processes.length} healthy`, null, "", cards);
}

/**
 * @param {string} title
 * @param {Tier} tier
 */
function createTier(title, { backend, status, detail, servers }) {
  const cards = servers.map((server) => createCard(server));
  const note = servers.length > 1 ? `${backend}, ${formatCount(servers.length, "server")}` : backend;
  return createGroup(title, note, status, detail, cards);
}

/**
 * @param {string} title
 * @param {string} note
 * @param {string | null} status
 * @param {string} detail
 * @param {HTMLElement[]} cards
 */
function createGroup(title, note, status, detail, cards) {
  return element(
    "section",
    { class: `panel group ${title.toLowerCase()} ${TONES[status ?? ""] ?? ""}`, "aria-label": title },
    element(
      "div",
      { class: "heading" },
      element("h2", {}, title),
      element("span", { class: "note" }, note),
      status && createStatus(status),
    ),
    element("ul", {}, ...cards),
    detail ? element("p", { class: "detail" }, detail) : null,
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
  const rows = byId("cluster-changes").tBodies[0];
  const now = new Date();
  for (const [name, state] of states) {
    if (before.size === 0 || before.get(name) === state) continue;
    const time = element("time", { datetime: now.toISOString() }, now.toLocaleTimeString([], { hourCycle: "h23" }));
    const cells = [time, name, `${before.get(name) ?? "new"} → ${state}`];
    rows.prepend(element("tr", {}, ...cells.map((cell) => element("td", {}, cell))));
  }
  while (rows.children.length > MAX_CHANGES) rows.lastElementChild.remove();
  byId("cluster-changes").hidden = rows.children.length === 0;
  byId("no-cluster-changes").hidden = rows.children.length > 0;
}

/** @param {string} text */
function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}
