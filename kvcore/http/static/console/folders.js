/**
 * Listing one folder: the keys and folders directly below a prefix.
 */

import { requestJson } from "./api.js";

const PAGE_SIZE = 100;
const MAX_REQUESTS = 20;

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
  // A page can be short or empty if there are many deleted keys.
  for (let requests = 0; requests < MAX_REQUESTS && items.length < PAGE_SIZE; requests += 1) {
    const query = new URLSearchParams({ prefix, delimiter: "/", limit: String(PAGE_SIZE - items.length) });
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
 * Return the folder directly below a prefix that a key is in, or null. For the prefix `a/` and the key `a/b/c` that is
 * `a/b/`.
 *
 * @param {string} key
 * @param {string} prefix
 */
export function getChildFolder(key, prefix) {
  const end = key.indexOf("/", prefix.length);
  return end < 0 ? null : key.slice(0, end + 1);
}
