/**
 * The status at the top of every view. It speaks for the whole cluster, or says that it speaks for one node.
 */

import { requestJson } from "./api.js";
import { hasScope, loadCaller } from "./caller.js";
import { byId, setText } from "./elements.js";
import { startPolling } from "./polling.js";

const INTERVAL_MS = 5000;
const TIMEOUT_MS = 8000;
/** From the best to the worst. */
const STATUSES = ["healthy", "degraded", "unhealthy"];

let nodeStatus = "";
/** Null if the console cannot see the cluster. @type {import("./cluster.js").Cluster | null} */
let cluster = null;
let pollNow = () => {};

/** Poll the cluster, whichever view is shown. */
export function startBadge() {
  pollNow = startPolling(poll, INTERVAL_MS);
  document.addEventListener("tokenchange", pollNow);
}

/** @param {string} status what the health check of this node has found, such as "Healthy" or "Unreachable" */
export function setNodeStatus(status) {
  if (status === nodeStatus) return;
  nodeStatus = status;
  show();
  pollNow();
}

async function poll() {
  await loadCaller();
  cluster = hasScope("admin") ? await readCluster() : null;
  show();
  return cluster !== null;
}

async function readCluster() {
  try {
    return (await requestJson("/admin/cluster", { isBackground: true, timeoutMs: TIMEOUT_MS })).data;
  } catch {
    return null; // for example, a proxy blocks /admin
  }
}

function show() {
  const { text, status, hint } = describe();
  const badge = byId("badge");
  setText(badge, text);
  badge.className = status.replace(" ", "-");
  badge.title = hint;
}

function describe() {
  const status = nodeStatus.toLowerCase();
  if (!STATUSES.includes(status)) return { text: nodeStatus, status, hint: "" };

  const problems = cluster?.problems.join("\n") ?? "";
  if (cluster !== null && STATUSES.indexOf(cluster.status) > STATUSES.indexOf(status))
    return { text: `Cluster ${cluster.status}`, status: cluster.status, hint: problems };

  const whyOnlyThisNode =
    cluster === null ? "To see the cluster, you need the scope “admin” and access to /admin." : cluster.metrics.detail;
  if (whyOnlyThisNode) return { text: `This node: ${status}`, status, hint: whyOnlyThisNode };
  return { text: nodeStatus, status, hint: problems };
}
