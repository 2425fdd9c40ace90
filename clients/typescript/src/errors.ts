/**
 * Whether a write has changed something, despite its error. "unknown": it may have, or may still do so. Only a
 * `ValueGoneError` has "applied".
 */
export type Outcome = "not-applied" | "unknown" | "applied";

/** An operation of a transaction whose condition failed. `version` is null if the key does not exist. */
export interface FailedCondition {
  index: number;
  key: string;
  version: string | null;
}

export const TOO_LARGE = "/problems/response-too-large";
const MAX_SHOWN_KEY = 200;

interface Details {
  outcome: Outcome;
  type?: string | undefined;
  status?: number | undefined;
  cause?: unknown;
}

/** A request failed. Invalid arguments throw `TypeError` instead. */
export abstract class KvcoreError extends Error {
  /** The problem type, such as "/problems/forbidden". It is undefined if the error is not from a node. */
  readonly type: string | undefined;
  /** The HTTP status. It is undefined if there was no response. */
  readonly status: number | undefined;
  /** It covers all attempts and all requests of the call. */
  readonly outcome: Outcome;

  constructor(message: string, details: Details) {
    super(message, details.cause === undefined ? {} : { cause: details.cause });
    this.type = details.type;
    this.status = details.status;
    this.outcome = details.outcome;
  }
}

/** The request was refused. Correct the request, the token or the URL. */
export class RequestError extends KvcoreError {
  override readonly name: "RequestError" | "CursorExpiredError" = "RequestError";
}

/** The change feed cannot continue from this cursor. Start again from "beginning". */
export class CursorExpiredError extends RequestError {
  override readonly name = "CursorExpiredError";
}

/** The key has another version, or an increment would pass one of its bounds. Nothing was changed. */
export class ConditionFailedError extends KvcoreError {
  override readonly name = "ConditionFailedError";
  /** The current version, if the key exists. */
  readonly version: string | undefined;
  /** For a transaction, the conditions that failed. */
  readonly operations: FailedCondition[];

  constructor(message: string, details: Details & { version?: string | undefined; operations?: FailedCondition[] }) {
    super(message, details);
    this.version = details.version;
    this.operations = details.operations ?? [];
  }
}

/**
 * A patch or a transaction has succeeded, but its first response was lost, and a value was erased, or is large and has
 * changed since. Do not repeat the request. Read the key if you need its current value.
 */
export class ValueGoneError extends KvcoreError {
  override readonly name = "ValueGoneError";
  /** The version that the lost value had. */
  readonly version: string;
  /** For a transaction, the result of each operation, with such an error in place of each lost value. */
  readonly results: unknown[];

  constructor(version: string, results: unknown[] = []) {
    const message = "the request has succeeded earlier, but its value was erased, or was large and has changed since";
    super(message, { outcome: "applied" });
    this.version = version;
    this.results = results;
  }
}

/** No node could serve the request. Try again later, but look at `outcome` first. */
export class UnavailableError extends KvcoreError {
  override readonly name = "UnavailableError";
  /** The time in `Retry-After`, or 0. */
  readonly retryAfterMs: number;
  /** The node only waits until the other servers have taken over from a lost one. That usually takes some seconds. */
  readonly isFailover: boolean;

  constructor(message: string, details: Details & { retryAfterMs?: number; isFailover?: boolean }) {
    super(message, details);
    this.retryAfterMs = details.retryAfterMs ?? 0;
    this.isFailover = details.isFailover ?? false;
  }
}

/** Another holder has kept the lock. Try again later. */
export class LockTimeoutError extends KvcoreError {
  override readonly name = "LockTimeoutError";
  /** The value of the lock's key, if the client could read one. */
  readonly holder: string | undefined;

  constructor(message: string, holder?: string) {
    super(message, { outcome: "not-applied" });
    this.holder = holder;
  }
}

/** The lock did not protect all of the work. */
export class LockLostError extends KvcoreError {
  override readonly name = "LockLostError";

  constructor(message: string) {
    super(message, { outcome: "unknown" });
  }
}

/** A problem document (RFC 9457). */
export interface Problem {
  type: string;
  status: number;
  detail: string;
  outcome?: Outcome;
  failover?: boolean;
  version?: string;
  operations?: FailedCondition[];
}

/** Return the error for a problem. `key` is that of the request, because the node leaves keys out of its messages. */
export function buildError(problem: Problem, retryAfterMs = 0, key = problem.operations?.[0]?.key): KvcoreError {
  const { type, status, detail } = problem;
  if (status === 412) {
    const shown = key && JSON.stringify(key.length > MAX_SHOWN_KEY ? `${key.slice(0, MAX_SHOWN_KEY)}…` : key);
    return new ConditionFailedError(shown ? `${detail} (key ${shown})` : detail, { ...problem, outcome: "not-applied" });
  }
  if (type === "/problems/cursor-expired") return new CursorExpiredError(detail, { type, status, outcome: "not-applied" });
  if (!isTemporary(status) || type === "/problems/unsupported") {
    return new RequestError(detail, { type, status, outcome: problem.outcome ?? "not-applied" });
  }
  const outcome = status < 500 ? "not-applied" : (problem.outcome ?? "unknown");
  return new UnavailableError(detail, { type, status, outcome, retryAfterMs, isFailover: problem.failover === true });
}

export function isSuccess(status: number | undefined): boolean {
  return status !== undefined && status >= 200 && status < 300;
}

/** Return true if a request with this status can succeed later. */
export function isTemporary(status: number): boolean {
  return status >= 500 || status === 408 || status === 429;
}

/**
 * Return true for an error with which Next.js stops rendering a page. For example, during a build its `fetch` sends
 * nothing, and throws to mark the page as dynamic. Next.js must get such an error back unchanged, or the build fails.
 */
export function isNextJsInterruption(error: unknown): boolean {
  const { digest, code } = Object(error) as { digest?: unknown; code?: unknown };
  if (code === "NEXT_STATIC_GEN_BAILOUT") return true;

  // Not every digest counts, because Next.js also gives ordinary errors a digest, which is a hash.
  return typeof digest === "string" && /^(DYNAMIC_SERVER_USAGE|HANGING_PROMISE_REJECTION|NEXT_)/.test(digest);
}

/** Return an error with this outcome. */
export function withOutcome(error: KvcoreError, outcome: Outcome): KvcoreError {
  return error.outcome === outcome ? error : copyError(error, outcome);
}

/** Return a copy of the error of a request. */
export function copyError(error: KvcoreError, outcome = error.outcome): KvcoreError {
  const details = { ...error, outcome, cause: error.cause };
  return error instanceof UnavailableError
    ? new UnavailableError(error.message, details)
    : new RequestError(error.message, details);
}
