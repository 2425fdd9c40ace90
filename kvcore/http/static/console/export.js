/**
 * Exporting a folder as the JSON lines that `kvctl export` writes and `kvctl import` reads.
 */

import { Problem } from "./api.js";
import { download } from "./copy.js";
import { byId, element, setText } from "./elements.js";
import { formatBytes, formatCount, formatKey } from "./format.js";
import { clearNotices, hideErrorWhen, hideObsoleteErrors, showActionError, showError, showResult } from "./notices.js";
import { Snapshot } from "./snapshot.js";

/** The browser holds the whole file until it is complete. */
const MAX_FILE_BYTES = 1 << 30;
const MAX_LISTED_KEYS = 10;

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
    if (!controller.signal.aborted) showActionError("list-alert", "Exporting", error);
  }
  byId("export-bar").hidden = true;
  hideObsoleteErrors();
}

/**
 * @param {string} prefix
 * @param {AbortSignal} signal
 */
async function saveFile(prefix, signal) {
  const snapshot = new Snapshot(prefix, signal, (count, size) => {
    setText(byId("export-status"), `Exporting… ${formatCount(count, "key")}, ${formatBytes(size)}`);
    if (size > MAX_FILE_BYTES)
      throw new Problem({ title: "Too large for a browser", detail: "Export this folder with “kvctl export”." });
  });
  const { file, count, unreadableKeys, isSnapshot } = await snapshot.read();

  const isComplete = unreadableKeys.length === 0;
  if (isComplete && count === 0) return showResult("There are no keys to export. No file was saved.");

  const name = download(file, `${prefix.replace(/[/:]+$/, "") || "kvcore"}${isComplete ? "" : ".incomplete"}.jsonl`);
  const warning = isSnapshot ? "" : " It is not a snapshot, because the change feed is not available.";
  showResult(`Exported ${formatCount(count, "key")} to ${name}.${warning} To load this file, use “kvctl import”.`);
  if (isComplete) return;

  const items = unreadableKeys.slice(0, MAX_LISTED_KEYS).map((key) => element("li", {}, formatKey(key)));
  const message = `The export lacks ${formatCount(unreadableKeys.length, "value")} that the node cannot read.`;
  showActionError("list-alert", "Exporting", message, element("ul", {}, ...items));
}
