/**
 * The token, kept in this tab's session storage, and the dialog that asks for it.
 */

import { byId } from "./elements.js";

// The path is part of the name, because one host can serve several nodes below different paths.
const STORAGE_KEY = `kvcore.token:${location.pathname}`;

/** @typedef {(token: string) => Promise<boolean>} IsValid */

/** @type {HTMLDialogElement} */
const dialog = byId("token-dialog");
/** @type {HTMLInputElement} */
const field = byId("token");

/** @type {Promise<boolean> | null} */
let pendingPrompt = null;

/** Return the current token, or "". */
export function currentToken() {
  return sessionStorage.getItem(STORAGE_KEY) ?? "";
}

/**
 * Open the dialog, unless it is open already, and return true once the user has entered a valid token.
 *
 * @param {IsValid} isValid
 * @param {string} reason
 */
export function askForToken(
  isValid,
  reason = currentToken() ? "Your token is not valid, or has expired." : "This node requires a token.",
) {
  pendingPrompt ??= open(isValid, reason).finally(() => (pendingPrompt = null));
  return pendingPrompt;
}

/**
 * Connect the buttons.
 *
 * @param {IsValid} isValid
 * @param {() => string} describe says what the current token allows
 * @param {() => void} onChange called after the user has entered another token, or removed it
 */
export function startToken(isValid, describe, onChange) {
  for (const id of ["token-open", "denied-token"])
    byId(id).addEventListener("click", async () => {
      if (await askForToken(isValid, describe())) onChange();
    });
  byId("token-remove").addEventListener("click", () => {
    sessionStorage.removeItem(STORAGE_KEY);
    document.dispatchEvent(new Event("tokenchange"));
    // The next view may ask for a token at once, which it can do only after this prompt has ended.
    void pendingPrompt?.then(onChange);
    dialog.close();
  });
  byId("token-cancel").addEventListener("click", () => dialog.close());
  field.addEventListener("input", () => showTokenError(""));
}

/**
 * @param {IsValid} isValid
 * @param {string} reason
 * @returns {Promise<boolean>}
 */
function open(isValid, reason) {
  byId("token-reason").textContent = reason;
  byId("token-remove").hidden = !currentToken();
  showTokenError("");
  field.value = "";
  dialog.returnValue = "";
  dialog.showModal();
  byId("token-form").onsubmit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    const token = field.value.trim();
    const error = await validateToken(token, isValid);
    showTokenError(error);
    if (error) return;
    sessionStorage.setItem(STORAGE_KEY, token);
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
async function validateToken(token, isValid) {
  if (!/^[\x21-\x7e]+$/.test(token)) return "A token has ASCII characters only, and no spaces.";
  try {
    return (await isValid(token)) ? "" : "This token is not valid, or has expired.";
  } catch {
    // `isValid` throws only if there is no response.
    return "The node does not respond. Try again later.";
  }
}

/** @param {string} error */
function showTokenError(error) {
  byId("token-alert").textContent = error;
  byId("token-alert").hidden = error === "";
}

/** Return the beginning of a curl command. The token goes through a pipe, because other users can see arguments. */
export function beginCurlCommand() {
  return currentToken() ? 'echo "Authorization: Bearer $KVCORE_TOKEN" | curl -H @-' : "curl";
}
