/**
 * What differs between the user's edit and the entry that somebody else has written in the meantime.
 */

import { renderDiff, splitLines } from "./diff.js";
import { element } from "./elements.js";
import { formatBytes, formatDateTime } from "./format.js";
import { loadImage } from "./image.js";
import { hexDump } from "./value.js";

/**
 * Return the paragraphs that compare a stored entry with the editor.
 *
 * @param {import("./entries.js").Entry} stored
 * @param {import("./valuefield.js").EditedValue} edited
 * @param {string | null} shownExpiry of the version that the user has opened
 * @returns {Promise<import("./elements.js").Child[]>}
 */
export async function renderConflict(stored, edited, shownExpiry) {
  const expiry = stored.expires_at === null ? "never expires" : `expires on ${formatDateTime(new Date(stored.expires_at))}`;
  return [
    stored.media_type === edited.mediaType ? null : `The stored media type is “${stored.media_type}”.`,
    stored.expires_at === shownExpiry ? null : `The stored key ${expiry}.`,
    ...(await renderValues(stored, edited)),
  ];
}

/**
 * @param {import("./entries.js").Entry} stored
 * @param {import("./valuefield.js").EditedValue} edited
 */
async function renderValues({ value, media_type: mediaType }, edited) {
  const image = await loadImage(value, mediaType);
  const [theirs, mine] = [splitLines(value, mediaType), splitLines(edited.value, edited.mediaType)];
  if (theirs === null) {
    const sizes = `The stored value has ${formatBytes(value.length)}, and yours has ${formatBytes(edited.value.length)}.`;
    return [sizes, image ?? createPane(element("div", {}, hexDump(value)))];
  }

  const rows = renderDiff(theirs, mine ?? []);
  if (rows.length === 0) return ["No line of the value differs."];
  return [image, element("p", { class: "note" }, "Lines with − are stored now. Lines with + are yours."), createPane(...rows)];
}

/** @param {...Element} rows */
function createPane(...rows) {
  return element("div", { class: "diff", tabindex: 0, role: "group", "aria-label": "Differences" }, ...rows);
}
