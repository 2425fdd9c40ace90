/**
 * The editor of one key. A save or delete is conditional on the version that the editor shows.
 */

import { buildKeysUrl } from "./address.js";
import { Problem, resolveUrl } from "./api.js";
import { hasScope, mayWrite } from "./caller.js";
import { hasPassed } from "./clock.js";
import { renderConflict } from "./conflict.js";
import { copy, download } from "./copy.js";
import { button, byId, element, setChildren, setProperties, setText } from "./elements.js";
import { FROM_STORE, deleteEntry, buildKeyTarget, readEntry, writeEntry } from "./entries.js";
import { formatBytes, formatDateTime, formatKey, relativeTime, renderKey, parseVersionTime } from "./format.js";
import { currentHealth } from "./health.js";
import { openHistory } from "./history.js";
import { startMenu } from "./menu.js";
import { clearNotices, hideErrorWhen, showError, showResult } from "./notices.js";
import { confirmAction, confirmMediaType } from "./confirm.js";
import { sleep } from "./polling.js";
import { openRename, startRename } from "./rename.js";
import { beginCurlCommand } from "./token.js";
import { offerUndo } from "./undo.js";
import {
  TEXT_TYPE,
  findSyntaxError,
  focusValue,
  getEditedValue,
  getValueText,
  hasWrongCharset,
  isValueChanged,
  quotePlainWords,
  replaceValue,
  setMediaType,
  setReadOnly,
  showValue,
  startValueField,
  markValueSaved,
} from "./valuefield.js";

/** @typedef {import("./entries.js").Condition} Condition */
/** @typedef {import("./entries.js").Entry} Entry */
/** @typedef {import("./entries.js").KeyMetadata} KeyMetadata */

const BUSY_POLL_MS = 50;
/** The node refuses a name, a value, a media type or a time to live with these statuses. */
const REFUSAL_STATUSES = [400, 403, 413, 414, 415, 422];
const EXPIRED_MESSAGE = "This key has expired. If you save it again without a time to live, it never expires.";
const CHARSET_MESSAGE = "This text needs UTF-8, so it was not saved. Set charset=utf-8 in the media type, or use ASCII.";
/** @type {Record<string, number>} */
const UNIT_S = { s: 1, m: 60, h: 3600, d: 86_400, w: 604_800 };

/** @type {HTMLFormElement} */
const form = byId("key-form");
/** @type {HTMLInputElement} */
const keyField = byId("key");
/** @type {HTMLInputElement} */
const mediaTypeField = byId("media-type");
/** @type {HTMLInputElement} */
const ttlField = byId("ttl");

/** The key in the editor, "new" for one that does not exist yet, or null. @type {KeyMetadata | "new" | null} */
let current = null;
/** Numbers the loads, so that a late response does not replace a newer one. */
let loadSequence = 0;
let isBusy = false;
/** The key that was opened, even if it does not exist. @type {string | null} */
let openedKey = null;
/** The entry that somebody else wrote during the edit; null: deleted. @type {Entry | null} */
let remoteEntry = null;
/**
 * Called after a key was written or deleted. `metadata` is null for a deleted key. `isShown` is true if the user has
 * not opened another key in the meantime.
 *
 * @type {(key: string, metadata: KeyMetadata | null, isShown: boolean) => void}
 */
let onChange = () => {};

/**
 * Connect the form.
 *
 * @param {typeof onChange} callback
 */
export function startEditor(callback) {
  onChange = callback;
  startValueField();
  startRename();
  startMenu(byId("more"), byId("menu"));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    if (isWritable()) void save();
  });
  keyField.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || event.isComposing) return;
    event.preventDefault(); // the form would save the key before it has a value
    focusValue();
  });
  byId("delete").addEventListener("click", () => void remove());
  byId("rename").addEventListener("click", () => void renameOrDuplicate(true));
  byId("duplicate").addEventListener("click", () => void renameOrDuplicate(false));
  byId("history-open").addEventListener("click", () => void openHistory(currentKey()));
  byId("show-newer").addEventListener("click", () => {
    showRemoteEntry(currentKey(), remoteEntry);
    byId("main").focus({ preventScroll: true }); // the button is gone
  });
  byId("copy-key").addEventListener("click", () => void copy(currentKey(), "the key"));
  byId("copy-value").addEventListener("click", () => void copy(getValueText(), "the value"));
  byId("copy-version").addEventListener(
    "click",
    () => void copy(/** @type {KeyMetadata} */ (current).version, "the version"),
  );
  byId("copy-curl").addEventListener(
    "click",
    () => void copy(curlCommand(currentKey()), "a curl command that reads the key"),
  );
  byId("download").addEventListener("click", () => download(new Blob([getEditedValue().value]), currentKey()));
  byId("choose-file").addEventListener("click", () => byId("upload").click());
  byId("upload").addEventListener("change", () => void upload());
  addEventListener("beforeunload", (event) => {
    if (isUnsaved()) event.preventDefault();
  });
  addEventListener("keydown", (event) => {
    if (event.key.toLowerCase() !== "s" || !(event.ctrlKey || event.metaKey) || byId("view-keys").hidden || form.hidden)
      return;
    event.preventDefault();
    if (!isActing()) form.requestSubmit();
  });
}

/**
 * Read a key and show it. Return false if the user chooses to keep editing the current key.
 *
 * @param {string} key
 */
export async function openKey(key) {
  if (current !== null && current !== "new" && current.key === key && isUnsaved()) return true;
  loadSequence += 1;
  const sequence = loadSequence;
  clearNotices();
  const result = await readEntry(key).catch((error) => error);
  if (sequence !== loadSequence) return true;
  if (!(await confirmDiscard())) return false;
  show(result instanceof Error ? null : result);
  openedKey = key;
  if (result instanceof Error)
    showError(
      "key-alert",
      result,
      button("Try again", () => void openKey(key)),
    );
  else if (result === null) showMissing(key);
  return true;
}

/** @param {string} key */
function showMissing(key, message = "does not exist") {
  const create = mayWrite(key) ? element("a", { href: buildKeysUrl("", { new: key }) }, "Create it") : null;
  const versions = button("History", () => void openHistory(key), { class: "small" });
  showError("key-alert", `The key ${formatKey(key)} ${message}.`, element("div", { class: "row" }, create, versions));
}

/**
 * Start a new key. Return false if the user chooses to keep editing the current key.
 *
 * @param {string} name the beginning of its name
 */
export async function startNewKey(name) {
  if (current === "new" && isUnsaved()) return true;
  if (!hasScope("write")) return closeEditor();
  loadSequence += 1;
  if (!(await confirmDiscard())) return false;
  show("new");
  keyField.value = name;
  keyField.focus();
  return true;
}

/** Show no key. Return false if the user chooses to keep editing the current key. */
export async function closeEditor() {
  loadSequence += 1;
  if (!(await confirmDiscard())) return false;
  show(null);
  return true;
}

/**
 * Close the editor if the user has deleted its key in the tree. Unsaved edits stay.
 *
 * @param {(key: string) => boolean} isDeleted
 */
export function closeIfDeleted(isDeleted) {
  const key = current === "new" ? null : (current?.key ?? openedKey);
  if (key === null || !isDeleted(key) || isUnsaved()) return;
  byId("key-alert").hidden = true;
  show(null);
  onChange(key, null, true);
}

/** @param {Entry | "new" | null} entry */
function show(entry, isUpdate = false) {
  openedKey = null;
  current = entry;
  ttlField.value = "";
  form.classList.toggle("cannot-write", !isWritable());
  setReadOnly(!isWritable());
  if (entry === "new") showValue(new Uint8Array(), "application/json");
  else showValue(entry?.value ?? new Uint8Array(), entry?.media_type ?? "", isUpdate);
  showProperties();
}

function showProperties() {
  showNotice("");
  form.hidden = current === null;
  byId("no-key").hidden = current !== null;
  const metadata = current === "new" ? null : current;
  byId("new-key").hidden = keyField.disabled = metadata !== null;
  for (const id of ["properties", "history-open", "copy-items", "key-items"]) byId(id).hidden = metadata === null;
  ttlField.placeholder = metadata?.expires_at ? "unchanged" : "never";
  setChildren(byId("key-name"), metadata ? element("span", { class: "key" }, ...renderKey(metadata.key)) : "New key");
  if (metadata === null) return;
  setProperties(byId("properties"), [
    ["Modified", ...renderTime(parseVersionTime(metadata.version))],
    ["Expires", ...(metadata.expires_at === null ? ["never"] : renderTime(new Date(metadata.expires_at)))],
    ["Size", formatBytes(metadata.size)],
    ["Version", renderVersion(metadata.version)],
  ]);
}

/**
 * Return a version that is shortened until it has the focus. The visible digits are the end of the time of the write
 * and its counter. The first digits would stay the same for hours, or even for ever if all writes have a condition.
 *
 * @param {string} version
 */
function renderVersion(version) {
  const [start, end] = [version.slice(0, -18), version.slice(-8)].map((text) => element("span", {}, text));
  return element("code", { class: "version", title: version, tabindex: 0 }, start, version.slice(-18, -8), end);
}

/** @param {Date} date */
function renderTime(date) {
  return [relativeTime(date), element("span", { class: "note" }, ` ${formatDateTime(date)}`)];
}

// --- changes by others -----------------------------------------------------------------------------------------------

/**
 * Show the latest version of the open key. If it has unsaved edits, only say that it has changed.
 *
 * @param {string} key
 * @param {import("./watcher.js").Change[] | null} changes null: anything may have changed
 * @returns {Promise<void>}
 * @throws {Problem}
 */
export async function refreshKey(key, changes) {
  const change = changes?.findLast((change) => change.key === key);
  if (changes !== null && !change) return;
  // Wait for a save in progress, because the feed can report that write before its response arrives, and it would look
  // like somebody else's. Also wait for an open confirmation, which must apply to the version that the user has seen.
  while (isActing()) await sleep(BUSY_POLL_MS);
  const previous = current;
  if (previous === "new" || (previous?.key ?? openedKey) !== key) return;
  const version = previous?.version ?? "";
  if (change && (change.version < version || (change.version === version && !change.deleted))) return;
  const remote = change?.deleted ? null : await readNewest(key, version, change?.version);
  if (isActing() || current !== previous || (previous?.key ?? openedKey) !== key)
    return refreshKey(key, changes);
  if ((remote?.version ?? "") === version) return;
  if (!isUnsaved()) return showRemoteEntry(key, remote);
  remoteEntry = remote;
  showNotice(`Somebody else ${remote ? "changed" : "deleted"} this key. Your edits are not saved.`);
}

function isActing() {
  return isBusy || byId("confirm").open || byId("rename-dialog").open;
}

/**
 * Read the newest version of a key. Without a version from the feed, ask the store, because the cache may be stale. If
 * the store has an older version than the editor, that version is still queued, so ask the cache after all.
 *
 * @param {string} key
 * @param {string} shownVersion
 * @param {string} [minVersion] from the feed
 */
async function readNewest(key, shownVersion, minVersion) {
  const stored = minVersion ? null : await readEntry(key, { isBackground: true, headers: FROM_STORE });
  return stored && stored.version >= shownVersion ? stored : readEntry(key, { isBackground: true, minVersion });
}

/**
 * @param {string} key
 * @param {Entry | null} remote
 */
function showRemoteEntry(key, remote) {
  if (current === null) byId("key-alert").hidden = true;
  show(remote, current !== null);
  openedKey = key;
  if (remote === null) showMissing(key, "no longer exists");
}

/** @param {string} text */
function showNotice(text) {
  setText(byId("newer-text"), text);
  byId("show-newer").hidden = text === "";
}

// --- saving and deleting --------------------------------------------------------------------------------------------

/**
 * @param {Condition} [condition]
 * @param {string | null} [keptExpiry] applies unless the user has entered a time to live
 * @param {string | null} [replacedType] the media type of the value that the save replaces, or null if there is none
 */
async function save(
  condition = current === "new" ? { isNew: true } : { version: /** @type {KeyMetadata} */ (current).version },
  keptExpiry = current === "new" ? null : /** @type {KeyMetadata} */ (current).expires_at,
  replacedType = current === "new" ? null : /** @type {KeyMetadata} */ (current).media_type,
) {
  if (isBusy || !form.reportValidity()) return; // "Save anyway" does not submit the form
  clearNotices();
  const syntaxError = findSyntaxError();
  if (syntaxError !== null) return warnOfInvalidJson(syntaxError);

  quotePlainWords();
  if (hasWrongCharset()) return warnOfWrongCharset();

  const ttl = getTtl();
  const previous = current;
  const edited = getEditedValue();
  const entry = {
    key: currentKey(),
    value: edited.value,
    media_type: mediaTypeField.value.trim() || "application/octet-stream",
    expires_at: ttlField.value === "" ? keptExpiry : null,
  };

  if (!(await confirmMediaType(replacedType, entry.media_type))) return;

  // The node accepts an expiry that has passed, and drops the value. Only a condition on the version prevents that.
  if (condition.version === undefined && hasPassed(entry.expires_at)) return warnOfExpiry(condition);

  isBusy = true;
  try {
    const { value, ...rest } = entry;
    const metadata = { ...rest, version: await writeEntry({ ...entry, ttl }, condition), size: value.length };
    if (ttl !== undefined) metadata.expires_at = await readExpiry(metadata, ttl);
    if (current === previous) {
      current = metadata;
      ttlField.value = "";
      markValueSaved(edited);
      showPropertiesKeepingSaveInView();
    }
    showResult(`Saved ${formatKey(metadata.key)}.`);
    onChange(metadata.key, metadata, current === metadata);
  } catch (error) {
    await showFailure(error, previous, entry.key, "Save anyway", save);
  }
  isBusy = false;
}

/** After the first save, the heading has the key. A long key takes several lines, which push the form down. */
function showPropertiesKeepingSaveInView() {
  const { top, bottom } = byId("save").getBoundingClientRect();
  const wasInView = bottom > 0 && top < globalThis.innerHeight;

  showProperties();
  if (wasInView) byId("save").scrollIntoView({ block: "nearest" });
}

/**
 * Return the expiry that the node has given to a write, so that the next save can keep it. The clock of the browser may
 * be wrong, so if the key cannot be read, count from the time in the version.
 *
 * @param {KeyMetadata} written
 * @param {number} ttl in seconds
 */
async function readExpiry({ key, version }, ttl) {
  const entry = await readEntry(key, { isBackground: true, minVersion: version }).catch(() => null);
  if (entry?.version === version) return entry.expires_at;
  return new Date(parseVersionTime(version).getTime() + 1000 * ttl).toISOString();
}

/** @param {Condition} condition */
function warnOfExpiry(condition) {
  const saveWithoutExpiry = () => void save(condition, null, null);
  showError("key-alert", `${EXPIRED_MESSAGE} Your change was not made.`, button("Save anyway", saveWithoutExpiry));
}

/** @param {string} syntaxError */
function warnOfInvalidJson(syntaxError) {
  const saveAsText = () => {
    setMediaType(TEXT_TYPE);
    form.requestSubmit();
  };
  showError(
    "key-alert",
    "This is not valid JSON, so it was not saved. Correct the value, or save it as plain text.",
    element("p", { class: "note" }, getValueText().trim() === "" ? "The value is empty." : syntaxError),
    button("Save as text", saveAsText),
  );
  hideErrorWhen("key-alert", () => findSyntaxError() === null);
}

function warnOfWrongCharset() {
  showError("key-alert", CHARSET_MESSAGE);
  hideErrorWhen("key-alert", () => !hasWrongCharset());
}

/** Only the node can tell whether an edit corrects what the node has refused, so any edit removes the error. */
function hideErrorAfterEdit() {
  const readFields = () => [currentKey(), mediaTypeField.value, ttlField.value, getValueText()].join("\n");
  const refusedFields = readFields();
  hideErrorWhen("key-alert", () => readFields() !== refusedFields);
}

/** @param {boolean} isRename */
async function renameOrDuplicate(isRename) {
  if (isBusy || !(await confirmDiscard())) return;

  const previous = current;
  const key = currentKey();
  const onDone = (/** @type {Entry} */ entry) => {
    clearNotices();
    if (current === previous) show(entry);
    showResult(`${isRename ? "Renamed" : "Copied"} ${formatKey(key)} to ${formatKey(entry.key)}.`);
    onChange(entry.key, entry, current === entry);
    if (isRename) onChange(key, null, false);
  };
  openRename({ key, isRename, onDone });
}

async function remove() {
  const { key, version } = /** @type {KeyMetadata} */ (current);
  if (await confirmAction("Delete", `Delete the key ${formatKey(key)}?`)) await removeIf({ version });
}

/** @param {Condition} condition */
async function removeIf(condition) {
  if (isBusy) return;
  clearNotices();
  const previous = current;
  const key = currentKey();
  isBusy = true;
  try {
    const entry = await deleteEntry(key, condition.isNew ? {} : condition);
    if (current === previous) show(null);
    offerUndo(`Deleted ${formatKey(key)}.`, entry ? [entry] : []);
    onChange(key, null, current === null);
  } catch (error) {
    await showFailure(error, previous, key, "Delete anyway", removeIf);
  }
  isBusy = false;
}

/**
 * Show why a key was not written or deleted. If somebody else has changed it, show what it is now.
 *
 * @param {unknown} error
 * @param {KeyMetadata | "new" | null} previous what the editor showed
 * @param {string} key
 * @param {string} label of the button that ignores what others have changed
 * @param {(condition: Condition, keptExpiry?: string | null, replacedType?: string | null) => Promise<void>} retry
 */
async function showFailure(error, previous, key, label, retry) {
  const isConflict = error instanceof Problem && error.type === "/problems/condition-failed";
  const remote = isConflict ? await readEntry(key).catch((readError) => readError) : error;
  const differences = remote?.value ? await renderConflict(remote, getEditedValue(), previous.expires_at ?? null) : [];
  if (current !== previous) {
    showError("key-alert", `The key ${formatKey(key)} was not changed: ${/** @type {Error} */ (error).message}`);
    return;
  }
  if (remote instanceof Error) {
    const health = currentHealth();
    const canQueue = health?.can_queue_writes && health.components.queue?.status === "up";
    const isQueueOffered = canQueue && remote instanceof Problem && remote.status === 503;
    const retryPrompt = isQueueOffered
      ? [
          "The queue can still take the change, without a check whether somebody else has changed the key.",
          button(label, () => void retry({})),
        ]
      : [];
    showError("key-alert", remote, ...retryPrompt);
    if (remote instanceof Problem && REFUSAL_STATUSES.includes(remote.status)) hideErrorAfterEdit();
    return;
  }

  // Somebody may have renewed the key, so its newest expiry counts. An expiry that has passed would drop the value.
  const expiry = previous === "new" ? null : (remote ?? previous).expires_at;
  const hasExpired = remote === null && hasPassed(expiry);
  const message = hasExpired ? EXPIRED_MESSAGE : `Somebody else ${remote ? "changed" : "deleted"} this key.`;
  const discard = () => {
    clearNotices();
    show(remote);
    onChange(key, remote, true);
    refreshKey(key, null).catch((readError) => showError("key-alert", readError)); // it may have changed again
  };
  const condition = remote === null ? { isNew: true } : { version: remote.version };
  showError(
    "key-alert",
    `${current === "new" ? "This key already exists." : message} Your change was not made.`,
    ...differences,
    element(
      "div",
      { class: "row" },
      button("Discard my change", discard),
      button(label, () => void retry(condition, hasExpired ? null : expiry, remote?.media_type ?? null)),
    ),
  );
  hideErrorWhen("key-alert", () => currentKey() !== key); // the user has given a new key another name
}

// --- the form -------------------------------------------------------------------------------------------------------

function currentKey() {
  return current === "new" || current === null ? keyField.value : current.key;
}

/** Return the time to live that the user has entered, in seconds, or undefined. */
function getTtl() {
  const text = ttlField.value.trim().toLowerCase();
  if (text === "" || text === "never") return undefined;

  let seconds = 0;
  for (const [, number, unit] of text.matchAll(/([0-9]+) *([smhdw]?)/g)) seconds += Number(number) * UNIT_S[unit || "s"];
  return seconds;
}

function isWritable() {
  return current === null || current === "new" || mayWrite(current.key);
}

function isUnsaved() {
  const isNewType = current !== null && current !== "new" && mediaTypeField.value !== current.media_type;
  return current !== null && (isValueChanged() || ttlField.value !== "" || isNewType);
}

async function confirmDiscard() {
  return (
    !isUnsaved() ||
    confirmAction(
      "Discard changes",
      `Your changes to ${formatKey(currentKey()) || "the new key"} are not saved.`,
      { cancelLabel: "Keep editing" },
    )
  );
}

async function upload() {
  /** @type {HTMLInputElement} */
  const input = byId("upload");
  const file = input.files?.[0];
  if (file) replaceValue(new Uint8Array(await file.arrayBuffer()), file.type || "application/octet-stream");
  input.value = ""; // so that the same file can be chosen again
}

/** @param {string} key */
function curlCommand(key) {
  return `${beginCurlCommand()} '${resolveUrl(buildKeyTarget(key))}'`;
}
