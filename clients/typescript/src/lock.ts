/** Acquiring, renewing and releasing a lock. The requests and the rules are those of the Python client. */

import { buildTransactionCall } from "./batch.js";
import {
  ConditionFailedError,
  isNextJsInterruption,
  KvcoreError,
  LockLostError,
  LockTimeoutError,
  UnavailableError,
} from "./errors.js";
import { checkText, getTypeName } from "./json.js";
import { buildPut, LockKeys, type Put, type Transact } from "./lockkeys.js";
import { checkOptions, isWrite, resolveIdempotencyKey, SHORT_LIVED_PREFIX } from "./requests.js";
import { getDelayMs, getWriteEffect } from "./retry.js";
import { isNodeJs, type Transport } from "./transport.js";
import type { ChangePage, Check, Idempotent, Lock, LockOptions, Retries } from "./types.js";
import type { Value } from "./value.js";
import { type Semaphore, sleep } from "./waiting.js";
import { buildChangesCall } from "./watch.js";

// Parts of the TTL. The last fifth is for the holder to stop, and for clocks that differ.
const RENEW_AFTER = 1 / 6;
const RETRY_AFTER = 1 / 30;
const LOST_AFTER = 0.8;
/** How long a call may take although the timeout or the lock has run out. */
const MIN_CALL_MS = 3000;
const MAX_POLL_SECONDS = 20;
const HOLDER_TIMEOUT_MS = 1000;
const MAX_HOLDER_BYTES = 1000;
const KEY_CHANGED = "its key has expired, or was changed";

/** One call of `Client.lock`. Times are those of `performance.now()`. */
export class LockState implements Lock {
  holder = "";
  fencingToken = "";
  readonly #transport: Transport;
  readonly #watchSlots: Semaphore;
  readonly #name: string;
  readonly #ttlSeconds: number;
  readonly #timeoutMs: number;
  readonly #deadline: number;
  readonly #signal: AbortSignal | undefined;
  readonly #lost = new AbortController();
  readonly #stopped = new AbortController();
  readonly #owner: string | undefined;
  readonly #firstPuts: Put[];
  #keys: LockKeys;
  #idempotencyKey = "";
  /** Ends when all calls of `put` so far have ended. */
  #puts: Promise<unknown> = Promise.resolve();
  #cursor: string | undefined;
  #hasFeed = true;
  #hasWarned = false;
  #mayOwnKey = false;
  #renewAt = -Infinity;
  #lostAt = -Infinity;

  constructor(transport: Transport, name: string, options: LockOptions) {
    checkOptions(options, "ttlSeconds", "timeoutMs", "keys", "owner", "signal");
    const { ttlSeconds = 30, timeoutMs = Infinity, keys = {}, owner = "", signal } = options;
    if (!Number.isInteger(ttlSeconds) || ttlSeconds < 1 || typeof timeoutMs !== "number" || !(timeoutMs >= 0)) {
      throw new TypeError("ttlSeconds must be a whole number of at least 1, and timeoutMs at least 0");
    }
    signal?.throwIfAborted();
    this.#transport = transport;
    this.#watchSlots = transport.getSlots().lockWatches;
    this.#name = checkText("name", name);
    this.#ttlSeconds = ttlSeconds;
    this.#timeoutMs = timeoutMs;
    this.#deadline = performance.now() + timeoutMs;
    this.#signal = signal;
    this.#owner = checkText("owner", owner) || getDefaultOwner();
    this.#firstPuts = listEntries(keys).map(([key, value]) => buildPut(name, key, value, ttlSeconds));
    this.#keys = new LockKeys(name, this.holder, ttlSeconds, this.#firstPuts);
  }

  get lost(): AbortSignal {
    this.#isActive(); // while the event loop is blocked, no timer notices the loss
    return this.#lost.signal;
  }

  get remainingMs(): number {
    return this.#isActive() ? getMsUntil(this.#lostAt) : 0;
  }

  get carriedKeys(): ReadonlySet<string> {
    return this.#keys.listCarried();
  }

  check(): Check {
    return this.#keys.check();
  }

  async put(key: string, value: unknown, options?: never): Promise<void> {
    if (options !== undefined) throw new TypeError("the put of a lock has no options: its keys get the lock's TTL");
    const put = buildPut(this.#name, key, value, this.#ttlSeconds);
    const result = this.#puts.then(() => this.#put(put));
    this.#puts = result.catch(() => {});
    return result;
  }

  async run<T>(work: (lock: Lock) => T): Promise<Awaited<T>> {
    let result: Awaited<T>;
    try {
      await this.#acquire();
      // Separate, because a renewal can hang. Both end with an error when the work ends.
      const tasks = Promise.allSettled([this.#watchClock(), this.#keepRenewing()]);
      try {
        result = await work(this);
      } finally {
        this.#isActive();
        this.#stopped.abort();
        await tasks;
      }
    } finally {
      await this.#release();
    }
    this.#lost.signal.throwIfAborted();
    return result;
  }

  // --- acquiring ---

  async #acquire(): Promise<void> {
    for (let isFirst = true, outages = 0; isFirst || getMsUntil(this.#deadline); isFirst = false) {
      try {
        if ((isFirst || (await this.#waitUntilFree())) && (await this.#tryAcquire())) return;
        outages = 0;
      } catch (error) {
        // A wrong URL must not look like a busy lock.
        if (!(error instanceof UnavailableError) || isFirst || !getMsUntil(this.#deadline)) throw error;
        await this.#release();
        const delayMs = getDelayMs(this.#transport.retries, ++outages, error.retryAfterMs);
        await sleep(Math.min(delayMs, getMsUntil(this.#deadline)), this.#signal);
      }
    }
    const holder = await this.#readHolder();
    const message = `the lock "${this.#name}" was not acquired within ${this.#timeoutMs} ms`;
    throw new LockTimeoutError(holder ? `${message}: ${JSON.stringify(holder)} holds it` : message, holder);
  }

  /** Return who holds the lock now. Return undefined if it is free, the node fails, or its key has other data. */
  async #readHolder(): Promise<string | undefined> {
    try {
      const value = await this.#read({ ...this.#transport.retries, tries: 1, deadlineMs: HOLDER_TIMEOUT_MS });
      const holder = value?.expiresAt && value.bytes.length <= MAX_HOLDER_BYTES ? value.json() : undefined;
      return typeof holder === "string" ? holder : undefined;
    } catch {
      this.#signal?.throwIfAborted();
      return undefined;
    }
  }

  async #read(retries: Retries): Promise<Value | undefined> {
    const [value] = await this.#transactWithin(retries, this.#signal)([{ op: "get", key: this.#name }]);
    return value as Value | undefined;
  }

  async #tryAcquire(): Promise<boolean> {
    // Each try has its own id, so a delayed release of an earlier try cannot delete this lock.
    const bytes = crypto.getRandomValues(new Uint8Array(16));
    const unique = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
    this.holder = this.#owner ? `${this.#owner}_${unique}` : unique;
    this.#idempotencyKey = SHORT_LIVED_PREFIX + unique;
    this.#keys = new LockKeys(this.#name, this.holder, this.#ttlSeconds, this.#firstPuts);
    [this.fencingToken, this.#mayOwnKey] = ["", true];
    const sentAt = performance.now();
    try {
      await this.#create(this.#deadline, this.#signal);
    } catch (error) {
      if (isNextJsInterruption(error)) this.#mayOwnKey = false; // Next.js would interrupt the release too
      if (error instanceof KvcoreError) this.#mayOwnKey = error.outcome === "unknown";
      if (error instanceof ConditionFailedError) return false;
      throw error;
    }
    this.#extend(sentAt);
    // A request that has waited long, for example for a slot, leaves too little time for the work.
    if (getMsUntil(this.#renewAt) || (await this.#renewLateLock())) return true;
    await this.#release();
    return false;
  }

  /** Return true if the key is still this holder's, and has time left. */
  async #renewLateLock(): Promise<boolean> {
    try {
      this.#extend(await this.#renew(this.#ttlMs / 3, this.#signal));
    } catch (error) {
      if (error instanceof ConditionFailedError) return false;
      if (!(error instanceof UnavailableError)) throw error;
    }
    return getMsUntil(this.#lostAt) > 0;
  }

  async #create(deadline: number, signal?: AbortSignal): Promise<void> {
    const transact = this.#transactWithin(this.#limitTo(deadline), signal, { idempotencyKey: this.#idempotencyKey });
    this.fencingToken = await this.#keys.create(transact);
  }

  /** Return true when the key is gone, or false at the deadline. */
  async #waitUntilFree(): Promise<boolean> {
    for (let polls = 0; getMsUntil(this.#deadline);) {
      // The cursor comes before the read, so the feed has every release that the read misses.
      this.#cursor ??= await this.#readCursor();
      const value = await this.#read(this.#limitTo(this.#deadline));
      if (!value) return true;
      const delayMs = getDelayMs(this.#transport.retries, polls + 1, 0);
      let expiresInMs = value.expiresAt ? value.expiresAt.getTime() - Date.now() : Infinity;
      if (expiresInMs === Infinity) this.#warnOfLastingKey();
      if (expiresInMs <= 0) [expiresInMs, polls] = [delayMs, polls + 1]; // our clock is ahead of the node's
      const wakeAt = Math.min(performance.now() + expiresInMs, this.#deadline);
      if (await this.#waitForRelease(wakeAt)) return true;
      if (!this.#cursor) {
        polls++;
        await sleep(Math.min(delayMs, getMsUntil(wakeAt)), this.#signal);
      }
    }
    return false;
  }

  #warnOfLastingKey(): void {
    if (this.#hasWarned) return;
    this.#hasWarned = true;
    console.warn(
      `kvcore: The lock ${JSON.stringify(this.#name)} may wait forever, because its key exists and has no expiry.` +
        " If that key holds data, give the lock a key of its own.",
    );
  }

  /** Return the end of the change feed, or undefined if the feed is not available. */
  async #readCursor(): Promise<string | undefined> {
    if (!this.#hasFeed) return undefined;
    try {
      const retries = { ...this.#limitTo(this.#deadline), tries: 1 };
      return (await this.#transport.run(buildChangesCall(this.#name, {}, 0), "read", this.#signal, retries)).cursor;
    } catch (error) {
      if (!(error instanceof KvcoreError)) throw error;
      this.#hasFeed = error.type !== "/problems/unsupported";
      return undefined;
    }
  }

  /**
   * Return true when the key is deleted, or false at `wakeAt`. Each renewal moves that time, at most to the deadline.
   * If the feed fails, return false at once, and drop the cursor.
   */
  async #waitForRelease(wakeAt: number): Promise<boolean> {
    let after = this.#cursor;
    this.#cursor = undefined;
    if (!after || !(await this.#watchSlots.acquire(0, this.#signal))) return false;
    try {
      let isDeleted = false;
      for (let remainingMs; !isDeleted && (remainingMs = getMsUntil(wakeAt));) {
        const call = buildChangesCall(this.#name, { after }, Math.min(Math.ceil(remainingMs / 1000), MAX_POLL_SECONDS));
        const page: ChangePage = await this.#transport.send(call, this.#signal, remainingMs);
        after = page.cursor;
        for (const change of page.changes) {
          if (change.key !== this.#name) continue;
          isDeleted = change.deleted;
          // A key without an expiry is read now, for the warning.
          const expiresInMs = !change.deleted && change.expiresAt ? change.expiresAt.getTime() - Date.now() : 0;
          wakeAt = Math.min(performance.now() + expiresInMs, this.#deadline);
        }
      }
      this.#cursor = after;
      return isDeleted;
    } catch (error) {
      if (!(error instanceof KvcoreError)) throw error;
      return false;
    } finally {
      this.#watchSlots.release();
    }
  }

  // --- holding ---

  /** Return false once the lock is lost, or the work has ended. */
  #isActive(): boolean {
    if (this.#stopped.signal.aborted) return false;
    if (!getMsUntil(this.#lostAt)) this.#lose("it was not renewed in time");
    return !this.#lost.signal.aborted;
  }

  #lose(reason: string): void {
    this.#lost.abort(new LockLostError(`the lock "${this.#name}" was lost: ${reason}`));
  }

  async #watchClock(): Promise<void> {
    while (this.#isActive()) await sleep(getMsUntil(this.#lostAt), this.#stopped.signal);
  }

  async #keepRenewing(): Promise<void> {
    const { signal } = this.#stopped;
    for (;;) {
      await sleep(getMsUntil(this.#renewAt), signal);
      if (!this.#isActive()) return;
      const retryAt = performance.now() + Math.min(this.#ttlMs * RETRY_AFTER, this.#transport.retries.maxDelayMs);
      try {
        // The request may be lost just before an outage ends, so leave half of the time for another attempt.
        const { remainingMs } = this;
        const timeoutMs = Math.min(Math.max(Math.min(this.#ttlMs / 5, remainingMs / 2), 1000), remainingMs);
        const sentAt = await this.#renew(timeoutMs, signal);
        if (this.#isActive()) this.#extend(sentAt);
      } catch (error) {
        signal.throwIfAborted();
        if (error instanceof ConditionFailedError) return this.#lose(KEY_CHANGED);
        if (!(error instanceof UnavailableError)) return this.#lose(`its renewal was refused: ${error}`);
        this.#renewAt = retryAt;
      }
    }
  }

  /** Try once to renew the keys, and return when that was sent. After a lost response, this takes up to three requests. */
  async #renew(attemptMs: number, signal: AbortSignal | undefined): Promise<number> {
    // A renewal is never sent again, so the store need not remember it.
    const transact = this.#transactWithin(this.#limitTo(this.#lostAt), signal, { attemptMs, idempotencyKey: false });
    await this.#keys.renew(transact);
    return transact.sentAt;
  }

  /** Write a key that the lock carries, which renews the lock too. */
  async #put(put: Put): Promise<void> {
    if (!this.#isActive()) {
      throw this.#lost.signal.reason ?? new TypeError("put works only until the work of the lock has ended");
    }

    const transact = this.#transactWithin(this.#limitTo(this.#lostAt), undefined);
    try {
      await this.#keys.put(transact, put);
    } catch (error) {
      if (!(error instanceof ConditionFailedError)) throw error;
      if (this.#isActive()) this.#lose(KEY_CHANGED);
      throw this.#lost.signal.reason ?? new LockLostError(`the lock "${this.#name}" was released`);
    }
    if (this.#isActive()) this.#extend(transact.sentAt);
  }

  /** Count the TTL from before the request. The node cannot have started it earlier. */
  #extend(sentAt: number): void {
    if (sentAt + this.#ttlMs * LOST_AFTER < this.#lostAt) return; // a slow `put` can end after a later renewal
    this.#renewAt = sentAt + this.#ttlMs * RENEW_AFTER;
    this.#lostAt = sentAt + this.#ttlMs * LOST_AFTER;
  }

  // --- releasing ---

  /** Delete the keys if the lock is this holder's. If no node responds, leave them to expire. */
  async #release(): Promise<void> {
    if (!this.#mayOwnKey) return;
    this.#mayOwnKey = false;
    // The request may still be on its way. After a repeat with its idempotency key, it has no effect. If its result
    // has expired, the repeat at worst takes a free lock, which the next step deletes.
    if (!this.fencingToken) await this.#create(-Infinity).catch(() => {});
    try {
      await this.#keys.delete(this.#transactWithin(this.#limitTo(this.#lostAt), undefined));
    } catch (error) {
      if (error instanceof ConditionFailedError) {
        if (this.#stopped.signal.aborted) this.#lose(KEY_CHANGED);
      } else if (this.fencingToken && !this.#lost.signal.aborted) {
        const name = JSON.stringify(this.#name);
        console.warn(`kvcore: The lock ${name} may stay until it expires, because its release failed: ${error}`);
      }
    }
  }

  // ---

  get #ttlMs(): number {
    return this.#ttlSeconds * 1000;
  }

  #limitTo(deadline: number): Retries {
    const { retries } = this.#transport;
    return { ...retries, deadlineMs: Math.min(Math.max(getMsUntil(deadline), MIN_CALL_MS), retries.deadlineMs) };
  }

  /**
   * Return a function that runs transactions, which together may take the `deadlineMs` of `retries`. With `attemptMs`,
   * each gets one attempt of at most that. `sentAt` is when the last one began, which is the one that has started a TTL.
   */
  #transactWithin(retries: Retries, signal: AbortSignal | undefined, options: Idempotent & { attemptMs?: number } = {}) {
    const deadline = performance.now() + retries.deadlineMs;
    const transact = (operations: Parameters<Transact>[0]) => {
      transact.sentAt = performance.now();
      const call = buildTransactionCall(operations);
      const writes = operations.some(isWrite);
      const idempotencyKey = resolveIdempotencyKey(options, writes);
      const headers = { ...call.headers, "Idempotency-Key": idempotencyKey };
      const effect = writes ? getWriteEffect(true, idempotencyKey) : "read";
      const { attemptMs = Infinity } = options;
      const deadlineMs = Math.max(Math.min(getMsUntil(deadline), attemptMs), 1);
      const limits = { ...retries, deadlineMs, tries: attemptMs === Infinity ? retries.tries : 1 };
      // A holder must not lose its lock because its own client is busy.
      return this.#transport.run({ ...call, headers, isUrgent: Boolean(this.fencingToken) }, effect, signal, limits);
    };
    transact.sentAt = -Infinity;
    return transact;
  }
}

/** Return the host and the process id. Outside Node.js, neither is known. */
function getDefaultOwner(): string | undefined {
  const { process } = globalThis as any;
  return isNodeJs() ? `${process.getBuiltinModule("node:os").hostname()}_${process.pid}` : undefined;
}

function listEntries(keys: NonNullable<LockOptions["keys"]>): [string, unknown][] {
  const type = getTypeName(keys);
  if (type !== "Map" && type !== "Object") throw new TypeError(`keys must be an object or a Map, not ${type}`);
  return type === "Map" ? [...(keys as Map<string, unknown>)] : Object.entries(keys);
}

function getMsUntil(time: number): number {
  return Math.max(time - performance.now(), 0);
}
