/**
 * What differs between what the user has edited or seen, and the entry that somebody else has written in the meantime.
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
  const [theirs, mine] = [splitLines(stored.value, stored.media_type), splitLines(edited.value, edited.mediaType)];
  const sizes = `The stored value has ${formatBytes(stored.value.length)}, and yours has ${formatBytes(edited.value.length)}.`;
  const rows = theirs && renderDiff(theirs, mine ?? []);
  return render(stored, edited.mediaType, shownExpiry, rows, rows ? "Lines with − are stored now. Lines with + are yours." : sizes);
}

/**
 * Return the paragraphs that show what has happened to an entry since the user saw it.
 *
 * @param {import("./entries.js").Entry} seen
 * @param {import("./entries.js").Entry} stored
 */
export function renderChange(seen, stored) {
  const [before, after] = [seen, stored].map((entry) => splitLines(entry.value, entry.media_type));
  const sizes = `The value had ${formatBytes(seen.value.length)}, and has ${formatBytes(stored.value.length)} now.`;
  const rows = after && renderDiff(before ?? [], after);
  return render(stored, seen.media_type, seen.expires_at, rows, rows ? "You saw the lines with −. Lines with + are stored now." : sizes);
}

/**
 * @param {import("./entries.js").Entry} stored
 * @param {string} shownType
 * @param {string | null} shownExpiry
 * @param {Element[] | null} rows null if the stored value is not text
 * @param {string} caption
 */
async function render({ value, media_type: mediaType, expires_at: expiresAt }, shownType, shownExpiry, rows, caption) {
  const expiry = expiresAt === null ? "never expires" : `expires on ${formatDateTime(new Date(expiresAt))}`;
  const properties = [
    mediaType === shownType ? null : `The stored media type is “${mediaType}”.`,
    expiresAt === shownExpiry ? null : `The stored key ${expiry}.`,
  ];
  const image = await loadImage(value, mediaType);
  if (rows === null) return [...properties, caption, image ?? createPane(element("div", {}, hexDump(value)))];
  if (rows.length === 0) return [...properties, "No line of the value differs."];
  return [...properties, image, element("p", { class: "note" }, caption), createPane(...rows)];
}

/** @param {...Element} rows */
function createPane(...rows) {
  return element("div", { class: "diff", tabindex: 0, role: "group", "aria-label": "Differences" }, ...rows);
}
