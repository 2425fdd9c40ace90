/**
 * Reading, writing and deleting one key.
 *
 * Browsers resolve the paths `.` and `..`, even percent-encoded. These two keys go into the query or the body instead,
 * where values are JSON.
 */

import { Problem, request } from "./api.js";
import { getRawMember } from "./json.js";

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
 * Return the path from which a key can be read.
 *
 * @param {string} key
 */
export function buildKeyPath(key) {
  return isDotSegment(key) ? `/kv?key=${key}` : `/kv/${encodeURIComponent(key).replaceAll("'", "%27")}`;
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
  const query = minVersion ? `${isDotSegment(key) ? "&" : "?"}min_version=${minVersion}` : "";
  try {
    const response = await request(buildKeyPath(key) + query, { scope: "read", ...options });
    const body = new Uint8Array(await response.arrayBuffer());
    const value = isDotSegment(key) ? unwrapEnvelope(body) : body;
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
  if (isDotSegment(key))
    return readVersion(
      await write("/kv", condition, { method: "PUT", body: buildEnvelope(key, value, mediaType, ttl) }),
    );
  /** @type {Record<string, string>} */
  const headers = mediaType ? { "Content-Type": mediaType } : {};
  const body = new Blob([/** @type {BlobPart} */ (value)]);
  const target = `${buildKeyPath(key)}${ttl === null ? "" : `?ttl=${ttl}`}`;
  return readVersion(await write(target, condition, { method: "PUT", headers, body }));
}

/**
 * Delete a key.
 *
 * @param {string} key
 * @param {Condition} condition
 * @throws {Problem}
 */
export async function deleteEntry(key, condition) {
  await write(buildKeyPath(key), condition, { method: "DELETE" });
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
  const send = (extraHeaders = {}) =>
    request(target, { ...options, headers: { ...headers, ...extraHeaders }, scope: "write" });
  if (condition.version === undefined && !condition.isNew) return send();
  try {
    return await send({ "Idempotency-Key": crypto.getRandomValues(new Uint32Array(4)).join("-") });
  } catch (error) {
    if (error instanceof Problem && error.type === "/problems/unsupported") return send();
    throw error;
  }
}

/** @param {string} key */
function isDotSegment(key) {
  return key === "." || key === "..";
}

/**
 * @param {string} key
 * @param {Uint8Array} value
 * @param {string} mediaType
 * @param {number | null} ttl
 */
function buildEnvelope(key, value, mediaType, ttl) {
  if (mediaType !== "application/json")
    throw new Problem({
      title: "Not supported",
      detail: `A browser can write the key ${key} as application/json only. Use kvctl.`,
    });
  const text = new TextDecoder().decode(value);
  JSON.parse(text); // one valid value, so that the body has the members below and no others
  return `{"data":{"key":"${key}","value":${text}${ttl === null ? "" : `,"ttl":${ttl}`}}}`;
}

/** @param {Uint8Array} body */
function unwrapEnvelope(body) {
  return new TextEncoder().encode(getRawMember(new TextDecoder().decode(body), "data", "value") ?? "");
}

/** @param {Response} response */
async function readVersion(response) {
  return (await response.json()).data.version;
}

/**
 * @param {Condition} condition
 * @returns {Record<string, string>}
 */
function conditionHeaders({ version, isNew }) {
  if (version !== undefined) return { "If-Match": `"${version}"` };
  return isNew ? { "If-None-Match": "*" } : {};
}
