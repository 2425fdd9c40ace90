/**
 * Polling that slows down while the page is hidden or the node does not respond.
 */

const HIDDEN_INTERVAL_MS = 30_000;
const MAX_INTERVAL_MS = 10_000;

/**
 * Call `poll` at regular intervals, and return a function that calls it at once.
 *
 * @param {() => Promise<boolean>} poll returns true if the node responded; must not throw
 * @param {number | (() => number)} interval in milliseconds
 * @returns {() => void}
 */
export function startPolling(poll, interval) {
  let failures = 0;
  let isRunning = false;
  let timer = 0;

  async function run() {
    clearTimeout(timer);
    if (isRunning) return;
    isRunning = true;
    failures = (await poll()) ? 0 : failures + 1;
    isRunning = false;
    const intervalMs = typeof interval === "function" ? interval() : interval;
    timer = setTimeout(
      run,
      document.hidden ? HIDDEN_INTERVAL_MS : Math.min(MAX_INTERVAL_MS, intervalMs * 2 ** Math.max(0, failures - 1)),
    );
  }

  document.addEventListener("visibilitychange", () => {
    if (!document.hidden) void run();
  });
  void run();
  return run;
}

/** @param {number} ms */
export function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}
