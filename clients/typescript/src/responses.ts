/** Parsing responses. A function throws an error that is not a `KvcoreError` if the response is not from a node. */

import { buildError, isSuccess, KvcoreError, UnavailableError, ValueGoneError } from "./errors.js";
import { parseResponse } from "./json.js";
import type {
  Caller,
  Change,
  ChangePage,
  Check,
  DeletedCount,
  Deletion,
  KeptVersion,
  KeyHistory,
  KeyPage,
  ListedKey,
  Operation,
  Result,
  UndoCounts,
  Written,
} from "./types.js";
import { type Bytes, Value } from "./value.js";

/** A response with its whole body. */
export interface Reply {
  status: number;
  headers: Headers;
  body: Bytes;
}

/** One of several responses. The last one has no cursor. */
export interface Paged {
  cursor: string | undefined;
}

// These are created on first use, because Jest with jsdom lacks both classes, and an import must work there.
let encoder: TextEncoder | undefined;
let decoder: TextDecoder | undefined;

const KEY_NOT_FOUND = "/problems/key-not-found";
const VERSION = /^(?:[0-9a-f]{24}){1,2}$/;
/** A proxy that compresses a response puts `W/` before the ETag, or a suffix such as `-gzip` after the version. */
const ETAG = /^(?:W\/)?"((?:[0-9a-f]{24}){1,2})(?:-[!#-~]+)?"$/;

/** Return the JSON body, or throw the error in the response. A failed condition names `key`. */
export function parseJson(reply: Reply, key?: string): any {
  decoder ??= new TextDecoder();
  const document = parseResponse(decoder.decode(reply.body));
  if (isSuccess(reply.status)) return document;
  expect(document.type.startsWith("/problems/") && document.status === reply.status);
  throw buildError({ version: getVersion(reply), ...document }, getRetryAfterMs(reply), key);
}

export function getRetryAfterMs(reply: Reply): number {
  const text = reply.headers.get("Retry-After") ?? "";
  return /^\d+$/.test(text) ? Number(text) * 1000 : 0;
}

/** Return the value in a response to GET, or undefined if the key does not exist. */
export function parseValue(reply: Reply): Value | undefined {
  try {
    if (reply.status !== 200) parseJson(reply);
  } catch (error) {
    if (isMissing(error)) return undefined;
    throw error;
  }
  const value = toRawValue(reply);
  const cut = describeCut(reply);
  if (cut) throw new UnavailableError(cut, { outcome: "unknown" });
  return value;
}

/** A proxy can drop Content-Length, and die within the body. `fetch` takes that for the end of the response. */
function describeCut({ headers, body }: Reply): string | undefined {
  const size = headers.get("Value-Size");
  if (size !== null) {
    return Number(size) === body.length ? undefined : `the value has ${size} bytes, but ${body.length} have arrived`;
  }
  // HTTP/2 needs neither of these headers, and never has `Connection`.
  const hasStatedEnd = headers.has("Content-Length") || headers.has("Transfer-Encoding") || !headers.has("Connection");
  return hasStatedEnd ? undefined : "the value may be cut off, because its response lacks Value-Size";
}

function toRawValue(reply: Reply): Value {
  const version = getVersion(reply);
  expect(reply.status === 200 && version !== undefined);
  const mediaType = reply.headers.get("Content-Type") ?? "application/octet-stream";
  return new Value(reply.body, mediaType, version, parseTime(reply.headers.get("Expires-At")));
}

/** Return what a response to HEAD says about a key, or undefined if it does not say everything. */
export function parseHead(key: string, reply: Reply): ListedKey | undefined {
  const size = reply.headers.get("Content-Length");
  if (reply.status !== 200 || size === null || reply.headers.has("Content-Encoding")) return undefined;
  return describe(key, toRawValue(reply), Number(size));
}

export function describe(key: string, { version, mediaType, expiresAt }: Value, sizeBytes: number): ListedKey {
  return { key, version, sizeBytes, mediaType, expiresAt, value: undefined };
}

export function parseWritten(reply: Reply, key?: string): Written {
  const { data, detail } = parseJson(reply, key);
  return toWritten({ ...data, detail });
}

export function parsePatched(reply: Reply, key: string): Value {
  const { data } = parseJson(reply, key);
  if (data.value_gone) throw new ValueGoneError(data.version);
  return toValue(data);
}

export function parseResults(operations: readonly (Operation | Check)[], reply: Reply): (Result | KvcoreError)[] {
  const { data } = parseJson(reply);
  expect(data.length === operations.length);
  return operations.map((operation, index) => parseResult(operation, data[index]));
}

/** Return the result or the error of one operation of a batch. */
export function parseResult({ op, key }: { op: string; key: string }, item: any, retryAfterMs = 0): Result | KvcoreError {
  if (op === "check") return undefined;
  if (item.value_gone) return new ValueGoneError(item.version);
  if (!item.problem) return op === "put" || op === "delete" ? toWritten(item) : toValue(item);
  // An error is expensive, because it records the stack.
  return op === "get" && item.problem.type === KEY_NOT_FOUND ? undefined : buildError(item.problem, retryAfterMs, key);
}

export function parseKeyPage(reply: Reply): KeyPage {
  const { data, prefixes = [], cursor } = parseJson(reply);
  expect(cursor !== undefined);
  return { items: data.map(toListedKey), prefixes, cursor: cursor ?? undefined };
}

export function parseDeletedPage(reply: Reply): DeletedCount & Paged {
  const { data, cursor } = parseJson(reply);
  expect(typeof data.deleted === "number");
  return { deleted: data.deleted, deletionId: data.deletion_id ?? undefined, cursor: cursor ?? undefined };
}

export function parseDeletionPage(reply: Reply): { items: Deletion[] } & Paged {
  const { data, cursor } = parseJson(reply);
  expect(cursor !== undefined);
  const items = data.map((item: any): Deletion => {
    const { id, prefix, author, own, time, expires_at, keys, restored, size, complete } = item;
    const times = { time: new Date(time), expiresAt: new Date(expires_at) };
    return { id, prefix, author, own, ...times, keys, restored, sizeBytes: size, complete };
  });
  return { items, cursor: cursor ?? undefined };
}

export function parseUndoPage(reply: Reply): UndoCounts & Paged {
  const { data, cursor } = parseJson(reply);
  const { restored, already_restored: alreadyRestored, skipped, refused } = data;
  expect(typeof restored === "number");
  const skippedKeys = data.skipped_keys.map(({ covered_by: coveredBy, ...item }: any) =>
    coveredBy ? { ...item, coveredBy } : item,
  );
  return { restored, alreadyRestored, skipped, refused, skippedKeys, cursor: cursor ?? undefined };
}

export function parseErasedPage(reply: Reply): { erased: number } & Paged {
  const { data, cursor } = parseJson(reply);
  expect(typeof data.erased === "number");
  return { erased: data.erased, cursor: cursor ?? undefined };
}

export function parseHistory(reply: Reply): KeyHistory {
  const { data, enabled } = parseJson(reply);
  expect(typeof enabled === "boolean");
  const versions = data.map(
    (item: any): KeptVersion => ({
      version: item.version,
      time: new Date(item.time),
      author: item.author ?? undefined,
      deleted: item.deleted,
      sizeBytes: item.size,
      mediaType: item.media_type ?? undefined,
      expiresAt: parseTime(item.expires_at),
    }),
  );
  return { versions, enabled };
}

export function parseCaller(reply: Reply): Caller {
  const { name, scopes, prefixes } = parseJson(reply).data;
  expect(Array.isArray(scopes));
  return { name, scopes, prefixes };
}

export function parseChangePage(reply: Reply): ChangePage {
  const { data, cursor, more, time } = parseJson(reply);
  expect(typeof cursor === "string" && typeof more === "boolean" && typeof time === "string");
  return { changes: data.map(toChange), cursor, more, time: new Date(time) };
}

export function expect(condition: boolean): asserts condition {
  if (!condition) throw new Error("unexpected response");
}

function isMissing(error: unknown): boolean {
  return error instanceof KvcoreError && error.type === KEY_NOT_FOUND;
}

function getVersion(reply: Reply): string | undefined {
  return ETAG.exec(reply.headers.get("ETag") ?? "")?.[1];
}

function parseTime(text: string | null | undefined): Date | undefined {
  return text ? new Date(text) : undefined;
}

function toWritten({ key, version, detail }: any): Written {
  expect(VERSION.test(version) && (detail === "stored" || detail === "queued"));
  return { key, version, stored: detail === "stored" };
}

function toValue(item: any): Value {
  expect(VERSION.test(item.version));
  encoder ??= new TextEncoder();
  const bytes = "value" in item ? encoder.encode(item.value) : fromBase64(item.value_base64);
  return new Value(bytes, item.media_type, item.version, parseTime(item.expires_at));
}

function toListedKey(item: any): ListedKey {
  const { key, version, size: sizeBytes, media_type: mediaType } = item;
  expect(typeof key === "string" && VERSION.test(version));
  const value = "value" in item || "value_base64" in item ? toValue(item) : undefined;
  return { key, version, sizeBytes, mediaType, expiresAt: parseTime(item.expires_at), value };
}

function toChange(item: any): Change {
  const { key, version, cursor } = item;
  if (item.deleted) return { key, version, cursor, deleted: true, value: undefined };
  return { ...toListedKey(item), cursor, deleted: false, ...(item.unreadable && { unreadable: item.unreadable }) };
}

function fromBase64(text: string): Bytes {
  const binary = atob(text);
  const bytes = new Uint8Array(binary.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = binary.charCodeAt(at);
  return bytes;
}
