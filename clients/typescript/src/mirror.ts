/**
 * A live copy of a prefix. The rules are those of the Python client. A round reads pages until the next moment.
 *
 * `refresh` runs its own round, because the poll in the background may wait for a second, or be on a dead connection.
 * Of two pages after the same cursor, the first to arrive counts.
 */

import { Batch } from "./batch.js";
import { CursorExpiredError, KvcoreError, TOO_LARGE, UnavailableError } from "./errors.js";
import { checkText } from "./json.js";
import { type Difference, haveSameContent, MirrorCopy } from "./mirrorcopy.js";
import { checkOptions } from "./requests.js";
import { getDelayMs, resolveRetries } from "./retry.js";
import { catchUp, checkFunction } from "./snapshot.js";
import type { Transport } from "./transport.js";
import type { Abortable, ChangePage, Mirror, MirrorOptions, Retries } from "./types.js";
import { Value } from "./value.js";
import { sleep } from "./waiting.js";

const MAX_AGE_SECONDS = 5;
const DEFAULT_MAX_BYTES = 256 * 2 ** 20;
/** A copy counts as current as of the time when its last poll was sent. So on a quiet feed, it is up to 2 s old. */
const POLL_WAIT_SECONDS = 1;
/** Short, so that a poll to a node that hangs is soon replaced. Each failure in a row adds as much again. */
const POLL_TIMEOUT_MS = 3000;
/** Under steady writes, more polls would cost the client and the node much CPU time, and save little delay. */
const MIN_ROUND_MS = 50;
const REFUSED_DELAY_MS = 10_000;
const TOO_LARGE_DELAY_MS = 60_000;
const WARNING_INTERVAL_MS = 60_000;
/** After calling the callback for this long, let the event loop receive pages. */
const CALLBACK_TURN_MS = 10;
const REPAIR_INTERVAL_MS = 3000;
const MAX_REPAIRS = 200;
/** Ends a round whose page is outdated, because another round has moved on. */
const OVERTAKEN = Symbol("overtaken");

/** A time on two clocks, because the monotonic one can stop while the machine sleeps. `number` orders equal times. */
interface Instant {
  at: number;
  atUnixMs: number;
  number: number;
}

export class LiveMirror<T> implements Mirror<T> {
  readonly #transport: Transport;
  readonly #prefix: string;
  readonly #onChange: MirrorOptions<T>["onChange"];
  readonly #maxAgeSeconds: number;
  readonly #copy: MirrorCopy<T>;
  readonly #closer = new AbortController();
  readonly #signal: AbortSignal;

  /** Each new start is another object, although its cursor is the same. */
  #place = { cursor: "beginning" };
  #instants = 0;
  #confirmed: Instant = { at: -Infinity, atUnixMs: -Infinity, number: 0 };
  #repairAt = -Infinity;
  #momentMs = NaN;
  /** What all reads throw, because the token was refused or the prefix is too large. */
  #error: unknown;
  /** Why the last round has failed. */
  #failure: Error | undefined;
  /** One difference for each key, so that a slow callback cannot make this grow without bound. */
  readonly #differences = new Map<string, Difference<T>>();
  #isNotifying = false;
  #isInOutage = false;
  readonly #warnedAt = new Map<string, number>();

  constructor(transport: Transport, prefix: string, options: MirrorOptions<T>) {
    checkOptions(options, "type", "onChange", "staleIfErrorSeconds", "maxBytes", "signal");
    const { type, onChange, staleIfErrorSeconds = 0, maxBytes = DEFAULT_MAX_BYTES, signal } = options;
    checkFunction("type", type);
    checkFunction("onChange", onChange);
    if (typeof staleIfErrorSeconds !== "number" || !(staleIfErrorSeconds >= 0)) {
      throw new TypeError("staleIfErrorSeconds must be a number that is not negative");
    }
    if (typeof maxBytes !== "number" || !(maxBytes > 0)) throw new TypeError("maxBytes must be a number greater than 0");

    this.#transport = transport;
    this.#prefix = checkText("prefix", prefix);
    this.#onChange = onChange;
    this.#maxAgeSeconds = Math.max(MAX_AGE_SECONDS, staleIfErrorSeconds);
    this.#copy = new MirrorCopy(prefix, type, maxBytes);
    this.#signal = signal ? AbortSignal.any([signal, this.#closer.signal]) : this.#closer.signal;
  }

  /** Read the first snapshot with the client's retries, and start to follow. The callback is not told of its keys. */
  async open(): Promise<this> {
    await this.#runRound(0, undefined);
    void this.#follow();
    return this;
  }

  get ageSeconds(): number {
    return Math.max(performance.now() - this.#confirmed.at, Date.now() - this.#confirmed.atUnixMs) / 1000;
  }

  get errors(): ReadonlyMap<string, Error> {
    return new Map(this.#read().errors);
  }

  get size(): number {
    const { entries, errors } = this.#read();
    return entries.size - errors.size;
  }

  get(key: string): T | undefined {
    const entry = this.#read().entries.get(key);
    if (entry?.error) throw entry.error;
    return entry?.item;
  }

  has(key: string): boolean {
    return this.#read().entries.has(key);
  }

  copy(): ReadonlyMap<string, T> {
    return this.#read().frozen;
  }

  async refresh(options: Abortable = {}): Promise<void> {
    checkOptions(options, "signal");
    const signal = options.signal ? AbortSignal.any([options.signal, this.#signal]) : this.#signal;
    const called = this.#now();
    for (let mayStartAgain = true; this.#confirmed.number < called.number;) {
      signal.throwIfAborted();
      if (this.#error) throw this.#error;
      if (performance.now() - called.at > this.#transport.retries.deadlineMs) {
        const message = `the mirror of ${JSON.stringify(this.#prefix)} has not caught up with the changes in time`;
        throw new UnavailableError(message, { outcome: "not-applied" });
      }
      try {
        await this.#runRound(0, undefined, signal);
      } catch (error) {
        if (!(error instanceof CursorExpiredError && mayStartAgain)) throw error;
        mayStartAgain = false;
      }
    }
  }

  // A loop may await, so it gets a copy, which stays at one moment.
  keys() {
    return this.copy().keys();
  }

  values() {
    return this.copy().values();
  }

  entries() {
    return this.copy().entries();
  }

  [Symbol.iterator]() {
    return this.entries();
  }

  forEach(callback: (value: T, key: string, map: ReadonlyMap<string, T>) => void, thisArgument?: unknown): void {
    this.copy().forEach(callback, thisArgument);
  }

  close(): void {
    this.#closer.abort(new Error(`the mirror of ${JSON.stringify(this.#prefix)} is closed`));
  }

  [Symbol.dispose](): void {
    this.close();
  }

  /** What `console.log` shows in Node.js, which cannot see private fields. */
  [Symbol.for("nodejs.util.inspect.custom")](depth: number, options: object, inspect: (...all: unknown[]) => string): string {
    const name = `Mirror(${JSON.stringify(this.#prefix)})`;
    try {
      return `${name} ${inspect(new Map(this), { ...options, depth })}`;
    } catch (error) {
      return `${name} <${error}>`;
    }
  }

  /** Return the copy, or throw why it may not be read. */
  #read(): MirrorCopy<T> {
    if (this.#signal.aborted) throw this.#signal.reason;
    if (this.#error) throw this.#error;

    const { ageSeconds } = this;
    if (ageSeconds <= this.#maxAgeSeconds) return this.#copy;
    const cause = this.#failure?.message ?? "it has not caught up with the changes";
    const message = `the mirror of ${JSON.stringify(this.#prefix)} is ${Math.round(ageSeconds)} s old: ${cause}`;
    throw new UnavailableError(message, { outcome: "not-applied", cause: this.#failure });
  }

  async #follow(): Promise<void> {
    for (let failures = 0; !this.#signal.aborted;) {
      const startedAt = performance.now();
      const tryTimeoutMs = POLL_TIMEOUT_MS * Math.min(failures + 1, 10);
      const deadlineMs = Math.max(60_000, this.#transport.retries.deadlineMs);
      const retries = resolveRetries({ tries: 1, tryTimeoutMs, deadlineMs, maxDelayMs: 2000 });

      // Only the node's time decides whether a key has expired. So if that is likely, ask at once.
      const isExpiryDue = this.#copy.nextExpiryMs - this.#momentMs <= 1000 * this.ageSeconds;
      const mayWait = !failures && !isExpiryDue && this.ageSeconds <= 2 * POLL_WAIT_SECONDS;
      let pauseMs;
      try {
        await this.#runRound(mayWait ? POLL_WAIT_SECONDS : 0, retries);
        await this.#readUnreadable(retries);
        failures = 0;
        pauseMs = startedAt + MIN_ROUND_MS - performance.now();
      } catch (error) {
        pauseMs = this.#handleFailure(error, retries, ++failures);
      }
      // Browsers delay the timers of hidden pages, so set none without need.
      if (pauseMs > 0) await sleep(pauseMs, this.#signal).catch(() => {});
    }
  }

  /** Read pages until the copy shows a moment, or until another round has moved the cursor. */
  async #runRound(waitSeconds: number, retries: Retries | undefined, signal = this.#signal): Promise<void> {
    let [place, asked] = [this.#place, this.#now()];
    const apply = (page: ChangePage) => {
      if (place !== this.#place) throw OVERTAKEN;
      this.#copy.stage(page.changes);
      if (page.cursor !== place.cursor) place = this.#place = { cursor: page.cursor };
      if (!page.more) this.#commit(page, asked);
      // The time of a response would prove nothing, because a proxy can delay it.
      asked = this.#now();
    };

    try {
      await catchUp(this.#transport, this.#prefix, place.cursor, apply, { waitSeconds, retries, signal });
    } catch (error) {
      const isTooLarge = error instanceof KvcoreError && error.type === TOO_LARGE;
      if (error !== OVERTAKEN && !isTooLarge && !(error instanceof CursorExpiredError)) throw error;
      if (place !== this.#place) return;

      this.#place = { cursor: "beginning" };
      this.#copy.reload();
      if (isTooLarge) this.#error = error;
      throw error;
    }
  }

  #commit(page: ChangePage, asked: Instant): void {
    const knownErrors = this.#copy.errors.size;
    const differences = this.#copy.commit(page);
    const isFirst = !this.#confirmed.number;
    // Two rounds can both find that nothing has changed.
    if (asked.number > this.#confirmed.number) [this.#confirmed, this.#momentMs] = [asked, page.time.getTime()];
    this.#error = this.#failure = undefined;
    if (this.#isInOutage) this.#log("is current again");
    this.#isInOutage = false;
    if (this.#copy.errors.size > knownErrors) {
      this.#warn("leaves out an invalid value, and its `errors` has all of them:", [...this.#copy.errors.values()].at(-1)?.message);
    }
    if (!isFirst) this.#addDifferences(differences);
  }

  #now(): Instant {
    return { at: performance.now(), atUnixMs: Date.now(), number: ++this.#instants };
  }

  /** Ask again for values that the node could not read. A repair, such as a new encryption key, is no change. */
  async #readUnreadable(retries: Retries): Promise<void> {
    if (!this.#copy.errors.size || performance.now() < this.#repairAt) return;
    this.#repairAt = performance.now() + REPAIR_INTERVAL_MS;

    // The start is random, so that lasting damage does not hide a repair.
    const all = this.#copy.listUnreadable();
    const start = Math.floor((Math.random() * all.length) / MAX_REPAIRS) * MAX_REPAIRS;
    const keys = all.slice(start, start + MAX_REPAIRS);
    const batch = new Batch(this.#transport, { fromStore: true, signal: this.#signal }, retries);
    const results = await batch.run(keys.map((key) => ({ op: "get", key }))).catch(() => []); // the next round fails too
    for (const [index, value] of results.entries()) {
      if (value instanceof Value && this.#copy.stageRepair(keys[index]!, value)) this.#repairAt = -Infinity;
    }
  }

  /** Note why a round has failed, and return how long to pause. */
  #handleFailure(error: unknown, retries: Retries, failures: number): number {
    if (this.#signal.aborted) return 0;
    const isRefusedToken = error instanceof KvcoreError && /\/(unauthenticated|forbidden)$/.test(error.type ?? "");
    if (isRefusedToken || !(error instanceof KvcoreError)) {
      this.#log("has ended:", String(error));
      this.#closer.abort(error);
      return 0;
    }

    this.#failure = error;
    if (!this.#isInOutage && (this.#error || this.ageSeconds > MAX_AGE_SECONDS)) {
      this.#isInOutage = true;
      this.#log("is not current, and keeps trying:", error.message);
    }

    if (error instanceof UnavailableError) return getDelayMs(retries, failures, error.retryAfterMs);
    if (error instanceof CursorExpiredError) return getDelayMs(retries, failures, 0);
    return error.type === TOO_LARGE ? TOO_LARGE_DELAY_MS : REFUSED_DELAY_MS;
  }

  /** Merge differences with those that wait. A key keeps its place, or a busy key would never have its turn. */
  #addDifferences(differences: Difference<T>[]): void {
    if (!this.#onChange) return;
    for (const difference of differences) {
      const [key, , after] = difference;
      const [, before] = this.#differences.get(key) ?? difference;
      if (haveSameContent(before?.value, after?.value)) this.#differences.delete(key);
      else this.#differences.set(key, [key, before, after]);
    }
    if (!this.#isNotifying) void this.#notify(this.#onChange);
  }

  async #notify(onChange: NonNullable<MirrorOptions<T>["onChange"]>): Promise<void> {
    this.#isNotifying = true;
    await undefined; // the round that has called this must end first
    let turnStartedAt = performance.now();
    // The loop also reaches the differences that are added while it waits.
    for (const [key, before, after] of this.#differences.values()) {
      if (this.#signal.aborted) break;
      this.#differences.delete(key);
      try {
        await onChange(key, before?.item, after?.item);
      } catch (error) {
        this.#warn("has a callback that has thrown:", error);
      }
      if (performance.now() - turnStartedAt > CALLBACK_TURN_MS) {
        await sleep(0, undefined);
        turnStartedAt = performance.now();
      }
    }
    this.#isNotifying = false;
  }

  /** Log each kind of problem at most once a minute. */
  #warn(problem: string, detail: unknown): void {
    if (performance.now() - (this.#warnedAt.get(problem) ?? -Infinity) < WARNING_INTERVAL_MS) return;
    this.#warnedAt.set(problem, performance.now());
    this.#log(problem, detail);
  }

  #log(...parts: unknown[]): void {
    console.warn("kvcore: the mirror of", JSON.stringify(this.#prefix), ...parts);
  }
}
