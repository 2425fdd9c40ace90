/**
 * The time on the node. Expiries and versions come from the node's clock, and the browser's clock may be hours off.
 */

/** The `Date` header has whole seconds, so the node's time is up to this much later. */
const RESOLUTION_MS = 1000;

/** The node's time when `performance.now` was 0. The browser's clock counts until a response contradicts it. */
let originMs = Date.now() - performance.now();

/** Return the time on the node, in Unix milliseconds. */
export function nodeNow() {
  return originMs + performance.now();
}

/**
 * Return true if a time has passed on the node.
 *
 * @param {string | null} time RFC 3339, or null for never
 */
export function hasPassed(time) {
  return time !== null && Date.parse(time) <= nodeNow();
}

/**
 * Correct the time if a response, which has just arrived, shows that it is wrong.
 *
 * @param {string | null} date the `Date` header
 * @param {number} sentAt when the request was sent, in the milliseconds of `performance.now`
 */
export function followNodeClock(date, sentAt) {
  const dateMs = Date.parse(date ?? "");
  const isBehind = nodeNow() < dateMs;
  const isAhead = originMs + sentAt > dateMs + RESOLUTION_MS;
  if (isBehind || isAhead) originMs = dateMs - performance.now();
}
