/**
 * Listing one folder: the keys and folders directly below a prefix.
 *
 * `GET /keys` lists all keys below a prefix, at any depth. So that a folder with millions of keys costs one request,
 * the next request starts after its last key.
 */

import { requestJson } from "./api.js";

const PAGE_KEYS = 100;
const MOST_REQUESTS = 20;
const CURSOR_HEAD = 8; // characters that stand for the prefix
const LAST_CHARACTER = "\u{10ffff}";

/** @typedef {import("./entries.js").Line} Line */

/**
 * List the next keys and folders, with at most 20 requests. There is more as long as `cursor` is not null.
 *
 * @param {string} prefix
 * @param {string | null} cursor null: from the beginning
 * @param {boolean} isBackground do not ask the user for a token
 * @returns {Promise<{found: Map<string, Line | null>, cursor: string | null}>} keys, and folders with null
 * @throws {import("./api.js").Problem}
 */
export async function listFolder(prefix, cursor, isBackground = false) {
  /** @type {Map<string, Line | null>} */
  const found = new Map();
  for (let requests = 0; requests < MOST_REQUESTS && found.size < PAGE_KEYS; requests += 1) {
    const query = new URLSearchParams({ prefix, limit: String(PAGE_KEYS), ...(cursor === null ? {} : { cursor }) });
    const page = await requestJson(`/keys?${query}`, { scope: "read", isBackground });
    for (const line of page.data) {
      const folder = folderIn(line.key, prefix);
      found.set(folder ?? line.key, folder === null ? line : null);
    }
    if (page.cursor === null) return { found, cursor: null };
    cursor = afterFolder(page.cursor, prefix, found);
  }
  return { found, cursor };
}

/**
 * Return the folder directly below a prefix that a key is in, or null. For the prefix `a/` and the key `a/b/c` that is
 * `a/b/`.
 *
 * @param {string} key
 * @param {string} prefix
 */
export function folderIn(key, prefix) {
  const end = key.indexOf("/", prefix.length);
  return end < 0 ? null : key.slice(0, end + 1);
}

/**
 * Return a cursor after the folder in which a page ended, if that folder was found. A cursor is base64url: 6 bytes for
 * the prefix, and what the last key has after the prefix (kvcore/http/operations/keys.py).
 *
 * @param {string} cursor
 * @param {string} prefix
 * @param {Map<string, Line | null>} found
 */
function afterFolder(cursor, prefix, found) {
  const rest = Uint8Array.from(atob(cursor.slice(CURSOR_HEAD).replaceAll("-", "+").replaceAll("_", "/")), (byte) =>
    byte.charCodeAt(0),
  );
  const last = prefix + new TextDecoder().decode(rest);
  const folder = folderIn(last, prefix);
  if (folder === null || !found.has(folder) || last.startsWith(folder + LAST_CHARACTER)) return cursor;
  const bytes = new TextEncoder().encode(folder.slice(prefix.length) + LAST_CHARACTER);
  return (
    cursor.slice(0, CURSOR_HEAD) +
    btoa(String.fromCharCode(...bytes))
      .replaceAll("+", "-")
      .replaceAll("/", "_")
      .replaceAll("=", "")
  );
}
