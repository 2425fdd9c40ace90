/**
 * Joining concurrent calls into batches, because a `fetch` costs as much CPU time as some 30 operations in a batch.
 *
 * A caller must not be able to tell, so these rules hold:
 *
 * - Only a first attempt is joined. The calls of a batch then have nearly the same deadline, and a call that makes a
 *   batch fail cannot do so again.
 * - A call that a batch refuses, or cannot answer exactly, is sent again alone. That does not count as an attempt.
 * - Only calls of one kind share a batch, so a read never waits for a write, or an accepted write for a stored one.
 *   Only the node knows which keys miss its cache or have a history, and their batch waits for the store.
 * - A request goes on while any of its callers waits. So an aborted write could still be applied, after a later write
 *   of its key. Therefore writes share a batch only if they have the same signal, which then ends the whole request. A
 *   write that expects a version is exempt, because it fails after a later write.
 * - Large values go alone. The size of a read is only an estimate, so the first large values can still delay the small
 *   reads of their batch.
 *
 * `Transport` decides which calls may meet at all, which depends on the runtime.
 */

import { copyError, KvcoreError } from "./errors.js";
import { buildHeaders, buildQuery, JSON_TYPE } from "./requests.js";
import { expect, parseJson, parseResult, type Reply } from "./responses.js";
import { Attempts } from "./retry.js";
import type { Call, Transport } from "./transport.js";
import { Value } from "./value.js";
import { onAbort, type Semaphore } from "./waiting.js";

/** How a call becomes an operation of a batch. */
export interface Join {
  op: "get" | "put" | "delete" | "increment";
  key: string;
  /** Return the JSON of the operation. */
  encode(): string;
  ack?: string | undefined;
  fromStore?: boolean | undefined;
  /** The write waits for the store, because it has a condition or is an increment. */
  needsStore?: boolean;
  expectsVersion?: boolean;
}

interface Member {
  call: Call<unknown>;
  join: Join;
  resolve(result: unknown): void;
  reject(error: unknown): void;
}

/** Fewer calls in progress go alone and at once, so that none of them waits for the large value of another. */
const MIN_CALLS = 8;
/** A smaller batch would spend more time on its `fetch` than on its calls. */
const MIN_SPLIT_CALLS = 32;
// A node treats a request with over 250 operations or 256 KiB as heavy, and lets it wait behind imports. The limit of
// bytes leaves room for the last value, and for text whose characters take three bytes each.
const MAX_OPERATIONS = 250;
const MAX_BYTES = 64 << 10;
/** A larger value costs more in the JSON of a batch than a request of its own does. */
const MAX_VALUE_BYTES = 16 << 10;
/** A group that waits for a connection takes further calls for this long. They lose that much of their deadline. */
const MAX_OPEN_MS = 50;
/** A node sends `Retry-After` only for a whole request, and never less than this. */
const RETRY_AFTER_MS = 1000;
/** After a proxy has refused a batch, calls go alone for this long, and save the round trip of the refusal. */
const ALONE_MS = 60_000;
const ALONE = Symbol("alone");

const signalIds = new WeakMap<AbortSignal, number>();
let lastSignalId = 0;

/** Sends the first attempts of calls that may share a request. */
export class Joiner {
  readonly #transport: Transport;
  readonly #waitForCalls: (() => Promise<void>) | undefined;
  readonly #open = new Map<string, Group>();
  #calls = 0;

  /** `waitForCalls` resolves when a batch should leave. Without it, a batch has the calls that start together. */
  constructor(transport: Transport, waitForCalls?: () => Promise<void>) {
    this.#transport = transport;
    this.#waitForCalls = waitForCalls;
  }

  async attempt<T>(call: Call<T>, join: Join, attempts: Attempts): Promise<T> {
    const [transport, { signal }] = [this.#transport, attempts];
    signal?.throwIfAborted();
    const isRead = join.op === "get";
    const slots = transport.chooseSlots(attempts, isRead);
    const bytes = isRead ? transport.readBytes : (call.body?.length ?? 0);
    this.#calls++;
    try {
      if (this.#calls < MIN_CALLS) await undefined; // the calls that start together are counted now
      let joined: unknown = ALONE;
      if (this.#calls >= MIN_CALLS && bytes <= MAX_VALUE_BYTES) {
        signal?.throwIfAborted();
        if (!isRead) buildHeaders(call.headers ?? {}); // throws the TypeError that the call would meet alone
        attempts.window.recordAttempt();
        joined = await this.#findGroup(join, signal, slots).add(call, join, bytes, signal);
      }
      const result = joined === ALONE ? await transport.attempt(call, attempts, isRead) : (joined as T);
      if (isRead && result instanceof Value) transport.readBytes += (result.bytes.length - transport.readBytes) / 16;
      return result;
    } finally {
      this.#calls--;
    }
  }

  #findGroup(join: Join, signal: AbortSignal | undefined, slots: Semaphore): Group {
    const kind = `${join.op === "get"} ${join.fromStore} ${join.needsStore} ${join.ack} ${getSignalId(join, signal)}`;
    const open = this.#open.get(kind);
    // Calls of one kind form two batches, so that the node works on one while this process handles the other.
    const maxCalls = Math.min(Math.max(this.#calls / 2, MIN_SPLIT_CALLS), MAX_OPERATIONS);
    if (open?.accepts(join, maxCalls)) return open;

    const group = new Group(this.#transport, slots, () => {
      if (this.#open.get(kind) === group) this.#open.delete(kind);
    });
    this.#open.set(kind, group);
    void this.#start(group);
    return group;
  }

  async #start(group: Group): Promise<void> {
    await undefined; // the calls that start together are in the group now
    await this.#waitForCalls?.();
    await group.send();
  }
}

/** Return a number for the signal that all calls in the batch of this call must have, or 0 if there is none. */
function getSignalId(join: Join, signal: AbortSignal | undefined): number {
  if (!signal || join.op === "get" || join.expectsVersion) return 0;
  if (!signalIds.has(signal)) signalIds.set(signal, ++lastSignalId);
  return signalIds.get(signal)!;
}

/** The calls that share one request. */
class Group {
  readonly #transport: Transport;
  readonly #slots: Semaphore;
  readonly #close: () => void;
  readonly #members = new Set<Member>();
  readonly #opByKey = new Map<string, Join["op"]>();
  readonly #openedAt = performance.now();
  #bytes = 0;
  #controller: AbortController | undefined;

  /** After `close`, the group gets no more calls. */
  constructor(transport: Transport, slots: Semaphore, close: () => void) {
    this.#transport = transport;
    this.#slots = slots;
    this.#close = close;
  }

  /** In a batch, only increments can share a key. Reads of one key share an operation. */
  accepts({ op, key }: Join, maxCalls: number): boolean {
    const earlier = this.#opByKey.get(key);
    const mayShareKey = op === earlier && (op === "get" || op === "increment");
    const hasRoom = this.#members.size < maxCalls && this.#bytes < MAX_BYTES;
    return (!earlier || mayShareKey) && hasRoom && performance.now() - this.#openedAt < MAX_OPEN_MS;
  }

  /** Return the result of a call, or `ALONE`. */
  add(call: Call<unknown>, join: Join, bytes: number, signal: AbortSignal | undefined): Promise<unknown> {
    this.#opByKey.set(join.key, join.op);
    this.#bytes += join.key.length + bytes;
    let member: Member;
    const promise = new Promise((resolve, reject) => this.#members.add((member = { call, join, resolve, reject })));
    if (!signal) return promise;

    const leave = () => {
      this.#members.delete(member);
      member.reject(signal.reason);
      if (this.#members.size) return;
      this.#close();
      this.#controller?.abort();
    };
    return promise.finally(onAbort(signal, leave));
  }

  /** Let each call go alone. */
  #dissolve(): void {
    this.#close();
    for (const member of this.#members) member.resolve(ALONE);
  }

  async send(): Promise<void> {
    if (!this.#members.size) return;
    this.#controller = new AbortController();
    const attempts = new Attempts(this.#transport.retries, this.#controller.signal, undefined, this.#openedAt);
    try {
      await this.#transport.withSlot(this.#slots, attempts, () => this.#sendMembers(attempts));
    } catch (error) {
      this.#close();
      const isShared = error instanceof KvcoreError && this.#members.size > 1; // a caller may change its error
      for (const member of this.#members) member.reject(isShared ? copyError(error) : error);
    }
  }

  async #sendMembers({ signal, remainingMs }: Attempts): Promise<void> {
    this.#close();
    const members = [...this.#members];
    if (members.length === 1) return members[0]!.resolve(await this.#transport.send(members[0]!.call, signal, remainingMs));

    let results: unknown[];
    try {
      results = await this.#transport.send(buildBatchCall(members.map(({ join }) => join)), signal, remainingMs);
    } catch (error) {
      const isFromProxy = error instanceof KvcoreError && error.type === undefined;
      // NGINX repeats a GET on the next node, but not the POST of a batch.
      const isLostRead = isFromProxy && members[0]!.join.op === "get" && [502, 504].includes(error.status!);
      if (!isRefusal(error) && !isLostRead) throw error;
      if (isFromProxy && !isLostRead) this.#transport.aloneUntil = performance.now() + ALONE_MS;
      return this.#dissolve();
    }

    for (const [index, result] of results.entries()) {
      const member = members[index]!;
      if (isRefusal(result)) member.resolve(ALONE);
      else if (result instanceof KvcoreError) member.reject(result);
      else member.resolve(result);
    }
  }
}

/** Return the request whose result has, for each call, its result, its error or `ALONE`. */
function buildBatchCall(joins: Join[]): Call<unknown[]> {
  const { op, ack, fromStore } = joins[0]!;
  const sent = op === "get" ? [...new Map(joins.map((join) => [join.key, join])).values()] : joins;

  const parse = (reply: Reply) => {
    const { data } = parseJson(reply);
    expect(data.length === sent.length);
    const itemByKey = op === "get" ? new Map(sent.map(({ key }, index) => [key, data[index]])) : undefined;
    return joins.map((join, index) => {
      const item = itemByKey ? itemByKey.get(join.key) : data[index];
      // The node sends `size` only for JSON with white space around it, which the response has lost.
      return item.size === undefined ? parseResult(join, item, RETRY_AFTER_MS) : ALONE;
    });
  };
  return {
    method: "POST",
    target: `/batch${buildQuery({ ack })}`,
    headers: { "Content-Type": JSON_TYPE, "Cache-Control": fromStore ? "no-cache" : undefined },
    body: `{"operations":[${sent.map((join) => join.encode()).join()}]}`,
    parse,
  };
}

/**
 * Return true if nothing was applied, and the cause may be another call, a limit on batches, or a proxy that hides them.
 * A refused token, a failed condition and a rate limit would be the same alone.
 */
function isRefusal(error: unknown): boolean {
  if (!(error instanceof KvcoreError) || error.outcome !== "not-applied" || error.status === undefined) return false;
  return error.status < 500 && ![401, 412, 429].includes(error.status);
}
