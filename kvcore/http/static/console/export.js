/**
 * Exporting a folder as the JSON lines that `kvctl export` writes and `kvctl import` reads.
 *
 * A JSON value is copied as text from the response into the file, because parsing would round its numbers.
 */

import { Problem } from "./api.js";
import { download } from "./copy.js";
import { byId, element, setText } from "./elements.js";
import { FROM_STORE, VALUES_TIMEOUT_MS, readEntry } from "./entries.js";
import { MAX_PAGE_KEYS, readKeyPage, withRetries } from "./folders.js";
import { formatBytes, formatCount, formatKey } from "./format.js";
import { findRawMembers } from "./json.js";
import { clearNotices, hideErrorWhen, hideObsoleteErrors, showError, showResult } from "./notices.js";
import { encodeBase64 } from "./value.js";

/** @typedef {import("./entries.js").KeyMetadata} KeyMetadata */

/** The browser holds the whole file until it is complete. */
const MAX_FILE_BYTES = 1 << 30;
const MAX_LISTED_KEYS = 10;
/** A listing is `{"data": [{"value": …}]}`. */
const VALUE_DEPTH = 3;

const encoder = new TextEncoder();

/**
 * Download the keys with a prefix. An export that fails or is stopped saves no file.
 *
 * @param {string} prefix
 */
export async function exportFolder(prefix) {
  clearNotices();
  if (!byId("export-bar").hidden) {
    showError("list-alert", "Another export is running. Wait for it, or stop it.");
    hideErrorWhen("list-alert", () => byId("export-bar").hidden);
    return;
  }

  const controller = new AbortController();
  byId("export-stop").onclick = () => controller.abort();
  setText(byId("export-status"), "Exporting…");
  byId("export-bar").hidden = false;
  byId("export-bar").scrollIntoView({ block: "nearest" });

  try {
    await saveFile(prefix, controller.signal);
  } catch (error) {
    showResult("The export has stopped. No file was saved.");
    if (!controller.signal.aborted) showError("list-alert", error);
  }
  byId("export-bar").hidden = true;
  hideObsoleteErrors();
}

/**
 * @param {string} prefix
 * @param {AbortSignal} signal
 */
async function saveFile(prefix, signal) {
  /** @type {string[]} */
  const unreadableKeys = [];
  let file = new Blob();
  let count = 0;
  for await (const page of readPages(prefix, signal)) {
    const lines = await encodePage(page, unreadableKeys, signal);
    file = new Blob([file, lines.join("")]);
    count += lines.length;
    setText(byId("export-status"), `Exporting… ${formatCount(count, "key")}, ${formatBytes(file.size)}`);
    if (file.size > MAX_FILE_BYTES)
      throw new Problem({ title: "Too large for a browser", detail: "Export this folder with “kvctl export”." });
  }

  const isComplete = unreadableKeys.length === 0;
  if (isComplete && count === 0) return showResult("There are no keys to export. No file was saved.");

  const name = download(file, `${prefix.replace(/[/:]+$/, "") || "kvcore"}${isComplete ? "" : ".incomplete"}.jsonl`);
  showResult(`Exported ${formatCount(count, "key")} to ${name}. To load this file, use “kvctl import”.`);
  if (isComplete) return;

  const items = unreadableKeys.slice(0, MAX_LISTED_KEYS).map((key) => element("li", {}, formatKey(key)));
  const message = `The export lacks ${formatCount(unreadableKeys.length, "value")} that the node cannot read.`;
  showError("list-alert", message, element("ul", {}, ...items));
}

/**
 * Yield the pages of a listing. One unreadable value fails its whole page, so the page is halved until only that key is
 * left. A single key is listed without its value.
 *
 * @param {string} prefix
 * @param {AbortSignal} signal
 */
async function* readPages(prefix, signal) {
  let limit = MAX_PAGE_KEYS;
  let cursor;
  while (cursor !== null) {
    try {
      const query = { prefix, cursor, limit, values: limit > 1 };
      const page = await readKeyPage(query, { signal, timeoutMs: VALUES_TIMEOUT_MS });
      cursor = page.cursor;
      limit = Math.min(2 * limit, MAX_PAGE_KEYS);
      yield page;
    } catch (error) {
      if (!isUnreadable(error) || limit === 1) throw error;
      limit = Math.floor(limit / 2);
    }
  }
}

/**
 * @param {import("./folders.js").KeyPage} page
 * @param {string[]} unreadableKeys receives the keys that are left out
 * @param {AbortSignal} signal
 */
async function encodePage(page, unreadableKeys, signal) {
  const jsonValues = findRawMembers(page.text, "value", VALUE_DEPTH);
  const lines = [];
  for (const item of page.data) {
    try {
      const json = "value" in item ? jsonValues.next().value : undefined;
      const line = encodeListedKey(item, json) ?? (await readLine(item.key, signal));
      if (line !== null) lines.push(line);
    } catch (error) {
      if (!isUnreadable(error)) throw error;
      unreadableKeys.push(item.key);
    }
  }
  return lines;
}

/**
 * Return the line of a key, or null if the listing does not have all bytes of the value.
 *
 * @param {KeyMetadata & {value_base64?: string}} item
 * @param {string} [json] the value as it is written in the listing
 */
function encodeListedKey(item, json) {
  if (item.value_base64 !== undefined) return encodeLine(item, `"value_base64":"${item.value_base64}"`);
  if (json === undefined) return null;

  const bytes = encoder.encode(json);
  if (bytes.length !== item.size) return null;

  const fitsInLine = json === json.trim() && !/[\r\n]/.test(json);
  return encodeLine(item, fitsInLine ? `"value":${json}` : `"value_base64":"${encodeBase64(bytes)}"`);
}

/**
 * Read a key and return its line, or null if the key was deleted after it was listed.
 *
 * @param {string} key
 * @param {AbortSignal} signal
 */
async function readLine(key, signal) {
  const read = () => readEntry(key, { headers: FROM_STORE, signal, timeoutMs: VALUES_TIMEOUT_MS });
  const entry = await withRetries(read, { signal });
  return entry && encodeLine(entry, `"value_base64":"${encodeBase64(entry.value)}"`);
}

/**
 * @param {KeyMetadata} metadata
 * @param {string} valueMember
 */
function encodeLine(metadata, valueMember) {
  const otherMembers = JSON.stringify(metadata, ["media_type", "version", "expires_at"]).slice(1, -1);
  return `{"key":${JSON.stringify(metadata.key)},${valueMember},${otherMembers}}\n`;
}

/**
 * Return true if the node cannot read a value, or refuses a key that is older than a lowered limit.
 *
 * @param {unknown} error
 */
function isUnreadable(error) {
  return error instanceof Problem && ["/problems/unreadable-value", "/problems/key-too-long"].includes(error.type);
}
