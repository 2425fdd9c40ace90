/**
 * The dialog that creates a token, and the dialog that then shows the token once.
 */

import { requestJson } from "./api.js";
import { describeGrant, hasScope, identify } from "./caller.js";
import { nodeNow } from "./clock.js";
import { copy } from "./copy.js";
import { byId, element, setChildren, setText } from "./elements.js";
import { formatCount, formatDateTime } from "./format.js";
import { clearNotices, hideErrorWhen, showError } from "./notices.js";
import { encodeBase64 } from "./value.js";

const DAY_MS = 86_400_000;
const LIFETIMES_IN_DAYS = [1, 7, 30, 90, 365];
const DEFAULT_DAYS = 90;

/** @type {HTMLDialogElement} */
const dialog = byId("new-token-dialog");
/** @type {HTMLFormElement} */
const form = byId("new-token-form");
/** @type {HTMLInputElement[]} */
const scopeBoxes = [...form.querySelectorAll("[name=scope]")];
/** Its value is a time in RFC 3339, "custom" or "never". @type {HTMLSelectElement} */
const expiryField = byId("new-token-expiry");

/**
 * The page generates the token, so that the request can be repeated. If the node generated it and the response were
 * lost, the name would be taken by a token that nobody knows.
 */
let secret = "";
/** The body of the last request whose response was lost, or "". It outlasts the dialog, as its token may. */
let lostBody = "";
/** True if the form has changed since the last request. */
let isEdited = false;

/**
 * Connect the dialogs.
 *
 * @param {() => void} onClose called when the list of tokens may have changed
 */
export function startNewToken(onClose) {
  form.addEventListener("input", updateFields);
  form.addEventListener("input", () => (isEdited = true));
  byId("new-token-name").addEventListener("change", ({ target }) => (target.value = target.value.trim()));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    void create();
  });
  byId("new-token-cancel").addEventListener("click", () => dialog.close());
  dialog.addEventListener("cancel", (event) => {
    if (form.ariaBusy) event.preventDefault(); // the request cannot be taken back, so the user must see its result
  });
  dialog.addEventListener("close", () => {
    if (form.ariaBusy) return dialog.showModal(); // browsers let a second Escape close any dialog

    onClose();
  });

  byId("copy-secret").addEventListener("click", async () => {
    const isCopied = await copy(byId("secret").textContent, "the token");
    setText(byId("secret-status"), isCopied ? "Copied." : "Select the token and copy it yourself.");
  });
  byId("secret-dialog").addEventListener("cancel", (/** @type {Event} */ event) => {
    event.preventDefault(); // the dialog may have the only copy of the token
    setText(byId("secret-status"), "To close, press “Done”.");
  });
  byId("secret-dialog").addEventListener("close", ({ target }) => {
    if (target.returnValue === "done") setText(byId("secret"), "");
    else target.showModal(); // browsers let a second Escape close any dialog
  });
  addEventListener("beforeunload", (event) => {
    if (byId("secret-dialog").open) event.preventDefault();
  });
}

/**
 * Open the dialog. It offers only what the user's own token can grant.
 *
 * @param {string | null} ownExpiry when the user's token expires, in RFC 3339
 */
export function openNewToken(ownExpiry) {
  clearNotices();
  if (lostBody === "") secret = generateToken();
  setChildren(expiryField, ...createExpiryOptions(ownExpiry));
  form.reset();
  for (const box of scopeBoxes) {
    box.disabled = !hasScope(box.value);
    box.checked &&= !box.disabled;
  }

  byId("new-token-limits").hidden = ownExpiry === null && scopeBoxes.every((box) => !box.disabled);
  byId("new-token-alert").hidden = true;
  updateFields();
  dialog.showModal();
}

function generateToken() {
  const base64 = encodeBase64(crypto.getRandomValues(new Uint8Array(32)));
  return `kvc_${base64.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "")}`;
}

/** @param {string | null} ownExpiry */
function createExpiryOptions(ownExpiry) {
  const latestMs = ownExpiry === null ? Infinity : Date.parse(ownExpiry);
  const lifetimes = LIFETIMES_IN_DAYS.filter((days) => nodeNow() + days * DAY_MS <= latestMs);
  const options = lifetimes.map((days) => {
    const value = new Date(nodeNow() + days * DAY_MS).toISOString();
    return element("option", { value, selected: days === DEFAULT_DAYS }, `In ${formatCount(days, "day")}`);
  });

  const longest = ownExpiry === null ? "Never" : "When your token expires";
  return [
    ...options,
    element("option", { value: ownExpiry ?? "never", selected: !lifetimes.includes(DEFAULT_DAYS) }, longest),
    element("option", { value: "custom" }, "At a chosen time"),
  ];
}

/** Show the fields that the choices need, and mark what is invalid. */
function updateFields() {
  const [prefixField, timeField] = [byId("new-token-prefixes"), byId("new-token-time")];
  prefixField.parentElement.hidden = prefixField.disabled = byId("all-keys").checked;
  timeField.hidden = timeField.disabled = expiryField.value !== "custom";

  const scopes = readScopes();
  scopeBoxes.at(-1).setCustomValidity(scopes.length === 0 ? "Choose at least one scope." : "");
  prefixField.setCustomValidity(checkPrefixes(readPrefixes()));
  timeField.setCustomValidity(new Date(timeField.value) <= nodeNow() ? "Choose a time in the future." : "");
  byId("admin-needs-all").hidden = !scopes.includes("admin");
}

/**
 * Return what is wrong with the prefixes, or "". Spaces are not trimmed, because a shorter prefix allows more keys.
 *
 * @param {string[]} prefixes
 */
function checkPrefixes(prefixes) {
  if (prefixes.length === 0) return "Enter a prefix, or choose “All keys”.";
  if (prefixes.some((prefix) => prefix !== prefix.trim())) return "Remove the spaces around each prefix.";
  if (prefixes.some((prefix) => prefix.endsWith("*"))) return "A prefix is not a pattern, so leave out the “*”.";
  return "";
}

function readScopes() {
  return scopeBoxes.filter((box) => box.checked).map((box) => box.value);
}

function readPrefixes() {
  return byId("all-keys").checked ? [""] : byId("new-token-prefixes").value.split("\n").filter(Boolean);
}

function readExpiry() {
  if (expiryField.value === "custom") return new Date(byId("new-token-time").value).toISOString();
  return expiryField.value === "never" ? null : expiryField.value;
}

async function create() {
  if (form.ariaBusy) return;

  const name = byId("new-token-name").value;
  const body = JSON.stringify({ name, scopes: readScopes(), prefixes: readPrefixes(), expires_at: readExpiry(), token: secret });
  isEdited = false;
  form.ariaBusy = "true";
  byId("new-token-cancel").disabled = true;
  try {
    if (lostBody !== "" && lostBody !== body) await revokeLostToken();
    const options = { method: "POST", headers: { "Content-Type": "application/json" }, body };
    const { data } = await requestJson("/admin/tokens", options).catch((error) => {
      if (error.isUncertain) lostBody = body;
      throw error;
    });
    secret = lostBody = "";
    dialog.close();
    showSecret(data);
  } catch (error) {
    if (error.isUncertain) error.advice = "The token may have been created. It is safe to press “Create token” again, also after an edit, which replaces that token.";
    showError("new-token-alert", error);
    // After an edit, the user still needs to know that the token may exist.
    if (!error.isUncertain) hideErrorWhen("new-token-alert", () => isEdited);
  } finally {
    form.ariaBusy = null;
    byId("new-token-cancel").disabled = false;
  }
}

/** Revoke the token that a lost request may have created. Nobody has seen its secret, and it would block the next request. */
async function revokeLostToken() {
  const name = (await identify(secret))?.name;
  if (name) await requestJson(`/admin/tokens?${new URLSearchParams({ name })}`, { method: "DELETE" });
}

/** @param {import("./tokenlist.js").Token & {token: string}} created */
function showSecret(created) {
  const expiry = created.expires_at === null ? "never expires" : `expires on ${formatDateTime(new Date(created.expires_at))}`;
  setText(byId("secret-grant"), `“${created.name}” allows ${describeGrant(created)}. It ${expiry}.`);
  setText(byId("secret"), created.token);
  setText(byId("secret-status"), "");
  byId("secret-dialog").returnValue = "";
  byId("secret-dialog").showModal();
}
