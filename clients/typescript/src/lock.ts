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
import { checkText } from "./json.js";
import { checkOptions, SHORT_LIVED_PREFIX } from "./requests.js";
import { type Effect, getDelayMs } from "./retry.js";
import type { Transport } from "./transport.js";
import type { Check, Lock, LockOptions, Operation, Result, Retries } from "./types.js";
import { type Semaphore, sleep } from "./waiting.js";
import { buildChangesCall } from "./watch.js";

// Parts of the TTL. The last fifth is for the holder to stop, and for clocks that differ.
const RENEW_AFTER = 1 / 6;
const RETRY_AFTER = 1 / 30;
const LOST_AFTER = 0.8;
/** How long a call may take although the timeout or the lock has run out. */
const MIN_CALL_MS = 3000;
const MAX_POLL_SECONDS = 20;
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
  #hasFeed = true;
  #hasWarned = false;
  #mayOwnKey = false;
  #renewAt = -Infinity;
  #lostAt = -Infinity;

  constructor(transport: Transport, name: string, options: LockOptions) {
    checkOptions(options, "ttlSeconds", "timeoutMs", "signal");
    const { ttlSeconds = 30, timeoutMs = Infinity, signal } = options;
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
  }

  get lost(): AbortSignal {
    this.#isActive(); // while the event loop is blocked, no timer notices the loss
    return this.#lost.signal;
  }

  get remainingMs(): number {
    return this.#isActive() ? getMsUntil(this.#lostAt) : 0;
  }

  check(): Check {
    return { op: "check", key: this.#name, value: this.holder };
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
    throw new LockTimeoutError(`the lock "${this.#name}" was not acquired within ${this.#timeoutMs} ms`);
  }

  async #tryAcquire(): Promise<boolean> {
    // Each try has its own id, so a delayed release of an earlier try cannot delete this lock.
    const bytes = crypto.getRandomValues(new Uint8Array(16));
    this.holder = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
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
    const key = this.#name;
    // With the read, a token that could not renew the lock fails here.
    const operations = [
      { op: "put", key, value: this.holder, ttlSeconds: this.#ttlSeconds, ifAbsent: true },
      { op: "get", key },
    ] as const;
    const [written] = await this.#commit(operations, "briefly-idempotent", this.#limitTo(deadline), signal);
    this.fencingToken = written!.version;
  }

  /** Return true when the key is gone, or false at the deadline. */
  async #waitUntilFree(): Promise<boolean> {
    let cursor: string | undefined;
    for (let polls = 0; getMsUntil(this.#deadline);) {
      // The cursor comes before the read, so the feed has every release that the read misses.
      cursor ??= await this.#readCursor();
      const read = { op: "get", key: this.#name } as const;
      const [value] = await this.#commit([read], "read", this.#limitTo(this.#deadline), this.#signal);
      if (!value) return true;
      const delayMs = getDelayMs(this.#transport.retries, polls + 1, 0);
      let expiresInMs = "expiresAt" in value && value.expiresAt ? value.expiresAt.getTime() - Date.now() : Infinity;
      if (expiresInMs === Infinity) this.#warnOfLastingKey();
      if (expiresInMs <= 0) [expiresInMs, polls] = [delayMs, polls + 1]; // our clock is ahead of the node's
      const wakeAt = Math.min(performance.now() + expiresInMs, this.#deadline);
      cursor &&= await this.#waitForRelease(cursor, wakeAt);
      if (!cursor) {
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
   * Wait until the key is deleted, or until `wakeAt`. Each renewal moves that time, at most to the deadline. Return the
   * next cursor, or undefined if the feed failed.
   */
  async #waitForRelease(after: string, wakeAt: number): Promise<string | undefined> {
    if (!(await this.#watchSlots.acquire(0, this.#signal))) return undefined;
    try {
      for (let remainingMs; (remainingMs = getMsUntil(wakeAt));) {
        const call = buildChangesCall(this.#name, { after }, Math.min(Math.ceil(remainingMs / 1000), MAX_POLL_SECONDS));
        const page = await this.#transport.send(call, this.#signal, remainingMs);
        after = page.cursor;
        for (const change of page.changes) {
          if (change.key !== this.#name) continue;
          // Without an expiry, the key was deleted or never expires, so read it now.
          const expiresInMs = !change.deleted && change.expiresAt ? change.expiresAt.getTime() - Date.now() : 0;
          wakeAt = Math.min(performance.now() + expiresInMs, this.#deadline);
        }
      }
      return after;
    } catch (error) {
      if (!(error instanceof KvcoreError)) throw error;
      return undefined;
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

  /** Try once to renew the key. Return when the request was sent. */
  async #renew(deadlineMs: number, signal: AbortSignal | undefined): Promise<number> {
    const sentAt = performance.now();
    const expire = { op: "expire", key: this.#name, ttlSeconds: this.#ttlSeconds } as const;
    const retries = { ...this.#transport.retries, tries: 1, deadlineMs };
    // Renewing twice does no harm, so the store need not remember each renewal.
    await this.#commit([this.check(), expire], "idempotent", retries, signal);
    return sentAt;
  }

  /** Count the TTL from before the request. The node cannot have started it earlier. */
  #extend(sentAt: number): void {
    this.#renewAt = sentAt + this.#ttlMs * RENEW_AFTER;
    this.#lostAt = sentAt + this.#ttlMs * LOST_AFTER;
  }

  // --- releasing ---

  /** Delete the key if it is this holder's. If no node responds, leave it to expire. */
  async #release(): Promise<void> {
    if (!this.#mayOwnKey) return;
    this.#mayOwnKey = false;
    // The request may still be on its way. After a repeat with its idempotency key, it has no effect. If its result
    // has expired, the repeat at worst takes a free lock, which the next step deletes.
    if (!this.fencingToken) await this.#create(-Infinity).catch(() => {});
    try {
      const operations = [this.check(), { op: "delete", key: this.#name } as const];
      await this.#commit(operations, "briefly-idempotent", this.#limitTo(this.#lostAt));
    } catch (error) {
      if (error instanceof ConditionFailedError && this.#stopped.signal.aborted) this.#lose(KEY_CHANGED);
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

  #commit(
    operations: readonly (Operation | Check)[],
    effect: Effect,
    retries: Retries,
    signal?: AbortSignal,
  ): Promise<Result[]> {
    const call = buildTransactionCall(operations);
    // A holder puts its key once and deletes it once, so this names the request.
    const key = `${SHORT_LIVED_PREFIX}${this.holder}-${operations[0]!.op}`;
    const headers = { ...call.headers, "Idempotency-Key": effect === "briefly-idempotent" ? key : undefined };
    // A holder must not lose its lock because its own client is busy.
    return this.#transport.run({ ...call, headers, isUrgent: Boolean(this.fencingToken) }, effect, signal, retries);
  }
}

function getMsUntil(time: number): number {
  return Math.max(time - performance.now(), 0);
}
