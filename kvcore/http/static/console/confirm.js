/**
 * The dialog that asks before something is lost.
 */

import { byId } from "./elements.js";

/** @type {HTMLDialogElement} */
const dialog = byId("confirm");

/**
 * Ask the user to confirm an action, and return true if they do. The other button has the focus.
 *
 * @param {string} action title of the dialog and label of the button that confirms
 * @param {string} text
 * @param {string} cancelLabel label of the other button
 * @returns {Promise<boolean>}
 */
export function confirmAction(action, text, cancelLabel = "Cancel") {
  if (dialog.open) return Promise.resolve(false);
  byId("confirm-heading").textContent = byId("confirm-yes").textContent = action;
  byId("confirm-no").textContent = cancelLabel;
  byId("confirm-text").textContent = text;
  dialog.returnValue = ""; // Escape does not change it
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true });
  });
}
