/**
 * The number of keys and bytes in a folder. Counting lists every key, so the console counts only on request.
 */

import { byId, setText } from "./elements.js";
import { measureKeys } from "./folders.js";
import { formatBytes, formatCount, formatDateTime, formatKey } from "./format.js";
import { clearNotices, showError } from "./notices.js";

/** The counts that are running, by the element that shows them. @type {WeakMap<HTMLElement, {isStopped: boolean}>} */
const running = new WeakMap();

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
    Object.assign(output, { textContent: result, title: `As of ${formatDateTime(new Date())}. Click to count again.` });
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
