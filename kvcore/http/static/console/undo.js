/**
 * Undoing a deletion, from the bar at the bottom of the page or from the Deletions view.
 *
 * The node keeps the keys of a deleted folder. It does not keep a key that was deleted alone, so the page remembers
 * the entry of such a key and writes it again. The same goes for an entry that a rename, a copy or "Save anyway" has replaced.
 */

import { Problem } from "./api.js";
import { hasPassed } from "./clock.js";
import { confirmAction } from "./confirm.js";
import { button, byId, element } from "./elements.js";
import { FROM_STORE, VALUES_TIMEOUT_MS, readEntry, undoDeletion, undoRename, writeEntry } from "./entries.js";
import { formatCount, formatKey, formatSentence } from "./format.js";
import { clearNotices, runTask, showError, showResult } from "./notices.js";
import { hasContent } from "./ownchanges.js";
import { findRestless } from "./restless.js";
import { showSkipped } from "./skipped.js";
import { showOwnChanges } from "./tree.js";

/** @typedef {import("./entries.js").Entry} Entry */
/** @typedef {import("./entries.js").UndoPage} UndoPage */
/**
 * @typedef {object} Removal what the user has done to a single key
 * @property {Entry} entry what the key had before
 * @property {import("./ownchanges.js").Content} [replacement] what the key has got instead; missing for a deletion
 * @property {string} [movedFrom] the key that a rename has taken the replacement from
 * @property {Obstacle} [obstacle] "Restore anyway" may replace this entry
 */
/** @typedef {Entry & {isRestless: boolean}} Obstacle a later write that has made an undo skip its key */
/** @typedef {UndoPage & {obstacle?: Obstacle, replaced?: Entry}} Outcome `replaced`: the obstacle that has given way */
/** @typedef {string | Removal} Deleted a string is the id of a deletion by prefix */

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
  // After a lost response, the user may delete the same versions again. One "Undo" is enough for both attempts.
  const subject = deleted.map((each) => (typeof each === "string" ? each : each.entry.version + each.entry.key)).join("\n");
  const isOnlyCopy = deleted.some((each) => typeof each !== "string");
  showResult(text, deleted.length > 0 ? { run: () => void undo(deleted), subject, isOnlyCopy } : undefined);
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
  /** The skipped entries, which only this page has. @type {Removal[]} */
  const unrestored = [];
  /** What "Restore anyway" has replaced. @type {Removal[]} */
  const replaced = [];
  let isNeedless = true;

  const restoreAll = async (/** @type {(text: string) => void} */ showProgress) => {
    showProgress("Restoring…");
    for (; rest.length > 0; rest.shift()) {
      for await (const page of typeof rest[0] === "string" ? undoDeletion(rest[0]) : [await writeBack(rest[0])]) {
        if (page === null) continue;
        isNeedless = false;
        restored += page.restored;
        restoredBefore += page.already_restored;
        skipped += page.skipped;
        if (page.skipped > 0 && typeof rest[0] !== "string") unrestored.push({ ...rest[0], obstacle: page.obstacle });
        if (page.replaced) replaced.push({ entry: page.replaced, replacement: rest[0].entry });
        for (const { key, reason, detail, covered_by: laterId } of page.skipped_keys.slice(0, MAX_LISTED_KEYS - lines.length))
          lines.push(`${formatKey(key)}: ${laterId ? "A later deletion covers it." : formatSentence(detail) || REASONS[reason]}`);
        for (const { covered_by: laterId } of page.skipped_keys) if (laterId) overlapping.add(laterId).add(rest[0]);
        showProgress(`Restoring… ${formatCount(restored, "key")} so far.`);
      }
    }
  };
  clearNotices();
  const failure = await runTask("Restoring…", restoreAll).catch((error) => {
    if (!(error instanceof Problem)) throw error;
    if (error.type === "/problems/not-in-history") rest.shift(); // a retry would fail too, and block the others
    return error;
  });

  if (skipped > lines.length && lines.length > 0) lines.push(`${(skipped - lines.length).toLocaleString("en")} more.`);
  const report = [
    skipped > 0 ? `Skipped ${formatCount(skipped, "key")}.` : null,
    lines.length > 0 ? element("ul", {}, ...lines.map((line) => element("li", {}, line))) : null,
    overlapping.size > 0 ? button("Undo the later deletion too", () => void undoNewestFirst([...overlapping])) : null,
  ];
  if (unrestored.length > 0) showSkipped(unrestored, report.splice(0), (removals) => void undo(removals));
  if (replaced.length > 0) offerUndo(`Replaced the current value of ${formatCount(replaced.length, "key")}.`, replaced);

  const hasAlert = Boolean(failure || report[0]);
  const isInList = !byId("view-deletions").hidden;
  const alertId = isInList ? "deletions-alert" : "delete-alert";
  // The other alert is above the tree, which another view or an open key can hide.
  if (hasAlert && !isInList && !byId("browser").checkVisibility()) await showTreeView();
  const doubt = failure?.isUncertain ? ", and perhaps more" : "";
  const advice = rest.length > 0 ? " Press “Undo” to restore the rest." : "";
  const remark = restoredBefore > 0 ? ` An earlier undo had restored ${formatCount(restoredBefore, "key")}.` : "";
  if (isNeedless && !failure) showResult("There is nothing to undo, because the change was not made.");
  else if (restored > 0 || restoredBefore > 0 || rest.length > 0 || skipped === 0) offerUndo(`Restored ${formatCount(restored, "key")}${doubt}.${remark}${advice}`, rest);
  if (failure) showError(alertId, failure, ...report);
  else if (hasAlert) showError(alertId, ...report);
  document.dispatchEvent(new Event("keysrestored"));
  await showOwnChanges();
  if (rest.length > 0) byId("undo").focus();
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
 * Write an entry again, unless it has expired or its key has changed since.
 *
 * @param {Removal} removal
 * @returns {Promise<Outcome | null>} null: the key still has the entry, because the change has never reached the node
 */
async function writeBack({ entry, replacement, movedFrom, obstacle }) {
  const nothing = { restored: 0, already_restored: 0, skipped: 0, skipped_keys: [] };
  const skip = (/** @type {string} */ reason, detail = "") => ({ ...nothing, skipped: 1, skipped_keys: [{ key: entry.key, reason, detail }] });
  if (hasPassed(entry.expires_at)) return skip("expired");

  const readPresent = () => readEntry(entry.key, { headers: FROM_STORE, timeoutMs: VALUES_TIMEOUT_MS });
  const leave = async (/** @type {Entry | null} */ present, detail = "") => {
    if (present?.version === entry.version) return null;
    if (hasContent(present, entry)) return { ...nothing, already_restored: 1, replaced: obstacle };
    if (present === null || movedFrom !== undefined) return skip("changed", detail);

    const isRestless = obstacle !== undefined && (await findRestless(entry.key, obstacle.version)) !== null;
    return { ...skip("changed", detail), obstacle: { ...present, isRestless } };
  };
  const isExpected = (/** @type {Entry} */ present) =>
    obstacle ? present.version === obstacle.version : present.version !== entry.version && hasContent(present, replacement);

  const restless = obstacle?.isRestless ? await findRestless(entry.key, obstacle.version) : null;
  const present = restless ?? (replacement || obstacle ? await readPresent() : null);
  if (present !== null && restless === null && !isExpected(present)) return leave(present, "it has changed again");

  const movesBack = present !== null && movedFrom !== undefined;
  try {
    const condition = present === null ? { isNew: true } : restless ? { exists: true } : { version: present.version };
    const version = await (movesBack ? undoRename(entry, present, movedFrom) : writeEntry(entry, condition));
    // After a lost response, `writeEntry` takes a key that already has the content for a success.
    if (version === entry.version) return null;
  } catch (error) {
    if (!(error instanceof Problem) || ![400, 412, 413, 422].includes(error.status)) throw error;
    if (error.status !== 412) return skip("refused", error.message);
    if (movesBack) throw new Problem({ title: "Cannot undo the rename", detail: `Rename or delete the new key ${formatKey(movedFrom)} first.` });
    return leave(await readPresent());
  }
  return { ...nothing, restored: movesBack ? 2 : 1, replaced: obstacle && present };
}
