/**
 * The number of keys in a folder. The node can count keys only by listing them, so automatic counts are limited: only
 * folders on the screen, one request at a time, and one page for each folder. A click counts all keys and their bytes.
 */

import { nodeNow } from "./clock.js";
import { byId, element, setText } from "./elements.js";
import { measureKeys, readKeyPage } from "./folders.js";
import { formatBytes, formatCount, formatDateTime, formatKey } from "./format.js";
import { clearNotices, showError } from "./notices.js";
import { sleep } from "./polling.js";

const MIN_PAUSE_MS = 50;
const IDLE_PAUSE_MS = 250;
const FAILURE_PAUSE_MS = 10_000;
/** A folder that others keep changing is counted again after 10 s if it is small, and after 40 s with 1,000 keys. */
const RECOUNT_MS = 10_000;
const RECOUNT_MS_PER_KEY = 30;
/** A count that the user has asked for stays at least this long. */
const EXACT_COUNT_MS = 60_000;

/** The counts on the screen, by their elements. @type {Map<Element, FolderCount>} */
const visible = new Map();
/** @type {WeakMap<Element, FolderCount>} */
const counts = new WeakMap();
const observer = new IntersectionObserver((entries) => {
  for (const { target, isIntersecting } of entries) {
    if (isIntersecting) visible.set(target, counts.get(target));
    else visible.delete(target);
  }
});

/** The counts that are running, by the element that shows them. @type {WeakMap<HTMLElement, {isStopped: boolean}>} */
const running = new WeakMap();

/** The count in the row of a folder. */
export class FolderCount {
  /** The folder has changed since it was counted. */
  isStale = true;
  /** When the next automatic count may begin, in the milliseconds of `performance.now`. */
  dueAt = 0;

  /**
   * @param {string} prefix
   * @param {(keys: import("./entries.js").KeyMetadata[]) => Promise<void>} onKeys gets the keys of each automatic count
   */
  constructor(prefix, onKeys) {
    this.prefix = prefix;
    this.onKeys = onKeys;
    this.output = element("span", { class: "count", "aria-hidden": "true", click: () => void this.#countAll() });
    counts.set(this.output, this);
    observer.observe(this.output);
  }

  /** Count again without the usual delay, because users expect to see their own changes at once. */
  recount() {
    this.isStale = true;
    if (!running.has(this.output)) this.dueAt = performance.now();
  }

  async countFirstPage() {
    const { dueAt } = this;
    this.isStale = false;
    const { data, cursor } = await readKeyPage({ prefix: this.prefix }, { isBackground: true, maxRetries: 0 });
    if (this.dueAt !== dueAt) return; // the user has started a full count, or changed the folder

    const text = cursor === null ? formatCount(data.length, "key") : `${data.length.toLocaleString("en")}+ keys`;
    Object.assign(this.output, { textContent: text, title: "Click to count all keys and the bytes of their values" });
    this.output.parentElement.children[0].ariaDescription = text;
    this.dueAt = performance.now() + RECOUNT_MS + RECOUNT_MS_PER_KEY * data.length;
    await this.onKeys(data);
  }

  async #countAll() {
    this.isStale = false;
    this.dueAt = Infinity;
    await toggleCount(this.prefix, this.output);
    this.dueAt = performance.now() + EXACT_COUNT_MS;
  }
}

/** Keep the counts of the folders on the screen current, for as long as the page is open. */
export async function countVisibleFolders() {
  for (;;) {
    const startedAt = performance.now();
    const due = [...visible.values()].filter((count) => count.isStale && count.dueAt <= startedAt);
    const [next] = due.sort((a, b) => a.dueAt - b.dueAt);
    if (next === undefined || document.hidden) {
      await sleep(IDLE_PAUSE_MS);
      continue;
    }

    try {
      await next.countFirstPage();
      // The slower the node responds, the longer the pause.
      await sleep(Math.max(MIN_PAUSE_MS, 2 * (performance.now() - startedAt)));
    } catch {
      // The user has not asked for this count, so there is no message. The other folders go first.
      next.isStale = true;
      next.dueAt = Math.max(next.dueAt, performance.now());
      await sleep(FAILURE_PAUSE_MS);
    }
  }
}

/**
 * Count the keys with a prefix and show the progress in an element. If that element has a count running, stop it.
 *
 * @param {string} prefix
 * @param {HTMLElement} output the count also stops when this is no longer shown
 */
export async function toggleCount(prefix, output) {
  const previous = running.get(output);
  if (previous) {
    previous.isStopped = true;
    return;
  }
  const job = { isStopped: false };
  running.set(output, job);
  clearNotices();
  Object.assign(output, { textContent: "Counting…", title: "Click to stop" });
  try {
    let result = "";
    for await (const { count, bytes, isComplete } of measureKeys(prefix)) {
      if (running.get(output) !== job) return;
      result = `${isComplete ? "" : "at least "}${formatCount(count, "key")}, ${formatBytes(bytes)}`;
      output.textContent = `${formatCount(count, "key")}…`;
      if (job.isStopped || !output.checkVisibility()) break;
    }
    running.delete(output);
    Object.assign(output, { textContent: result, title: `As of ${formatDateTime(new Date(nodeNow()))}. Click to count again.` });
    // Screen readers skip the columns of the tree, so they need this announcement.
    setText(byId("count-status"), `${prefix ? formatKey(prefix) : "The store"} has ${result}.`);
  } catch (error) {
    resetCount(output);
    showError("list-alert", error);
  }
}

/**
 * Drop the count that an element shows, and offer a new one.
 *
 * @param {HTMLElement} output
 */
export function resetCount(output) {
  running.delete(output);
  output.textContent = output.id === "count-all" ? "Count all keys" : "Count keys";
  output.title = "Count the keys and the bytes of their values";
}

/**
 * Drop a finished count, because the user has changed the keys since.
 *
 * @param {HTMLElement} output
 */
export function forgetCount(output) {
  if (!running.has(output)) resetCount(output);
}
