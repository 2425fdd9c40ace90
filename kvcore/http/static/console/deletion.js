/**
 * Deleting the keys and folders that are checked in the tree.
 */

import { Problem } from "./api.js";
import { confirmAction } from "./confirm.js";
import { closeIfDeleted } from "./editor.js";
import { element } from "./elements.js";
import { deleteEntry, deletePrefix } from "./entries.js";
import { findKey } from "./folders.js";
import { formatCount, formatKey } from "./format.js";
import { clearNotices, formatProblem, showError, showResult } from "./notices.js";
import { focusTree, getChecked, removeFolder, updateTree } from "./tree.js";

/** @typedef {import("./tree.js").Checked} Checked */

const MAX_LISTED_FAILURES = 10;
/** These concern one key or folder. After any other error, the next requests would fail too. */
const LOCAL_STATUSES = [400, 403, 409, 412, 422];

let isBusy = false;

/** Ask for a confirmation, delete, and show the result. What is not deleted stays checked. */
export async function deleteChecked() {
  const targets = getChecked();
  if (isBusy || targets.length === 0) return;
  const names = targets.map(({ name, version }) => formatKey(name) + (version === null ? "…" : ""));
  if (!(await confirmAction("Delete", formatQuestion(targets), { names }))) return;
  clearNotices();
  isBusy = true;
  await deleteAll(targets).finally(() => (isBusy = false));
}

/** @param {Checked[]} targets */
function formatQuestion(targets) {
  const folders = targets.filter(({ version }) => version === null).length;
  const parts = [
    folders > 0 && `${formatCount(folders, "folder")} with all keys in ${folders === 1 ? "it" : "them"}`,
    folders < targets.length && formatCount(targets.length - folders, "key"),
  ];
  return `Delete ${parts.filter(Boolean).join(", and ")}? You cannot undo this.`;
}

/** @param {Checked[]} targets */
async function deleteAll(targets) {
  /** @type {string[]} */
  const failures = [];
  let [deleted, tried] = [0, 0];
  const addDeleted = (/** @type {number} */ count) => {
    deleted += count;
    showResult(`Deleting… ${formatCount(deleted, "key")} so far.`);
  };
  addDeleted(0);
  for (const { name, version } of targets) {
    tried += 1;
    try {
      if (version === null) await deleteFolder(name, addDeleted);
      else addDeleted(await deleteKey(name, version));
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      const reason = error.status === 412 ? "Somebody else changed this key." : formatProblem(error);
      failures.push(`${formatKey(name)}: ${reason}`);
      if (!LOCAL_STATUSES.includes(error.status)) break;
    }
  }
  showResult(deleted > 0 || failures.length === 0 ? `Deleted ${formatCount(deleted, "key")}.` : "");
  if (failures.length > 0) showFailures(failures, targets.length - tried, targets.length);
  // The row is gone, or the button is hidden and has the focus until the next frame.
  if (document.activeElement === document.body || !document.activeElement?.checkVisibility()) focusTree();
}

/**
 * Delete the version that the user has seen. Return 1, or 0 if the key was gone already.
 *
 * @param {string} key
 * @param {string} version
 */
async function deleteKey(key, version) {
  let count = 1;
  try {
    await deleteEntry(key, { version });
  } catch (error) {
    if (!(error instanceof Problem && error.status === 412)) throw error;
    const metadata = await findKey(key);
    if (metadata !== null) {
      updateTree(key, metadata);
      throw error;
    }
    count = 0;
  }
  updateTree(key, null);
  closeIfDeleted((openKey) => openKey === key);
  return count;
}

/**
 * @param {string} prefix
 * @param {(count: number) => void} addDeleted
 */
async function deleteFolder(prefix, addDeleted) {
  for await (const count of deletePrefix(prefix)) addDeleted(count);
  removeFolder(prefix);
  closeIfDeleted((openKey) => openKey.startsWith(prefix));
}

/**
 * @param {string[]} failures
 * @param {number} skipped how many were not tried
 * @param {number} total
 */
function showFailures(failures, skipped, total) {
  const lines = failures.slice(0, MAX_LISTED_FAILURES);
  if (failures.length > lines.length) lines.push(`${failures.length - lines.length} more failed.`);
  if (skipped > 0) lines.push(`The console did not try the remaining ${skipped}.`);
  showError(
    "delete-alert",
    `Could not delete ${failures.length + skipped} of ${total}. What is left stays selected.`,
    element("ul", {}, ...lines.map((line) => element("li", {}, line))),
  );
}
