/**
 * Actions that must not overlap, such as two saves of one key. A later action waits for its turn, so none is dropped.
 */

import { runTask } from "./notices.js";

/** An action that ends sooner shows only its result, so that the page does not flicker. */
const PROGRESS_DELAY_MS = 400;

export class ActionQueue {
  /** @type {Promise<unknown>} */
  #last = Promise.resolve();
  #count = 0;

  get isBusy() {
    return this.#count > 0;
  }

  /**
   * Run an action after those that were added before it. Each of their requests has a time limit, so the wait ends.
   *
   * @template T
   * @param {string} progress what the page says while the action runs, such as "Saving…"
   * @param {() => Promise<T>} action
   * @returns {Promise<T>}
   */
  add(progress, action) {
    const run = () =>
      runTask(progress, async (showProgress) => {
        const timer = setTimeout(() => showProgress(progress), PROGRESS_DELAY_MS);
        try {
          return await action();
        } finally {
          clearTimeout(timer);
          this.#count -= 1;
        }
      });
    this.#count += 1;
    this.#last = this.#last.then(run, run);
    return this.#last;
  }

  /** Wait for the actions that have been added so far. */
  async wait() {
    await this.#last;
  }
}
