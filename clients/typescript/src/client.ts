import { Batch, buildTransactionCall, unwrap } from "./batch.js";
import { KvcoreError, withOutcome } from "./errors.js";
import type { Join } from "./join.js";
import { checkText, stringify } from "./json.js";
import { LockState } from "./lock.js";
import { LiveMirror } from "./mirror.js";
import {
  buildConditions,
  buildPatch,
  buildQuery,
  checkOptions,
  embed,
  encodeValue,
  formatExpiry,
  isConditional,
  isWrite,
  JSON_TYPE,
  OPTIONS,
  type Patch,
  resolveIdempotencyKey,
  toArray,
} from "./requests.js";
import {
  describe,
  type Paged,
  parseCaller,
  parseDeletedPage,
  parseDeletionPage,
  parseErasedPage,
  parseHead,
  parseHistory,
  parseKeyPage,
  parsePatched,
  parseUndoPage,
  parseValue,
  parseWritten,
  type Reply,
} from "./responses.js";
import { getWriteEffect } from "./retry.js";
import { readSnapshot } from "./snapshot.js";
import { type Call, Transport } from "./transport.js";
import type {
  Abortable,
  Acknowledged,
  Caller,
  Change,
  ChangePage,
  ChangesOptions,
  Check,
  ClientOptions,
  Conditions,
  DeletedCount,
  DeleteOptions,
  DeletePrefixOptions,
  Deletion,
  Expiring,
  FromStore,
  Idempotent,
  IncrementOptions,
  KeyHistory,
  KeyPage,
  ListedKey,
  ListOptions,
  Lock,
  LockOptions,
  Mirror,
  MirrorOptions,
  Operation,
  PageOptions,
  PatchOptions,
  PutOptions,
  ReadOptions,
  Result,
  Typed,
  UndoCounts,
  UndoOptions,
  UpdateOptions,
  WatchOptions,
  Written,
} from "./types.js";
import { update } from "./update.js";
import type { Bytes, Value } from "./value.js";
import { buildChangesCall, watchPages } from "./watch.js";

/** A write as an operation of a batch, without its conditions. `value` is a result of `encodeValue`. */
interface JoinableWrite extends Pick<Join, "op" | "key" | "ack"> {
  members: object;
  value?: string | Bytes;
}

const MAX_WAIT_MS = 10_000;
const MAX_PAGE_KEYS = 1000;
const LIST_OPTIONS = ["start", "end", "reverse", "values", "signal"];

/**
 * A client of kvcore. Create one and share it. It needs no cleanup.
 *
 * A method throws `KvcoreError` if its request fails, and `TypeError`, before it sends anything, if an argument is
 * invalid. Keys travel in queries and bodies, because proxies and `fetch` change paths such as `a/../b`.
 */
export class Client {
  readonly #transport: Transport;

  /** `url` is that of a node or a load balancer, and can have a path. In a browser, it can be only a path. */
  constructor(url: string | URL, options: ClientOptions = {}) {
    this.#transport = new Transport(url, options);
  }

  /** Return the value of a key, or undefined if the key does not exist. */
  async get(key: string, options: ReadOptions = {}): Promise<Value | undefined> {
    return this.#read("GET", key, options, parseValue);
  }

  /** Return the version, size, media type and expiry of a key, or undefined if the key does not exist. */
  async head(key: string, options: ReadOptions = {}): Promise<ListedKey | undefined> {
    const listed = await this.#read("HEAD", key, options, (reply) => parseHead(key, reply));
    if (listed) return listed;
    // A response to HEAD has no body, so it does not say what is wrong. GET does.
    const value = await this.get(key, options);
    return value && describe(key, value, value.bytes.length);
  }

  /**
   * Write a value. A typed array or an `ArrayBuffer` is stored unchanged, and everything else as JSON.
   * @throws TypeError if JSON would change the value, such as a Date, a Map or an instance of a class.
   * @throws ConditionFailedError if the key has another version.
   */
  async put(key: string, value: unknown, options: PutOptions & Acknowledged & Abortable = {}): Promise<Written> {
    checkOptions(options, ...OPTIONS.put, "ack", "signal");
    const { mediaType, ttlSeconds: ttl, ack } = options;
    const expiresAt = formatExpiry(options.expiresAt);
    const target = `/raw${buildQuery({ key: checkText("key", key), ttl, expires_at: expiresAt, ack })}`;
    const body = encodeValue(value, mediaType);
    const headers = { "Content-Type": typeof body === "string" ? JSON_TYPE : mediaType || "application/octet-stream" };
    const parse = (reply: Reply) => parseWritten(reply, key);
    const members = { op: "put", key, media_type: mediaType || undefined, ttl, expires_at: expiresAt };
    const operation = { op: "put", key, ack, members, value: body } as const;
    return this.#write({ method: "PUT", target, headers, body, parse }, options, isConditional(options), operation);
  }

  /** Delete a key. Deleting a key that does not exist succeeds. */
  async delete(key: string, options: DeleteOptions & Acknowledged & Abortable = {}): Promise<Written> {
    checkOptions(options, ...OPTIONS.delete, "ack", "signal");
    const target = `/kv${buildQuery({ key: checkText("key", key), ack: options.ack })}`;
    const parse = (reply: Reply) => parseWritten(reply, key);
    const operation = { op: "delete", key, ack: options.ack, members: { op: "delete", key } } as const;
    return this.#write({ method: "DELETE", target, parse }, options, isConditional(options), operation);
  }

  /**
   * Replace a JSON value with `change(value)`, and return the new value. The expiry and the media type stay.
   *
   * No concurrent update is lost, and none is applied twice. Whatever `change` leaves unchanged keeps its stored JSON,
   * so `1.0` does not become `1`.
   *
   * If the key changes meanwhile, `change` runs again. Conflicts and outages are retried for `retries.deadlineMs`.
   * @throws RequestError with the type "/problems/key-not-found" if the key does not exist and there is no `default`.
   * @throws ConditionFailedError if others kept changing the key until the deadline.
   * @throws TypeError if the result or `default` is not plain JSON, such as a Date or a bigint.
   * @throws SyntaxError if the value is not JSON, and RangeError if it has an integer that a number would round.
   */
  async update<T>(key: string, change: (value: T) => T | Promise<T>, options: UpdateOptions<T> = {}): Promise<T> {
    return update(this.#transport, key, change, options);
  }

  /**
   * Add to a counter, and return its new value. A counter is a signed 64-bit integer, and starts at 0.
   * @throws ConditionFailedError if the result would be below `minimum` or above `maximum`. Nothing was changed.
   */
  async increment(key: string, by: number | bigint = 1, options: IncrementOptions & Abortable = {}): Promise<Value> {
    const { minimum, maximum, ttlSeconds } = options;
    return this.#patch({ op: "increment", key, by, minimum, maximum, ttlSeconds }, options);
  }

  /**
   * Apply a JSON merge patch (RFC 7396), and return the new value. A member that is null is removed.
   * @throws RequestError (`wrong-type`) if the value or the patch is not an object.
   * @throws ValueGoneError if the merge has succeeded, but a retry could not get its value.
   */
  async merge(key: string, patch: unknown, options: PatchOptions & Abortable = {}): Promise<Value> {
    return this.#patch({ op: "merge", key, patch, ttlSeconds: options.ttlSeconds }, options);
  }

  /**
   * Let a key expire `ttlSeconds` from now, or never if that is null. Return its value, which has a new version.
   * @throws RequestError with the type "/problems/key-not-found" if the key does not exist.
   * @throws ValueGoneError if the expiry was set, but a retry could not get the value.
   */
  async expire(key: string, ttlSeconds: number | null, options: DeleteOptions & Abortable = {}): Promise<Value> {
    return this.#patch({ op: "expire", key, ttlSeconds }, options);
  }

  /**
   * Do any number of operations in a few requests, and return their results in the same order.
   *
   * This is not a transaction: an operation that fails has its error as its result, and the others continue.
   * Operations on the same key run in order.
   * @throws KvcoreError if the first request fails. If a later one fails, the remaining operations are not sent.
   */
  async batch<const O extends readonly Operation[]>(
    operations: O,
    options: Acknowledged & FromStore & Abortable = {},
  ): Promise<{ -readonly [I in keyof O]: Result<O[I]> | KvcoreError }> {
    checkOptions(options, "ack", "fromStore", "signal");
    return (await new Batch(this.#transport, options).run(toArray(operations))) as never;
  }

  /** Return the values of many keys in the same order, with undefined for each key that does not exist. */
  async getMany(keys: Iterable<string>, options: FromStore & Abortable = {}): Promise<(Value | undefined)[]> {
    const operations = toArray(keys).map((key) => ({ op: "get", key }) as const);
    return unwrap(await this.batch(operations, options), false);
  }

  /** Write pairs of a key and a value. If this throws, some may have been written. */
  async putMany(
    entries: Iterable<readonly [string, unknown]>,
    options: Expiring & Acknowledged & Abortable = {},
  ): Promise<Written[]> {
    checkOptions(options, "ttlSeconds", "ack", "signal");
    const { ttlSeconds, ...others } = options;
    const operations = toArray(entries).map((entry) => {
      const [key, value] = toArray(entry) as [string, unknown];
      return { op: "put", key, value, ttlSeconds } as const;
    });
    return unwrap(await this.batch(operations, others), true);
  }

  /** Delete many keys. If this throws, some may have been deleted. */
  async deleteMany(keys: Iterable<string>, options: Acknowledged & Abortable = {}): Promise<Written[]> {
    const operations = toArray(keys).map((key) => ({ op: "delete", key }) as const);
    return unwrap(await this.batch(operations, options), true);
  }

  /**
   * Do up to 1,000 operations in order, all or none, and return their results.
   *
   * `idempotencyKey` covers the whole transaction, so the operations must not have their own.
   * @throws ConditionFailedError, whose `operations` lists the conditions that failed.
   * @throws ValueGoneError if the transaction has committed, but a retry could not get all values.
   */
  async transaction<const O extends readonly (Operation | Check)[]>(
    operations: O,
    options: Idempotent & Abortable = {},
  ): Promise<{ -readonly [I in keyof O]: Result<O[I]> }> {
    checkOptions(options, "idempotencyKey", "signal");
    const list = toArray(operations);
    if (!list.length) return [] as never;
    if (list.some((operation) => (operation as Idempotent).idempotencyKey !== undefined)) {
      throw new TypeError("pass idempotencyKey to the transaction, not to its operations");
    }
    const call = buildTransactionCall(list) as Call<never>;
    return list.some(isWrite) ? this.#write(call, options, true) : this.#transport.run(call, "read", options.signal);
  }

  /**
   * Wait for the lock on the key `name`, run `work` while renewing the lock, release it, and return the result.
   * @throws LockTimeoutError if another holder has kept the lock.
   * @throws LockLostError after the work, if the lock was lost and the work has thrown no error of its own.
   */
  async lock<T>(name: string, work: (lock: Lock) => T, options: LockOptions = {}): Promise<Awaited<T>> {
    if (typeof work !== "function") throw new TypeError("pass the function that needs the lock as the second argument");
    return await new LockState(this.#transport, name, options).run(work);
  }

  /**
   * Return the keys that begin with a prefix and their values, as they were at one moment during this call. The result
   * has all writes of a transaction or none, and is in the order of the keys' bytes.
   * @throws CursorExpiredError if the store has failed over meanwhile. Call it again.
   * @throws UnavailableError also if the store changes faster than this client can follow.
   * @throws TypeError if a value does not match `type`.
   */
  async snapshot<T = Value>(prefix = "", options: Typed<T> & Abortable = {}): Promise<Map<string, T>> {
    return readSnapshot(this.#transport, (listOptions) => this.keys(prefix, listOptions), prefix, options);
  }

  /**
   * Return a live copy of the keys that begin with a prefix. Close it, or declare it with `using`.
   *
   * This reads a snapshot, and throws the same errors. The mirror then follows the change feed in the background, and
   * recovers by itself after an outage or a gap.
   * @throws RequestError with the type "/problems/response-too-large" if the keys need more than `maxBytes`.
   */
  async mirror<T = Value>(prefix = "", options: MirrorOptions<T> = {}): Promise<Mirror<T>> {
    return new LiveMirror(this.#transport, prefix, options).open();
  }

  /** Yield the keys that begin with a prefix, in the order of their bytes. To see one moment, use `snapshot`. */
  async *keys(prefix = "", options: ListOptions = {}): AsyncGenerator<ListedKey, void> {
    checkOptions(options, ...LIST_OPTIONS);
    let cursor: string | undefined;
    do {
      const page: KeyPage = await this.page(prefix, { ...options, cursor });
      yield* untilAborted(page.items, options.signal);
      cursor = page.cursor;
    } while (cursor !== undefined);
  }

  /** Return one page of the keys that begin with a prefix. */
  async page(prefix = "", options: PageOptions = {}): Promise<KeyPage> {
    checkOptions(options, ...LIST_OPTIONS, "delimiter", "limit", "cursor");
    const { signal, limit = MAX_PAGE_KEYS, ...parameters } = options;
    const target = `/keys${buildQuery({ prefix: checkText("prefix", prefix), limit, ...parameters })}`;
    return this.#transport.run({ method: "GET", target, parse: parseKeyPage }, "read", signal);
  }

  /**
   * Delete the keys that begin with a prefix; "" deletes all. If this throws, call it again. That is another deletion.
   * @throws RequestError with the type "/problems/history-full" if the node cannot keep them. Pass `undo: false`.
   */
  async deletePrefix(prefix: string, options: DeletePrefixOptions = {}): Promise<DeletedCount> {
    checkOptions(options, "undo", "ack", "signal");
    const { undo = true, ack } = options;
    const query = { prefix: checkText("prefix", prefix), limit: MAX_PAGE_KEYS, undo, ack };
    const result: DeletedCount = { deleted: 0, deletionId: undefined };
    // Without an idempotency key, a retry of the first request would start a second deletion, with another id.
    const send = (cursor?: string) => {
      const call = { method: "DELETE", target: `/keys${buildQuery({ ...query, cursor })}`, parse: parseDeletedPage };
      return this.#write(call, options, undo && cursor === undefined);
    };
    for await (const page of writePages(send)) {
      result.deleted += page.deleted;
      result.deletionId = page.deletionId;
    }
    return result;
  }

  /** Yield the deletions by prefix that can be undone and that the token may read, newest first. */
  async *deletions(options: Abortable = {}): AsyncGenerator<Deletion, void> {
    checkOptions(options, "signal");
    let cursor: string | undefined;
    do {
      const call = { method: "GET", target: `/deletions${buildQuery({ cursor })}`, parse: parseDeletionPage };
      const page = await this.#transport.run(call, "read", options.signal);
      yield* untilAborted(page.items, options.signal);
      cursor = page.cursor;
    } while (cursor !== undefined);
  }

  /**
   * Restore the keys of a deletion by prefix, except those that were written since. If this throws, call it again.
   * @throws RequestError with the type "/problems/not-in-history" if the deletion is no longer kept.
   */
  async undo(deletionId: string, options: UndoOptions = {}): Promise<UndoCounts> {
    checkOptions(options, "dryRun", "signal");
    const members = { id: checkText("deletionId", deletionId), dry_run: options.dryRun };
    const result: UndoCounts = { restored: 0, alreadyRestored: 0, skipped: 0, refused: 0, skippedKeys: [] };
    const send = (cursor?: string) =>
      this.#write(buildPost("/undo", { ...members, cursor }, parseUndoPage), options, false);
    for await (const page of writePages(send)) {
      result.restored += page.restored;
      result.alreadyRestored += page.alreadyRestored;
      result.skipped += page.skipped;
      result.refused += page.refused;
      result.skippedKeys.push(...page.skippedKeys);
    }
    return result;
  }

  /** Return the name, scopes and key prefixes of this client's token. Any valid token may ask. */
  async whoami(options: Abortable = {}): Promise<Caller> {
    checkOptions(options, "signal");
    return this.#transport.run({ method: "GET", target: "/whoami", parse: parseCaller }, "read", options.signal);
  }

  /** Return the versions of a key with their times and authors, newest first. Deletes are versions too. */
  async history(key: string, options: Abortable = {}): Promise<KeyHistory> {
    checkOptions(options, "signal");
    const target = `/history${buildQuery({ key: checkText("key", key) })}`;
    return this.#transport.run({ method: "GET", target, parse: parseHistory }, "read", options.signal);
  }

  /**
   * Return the value that a key had in a version, or undefined if that version is a delete.
   * @throws RequestError with the type "/problems/not-in-history" if the version is not kept.
   */
  async getVersion(key: string, version: string, options: Abortable = {}): Promise<Value | undefined> {
    checkOptions(options, "signal");
    const target = `/history/value${buildQuery({ key: checkText("key", key), version: checkText("version", version) })}`;
    return this.#transport.run({ method: "GET", target, parse: parseValue }, "read", options.signal);
  }

  /**
   * Write a version of a key again, as a new version. A value that had a TTL gets the same TTL, from now.
   * @throws RequestError with the type "/problems/not-in-history" if the version is not kept.
   */
  async revert(key: string, version: string, options: Conditions & Idempotent & Abortable = {}): Promise<Written> {
    checkOptions(options, "ifMatch", "ifAbsent", "idempotencyKey", "signal");
    const members = { key: checkText("key", key), version: checkText("version", version) };
    const parse = (reply: Reply) => parseWritten(reply, key);
    return this.#write(buildPost("/history/revert", members, parse), options, true);
  }

  /** Erase the earlier versions of keys, and their values in deletions. Return their number. It needs the scope admin. */
  async eraseHistory(keys: { key: string } | { prefix: string }, options: Abortable = {}): Promise<number> {
    checkOptions(keys, "key", "prefix");
    checkOptions(options, "signal");
    let erased = 0;
    const send = (cursor?: string) => {
      const target = `/admin/history${buildQuery({ ...keys, cursor })}`;
      return this.#write({ method: "DELETE", target, parse: parseErasedPage }, options, false);
    };
    for await (const page of writePages(send)) erased += page.erased;
    return erased;
  }

  /** Return one page of changes, without waiting. Without `after`, its cursor marks this moment. */
  async changes(prefix = "", options: ChangesOptions = {}): Promise<ChangePage> {
    checkOptions(options, "after", "values", "signal");
    return this.#transport.run(buildChangesCall(prefix, options, 0), "read", options.signal);
  }

  /**
   * Yield the changes of the keys that begin with a prefix. After an outage of any length, resume without a gap.
   * @throws CursorExpiredError if that is impossible. Start again from "beginning".
   */
  async *watch(prefix = "", options: WatchOptions = {}): AsyncGenerator<Change, void> {
    for await (const page of this.watchPages(prefix, options)) yield* untilAborted(page.changes, options.signal);
  }

  /** Like `watch`, but yield pages. Empty pages keep a cursor that you save from expiring. */
  watchPages(prefix = "", options: WatchOptions = {}): AsyncGenerator<ChangePage, void> {
    return watchPages(this.#transport, prefix, options);
  }

  #read<T>(method: string, key: string, options: ReadOptions, parse: (reply: Reply) => T): Promise<T> {
    checkOptions(options, "minVersion", "fromStore", "signal");
    const { minVersion, fromStore, signal } = options;
    const waitMs = minVersion === undefined ? 0 : MAX_WAIT_MS;
    const query = buildQuery({ key: checkText("key", key), min_version: minVersion, wait: waitMs || undefined });
    const headers = { "Cache-Control": fromStore ? "no-cache" : undefined };
    const encode = () => `{"op":"get","key":${stringify(key)}}`;
    const join = method === "GET" && !waitMs ? ({ op: "get", key, fromStore, encode } as const) : undefined;
    return this.#transport.run({ method, target: `/raw${query}`, headers, waitMs, parse, join }, "read", signal);
  }

  /** `needsKey`: without an idempotency key, a second attempt could fail or count twice. */
  #write<T>(
    call: Call<T>,
    options: Conditions & Idempotent & Abortable,
    needsKey: boolean,
    operation?: JoinableWrite,
  ): Promise<T> {
    const { ifMatch, ifAbsent, signal } = options;
    const idempotencyKey = resolveIdempotencyKey(options, needsKey);
    const headers = {
      ...call.headers,
      "If-Match": ifMatch === undefined || ifMatch === "*" ? ifMatch : `"${checkText("ifMatch", ifMatch)}"`,
      "If-None-Match": ifAbsent ? "*" : undefined,
      "Idempotency-Key": idempotencyKey,
    };
    const join = operation && {
      op: operation.op,
      key: operation.key,
      ack: operation.ack,
      needsStore: needsKey,
      expectsVersion: ifMatch !== undefined && ifMatch !== "*",
      encode: () => embed({ ...operation.members, ...buildConditions({ ifMatch, ifAbsent }, idempotencyKey) }, operation.value),
    };
    return this.#transport.run({ ...call, headers, join }, getWriteEffect(needsKey, idempotencyKey), signal);
  }

  #patch(patch: Patch, options: Conditions & Idempotent & Abortable): Promise<Value> {
    checkOptions(options, ...OPTIONS[patch.op], "signal");
    const data = { key: checkText("key", patch.key), ...buildPatch(patch) };
    const body = stringify({ data });
    const headers = { "Content-Type": JSON_TYPE };
    const parse = (reply: Reply) => parsePatched(reply, patch.key);
    // The other patches return values of any size, and a batch has room for only some of them.
    const operation = patch.op === "increment" ? { op: patch.op, key: patch.key, members: { op: "patch", ...data } } : undefined;
    return this.#write({ method: "PATCH", target: "/kv", headers, body, parse }, options, true, operation);
  }
}

function buildPost<T>(target: string, members: object, parse: (reply: Reply) => T): Call<T> {
  return { method: "POST", target, headers: { "Content-Type": JSON_TYPE }, body: stringify(members), parse };
}

/** Yield the response to each page of a write. After the first page, an error cannot mean that nothing was changed. */
async function* writePages<T extends Paged>(send: (cursor?: string) => Promise<T>): AsyncGenerator<T, void> {
  let cursor: string | undefined;
  try {
    do {
      const page: T = await send(cursor);
      yield page;
      cursor = page.cursor;
    } while (cursor !== undefined);
  } catch (error) {
    throw error instanceof KvcoreError && cursor !== undefined ? withOutcome(error, "unknown") : error;
  }
}

function* untilAborted<T>(items: T[], signal: AbortSignal | undefined): Generator<T> {
  for (const item of items) {
    signal?.throwIfAborted();
    yield item;
  }
}
