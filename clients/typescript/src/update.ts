/**
 * Changing a value with a function. The rules are those of the Python client.
 *
 * A round reads the key, calls the function, and writes with a condition. Only a failed condition starts another round.
 * After a lost response, the same write is repeated with the same idempotency key, so it counts once.
 */

import { buildTransactionCall } from "./batch.js";
import { ConditionFailedError, RequestError } from "./errors.js";
import { checkText, stringify } from "./json.js";
import { buildQuery, checkOptions, formatExpiry, JSON_TYPE, resolveIdempotencyKey } from "./requests.js";
import { parseWritten } from "./responses.js";
import type { Transport } from "./transport.js";
import type { UpdateOptions } from "./types.js";
import type { Value } from "./value.js";
import { Semaphore, sleep } from "./waiting.js";

const MIN_ROUND_MS = 2;
/** The longest pause, in durations of a round. With longer pauses, a caller that has lost often would rarely try. */
const MAX_PAUSE_ROUNDS = 16;
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|[-\d][-+.\deE]*/g;

/** See `Client.update`. */
export async function update<T>(
  transport: Transport,
  key: string,
  change: (value: T) => T | Promise<T>,
  options: UpdateOptions<T>,
): Promise<T> {
  checkText("key", key);
  checkOptions(options, "default", "ttlSeconds", "signal");
  if (typeof change !== "function") throw new TypeError("pass a function that returns the new value");

  // This deadline never cuts a request short, because the outcome of a write would then be unknown.
  const deadline = performance.now() + transport.retries.deadlineMs;
  const { lastUpdateTurns } = transport.getSlots();
  const turn = new Semaphore(0);
  try {
    for (let conflicts = 1; ; conflicts++) {
      const startedAt = performance.now();
      const result = await runRound(transport, key, change, options);
      if (!(result instanceof ConditionFailedError)) return result;

      const remainingMs = deadline - performance.now();
      if (remainingMs <= 0) {
        const message = `${key} was not updated, because others kept changing it: try again, or use a patch or a lock`;
        throw new ConditionFailedError(message, { ...result });
      }

      // After their first conflict, the calls of this client line up instead of competing with each other.
      const previousTurn = conflicts === 1 ? lastUpdateTurns.get(key) : undefined;
      if (conflicts === 1) lastUpdateTurns.set(key, turn);
      if (previousTurn) {
        await previousTurn.acquire(remainingMs, options.signal);
      } else {
        const roundMs = Math.max(performance.now() - startedAt, MIN_ROUND_MS);
        const longestMs = roundMs * Math.min(2 ** conflicts, MAX_PAUSE_ROUNDS);
        await sleep(Math.random() * Math.min(longestMs, transport.retries.maxDelayMs, remainingMs), options.signal);
      }
    }
  } finally {
    turn.release();
    if (lastUpdateTurns.get(key) === turn) lastUpdateTurns.delete(key);
  }
}

async function runRound<T>(
  transport: Transport,
  key: string,
  change: (value: T) => T | Promise<T>,
  options: UpdateOptions<T>,
): Promise<T | ConditionFailedError> {
  // A caller cannot safely repeat an update whose outcome is unknown, so the retries must outlast a restart.
  const retries = { ...transport.retries, tries: Infinity };

  // A cache can be stale, and a read from the store misses a put that is still queued. A transaction sees that put.
  const read = buildTransactionCall([{ op: "get", key }]);
  const [current] = (await transport.run(read, "read", options.signal, retries)) as [Value | undefined];
  if (!current && options.default === undefined) {
    const details = { outcome: "not-applied", type: "/problems/key-not-found" } as const;
    throw new RequestError(`${key} does not exist: pass \`default\` to create it`, details);
  }

  // Parsing copies the default, because the function may change its argument, and may run again.
  const newValue = await change(parseExactly(current ? current.text() : stringify(options.default)) as T);
  if (newValue === undefined) throw new TypeError("the function must return the new value");

  const expiry = current ? { expires_at: formatExpiry(current.expiresAt) } : { ttl: options.ttlSeconds };
  const headers = {
    "Content-Type": current?.mediaType ?? JSON_TYPE,
    "Idempotency-Key": resolveIdempotencyKey({}, true),
    ...(current ? { "If-Match": `"${current.version}"` } : { "If-None-Match": "*" }),
  };
  const target = `/raw${buildQuery({ key, ...expiry, ack: "stored" })}`;
  const write = { method: "PUT", target, headers, body: stringify(newValue), parse: parseWritten };
  try {
    await transport.run(write, "briefly-idempotent", options.signal, retries);
  } catch (error) {
    if (error instanceof ConditionFailedError) return error;
    throw error;
  }
  return newValue;
}

/** Parse JSON. Throw RangeError if writing it back would round an integer, such as an id of 64 bits. */
function parseExactly(text: string): unknown {
  const value: unknown = JSON.parse(text);
  for (const [token] of text.matchAll(STRING_OR_NUMBER)) {
    if (/^-?\d{16,}$/.test(token) && String(Number(token)) !== token) {
      throw new RangeError("the value has an integer that is too large for a number; use merge() or increment()");
    }
  }
  return value;
}
