/**
 * The dialog that asks the user to confirm an action.
 */

import { byId, element, setChildren } from "./elements.js";

/** @type {HTMLDialogElement} */
const dialog = byId("confirm");

/**
 * Ask the user to confirm an action, and return true if they do. The button that cancels has the focus.
 *
 * @param {string} action title of the dialog and label of the button that confirms
 * @param {string} text
 * @param {{cancelLabel?: string, names?: string[], isDangerous?: boolean}} options `names`: what the action affects
 * @returns {Promise<boolean>}
 */
export function confirmAction(action, text, { cancelLabel = "Cancel", names = [], isDangerous = true } = {}) {
  if (dialog.open) return Promise.resolve(false);
  byId("confirm-heading").textContent = byId("confirm-yes").textContent = action;
  byId("confirm-yes").className = isDangerous ? "danger" : "main";
  byId("confirm-no").textContent = cancelLabel;
  byId("confirm-text").textContent = text;
  setChildren(byId("confirm-names"), ...names.map((name) => element("li", { class: "key" }, name)));
  byId("confirm-names").hidden = names.length === 0;
  dialog.returnValue = ""; // Escape would leave the previous answer in place
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes"), { once: true });
  });
}

/**
 * Return true if a write keeps the media type of a key, or if the user agrees to change the media type.
 *
 * @param {string | null | undefined} oldType missing if the key does not exist
 * @param {string | null} newType
 */
export async function confirmMediaType(oldType, newType) {
  if (!oldType || oldType === newType) return true;

  const text = `The media type changes from “${oldType}” to “${newType}”. Programs that read this key may fail.`;
  return confirmAction("Change media type", text);
}
