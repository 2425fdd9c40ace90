/**
 * Listing one folder: the keys and folders directly below a prefix. A folder ends with "/" or ":".
 */

import { requestJson } from "./api.js";

const DELIMITERS = { delimiter: "/", other_delimiter: ":" };
const PAGE_SIZE = 100;
const MAX_REQUESTS = 20;
const FIRST_KEYS = 3;

/** @typedef {import("./entries.js").KeyMetadata} KeyMetadata */

/**
 * List the next keys and folders, with at most 20 requests. There is more as long as `cursor` is not null.
 *
 * @param {string} prefix
 * @param {string | null} cursor null: from the beginning
 * @param {boolean} isBackground do not ask the user for a token
 * @returns {Promise<{items: Map<string, KeyMetadata | null>, cursor: string | null}>} keys, and folders with null
 * @throws {import("./api.js").Problem}
 */
export async function listFolder(prefix, cursor, isBackground = false) {
  /** @type {[string, KeyMetadata | null][]} */
  const items = [];
  // A page can be short or empty if many keys have just expired.
  for (let requests = 0; requests < MAX_REQUESTS && items.length < PAGE_SIZE; requests += 1) {
    const query = new URLSearchParams({ prefix, ...DELIMITERS, limit: String(PAGE_SIZE - items.length) });
    if (cursor !== null) query.set("cursor", cursor);
    const page = await requestJson(`/keys?${query}`, { scope: "read", isBackground });
    for (const metadata of page.data) items.push([metadata.key, metadata]);
    for (const folder of page.prefixes) items.push([folder, null]);
    cursor = page.cursor;
    if (cursor === null) break;
  }
  return { items: new Map(items.sort(([a], [b]) => (a < b ? -1 : 1))), cursor };
}

/**
 * Count the keys with a prefix until a deadline, and return the first ones too.
 *
 * @param {string} prefix
 * @param {number} deadline in the milliseconds of `performance.now`
 * @returns {Promise<{count: number, isComplete: boolean, firstKeys: string[]}>}
 */
export async function countKeys(prefix, deadline) {
  const result = { count: 0, isComplete: false, firstKeys: /** @type {string[]} */ ([]) };
  const query = new URLSearchParams({ prefix, limit: "1000" });
  while (!result.isComplete && performance.now() < deadline) {
    // A failure only leaves the count incomplete. The deletion reports its own errors.
    const page = await requestJson(`/keys?${query}`, { isBackground: true }).catch(() => null);
    if (page === null) break;
    for (const { key } of page.data.slice(0, FIRST_KEYS - result.firstKeys.length)) result.firstKeys.push(key);
    result.count += page.data.length;
    result.isComplete = page.cursor === null;
    query.set("cursor", page.cursor);
  }
  return result;
}

/**
 * Return a key as a listing has it, or null if it does not exist.
 *
 * @param {string} key
 * @returns {Promise<KeyMetadata | null>}
 * @throws {import("./api.js").Problem}
 */
export async function findKey(key) {
  const { data } = await requestJson(`/keys?${new URLSearchParams({ prefix: key, limit: "1" })}`, { scope: "read" });
  return data[0]?.key === key ? data[0] : null;
}

/**
 * Return the folder directly below a prefix that a key is in, or null. For the prefix `a/` and the key `a/b/c` that is
 * `a/b/`.
 *
 * @param {string} key
 * @param {string} prefix
 */
export function getChildFolder(key, prefix) {
  const indexes = Object.values(DELIMITERS).map((delimiter) => key.indexOf(delimiter, prefix.length));
  const end = Math.min(...indexes.filter((index) => index >= 0));
  return end === Infinity ? null : key.slice(0, end + 1);
}

/**
 * Return a name up to its last delimiter. For `a/b:c` that is `a/b:`.
 *
 * @param {string} name
 */
export function getFolder(name) {
  return name.slice(0, Math.max(...Object.values(DELIMITERS).map((delimiter) => name.lastIndexOf(delimiter))) + 1);
}
