/**
 * Requests to the node that served this page, with the token if there is one.
 */

import { followNodeClock } from "./clock.js";
import { askForToken, currentToken } from "./token.js";

const TIMEOUT_MS = 15_000;
/** The node and our NGINX tell programs to repeat a request. The console gives its own advice, and a poll needs none. */
const RETRY_ADVICE = /: send the (same )?request again.*/;

let lastSuccessAt = -Infinity;

/** @typedef {"read" | "write" | "admin"} Scope */

/**
 * @typedef {object} Options
 * @property {string} [method]
 * @property {Record<string, string>} [headers]
 * @property {BodyInit} [body]
 * @property {Scope} [scope] the scope that a token needs for this request
 * @property {boolean} [isBackground] do not ask the user for a token
 * @property {string} [token] instead of the current token
 * @property {number} [timeoutMs]
 * @property {AbortSignal} [signal] cancels the request
 */

/** An error response (RFC 9457), or no response at all. */
export class Problem extends Error {
  /**
   * @param {Record<string, any>} document
   * @param {{status?: number, requestId?: string, scope?: Scope}} request status 0: no response
   */
  constructor(document, { status = 0, requestId = "", scope } = {}) {
    super(document.detail || document.title);
    this.document = document;
    this.status = status;
    this.type = String(document.type ?? "");
    this.title = String(document.title ?? "");
    this.detail = String(document.detail ?? "");
    this.requestId = requestId;
    this.scope = scope;
    /** What to do about the problem, if the caller knows that better than `getAdvice`. */
    this.advice = "";
  }

  /** A change was requested, and it may have been made. */
  get isUncertain() {
    return this.document.outcome === "unknown";
  }
}

/**
 * Send a request and return a successful response. After a 401, ask the user for a token and try again.
 *
 * @param {string} target path and query
 * @param {Options} options
 * @returns {Promise<Response>}
 * @throws {Problem}
 */
export async function request(target, options = {}) {
  let response = await send(target, options);
  if (response.status === 401 && !options.isBackground && (await askForToken())) response = await send(target, options);
  if (response.ok) {
    lastSuccessAt = performance.now();
    return response;
  }
  const context = {
    status: response.status,
    requestId: response.headers.get("x-request-id") ?? "",
    scope: options.scope,
  };
  const document = await response.json().catch(() => null);
  if (typeof document?.detail === "string") document.detail = document.detail.replace(RETRY_ADVICE, "");
  if (document?.outcome && (options.method ?? "GET") === "GET") document.outcome = ""; // a read changes nothing
  throw new Problem(
    document ?? {
      title: `Status ${response.status}`,
      detail: "This response is not from kvcore. A proxy may have sent it.",
      outcome: response.status >= 500 ? getLostOutcome(options.method) : "",
    },
    context,
  );
}

/**
 * Send a request and return the JSON of the response.
 *
 * @param {string} target
 * @param {Options} options
 * @returns {Promise<any>}
 * @throws {Problem}
 */
export async function requestJson(target, options = {}) {
  const response = await request(target, options);
  return response.json().catch(() => {
    throw new Problem(
      { title: "Incomplete response", detail: "The connection was lost.", outcome: getLostOutcome(options.method) },
      { status: response.status },
    );
  });
}

/** Return the outcome of a request whose response from the node has not arrived. */
function getLostOutcome(method = "GET") {
  return method === "GET" ? "" : "unknown";
}

/**
 * Return true if any request has succeeded since a moment.
 *
 * @param {number} time in the milliseconds of `performance.now`
 */
export function hasSucceededSince(time) {
  return lastSuccessAt >= time;
}

/**
 * Return the URL of a path of the API. The node may be served below a path, as this page is.
 *
 * @param {string} target
 */
export function resolveUrl(target) {
  const folder = location.pathname.replace(/\/+$/, "/"); // a node refuses //admin
  return new URL(`.${target}`, location.origin + folder).href;
}

/**
 * @param {string} target
 * @param {Options} options
 */
async function send(target, { method = "GET", body, headers, timeoutMs = TIMEOUT_MS, signal, token = currentToken() }) {
  // `no-store` keeps values out of the browser's cache. The browser would then add `Cache-Control: no-cache`, and the
  // node would bypass its own cache. A header of our own, `max-age=0`, prevents that.
  const requestHeaders = new Headers({ "Cache-Control": "max-age=0", ...headers });
  if (token) requestHeaders.set("Authorization", `Bearer ${token}`);
  const sentAt = performance.now();
  try {
    const response = await fetch(resolveUrl(target), {
      method,
      body,
      headers: requestHeaders,
      mode: "same-origin",
      // With the page's `no-referrer`, a write would have `Origin: null`, which a node without tokens may refuse.
      referrerPolicy: "same-origin",
      credentials: "omit",
      cache: "no-store",
      redirect: "error",
      signal: AbortSignal.any([AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])]),
    });
    followNodeClock(response.headers.get("date"), sentAt);
    if (response.status === 401 && token && token === currentToken()) document.dispatchEvent(new Event("tokenrefused"));
    return response;
  } catch {
    // Browsers do not tell scripts why a request failed.
    throw new Problem({
      title: "No response",
      detail: "The node is down, or took too long to respond.",
      outcome: getLostOutcome(method),
    });
  }
}
