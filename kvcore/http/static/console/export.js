/**
 * Exporting a folder as the JSON lines that `kvctl export` writes and `kvctl import` reads.
 */

import { Problem } from "./api.js";
import { download } from "./copy.js";
import { button, byId, element, setText } from "./elements.js";
import { formatBytes, formatCount, formatKey } from "./format.js";
import { clearNotices, hideErrorWhen, hideObsoleteErrors, runTask, showError, showPageError, showResult } from "./notices.js";
import { NoSnapshot, Snapshot } from "./snapshot.js";

/** The browser holds the whole file until it is complete. */
const MAX_FILE_BYTES = 1 << 30;
const MAX_LISTED_KEYS = 10;

/**
 * Download the keys with a prefix. An export that is not whole and exact saves no file, unless the user then allows that.
 *
 * @param {string} prefix
 * @param {boolean} isSnapshot
 */
export async function exportFolder(prefix, isSnapshot = true) {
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
    await runTask("Exporting…", () => saveFile(prefix, isSnapshot, controller.signal));
  } catch (error) {
    showResult("The export has stopped. No file was saved.");
    const risk = "Without a snapshot, the file can have only a part of a transaction that runs meanwhile.";
    const offer = error instanceof NoSnapshot ? [risk, button("Export without a snapshot", () => void exportFolder(prefix, false))] : [];
    if (!controller.signal.aborted) showPageError("Exporting", error, ...offer);
  }
  byId("export-bar").hidden = true;
  hideObsoleteErrors();
}

/**
 * @param {string} prefix
 * @param {boolean} isSnapshot
 * @param {AbortSignal} signal
 */
async function saveFile(prefix, isSnapshot, signal) {
  const snapshot = new Snapshot(prefix, signal, (count, size) => {
    setText(byId("export-status"), `Exporting… ${formatCount(count, "key")}, ${formatBytes(size)}`);
    if (size > MAX_FILE_BYTES)
      throw new Problem({ title: "Too large for a browser", detail: "Export this folder with “kvctl export”." });
  });
  const { file, count, unreadableKeys } = await snapshot.read(isSnapshot);

  const isComplete = unreadableKeys.length === 0;
  if (isComplete && count === 0) return showResult("There are no keys to export. No file was saved.");

  const save = () => {
    const name = download(file, `${prefix.replace(/[/:]+$/, "") || "kvcore"}${isComplete ? "" : ".incomplete"}.jsonl`);
    showResult(`Exported ${formatCount(count, "key")} to ${name}. To load this file, use “kvctl import”.`);
  };
  if (isComplete) return save();

  const items = unreadableKeys.slice(0, MAX_LISTED_KEYS).map((key) => element("li", {}, formatKey(key)));
  const message = `No file was saved, because the node cannot read ${formatCount(unreadableKeys.length, "value")}.`;
  const offer = count > 0 ? button(`Save the other ${formatCount(count, "key")}`, save) : null;
  showPageError("Exporting", message, element("ul", {}, ...items), offer);
}
