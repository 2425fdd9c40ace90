/**
 * Keys that change faster than a person can decide, such as counters. No condition on a version would ever hold for them.
 *
 * Each "anyway" button applies to the version that its message shows. Only if that has failed too, and the key is
 * restless, does the next message say that the button applies to the newest value. The press then asks `findRestless`
 * again, because the user may return to the message long after the key has come to rest.
 */

import { nodeNow } from "./clock.js";
import { FROM_STORE, VALUES_TIMEOUT_MS, readEntry } from "./entries.js";
import { parseVersionTime } from "./format.js";
import { sleep } from "./polling.js";

const RECENT_MS = 10_000;
const WATCH_MS = 1000;

/**
 * Return the newest entry of a key if the key keeps changing now. Return null if it does not, or cannot be read.
 *
 * @param {string} key
 * @param {string} seenVersion the last version that the user was shown
 * @returns {Promise<import("./entries.js").Entry | null>}
 */
export async function findRestless(key, seenVersion) {
  const read = () => readEntry(key, { headers: FROM_STORE, timeoutMs: VALUES_TIMEOUT_MS }).catch(() => null);
  const newest = await read();
  if (newest === null || isRecent(seenVersion)) return newest;
  if (!isRecent(newest.version)) return null;

  // One write after a long pause proves nothing, so wait for a second write.
  await sleep(WATCH_MS);
  const later = await read();
  return later?.version === newest.version ? null : later;
}

/**
 * Return the sentence that must precede a change without a condition on the version.
 *
 * @param {string} label of the button
 */
export function warnOfRestless(label) {
  return `This key keeps changing. While it does, “${label}” applies to its newest value, which you have not seen.`;
}

/** @param {string} version */
function isRecent(version) {
  return nodeNow() - parseVersionTime(version) < RECENT_MS;
}
