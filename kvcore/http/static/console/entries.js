/**
 * Reading, writing, deleting and restoring keys.
 *
 * The key is in the query, because browsers and proxies normalize paths.
 */

import { Problem, request, requestJson } from "./api.js";
import { encodeBase64 } from "./value.js";

export const FROM_STORE = { "Cache-Control": "no-cache" };
/** For requests that can carry many megabytes. */
export const VALUES_TIMEOUT_MS = 120_000;
const JSON_HEADERS = { "Content-Type": "application/json" };

/**
 * @typedef {object} KeyMetadata a key as `GET /keys` lists it
 * @property {string} key
 * @property {string} version
 * @property {number} size in bytes
 * @property {string} media_type
 * @property {string | null} expires_at RFC 3339, or null for never
 */
/** @typedef {KeyMetadata & {value: Uint8Array}} Entry */
/** @typedef {{version?: string, isNew?: boolean}} Condition the version that a key must have, or that it must be new */
/**
 * @typedef {object} Version a version as `GET /history` lists it
 * @property {string} version
 * @property {string} time RFC 3339
 * @property {string | null} author
 * @property {boolean} deleted
 * @property {number} size in bytes
 * @property {string | null} media_type
 * @property {string | null} expires_at
 */
/**
 * @typedef {object} UndoPage what one request of an undo has done
 * @property {number} restored
 * @property {number} already_restored
 * @property {number} skipped
 * @property {{key: string, reason: string, detail: string, covered_by?: string | null}[]} skipped_keys
 */

/**
 * Return the path and query of a request for a key. The result has no single quotes, so it is safe in a shell command.
 *
 * @param {string} key
 */
export function buildKeyTarget(key, path = "/raw") {
  return `${path}?key=${encodeURIComponent(key).replaceAll("'", "%27")}`;
}

/**
 * Return an entry, or null if the key does not exist.
 *
 * @param {string} key
 * @param {import("./api.js").Options & {minVersion?: string}} options
 * @returns {Promise<Entry | null>}
 * @throws {Problem}
 */
export async function readEntry(key, { minVersion, ...options } = {}) {
  const query = minVersion ? `&min_version=${minVersion}` : "";
  try {
    const response = await request(buildKeyTarget(key) + query, { scope: "read", ...options });
    const value = new Uint8Array(await response.arrayBuffer());
    return {
      key,
      // A proxy that compresses the response turns the ETag into W/"<version>" or "<version>-gzip".
      version: /"([0-9a-f]+)/.exec(response.headers.get("etag") ?? "")?.[1] ?? "",
      size: value.length,
      media_type: response.headers.get("content-type") ?? "",
      expires_at: response.headers.get("expires-at"),
      value,
    };
  } catch (error) {
    if (error instanceof Problem && error.type === "/problems/key-not-found") return null;
    if (error instanceof Problem) throw error;
    throw new Problem({ title: "Incomplete response", detail: "The connection was lost." });
  }
}

/**
 * Write an entry and return its version.
 *
 * @param {Omit<Entry, "version" | "size"> & {ttl?: number}} entry `ttl`, in seconds, replaces `expires_at`
 * @param {Condition} condition
 * @returns {Promise<string>}
 * @throws {Problem}
 */
export async function writeEntry({ key, value, media_type: mediaType, expires_at: expiresAt, ttl }, condition) {
  let target = buildKeyTarget(key);
  if (ttl !== undefined) target += `&ttl=${ttl}`;
  else if (expiresAt !== null) target += `&expires_at=${encodeURIComponent(expiresAt)}`;

  /** @type {Record<string, string>} */
  const headers = mediaType ? { "Content-Type": mediaType } : {};
  const body = new Blob([/** @type {BlobPart} */ (value)]);
  const response = await write(target, condition, { method: "PUT", headers, body });
  return (await response.json()).data.version;
}

/**
 * Write an entry under another key in one transaction, and return the copy. A transaction is never queued.
 *
 * @param {Entry} source must still be current
 * @param {string} key must be new, or have `replacedVersion`
 * @param {{deletesSource: boolean, replacedVersion?: string}} options
 * @returns {Promise<Entry>}
 * @throws {Problem}
 */
export async function copyEntry(source, key, { deletesSource, replacedVersion }) {
  const put = {
    op: "put",
    key,
    value_base64: encodeBase64(source.value),
    media_type: source.media_type,
    expires_at: source.expires_at ?? undefined,
    ...(replacedVersion ? { if_match: replacedVersion } : { if_none_match: "*" }),
  };
  const operations = [put, { op: deletesSource ? "delete" : "check", key: source.key, if_match: source.version }];

  const { data } = await requestJson("/batch?ack=stored", {
    method: "POST",
    headers: { ...JSON_HEADERS, ...idempotencyHeader() },
    body: JSON.stringify({ atomic: true, operations }),
    scope: "write",
    timeoutMs: VALUES_TIMEOUT_MS,
  });
  return { ...source, key, version: data[0].version };
}

/**
 * Delete a key. Return the entry that was deleted, or null if it is not known.
 *
 * @param {string} key
 * @param {Condition} condition
 * @returns {Promise<Entry | null>}
 * @throws {Problem}
 */
export async function deleteEntry(key, condition) {
  const { version } = condition;
  // Read the entry for "Undo". If that fails, delete the key anyway, without offering an undo.
  const entry = version ? await readEntry(key, { isBackground: true, minVersion: version }).catch(() => null) : null;
  await write(buildKeyTarget(key, "/kv"), condition, { method: "DELETE" });
  return entry && entry.version === version ? entry : null;
}

/**
 * Delete the keys with a prefix. Yield how many each request has deleted, and the id that undoes all of it.
 *
 * @param {string} prefix
 * @param {boolean} canUndo
 * @returns {AsyncGenerator<{deleted: number, deletion_id: string | null}>}
 * @throws {Problem}
 */
export async function* deletePrefix(prefix, canUndo) {
  const query = new URLSearchParams({ prefix, limit: "1000", ack: "stored", undo: String(canUndo) });
  const headers = idempotencyHeader();
  for (;;) {
    const { data, cursor } = await writePage(`/keys?${query}`, { method: "DELETE", headers }, query.has("cursor"));
    yield data;
    if (cursor === null) return;
    query.set("cursor", cursor);
  }
}

/**
 * Send one request of a write that has pages. After the first page, an error cannot mean that nothing was changed.
 *
 * @param {string} target
 * @param {import("./api.js").Options} options
 * @param {boolean} hasBegun
 * @returns {Promise<any>}
 */
async function writePage(target, options, hasBegun) {
  try {
    return await requestJson(target, { ...options, scope: "write" });
  } catch (error) {
    if (hasBegun && error instanceof Problem) error.document.outcome = "unknown";
    throw error;
  }
}

/** Return false if the node says that it keeps no deletions by prefix. */
export async function keepsDeletions() {
  const page = await requestJson("/deletions?limit=1", { isBackground: true, timeoutMs: 3000 }).catch(() => null);
  return page?.enabled !== false;
}

/**
 * Restore the keys of a deletion, and yield what each request has done.
 *
 * @param {string} id
 * @returns {AsyncGenerator<UndoPage>}
 * @throws {Problem}
 */
export async function* undoDeletion(id) {
  let cursor = null;
  do {
    const body = JSON.stringify({ id, cursor });
    const page = await writePage("/undo", { method: "POST", headers: JSON_HEADERS, body }, cursor !== null);
    yield page.data;
    cursor = page.cursor;
  } while (cursor !== null);
}

/**
 * Return the versions of a key, newest first, and whether the node keeps versions of this key.
 *
 * @param {string} key
 * @returns {Promise<{data: Version[], enabled: boolean}>}
 * @throws {Problem}
 */
export function readHistory(key) {
  return requestJson(buildKeyTarget(key, "/history"), { scope: "read" });
}

/**
 * Return the value of a version.
 *
 * @param {string} key
 * @param {string} version
 * @throws {Problem}
 */
export async function readVersion(key, version) {
  const response = await request(`${buildKeyTarget(key, "/history/value")}&version=${version}`, { scope: "read" });
  const value = await response.arrayBuffer().catch(() => {
    throw new Problem({ title: "Incomplete response", detail: "The connection was lost." });
  });
  return new Uint8Array(value);
}

/**
 * Write a version of a key again.
 *
 * @param {string} key
 * @param {string} version
 * @param {Condition} condition
 * @throws {Problem}
 */
export async function revertEntry(key, version, condition) {
  const body = JSON.stringify({ key, version });
  await write("/history/revert", condition, { method: "POST", headers: JSON_HEADERS, body });
}

/**
 * Send a write. Browsers silently retry on a lost connection, so a condition needs an idempotency key.
 *
 * @param {string} target
 * @param {Condition} condition
 * @param {import("./api.js").Options} options
 */
async function write(target, condition, options) {
  const headers = { ...options.headers, ...conditionHeaders(condition) };
  const send = (extraHeaders = {}, query = "") =>
    request(target + query, { ...options, headers: { ...headers, ...extraHeaders }, scope: "write" });
  // A write without a condition must work while the store is down, even if `queue.default_ack` is `stored`.
  if (condition.version === undefined && !condition.isNew) return send({}, "&ack=accepted");
  return send(idempotencyHeader());
}

function idempotencyHeader() {
  // With this prefix, the store keeps the result for 10 minutes, not for a day.
  return { "Idempotency-Key": `kvcore-10m:${crypto.getRandomValues(new Uint32Array(4)).join("-")}` };
}

/**
 * @param {Condition} condition
 * @returns {Record<string, string>}
 */
function conditionHeaders({ version, isNew }) {
  if (version !== undefined) return { "If-Match": `"${version}"` };
  return isNew ? { "If-None-Match": "*" } : {};
}
