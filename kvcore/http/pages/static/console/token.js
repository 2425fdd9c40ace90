/**
 * The token, kept in this tab's session storage, and the dialog that asks for it.
 */

import { byId } from "./elements.js";

const STORED_AS = "kvcore.token";

/** @typedef {(token: string) => Promise<boolean>} IsValid */

/** @type {HTMLDialogElement} */
const dialog = byId("token-dialog");
/** @type {HTMLInputElement} */
const field = byId("token");

/** @type {Promise<boolean> | null} */
let asking = null;

/** Return the current token, or "". */
export function currentToken() {
  return sessionStorage.getItem(STORED_AS) ?? "";
}

/**
 * Open the dialog, unless it is open already, and return true once the user has entered a valid token.
 *
 * @param {IsValid} isValid
 * @param {string} why
 */
export function askForToken(
  isValid,
  why = currentToken() ? "Your token is not valid, or has expired." : "This node requires a token.",
) {
  asking ??= open(isValid, why).finally(() => (asking = null));
  return asking;
}

/**
 * Connect the buttons.
 *
 * @param {IsValid} isValid
 * @param {() => void} onChange called after the user has entered another token, or removed it
 */
export function startToken(isValid, onChange) {
  byId("token-open").addEventListener("click", async () => {
    if (await askForToken(isValid, currentToken() ? "You are using a token." : "You are not using a token."))
      onChange();
  });
  byId("token-remove").addEventListener("click", () => {
    sessionStorage.removeItem(STORED_AS);
    document.dispatchEvent(new Event("tokenchange"));
    dialog.close();
    onChange();
  });
  byId("token-cancel").addEventListener("click", () => dialog.close());
}

/**
 * @param {IsValid} isValid
 * @param {string} why
 * @returns {Promise<boolean>}
 */
function open(isValid, why) {
  byId("token-why").textContent = why;
  byId("token-remove").disabled = !currentToken();
  showFault("");
  field.value = "";
  dialog.returnValue = "";
  dialog.showModal();
  byId("token-form").onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const token = field.value.trim();
    const fault = await faultOf(token, isValid);
    showFault(fault);
    if (fault) return;
    sessionStorage.setItem(STORED_AS, token);
    document.dispatchEvent(new Event("tokenchange"));
    dialog.close("valid");
  };
  return new Promise((resolve) => {
    dialog.addEventListener(
      "close",
      () => {
        field.value = "";
        resolve(dialog.returnValue === "valid");
      },
      { once: true },
    );
  });
}

/**
 * Return why a token cannot be used, or "".
 *
 * @param {string} token
 * @param {IsValid} isValid
 */
async function faultOf(token, isValid) {
  if (!/^[\x21-\x7e]+$/.test(token)) return "A token has ASCII characters only, and no spaces.";
  try {
    return (await isValid(token)) ? "" : "This token is not valid, or has expired.";
  } catch {
    // An invalid token is an answer, not an error.
    return "The node does not respond. Try again later.";
  }
}

/** @param {string} fault */
function showFault(fault) {
  byId("token-alert").textContent = fault;
  byId("token-alert").hidden = fault === "";
}
