/** Reading the change feed with long polling. `EventSource` cannot send a token. */

import { isSuccess, KvcoreError, RequestError, UnavailableError, withOutcome } from "./errors.js";
import { checkText } from "./json.js";
import { buildQuery, checkOptions } from "./requests.js";
import { parseChangePage } from "./responses.js";
import { getDelayMs } from "./retry.js";
import type { Call, Transport } from "./transport.js";
import type { ChangePage, ChangesOptions, WatchOptions } from "./types.js";
import { sleep } from "./waiting.js";

export function buildChangesCall(prefix: string, { after, values }: ChangesOptions, wait: number): Call<ChangePage> {
  const target = `/changes${buildQuery({ prefix: checkText("prefix", prefix), after, values, wait })}`;
  return { method: "GET", target, waitMs: wait * 1000, parse: parseChangePage };
}

export async function* watchPages(
  transport: Transport,
  prefix: string,
  options: WatchOptions,
): AsyncGenerator<ChangePage, void> {
  checkOptions(options, "after", "values", "waitSeconds", "onRetry", "signal");
  const { values, waitSeconds = 20, onRetry, signal } = options;
  if (!Number.isInteger(waitSeconds) || waitSeconds < 1 || waitSeconds > 60) {
    throw new TypeError("waitSeconds must be a whole number from 1 to 60");
  }
  let { after } = options;
  let started = false;
  // The first request must not wait: if a long poll for "now" failed, the next "now" would be later.
  let caughtUp = false;
  for (let failures = 0; ;) {
    let page: ChangePage;
    try {
      page = await transport.send(buildChangesCall(prefix, { after, values }, caughtUp ? waitSeconds : 0), signal);
    } catch (error) {
      signal?.throwIfAborted();
      if (!(error instanceof KvcoreError)) throw error;
      const failure = withOutcome(error, "not-applied");
      // If the URL has never worked, a success that is not from kvcore probably comes from another server.
      if (!started && isSuccess(failure.status)) throw new RequestError(failure.message, { ...failure });
      // Once the URL has worked, a node's own 404 means that this node is not upgraded yet.
      if (!(failure instanceof UnavailableError || (started && failure.status === 404))) throw failure;
      caughtUp = false;
      onRetry?.(failure);
      const retryAfterMs = failure instanceof UnavailableError ? failure.retryAfterMs : 0;
      await sleep(getDelayMs(transport.retries, ++failures, retryAfterMs), signal);
      continue;
    }
    [after, caughtUp, started, failures] = [page.cursor, !page.more, true, 0];
    yield page;
  }
}
