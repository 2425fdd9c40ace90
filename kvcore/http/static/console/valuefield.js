/**
 * The value of the key: a text editor, or an image or a hex dump that a file can replace. SVG is both image and text.
 *
 * A value that was not edited is saved byte for byte. JSON that is stored on one line is shown with a line for each
 * member, and goes back to one line when it is saved.
 */

import { byId, setChildren } from "./elements.js";
import { loadImage } from "./image.js";
import { indentJson, isJson, detectOneLineStyle, collapseJson, looksLikeJson } from "./json.js";
import { TextEditor } from "./texteditor.js";
import { decode, hexDump, isJsonType } from "./value.js";

export const TEXT_TYPE = "text/plain; charset=utf-8";
/** The media types for which the node refuses invalid JSON. */
const STRICT_JSON_TYPE = /^\s*(application|text)\/json\s*(;|$)/i;
/** How other languages spell `true`, `false` and `null`. */
const MISTYPED_LITERAL = /^\s*(true|false|null|none|nil)\s*$/i;

/** @type {HTMLInputElement} */
const mediaTypeField = byId("media-type");
const editor = new TextEditor(byId("text"), "Value");

/** The value as it was read, uploaded or saved. @type {Uint8Array} */
let original = new Uint8Array();
/** The editor's text for `original`, or null if the value is not text. @type {string | null} */
let originalText = editor.text;
let originalType = "";
/** The media type of `original`. Unlike `originalType`, a save changes it. */
let savedType = "";
let isReplaced = false;
let lineBreak = "\n";
/** The spacing of JSON that is stored on one line; undefined: save the text as it is shown. @type {import("./json.js").Style | undefined} */
let style;
/** @type {HTMLImageElement | null} */
let image = null;
/** Numbers the images, so that a slow one does not replace a newer one. */
let imageSequence = 0;

/** @typedef {{value: Uint8Array, text: string | null, mediaType: string}} EditedValue `value` comes from `text` */

/** Connect the buttons. */
export function startValueField() {
  mediaTypeField.addEventListener("input", applyMediaType);
  // Switching there and back restores a media type such as text/csv.
  byId("as-json").addEventListener("change", () => setMediaType(isJsonType(originalType) ? originalType : "application/json"));
  byId("as-text").addEventListener("change", () => setMediaType(isJsonType(originalType) ? TEXT_TYPE : originalType));
  byId("format").addEventListener("click", () => {
    if (isJson(editor.text)) editor.replace(indentJson(editor.text));
    editor.focus();
  });
  byId("replace").addEventListener("click", () => replaceValue(new Uint8Array(), "text/plain"));
}

/** @param {string} mediaType */
export function setMediaType(mediaType) {
  mediaTypeField.value = mediaType;
  applyMediaType();
}

function applyMediaType() {
  if (originalText !== null) editor.setLanguage(isJsonType(mediaTypeField.value));
  void showImage();
  showTools();
}

/**
 * Allow or forbid edits of the values that are shown from now on.
 *
 * @param {boolean} isReadOnly
 */
export function setReadOnly(isReadOnly) {
  editor.isReadOnly = mediaTypeField.readOnly = isReadOnly;
}

/**
 * Show a value.
 *
 * @param {Uint8Array} value
 * @param {string} mediaType
 * @param {boolean} isUpdate true for a newer version of the same key
 */
export function showValue(value, mediaType, isUpdate = false) {
  const decoded = decode(value, mediaType);
  original = value;
  isReplaced = false;
  style = undefined;
  mediaTypeField.value = originalType = savedType = mediaType;
  if (decoded === null) {
    originalText = null;
    byId("hex").textContent = hexDump(value);
  } else {
    lineBreak = decoded.lineBreak;
    const lines = isJsonType(mediaType) && isJson(decoded.text) ? indentJson(decoded.text) : decoded.text;
    if (lines !== decoded.text) style = detectOneLineStyle(decoded.text);
    editor[isUpdate ? "update" : "open"](style ? lines : decoded.text, isJsonType(mediaType));
    originalText = editor.text;
  }
  if (!isUpdate) image = null;
  void showImage();
  showTools();
}

/**
 * Show a new value for the key, which is still to be saved.
 *
 * @param {Uint8Array} value
 * @param {string} mediaType
 */
export function replaceValue(value, mediaType) {
  showValue(value, mediaType);
  isReplaced = true;
}

/**
 * Return the value to save.
 *
 * @returns {EditedValue}
 */
export function getEditedValue() {
  const text = originalText === null ? null : editor.text;
  const mediaType = mediaTypeField.value;
  if (text === null || text === originalText) return { value: original, text, mediaType };
  const stored = style && isJsonType(mediaType) && isJson(text) ? collapseJson(text, style) : text;
  return { value: new TextEncoder().encode(stored.replaceAll("\n", lineBreak)), text, mediaType };
}

/**
 * If the value must be JSON but is plain words, make it a JSON string, as `kvctl put` does.
 *
 * A text that is probably a mistake stays as it is. That includes words that replace another kind of JSON value, and
 * words such as `False`: if that silently became a string, a program would take the flag for true.
 *
 * @returns {string | null} the syntax error of such a text
 */
export function quotePlainWords() {
  const mediaType = mediaTypeField.value;
  // The node stores invalid JSON under a type such as application/ld+json. Such a value can still get a new expiry.
  const isEdited = isValueChanged() || mediaType !== savedType;
  const mustBeJson = STRICT_JSON_TYPE.test(mediaType) || (isJsonType(mediaType) && isEdited);
  if (originalText === null || !mustBeJson) return null;

  const { text } = editor;
  try {
    JSON.parse(text);
  } catch (error) {
    const changesKind = isJson(originalText) && typeof JSON.parse(originalText) !== "string";
    const isMistyped = looksLikeJson(text) || MISTYPED_LITERAL.test(text);
    if (isMistyped || changesKind || isReplaced) return /** @type {Error} */ (error).message;

    const words = text.replace(/^(.+)\n+$/, "$1"); // people press Enter after a single line out of habit
    editor.replace(JSON.stringify(words));
  }
  return null;
}

/**
 * Remember what was saved. What the user typed in the meantime is still to be saved.
 *
 * @param {EditedValue} saved
 */
export function markValueSaved({ value, text, mediaType }) {
  if (!isJsonType(mediaType)) style = undefined;
  savedType = mediaType;
  original = value;
  originalText = text;
  isReplaced = false;
  void showImage();
}

/** Return true if there is something to save. */
export function isValueChanged() {
  return isReplaced || (originalText !== null && originalText !== editor.text);
}

async function showImage() {
  imageSequence += 1;
  const sequence = imageSequence;
  const loaded = await loadImage(original, mediaTypeField.value);
  if (sequence !== imageSequence) return;
  image = loaded;
  showTools();
}

function showTools() {
  const isText = originalText !== null;
  setChildren(byId("image"), image);
  byId("image").hidden = image === null;
  byId("text").hidden = byId("copy-value").hidden = byId("value-kind").hidden = !isText;
  byId(isJsonType(mediaTypeField.value) ? "as-json" : "as-text").checked = true;
  byId("replace").hidden = isText;
  byId("hex").hidden = isText || image !== null;
  byId("format").hidden = !isText || !isJsonType(mediaTypeField.value);
  const bytesNote = image
    ? `${image.naturalWidth} × ${image.naturalHeight} pixels`
    : "This value is not text. These are its first bytes.";
  byId("value-note").textContent = isText ? getTextNote() : bytesNote;
}

function getTextNote() {
  const mediaType = mediaTypeField.value;
  const isJsonNow = isJsonType(mediaType);
  if (isJsonNow !== isJsonType(savedType)) {
    const change = `Saving sets the media type to ${mediaType.trim() || "application/octet-stream"}.`;
    return isJsonNow ? change : `${change} Any quotes become part of the text.`;
  }
  return style ? "The line breaks are for reading only. The value is stored on one line." : "";
}
