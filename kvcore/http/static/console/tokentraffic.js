/**
 * Who does what: the requests and refusals of the busiest tokens in the whole cluster.
 */

import { currentCluster, lastKnownCluster } from "./cluster.js";
import { byId, element, setText, updateChildren } from "./elements.js";
import { formatKey, formatRate, renderKey } from "./format.js";

/** @typedef {{name: string, requests_per_s: number, refusals_per_s: number}} Traffic */

/** The node reports at most this many tokens. */
const MAX_REPORTED = 20;
const FIRST_ROWS = 5;
const MAX_FINDINGS = 3;
/** An occasional refusal needs no attention. */
const MIN_REFUSALS_PER_S = 1;

let showsAll = false;

/** Connect the button. */
export function startTokenTraffic() {
  byId("all-busiest").addEventListener("click", () => {
    showsAll = !showsAll;
    showBusiestTokens();
  });
}

/** Fill the table of the Status view. */
export function showBusiestTokens() {
  const tokens = lastKnownCluster()?.tokens ?? [];
  const total = tokens.reduce((sum, token) => sum + token.requests_per_s, 0);
  const shown = showsAll ? tokens : tokens.slice(0, FIRST_ROWS);

  updateChildren(byId("busiest").tBodies[0], shown.map((token) => createRow(token, total)));
  byId("busiest").hidden = tokens.length === 0;
  byId("all-busiest").hidden = tokens.length <= FIRST_ROWS;
  setText(byId("all-busiest"), showsAll ? "Show fewer tokens" : "Show more tokens");
}

/**
 * Return a finding for each of the tokens with the most refusals.
 *
 * @returns {import("./status.js").Finding[]}
 */
export function findRefusedTokens() {
  const refused = (lastKnownCluster()?.tokens ?? []).filter((token) => token.refusals_per_s >= MIN_REFUSALS_PER_S);
  refused.sort((a, b) => b.refusals_per_s - a.refusals_per_s);
  return refused.slice(0, MAX_FINDINGS).map(({ name, refusals_per_s: refusals }) => ({
    text: `The token “${formatKey(name)}” exceeds its rights or its rate limit (the log says which): ${formatRate(refusals)} refused.`,
    link: { label: "Show the token", href: buildTokenUrl(name) },
  }));
}

/**
 * Return the rates of a token as text. They are "–" if the token may have traffic that the node does not report.
 *
 * @param {string} name
 */
export function formatTraffic(name) {
  const tokens = currentCluster()?.tokens;
  const traffic = tokens?.find((token) => token.name === name);
  const isKnown = traffic !== undefined || tokens?.length < MAX_REPORTED;
  if (!isKnown) return { requests: "–", refusals: "–", isRefused: false };

  const { requests_per_s: requests = 0, refusals_per_s: refusals = 0 } = traffic ?? {};
  return { requests: formatRate(requests), refusals: formatRate(refusals), isRefused: refusals > 0 };
}

/**
 * @param {Traffic} traffic
 * @param {number} total the requests per second of all reported tokens
 */
function createRow({ name, requests_per_s: requests, refusals_per_s: refusals }, total) {
  return element(
    "tr",
    {},
    element("th", { scope: "row" }, element("a", { href: buildTokenUrl(name) }, ...renderKey(name))),
    element("td", { class: "wide" }, element("meter", { value: requests, max: total, "aria-label": "Share" })),
    element("td", { class: "number" }, formatRate(requests)),
    element("td", { class: refusals > 0 ? "number down" : "number" }, formatRate(refusals)),
  );
}

/** @param {string} name */
function buildTokenUrl(name) {
  return `#tokens?${new URLSearchParams({ name })}`;
}
