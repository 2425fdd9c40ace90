/**
 * Listing one folder: the keys and folders directly below a prefix.
 *
 * `GET /keys` lists all keys below a prefix, at any depth. So that a folder with millions of keys costs one request,
 * the next request starts after its last key.
 */

import { requestJson } from "./api.js";

const PAGE_SIZE = 100;
const MAX_REQUESTS = 20;
const CURSOR_HEADER_LENGTH = 8; // characters that stand for the prefix
const MAX_CHARACTER = "\u{10ffff}";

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
  /** @type {Map<string, KeyMetadata | null>} */
  const items = new Map();
  for (let requests = 0; requests < MAX_REQUESTS && items.size < PAGE_SIZE; requests += 1) {
    const query = new URLSearchParams({ prefix, limit: String(PAGE_SIZE), ...(cursor === null ? {} : { cursor }) });
    const page = await requestJson(`/keys?${query}`, { scope: "read", isBackground });
    for (const metadata of page.data) {
      const folder = getChildFolder(metadata.key, prefix);
      items.set(folder ?? metadata.key, folder === null ? metadata : null);
    }
    if (page.cursor === null) return { items, cursor: null };
    cursor = skipFolder(page.cursor, prefix, items);
  }
  return { items, cursor };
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

/**
 * Return a cursor after the folder in which a page ended, if that folder is listed. A cursor is base64url: 6 bytes for
 * the prefix, and what the last key has after the prefix (kvcore/http/routes/keys.py).
 *
 * @param {string} cursor
 * @param {string} prefix
 * @param {Map<string, KeyMetadata | null>} items
 */
function skipFolder(cursor, prefix, items) {
  const rest = Uint8Array.from(
    atob(cursor.slice(CURSOR_HEADER_LENGTH).replaceAll("-", "+").replaceAll("_", "/")),
    (byte) => byte.charCodeAt(0),
  );
  const last = prefix + new TextDecoder().decode(rest);
  const folder = getChildFolder(last, prefix);
  if (folder === null || !items.has(folder) || last.startsWith(folder + MAX_CHARACTER)) return cursor;
  const bytes = new TextEncoder().encode(folder.slice(prefix.length) + MAX_CHARACTER);
  return (
    cursor.slice(0, CURSOR_HEADER_LENGTH) +
    btoa(String.fromCharCode(...bytes))
      .replaceAll("+", "-")
      .replaceAll("/", "_")
      .replaceAll("=", "")
  );
}
