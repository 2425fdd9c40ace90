/**
 * Listing one folder: the keys and folders directly below a prefix. A folder ends with "/" or ":".
 */

import { Problem, request, requestJson } from "./api.js";
import { sleep } from "./polling.js";

export const MAX_PAGE_KEYS = 1000;
const DELIMITERS = { delimiter: "/", other_delimiter: ":" };
const PAGE_SIZE = 100;
const MAX_REQUESTS = 20;
const FIRST_KEYS = 3;
const RETRY_PAUSE_MS = 500;
const MAX_RETRIES = 10;

/** @typedef {import("./entries.js").KeyMetadata} KeyMetadata */

/**
 * List the next keys and folders, with at most 20 requests. There is more as long as `cursor` is not null.
 *
 * @param {string} prefix
 * @param {string | null} cursor null: from the beginning
 * @param {{isFlat: boolean, isBackground?: boolean}} options `isFlat`: list the keys of the folders instead of the folders
 * @returns {Promise<{items: Map<string, KeyMetadata | null>, cursor: string | null}>} a folder has null as metadata
 * @throws {import("./api.js").Problem}
 */
export async function listFolder(prefix, cursor, { isFlat, isBackground = false }) {
  const delimiters = isFlat ? {} : DELIMITERS;
  /** @type {[string, KeyMetadata | null][]} */
  const items = [];
  // A page can be short or empty if many keys have just expired.
  for (let requests = 0; requests < MAX_REQUESTS && items.length < PAGE_SIZE; requests += 1) {
    const query = new URLSearchParams({ prefix, ...delimiters, limit: String(PAGE_SIZE - items.length) });
    if (cursor !== null) query.set("cursor", cursor);
    const page = await requestJson(`/keys?${query}`, { scope: "read", isBackground });
    for (const metadata of page.data) items.push([metadata.key, metadata]);
    for (const folder of page.prefixes ?? []) items.push([folder, null]);
    cursor = page.cursor;
    if (cursor === null) break;
  }
  return { items: new Map(items.sort(([a], [b]) => (a < b ? -1 : 1))), cursor };
}

/** @typedef {{data: KeyMetadata[], cursor: string | null, text: string}} KeyPage `text`: the whole response */

/**
 * Read one page of a flat listing, with retries.
 *
 * @param {{prefix: string, start?: string, cursor?: string, limit?: number, values?: boolean}} parameters
 * @param {import("./api.js").Options & {maxRetries?: number}} options
 * @returns {Promise<KeyPage>}
 * @throws {Problem}
 */
export function readKeyPage({ cursor, limit = MAX_PAGE_KEYS, ...parameters }, options = {}) {
  const query = new URLSearchParams({ ...parameters, limit, ...(cursor ? { cursor } : {}) });
  return readPage(`/keys?${query}`, options);
}

/**
 * Read a page of keys or changes, with retries. Return its members, and the whole response as `text`.
 *
 * @param {string} target
 * @param {import("./api.js").Options & {maxRetries?: number}} options
 * @returns {Promise<any>}
 * @throws {Problem}
 */
export function readPage(target, options) {
  const read = async () => {
    try {
      const response = await request(target, { scope: "read", ...options });
      const text = await response.text();
      options.signal?.throwIfAborted();
      return { ...JSON.parse(text), text };
    } catch (error) {
      if (error instanceof Problem) throw error;
      throw new Problem({ title: "Incomplete response", detail: "The connection was lost." });
    }
  };
  return withRetries(read, options);
}

/**
 * Repeat a read after a 429 or 503, so that one such response does not end a long task. A task that the user can stop
 * with a signal waits for the rate limit as long as necessary.
 *
 * @template T
 * @param {() => Promise<T>} read
 * @param {{signal?: AbortSignal, maxRetries?: number}} options
 * @returns {Promise<T>}
 * @throws {Problem}
 */
export async function withRetries(read, { signal, maxRetries = MAX_RETRIES }) {
  let failures = 0;
  for (;;) {
    try {
      return await read();
    } catch (error) {
      if (!(error instanceof Problem) || ![429, 503].includes(error.status)) throw error;
      if (error.status === 503 || !signal) failures += 1;
      if (failures > maxRetries) throw error;
      await sleep(RETRY_PAUSE_MS);
    }
  }
}

/** @typedef {{count: number, bytes: number, isComplete: boolean, firstKeys: string[]}} Total `bytes`: of the values */

/**
 * List all keys with a prefix, and yield the total so far after each request.
 *
 * @param {string} prefix
 * @param {{maxRetries?: number}} options
 * @returns {AsyncGenerator<Total>}
 * @throws {import("./api.js").Problem}
 */
export async function* measureKeys(prefix, options = {}) {
  /** @type {Total} */
  const total = { count: 0, bytes: 0, isComplete: false, firstKeys: [] };
  let cursor;
  while (!total.isComplete) {
    const page = await readKeyPage({ prefix, cursor }, options);
    for (const { key, size } of page.data) {
      if (total.count < FIRST_KEYS) total.firstKeys.push(key);
      total.count += 1;
      total.bytes += size;
    }
    total.isComplete = page.cursor === null;
    cursor = page.cursor;
    yield total;
  }
}

/**
 * Count the keys with a prefix until a deadline.
 *
 * @param {string} prefix
 * @param {number} deadline in the milliseconds of `performance.now`
 */
export async function countKeys(prefix, deadline) {
  /** @type {Total} */
  let total = { count: 0, bytes: 0, isComplete: false, firstKeys: [] };
  if (performance.now() >= deadline) return total;
  try {
    for await (total of measureKeys(prefix, { maxRetries: 0 })) if (performance.now() >= deadline) break;
  } catch {
    // The count stays incomplete. If the node is down, the deletion that follows reports that.
  }
  return total;
}

/**
 * Return the metadata of a key, or null if the key does not exist.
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
