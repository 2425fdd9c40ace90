/**
 * Reading all keys with a prefix at one moment: take a cursor of the change feed, list the keys, and apply the changes
 * after that cursor. The node reads the last page of changes, whose `more` is false, at one moment.
 */

import { CursorExpiredError, UnavailableError } from "./errors.js";
import { checkOptions } from "./requests.js";
import type { Transport } from "./transport.js";
import type { Abortable, ChangePage, ListedKey, ListOptions, Retries, Typed } from "./types.js";
import type { Value } from "./value.js";
import { buildChangesCall } from "./watch.js";

/** In a cursor, this shows that the node is still listing the keys. */
const LISTING_SEPARATOR = "_";

interface CatchUpOptions extends Abortable {
  /** The age of the cursor. Catching up may take that long, plus the deadline of a call. */
  behindMs?: number;
  /** How long the first request waits for a change. */
  waitSeconds?: number;
  /** With its own retries, a request does not wait behind the other calls of the client. */
  retries?: Retries | undefined;
}

/** Pass the pages after a cursor or "beginning" to `apply`, until the copy shows one moment. Return the last page. */
export async function catchUp(
  transport: Transport,
  prefix: string,
  after: string,
  apply: (page: ChangePage) => void,
  { behindMs = 0, waitSeconds = 0, retries, signal }: CatchUpOptions,
): Promise<ChangePage> {
  const startedAt = performance.now();
  for (let listingMs = 0; ; waitSeconds = 0) {
    const call = { ...buildChangesCall(prefix, { after, values: true }, waitSeconds), isUrgent: retries !== undefined };
    const page = await transport.run(call, "read", signal, retries).catch(explainGap);
    apply(page);
    if (!page.more) return page;

    after = page.cursor;
    const elapsedMs = performance.now() - startedAt;
    if (after.includes(LISTING_SEPARATOR)) listingMs = elapsedMs; // the cursor gets older while the node lists the keys
    if (elapsedMs - listingMs >= behindMs + listingMs + (retries ?? transport.retries).deadlineMs) {
      const reason = "the store changes faster than this client can follow. Try again when there are fewer writes";
      throw new UnavailableError(`cannot make a snapshot, because ${reason}`, { outcome: "not-applied" });
    }
  }
}

export async function readSnapshot<T>(
  transport: Transport,
  listKeys: (options: ListOptions) => AsyncIterable<ListedKey>,
  prefix: string,
  options: Typed<T> & Abortable,
): Promise<Map<string, T>> {
  checkOptions(options, "type", "signal");
  const { type, signal } = options;
  checkFunction("type", type);
  const startedAt = performance.now();
  const { cursor } = await transport.run(buildChangesCall(prefix, {}, 0), "read", signal);

  const values = new Map<string, Value>();
  for await (const { key, value } of listKeys({ signal, values: true })) values.set(key, value!);

  let isSorted = true;
  const apply = ({ changes }: ChangePage) => {
    for (const change of changes) {
      if (change.unreadable) throw buildUnreadableError(change.unreadable);
      isSorted &&= change.deleted || values.has(change.key);
      if (change.deleted) values.delete(change.key);
      else values.set(change.key, change.value!);
    }
  };
  const last = await catchUp(transport, prefix, cursor, apply, { behindMs: performance.now() - startedAt, signal });

  const entries = [...values].filter(([, { expiresAt }]) => !hasExpired(expiresAt?.getTime(), last));
  if (!isSorted) entries.sort(([a], [b]) => compareKeys(a, b));
  return new Map(entries.map(([key, value]) => [key, decode(key, value, type)]));
}

/** Return true if a key no longer exists at the moment of a page. The feed reports an expiry late. */
export function hasExpired(expiresAtMs: number | undefined, page: ChangePage): boolean {
  return expiresAtMs !== undefined && expiresAtMs <= page.time.getTime();
}

/** Return what `type` makes of a JSON value, or the `Value` itself. Throw a TypeError that names the key. */
export function decode<T>(key: string, value: Value, type: Typed<T>["type"]): T {
  try {
    return type ? type(value.json()) : (value as T);
  } catch (cause) {
    throw new TypeError(`the value of ${JSON.stringify(key)} does not match the type: ${cause}`, { cause });
  }
}

export function checkFunction(name: string, argument: unknown): void {
  if (argument !== undefined && typeof argument !== "function") throw new TypeError(`${name} must be a function`);
}

/** Return the error that a listing gets for a value that the node cannot decode. */
export function buildUnreadableError(message: string): UnavailableError {
  return new UnavailableError(message, { type: "/problems/unreadable-value", status: 500, outcome: "not-applied" });
}

function explainGap(error: unknown): never {
  if (!(error instanceof CursorExpiredError)) throw error;
  const reason =
    "the store has failed over or was restored, or has changed by more than its log keeps, or faster than this client" +
    " can follow";
  throw new CursorExpiredError(`cannot make a snapshot, because ${reason}. Start again`, { ...error });
}

/** Compare keys by their code points, which is the order of their bytes. `<` puts an emoji before U+FFFD. */
function compareKeys(a: string, b: string): number {
  let at = 0;
  while (at < a.length && a[at] === b[at]) at++;
  return (a.codePointAt(at) ?? -1) - (b.codePointAt(at) ?? -1);
}
