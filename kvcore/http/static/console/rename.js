/**
 * The dialog that renames or duplicates a key.
 */

import { Problem } from "./api.js";
import { button, byId, setChildren, setText } from "./elements.js";
import { VALUES_TIMEOUT_MS, copyEntry, readEntry } from "./entries.js";
import { getFolder } from "./folders.js";
import { formatBytes, formatKey, renderKey } from "./format.js";
import { showError, showPageError } from "./notices.js";
import { findRestless, warnOfRestless } from "./restless.js";
import { offerUndo } from "./undo.js";

/** @typedef {import("./entries.js").Entry} Entry */
/**
 * @typedef {object} Task
 * @property {string} key
 * @property {boolean} isRename
 * @property {(copy: Entry) => void} onDone
 * @property {boolean} [isBusy]
 * @property {{name: string, source: Entry, replaced?: Entry}} [lost] the attempt whose response was lost
 */

/** @type {HTMLDialogElement} */
const dialog = byId("rename-dialog");
/** @type {HTMLInputElement} */
const nameField = byId("rename-name");

/** The task in the dialog. @type {Task | null} */
let shown = null;

/** Connect the dialog. */
export function startRename() {
  // A request that has been sent cannot be cancelled, so the dialog stays to show the outcome.
  const cancel = (/** @type {Event} */ event) => (shown?.isBusy ? event.preventDefault() : dialog.close());
  byId("rename-cancel").addEventListener("click", cancel);
  dialog.addEventListener("cancel", cancel);
  addEventListener("hashchange", cancel);
  // The offer to replace a key applies only to the name that was sent.
  nameField.addEventListener("input", () => (byId("rename-alert").hidden = true));
}

/**
 * Ask for the new name of a key or of its copy, and write the key.
 *
 * @param {Task} task
 */
export function openRename(task) {
  shown = task;
  showBusy();
  for (const id of ["rename-heading", "rename-submit"]) setText(byId(id), task.isRename ? "Rename" : "Duplicate");
  setChildren(byId("rename-source"), ...renderKey(task.key));
  byId("rename-alert").hidden = true;
  byId("rename-form").onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    void submit(task, nameField.value);
  };

  nameField.value = task.isRename ? task.key : `${task.key}-copy`;
  dialog.showModal();
  nameField.setSelectionRange(getFolder(task.key).length, nameField.value.length);
}

function showBusy() {
  nameField.readOnly = shown.isBusy ?? false;
  byId("rename-form").ariaBusy = shown.isBusy ? "true" : null;
}

/**
 * @param {Task} task
 * @param {string} name
 * @param {Entry} [replaced] the entry that has this name now, if the user has agreed to replace it
 * @param {boolean} replacesNewest the user has agreed to replace a later version too, while the key keeps changing
 */
async function submit(task, name, replaced, replacesNewest = false) {
  if (task.isBusy) return; // the same request is running, because the name cannot be edited meanwhile
  if (name === task.key) return showFailure(task, "Enter a name that differs from the current name.");

  task.isBusy = true;
  showBusy();
  byId("rename-alert").hidden = true;
  try {
    // If the lost attempt has renamed the key, only the page still knows the source.
    const lost = task.lost?.name === name ? task.lost : undefined;
    const source = lost?.source ?? (await readEntry(task.key, { timeoutMs: VALUES_TIMEOUT_MS }));
    if (source === null) return showFailure(task, `The key ${formatKey(task.key)} no longer exists.`);

    const newest = replacesNewest ? await findRestless(name, replaced.version) : null;
    await copy(task, name, source, newest ?? replaced ?? lost?.replaced);
  } catch (error) {
    const isConflict = error instanceof Problem && error.status === 412;
    if (isConflict) await showConflict(task, name, replaced).catch((readError) => showFailure(task, readError));
    else showFailure(task, error);
  } finally {
    task.isBusy = false;
    showBusy();
  }
}

/**
 * @param {Task} task
 * @param {string} name
 * @param {Entry} source
 * @param {Entry} [replaced]
 * @throws {Problem}
 */
async function copy(task, name, source, replaced) {
  const removals = replaced ? [{ entry: replaced, replacement: source, movedFrom: task.isRename ? task.key : undefined }] : [];
  try {
    const entry = await copyEntry(source, name, { deletesSource: task.isRename, replacedVersion: replaced?.version });
    if (task === shown) dialog.close();
    task.onDone(entry);
  } catch (error) {
    if (error.isUncertain) task.lost = { name, source, replaced };
    else if (error.status === 412) task.lost = undefined;
    if (error.isUncertain && replaced) offerUndo(`${formatKey(name)} may have been replaced.`, removals);
    throw error;
  }
  const remark = replaced ? ", and replaced its value" : "";
  offerUndo(`${task.isRename ? "Renamed" : "Copied"} ${formatKey(task.key)} to ${formatKey(name)}${remark}.`, removals);
}

/**
 * @param {Task} task
 * @param {string} name
 * @param {Entry} [replaced] what the failed attempt was to replace
 */
async function showConflict(task, name, replaced) {
  const existing = await readEntry(name, { timeoutMs: VALUES_TIMEOUT_MS });
  if (existing === null) return showFailure(task, "Somebody else changed the key at the same moment. Try again.");

  const hasChangedAgain = replaced !== undefined && replaced.version !== existing.version;
  const isRestless = hasChangedAgain && (await findRestless(name, replaced.version)) !== null;
  const remark = isRestless ? ` ${warnOfRestless("Replace that key")}` : "";
  showFailure(
    task,
    `The key ${formatKey(name)} already exists, with a value of ${formatBytes(existing.size)}. Nothing was changed.${remark}`,
    button("Replace that key", () => void submit(task, name, existing, isRestless), { class: "danger" }),
  );
}

/**
 * @param {Task} task
 * @param {unknown} error
 * @param {Element} [action]
 */
function showFailure(task, error, action) {
  // Browsers close a dialog at the second Escape, even if the page objects.
  if (task === shown && dialog.open) showError("rename-alert", error, action);
  else showPageError(`${task.isRename ? "Renaming" : "Copying"} ${formatKey(task.key)}`, error, action);
}
