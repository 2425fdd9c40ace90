/**
 * What the user's token allows, from `/whoami`. The console offers only actions that the token allows.
 *
 * This is a convenience, not a protection: the node checks every request itself.
 */

import { Problem, requestJson } from "./api.js";
import { byId, setText } from "./elements.js";
import { formatKey } from "./format.js";
import { startPolling } from "./polling.js";
import { currentToken } from "./token.js";

/** @typedef {import("./api.js").Scope} Scope */
/** @typedef {{name: string, scopes: Scope[], prefixes: string[]}} Caller */

const SYSTEM_PREFIX = "kvcore/";
const INTERVAL_MS = 5000;
/** The node requires a token, and the user has no valid one. @type {Caller} */
const NOBODY = { name: "", scopes: [], prefixes: [] };
/** The node has not responded. Everything is offered, so that each request can report its own error. @type {Caller} */
const UNKNOWN = { name: "", scopes: ["read", "write", "admin"], prefixes: [""] };

let caller = UNKNOWN;
/** Whose data the page has shown. NOBODY: none, because the page has had no token yet. */
let owner = UNKNOWN;
/** The node refuses the token. `caller` then stays, so that the user can still save an edit with a renewed token. */
let isRefused = false;
let refusals = 0;
/** @type {Promise<void> | null} */
let loading = null;

/** Follow the state of the token, which can expire or be revoked at any time. */
export function startCaller() {
  document.addEventListener("tokenchange", () => {
    [caller, isRefused] = [UNKNOWN, false];
    loading = readCaller();
  });
  document.addEventListener("tokenrefused", () => {
    isRefused = true;
    refusals += 1;
    showCaller();
  });
  startPolling(async () => {
    await loadCaller();
    if (currentToken()) await readCaller();
    return true;
  }, INTERVAL_MS);
}

/** Ask the node about the token, unless the answer is known already. */
export function loadCaller() {
  loading ??= readCaller();
  return loading;
}

/**
 * Return what a token allows, or null if the node refuses the token.
 *
 * @param {string} token
 * @returns {Promise<Caller | null>}
 * @throws {Problem} neither is known
 */
export async function identify(token) {
  try {
    return (await requestJson("/whoami", { isBackground: true, token })).data;
  } catch (error) {
    if (error instanceof Problem && error.status === 401) return null;
    throw error;
  }
}

/**
 * Return true if the page has shown nothing yet, or only to a token with the same name and rights.
 *
 * @param {Caller} next
 */
export function ownsPage(next) {
  const serialize = (/** @type {Caller} */ { name, scopes, prefixes }) => JSON.stringify([name, scopes, prefixes]);
  return owner === NOBODY || (owner !== UNKNOWN && serialize(owner) === serialize(next));
}

async function readCaller() {
  const [token, earlierRefusals] = [currentToken(), refusals];
  const latest = await identify(token).catch(() => UNKNOWN);
  if (token !== currentToken()) return;

  // A refusal of another request in the meantime may be newer than this response.
  if (latest !== UNKNOWN) isRefused = latest === null || (isRefused && refusals > earlierRefusals);
  if (latest !== null && latest !== UNKNOWN) caller = latest;
  else if (isRefused && caller === UNKNOWN) caller = NOBODY;
  if (caller === UNKNOWN) loading = null;

  // A token that is refused from the start leaves the owner unknown, because the address may have its keys.
  const isOwnerOpen = owner === UNKNOWN || owner === NOBODY;
  if (isOwnerOpen && (caller !== NOBODY || !token)) owner = caller;
  showCaller();
}

function showCaller() {
  document.body.classList.toggle("cannot-read", !hasScope("read"));
  document.body.classList.toggle("cannot-write", !hasScope("write"));
  document.body.classList.toggle("cannot-administer", !hasScope("admin"));

  const isReadOnly = hasScope("read") && !hasScope("write");
  const state = isRefused ? "(expired or revoked)" : isReadOnly ? "(read-only)" : "";
  setText(byId("caller-name"), currentToken() ? caller.name : "");
  setText(byId("caller-state"), currentToken() && state && ` ${state}`);
  byId("sign-out").hidden = !currentToken();
  byId("caller-state").classList.toggle("down", isRefused);
}

/** Return the name of the user's token. */
export function getCallerName() {
  return caller.name;
}

/** Return true if the node requires a token, and the user has no valid one. */
export function needsToken() {
  return caller === NOBODY;
}

/**
 * Return true if the token can use a scope at all. The scope `admin` needs a token for all keys.
 *
 * @param {Scope} scope
 */
export function hasScope(scope) {
  return caller.scopes.includes(scope) && (scope === "admin" ? caller.prefixes.includes("") : caller.prefixes.length > 0);
}

/** Return the prefixes that the token is limited to. A token for all keys has none. */
export function getLimitingPrefixes() {
  return caller.prefixes.includes("") ? [] : caller.prefixes;
}

/**
 * Return true if the token is limited to some prefixes, and a name begins with none of them.
 *
 * @param {string} name
 */
export function isOutsidePrefixes(name) {
  return caller.prefixes.length > 0 && !caller.prefixes.some((prefix) => name.startsWith(prefix));
}

/**
 * Return true if the token may write a key. The rules are those of `Grant.check` in the node.
 *
 * @param {string} key
 */
export function mayWrite(key) {
  const isCovered = hasScope("write") && !isOutsidePrefixes(key);
  return isCovered && (caller.scopes.includes("admin") || !key.startsWith(SYSTEM_PREFIX));
}

/**
 * Return true if the token may write all keys that begin with a prefix.
 *
 * @param {string} prefix
 */
export function mayWritePrefix(prefix) {
  return mayWrite(prefix) && (caller.scopes.includes("admin") || !SYSTEM_PREFIX.startsWith(prefix));
}

/**
 * Return why the token may not write a key, or "" if it may.
 *
 * @param {string} key
 */
export function explainReadOnly(key) {
  if (mayWrite(key)) return "";
  if (!hasScope("write")) return "Your token may only read.";
  if (isOutsidePrefixes(key)) return "This key is outside the prefixes of your token.";
  return `Only a token with the scope “admin” may write keys that begin with “${SYSTEM_PREFIX}”.`;
}

/** Return what to tell a user whose token does not allow something. */
export function adviseOtherToken() {
  return `${describeCaller()} To use another token, press “Token” at the top.`;
}

/** Return a sentence that says what the token allows. */
export function describeCaller() {
  if (!currentToken()) return "You are not using a token.";
  if (isRefused) return `Your token${caller.name && ` “${caller.name}”`} has expired or was revoked.`;
  if (caller.name === "") return "You are using a token.";
  return `Your token “${caller.name}” allows ${describeGrant(caller)}.`;
}

/**
 * Return what a token allows, such as "read, write for all keys".
 *
 * @param {{scopes: Scope[], prefixes: string[]}} grant
 */
export function describeGrant({ scopes, prefixes }) {
  const names = prefixes.map((prefix) => `“${formatKey(prefix)}”`).join(" or ");
  const keys = prefixes.includes("") ? "all keys" : names ? `keys that begin with ${names}` : "no keys";
  return `${scopes.join(", ") || "nothing"} for ${keys}`;
}
