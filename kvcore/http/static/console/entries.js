/**
 * Reading, writing and deleting keys.
 *
 * The key is in the query, because browsers and proxies normalize paths.
 */

import { Problem, request, requestJson } from "./api.js";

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
 * Return the path and query of a request for a key. A shell can take them in single quotes.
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
      version: (response.headers.get("etag") ?? "").replaceAll('"', ""),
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
 * @param {Omit<Entry, "version" | "size">} entry
 * @param {Condition} condition
 * @returns {Promise<string>}
 * @throws {Problem}
 */
export async function writeEntry({ key, value, media_type: mediaType, expires_at: expiresAt }, condition) {
  const ttl = expiresAt === null ? null : Math.max(1, Math.ceil((Date.parse(expiresAt) - Date.now()) / 1000));
  /** @type {Record<string, string>} */
  const headers = mediaType ? { "Content-Type": mediaType } : {};
  const body = new Blob([/** @type {BlobPart} */ (value)]);
  const target = `${buildKeyTarget(key)}${ttl === null ? "" : `&ttl=${ttl}`}`;
  const response = await write(target, condition, { method: "PUT", headers, body });
  return (await response.json()).data.version;
}

/**
 * Delete a key.
 *
 * @param {string} key
 * @param {Condition} condition
 * @throws {Problem}
 */
export async function deleteEntry(key, condition) {
  await write(buildKeyTarget(key, "/kv"), condition, { method: "DELETE" });
}

/**
 * Delete the keys with a prefix, and yield how many each request has deleted.
 *
 * @param {string} prefix
 * @returns {AsyncGenerator<number>}
 * @throws {Problem}
 */
export async function* deletePrefix(prefix) {
  const query = new URLSearchParams({ prefix, limit: "1000", ack: "stored" });
  for (;;) {
    const { data, cursor } = await requestJson(`/keys?${query}`, { method: "DELETE", scope: "write" });
    yield data.deleted;
    if (cursor === null) return;
    query.set("cursor", cursor);
  }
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
  // With this prefix, the store keeps the result for 10 minutes, not for a day.
  return send({ "Idempotency-Key": `kvcore-10m:${crypto.getRandomValues(new Uint32Array(4)).join("-")}` });
}

/**
 * @param {Condition} condition
 * @returns {Record<string, string>}
 */
function conditionHeaders({ version, isNew }) {
  if (version !== undefined) return { "If-Match": `"${version}"` };
  return isNew ? { "If-None-Match": "*" } : {};
}
