/**
 * Reading all keys with a prefix at one moment: take a cursor of the change feed, list the keys, and apply the changes
 * after that cursor. The node reads the last page of changes, whose `more` is false, at one moment.
 */

import type { Client } from "./client.js";
import { KvcoreError, RequestError, UnavailableError } from "./errors.js";
import { checkOptions } from "./requests.js";
import { parseChangePage, type Reply } from "./responses.js";
import type { Transport } from "./transport.js";
import type { Abortable, Change } from "./types.js";
import type { Value } from "./value.js";
import { buildChangesCall } from "./watch.js";

export async function readSnapshot(
  client: Client,
  transport: Transport,
  prefix: string,
  options: Abortable,
): Promise<Map<string, Value>> {
  checkOptions(options, "signal");
  const startedAt = performance.now();
  let { cursor } = await client.changes(prefix, options);

  const values = new Map<string, Value>();
  for await (const { key, value } of client.keys(prefix, { ...options, values: true })) values.set(key, value!);

  // Catching up may take as long as the listing did, plus the deadline of a call.
  const listedAt = performance.now();
  const deadline = listedAt + (listedAt - startedAt) + transport.retries.deadlineMs;
  let isSorted = true;
  for (;;) {
    const call = { ...buildChangesCall(prefix, { after: cursor, values: true }, 0), parse: parseTimedPage };
    const page = await transport.run(call, "read", options.signal).catch(explainGap);
    for (const change of page.changes) {
      isSorted &&= change.deleted || values.has(change.key);
      applyChange(values, change);
    }
    cursor = page.cursor;

    if (!page.more) {
      // The feed reports an expiry late.
      for (const [key, { expiresAt }] of values) if (expiresAt && expiresAt.getTime() <= page.timeMs) values.delete(key);
      return isSorted ? values : new Map([...values].sort(([a], [b]) => compareKeys(a, b)));
    }
    if (performance.now() >= deadline) {
      const reason = "the store changes faster than this client can follow. Try again when there are fewer writes";
      throw new UnavailableError(`cannot make a snapshot, because ${reason}`, { outcome: "not-applied" });
    }
  }
}

function applyChange(values: Map<string, Value>, change: Change): void {
  if (change.deleted) {
    values.delete(change.key);
  } else if (change.unreadable) {
    // This is the error that a listing gets for such a value.
    const details = { type: "/problems/unreadable-value", status: 500, outcome: "not-applied" } as const;
    throw new UnavailableError(change.unreadable, details);
  } else {
    values.set(change.key, change.value!);
  }
}

/** Return a page with its time, by the earlier of two clocks, so that one wrong clock drops no key that exists. */
function parseTimedPage(reply: Reply) {
  const nodeMs = Date.parse(reply.headers.get("Date") ?? "") + 1000; // the header has whole seconds, rounded down
  return { ...parseChangePage(reply), timeMs: Math.min(Date.now(), nodeMs || Infinity) };
}

function explainGap(error: unknown): never {
  if (!(error instanceof KvcoreError) || error.type !== "/problems/cursor-expired") throw error;
  const reason = "the store has failed over or was restored, or has changed by more than its log keeps";
  throw new RequestError(`cannot make a snapshot, because ${reason}. Start again`, { ...error });
}

/** Compare keys by their code points, which is the order of their bytes. `<` puts an emoji before U+FFFD. */
function compareKeys(a: string, b: string): number {
  let at = 0;
  while (at < a.length && a[at] === b[at]) at++;
  return (a.codePointAt(at) ?? -1) - (b.codePointAt(at) ?? -1);
}
