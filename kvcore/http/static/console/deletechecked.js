/**
 * Deleting the keys and folders that are checked in the tree.
 */

import { Problem } from "./api.js";
import { confirmAction } from "./confirm.js";
import { closeIfDeleted } from "./editor.js";
import { button, byId, element } from "./elements.js";
import { VALUES_TIMEOUT_MS, deleteEntry, deletePrefix, keepsDeletions, readEntry } from "./entries.js";
import { countKeys, findKey } from "./folders.js";
import { formatCount, formatKey } from "./format.js";
import { clearNotices, formatProblem, hideErrorWhen, hideObsoleteErrors, runTask, showActionError, showError } from "./notices.js";
import { describeChange } from "./ownchanges.js";
import { findRestless, warnOfRestless } from "./restless.js";
import { findPartlyChecked, getChecked, removeFolder, updateTree } from "./tree.js";
import { offerUndo } from "./undo.js";

/** @typedef {import("./tree.js").Checked} Checked */
/** @typedef {import("./undo.js").Deleted} Deleted */

const MAX_LISTED_FAILURES = 10;
const COUNT_MS = 3000;
/** These statuses concern only one key or folder. Any other error ends the deletion, because the rest would fail too. */
const LOCAL_STATUSES = [400, 403, 409, 412, 422];
/** A value can be read after these problems, so they are no reason to delete it without an undo. */
const PASSING_PROBLEMS = ["/problems/unavailable", "/problems/overloaded", "/problems/rate-limited"];

/** @typedef {(count: number, part?: Deleted | null) => void} AddDeleted counts keys; `part` can restore them */
/**
 * @typedef {object} Waivers the protections that the user has given up
 * @property {boolean} [withoutUndo]
 * @property {Map<string, boolean>} [changedKeys] the keys that had changed in the last attempt, and whether each is restless
 */

/** A key or folder was not deleted, for a reason that does not concern the others. */
class Refusal extends Error {
  /**
   * @param {string} reason
   * @param {Waivers} needs what would make the deletion possible
   */
  constructor(reason, needs) {
    super(reason);
    this.needs = needs;
  }
}

/** @type {"idle" | "asking" | "deleting"} */
let state = "idle";

/**
 * Ask for a confirmation, delete, and show the result. What is not deleted stays checked. Return false if the user cancels.
 *
 * @param {Waivers} waivers
 */
export async function deleteChecked(waivers = {}) {
  const targets = getChecked();
  if (state === "deleting") return refuseSecondDeletion();
  if (state === "asking" || targets.length === 0) return; // the question is about to appear
  if (findPartlyChecked() !== null) return refusePartOfFolder();

  state = "asking";
  try {
    const hasFolders = targets.some(({ version }) => version === null);
    const [{ names, total }, isKept] = await Promise.all([
      describe(targets),
      !waivers.withoutUndo && (!hasFolders || keepsDeletions()),
    ]);
    const hasRestless = targets.some(({ name }) => waivers.changedKeys?.get(name));
    const warnings = [hasRestless && "This includes values that you have not seen.", !isKept && "You cannot undo this."];
    const question = [formatQuestion(targets), total, ...warnings].filter(Boolean).join(" ");
    if (!(await confirmAction("Delete", question, { names }))) return false;
    clearNotices();
    state = "deleting";
    await runTask("Deleting…", (showProgress) => deleteAll(targets, waivers, showProgress));
  } finally {
    state = "idle";
    hideObsoleteErrors();
  }
}

/** The keys of the running deletion are still checked, so a second deletion would include them. */
function refuseSecondDeletion() {
  showError("delete-alert", "Another deletion is running. Wait for it, and then press “Delete selected” again.");
  hideErrorWhen("delete-alert", () => state === "idle");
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
 * @param {Waivers} waivers
 * @param {(text: string) => void} showProgress
 */
async function deleteAll(targets, waivers, showProgress) {
  /** @type {string[]} */
  const failures = [];
  /** @type {Set<Deleted>} */
  const kept = new Set();
  /** @type {Waivers} */
  const needs = {};
  let [deleted, unkept, tried, isUncertain] = [0, 0, 0, false];
  /** @type {AddDeleted} */
  const addDeleted = (count, part = null) => {
    deleted += count;
    if (part === null) unkept += count;
    else kept.add(part);
    showProgress(`Deleting… ${formatCount(deleted, "key")} so far.`);
  };
  addDeleted(0);
  for (const { name, version } of targets) {
    tried += 1;
    try {
      if (version === null) await deleteFolder(name, !waivers.withoutUndo, addDeleted);
      else await deleteKey(name, version, waivers, addDeleted);
    } catch (error) {
      if (!(error instanceof Problem || error instanceof Refusal)) throw error;
      failures.push(`${formatKey(name)}: ${error instanceof Problem ? formatProblem(error) : error.message}`);
      needs.withoutUndo ||= error.needs?.withoutUndo;
      error.needs?.changedKeys?.forEach((isRestless, key) => (needs.changedKeys ??= new Map()).set(key, isRestless));
      isUncertain ||= error.isUncertain;
      if (error instanceof Problem && !LOCAL_STATUSES.includes(error.status)) break;
    }
  }
  const hasResult = deleted > 0 || kept.size > 0 || failures.length === 0;
  const remark = unkept > 0 && kept.size > 0 ? ` “Undo” cannot restore ${unkept.toLocaleString("en")} of them.` : "";
  offerUndo(hasResult ? formatResult(deleted, isUncertain) + remark : "", [...kept]);
  if (failures.length > 0) showFailures(failures, targets.length - tried, targets.length, waivers, needs);
}

/**
 * @param {number} deleted
 * @param {boolean} isUncertain the response for further keys was lost
 */
function formatResult(deleted, isUncertain) {
  if (isUncertain && deleted === 0) return "Keys may have been deleted.";
  return `Deleted ${formatCount(deleted, "key")}${isUncertain ? ", and perhaps more" : ""}.`;
}

/**
 * Delete the version that the user has seen, or the newest version of a restless key. A key that was gone already does not count.
 *
 * @param {string} key
 * @param {string} version
 * @param {Waivers} waivers
 * @param {AddDeleted} addDeleted
 */
async function deleteKey(key, version, { withoutUndo, changedKeys }, addDeleted) {
  const restless = changedKeys?.get(key) ? await findRestless(key, version) : null;
  const entry = restless ?? await readEntry(key, { minVersion: version, timeoutMs: VALUES_TIMEOUT_MS }).catch((error) => {
    if (withoutUndo) return null;
    if (error.status === 0 || error.status === 401 || PASSING_PROBLEMS.includes(error.type)) throw error; // as the rest would
    throw new Refusal(`The console cannot read the value to keep it for an undo. ${formatProblem(error)}`, { withoutUndo: true });
  });
  const removal = restless || entry?.version === version ? { entry } : null;
  try {
    await deleteEntry(key, restless ? { exists: true } : { version });
    addDeleted(1, removal);
  } catch (error) {
    if (error.isUncertain) addDeleted(0, removal);
    if (!(error instanceof Problem && error.status === 412)) throw error;
    const metadata = await findKey(key);
    if (metadata !== null) {
      updateTree(key, metadata);
      const isRestless = Boolean(changedKeys?.has(key) && (await findRestless(key, version)));
      const reason = isRestless ? warnOfRestless("Delete anyway") : describeChange(key, metadata);
      throw new Refusal(reason, { changedKeys: new Map([[key, isRestless]]) });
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
  try {
    for await (const page of deletePrefix(prefix, canUndo)) addDeleted(page.deleted, page.deletion_id);
  } catch (error) {
    if (error.isUncertain && canUndo) error.advice = "Some keys may have been deleted. You can try again, or restore them in “Deletions” when the node works again.";
    if (error.type !== "/problems/history-full") throw error;
    throw new Refusal(`The node has no room to keep ${error.isUncertain ? "the rest of " : ""}these keys for an undo.`, { withoutUndo: true });
  }
  removeFolder(prefix);
  closeIfDeleted((openKey) => openKey.startsWith(prefix));
}

/**
 * @param {string[]} failures
 * @param {number} skipped how many were not tried
 * @param {number} total
 * @param {Waivers} waivers of this attempt
 * @param {Waivers} needs what the next attempt would have to give up too
 */
function showFailures(failures, skipped, total, waivers, needs) {
  const offer = (/** @type {string} */ label, /** @type {keyof Waivers} */ waiver) =>
    needs[waiver] ? button(label, () => void deleteChecked({ ...waivers, [waiver]: needs[waiver] }), { class: "danger" }) : null;
  const lines = failures.slice(0, MAX_LISTED_FAILURES);
  if (failures.length > lines.length) lines.push(`${failures.length - lines.length} more failed.`);
  if (skipped > 0) lines.push(`The console did not try the remaining ${skipped}.`);
  showActionError(
    "delete-alert",
    "Deleting the selected keys",
    `Could not delete ${failures.length + skipped} of ${total}. What is left stays selected.`,
    element("ul", {}, ...lines.map((line) => element("li", {}, line))),
    offer("Delete without undo", "withoutUndo"),
    offer("Delete anyway", "changedKeys"),
  );
}
