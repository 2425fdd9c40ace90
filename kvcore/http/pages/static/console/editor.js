/**
 * The editor of one key. It writes and deletes only the version that it shows.
 */

import { keysAddress } from "./address.js";
import { Problem } from "./api.js";
import { copy } from "./copy.js";
import { button, byId, element, fill, fillFacts, setText } from "./elements.js";
import { deleteEntry, pathOf, readEntry, writeEntry } from "./entries.js";
import { bytes, dateAndTime, plainKey, relativeTime, shownKey, timeOf } from "./format.js";
import { currentHealth } from "./health.js";
import { clearNotices, showError, showResult } from "./notices.js";
import { isConfirmed } from "./question.js";
import { currentToken } from "./token.js";
import { decode, hexDump } from "./value.js";
import { editedValue, isValueChanged, replaceValue, showValue, startValue, valueSaved } from "./valuefield.js";

/** @typedef {import("./entries.js").Condition} Condition */
/** @typedef {import("./entries.js").Entry} Entry */
/** @typedef {import("./entries.js").Line} Line */

const PREVIEW_CHARACTERS = 400;
const BUSY_MS = 50;
const FROM_STORE = { "Cache-Control": "no-cache" };
/** @type {Record<string, number>} */
const UNIT_MS = { s: 1000, m: 60_000, h: 3_600_000, d: 86_400_000 };

/** @type {HTMLFormElement} */
const form = byId("key-form");
/** @type {HTMLInputElement} */
const keyField = byId("key");
/** @type {HTMLInputElement} */
const mediaTypeField = byId("media-type");
/** @type {HTMLInputElement} */
const ttlField = byId("ttl");

/** The key in the editor, "new" for one that does not exist yet, or null. @type {Line | "new" | null} */
let shown = null;
/** Counts the keys that were asked for, so that a late response does not replace a newer one. */
let turn = 0;
let isBusy = false;
/** The key that was opened, even if it does not exist. @type {string | null} */
let opened = null;
/** What somebody else has made of the key while it is being edited; null: deleted. @type {Entry | null} */
let newer = null;
/**
 * Called after a key was written, or deleted (null). `isShown`: it is still in the editor.
 *
 * @type {(key: string, line: Line | null, isShown: boolean) => void}
 */
let onChange = () => {};

/**
 * Connect the form.
 *
 * @param {typeof onChange} changed
 */
export function startEditor(changed) {
  onChange = changed;
  startValue();
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    void save();
  });
  byId("delete").addEventListener("click", () => void remove());
  byId("show-newer").addEventListener("click", () => {
    showTheirs(currentKey(), newer);
    byId("main").focus({ preventScroll: true }); // the button is gone
  });
  byId("copy-key").addEventListener("click", () => void copy(currentKey(), "the key"));
  byId("copy-value").addEventListener(
    "click",
    () => void copy(new TextDecoder().decode(editedValue().value), "the value"),
  );
  byId("copy-curl").addEventListener(
    "click",
    () => void copy(curlCommand(currentKey()), "a curl command that reads the key"),
  );
  byId("download").addEventListener("click", download);
  byId("upload").addEventListener("change", () => void upload());
  addEventListener("beforeunload", (event) => {
    if (isUnsaved()) event.preventDefault();
  });
  addEventListener("keydown", (event) => {
    if (event.key.toLowerCase() !== "s" || !(event.ctrlKey || event.metaKey) || byId("view-keys").hidden || form.hidden)
      return;
    event.preventDefault();
    form.requestSubmit();
  });
}

/**
 * Read a key and show it. Return false if the user keeps editing another one.
 *
 * @param {string} key
 */
export async function openKey(key) {
  if (shown !== null && shown !== "new" && shown.key === key && isUnsaved()) return true;
  turn += 1;
  const asked = turn;
  clearNotices();
  const found = await readEntry(key).catch((error) => error);
  if (asked !== turn) return true;
  if (!(await mayReplace())) return false;
  show(found instanceof Error ? null : found);
  opened = key;
  if (found instanceof Error)
    showError(
      "key-alert",
      found,
      button("Try again", () => void openKey(key)),
    );
  else if (found === null) showMissing(key);
  return true;
}

/** @param {string} key */
function showMissing(key, what = "does not exist") {
  const create = element("a", { href: keysAddress("", { new: key }) }, "Create it");
  showError("key-alert", `The key ${plainKey(key)} ${what}.`, create);
}

/**
 * Start a new key. Return false if the user keeps editing another one.
 *
 * @param {string} name the beginning of its name
 */
export async function startNewKey(name) {
  if (shown === "new" && isUnsaved()) return true;
  turn += 1;
  if (!(await mayReplace())) return false;
  show("new");
  keyField.value = name;
  keyField.focus();
  return true;
}

/** Show no key. Return false if the user keeps editing one. */
export async function closeEditor() {
  turn += 1;
  if (!(await mayReplace())) return false;
  show(null);
  return true;
}

/** @param {Entry | "new" | null} entry */
function show(entry, isUpdate = false) {
  opened = null;
  shown = entry;
  ttlField.value = "";
  if (entry === "new") showValue(new Uint8Array(), "application/json");
  else showValue(entry?.value ?? new Uint8Array(), entry?.media_type ?? "", isUpdate);
  showFacts();
}

function showFacts() {
  showNotice("");
  form.hidden = shown === null;
  byId("no-key").hidden = shown !== null;
  const line = shown === "new" ? null : shown;
  byId("new-key").hidden = keyField.disabled = line !== null;
  byId("old-key").hidden = byId("delete").hidden = byId("copy-curl").hidden = line === null;
  ttlField.placeholder = line?.expires_at ? "unchanged" : "never";
  if (line === null) return;
  fill(byId("key-name"), ...shownKey(line.key));
  const hadFocus = byId("facts").contains(document.activeElement);
  fillFacts(byId("facts"), [
    ["Modified", ...moment(timeOf(line.version))],
    ["Expires", ...(line.expires_at === null ? ["never"] : moment(new Date(line.expires_at)))],
    ["Size", bytes(line.size)],
    [
      "Version",
      element("code", {}, line.version),
      " ",
      button("Copy version", () => void copy(line.version, "the version"), { class: "small" }),
    ],
  ]);
  if (hadFocus) byId("facts").querySelector("button").focus({ preventScroll: true });
}

/** @param {Date} at */
function moment(at) {
  return [relativeTime(at), element("span", { class: "note" }, ` ${dateAndTime(at)}`)];
}

// --- changes by others -----------------------------------------------------------------------------------------------

/**
 * Show what has become of the open key. If it has unsaved edits, only say that it has changed.
 *
 * @param {string} key
 * @param {import("./watcher.js").Change[] | null} changes null: not known
 * @returns {Promise<void>}
 * @throws {Problem}
 */
export async function refreshKey(key, changes) {
  const change = changes?.findLast((change) => change.key === key);
  if (changes !== null && !change) return;
  // The feed can report our own write before its response does. And a question is about the version that is shown.
  while (isBusy || byId("question").open) await new Promise((resolve) => setTimeout(resolve, BUSY_MS));
  const before = shown;
  if (before === "new" || (before?.key ?? opened) !== key) return;
  const version = before?.version ?? "";
  if (change && (change.version < version || (change.version === version && !change.deleted))) return;
  const theirs = change?.deleted ? null : await readNewest(key, version, change?.version);
  if (isBusy || byId("question").open || shown !== before || (before?.key ?? opened) !== key)
    return refreshKey(key, changes);
  if ((theirs?.version ?? "") === version) return;
  if (!isUnsaved()) return showTheirs(key, theirs);
  newer = theirs;
  showNotice(`Somebody else ${theirs ? "changed" : "deleted"} this key. Your edits are not saved.`);
}

/**
 * Read a key, although the cache can be behind the store, and the store behind the queue.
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
 * @param {Entry | null} theirs
 */
function showTheirs(key, theirs) {
  if (shown === null) byId("key-alert").hidden = true;
  show(theirs, shown !== null);
  opened = key;
  if (theirs === null) showMissing(key, "no longer exists");
}

/** @param {string} text */
function showNotice(text) {
  setText(byId("newer-text"), text);
  byId("show-newer").hidden = text === "";
}

// --- saving and deleting --------------------------------------------------------------------------------------------

/** @param {Condition} [condition] */
async function save(condition = shown === "new" ? { isNew: true } : { version: /** @type {Line} */ (shown).version }) {
  if (isBusy) return;
  clearNotices();
  const before = shown;
  const edited = editedValue();
  const entry = {
    key: currentKey(),
    value: edited.value,
    media_type: mediaTypeField.value.trim() || "application/octet-stream",
    expires_at: chosenExpiry(),
  };
  isBusy = true;
  try {
    const { value, ...rest } = entry;
    const line = { ...rest, version: await writeEntry(entry, condition), size: value.length };
    if (shown === before) {
      shown = line;
      ttlField.value = "";
      valueSaved(edited);
      showFacts();
    }
    showResult(`Saved ${plainKey(line.key)}.`);
    onChange(line.key, line, shown === line);
  } catch (error) {
    await showFailure(error, before, entry.key, "Save anyway", save);
  }
  isBusy = false;
}

async function remove() {
  const { key, version } = /** @type {Line} */ (shown);
  if (await isConfirmed("Delete", `Delete the key ${plainKey(key)}?`)) await removeIf({ version });
}

/** @param {Condition} condition */
async function removeIf(condition) {
  if (isBusy) return;
  clearNotices();
  const before = shown;
  const key = currentKey();
  isBusy = true;
  try {
    await deleteEntry(key, condition.isNew ? {} : condition);
    if (shown === before) show(null);
    showResult(`Deleted ${plainKey(key)}.`);
    onChange(key, null, shown === null);
  } catch (error) {
    await showFailure(error, before, key, "Delete anyway", removeIf);
  }
  isBusy = false;
}

/**
 * Show why a key was not written or deleted. If somebody else has changed it, show what it is now.
 *
 * @param {unknown} error
 * @param {Line | "new" | null} before what the editor showed
 * @param {string} key
 * @param {string} label of the button that ignores what others have changed
 * @param {(condition: Condition) => Promise<void>} retry
 */
async function showFailure(error, before, key, label, retry) {
  const isConflict = error instanceof Problem && error.type === "/problems/condition-failed";
  const theirs = isConflict ? await readEntry(key).catch((fault) => fault) : error;
  if (shown !== before) {
    showError("key-alert", `The key ${plainKey(key)} was not changed: ${/** @type {Error} */ (error).message}`);
    return;
  }
  if (theirs instanceof Error) {
    const hasQueue =
      theirs instanceof Problem && theirs.status === 503 && currentHealth()?.components.queue?.status === "up";
    const offer = hasQueue
      ? [
          "The queue can still take the change, without a check whether somebody else has changed the key.",
          button(label, () => void retry({})),
        ]
      : [];
    showError("key-alert", theirs, ...offer);
    return;
  }
  const what = theirs === null ? "Somebody else deleted this key." : "Somebody else changed this key.";
  const discard = () => {
    clearNotices();
    show(theirs);
    onChange(key, theirs, true);
    refreshKey(key, null).catch((fault) => showError("key-alert", fault)); // it may have changed again
  };
  const condition = theirs === null ? { isNew: true } : { version: theirs.version };
  showError(
    "key-alert",
    `${shown === "new" ? "This key already exists." : what} Your change was not made.`,
    theirs && element("pre", { class: "wrap" }, preview(theirs)),
    element(
      "div",
      { class: "row" },
      button("Discard my change", discard),
      button(label, () => void retry(condition)),
    ),
  );
}

/** @param {Entry} entry */
function preview({ value, media_type: mediaType }) {
  const text = decode(value, mediaType)?.text ?? hexDump(value.subarray(0, 64));
  return text.length > PREVIEW_CHARACTERS ? `${text.slice(0, PREVIEW_CHARACTERS)}…` : text;
}

// --- the form -------------------------------------------------------------------------------------------------------

function currentKey() {
  return shown === "new" || shown === null ? keyField.value : shown.key;
}

/** Return when the value will expire: as before, unless the user has entered a time to live. */
function chosenExpiry() {
  const ttl = ttlField.value.trim();
  if (ttl === "") return shown === "new" ? null : /** @type {Line} */ (shown).expires_at;
  return ttl === "never"
    ? null
    : new Date(Date.now() + parseInt(ttl) * (UNIT_MS[ttl.slice(-1)] ?? UNIT_MS.s)).toISOString();
}

function isUnsaved() {
  const isNewType = shown !== null && shown !== "new" && mediaTypeField.value !== shown.media_type;
  return shown !== null && (isValueChanged() || ttlField.value !== "" || isNewType);
}

async function mayReplace() {
  return (
    !isUnsaved() ||
    isConfirmed(
      "Discard changes",
      `Your changes to ${plainKey(currentKey()) || "the new key"} are not saved.`,
      "Keep editing",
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

function download() {
  const link = element("a", {
    href: URL.createObjectURL(new Blob([/** @type {BlobPart} */ (editedValue().value)])),
    download: currentKey()
      .replace(/[^\p{L}\p{N}._-]+/gu, "_")
      .slice(-100),
  });
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}

/** @param {string} key */
function curlCommand(key) {
  return `curl ${currentToken() ? '-H "Authorization: Bearer $KVCORE_TOKEN" ' : ""}'${location.origin}${pathOf(key)}'`;
}
