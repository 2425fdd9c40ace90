/**
 * Reading, writing, deleting and restoring keys.
 *
 * The key is in the query, because browsers and proxies normalize paths.
 */

import { Problem, request, requestJson } from "./api.js";
import { hasContent, hasLostChange, trackChange } from "./ownchanges.js";
import { encodeBase64 } from "./value.js";

export const FROM_STORE = { "Cache-Control": "no-cache" };
/** For requests that can carry many megabytes. */
export const VALUES_TIMEOUT_MS = 120_000;
/** For requests that only add to a message, which must not wait long for them. */
const BRIEF = { isBackground: true, timeoutMs: 3000 };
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
/**
 * @typedef {object} Condition
 * @property {string} [version] that the key must have
 * @property {boolean} [isNew] the key must not exist
 * @property {boolean} [exists] any version will do: see restless.js
 * @property {boolean} [mayQueue] if the store is down, the user accepts a write without the rest of this condition
 */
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
    const value = await readBytes(response);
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
    throw error;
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
export function writeEntry({ key, value, media_type: mediaType, expires_at: expiresAt, ttl }, condition) {
  let target = buildKeyTarget(key);
  if (ttl !== undefined) target += `&ttl=${ttl}`;
  else if (expiresAt !== null) target += `&expires_at=${encodeURIComponent(expiresAt)}`;

  /** @type {Record<string, string>} */
  const headers = mediaType ? { "Content-Type": mediaType } : {};
  const body = new Blob([/** @type {BlobPart} */ (value)]);
  const content = { value, size: value.length, media_type: mediaType, expires_at: expiresAt, ttl };
  return changeKey(key, content, condition, async () => {
    const { data } = await writeOrQueue(key, target, condition, { method: "PUT", headers, body }, requestJson);
    return data.version;
  });
}

/**
 * Write an entry under another key in one transaction, and return the copy.
 *
 * @param {Entry} source must still be current
 * @param {string} key must be new, or have `replacedVersion`
 * @param {{deletesSource: boolean, replacedVersion?: string}} options
 * @returns {Promise<Entry>}
 * @throws {Problem}
 */
export async function copyEntry(source, key, { deletesSource, replacedVersion }) {
  const copy = { ...source, key };
  const operation = { op: deletesSource ? "delete" : "check", key: source.key, if_match: source.version };
  // A copy with the same content does not prove a rename, because the key may have had that content before.
  const isRestDone = async () => !deletesSource || (await readEntry(source.key, { ...BRIEF, minVersion: source.version })) === null;
  const send = () => putInTransaction(copy, replacedVersion, operation, isRestDone);
  return { ...copy, version: await (deletesSource ? trackChange((each) => each === source.key, null, send) : send()) };
}

/**
 * Undo a rename that has replaced an entry, in one transaction.
 *
 * @param {Entry} replaced
 * @param {Entry} renamed must still be current
 * @param {string} oldKey must be new, and receives `renamed`
 * @throws {Problem}
 */
export async function undoRename(replaced, renamed, oldKey) {
  await putInTransaction(replaced, renamed.version, buildPut({ ...renamed, key: oldKey }));
}

/**
 * Write an entry together with another operation, and return its version. A transaction is never queued.
 *
 * @param {Entry} entry
 * @param {string | undefined} replacedVersion missing if the key must be new
 * @param {object} other
 * @param {() => Promise<boolean>} [isRestDone] see `changeKey`
 */
function putInTransaction(entry, replacedVersion, other, isRestDone) {
  const send = async () => {
    const { data } = await requestJson("/batch?ack=stored", {
      method: "POST",
      headers: { ...JSON_HEADERS, ...idempotencyHeader() },
      body: JSON.stringify({ atomic: true, operations: [buildPut(entry, replacedVersion), other] }),
      scope: "write",
      timeoutMs: VALUES_TIMEOUT_MS,
    });
    return data[0].version;
  };
  return changeKey(entry.key, entry, { version: replacedVersion }, send, isRestDone);
}

/**
 * @param {Entry} entry
 * @param {string} [replacedVersion] missing if the key must be new
 */
function buildPut({ key, value, media_type: mediaType, expires_at: expiresAt }, replacedVersion) {
  return {
    op: "put",
    key,
    value_base64: encodeBase64(value),
    media_type: mediaType,
    expires_at: expiresAt ?? undefined,
    ...(replacedVersion ? { if_match: replacedVersion } : { if_none_match: "*" }),
  };
}

/**
 * Delete a key.
 *
 * @param {string} key
 * @param {Condition} condition
 * @throws {Problem}
 */
export async function deleteEntry(key, condition) {
  await changeKey(key, null, condition, () => writeOrQueue(key, buildKeyTarget(key, "/kv"), condition, { method: "DELETE" }));
}

/**
 * Send the change of one key, and return the new version.
 *
 * If the response is lost, the key itself shows whether the change was made. If the key cannot be read either, the user
 * tries again. That attempt fails its condition if the first attempt has arrived, so the key is read then too.
 *
 * @param {string} key
 * @param {import("./ownchanges.js").Content | null} content what the change leaves in the key; null: no key
 * @param {Condition} condition
 * @param {() => Promise<any>} send
 * @param {() => Promise<boolean>} isRestDone whether the other operation of a transaction was applied
 * @returns {Promise<any>}
 */
function changeKey(key, content, condition, send, isRestDone = async () => true) {
  const findResult = async () => {
    const entry = await readEntry(key, { ...BRIEF, minVersion: condition.version });
    const isUnchanged = entry !== null && entry.version === condition.version;
    return !isUnchanged && hasContent(entry, content) && (await isRestDone()) ? { version: entry?.version } : null;
  };
  return trackChange((each) => each === key, content, async () => {
    try {
      return await send();
    } catch (error) {
      const mayBeMade = error.isUncertain || (error.status === 412 && hasLostChange(key));
      const result = mayBeMade ? await findResult().catch(() => null) : null;
      if (result === null) throw error;
      return result.version;
    }
  });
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
  const deletePage = () => writePage(`/keys?${query}`, { method: "DELETE", headers }, query.has("cursor"));
  // Only a response has the id for "Undo". With its idempotency key, a repeated request continues the same deletion.
  const repeatIfLost = (/** @type {Problem} */ error) => {
    if (!error.isUncertain || error.type !== "") throw error;
    return deletePage().catch(() => Promise.reject(error));
  };

  let total = 0;
  for (;;) {
    const covers = (/** @type {string} */ key) => key.startsWith(prefix);
    const { data, cursor } = await trackChange(covers, null, () => deletePage().catch(repeatIfLost));
    // The keys of a page whose response was lost are counted only in the record of the deletion.
    const recorded = cursor === null && data.deletion_id !== null ? await countDeleted(data.deletion_id) : 0;
    const deleted = Math.max(data.deleted, recorded - total);
    total += deleted;
    yield { ...data, deleted };
    if (cursor === null) return;
    query.set("cursor", cursor);
  }
}

/**
 * Return how many keys a deletion by prefix has deleted, or 0 if that is not known.
 *
 * @param {string} id
 */
async function countDeleted(id) {
  const record = await requestJson(`/deletions/${id}`, BRIEF).catch(() => null);
  return record?.data.keys ?? 0;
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
  const page = await requestJson("/deletions?limit=1", BRIEF).catch(() => null);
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
  const options = { scope: "read", timeoutMs: VALUES_TIMEOUT_MS };
  const response = await request(`${buildKeyTarget(key, "/history/value")}&version=${version}`, options);
  return readBytes(response);
}

/**
 * Return the value in a response. A proxy can drop Content-Length and die within the body, which `fetch` cannot tell.
 *
 * @param {Response} response
 * @throws {Problem}
 */
async function readBytes(response) {
  const body = await response.arrayBuffer().catch(() => null);
  const size = response.headers.get("value-size");
  const isCut = body === null || (size !== null && Number(size) !== body.byteLength);
  if (isCut) throw new Problem({ title: "Incomplete response", detail: "The connection was lost." });
  return new Uint8Array(body);
}

/**
 * Write a version of a key again.
 *
 * @param {string} key
 * @param {Version} version
 * @param {Condition} condition
 * @throws {Problem}
 */
export async function revertEntry(key, { version, size, media_type: mediaType }, condition) {
  const options = { method: "POST", headers: JSON_HEADERS, body: JSON.stringify({ key, version }) };
  const content = { size, media_type: mediaType, value: await readVersion(key, version) };
  await changeKey(key, content, condition, async () => {
    const { data } = await write("/history/revert", condition, options, requestJson);
    return data.version;
  });
}

/**
 * Send a write with its condition. Drop the condition only if the user has agreed, the store is still down, and the
 * cache does not show that the condition has failed.
 *
 * @param {string} key
 * @param {string} target
 * @param {Condition} condition
 * @param {import("./api.js").Options} options
 * @param {typeof request | typeof requestJson} [sendRequest]
 */
async function writeOrQueue(key, target, condition, options, sendRequest) {
  try {
    return await write(target, condition, options, sendRequest);
  } catch (error) {
    if (!condition.mayQueue || error.status !== 503) throw error;
  }

  const cached = await readEntry(key, BRIEF).catch(() => null);
  const hasChanged = cached !== null && cached.version > (condition.version ?? "");
  if (hasChanged) throw new Problem({ type: "/problems/condition-failed", title: "Condition failed" }, { status: 412 });
  return write(target, {}, options, sendRequest);
}

/**
 * Send a write. Browsers silently retry on a lost connection, so a condition needs an idempotency key.
 *
 * @param {string} target
 * @param {Condition} condition
 * @param {import("./api.js").Options} options
 * @param {typeof request | typeof requestJson} sendRequest
 */
function write(target, condition, options, sendRequest = request) {
  const headers = { ...options.headers, ...conditionHeaders(condition) };
  const send = (extraHeaders = {}, query = "") =>
    sendRequest(target + query, { ...options, headers: { ...headers, ...extraHeaders }, scope: "write" });
  // A write without a condition must work while the store is down, even if `queue.default_ack` is `stored`.
  if (condition.version === undefined && !condition.isNew && !condition.exists) return send({}, "&ack=accepted");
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
function conditionHeaders({ version, isNew, exists }) {
  if (exists) return { "If-Match": "*" };
  if (version !== undefined) return { "If-Match": `"${version}"` };
  return isNew ? { "If-None-Match": "*" } : {};
}
