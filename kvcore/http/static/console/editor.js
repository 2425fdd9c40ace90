/**
 * The editor of one key. A save or delete is conditional on the version that the editor shows.
 */

import { ActionQueue } from "./actions.js";
import { buildKeysUrl, parseQuery } from "./address.js";
import { Problem, resolveUrl } from "./api.js";
import { adviseOtherToken, explainReadOnly, hasScope, isOutsidePrefixes, mayWrite } from "./caller.js";
import { hasPassed } from "./clock.js";
import { renderChange, renderConflict } from "./conflict.js";
import { copy, download } from "./copy.js";
import { button, byId, element, ignoreRepeats, setChildren, setProperties, setText } from "./elements.js";
import { FROM_STORE, deleteEntry, buildKeyTarget, readEntry, writeEntry } from "./entries.js";
import { getActiveLayer } from "./focus.js";
import { formatBytes, formatDateTime, formatKey, relativeTime, renderKey, parseVersionTime } from "./format.js";
import { currentHealth } from "./health.js";
import { openHistory } from "./history.js";
import { startMenu } from "./menu.js";
import { clearNotices, hideErrorWhen, isInSight, showError, showPageError, showResult } from "./notices.js";
import { describeChange, hasContent } from "./ownchanges.js";
import { confirmAction, confirmMediaType } from "./confirm.js";
import { sleep } from "./polling.js";
import { openRename, startRename } from "./rename.js";
import { findRestless, warnOfRestless } from "./restless.js";
import { beginCurlCommand } from "./token.js";
import { parseTtl } from "./ttl.js";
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
/**
 * @typedef {object} Draft what the form had when the user pressed "Save"
 * @property {string} key
 * @property {import("./valuefield.js").EditedValue} edited
 * @property {string} ttlText
 */
/**
 * @typedef {object} Override how to save or delete after a conflict or an outage
 * @property {Condition} condition
 * @property {string | null} expiry applies unless the user has entered a time to live
 * @property {Entry | null} [remote] what somebody else has left in the key; missing if that is not known
 */

const BUSY_POLL_MS = 50;
/** The node refuses a name, a value, a media type or a time to live with these statuses. */
const REFUSAL_STATUSES = [400, 403, 413, 414, 415, 422];
const EXPIRED_MESSAGE = "This key has expired. If you save it again without a time to live, it never expires.";
const CONFLICT_MESSAGE = "The key has changed in the meantime. Your change was not made.";
const CHARSET_MESSAGE = "This text needs UTF-8, so it was not saved. Set charset=utf-8 in the media type, or use ASCII.";

/** @type {HTMLFormElement} */
const form = byId("key-form");
/** @type {HTMLInputElement} */
const keyField = byId("key");
/** @type {HTMLInputElement} */
const mediaTypeField = byId("media-type");
/** @type {HTMLInputElement} */
const ttlField = byId("ttl");

/** The key in the editor, "new" for one that does not exist yet, or null. @type {Entry | "new" | null} */
let current = null;
/** When the editor got `current`, in the milliseconds of `performance.now`. */
let currentSince = 0;
/** Numbers the loads, so that a late response does not replace a newer one. */
let loadSequence = 0;
const writes = new ActionQueue();
/** What the last save has written. @type {Entry | null} */
let lastSaved = null;
/**
 * The saves of `current` whose responses were lost.
 *
 * @type {{draft: Draft, content: import("./ownchanges.js").Content, removals: import("./undo.js").Removal[]}[]}
 */
let lostSaves = [];
/** The key that was opened, even if it does not exist. @type {string | null} */
let openedKey = null;
/** The entry that somebody else wrote during the edit; null: deleted. @type {Entry | null} */
let remoteEntry = null;
/** The name with which the form for a new key has begun. */
let suggestedName = "";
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
  ttlField.addEventListener("input", () => ttlField.setCustomValidity("")); // "Save" checks the text again
  byId("delete").addEventListener("click", () => void remove());
  byId("rename").addEventListener("click", () => void renameOrDuplicate(true));
  byId("duplicate").addEventListener("click", () => void renameOrDuplicate(false));
  byId("history-open").addEventListener("click", () => void openHistory(currentKey()));
  byId("show-newer").addEventListener("click", () => showRemoteEntry(currentKey(), remoteEntry));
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
  byId("replace").addEventListener("click", () => void confirmReplace(new Uint8Array(), "text/plain"));
  byId("choose-file").addEventListener("click", () => byId("upload").click());
  byId("upload").addEventListener("change", () => void upload());
  addEventListener("beforeunload", (event) => {
    if (isUnsaved() && !document.body.hidden) event.preventDefault(); // a change of token asks, and then hides the page
  });
  addEventListener("keydown", (event) => {
    if (event.key.toLowerCase() !== "s" || !(event.ctrlKey || event.metaKey) || byId("view-keys").hidden || form.hidden)
      return;
    event.preventDefault();
    if (getActiveLayer() === document.body) form.requestSubmit(); // a dialog hides the draft
  });
}

/**
 * Read a key and show it. Return false if the user chooses to keep editing the current key.
 *
 * @param {string} key
 */
export async function openKey(key) {
  loadSequence += 1;
  if (current?.key === key && isUnsaved()) return true;
  const sequence = loadSequence;
  clearNotices();
  const result = await readEntry(key).catch((error) => error);
  if (sequence !== loadSequence) return true;
  // A search or a visit to another view opens the same key again, and the user keeps their place in its value.
  const isShown = current?.key === key;
  if (isShown && (isUnsaved() || current.version === result?.version)) return true;
  if (!(await confirmDiscard())) return false;
  show(result instanceof Error ? null : result, isShown);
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
  const list = new URLSearchParams(byId("back").hash.split("?")[1]);
  const href = buildKeysUrl(list.get("prefix") ?? "", { new: key }, parseQuery(list));
  const create = mayWrite(key) ? element("a", { href }, "Create it") : null;
  const versions = button("History", () => void openHistory(key), { class: "small" });
  showError("key-alert", `The key ${formatKey(key)} ${message}.`, element("div", { class: "row" }, create, versions));
}

/**
 * Start a new key. Return false if the user chooses to keep editing the current key.
 *
 * @param {string} name the beginning of its name
 */
export async function startNewKey(name) {
  loadSequence += 1;
  if (current === "new" && (isUnsaved() || name === suggestedName)) return true;
  if (!hasScope("write")) return closeEditor();
  if (!(await confirmDiscard())) return false;
  show("new");
  keyField.value = suggestedName = name;
  keyField.focus();
  if (isOutsidePrefixes(name)) {
    showError("key-alert", explainReadOnly(name), adviseOtherToken());
    hideErrorWhen("key-alert", () => !isOutsidePrefixes(keyField.value));
  }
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
  setCurrent(entry);
  ttlField.value = "";
  ttlField.setCustomValidity("");
  setText(byId("read-only"), isWritable() ? "" : explainReadOnly(entry.key));
  form.classList.toggle("cannot-write", !isWritable());
  setReadOnly(!isWritable());
  if (entry === "new") showValue(new Uint8Array(), "application/json");
  else showValue(entry?.value ?? new Uint8Array(), entry?.media_type ?? "", isUpdate);
  showProperties();
}

/** @param {Entry | "new" | null} entry */
function setCurrent(entry) {
  current = entry;
  currentSince = performance.now();
  lostSaves = [];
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
  if (adoptLostSave(remote)) return;
  if (!isUnsaved()) return showRemoteEntry(key, remote);
  remoteEntry = remote;
  showNotice(`${describeRemote(remote)} Your edits are not saved.`);
}

/**
 * Return a sentence that says what has happened to the open key since the editor got it.
 *
 * @param {Entry | null} remote
 * @param {Entry} shown
 */
function describeRemote(remote, shown = current) {
  if (remote === null && hasPassed(shown.expires_at)) return "This key has expired.";
  // That is also how a key looks that the user has deleted with its folder, and brought back with "Undo".
  if (hasContent(remote, shown)) return "This key was written again, with the same value.";
  return describeChange(shown.key, remote, currentSince);
}

function isActing() {
  return writes.isBusy || byId("confirm").open || byId("rename-dialog").open;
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
 * Save what the form has now. If an earlier save is still running, this save follows it.
 *
 * @param {Override} [override]
 */
async function save(override) {
  ttlField.setCustomValidity(parseTtl(ttlField.value).mistake ?? "");
  if (!form.reportValidity()) return; // "Save anyway" does not submit the form
  clearNotices();
  const syntaxError = findSyntaxError();
  if (syntaxError !== null) return warnOfInvalidJson(syntaxError);

  quotePlainWords();
  if (hasWrongCharset()) return warnOfWrongCharset();

  const draft = { key: currentKey(), edited: getEditedValue(), ttlText: ttlField.value };
  const shown = current;
  const getBase = followSaves();
  const replaced = override?.remote === undefined ? shown : override.remote;
  if (!(await confirmMediaType(replaced?.media_type, getMediaType(draft)))) return;

  await writes.add("Saving…", async () => {
    const base = getBase();
    const isRepeated = base !== shown && base === current && !isUnsaved();
    if (!isRepeated) await write(draft, base, base === shown ? override : undefined);
  });
}

/** Return a function that returns the entry in the editor now, or what the saves before that call have made of it. */
function followSaves() {
  const [shown, key, savedBefore] = [/** @type {Entry | "new"} */ (current), currentKey(), lastSaved];
  return () => (lastSaved !== savedBefore && lastSaved.key === key ? lastSaved : shown);
}

/** @param {Draft} draft */
function getMediaType({ edited }) {
  return edited.mediaType.trim() || "application/octet-stream";
}

/**
 * @param {Draft} draft
 * @param {Entry | "new"} base what the user has edited
 * @param {Override} [override]
 */
async function write(draft, base, override) {
  const baseCondition = base === "new" ? { isNew: true } : { version: base.version };
  const attempt = override ?? { condition: baseCondition, expiry: base.expires_at ?? null };
  const { condition, expiry, remote } = attempt;
  const { key, edited, ttlText } = draft;
  const { ttl } = parseTtl(ttlText);
  const entry = {
    key,
    value: edited.value,
    size: edited.value.length,
    media_type: getMediaType(draft),
    expires_at: ttlText.trim() === "" ? expiry : null,
  };
  const content = { ...entry, ttl };
  const removals = remote ? [{ entry: remote, replacement: content }] : [];

  // The node accepts an expiry that has passed, and drops the value. Only a condition on the version prevents that.
  const isVersionChecked = condition.version !== undefined && !condition.mayQueue;
  if (!isVersionChecked && hasPassed(entry.expires_at)) return warnOfExpiry(condition.exists ? { isNew: true } : condition);

  try {
    const saved = { ...entry, version: await writeEntry(content, condition) };
    if (ttl !== undefined) saved.expires_at = await readExpiry(saved, ttl);
    showSaved(draft, saved, current === base, removals);
  } catch (error) {
    if (error.isUncertain && current === base) lostSaves.push({ draft, content, removals });
    if (error.isUncertain && remote) offerUndo(`${formatKey(key)} may have been replaced.`, removals);
    const retry = async (/** @type {Override} */ next) => currentKey() === key && save(next);
    await showFailure(error, base, key, { isDelete: false, attempt, retry, repeat: () => write(draft, current) });
  }
}

/**
 * @param {Draft} draft
 * @param {Entry} saved
 * @param {boolean} isShown the user has not opened another key in the meantime
 * @param {import("./undo.js").Removal[]} removals the value of somebody else that the save has replaced
 */
function showSaved(draft, saved, isShown, removals) {
  lastSaved = saved;
  if (isShown) {
    setCurrent(saved);
    if (ttlField.value === draft.ttlText) ttlField.value = "";
    markValueSaved(draft.edited);
    byId("key-alert").hidden = true;
    showPropertiesKeepingSaveInView();
  }
  offerUndo(`Saved ${formatKey(saved.key)}${removals.length > 0 ? ", and replaced the other value" : ""}.`, removals);
  onChange(saved.key, saved, isShown);
}

/**
 * If an entry comes from a save whose response was lost, show that this save has succeeded, and return true.
 *
 * @param {Entry | null} remote
 */
function adoptLostSave(remote) {
  const lost = lostSaves.findLast(({ draft, content }) => draft.key === remote?.key && hasContent(remote, content));
  if (lost) showSaved(lost.draft, remote, true, lost.removals);
  return lost !== undefined;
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
  const saveWithoutExpiry = () => void save({ condition, expiry: null, remote: null });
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
  const key = currentKey();
  await writes.wait(); // a running save decides what is copied, and whether any edits are unsaved
  if (current === null || currentKey() !== key || !(await confirmDiscard())) return;

  const previous = current;
  const onDone = (/** @type {Entry} */ entry) => {
    clearNotices();
    if (current === previous) show(entry);
    onChange(entry.key, entry, current === entry);
    if (isRename) onChange(key, null, false);
  };
  openRename({ key, isRename, onDone });
}

async function remove() {
  const getBase = followSaves();
  const remark = isUnsaved() && !writes.isBusy ? " “Undo” cannot bring back your unsaved changes." : "";
  if (!(await confirmAction("Delete", `Delete the key ${formatKey(currentKey())}?${remark}`))) return;

  clearNotices();
  await writes.add("Deleting…", () => removeEntry(/** @type {Entry} */ (getBase())));
}

/**
 * @param {Entry} base what the user has seen
 * @param {Override} [override]
 */
async function removeEntry(base, override) {
  const { key } = base;
  const attempt = override ?? { condition: { version: base.version }, expiry: null };
  const removals = [{ entry: attempt.remote ?? base }];
  try {
    await deleteEntry(key, attempt.condition);
    const isShown = current?.key === key; // the editor follows the changes of others
    if (isShown) show(null);
    offerUndo(`Deleted ${formatKey(key)}.`, removals);
    onChange(key, null, isShown);
  } catch (error) {
    if (error.isUncertain) offerUndo(`${formatKey(key)} may have been deleted.`, removals);
    const retry = (/** @type {Override} */ next) => {
      clearNotices();
      return writes.add("Deleting…", () => removeEntry(base, next));
    };
    await showFailure(error, base, key, { isDelete: true, attempt, retry, repeat: () => removeEntry(current) });
  }
}

/**
 * Show why a key was not written or deleted. If somebody else has changed it, show what it is now.
 *
 * @param {unknown} error
 * @param {Entry | "new"} previous what the editor showed
 * @param {string} key
 * @param {object} action
 * @param {boolean} action.isDelete
 * @param {Override} action.attempt what has failed
 * @param {(override: Override) => Promise<unknown>} action.retry ignores what others have changed
 * @param {() => Promise<void>} action.repeat sends the action again, for the entry that the editor has now
 */
async function showFailure(error, previous, key, { isDelete, attempt, retry, repeat }) {
  const [name, label] = isDelete ? ["Deleting", "Delete anyway"] : ["Saving", "Save anyway"];
  const isConflict = error instanceof Problem && error.type === "/problems/condition-failed";
  const remote = isConflict ? await readEntry(key).catch((readError) => readError) : error;
  const compare = () => (isDelete ? renderChange(previous, remote) : renderConflict(remote, getEditedValue(), previous.expires_at ?? null));
  const differences = remote?.value ? await compare() : [];
  const hasChangedAgain = isConflict && remote?.value && attempt.remote;
  const isRestless = hasChangedAgain && (await findRestless(key, attempt.remote.version)) !== null;
  if (isConflict && current === previous && adoptLostSave(remote)) return repeat();

  // A save needs its draft. A deletion does not, so the editor may have a newer version of the key by now.
  const isShown = isDelete ? current?.key === key : current === previous;
  const discard = () => {
    clearNotices();
    show(remote);
    onChange(key, remote, true);
    refreshKey(key, null).catch((readError) => showError("key-alert", readError)); // it may have changed again
  };
  if (isDelete && remote === null) {
    const reason = describeRemote(remote, previous);
    if (isShown) discard();
    return showResult(`${formatKey(key)} was already gone. ${reason}`);
  }

  if (!isShown || !isInSight("key-alert")) return showPageError(`${name} ${formatKey(key)}`, isConflict ? CONFLICT_MESSAGE : error);
  if (remote instanceof Error) {
    const health = currentHealth();
    const canQueue = health?.can_queue_writes && health.components.queue?.status === "up";
    const isQueueOffered = canQueue && !isConflict && remote instanceof Problem && remote.status === 503;
    const checked = attempt.remote ? { version: attempt.remote.version } : attempt.condition;
    const retryPrompt = isQueueOffered
      ? [
          "The queue can still take the change, without a check whether somebody else has changed the key.",
          button(label, () => void retry({ ...attempt, condition: { ...checked, mayQueue: true } })),
        ]
      : [];
    showError("key-alert", remote, isConflict && CONFLICT_MESSAGE, ...retryPrompt);
    if (remote instanceof Problem && REFUSAL_STATUSES.includes(remote.status)) hideErrorAfterEdit();
    return;
  }

  // Somebody may have renewed the key, so its newest expiry counts. An expiry that has passed would drop the value.
  const getExpiry = (/** @type {Entry | null} */ entry) => (previous === "new" ? null : (entry ?? previous).expires_at);
  const hasExpired = remote === null && hasPassed(getExpiry(remote));

  const ignoreChanges = async () => {
    // "Undo" needs the value that is about to be replaced.
    const newest = isRestless ? await findRestless(key, remote.version) : null;
    if (newest !== null) return retry({ condition: { exists: true }, expiry: getExpiry(newest), remote: newest });

    const condition = remote === null ? { isNew: true } : { version: remote.version };
    return retry({ condition, expiry: hasExpired ? null : getExpiry(remote), remote });
  };
  const message = previous === "new" ? "This key already exists." : hasExpired ? EXPIRED_MESSAGE : describeRemote(remote, previous);
  showError(
    "key-alert",
    `${message} ${isDelete ? "It was not deleted." : "Your change was not made."}`,
    ...differences,
    isRestless ? warnOfRestless(label) : null,
    element(
      "div",
      { class: "row" },
      isDelete ? button("Keep the key", () => (isUnsaved() ? clearNotices() : discard())) : button("Discard my change", discard),
      button(label, ignoreRepeats(() => void ignoreChanges())),
    ),
  );
  hideErrorWhen("key-alert", () => currentKey() !== key); // the user has given a new key another name
}

// --- the form -------------------------------------------------------------------------------------------------------

function currentKey() {
  return current === "new" || current === null ? keyField.value : current.key;
}

function isWritable() {
  return current === null || current === "new" || mayWrite(current.key);
}

function isUnsaved() {
  if (current === null) return false;
  const isHeadEdited = current === "new" ? keyField.value !== suggestedName : mediaTypeField.value !== current.media_type;
  return isHeadEdited || isValueChanged() || ttlField.value.trim() !== "";
}

/** Return a sentence about the edits that are not saved, or "" if there are none. */
export function describeUnsaved() {
  return isUnsaved() ? `Your changes to ${formatKey(currentKey()) || "the new key"} are not saved.` : "";
}

async function confirmDiscard() {
  return !isUnsaved() || confirmAction("Discard changes", describeUnsaved(), { cancelLabel: "Keep editing" });
}

async function upload() {
  /** @type {HTMLInputElement} */
  const input = byId("upload");
  const file = input.files?.[0];
  input.value = ""; // so that the same file can be chosen again
  if (!file) return;

  // Reading and showing a huge file would freeze the page, only for the node to refuse it.
  const limit = currentHealth()?.limits?.max_value_bytes ?? Infinity;
  if (file.size > limit)
    return showError("key-alert", `This file has ${formatBytes(file.size)}, but limits.max_value_bytes allows only ${formatBytes(limit)}.`);

  const sequence = loadSequence;
  const value = new Uint8Array(await file.arrayBuffer());
  if (sequence === loadSequence) await confirmReplace(value, file.type || "application/octet-stream");
}

/**
 * @param {Uint8Array} value
 * @param {string} mediaType
 */
async function confirmReplace(value, mediaType) {
  if (!isValueChanged() || (await confirmDiscard())) replaceValue(value, mediaType);
}

/** @param {string} key */
function curlCommand(key) {
  return `${beginCurlCommand()} '${resolveUrl(buildKeyTarget(key))}'`;
}
