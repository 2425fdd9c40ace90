/**
 * The Status view, and the badge at the top of every view. Both answer "is anything wrong?". They speak for the whole
 * cluster, or say that they speak for one node.
 *
 * health.js, cluster.js and live.js poll the node, and send the event `statuschange` after each poll.
 */

import { currentCluster, getClusterFailure, lastKnownCluster, pollCluster } from "./cluster.js";
import { byId, createProperties, element, setText, updateChildren } from "./elements.js";
import { formatBytes, formatCount, formatDuration, formatNumber, formatPercent, formatRate, formatSentence, renderAddresses, renderCode } from "./format.js";
import { currentHealth, getHealthFailure, getNodeStatus, pollHealth } from "./health.js";
import { countDeadLetters, currentMetrics, pollLive } from "./live.js";
import { findRefusedTokens, showBusiestTokens, startTokenTraffic } from "./tokentraffic.js";
import { showTopology } from "./topology.js";

/** @typedef {import("./cluster.js").Metrics} Metrics */
/** @typedef {{text: string, link?: {label: string, href: string}}} Finding */

/** From the best to the worst. */
const STATUSES = ["healthy", "degraded", "unhealthy"];
/** @type {Record<string, string>} */
const FAILURE_HEADLINES = {
  Unreachable: "This node is unreachable",
  "Health unknown": "The health of this node is unknown",
  "Token needed": "You need a token to see the status",
};

/** Follow the polls. */
export function startStatus() {
  startTokenTraffic();
  document.addEventListener("statuschange", render);
}

/** Show what is known, and poll at once. */
export function showStatus() {
  render();
  pollHealth();
  pollCluster();
  pollLive();
}

function render() {
  const verdict = judge();
  const findings = [...findFaults().map((text) => ({ text })), ...findTrafficProblems()];
  showBadge(verdict);
  byId("status-link").classList.toggle("has-findings", findings.length > 0);
  if (byId("view-status").hidden) return;

  showVerdict(verdict, findings);
  showBusiestTokens();
  showTopology();

  const metrics = currentCluster()?.metrics ?? currentMetrics();
  updateChildren(byId("figures"), metrics ? createFigures(metrics) : []);
  updateChildren(byId("totals"), metrics ? createTotals(metrics) : []);
  byId("view-status").classList.toggle("disconnected", verdict.status === "unreachable");
}

/** Return the worse of the statuses of the node and the cluster, with its texts. */
function judge() {
  const nodeStatus = getNodeStatus();
  const status = nodeStatus.toLowerCase().replace(" ", "-");
  if (!STATUSES.includes(status))
    return { status, badge: nodeStatus, headline: FAILURE_HEADLINES[nodeStatus] ?? "Loading…" };

  const cluster = currentCluster();
  if (cluster !== null && STATUSES.indexOf(cluster.status) > STATUSES.indexOf(status))
    return { status: cluster.status, badge: `Cluster ${cluster.status}`, headline: `The cluster is ${cluster.status}` };

  if (explainLimitedView()) return { status, badge: `This node: ${status}`, headline: `This node is ${status}` };
  if (cluster?.status === status) return { status, badge: nodeStatus, headline: `The cluster is ${status}` };
  return { status, badge: nodeStatus, headline: `This node is ${status}, and the cluster is ${cluster.status}` };
}

/** Return why the console does not see the whole cluster, or "". */
function explainLimitedView() {
  return getClusterFailure() || formatSentence(currentCluster().metrics.detail);
}

/** Return true if the console has seen the cluster, but the last poll has failed. The failure is then a finding. */
function hasLostCluster() {
  return lastKnownCluster() !== null && currentCluster() === null;
}

/** @param {{status: string, badge: string}} verdict */
function showBadge({ status, badge }) {
  setText(byId("badge"), badge);
  byId("badge").className = status;
  byId("badge").title = currentCluster()?.problems.join("\n") || explainLimitedView();
}

/**
 * @param {{status: string, headline: string}} verdict
 * @param {Finding[]} findings
 */
function showVerdict({ status, headline }, findings) {
  const needsAttention = status === "healthy" && findings.length > 0;
  byId("verdict").className = `panel ${needsAttention ? "degraded" : status}`;
  setText(byId("headline"), needsAttention ? `${headline}, but needs attention` : headline);
  updateChildren(byId("findings"), findings.map(createFinding));
  setText(byId("impact"), status === "unreachable" ? "" : getSummary().impact);

  const allClear = status === "healthy" && !needsAttention ? "All tiers are up." : "";
  const limits = status === "unreachable" || hasLostCluster() ? "" : explainLimitedView();
  setText(byId("verdict-note"), `${allClear} ${limits}`.trim());
}

/** @param {Finding} finding */
function createFinding({ text, link }) {
  const parts = renderCode(text).flatMap((part) => (typeof part === "string" ? renderAddresses(part) : part));
  return element("li", {}, ...parts, " ", link && element("a", { href: link.href }, link.label));
}

/** Return what the summary is about: the cluster, or this node if the console knows of no problem of the cluster. */
function getSummary() {
  const [cluster, health] = [lastKnownCluster(), currentHealth()];
  const isNodeNewer = hasLostCluster() && health?.problems && !getHealthFailure();
  const { problems = [], impact = "" } = (cluster?.problems.length && !isNodeNewer ? cluster : health) ?? {};
  // The last known causes stay useful, but what worked then may not work now.
  const isCurrent = problems === cluster?.problems ? !hasLostCluster() : !getHealthFailure();
  return { problems, impact: isCurrent ? impact : "" };
}

/** Return a sentence for each cause. */
function findFaults() {
  const hasOwnFailure = hasLostCluster() && getNodeStatus() !== "Unreachable";
  const failures = [getHealthFailure(), hasOwnFailure && getClusterFailure()].filter(Boolean);
  return [...failures, ...getSummary().problems.map(formatSentence)];
}

/**
 * Yield what can be wrong although every server is up.
 *
 * @returns {Generator<Finding>}
 */
function* findTrafficProblems() {
  const errors = sum((currentCluster()?.metrics ?? currentMetrics())?.errors_per_s ?? {});
  const isExplained = getSummary().problems.length > 0;
  if (errors > 0 && !isExplained) yield { text: `Requests fail at a rate of ${formatRate(errors)}.` };

  yield* findRefusedTokens();

  if (countDeadLetters() > 0) {
    const text = `The store has refused ${formatCount(countDeadLetters(), "accepted write")}.`;
    yield { text, link: { label: "Show the dead letters", href: "#dead-letters" } };
  }
}

/** @param {Metrics} metrics */
function createFigures(metrics) {
  const { cache, queue } = lastKnownCluster()?.tiers ?? currentHealth()?.components ?? {};
  const waiting = currentCluster()?.queue_waiting ?? null;
  const knowsWorkers = !metrics.detail && !currentCluster()?.processes.some(({ status }) => status === "unknown");
  const isStuck = waiting && knowsWorkers && !metrics.workers && metrics.queue_lag_s === null;
  const figures = [
    ["Requests", formatRate(sum(metrics.requests_per_s))],
    ["Errors", formatRate(sum(metrics.errors_per_s))],
    ["Latency, p99", formatDuration(metrics.latency_p99_s)],
    cache && ["Hit rate", formatPercent(metrics.hit_ratio)],
    cache && ["Cache staleness", formatDuration(metrics.cache_staleness_s)],
    queue && ["Queue lag", isStuck ? "no worker" : formatDuration(metrics.queue_lag_s)],
    queue && lastKnownCluster() && ["Waiting messages", waiting === null ? "unknown" : formatNumber(waiting)],
  ];
  return createProperties(figures.filter(Boolean));
}

/** @param {Metrics} metrics */
function createTotals({ nodes, workers, memory_bytes: memory, connections }) {
  return createProperties([
    ["Nodes", nodes],
    ...(currentHealth()?.components.queue ? [["Workers", workers]] : []),
    ["Memory", memory === null ? "–" : formatBytes(memory)],
    ["Connections", formatNumber(connections)],
  ]);
}

/** @param {Record<string, number>} rates */
function sum(rates) {
  return Object.values(rates).reduce((total, rate) => total + rate, 0);
}
