/**
 * The Deletions view: recent deletions by prefix, which can still be undone.
 */

import { buildKeysUrl } from "./address.js";
import { requestJson } from "./api.js";
import { mayWritePrefix } from "./caller.js";
import { confirmAction } from "./confirm.js";
import { button, byId, element, setEmptyState, setText, syncChildren } from "./elements.js";
import { formatCount, formatKey, relativeTime, renderKey } from "./format.js";
import { clearNotices, hideErrorWhen, hideObsoleteErrors, showError } from "./notices.js";
import { startPolling } from "./polling.js";
import { undo } from "./undo.js";

/**
 * @typedef {object} Deletion a deletion as `GET /deletions` lists it
 * @property {string} id
 * @property {string} prefix
 * @property {string} author
 * @property {string} time RFC 3339
 * @property {string} expires_at when it can no longer be undone
 * @property {number} keys
 * @property {number} restored
 * @property {boolean} complete
 */

const PAGE_SIZE = 50;
const AUTHOR_CHARACTERS = 60;
const INTERVAL_MS = 2000;
/** The author of a deletion whose record cannot be read. Its prefix and its number of keys are unknown. */
const DAMAGED_RECORD = "(damaged record)";

/** How many deletions the user has asked for. */
let limit = PAGE_SIZE;
/** Numbers the loads, so that a late response does not replace a newer one. */
let loadSequence = 0;
/** The rows, by the JSON of their deletions. A row that has not changed stays, with its focus. @type {Map<string, Element>} */
let rows = new Map();
/** The alert says that the list cannot be read. */
let hasFailed = false;
/** A list of many pages is read less often, so that polling costs about one request in each interval. */
let pollsToSkip = 0;

/** Connect the buttons, and keep the list current while it is shown. */
export function startDeletions() {
  byId("reload-deletions").addEventListener("click", () => {
    clearNotices();
    void listDeletions();
  });
  byId("more-deletions").addEventListener("click", () => {
    limit += PAGE_SIZE;
    void listDeletions();
  });
  document.addEventListener("keysrestored", () => {
    if (!byId("view-deletions").hidden) void listDeletions();
  });
  startPolling(async () => {
    if (pollsToSkip > 0) pollsToSkip -= 1;
    else if (!byId("view-deletions").hidden) await load(true);
    return !hasFailed;
  }, INTERVAL_MS);
}

/** List the deletions that the token may see. */
export async function listDeletions() {
  if (byId("deletions").hidden) setText(byId("deletions-note"), "Loading…");
  await load(false);
}

/** @param {boolean} isBackground the user has not asked for this listing */
async function load(isBackground) {
  if (!isBackground) loadSequence += 1;
  const sequence = loadSequence;
  const result = await readDeletions(isBackground).catch((error) => error);
  if (sequence !== loadSequence) return;

  // The alert also has the report of an undo, which a listing must neither replace nor remove.
  const isFailure = result instanceof Error;
  if (isFailure && byId("deletions-alert").hidden) {
    showError("deletions-alert", result);
    hideErrorWhen("deletions-alert", () => !hasFailed);
  }
  hasFailed = isFailure;
  hideObsoleteErrors();
  if (isFailure && isBackground) return;

  const { deletions = [], hasMore = false, isEnabled } = result;
  showRows(deletions);
  byId("deletions").hidden = deletions.length === 0;
  byId("more-deletions").hidden = !hasMore;

  const note = byId("deletions-note");
  const [title, hint] = isEnabled
    ? ["There are no recent deletions.", "When you delete a folder, it appears here."]
    : ["Undo is off.", "This node keeps no new deletions, because the setting history.undo_s is 0."];
  if (isFailure || (isEnabled && deletions.length > 0)) setText(note, "");
  else if (!note.textContent.startsWith(title)) setEmptyState(note, title, hint); // a screen reader would repeat it
}

/** @param {Deletion[]} deletions */
function showRows(deletions) {
  const entries = deletions.map((deletion) => {
    const json = JSON.stringify(deletion);
    return [json, rows.get(json) ?? createRow(deletion)];
  });
  rows = new Map(entries);
  syncChildren(byId("deletions").tBodies[0], [...rows.values()]);
}

/** @param {boolean} isBackground */
async function readDeletions(isBackground) {
  /** @type {Deletion[]} */
  const deletions = [];
  const query = new URLSearchParams({ limit: String(PAGE_SIZE) });
  // A page can be empty although more follow, because it leaves out the prefixes that the token may not read.
  for (let pageIndex = 0; ; pageIndex += 1) {
    pollsToSkip = Math.max(pollsToSkip, pageIndex);
    const { data, cursor, enabled } = await requestJson(`/deletions?${query}`, { scope: "read", isBackground });
    deletions.push(...data);
    if (cursor === null || deletions.length >= limit) return { deletions, hasMore: cursor !== null, isEnabled: enabled };
    query.set("cursor", cursor);
  }
}

/** @param {Deletion} deletion */
function createRow(deletion) {
  const { id, prefix, author, time, expires_at: expiresAt, keys, restored, complete } = deletion;
  const isDamaged = author === DAMAGED_RECORD;
  const remarks = [
    restored > 0 && restored < keys && `${restored.toLocaleString("en")} restored`,
    !complete && !isDamaged && "interrupted, or still running",
  ].filter(Boolean);
  const label = prefix ? renderKey(prefix) : [element("em", {}, isDamaged ? "unknown" : "all keys")];
  const count = isDamaged ? "unknown" : formatCount(keys, "key");
  const isRestored = keys > 0 && restored >= keys;
  const canUndo = restored < keys && mayWritePrefix(prefix);
  return element(
    "tr",
    { "data-id": id, "data-focus": `#deletions [data-id="${id}"] button, #deletions [data-id="${id}"] a` },
    element("th", { scope: "row", class: "key" }, element("a", { href: buildKeysUrl(prefix) }, ...label)),
    element("td", {}, count, element("span", { class: "note" }, remarks.map((text) => `, ${text}`).join(""))),
    element("td", { class: "author", "data-label": "by" }, ...renderKey(author, AUTHOR_CHARACTERS)),
    element("td", {}, relativeTime(new Date(time))),
    element("td", { "data-label": "Undo expires" }, relativeTime(new Date(expiresAt), { pastText: "expired" })),
    element(
      "td",
      { class: "actions" },
      isRestored ? element("span", { class: "up" }, "Restored") : null,
      canUndo ? button("Undo", () => void confirmUndo(deletion), { class: "small" }) : null,
    ),
  );
}

/** @param {Deletion} deletion */
async function confirmUndo({ id, prefix, keys, restored }) {
  const question = `Restore ${formatCount(keys - restored, "key")}${prefix ? ` under ${formatKey(prefix)}` : ""}?`;
  const text = `${question} Keys that were written or deleted since stay as they are.`;
  if (await confirmAction("Restore", text, { isDangerous: false })) await undo([id]);
}
