/**
 * Watching a prefix with long polls of `/changes`. `EventSource` would need the token in a cookie, which all tabs share.
 *
 * The console shows only the current state of keys. So after a failure, or when a watcher falls behind, it does not read
 * the changes that it missed. It takes a new cursor, and tells its owner to read everything on the screen again.
 */

import { Problem, requestJson } from "./api.js";

const WAIT_S = 25;
const DELAY_MS = 200;
const POLL_MS = 1000;
const MAX_DELAY_MS = 5000;
const MAX_LONG_POLLS = 4; // a browser has 6 connections to a node, for all tabs together
const FATAL_STATUSES = [400, 401, 403, 501];

/** @typedef {import("./entries.js").KeyMetadata & {deleted: boolean}} Change */

export class Watcher {
  /** @type {"" | "live" | "reconnecting" | "refused"} */
  state = "";
  /** Why it is not live. */
  reason = "";
  /** @type {string | null} */
  #prefix = null;
  #controller = new AbortController();
  /** @type {Promise<void>} */
  #started = Promise.resolve();

  /**
   * @param {(prefix: string, changes: Change[] | null) => Promise<void>} onChanges null: anything may have changed
   * @param {() => void} onState
   */
  constructor(onChanges, onState) {
    this.onChanges = onChanges;
    this.onState = onState;
    document.addEventListener("visibilitychange", () => this.#restart());
    document.addEventListener("tokenchange", () => this.#restart());
  }

  /**
   * Watch another prefix, or none. Resolves when the first request has ended.
   *
   * @param {string | null} prefix
   */
  watch(prefix) {
    if (prefix !== this.#prefix) this.#restart(prefix);
    return this.#started;
  }

  #restart(prefix = this.#prefix) {
    this.#prefix = prefix;
    this.#controller.abort();
    this.#controller = new AbortController();
    if (prefix === null || document.hidden) this.#setState("");
    else this.#started = new Promise((onStarted) => void this.#run(prefix, this.#controller.signal, onStarted));
  }

  /**
   * @param {string} prefix
   * @param {AbortSignal} signal
   * @param {() => void} onStarted
   */
  async #run(prefix, signal, onStarted) {
    let after = "now";
    let failures = 0;
    while (!signal.aborted) {
      try {
        const isFirst = after === "now";
        const requestedAt = performance.now();
        const poll = (/** @type {number} */ waitS) => readPage(prefix, after, waitS, signal);
        const page = await (isFirst ? poll(0) : withLongPollLock(poll));
        onStarted();
        if (signal.aborted) return;
        const receivedAt = performance.now();
        await this.onChanges(prefix, isFirst ? null : page.data);
        if (signal.aborted) return;
        this.#setState("live");
        after = page.more ? "now" : page.cursor;
        if (!isFirst) failures = 0;
        const minDelayMs = isFirst || page.data.length > 0 ? DELAY_MS : POLL_MS - (receivedAt - requestedAt);
        // Pause for twice as long as the update took, so that a flood of changes overloads neither the page nor the node.
        await sleep(Math.max(minDelayMs, 2 * (performance.now() - receivedAt)));
      } catch (error) {
        onStarted();
        if (!(error instanceof Problem)) throw error;
        if (signal.aborted) return;
        const isRefused = after === "now" && FATAL_STATUSES.includes(error.status);
        this.#setState(isRefused ? "refused" : "reconnecting", error.message);
        if (isRefused) return;
        after = "now";
        failures += 1;
        await sleep(DELAY_MS * 2 ** failures);
      }
    }
  }

  /** @param {Watcher["state"]} state */
  #setState(state, reason = "") {
    this.state = state;
    this.reason = reason;
    this.onState();
  }
}

/**
 * @param {string} prefix
 * @param {string} after
 * @param {number} waitS
 * @param {AbortSignal} signal
 * @returns {Promise<{data: Change[], cursor: string, more: boolean}>}
 */
function readPage(prefix, after, waitS, signal) {
  const query = new URLSearchParams({ prefix, after, wait: String(waitS) });
  return requestJson(`/changes?${query}`, { isBackground: true, timeoutMs: (waitS + 10) * 1000, signal });
}

/**
 * Send a long poll if one of the locks that all tabs share is free, and otherwise a request that returns at once. This
 * keeps connections free for other requests. Browsers offer locks only with HTTPS or on a loopback address.
 *
 * @template T
 * @param {(waitS: number) => Promise<T>} poll
 * @returns {Promise<T>}
 */
async function withLongPollLock(poll, lockIndex = 0) {
  if (!navigator.locks || lockIndex === MAX_LONG_POLLS) return poll(0);
  return navigator.locks.request(`kvcore.watcher.${lockIndex}`, { ifAvailable: true }, (lock) =>
    lock ? poll(WAIT_S) : withLongPollLock(poll, lockIndex + 1),
  );
}

/** @param {number} ms */
function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, Math.min(ms, MAX_DELAY_MS)));
}
