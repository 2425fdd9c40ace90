/** When to send a request again. The rules are those of the Python client. */

import { ConditionFailedError, type KvcoreError, UnavailableError, ValueGoneError, withOutcome } from "./errors.js";
import { checkOptions, SHORT_LIVED_PREFIX } from "./requests.js";
import type { Retries } from "./types.js";
import { type Semaphore, sleep } from "./waiting.js";

/**
 * What a request does. Sending an "idempotent" write twice has the same effect as sending it once. For a
 * "briefly-idempotent" one, that holds only within its `RetryWindow`.
 */
export type Effect = "read" | "idempotent" | "briefly-idempotent" | "unsafe";

/** Half of the time for which the store keeps a short-lived result. The rest is for delays on the way. */
const RETRY_WINDOW_MS = 300_000;

const AUTO_TRIES = 4;
const DEFAULTS: Retries = {
  tries: "auto",
  deadlineMs: 30_000,
  tryTimeoutMs: 10_000,
  initialDelayMs: 100,
  maxDelayMs: 5000,
};

/** Add the defaults. Throw TypeError if a setting is invalid. */
export function resolveRetries(settings: Partial<Retries> = {}): Retries {
  const names = Object.keys(DEFAULTS) as (keyof Retries)[];
  checkOptions(settings, ...names);
  const retries = { ...DEFAULTS };
  for (const name of names) {
    const value = settings[name] ?? DEFAULTS[name];
    if (value === DEFAULTS[name]) continue;
    if (typeof value !== "number" || !(value > 0)) throw new TypeError(`${name} must be a number greater than 0`);
    retries[name] = value;
  }
  return retries;
}

export function getWriteEffect(needsKey: boolean, idempotencyKey: string | undefined): Effect {
  if (idempotencyKey?.startsWith(SHORT_LIVED_PREFIX)) return "briefly-idempotent";
  return needsKey && idempotencyKey === undefined ? "unsafe" : "idempotent";
}

/** Return true if another attempt is safe, and may succeed. */
export function isRetryable(error: unknown, effect: Effect): error is UnavailableError {
  return (
    error instanceof UnavailableError &&
    error.type !== "/problems/version-not-reached" && // the node has already waited
    error.type !== "/problems/unreadable-value" && // an operator must repair the store
    (effect !== "unsafe" || error.outcome === "not-applied")
  );
}

/** Return the error of the last attempt, with an outcome that also covers the attempts before it. */
export function coverAttempts(error: KvcoreError, earlier: KvcoreError | undefined, effect: Effect): KvcoreError {
  if (effect === "read") return withOutcome(error, "not-applied");
  if (error instanceof ValueGoneError) return error;
  // A failed condition covers all attempts, because they share an idempotency key. Other refusals cover only the last.
  if (earlier?.outcome !== "unknown" || error instanceof ConditionFailedError) return error;
  if (error instanceof UnavailableError) return withOutcome(error, "unknown");
  const message = `an attempt failed, and its retry was refused: ${error.message}`;
  return new UnavailableError(message, { outcome: "unknown", cause: error });
}

/** Return how long to pause after a number of failed attempts. */
export function getDelayMs(retries: Retries, failures: number, retryAfterMs: number): number {
  const doubledMs = retries.initialDelayMs * 2 ** (failures - 1);
  return Math.min(retryAfterMs + doubledMs * (0.5 + Math.random() / 2), retries.maxDelayMs);
}

/**
 * The time in which a request with a short-lived idempotency key is safe to repeat. It counts from the first attempt
 * that may have been applied. It also asks the wall clock, because the monotonic one can stop while the machine sleeps.
 */
export class RetryWindow {
  #isOpen = false;
  #sentAt = 0;
  #sentAtUnixMs = 0;

  get remainingMs(): number {
    if (!this.#isOpen) return Infinity;
    return RETRY_WINDOW_MS - Math.max(performance.now() - this.#sentAt, Date.now() - this.#sentAtUnixMs);
  }

  /** Note that an attempt starts. Throw UnavailableError if it is too late for that. */
  recordAttempt(): void {
    if (this.remainingMs <= 0) {
      throw new UnavailableError("an attempt failed, and it is too late for a safe retry", { outcome: "unknown" });
    }
    if (!this.#isOpen) [this.#sentAt, this.#sentAtUnixMs] = [performance.now(), Date.now()];
  }

  recordFailure(error: KvcoreError, effect: Effect): void {
    this.#isOpen ||= effect === "briefly-idempotent" && error.outcome === "unknown";
  }
}

/** Counts the attempts of one request, and their time. */
export class Attempts {
  /** The slots that the first attempt has used. */
  slots: Semaphore | undefined;
  readonly #retries: Retries;
  readonly #deadline: number;
  #failures = 0;

  constructor(
    retries: Retries,
    readonly signal: AbortSignal | undefined,
    readonly window = new RetryWindow(),
    startedAt = performance.now(),
  ) {
    this.#retries = retries;
    this.#deadline = startedAt + retries.deadlineMs;
  }

  get remainingMs(): number {
    return Math.min(this.#deadline - performance.now(), this.window.remainingMs);
  }

  /** Wait until the next attempt is due. Return false at once if there must not be another. */
  async pause({ retryAfterMs, isFailover }: UnavailableError): Promise<boolean> {
    // Starting again also keeps the pauses short, so that the call ends soon after the failover.
    const { tries } = this.#retries;
    if (isFailover && !Number.isFinite(tries)) this.#failures = 0;

    const delayMs = getDelayMs(this.#retries, ++this.#failures, retryAfterMs);
    if (this.#failures >= (tries === "auto" ? AUTO_TRIES : tries) || delayMs >= this.remainingMs) return false;
    await sleep(delayMs, this.signal);
    return true;
  }
}
