/**
 * The old values that an undo has skipped. Only this page has them, so their message stays until the user has restored
 * or discarded them.
 */

import { confirmAction } from "./confirm.js";
import { download } from "./copy.js";
import { button, element } from "./elements.js";
import { formatBytes, formatCount, formatKey, formatLine } from "./format.js";
import { showLastingError } from "./notices.js";
import { warnOfRestless } from "./restless.js";
import { encodeEntry } from "./snapshot.js";
import { decode } from "./value.js";

/** @typedef {import("./undo.js").Removal} Removal */

const PREVIEW_CHARACTERS = 500;

/**
 * Show the report of an undo, with the buttons that restore, download and discard its skipped values.
 *
 * @param {Removal[]} removals
 * @param {import("./elements.js").Child[]} report
 * @param {(removals: Removal[]) => void} undo tries again, and replaces the `obstacle` of each removal
 */
export function showSkipped(removals, [summary, ...details], undo) {
  const values = formatCount(removals.length, "old value");
  const obstacles = removals.flatMap(({ obstacle }) => obstacle ?? []);

  const restore = async () => {
    const text = `Replace the current value of ${formatCount(obstacles.length, "key")}?`;
    if (!(await confirmAction("Restore", text, { names: obstacles.map(describeObstacle) }))) return;
    close();
    undo(removals);
  };
  const discard = async () => {
    const names = removals.map(({ entry }) => formatKey(entry.key));
    if (await confirmAction("Discard", `Discard ${values}? The node has no copy.`, { names })) close();
  };

  const buttons = element(
    "div",
    { class: "row" },
    button(`Download ${values}`, () => downloadEntries(removals.map(({ entry }) => entry))),
    obstacles.length > 0 ? button("Restore anyway", () => void restore(), { class: "danger" }) : null,
    button("Discard", () => void discard()),
  );
  const close = showLastingError(`${values} that “Undo” has not restored`, summary, ...details, buttons);
}

/** @param {import("./undo.js").Obstacle} obstacle */
function describeObstacle({ key, value, media_type: mediaType, isRestless }) {
  const text = decode(value, mediaType)?.text;
  const isShown = text !== undefined && text.length <= PREVIEW_CHARACTERS;
  const content = isShown ? formatLine(text) : `${formatBytes(value.length)} of ${mediaType}`;
  return [formatKey(key), content, ...(isRestless ? [warnOfRestless("Restore")] : [])].join("\n  ");
}

/**
 * Save one value as it is. Browsers drop downloads that follow each other quickly, so several values become an export.
 *
 * @param {import("./entries.js").Entry[]} entries
 */
function downloadEntries(entries) {
  if (entries.length === 1) download(new Blob([entries[0].value]), entries[0].key);
  else download(new Blob(entries.map(encodeEntry)), "old-values.jsonl");
}
