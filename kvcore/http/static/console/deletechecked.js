/**
 * Deleting the keys and folders that are checked in the tree.
 */

import { Problem } from "./api.js";
import { confirmAction } from "./confirm.js";
import { closeIfDeleted } from "./editor.js";
import { button, byId, element } from "./elements.js";
import { deleteEntry, deletePrefix, keepsDeletions } from "./entries.js";
import { countKeys, findKey } from "./folders.js";
import { formatCount, formatKey } from "./format.js";
import { clearNotices, formatProblem, hideErrorWhen, showError, showResult } from "./notices.js";
import { findPartlyChecked, focusTree, getChecked, removeFolder, updateTree } from "./tree.js";
import { offerUndo } from "./undo.js";

/** @typedef {import("./tree.js").Checked} Checked */
/** @typedef {import("./undo.js").Deleted} Deleted */

const MAX_LISTED_FAILURES = 10;
const COUNT_MS = 3000;
/** These statuses concern only one key or folder. Any other error ends the deletion, because the rest would fail too. */
const LOCAL_STATUSES = [400, 403, 409, 412, 422];
/** @type {Record<string, string>} */
const REASONS = {
  "/problems/condition-failed": "Somebody else changed this key.",
  "/problems/history-full": "The node has no room to keep these keys for an undo.",
};

/** @typedef {(count: number, part?: Deleted | null) => void} AddDeleted counts keys; `part` can restore them */

let isBusy = false;

/** Ask for a confirmation, delete, and show the result. What is not deleted stays checked. */
export async function deleteChecked(canUndo = true) {
  const targets = getChecked();
  if (isBusy || targets.length === 0) return;
  if (findPartlyChecked() !== null) return refusePartOfFolder();

  isBusy = true;
  try {
    const hasFolders = targets.some(({ version }) => version === null);
    const [{ names, total }, isKept] = await Promise.all([
      describe(targets),
      canUndo && (!hasFolders || keepsDeletions()),
    ]);
    const question = [formatQuestion(targets), total, isKept ? "" : "You cannot undo this."].join(" ").trim();
    if (!(await confirmAction("Delete", question, { names }))) return;
    clearNotices();
    await deleteAll(targets, canUndo);
  } finally {
    isBusy = false;
  }
}

/** The node deletes a prefix only as a whole, and the page can delete only the keys that it has listed. */
function refusePartOfFolder() {
  const folder = formatKey(findPartlyChecked());
  showError(
    "delete-alert",
    `Nothing was deleted. You have selected a part of ${folder}, and some of its keys are not shown.`,
    "Press “Show more” until all are shown, or select the whole folder.",
  );
  hideErrorWhen("delete-alert", () => findPartlyChecked() === null);
}

/**
 * Return the text for each key and folder, and a sentence with the number of all keys if there are folders.
 *
 * @param {Checked[]} targets
 */
async function describe(targets) {
  const deadline = performance.now() + COUNT_MS;
  const names = [];
  let [sum, isExact] = [0, true];
  byId("delete-checked").textContent = "Counting…";
  for (const { name, version } of targets) {
    const { count, isComplete, firstKeys } =
      version === null ? await countKeys(name, deadline) : { count: 1, isComplete: true, firstKeys: [] };
    const lines = [
      `${formatKey(name)} (${isComplete || count > 0 ? formatKeyCount(count, isComplete) : "not counted"})`,
      ...firstKeys.map(formatKey),
      ...(count > firstKeys.length ? ["…"] : []),
    ];
    names.push(version === null ? lines.join("\n  ") : formatKey(name));
    sum += count;
    isExact &&= isComplete;
  }
  byId("delete-checked").textContent = "Delete selected";
  const hasTotal = targets.some(({ version }) => version === null) && (isExact || sum > 0);
  return { names, total: hasTotal ? `That is ${formatKeyCount(sum, isExact)}.` : "" };
}

/**
 * @param {number} count
 * @param {boolean} isExact
 */
function formatKeyCount(count, isExact) {
  return `${isExact ? "" : "at least "}${formatCount(count, "key")}`;
}

/** @param {Checked[]} targets */
function formatQuestion(targets) {
  const folders = targets.filter(({ version }) => version === null).length;
  const parts = [
    folders > 0 && `${formatCount(folders, "folder")} with all keys in ${folders === 1 ? "it" : "them"}`,
    folders < targets.length && formatCount(targets.length - folders, "key"),
  ];
  return `Delete ${parts.filter(Boolean).join(", and ")}?`;
}

/**
 * @param {Checked[]} targets
 * @param {boolean} canUndo
 */
async function deleteAll(targets, canUndo) {
  /** @type {string[]} */
  const failures = [];
  /** @type {Set<Deleted>} */
  const kept = new Set();
  let [deleted, unkept, tried, isFull] = [0, 0, 0, false];
  /** @type {AddDeleted} */
  const addDeleted = (count, part = null) => {
    deleted += count;
    if (part === null) unkept += count;
    else kept.add(part);
    showResult(`Deleting… ${formatCount(deleted, "key")} so far.`);
  };
  addDeleted(0);
  for (const { name, version } of targets) {
    tried += 1;
    try {
      if (version === null) await deleteFolder(name, canUndo, addDeleted);
      else await deleteKey(name, version, addDeleted);
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      isFull ||= error.type === "/problems/history-full";
      const reason = error.document.outcome === "unknown" ? null : REASONS[error.type];
      failures.push(`${formatKey(name)}: ${reason ?? formatProblem(error)}`);
      if (!LOCAL_STATUSES.includes(error.status)) break;
    }
  }
  const hasResult = deleted > 0 || kept.size > 0 || failures.length === 0;
  const remark = unkept > 0 && kept.size > 0 ? ` “Undo” cannot restore ${unkept.toLocaleString("en")} of them.` : "";
  offerUndo(hasResult ? `Deleted ${formatCount(deleted, "key")}.${remark}` : "", [...kept]);
  if (failures.length > 0) showFailures(failures, targets.length - tried, targets.length, isFull);
  // Move the focus if its element was removed or hidden. A hidden button keeps the focus until the next frame.
  if (document.activeElement === document.body || !document.activeElement?.checkVisibility()) focusTree();
}

/**
 * Delete the version that the user has seen. A key that was gone already does not count.
 *
 * @param {string} key
 * @param {string} version
 * @param {AddDeleted} addDeleted
 */
async function deleteKey(key, version, addDeleted) {
  try {
    addDeleted(1, await deleteEntry(key, { version }));
  } catch (error) {
    if (!(error instanceof Problem && error.status === 412)) throw error;
    const metadata = await findKey(key);
    if (metadata !== null) {
      updateTree(key, metadata);
      throw error;
    }
  }
  updateTree(key, null);
  closeIfDeleted((openKey) => openKey === key);
}

/**
 * @param {string} prefix
 * @param {boolean} canUndo
 * @param {AddDeleted} addDeleted
 */
async function deleteFolder(prefix, canUndo, addDeleted) {
  // Keep the id also for a count of 0: the browser may have repeated a request whose response was lost.
  for await (const page of deletePrefix(prefix, canUndo)) addDeleted(page.deleted, page.deletion_id);
  removeFolder(prefix);
  closeIfDeleted((openKey) => openKey.startsWith(prefix));
}

/**
 * @param {string[]} failures
 * @param {number} skipped how many were not tried
 * @param {number} total
 * @param {boolean} isFull the node has no room to keep a folder
 */
function showFailures(failures, skipped, total, isFull) {
  const lines = failures.slice(0, MAX_LISTED_FAILURES);
  if (failures.length > lines.length) lines.push(`${failures.length - lines.length} more failed.`);
  if (skipped > 0) lines.push(`The console did not try the remaining ${skipped}.`);
  showError(
    "delete-alert",
    `Could not delete ${failures.length + skipped} of ${total}. What is left stays selected.`,
    element("ul", {}, ...lines.map((line) => element("li", {}, line))),
    isFull ? button("Delete without undo", () => void deleteChecked(false), { class: "danger" }) : null,
  );
}
