/**
 * The lines in which two values differ.
 */

import { button, element } from "./elements.js";
import { formatCount, formatLine } from "./format.js";
import { indentJson, isJson, isJsonString } from "./json.js";
import { decode, isJsonType } from "./value.js";

const CONTEXT_LINES = 3;
const PAGE_ROWS = 1000;
/** A browser needs seconds to lay out one very long line, so such a line becomes pieces that are laid out when they are seen. */
const PIECE = /.{1,4000}/gsu;
/** The most pairs of lines to compare. If two texts have more, their differing parts are shown as replaced. */
const MAX_PAIRS = 4_000_000;
/** The element, the sign, and the word for screen readers. */
const MARKS = { same: ["span", " ", ""], removed: ["del", "−", "removed: "], added: ["ins", "+", "added: "] };

/** @typedef {{kind: keyof MARKS, text: string}} Line */
/** @typedef {Line | {kind: "gap", count: number}} Row a line, or a number of unchanged lines that are left out */

/**
 * Return the lines of a value, or null if it is not text. JSON gets a line for each member, or each line of a string.
 *
 * @param {Uint8Array} value
 * @param {string} mediaType
 */
export function splitLines(value, mediaType) {
  const text = decode(value, mediaType)?.text;
  if (text === undefined) return null;
  if (!isJsonType(mediaType) || !isJson(text)) return text.split("\n");
  return isJsonString(text) ? text.trim().split(/(?<=\\n)/) : indentJson(text).split("\n");
}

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

  /** @type {Row[]} */
  const rows = [];
  const isFar = lines.map((_, index) =>
    lines.slice(Math.max(index - CONTEXT_LINES, 0), index + CONTEXT_LINES + 1).every(({ kind }) => kind === "same"),
  );
  for (const [index, line] of lines.entries()) {
    // Show a single unchanged line, because a note that it was left out would take as much space.
    const isLeftOut = isFar[index] && (isFar[index - 1] || isFar[index + 1]);
    if (!isLeftOut) rows.push(line);
    else if (rows.at(-1)?.kind === "gap") rows.at(-1).count += 1;
    else rows.push({ kind: "gap", count: 1 });
  }
  return renderPage(rows);
}

/**
 * Return a row for each line of a text.
 *
 * @param {string[]} lines
 */
export function renderLines(lines) {
  return renderPage(lines.map((text) => ({ kind: "same", text })));
}

/**
 * Return the first rows, and a button for the next ones. All rows of a large value at once would freeze the page.
 *
 * @param {Row[]} rows
 * @returns {Element[]}
 */
function renderPage(rows) {
  const page = rows.slice(0, PAGE_ROWS).map(renderRow);
  if (rows.length <= PAGE_ROWS) return page;

  const rest = rows.slice(PAGE_ROWS);
  const count = rest.reduce((sum, row) => sum + (row.kind === "gap" ? row.count : 1), 0);
  const showMore = () => {
    gap.parentElement.focus({ preventScroll: true }); // the button is about to go
    gap.replaceWith(...renderPage(rest));
  };
  const gap = renderGap(count, "not shown ");
  gap.append(button("Show more", showMore, { class: "small" }));
  return [...page, gap];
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

/** @param {Row} row */
function renderRow({ kind, text, count }) {
  if (kind === "gap") return renderGap(count, "unchanged");

  const [name, sign, word] = MARKS[kind];
  const pieces = formatLine(text).match(PIECE) ?? [];
  return element(
    "div",
    { class: kind },
    element("span", { "aria-hidden": "true" }, sign),
    element("span", { class: "visually-hidden" }, word),
    element(name, {}, ...(pieces.length > 1 ? pieces.map((piece) => element("span", { class: "piece" }, piece)) : pieces)),
  );
}

/**
 * @param {number} count of lines
 * @param {string} reason
 */
function renderGap(count, reason) {
  return element("div", { class: "gap" }, `… ${formatCount(count, "line")} ${reason}`);
}
