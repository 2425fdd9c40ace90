/** Batches and transactions: packing operations into requests, and retrying the ones that failed. */

import { KvcoreError, UnavailableError, ValueGoneError, withOutcome } from "./errors.js";
import { buildQuery, encodeOperation, isConditional, isWrite, JSON_TYPE, resolveIdempotencyKey } from "./requests.js";
import { parseResults } from "./responses.js";
import { Attempts, coverAttempts, type Effect, getWriteEffect, isRetryable, RetryWindow } from "./retry.js";
import type { Call, Transport } from "./transport.js";
import type { Abortable, Acknowledged, Check, FromStore, Operation, Result, Retries } from "./types.js";

// The default limits of a node. If it has lower ones, the batch is divided further.
const MAX_OPERATIONS = 1000;
const MAX_BYTES = 8 * 2 ** 20 - 1024;

interface Item {
  readonly operation: Operation;
  readonly json: string;
  readonly effect: Effect;
  result?: Result;
  error?: KvcoreError | undefined;
}

/** One call of `Client.batch`. */
export class Batch {
  readonly #transport: Transport;
  readonly #options: Acknowledged & FromStore & Abortable;
  readonly #retries: Retries;
  #hasResults = false;
  /** The error of a whole request, after which nothing more is sent. */
  #failure: KvcoreError | undefined;

  constructor(transport: Transport, options: Acknowledged & FromStore & Abortable, retries = transport.retries) {
    this.#transport = transport;
    this.#retries = retries;
    this.#options = options;
  }

  async run(operations: readonly Operation[]): Promise<(Result | KvcoreError)[]> {
    const items = operations.map(prepare);
    for (const chunk of splitIntoChunks(items)) await this.#runChunk(chunk);
    if (this.#failure && !this.#hasResults) {
      throw (items.find(({ error }) => error?.outcome === "unknown") ?? items[0]!).error;
    }
    return items.map(({ result, error }) => error ?? result);
  }

  async #runChunk(chunk: Item[], window = new RetryWindow()): Promise<void> {
    if (this.#failure) {
      const error = new UnavailableError("not sent, because an earlier request failed", { outcome: "not-applied" });
      for (const item of chunk) record(item, error);
      return;
    }
    const attempts = new Attempts(this.#retries, this.#options.signal, window);
    const tooLarge: Item[] = [];
    let pending = chunk;
    let failure: UnavailableError | undefined;
    do {
      const sent = pending;
      const results = await this.#send(sent, attempts);
      [pending, failure] = [[], undefined];
      for (const [index, item] of sent.entries()) {
        const result = results instanceof KvcoreError ? results : results[index];
        if (chunk.length > 1 && fitsSmallerRequest(result, result === results)) {
          tooLarge.push(item);
          continue;
        }
        record(item, result);
        if (isRetryable(result, item.effect)) {
          window.recordFailure(result, item.effect);
          pending.push(item);
          if (!failure?.isFailover) failure = result;
        }
      }
    } while (failure && (await attempts.pause(failure)));
    const middle = Math.ceil(tooLarge.length / 2);
    for (const half of [tooLarge.slice(0, middle), tooLarge.slice(middle)]) {
      if (half.length) await this.#runChunk(half, window);
    }
  }

  /** Return the result of each operation, or the error of the whole request. */
  async #send(items: Item[], attempts: Attempts): Promise<(Result | KvcoreError)[] | KvcoreError> {
    const { ack, fromStore, signal } = this.#options;
    const operations = items.map(({ operation }) => operation);
    const call: Call<(Result | KvcoreError)[]> = {
      method: "POST",
      target: `/batch${buildQuery({ ack })}`,
      headers: { "Content-Type": JSON_TYPE, "Cache-Control": fromStore ? "no-cache" : undefined },
      body: `{"operations":[${items.map(({ json }) => json).join()}]}`,
      parse: (reply) => parseResults(operations, reply),
    };
    try {
      const results = await this.#transport.attempt(call, attempts, !operations.some(isWrite));
      this.#hasResults = true;
      this.#failure = undefined;
      return results;
    } catch (error) {
      signal?.throwIfAborted();
      if (!(error instanceof KvcoreError)) throw error;
      this.#failure = error.status === 413 ? undefined : error;
      return error;
    }
  }
}

export function buildTransactionCall(operations: readonly (Operation | Check)[]): Call<Result[]> {
  const items = operations.map((operation) => encodeOperation(operation, undefined));
  return {
    method: "POST",
    target: "/batch",
    headers: { "Content-Type": JSON_TYPE },
    body: `{"atomic":true,"operations":[${items.join()}]}`,
    parse: (reply) => unwrap<Result>(parseResults(operations, reply), operations.some(isWrite)),
  };
}

/** Return the results, or throw the first error with an outcome that covers all operations. */
export function unwrap<T>(results: (T | KvcoreError)[], hasWrites: boolean): T[] {
  const error = results.find((result) => result instanceof KvcoreError);
  if (!error) return results as T[];
  if (error instanceof ValueGoneError) throw new ValueGoneError(error.version, results);
  const isUnchanged = results.every((result) => result instanceof KvcoreError && result.outcome === "not-applied");
  throw hasWrites && !isUnchanged ? withOutcome(error, "unknown") : error;
}

function prepare(operation: Operation): Item {
  if ((operation.op as string) === "check") throw new TypeError("a check works only in a transaction");
  if (operation.op === "get") return { operation, json: encodeOperation(operation, undefined), effect: "read" };
  const needsKey = (operation.op !== "put" && operation.op !== "delete") || isConditional(operation);
  const idempotencyKey = resolveIdempotencyKey(operation, needsKey);
  return {
    operation,
    json: encodeOperation(operation, idempotencyKey),
    effect: getWriteEffect(needsKey, idempotencyKey),
  };
}

/** Divide operations into requests. Each has a key only once, so that operations on one key keep their order. */
function* splitIntoChunks(items: Item[]): Generator<Item[]> {
  const encoder = new TextEncoder();
  const chunk = new Map<string, Item>();
  let chunkBytes = 0;
  for (const item of items) {
    const { key } = item.operation;
    const bytes = encoder.encode(item.json).length + 1;
    if (chunk.size && (chunk.size === MAX_OPERATIONS || chunkBytes + bytes > MAX_BYTES || chunk.has(key))) {
      yield [...chunk.values()];
      chunk.clear();
      chunkBytes = 0;
    }
    chunk.set(key, item);
    chunkBytes += bytes;
  }
  if (chunk.size) yield [...chunk.values()];
}

function fitsSmallerRequest(result: Result | KvcoreError, isWholeRequest: boolean): boolean {
  if (!(result instanceof KvcoreError)) return false;
  return isWholeRequest ? result.status === 413 : result.type === "/problems/response-too-large";
}

function record(item: Item, result: Result | KvcoreError): void {
  if (result instanceof KvcoreError) item.error = coverAttempts(result, item.error, item.effect);
  else [item.result, item.error] = [result, undefined];
}
