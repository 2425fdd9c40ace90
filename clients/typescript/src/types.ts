/// <reference lib="esnext.disposable" preserve="true" />

import type { KvcoreError } from "./errors.js";
import type { Dispatcher } from "./routes.js";
import type { Value } from "./value.js";

export interface ClientOptions {
  /** Sent with each request. It does not appear in errors. */
  token?: string | undefined;
  retries?: Partial<Retries> | undefined;
  /** In Node.js, a dispatcher of undici, such as an `Agent` with a client certificate. Default: the global one. */
  dispatcher?: Dispatcher | undefined;
  /** Replaces the global `fetch`, for example to add headers. It must then avoid dead connections by itself. */
  fetch?: ((url: string, init: RequestInit) => Promise<Response>) | undefined;
}

/** How often the client sends a request, and how long it waits. */
export interface Retries {
  /**
   * The maximum number of attempts. With the default, "auto", the client makes four attempts, but starts to count again
   * whenever the node says that it waits for a failover.
   */
  tries: number | "auto";
  /** The time for all attempts of a request, with the pauses. Default: 30,000. */
  deadlineMs: number;
  /** The time for one attempt. Default: 10,000. */
  tryTimeoutMs: number;
  /** The first pause. Each further one is twice as long. All are shortened at random by up to half. Default: 100. */
  initialDelayMs: number;
  /** The longest pause, including the time in `Retry-After`. Default: 5,000. */
  maxDelayMs: number;
}

export interface Abortable {
  /** Ends the call, which then throws the signal's `reason`. A write may still be applied. */
  signal?: AbortSignal | undefined;
}

export interface Acknowledged {
  /** Return when a durable queue has the write ("accepted"), or the store ("stored"). By default the node decides. */
  ack?: "accepted" | "stored" | undefined;
}

export interface Expiring {
  /** The key expires after this whole number of seconds. */
  ttlSeconds?: number | undefined;
}

export interface Conditions {
  /** The key must have this version, or exist at all ("*"). */
  ifMatch?: string | undefined;
  /** The key must not exist. */
  ifAbsent?: boolean | undefined;
}

export interface Idempotent {
  /**
   * Makes a conditional write, a patch or a transaction safe to repeat. By default the client creates one. Pass your
   * own to repeat the write in another call, or false to send none. Another request with the same key throws
   * `RequestError` with the type "/problems/idempotency-key-reused".
   */
  idempotencyKey?: string | false | undefined;
}

export interface FromStore {
  /** Read from the store, not from the cache. */
  fromStore?: boolean | undefined;
}

export interface ReadOptions extends FromStore, Abortable {
  /** Return this version or a newer one. The node waits up to 10 seconds for it. */
  minVersion?: string | undefined;
}

export interface PutOptions extends Expiring, Conditions, Idempotent {
  /** Instead of `ttlSeconds`: the time when the key expires, such as the `expiresAt` of a value that you have read. */
  expiresAt?: Date | null | undefined;
  /** Only for bytes. Default: "application/octet-stream". */
  mediaType?: string | undefined;
}

export interface DeleteOptions extends Pick<Conditions, "ifMatch">, Idempotent {}

/** `ttlSeconds` applies only if the patch creates the key. */
export interface PatchOptions extends Expiring, Conditions, Idempotent {}

/** The bounds are conditions on the result, which may equal them. */
export interface IncrementOptions extends PatchOptions {
  minimum?: number | bigint | undefined;
  maximum?: number | bigint | undefined;
}

/** `ttlSeconds` applies only if the update creates the key. */
export interface UpdateOptions<T> extends Expiring, Abortable {
  /** If the key does not exist, the function gets a copy of this value. */
  default?: T | undefined;
}

export interface ListOptions extends Abortable {
  /** Only this key and higher ones, also with `reverse`. */
  start?: string | undefined;
  /** Only keys below this one, also with `reverse`. */
  end?: string | undefined;
  reverse?: boolean | undefined;
  /** Return the values too. */
  values?: boolean | undefined;
}

export interface PageOptions extends ListOptions {
  /** Keys that have this after the prefix are left out, and their folders are in `prefixes`. */
  delimiter?: string | undefined;
  /** The maximum number of keys and folders: 1 to 1,000 (the default). */
  limit?: number | undefined;
  /** The cursor of the previous page. */
  cursor?: string | undefined;
}

export interface DeletePrefixOptions extends Acknowledged, Abortable {
  /** Pass false to keep nothing, so that the deletion cannot be undone. `ack` applies only then. */
  undo?: boolean | undefined;
}

export interface UndoOptions extends Abortable {
  /** Return the same result, but write nothing. */
  dryRun?: boolean | undefined;
}

export interface ChangesOptions extends Abortable {
  /** A cursor, "now" (the default), or "beginning" to get all existing keys first. */
  after?: string | undefined;
  /** Return the values too. */
  values?: boolean | undefined;
}

export interface WatchOptions extends ChangesOptions {
  /** How long the node may wait for a change in one request: 1 to 60. Default: 20. */
  waitSeconds?: number | undefined;
  /** Called before each reconnection. Throw to end the watch. */
  onRetry?: ((error: KvcoreError) => void) | undefined;
}

export interface LockOptions {
  /**
   * The lock expires this whole number of seconds after its last renewal. It outlasts an outage of half that time.
   * Default: 30.
   */
  ttlSeconds?: number | undefined;
  /** How long to wait for the lock. 0 tries once. Default: no limit. */
  timeoutMs?: number | undefined;
  /** Up to 499 keys with their values, which are written, renewed and deleted together with the lock. */
  keys?: Readonly<Record<string, unknown>> | ReadonlyMap<string, unknown> | undefined;
  /** Names the holder, in place of the host and the process id. */
  owner?: string | undefined;
  /** Ends the wait, which then throws the signal's `reason`. It does not end the work. */
  signal?: AbortSignal | undefined;
}

/** A lock that `Client.lock` has acquired. */
export interface Lock {
  /** Aborts with a `LockLostError` when a renewal is refused or does not succeed in time. Stop your work then. */
  readonly lost: AbortSignal;
  /** A string that sorts after the fencing tokens of all earlier holders. Renewals do not change it. */
  readonly fencingToken: string;
  /** The value of the lock's key: in Node.js the host and the process id, or else the `owner`, and then a unique id. */
  readonly holder: string;
  /** The time until `lost` aborts if no renewal succeeds. It is 0 if the lock is not held. */
  readonly remainingMs: number;
  /** The keys that the lock carries. One that somebody else has written leaves this at the next renewal. */
  readonly carriedKeys: ReadonlySet<string>;
  /** Return an operation that lets a transaction commit only while this holder has the lock. */
  check(): Check;
  /**
   * Add a key to the lock, or change one. The value is stored as in `Client.put`. A refusal does not end the lock. After
   * an `UnavailableError` with the outcome "unknown", the lock may carry the new value or the old one.
   * @throws LockLostError if the lock was lost, so that the key was not written.
   */
  put(key: string, value: unknown): Promise<void>;
}

/** An operation of a batch or a transaction. It does what the method of the same name does. */
export type Operation =
  | { op: "get"; key: string }
  | ({ op: "put"; key: string; value: unknown } & PutOptions)
  | ({ op: "delete"; key: string } & DeleteOptions)
  | ({ op: "increment"; key: string; by?: number | bigint | undefined } & IncrementOptions)
  | ({ op: "merge"; key: string; patch: unknown } & PatchOptions)
  | ({ op: "expire"; key: string; ttlSeconds: number | null } & DeleteOptions);

/** A condition of a transaction. Pass exactly one of `ifMatch`, `ifAbsent` and `value`. */
export type Check = { op: "check"; key: string; value?: unknown } & Conditions;

/** The result of an operation that succeeded. */
export type Result<O = Operation | Check> = O extends { op: "put" | "delete" }
  ? Written
  : O extends { op: "get" }
    ? Value | undefined
    : O extends { op: "check" }
      ? undefined
      : Value;

export interface Written {
  key: string;
  version: string;
  /** True if the store has the write, and false if a durable queue has it. */
  stored: boolean;
}

export interface ListedKey {
  key: string;
  version: string;
  sizeBytes: number;
  mediaType: string;
  expiresAt: Date | undefined;
  /** Only if you asked for values. */
  value: Value | undefined;
}

export interface KeyPage {
  items: ListedKey[];
  /** The folders, if you passed a delimiter. */
  prefixes: string[];
  /** It is undefined on the last page. A page can be empty and not be the last. */
  cursor: string | undefined;
}

/**
 * The state of a key after a change. Pass `cursor` as `after` to continue after it. If you asked for values and the node
 * cannot decode this one, `unreadable` says why.
 */
export type Change = { cursor: string; unreadable?: string } & (
  ({ deleted: false } & ListedKey) | { deleted: true; key: string; version: string; value: undefined }
);

export interface ChangePage {
  changes: Change[];
  cursor: string;
  /** It is false once you have caught up. */
  more: boolean;
  /** If `more` is false, the node's time of the moment that your copy shows. It decides which keys have expired. */
  time: Date;
}

export interface Typed<T> {
  /** Gets each value, parsed from JSON. It returns the value as your type, or throws. Without it, you get a `Value`. */
  type?: ((json: any) => T) | undefined;
}

export interface MirrorOptions<T> extends Typed<T>, Abortable {
  /**
   * Gets each change after the first snapshot, with undefined for a key that does not exist. It is not called for a
   * renewal that keeps the value, nor for an invalid value. If it returns a promise, the next call waits for that, and
   * gets several changes of a key as one. Its errors are logged.
   */
  onChange?: ((key: string, before: T | undefined, after: T | undefined) => unknown) | undefined;
  /** Reads work until the copy is this old, if that is more than 5 seconds. */
  staleIfErrorSeconds?: number | undefined;
  /** The limit for all names and values, plus 400 bytes for each key. The default is 256 MiB. */
  maxBytes?: number | undefined;
}

/**
 * A live copy of the keys with a prefix. All readers get the same objects, so do not change them.
 *
 * A read makes no request. It throws `UnavailableError` if the copy is too old, and `RequestError` if the token was
 * refused or the prefix has grown beyond `maxBytes`.
 */
export interface Mirror<T> extends ReadonlyMap<string, T>, Disposable {
  /** How long ago the copy was known to be current. While kvcore works, this is up to about 2. */
  readonly ageSeconds: number;
  /** The keys whose values are invalid, with the error that `get` throws. Iteration and `size` leave them out. */
  readonly errors: ReadonlyMap<string, Error>;
  /** Return all keys at one moment, in which no transaction is split. The result never changes. */
  copy(): ReadonlyMap<string, T>;
  /**
   * Resolve when the mirror has every write that was acknowledged before this call. That takes a request.
   * @throws UnavailableError if the node cannot say what has changed. The mirror stays as it is.
   */
  refresh(options?: Abortable): Promise<void>;
  /** Stop following, so that Node.js can exit. Reads then throw. Aborting the `signal` does the same. */
  close(): void;
}

export interface DeletedCount {
  deleted: number;
  /** The id for `undo`. It is undefined if the node keeps nothing. */
  deletionId: string | undefined;
}

/** A deletion by prefix that can be undone until `expiresAt`. */
export interface Deletion {
  id: string;
  prefix: string;
  /** The name of the token. */
  author: string;
  /** Whether the token of this client is the author. */
  own: boolean;
  time: Date;
  expiresAt: Date;
  /** How many deleted keys it keeps. */
  keys: number;
  /** How many of them an undo has restored. */
  restored: number;
  sizeBytes: number;
  /** It is false if the deletion was interrupted, or is still running. */
  complete: boolean;
}

export interface UndoCounts {
  restored: number;
  /** Keys that an earlier request has restored. */
  alreadyRestored: number;
  skipped: number;
  /** How many of the skipped keys a plugin or a limit has refused. */
  refused: number;
  /** Empty if the token lacks the scope read. `detail` says why a key was refused. */
  skippedKeys: { key: string; reason: "changed" | "expired" | "refused"; detail: string; coveredBy?: string }[];
}

/** A write or a delete of a key. */
export interface KeptVersion {
  version: string;
  time: Date;
  /** The name of the token. It is undefined if the key had no history at that time. */
  author: string | undefined;
  deleted: boolean;
  sizeBytes: number;
  mediaType: string | undefined;
  expiresAt: Date | undefined;
}

/** The name of a token, and what the token allows. */
export interface Caller {
  /** "anybody" if the node asks for no tokens. */
  name: string;
  scopes: ("read" | "write" | "admin")[];
  /** A key is allowed if it begins with one of these. An empty prefix allows all keys. */
  prefixes: string[];
}

export interface KeyHistory {
  /** Newest first. If the key exists, the first one is its current value. */
  versions: KeptVersion[];
  /** Whether the key is under the node's setting `history.prefixes`. */
  enabled: boolean;
}
