/**
 * The Deletions view: recent deletions by prefix, which can still be undone.
 */

import { buildKeysUrl } from "./address.js";
import { requestJson } from "./api.js";
import { mayWritePrefix } from "./caller.js";
import { confirmAction } from "./confirm.js";
import { button, byId, element, setChildren, setEmptyState, setText } from "./elements.js";
import { formatCount, formatKey, relativeTime, renderKey } from "./format.js";
import { clearNotices, showError } from "./notices.js";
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

/** How many deletions the user has asked for. */
let limit = PAGE_SIZE;
/** Numbers the loads, so that a late response does not replace a newer one. */
let loadSequence = 0;

/** Connect the buttons. */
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
}

/** List the deletions that the token may see. */
export async function listDeletions() {
  loadSequence += 1;
  const sequence = loadSequence;
  if (byId("deletions").hidden) setText(byId("deletions-note"), "Loading…");
  const result = await readDeletions().catch((error) => error);
  if (sequence !== loadSequence) return;
  const { deletions = [], hasMore = false, isEnabled } = result;
  setChildren(byId("deletions").tBodies[0], ...deletions.map(createRow));
  byId("deletions").hidden = deletions.length === 0;
  byId("more-deletions").hidden = !hasMore;

  const note = byId("deletions-note");
  setText(note, "");
  if (result instanceof Error) showError("deletions-alert", result);
  else if (!isEnabled)
    setEmptyState(note, "Undo is off.", "This node keeps no new deletions, because the setting history.undo_s is 0.");
  else if (deletions.length === 0)
    setEmptyState(note, "There are no recent deletions.", "When you delete a folder, it appears here.");
}

async function readDeletions() {
  /** @type {Deletion[]} */
  const deletions = [];
  const query = new URLSearchParams({ limit: String(PAGE_SIZE) });
  // A page can be empty although more follow, because it leaves out the prefixes that the token may not read.
  for (;;) {
    const { data, cursor, enabled } = await requestJson(`/deletions?${query}`, { scope: "read" });
    deletions.push(...data);
    if (cursor === null || deletions.length >= limit) return { deletions, hasMore: cursor !== null, isEnabled: enabled };
    query.set("cursor", cursor);
  }
}

/** @param {Deletion} deletion */
function createRow(deletion) {
  const { prefix, author, time, expires_at: expiresAt, keys, restored, complete } = deletion;
  const remarks = [
    restored > 0 && restored < keys && `${restored.toLocaleString("en")} restored`,
    !complete && "interrupted, or still running",
  ].filter(Boolean);
  const label = prefix ? renderKey(prefix) : [element("em", {}, "all keys")];
  const isRestored = keys > 0 && restored >= keys;
  const canUndo = restored < keys && mayWritePrefix(prefix);
  return element(
    "tr",
    {},
    element("th", { scope: "row", class: "key" }, element("a", { href: buildKeysUrl(prefix) }, ...label)),
    element("td", {}, formatCount(keys, "key"), element("span", { class: "note" }, remarks.map((text) => `, ${text}`).join(""))),
    element("td", { class: "author", "data-label": "by" }, ...renderKey(author, AUTHOR_CHARACTERS)),
    element("td", {}, relativeTime(new Date(time))),
    element("td", { class: "wide" }, relativeTime(new Date(expiresAt), { pastText: "expired" })),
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
