/** A store for Keyv 5 and 6. It has the interface of Keyv 5, which Keyv 6 adapts by itself. */

import { Client } from "./client.js";
import { ConditionFailedError, isNextJsInterruption, KvcoreError, UnavailableError } from "./errors.js";
import { checkText, stringify } from "./json.js";
import { resolveRetries } from "./retry.js";
import type { ClientOptions, Operation } from "./types.js";
import type { Value } from "./value.js";
import { setAlarm } from "./waiting.js";

export interface KeyvStoreOptions extends ClientOptions {
  /** The beginning of all keys of this store. A missing slash at its end is added. Default: "keyv/". */
  prefix?: string | undefined;
}

/** What a key holds. `expires` is in milliseconds since 1970, because the TTL in kvcore is rounded up to seconds. */
interface Entry {
  value: unknown;
  expires?: number | undefined;
}

/** A Keyv that uses the store. */
interface Attached {
  namespace?: string | undefined;
}

// A store runs inside a web request, which cannot wait for the 30 seconds of a client.
// If one node behind a load balancer hangs, there is time for a second attempt, which can reach another node.
const DEFAULT_LIMITS = { deadlineMs: 5000, tryTimeoutMs: 3000 };
const MAX_TTL_SECONDS = 100 * 366 * 86_400; // the limit of a node
// A loss of the cache could hide a write that is still in the queue from a plain read.
const STORED = { ack: "stored" } as const;
const SHARED = "several Keyv objects with different namespaces use this store: create a KeyvStore for each Keyv";

/**
 * Keeps the entries of each namespace under `<prefix><namespace>/`. A call gives up after 5 seconds, or after the
 * deadline of `retries`. `clear` and `iterator` get that time for each page of keys.
 *
 * Keyv does not say which namespace a call is for. It writes the namespace into the store, where a second Keyv replaces
 * it. So the store records each Keyv that attaches: Keyv 5 calls `on`, sets `namespace` and reads `iterator`. Keyv 6
 * reads `namespace`, calls `on`, and may set `namespace`. With several namespaces, only the "<namespace>:" that Keyv 5
 * puts before a key tells them apart. A call without it throws TypeError.
 */
export class KeyvStore {
  /** Keyv 5 offers `iterator()` only for the dialects in a fixed list. */
  readonly opts: Record<string, unknown> = { dialect: "etcd" };
  readonly #client: Client;
  readonly #deadlineMs: number;
  readonly #prefix: string;
  readonly #errorListeners: ((error: unknown) => void)[] = [];
  /** The Keyv that has attached last, and one for each namespace before it. */
  #keyv: Attached = {};
  #earlier: Attached[] = [];
  #isKeyv6 = false;
  #hasKeyv = false;
  #isAttaching = false;

  constructor(url: string | URL, { prefix = "keyv/", ...options }: KeyvStoreOptions = {}) {
    const retries = resolveRetries(options.retries ?? DEFAULT_LIMITS);
    this.#deadlineMs = retries.deadlineMs;
    this.#client = new Client(url, { ...options, retries });
    // Without the slash, the prefix "a" with the namespace "bc" would be the prefix "ab" with the namespace "c".
    this.#prefix = checkText("prefix", prefix).replace(/[^/]$/, "$&/");
  }

  get namespace(): string | undefined {
    this.#isKeyv6 ||= !this.#hasKeyv;
    return this.#isShared ? undefined : this.#keyv.namespace; // the iterator of each Keyv 5 filters by this
  }

  /** @throws TypeError if the keys of this namespace could not be told from those of another Keyv. */
  set namespace(namespace: string | undefined) {
    const isRecorded = this.#earlier.some((keyv) => keyv.namespace === this.#keyv.namespace);
    const earlier = this.#isAttaching && !isRecorded ? [...this.#earlier, this.#keyv] : this.#earlier;
    const overlaps = (other: string | undefined) =>
      !namespace || !other || this.#isKeyv6 || namespace.startsWith(`${other}:`) || other.startsWith(`${namespace}:`);
    if (earlier.some((keyv) => keyv.namespace !== namespace && overlaps(keyv.namespace))) throw new TypeError(SHARED);
    if (this.#isAttaching) this.#keyv = {};
    [this.#keyv.namespace, this.#earlier, this.#hasKeyv, this.#isAttaching] = [namespace, earlier, true, false];
  }

  async get(key: string): Promise<any> {
    try {
      return await this.#read(key);
    } catch (error) {
      if (isNextJsInterruption(error)) throw error;

      // Keyv 5 emits the errors of writes, but turns this one into a miss without a trace.
      if (!this.#isKeyv6) for (const listener of this.#errorListeners) listener(error);
      throw error;
    }
  }

  async getMany(keys: string[]): Promise<any[]> {
    const names = keys.map((key) => this.#buildKey(key));
    const values = await this.#withDeadline("not-applied", (signal) => this.#client.getMany(names, { signal }));
    return values.map((value) => readEntry(value)?.value);
  }

  async has(key: string): Promise<boolean> {
    return (await this.#read(key)) !== undefined;
  }

  async hasMany(keys: string[]): Promise<boolean[]> {
    return (await this.getMany(keys)).map((value) => value !== undefined);
  }

  /** If the write fails, delete the key, so that no old value stays, and throw. */
  async set(key: string, value: unknown, ttlMs?: number): Promise<boolean> {
    const put = this.#buildPut(key, value, ttlMs);
    await this.#checkValues([put]);
    // The put ends at the same deadline by itself. With a signal of its own, it could not share a request.
    await this.#withDeadline("unknown", (signal) =>
      this.#client
        .put(put.key, put.value, { ttlSeconds: put.ttlSeconds, ...STORED })
        .catch((error) => this.#deleteAndThrow([put], error, signal)),
    );
    return true;
  }

  /** If writes fail, delete their keys, and throw the first error. */
  async setMany(entries: { key: string; value: unknown; ttl?: number | undefined }[]): Promise<any> {
    const puts = entries.map(({ key, value, ttl }) => this.#buildPut(key, value, ttl));
    await this.#checkValues(puts);
    return this.#withDeadline("unknown", async (signal) => {
      const results = await this.#client
        .batch(puts, { ...STORED, signal })
        .catch((error) => this.#deleteAndThrow(puts, error, signal));
      const failed = puts.filter((_, index) => results[index] instanceof KvcoreError);
      const error = results.find((result) => result instanceof KvcoreError);
      return error ? this.#deleteAndThrow(failed, error, signal) : puts.map(() => true);
    });
  }

  /** Return true if the key existed. Of concurrent calls, only one does. */
  async delete(key: string): Promise<boolean> {
    // The steps of `#deleteExisting`, but with single calls, which the client can join with others.
    const name = this.#buildKey(key);
    return this.#withDeadline("unknown", async (signal) => {
      const value = await this.#client.get(name, { fromStore: true, signal });
      if (!value) return false;
      const result = await this.#client.delete(name, { ifMatch: value.version, signal }).catch(keepFailedCondition);
      return isApplied(result) && readEntry(value) !== undefined;
    });
  }

  /** Return true if all keys existed, false if none did, and otherwise one result for each key, as Keyv 6 needs. */
  async deleteMany(keys: string[]): Promise<any> {
    const names = keys.map((key) => this.#buildKey(key));
    const existed = await this.#withDeadline("unknown", (signal) => this.#deleteExisting(names, signal));
    return existed.includes(true) && existed.includes(false) ? existed : !existed.includes(false);
  }

  async #deleteExisting(names: string[], signal: AbortSignal): Promise<boolean[]> {
    const values = await this.#client.getMany(names, { fromStore: true, signal });
    // Delete only the versions that were read: the result describes them, and a newer write must stay.
    const deletes = names.flatMap((key, index) => {
      const ifMatch = values[index]?.version;
      return ifMatch ? [{ op: "delete", key, ifMatch } as const] : [];
    });
    const applied = (await this.#client.batch(deletes, { signal })).map(isApplied).values();
    return values.map((value) => Boolean(value && applied.next().value && readEntry(value)));
  }

  /** Delete the keys of this namespace. */
  async clear(): Promise<void> {
    if (this.#isShared) throw new TypeError(SHARED);
    await this.#client.deletePrefix(this.#getFolder(this.#keyv), { ...STORED, undo: false });
  }

  get iterator(): () => AsyncGenerator<[string, any], void> {
    const keyv = this.#keyv;
    return () => this.#iterate(this.#getFolder(keyv));
  }

  async *#iterate(folder: string): AsyncGenerator<[string, any], void> {
    for await (const { key, value } of this.#client.keys(folder, { values: true })) {
      const entry = readEntry(value);
      if (entry) yield [key.slice(folder.length), entry.value];
    }
  }

  /** Keyv listens for errors here. All methods also throw them. */
  on(event: string, listener: (...values: any[]) => void): any {
    if (event === "error") this.#errorListeners.push(listener);
    this.#isAttaching = this.#hasKeyv;
    this.#hasKeyv ||= this.#isKeyv6;
    return this;
  }

  async #read(key: string): Promise<unknown> {
    return readEntry(await this.#client.get(this.#buildKey(key)))?.value;
  }

  /** Give several requests one deadline. At that time, `signal` aborts them with an error that has this outcome. */
  async #withDeadline<T>(outcome: "not-applied" | "unknown", work: (signal: AbortSignal) => Promise<T>): Promise<T> {
    const controller = new AbortController();
    const cancel = setAlarm(this.#deadlineMs, undefined, () => {
      controller.abort(new UnavailableError(`kvcore did not respond within ${this.#deadlineMs} ms`, { outcome }));
    });
    try {
      return await work(controller.signal);
    } finally {
      cancel();
    }
  }

  /** Keyv passes strings unless its serializer is off. The client would write a bigint, but `get` returns numbers. */
  async #checkValues(puts: { key: string; value: Entry }[]): Promise<void> {
    try {
      for (const { value: entry } of puts) {
        if (typeof entry.value !== "string") stringify(entry, { bigints: false });
      }
    } catch (error) {
      await this.#withDeadline("unknown", (signal) => this.#deleteAndThrow(puts, error, signal));
    }
  }

  /** If the delete fails too, the old value stays, so throw its error. In an outage, `error` says more. */
  async #deleteAndThrow(puts: { key: string }[], error: unknown, signal: AbortSignal): Promise<never> {
    if (isNextJsInterruption(error)) throw error; // Next.js would interrupt the delete too

    const keys = puts.map(({ key }) => key);
    await this.#client.deleteMany(keys, { ...STORED, signal }).catch((failure) => {
      if (!(failure instanceof UnavailableError && error instanceof UnavailableError)) throw failure;
    });
    throw error;
  }

  get #isShared(): boolean {
    return this.#earlier.some(({ namespace }) => namespace !== this.#keyv.namespace);
  }

  // The namespace is encoded, so that clearing "a" leaves "a/b" alone.
  #getFolder({ namespace }: Attached): string {
    return `${this.#prefix}${encodeURIComponent(namespace ?? "")}/`;
  }

  #buildKey(key: string): string {
    const keyv = this.#isShared
      ? [this.#keyv, ...this.#earlier].find(({ namespace }) => key.startsWith(`${namespace}:`))
      : this.#keyv;
    if (!keyv) throw new TypeError(SHARED);
    return this.#getFolder(keyv) + key;
  }

  #buildPut(key: string, value: unknown, ttlMs: number | undefined) {
    const expires = ttlMs && Number.isFinite(ttlMs) ? Date.now() + ttlMs : undefined;
    const seconds = Math.max(Math.ceil((ttlMs || Infinity) / 1000), 1);
    const ttlSeconds = seconds <= MAX_TTL_SECONDS ? seconds : undefined;
    const entry: Entry = { value, expires };
    return { op: "put", key: this.#buildKey(key), value: entry, ttlSeconds } as const satisfies Operation;
  }
}

/** Return the entry, or undefined if it is missing or has expired. */
function readEntry(value: Value | undefined): Entry | undefined {
  const entry = value?.json<Entry>();
  return entry?.expires !== undefined && Date.now() > entry.expires ? undefined : entry;
}

function keepFailedCondition(error: unknown): ConditionFailedError {
  if (error instanceof ConditionFailedError) return error;
  throw error;
}

/** Return false if a condition failed. Throw any other error. */
function isApplied(result: unknown): boolean {
  if (result instanceof ConditionFailedError) return false;
  if (result instanceof KvcoreError) throw result;
  return true;
}
