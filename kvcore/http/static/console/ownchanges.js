/**
 * The changes that this page has sent, so that it can tell them from the changes of somebody else.
 *
 * A change whose response has arrived is known by its version. A change whose response is outstanding or was lost has
 * no known version, so it is known by what it would leave in the key.
 */

import { parseVersionTime } from "./format.js";

/** @typedef {import("./entries.js").KeyMetadata & {value?: Uint8Array}} State what a key has; a listing lacks the value */
/**
 * @typedef {object} Content what a change leaves in a key. A member that is missing is not known.
 * @property {number} size
 * @property {string} media_type
 * @property {Uint8Array} [value]
 * @property {string | null} [expires_at]
 * @property {number} [ttl] in seconds; replaces `expires_at`
 */
/**
 * @typedef {object} OwnChange
 * @property {(key: string) => boolean} covers
 * @property {(state: State | null) => boolean} explains whether the change has led to this state; null: no key
 * @property {number} endedAt in the milliseconds of `performance.now`
 * @property {boolean} isLost nobody knows whether the change was made
 */

const MAX_CHANGES = 1000;
/** The node takes the version and the expiry of a write from its clock at slightly different moments. */
const TTL_TOLERANCE_MS = 5000;

/** The oldest first. @type {OwnChange[]} */
let changes = [];

/**
 * Send a change, and remember it unless the node refuses it.
 *
 * @template T
 * @param {OwnChange["covers"]} covers
 * @param {Content | null} content null for a deletion
 * @param {() => Promise<T>} send returns the new version, unless the change is a deletion
 * @returns {Promise<T>}
 */
export async function trackChange(covers, content, send) {
  /** @type {OwnChange} */
  const change = { covers, explains: (state) => hasContent(state, content), endedAt: Infinity, isLost: false };
  changes = [...changes.slice(1 - MAX_CHANGES), change];
  try {
    const result = await send();
    if (content !== null) change.explains = matchVersion(result);
    return result;
  } catch (error) {
    change.isLost = error.isUncertain;
    if (!change.isLost) changes = changes.filter((each) => each !== change);
    throw error;
  } finally {
    change.endedAt = performance.now();
  }
}

/**
 * A function that `trackChange` created itself would keep the value of the change in memory.
 *
 * @param {string} version
 * @returns {OwnChange["explains"]}
 */
function matchVersion(version) {
  return (state) => state?.version === version;
}

/**
 * Return true if a change of this page may have been made to a key, although the page has got no response.
 *
 * @param {string} key
 */
export function hasLostChange(key) {
  return changes.some((change) => change.isLost && change.covers(key));
}

/**
 * Return a sentence that says who has brought a key into a state.
 *
 * @param {string} key
 * @param {State | null} state null: the key does not exist
 * @param {number} since when the page last saw the key in another state, in the milliseconds of `performance.now`
 */
export function describeChange(key, state, since = 0) {
  const isOwn = changes.some((change) => change.endedAt >= since && change.covers(key) && change.explains(state));
  return `${isOwn ? "Another action of yours" : "Somebody else"} ${state ? "changed" : "deleted"} this key.`;
}

/**
 * Return true if a key has a content, as far as both are known. Null stands for a key that does not exist.
 *
 * @param {State | null} state
 * @param {Content | null} content
 */
export function hasContent(state, content) {
  if (state === null || content === null) return state === content;
  if (state.size !== content.size || state.media_type !== content.media_type || !hasExpiry(state, content)) return false;
  return !state.value || !content.value || state.value.every((byte, index) => byte === content.value[index]);
}

/**
 * @param {State} state
 * @param {Content} content
 */
function hasExpiry({ version, expires_at: actual }, { ttl, expires_at: expected }) {
  if (ttl !== undefined) return Math.abs(Date.parse(actual) - parseVersionTime(version) - 1000 * ttl) < TTL_TOLERANCE_MS;
  return expected === undefined || expected === actual || Date.parse(expected) === Date.parse(actual);
}
