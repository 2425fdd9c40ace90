/**
 * The dialog with the versions of a key: who wrote each, what it changed, and a button that restores it.
 */

import { Problem } from "./api.js";
import { mayWrite } from "./caller.js";
import { hasPassed } from "./clock.js";
import { confirmAction, confirmMediaType } from "./confirm.js";
import { download } from "./copy.js";
import { renderDiff, renderLines, splitLines } from "./diff.js";
import { button, byId, element, ignoreRepeats, setChildren, setProperties, setText } from "./elements.js";
import { readEntry, readHistory, readVersion, revertEntry } from "./entries.js";
import { formatBytes, formatDateTime, formatKey, formatTimeSpan, relativeTime, renderKey } from "./format.js";
import { showError, showPageError, showResult } from "./notices.js";
import { describeChange } from "./ownchanges.js";
import { findRestless, warnOfRestless } from "./restless.js";

/** @typedef {import("./entries.js").Version} Version */

const MAX_SHOWN_BYTES = 128 << 10;
const AUTHOR_CHARACTERS = 60;
const DROPPED = "/problems/not-in-history";
const DROPPED_MESSAGE = "That version is no longer kept.";

/** @type {HTMLDialogElement} */
const dialog = byId("history");

let key = "";
/** Newest first. @type {Version[]} */
let versions = [];
let isEnabled = false;
let selected = 0;
/** Numbers the loads, so that a late response does not replace a newer one. */
let loadSequence = 0;
/** When the versions were listed, in the milliseconds of `performance.now`. */
let listedAt = 0;
/** The keys whose restore is running. @type {Set<string>} */
const restoring = new Set();
/** @type {(key: string) => void} */
let onRestore = () => {};

/**
 * Connect the dialog.
 *
 * @param {typeof onRestore} callback called after a version of a key was restored
 */
export function startHistory(callback) {
  onRestore = callback;
  byId("history-close").addEventListener("click", () => dialog.close());
  byId("history-view").addEventListener("change", () => void showVersion(selected));
  byId("restore").addEventListener("click", ignoreRepeats(() => void restore(versions[selected])));
  addEventListener("hashchange", () => dialog.close());
}

/**
 * Open the dialog for a key, which need not exist.
 *
 * @param {string} name
 */
export async function openHistory(name) {
  key = name;
  byId("restore").hidden = !mayWrite(key);
  setChildren(byId("history-key"), ...renderKey(key));
  byId("history-alert").hidden = byId("history-panes").hidden = true;
  setText(byId("history-note"), "Loading…");
  dialog.showModal();
  await listVersions();
}

/** @param {Version} [wanted] the version to select, if it is still there */
async function listVersions(wanted) {
  loadSequence += 1;
  const sequence = loadSequence;
  listedAt = performance.now();
  const result = await readHistory(key).catch((error) => error);
  if (sequence !== loadSequence) return;
  setText(byId("history-note"), "");
  if (result instanceof Error) return showError("history-alert", result, button("Try again", () => void openHistory(key)));
  ({ data: versions, enabled: isEnabled } = result);
  if (!isEnabled)
    setText(byId("history-note"), "This key keeps no versions. To keep them, add its prefix to the setting history.prefixes.");
  else if (versions.length === 0) setText(byId("history-note"), "This key has no versions.");
  byId("history-panes").hidden = versions.length === 0;
  setChildren(byId("versions"), ...versions.map(renderVersion));
  if (versions.length === 0) return;
  const index = Math.max(0, versions.findIndex(({ version }) => version === wanted?.version));
  const input = byId("versions").querySelectorAll("input")[index];
  input.checked = true;
  input.focus();
  await showVersion(index, true);
}

/** @param {Version} version */
function isListed(version) {
  return versions.some((each) => each.version === version.version);
}

/**
 * @param {Version} version
 * @param {number} index
 */
function renderVersion({ time, author, deleted, size }, index) {
  const state = deleted ? "deleted" : index > 0 ? formatBytes(size) : getCurrent() ? "current" : "expired";
  const change = () => {
    byId("history-alert").hidden = true; // its button restores the version that was selected before
    void showVersion(index);
  };
  return element(
    "label",
    {},
    element("input", { type: "radio", name: "version", change }),
    element("strong", {}, ...(author === "" ? [formatDateTime(new Date(time))] : renderKey(author ?? "unknown author", AUTHOR_CHARACTERS))),
    element("span", { class: deleted ? "down" : state === "current" ? "up" : "note" }, state),
    relativeTime(new Date(time)),
  );
}

/** Return the version that the key has now, or undefined if it does not exist. */
function getCurrent() {
  const [newest] = versions;
  return !newest || newest.deleted || hasPassed(newest.expires_at) ? undefined : newest;
}

/**
 * Return which expiry a restore gives the key, or "" if the key has none before and after.
 *
 * @param {Version} version the node gives it the time to live that it was written with
 */
function describeRestoredExpiry({ time, expires_at: expiresAt }) {
  const currentExpiry = getCurrent()?.expires_at;
  const change = currentExpiry ? `, instead of on ${formatDateTime(new Date(currentExpiry))}` : "";
  if (!expiresAt) return change && `If you restore this version, the key never expires${change}.`;

  const ttlS = Math.max(1, Math.round((Date.parse(expiresAt) - Date.parse(time)) / 1000));
  return `If you restore this version, the key expires in ${formatTimeSpan(ttlS)}${change}.`;
}

/**
 * @param {number} index
 * @param {boolean} isListFresh
 */
async function showVersion(index, isListFresh = false) {
  loadSequence += 1;
  const sequence = loadSequence;
  selected = index;
  const version = versions[index];
  const view = byId("history-view").value;
  // If `other` is null, the whole value is shown. That includes the oldest version, which has no predecessor.
  const other = view === "current" ? getCurrent() : view === "previous" ? (versions[index + 1] ?? null) : null;
  const types = new Set([other?.media_type, version.media_type].filter(Boolean));
  setProperties(byId("version-properties"), [
    ["Time", formatDateTime(new Date(version.time))],
    ["Version", element("code", {}, version.version)],
    ...(version.deleted ? [] : [["Media type", [...types].join(" → ")]]),
    ...(version.expires_at ? [["Expires", formatDateTime(new Date(version.expires_at))]] : []),
  ]);
  byId("restore").disabled = version.deleted || version === getCurrent();
  const expiry = byId("restore").disabled || byId("restore").hidden ? "" : describeRestoredExpiry(version);
  Object.assign(byId("restore-expiry"), { textContent: expiry, hidden: expiry === "" });
  byId("diff").ariaBusy = "true";
  const result = await renderValue(version, other).catch((error) => {
    if (!(error instanceof Problem)) throw error;
    return error;
  });
  if (sequence !== loadSequence) return;
  byId("diff").ariaBusy = null;
  setChildren(byId("diff"), ...(result instanceof Problem ? [`Cannot read this version. ${result.title}: ${result.detail}`] : result));

  // Newer versions push the oldest out while the dialog is open.
  if (result.type !== DROPPED || isListFresh) return;
  await listVersions(version);
  if (!isListed(version)) showError("history-alert", DROPPED_MESSAGE);
}

/**
 * @param {Version} version
 * @param {Version | null | undefined} other what to compare it with; undefined: a missing key; null: nothing
 * @returns {Promise<(Element | string)[]>}
 */
async function renderValue(version, other) {
  if (version.deleted && other === null) return ["The key was deleted."];
  const [before, after] = await Promise.all([readLines(other), readLines(version)]);
  if (after === null)
    return [
      element("p", {}, `This value is too large to show, or is not text. It has ${formatBytes(version.size)}.`),
      button("Download", () => void downloadVersion(key, version)),
    ];
  if (other === null) return renderLines(after);
  if (before === null) return ["The other value is too large to compare, or is not text.", ...renderLines(after)];
  const rows = renderDiff(before, after);
  return rows.length > 0 ? rows : [version.deleted ? "The key was deleted." : "No line differs."];
}

/**
 * @param {string} name
 * @param {Version} version
 */
async function downloadVersion(name, { version }) {
  try {
    download(new Blob([await readVersion(name, version)]), name);
  } catch (error) {
    showError("history-alert", error);
  }
}

/**
 * Return the lines of a version, or null if it cannot be shown.
 *
 * @param {Version | null | undefined} version
 */
async function readLines(version) {
  if (!version || version.deleted) return [];
  if (version.size > MAX_SHOWN_BYTES) return null;
  return splitLines(await readVersion(key, version.version), version.media_type ?? "");
}

/**
 * Restore a version, unless the key has changed since its versions were listed.
 *
 * @param {Version} version
 * @param {{isRestless: boolean}} [conflict] that the last attempt has met
 */
async function restore(version, conflict) {
  const [name, current, since] = [key, getCurrent(), listedAt];
  if (restoring.has(name)) return showError("history-alert", "A restore of this key is still running. Wait for its result.");
  if (!isEnabled && current && !(await confirmAction("Restore", "The current value will be lost."))) return;
  if (!(await confirmMediaType(current?.media_type, version.media_type))) return;

  // The user can close the dialog during the request, and open it for another key.
  const isShown = () => dialog.open && key === name;
  restoring.add(name);
  byId("history-alert").hidden = true;
  try {
    const restless = current && conflict?.isRestless ? await findRestless(name, current.version) : null;
    await revertEntry(name, version, !current ? { isNew: true } : restless ? { exists: true } : { version: current.version });
    if (isShown()) dialog.close();
    showResult(`Restored ${formatKey(name)} as it was on ${formatDateTime(new Date(version.time))}.`);
    onRestore(name);
  } catch (error) {
    const isConflict = error instanceof Problem && error.status === 412;
    const isDropped = error.type === DROPPED;
    const isRestless = Boolean(isConflict && conflict && current && (await findRestless(name, current.version)));
    const reason = isConflict ? await describeConflict(name, since) : isDropped ? DROPPED_MESSAGE : null;
    const message = reason ? `${reason} Nothing was restored.` : error;
    if (reason && isShown()) await listVersions(version);

    const retry = button("Restore anyway", () => void restore(version, { isRestless }));
    const offer = isListed(version) ? [isRestless && warnOfRestless("Restore anyway"), retry] : [DROPPED_MESSAGE];
    if (isShown()) showError("history-alert", message, ...(isConflict ? offer : []));
    else showPageError(`Restoring ${formatKey(name)}`, message);
  }
  restoring.delete(name);
}

/**
 * @param {string} name
 * @param {number} since when the versions were listed
 */
function describeConflict(name, since) {
  return readEntry(name).then((entry) => describeChange(name, entry, since), () => "This key has changed.");
}
