/**
 * What the user's token allows, from `/whoami`. The console offers only actions that the token allows.
 *
 * This is a convenience, not a protection: the node checks every request itself.
 */

import { Problem, requestJson } from "./api.js";
import { byId, setText } from "./elements.js";
import { formatKey } from "./format.js";
import { currentToken } from "./token.js";

/** @typedef {import("./api.js").Scope} Scope */
/** @typedef {{name: string, scopes: Scope[], prefixes: string[]}} Caller */

const SYSTEM_PREFIX = "kvcore/";
/** The node requires a token, and the user has no valid one. @type {Caller} */
const NOBODY = { name: "", scopes: [], prefixes: [] };
/** The node has not responded. Everything is offered, so that each request can report its own error. @type {Caller} */
const UNKNOWN = { name: "", scopes: ["read", "write", "admin"], prefixes: [""] };

let caller = UNKNOWN;
/** @type {Promise<void> | null} */
let loading = null;

document.addEventListener("tokenchange", () => {
  loading = null;
  void loadCaller();
});

/** Ask the node about the token, unless the answer is known already. */
export function loadCaller() {
  loading ??= requestJson("/whoami", { isBackground: true })
    .then(
      ({ data }) => data,
      (error) => (error instanceof Problem && error.status === 401 ? NOBODY : UNKNOWN),
    )
    .then(setCaller);
  return loading;
}

/** @param {Caller} latest */
function setCaller(latest) {
  caller = latest;
  if (caller === UNKNOWN) loading = null;
  document.body.classList.toggle("cannot-read", !hasScope("read"));
  document.body.classList.toggle("cannot-write", !hasScope("write"));
  document.body.classList.toggle("cannot-administer", !hasScope("admin"));
  const isReadOnly = hasScope("read") && !hasScope("write");
  setText(byId("caller"), currentToken() ? `${caller.name}${isReadOnly ? " (read-only)" : ""}` : "");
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
 * Return true if the token may write a key. The rules are those of `Grant.check` in the node.
 *
 * @param {string} key
 */
export function mayWrite(key) {
  const isCovered = hasScope("write") && caller.prefixes.some((prefix) => key.startsWith(prefix));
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

/** Return a sentence that says what the token allows. */
export function describeCaller() {
  if (!currentToken()) return "You are not using a token.";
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
