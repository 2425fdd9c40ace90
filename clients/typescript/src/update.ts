/**
 * Changing a value with a function. The rules are those of the Python client.
 *
 * A round reads the key, calls the function, and writes with a condition. Only a failed condition starts another round.
 * After a lost response, the same write is repeated with the same idempotency key, so it counts once.
 */

import { buildTransactionCall } from "./batch.js";
import { ConditionFailedError, RequestError } from "./errors.js";
import { checkText, parseExactly, splitItems, splitMembers, stringify } from "./json.js";
import { buildQuery, checkOptions, formatExpiry, JSON_TYPE, resolveIdempotencyKey } from "./requests.js";
import { parseWritten, type Reply } from "./responses.js";
import type { Transport } from "./transport.js";
import type { UpdateOptions } from "./types.js";
import type { Value } from "./value.js";
import { Semaphore, sleep } from "./waiting.js";

const MIN_ROUND_MS = 2;
/** The longest pause, in durations of a round. With longer pauses, a caller that has lost often would rarely try. */
const MAX_PAUSE_ROUNDS = 16;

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
  // Check the default even if the key exists, so that a mistake shows at every call.
  if (options.default !== undefined) stringify(options.default, { bigints: false });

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

  // Read the state that the condition is checked against, because a cache can be stale.
  const read = buildTransactionCall([{ op: "get", key }]);
  const [current] = (await transport.run(read, "read", options.signal, retries)) as [Value | undefined];
  if (!current && options.default === undefined) {
    const details = { outcome: "not-applied", type: "/problems/key-not-found" } as const;
    throw new RequestError(`${key} does not exist: pass \`default\` to create it`, details);
  }

  // Parsing copies the default, because the function may change its argument, and may run again.
  const stored = current ? current.text() : stringify(options.default);
  const newValue = await change(parseExactly(stored, "use merge() or increment()") as T);
  if (newValue === undefined) throw new TypeError("the function must return the new value");
  const body = keepUnchanged(stored, stringify(newValue, { bigints: false }));

  const expiry = current ? { expires_at: formatExpiry(current.expiresAt) } : { ttl: options.ttlSeconds };
  const headers = {
    "Content-Type": current?.mediaType ?? JSON_TYPE,
    "Idempotency-Key": resolveIdempotencyKey({}, true),
    ...(current ? { "If-Match": `"${current.version}"` } : { "If-None-Match": "*" }),
  };
  const target = `/raw${buildQuery({ key, ...expiry, ack: "stored" })}`;
  const write = { method: "PUT", target, headers, body, parse: (reply: Reply) => parseWritten(reply, key) };
  try {
    await transport.run(write, "briefly-idempotent", options.signal, retries);
  } catch (error) {
    if (error instanceof ConditionFailedError) return error;
    throw error;
  }
  return newValue;
}

/**
 * Return the JSON `changed`, with the stored text of each part that is unchanged.
 *
 * JavaScript would write 1.0 as 1, which Python reads as another type, and would round a long decimal number.
 */
function keepUnchanged(stored: string, changed: string): string {
  const before = normalize(stored);
  if (before === changed) return stored;
  if (before === stored || before[0] !== changed[0]) return changed;

  if (changed.startsWith("[")) return `[${keepElements(splitItems(stored), splitItems(changed)).join()}]`;
  if (!changed.startsWith("{")) return changed;

  const storedMembers = splitMembers(stored);
  const members = Array.from(splitMembers(changed), ([name, member]) => {
    return `${stringify(name)}:${keepUnchanged(storedMembers.get(name) ?? member, member)}`;
  });
  return `{${members.join()}}`;
}

/** Match each new element with an equal stored element, or else with the next stored element that is left over. */
function keepElements(stored: string[], changed: string[]): string[] {
  const positions = new Map<string, number[]>();
  for (const [index, element] of stored.map(normalize).entries()) {
    if (!positions.has(element)) positions.set(element, []);
    positions.get(element)!.push(index);
  }

  const matches = changed.map((element) => positions.get(element)?.shift());
  const matched = new Set(matches);
  const leftOver = stored.filter((_, index) => !matched.has(index)).values();
  return changed.map((element, index) => {
    const match = matches[index];
    return match === undefined ? keepUnchanged(leftOver.next().value ?? element, element) : stored[match]!;
  });
}

/** Return JSON as this client would write it. */
function normalize(text: string): string {
  return stringify(JSON.parse(text));
}
