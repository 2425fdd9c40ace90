/**
 * The dialog that renames or duplicates a key.
 */

import { Problem } from "./api.js";
import { button, byId, setChildren, setText } from "./elements.js";
import { VALUES_TIMEOUT_MS, copyEntry, readEntry } from "./entries.js";
import { getFolder } from "./folders.js";
import { formatBytes, formatKey, renderKey } from "./format.js";
import { showError } from "./notices.js";

/** @typedef {import("./entries.js").Entry} Entry */
/** @typedef {{key: string, isRename: boolean, onDone: (copy: Entry) => void}} Task */

/** @type {HTMLDialogElement} */
const dialog = byId("rename-dialog");
/** @type {HTMLInputElement} */
const nameField = byId("rename-name");

let isBusy = false;

/** Connect the dialog. */
export function startRename() {
  // A request that has been sent cannot be cancelled, so the dialog stays to show the outcome.
  const cancel = (/** @type {Event} */ event) => (isBusy ? event.preventDefault() : dialog.close());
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

/**
 * @param {Task} task
 * @param {string} name
 * @param {string} [replacedVersion] of the key that has this name now, if the user has agreed to replace that key
 */
async function submit(task, name, replacedVersion) {
  if (isBusy) return;
  if (name === task.key) return showFailure("Enter a name that differs from the current name.");

  isBusy = true;
  byId("rename-alert").hidden = true;
  try {
    const source = await readEntry(task.key, { timeoutMs: VALUES_TIMEOUT_MS });
    if (source === null) return showFailure(`The key ${formatKey(task.key)} no longer exists.`);

    const copy = await copyEntry(source, name, { deletesSource: task.isRename, replacedVersion });
    dialog.close();
    task.onDone(copy);
  } catch (error) {
    const isConflict = error instanceof Problem && error.status === 412;
    if (isConflict) await showConflict(task, name).catch(showFailure);
    else showFailure(error);
  } finally {
    isBusy = false;
  }
}

/**
 * @param {Task} task
 * @param {string} name
 */
async function showConflict(task, name) {
  const existing = await readEntry(name);
  if (existing === null) return showFailure("Somebody else changed the key at the same moment. Try again.");

  showFailure(
    `The key ${formatKey(name)} already exists, with a value of ${formatBytes(existing.size)}. Nothing was changed.`,
    button("Replace that key", () => void submit(task, name, existing.version), { class: "danger" }),
  );
}

/**
 * @param {unknown} error
 * @param {Element} [action]
 */
function showFailure(error, action) {
  // Browsers close a dialog at the second Escape, even if the page objects.
  showError(dialog.open ? "rename-alert" : "key-alert", error, action);
}
