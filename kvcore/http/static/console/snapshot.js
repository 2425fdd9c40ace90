/**
 * Reading the lines of an export, as the keys were at one moment.
 *
 * A snapshot takes a cursor of the change feed, lists the keys, and then replaces the lines of the keys that have changed
 * since that cursor. The node reads the last page of changes, whose `more` is false, at one moment.
 *
 * A JSON value is copied as text from the response into the file, because parsing would round its numbers.
 */

import { Problem } from "./api.js";
import { FROM_STORE, VALUES_TIMEOUT_MS, readEntry } from "./entries.js";
import { MAX_PAGE_KEYS, readKeyPage, readPage, withRetries } from "./folders.js";
import { findRawMembers } from "./json.js";
import { encodeBase64 } from "./value.js";

/** @typedef {import("./entries.js").KeyMetadata} KeyMetadata */
/** @typedef {{key: string, text: string, expiresAtMs: number}} Line `text` is empty if the export leaves the key out */
/** @typedef {{blob: Blob, count: number, lastKey: string, firstExpiryMs: number}} Part the lines of a listed page */

/** A page is `{"data": [{"value": …}]}`. */
const VALUE_DEPTH = 3;
/** The snapshot follows the feed this often while it lists, so that its cursor does not expire. */
const FOLLOW_INTERVAL_MS = 2000;
const CATCH_UP_MS = 120_000;
/** The store has no change log (501), or a proxy does not pass `/changes` on. */
const NO_FEED_STATUSES = [404, 405, 501];

const encoder = new TextEncoder();

/** The keys can be listed, but not as they were at one moment. */
export class NoSnapshot extends Problem {
  /** @param {string} detail */
  constructor(detail) {
    super({ title: "No snapshot", detail });
  }
}

export class Snapshot {
  #prefix;
  #signal;
  #onProgress;
  /** @type {Part[]} */
  #parts = [];
  /** @type {Map<string, Line>} */
  #changes = new Map();
  /** @type {Set<string>} */
  #unreadableKeys = new Set();
  /** @type {string | null} null: the export does not follow the feed */
  #cursor = null;
  #caughtUpAt = 0;
  /** The node's time at the last page of changes. */
  #momentMs = -Infinity;
  #count = 0;
  #size = 0;

  /**
   * @param {string} prefix
   * @param {AbortSignal} signal
   * @param {(count: number, size: number) => void} onProgress gets the listed keys and the bytes held, and may throw
   */
  constructor(prefix, signal, onProgress) {
    this.#prefix = prefix;
    this.#signal = signal;
    this.#onProgress = onProgress;
  }

  /**
   * Return the file, the number of its keys, and the keys that it lacks.
   *
   * @param {boolean} followsFeed false lists the keys as they are found
   */
  async read(followsFeed) {
    if (followsFeed) await this.#takeCursor();
    for await (const page of readPages(this.#prefix, this.#signal)) {
      const { lines } = await this.#encodePage(page);
      this.#addPart(lines.filter((line) => line.text));
      if (page.cursor === null || performance.now() - this.#caughtUpAt > FOLLOW_INTERVAL_MS) await this.#catchUp();
    }
    return { ...(await this.#merge()), unreadableKeys: [...this.#unreadableKeys] };
  }

  async #takeCursor() {
    try {
      this.#cursor = (await this.#readChanges({})).cursor;
      this.#caughtUpAt = performance.now();
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      const isRefusedByProxy = error.status === 403 && !error.type.startsWith("/problems/");
      if (!NO_FEED_STATUSES.includes(error.status) && !isRefusedByProxy && !isUnreadable(error)) throw error;
      throw new NoSnapshot("The store has no change feed, or a proxy does not pass /changes on.");
    }
  }

  /** @param {Line[]} lines */
  #addPart(lines) {
    if (lines.length === 0) return;

    const blob = new Blob([lines.map((line) => line.text).join("")]);
    const firstExpiryMs = Math.min(...lines.map((line) => line.expiresAtMs));
    this.#parts.push({ blob, count: lines.length, lastKey: lines[lines.length - 1].key, firstExpiryMs });
    this.#count += lines.length;
    this.#size += blob.size;
    this.#onProgress(this.#count, this.#size);
  }

  /** Collect the changes up to now. */
  async #catchUp() {
    const deadline = performance.now() + CATCH_UP_MS;
    while (this.#cursor !== null) {
      const page = await this.#readChanges({ after: this.#cursor, values: "true" });
      this.#momentMs = Date.parse(page.time);
      this.#cursor = page.cursor;

      const { lines, isExact } = await this.#encodePage(page);
      for (const line of lines) {
        this.#size += line.text.length - (this.#changes.get(line.key)?.text.length ?? 0);
        this.#changes.set(line.key, line);
      }
      this.#onProgress(this.#count, this.#size);

      if (isExact && !page.more) break;
      if (performance.now() > deadline)
        throw new NoSnapshot("The store changes faster than the export can follow. Try again when there are fewer writes.");
    }
    this.#caughtUpAt = performance.now();
  }

  /** @param {Record<string, string>} parameters */
  async #readChanges(parameters) {
    const query = new URLSearchParams({ prefix: this.#prefix, ...parameters });
    try {
      return await readPage(`/changes?${query}`, { signal: this.#signal, timeoutMs: VALUES_TIMEOUT_MS });
    } catch (error) {
      if (!(error instanceof Problem) || error.type !== "/problems/cursor-expired") throw error;
      throw new NoSnapshot("The store has failed over or was restored, or has changed faster than the export can follow. Export again.");
    }
  }

  /**
   * Return a line for each key of a page of keys or changes. `isExact` is false if a value had to be read again, and has
   * changed meanwhile.
   *
   * @param {{data: (KeyMetadata & {deleted?: boolean})[], text: string}} page
   */
  async #encodePage(page) {
    const jsonValues = findRawMembers(page.text, "value", VALUE_DEPTH);
    /** @type {Line[]} */
    const lines = [];
    let isExact = true;
    for (const item of page.data) {
      const json = "value" in item ? jsonValues.next().value : undefined;
      let text = item.deleted ? "" : encodeListedKey(item, json);
      let expiresAt = item.expires_at;
      this.#unreadableKeys.delete(item.key);
      if (text === null) {
        const entry = await this.#readAgain(item.key);
        text = entry ? encodeEntry(entry) : "";
        expiresAt = entry?.expires_at ?? null;
        isExact &&= entry?.version === item.version || this.#unreadableKeys.has(item.key);
      }
      lines.push({ key: item.key, text, expiresAtMs: parseExpiry(expiresAt) });
    }
    return { lines, isExact };
  }

  /**
   * Read a key alone. Return null if the key is unreadable, or was deleted after it was listed.
   *
   * @param {string} key
   */
  async #readAgain(key) {
    const signal = this.#signal;
    const read = () => readEntry(key, { headers: FROM_STORE, signal, timeoutMs: VALUES_TIMEOUT_MS });
    try {
      return await withRetries(read, { signal });
    } catch (error) {
      if (!isUnreadable(error)) throw error;
      this.#unreadableKeys.add(key);
      return null;
    }
  }

  /** Apply the changes to the listed lines, and drop the keys that have expired, which the feed reports late. */
  async #merge() {
    const changes = [...this.#changes.values()].sort(compareLines);
    const blobs = [];
    let count = 0;
    const add = (/** @type {Line[]} */ lines) => {
      const kept = lines.filter((line) => line.text && line.expiresAtMs > this.#momentMs);
      blobs.push(new Blob(kept.map((line) => line.text)));
      count += kept.length;
    };

    let start = 0;
    for (const part of this.#parts) {
      let end = start;
      while (end < changes.length && compareLines(changes[end], { key: part.lastKey }) <= 0) end += 1;

      if (end === start && part.firstExpiryMs > this.#momentMs) {
        blobs.push(part.blob);
        count += part.count;
      } else {
        const unchanged = parseLines(await part.blob.text()).filter((line) => !this.#changes.has(line.key));
        add(unchanged.concat(changes.slice(start, end)).sort(compareLines));
        this.#signal.throwIfAborted();
      }
      start = end;
    }
    add(changes.slice(start));
    return { file: new Blob(blobs), count };
  }
}

/**
 * @param {string} lines
 * @returns {Line[]}
 */
function parseLines(lines) {
  return lines
    .split("\n")
    .slice(0, -1)
    .map((text) => {
      const { key, expires_at: expiresAt } = JSON.parse(text);
      return { key, text: `${text}\n`, expiresAtMs: parseExpiry(expiresAt) };
    });
}

/** @param {string | null} expiresAt */
function parseExpiry(expiresAt) {
  return expiresAt ? Date.parse(expiresAt) : Infinity;
}

/**
 * Compare keys by their code points, which is the order of their bytes. `<` puts an emoji before U+FFFD.
 *
 * @param {{key: string}} first
 * @param {{key: string}} second
 */
function compareLines({ key: a }, { key: b }) {
  let at = 0;
  while (at < a.length && a[at] === b[at]) at += 1;
  return (a.codePointAt(at) ?? -1) - (b.codePointAt(at) ?? -1);
}

/**
 * Yield the pages of a listing. One unreadable value fails its whole page, so the page is halved until only that key is
 * left. A single key is listed without its value.
 *
 * @param {string} prefix
 * @param {AbortSignal} signal
 */
async function* readPages(prefix, signal) {
  let limit = MAX_PAGE_KEYS;
  let cursor;
  while (cursor !== null) {
    try {
      const query = { prefix, cursor, limit, values: limit > 1 };
      const page = await readKeyPage(query, { signal, timeoutMs: VALUES_TIMEOUT_MS });
      cursor = page.cursor;
      limit = Math.min(2 * limit, MAX_PAGE_KEYS);
      yield page;
    } catch (error) {
      if (!isUnreadable(error) || limit === 1) throw error;
      limit = Math.floor(limit / 2);
    }
  }
}

/**
 * Return the line of a key, or null if the listing does not have all bytes of the value.
 *
 * @param {KeyMetadata & {value_base64?: string}} item
 * @param {string} [json] the value as it is written in the listing
 */
function encodeListedKey(item, json) {
  if (item.value_base64 !== undefined) return encodeLine(item, `"value_base64":"${item.value_base64}"`);
  if (json === undefined) return null;

  const bytes = encoder.encode(json);
  if (bytes.length !== item.size) return null;

  const fitsInLine = json === json.trim() && !/[\r\n]/.test(json);
  return encodeLine(item, fitsInLine ? `"value":${json}` : `"value_base64":"${encodeBase64(bytes)}"`);
}

/**
 * Return the line of an entry.
 *
 * @param {import("./entries.js").Entry} entry
 */
export function encodeEntry(entry) {
  return encodeLine(entry, `"value_base64":"${encodeBase64(entry.value)}"`);
}

/**
 * @param {KeyMetadata} metadata
 * @param {string} valueMember
 */
function encodeLine(metadata, valueMember) {
  const otherMembers = JSON.stringify(metadata, ["media_type", "version", "expires_at"]).slice(1, -1);
  return `{"key":${JSON.stringify(metadata.key)},${valueMember},${otherMembers}}\n`;
}

/**
 * Return true if the node cannot read a value, or refuses a key that is older than a lowered limit.
 *
 * @param {unknown} error
 */
function isUnreadable(error) {
  return error instanceof Problem && ["/problems/unreadable-value", "/problems/key-too-long"].includes(error.type);
}
