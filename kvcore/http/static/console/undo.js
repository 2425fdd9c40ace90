/**
 * Undoing a deletion, from the bar at the bottom of the page or from the Deletions view.
 *
 * The node keeps the keys of a deleted folder. It does not keep a key that was deleted alone, so the page remembers
 * the entry of such a key and writes it again.
 */

import { Problem } from "./api.js";
import { hasPassed } from "./clock.js";
import { confirmAction } from "./confirm.js";
import { button, byId, element } from "./elements.js";
import { undoDeletion, writeEntry } from "./entries.js";
import { formatCount, formatKey, formatSentence } from "./format.js";
import { clearNotices, showError, showResult } from "./notices.js";
import { focusTree, reloadTree, resetTree } from "./tree.js";

/** @typedef {import("./entries.js").Entry} Entry */
/** @typedef {import("./entries.js").UndoPage} UndoPage */
/** @typedef {string | Entry} Deleted the id of a deletion by prefix, or the entry of a single key */

const MAX_LISTED_KEYS = 10;
/** @type {Record<string, string>} */
const REASONS = { changed: "It was written after the deletion.", expired: "It has expired." };

/**
 * Show the result of a deletion, with "Undo" if something can be restored.
 *
 * @param {string} text
 * @param {Deleted[]} deleted
 */
export function offerUndo(text, deleted) {
  showResult(text, deleted.length > 0 ? () => void undo(deleted) : null);
}

/**
 * Restore deleted keys, and report those that were skipped.
 *
 * @param {Deleted[]} deleted
 */
export async function undo(deleted) {
  const rest = [...deleted];
  const lines = [];
  let [restored, restoredBefore, skipped] = [0, 0, 0];
  /** The deletions with covered keys, and the later deletions that cover them. @type {Set<string>} */
  const overlapping = new Set();
  let failure = null;
  clearNotices();
  showResult("Restoring…");
  try {
    for (; rest.length > 0; rest.shift()) {
      for await (const page of typeof rest[0] === "string" ? undoDeletion(rest[0]) : [await writeBack(rest[0])]) {
        restored += page.restored;
        restoredBefore += page.already_restored;
        skipped += page.skipped;
        for (const { key, reason, detail, covered_by: laterId } of page.skipped_keys.slice(0, MAX_LISTED_KEYS - lines.length))
          lines.push(`${formatKey(key)}: ${laterId ? "A later deletion covers it." : formatSentence(detail) || REASONS[reason]}`);
        for (const { covered_by: laterId } of page.skipped_keys) if (laterId) overlapping.add(laterId).add(rest[0]);
        showResult(`Restoring… ${formatCount(restored, "key")} so far.`);
      }
    }
  } catch (error) {
    if (!(error instanceof Problem)) throw error;
    failure = error;
    if (error.type === "/problems/not-in-history") rest.shift(); // a retry would fail too, and block the others
  }
  if (skipped > lines.length && lines.length > 0) lines.push(`${(skipped - lines.length).toLocaleString("en")} more.`);
  const report = [
    skipped > 0 ? `Skipped ${formatCount(skipped, "key")}.` : null,
    lines.length > 0 ? element("ul", {}, ...lines.map((line) => element("li", {}, line))) : null,
    overlapping.size > 0 ? button("Undo the later deletion too", () => void undoNewestFirst([...overlapping])) : null,
  ];
  const isInList = !byId("view-deletions").hidden;
  const alertId = isInList ? "deletions-alert" : "delete-alert";
  // The other alert is above the tree, which another view or an open key can hide.
  if ((failure || skipped > 0) && !isInList && !byId("browser").checkVisibility()) await showTreeView();
  const advice = rest.length > 0 ? " Press “Undo” to restore the rest." : "";
  const remark = restoredBefore > 0 ? ` An earlier undo had restored ${formatCount(restoredBefore, "key")}.` : "";
  offerUndo(`Restored ${formatCount(restored, "key")}.${remark}${advice}`, rest);
  if (failure) showError(alertId, failure, ...report);
  else if (skipped > 0) showError(alertId, ...report);
  document.dispatchEvent(new Event("keysrestored"));
  if (byId("view-keys").hidden) resetTree();
  else await reloadTree();
  if (rest.length > 0) byId("undo").focus();
  else if (isInList) byId("reload-deletions").focus();
  else if (document.activeElement === document.body || !document.activeElement?.checkVisibility()) focusTree();
}

/** @param {string[]} ids of deletions by prefix, which sort by time */
async function undoNewestFirst(ids) {
  const text = "This also restores all keys of the later deletion, which somebody else may have wanted to delete.";
  if (await confirmAction("Restore", text)) await undo(ids.sort().reverse());
}

/** Go to the tree. Resolves after the view has changed, because that change removes all messages. */
function showTreeView() {
  const { hash } = byId("back");
  if (location.hash === hash) return Promise.resolve();
  location.hash = hash;
  return new Promise((resolve) => addEventListener("hashchange", () => setTimeout(resolve), { once: true }));
}

/**
 * Write an entry, unless it has expired or its key exists again.
 *
 * @param {Entry} entry
 * @returns {Promise<UndoPage>}
 */
async function writeBack(entry) {
  const skip = (/** @type {string} */ reason, detail = "") => ({
    restored: 0,
    already_restored: 0,
    skipped: 1,
    skipped_keys: [{ key: entry.key, reason, detail }],
  });
  if (hasPassed(entry.expires_at)) return skip("expired");
  try {
    await writeEntry(entry, { isNew: true });
  } catch (error) {
    if (!(error instanceof Problem) || ![400, 412, 413, 422].includes(error.status)) throw error;
    return error.status === 412 ? skip("changed") : skip("refused", error.message);
  }
  return { restored: 1, already_restored: 0, skipped: 0, skipped_keys: [] };
}
