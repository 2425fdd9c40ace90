/**
 * The lines in which two texts differ.
 */

import { element } from "./elements.js";
import { formatCount, formatLine } from "./format.js";

const CONTEXT_LINES = 3;
const MAX_ROWS = 1000;
/** The most pairs of lines to compare. If two texts have more, their differing parts are shown as replaced. */
const MAX_PAIRS = 4_000_000;
/** The element, the sign, and the word for screen readers. */
const MARKS = { same: ["span", " ", ""], removed: ["del", "−", "removed: "], added: ["ins", "+", "added: "] };

/** @typedef {{kind: keyof MARKS, text: string}} Line */

/**
 * Return a row for each line that was removed or added, and for the lines around it. No rows: the lines are the same.
 *
 * @param {string[]} before
 * @param {string[]} after
 * @returns {Element[]}
 */
export function renderDiff(before, after) {
  const lines = compareLines(before, after);
  if (lines.every(({ kind }) => kind === "same")) return [];
  const rows = [];
  const isFar = lines.map((_, index) =>
    lines.slice(Math.max(index - CONTEXT_LINES, 0), index + CONTEXT_LINES + 1).every(({ kind }) => kind === "same"),
  );
  let hidden = 0;
  for (const [index, line] of lines.entries()) {
    // Show a single unchanged line, because a note that it was left out would take as much space.
    if (rows.length >= MAX_ROWS || (isFar[index] && (isFar[index - 1] || isFar[index + 1]))) {
      hidden += 1;
      continue;
    }
    if (hidden > 0) rows.push(renderGap(hidden, "unchanged"));
    hidden = 0;
    rows.push(renderRow(line));
  }
  if (hidden > 0) rows.push(renderGap(hidden, rows.length < MAX_ROWS ? "unchanged" : "not shown"));
  return rows;
}

/**
 * Return a row for each line of a text.
 *
 * @param {string[]} lines
 */
export function renderLines(lines) {
  const rows = lines.slice(0, MAX_ROWS).map((text) => renderRow({ kind: "same", text }));
  return lines.length > MAX_ROWS ? [...rows, renderGap(lines.length - MAX_ROWS, "not shown")] : rows;
}

/**
 * Return the lines of both texts. Lines in their longest common subsequence are marked as unchanged.
 *
 * @param {string[]} before
 * @param {string[]} after
 * @returns {Line[]}
 */
function compareLines(before, after) {
  let [start, beforeEnd, afterEnd] = [0, before.length, after.length];
  while (start < Math.min(beforeEnd, afterEnd) && before[start] === after[start]) start += 1;
  while (start < Math.min(beforeEnd, afterEnd) && before[beforeEnd - 1] === after[afterEnd - 1])
    [beforeEnd, afterEnd] = [beforeEnd - 1, afterEnd - 1];
  const [a, b] = [before.slice(start, beforeEnd), after.slice(start, afterEnd)];
  // common[i * width + j]: how many lines a.slice(i) and b.slice(j) share.
  const width = b.length + 1;
  const common = a.length * b.length <= MAX_PAIRS ? new Uint16Array((a.length + 1) * width) : null;
  for (let i = a.length - 1; common && i >= 0; i -= 1)
    for (let j = b.length - 1, at = i * width + j; j >= 0; j -= 1, at -= 1)
      common[at] = a[i] === b[j] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
  /** @type {Line[]} */
  const lines = [];
  for (let i = 0, j = 0; i < a.length || j < b.length; ) {
    const at = i * width + j;
    const isRemoved = i < a.length && (j === b.length || !common || common[at + width] >= common[at + 1]);
    const kind = a[i] === b[j] ? "same" : isRemoved ? "removed" : "added";
    lines.push({ kind, text: kind === "added" ? b[j] : a[i] });
    if (kind !== "added") i += 1;
    if (kind !== "removed") j += 1;
  }
  const same = (/** @type {string} */ text) => /** @type {Line} */ ({ kind: "same", text });
  return [...before.slice(0, start).map(same), ...lines, ...before.slice(beforeEnd).map(same)];
}

/** @param {Line} line */
function renderRow({ kind, text }) {
  const [name, sign, word] = MARKS[kind];
  return element(
    "div",
    { class: kind },
    element("span", { "aria-hidden": "true" }, sign),
    element("span", { class: "visually-hidden" }, word),
    element(name, {}, formatLine(text)),
  );
}

/**
 * @param {number} count of lines
 * @param {string} reason
 */
function renderGap(count, reason) {
  return element("div", { class: "gap" }, `… ${formatCount(count, "line")} ${reason}`);
}
