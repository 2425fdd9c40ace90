/**
 * The token, kept in this tab's session storage, and the dialog that asks for it.
 *
 * Nothing that one token has read may reach the next. Keys and values are in many modules, and in responses that are
 * still on their way, so a change of token loads the page again. The page stays only for the first token, and for a
 * renewed token with the same name and rights, whose user would otherwise lose an edit at each expiry.
 */

import { byId } from "./elements.js";

// The path is part of the name, because one host can serve several nodes below different paths.
const STORAGE_KEY = `kvcore.token:${location.pathname}`;

/** @typedef {import("./caller.js").Caller} Caller */
/**
 * @typedef {object} Hooks
 * @property {(token: string) => Promise<Caller | null>} identify null: the token is not valid. Throws if that is unknown.
 * @property {(caller: Caller) => boolean} ownsPage whether a caller may see all that the page has shown
 * @property {() => Promise<boolean>} confirmReload false: the user wants to keep what a reload would lose
 * @property {() => string} describe says what the current token allows
 * @property {() => void} onChange called after the user has entered a token for which the page stays
 */

/** @type {HTMLDialogElement} */
const dialog = byId("token-dialog");
/** @type {HTMLInputElement} */
const field = byId("token");

/** @type {Hooks} */
let hooks;
let token = readStoredToken();
/** @type {Promise<boolean> | null} */
let pendingPrompt = null;

/** Return the current token, or "". */
export function currentToken() {
  return token;
}

function readStoredToken() {
  return sessionStorage.getItem(STORAGE_KEY) ?? "";
}

/**
 * Open the dialog, unless it is open already. Return true if the page goes on with a valid token.
 *
 * @param {string} reason
 */
export function askForToken(reason = token ? "Your token is not valid, or has expired." : "This node requires a token.") {
  pendingPrompt ??= open(reason).finally(() => (pendingPrompt = null));
  return pendingPrompt;
}

/**
 * Connect the buttons.
 *
 * @param {Hooks} callbacks
 */
export function startToken(callbacks) {
  hooks = callbacks;
  for (const id of ["token-open", "denied-token"])
    byId(id).addEventListener("click", async () => {
      if (await askForToken(hooks.describe())) hooks.onChange();
    });
  byId("token-form").addEventListener("submit", (/** @type {Event} */ event) => {
    event.preventDefault();
    void submit(extractToken(field.value));
  });
  for (const id of ["sign-out", "token-remove"]) byId(id).addEventListener("click", () => void switchToken(""));
  byId("token-cancel").addEventListener("click", () => dialog.close());
  field.addEventListener("input", () => showTokenError(""));

  // "Back" can return to a page that the browser has kept in memory since before a change of token.
  addEventListener("pageshow", () => {
    if (readStoredToken() !== token) reload();
  });
}

/**
 * @param {string} reason
 * @returns {Promise<boolean>}
 */
function open(reason) {
  byId("token-reason").textContent = reason;
  byId("token-remove").hidden = !token;
  showTokenError("");
  field.value = "";
  dialog.returnValue = "";
  dialog.showModal();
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
 * Return the token in a text that was copied with what surrounds it in a header, a command or a file of variables.
 *
 * @param {string} text
 */
function extractToken(text) {
  const unquote = (/** @type {string} */ part) => part.trim().replace(/^(["'`])(.*)\1$/, "$2").trim();
  const value = unquote(unquote(text).replace(/^(authorization\s*:|(export\s+)?KVCORE_TOKEN=)/i, ""));
  return value.replace(/^bearer\s+/i, "");
}

/** @param {string} next */
async function submit(next) {
  if (!/^[\x21-\x7e]+$/.test(next)) return showTokenError("A token has ASCII characters only, and no spaces.");

  const caller = await hooks.identify(next).catch((error) => error);
  if (!dialog.open) return; // the user has cancelled in the meantime
  if (caller instanceof Error) return showTokenError(`The token could not be checked. ${caller.message}`);
  if (caller === null) return showTokenError("This token is not valid, or has expired.");
  if (!hooks.ownsPage(caller)) return switchToken(next);

  token = next;
  sessionStorage.setItem(STORAGE_KEY, next);
  document.dispatchEvent(new Event("tokenchange"));
  dialog.close("valid");
}

/**
 * Start from an empty page with another token, unless the user wants to keep unfinished work.
 *
 * @param {string} next "" for no token
 */
async function switchToken(next) {
  if (!(await hooks.confirmReload())) return dialog.close();

  if (next) sessionStorage.setItem(STORAGE_KEY, next);
  else sessionStorage.removeItem(STORAGE_KEY);
  reload();
}

function reload() {
  // The old page stays until the node responds, and for good if the user stops the reload.
  token = "";
  dialog.close();
  document.body.hidden = true;
  addEventListener("hashchange", () => location.reload());

  history.replaceState(null, "", location.hash.replace(/\?.*/s, "") || "#keys"); // the parameters name keys
  location.reload();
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
