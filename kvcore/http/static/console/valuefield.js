/**
 * The value of the key: a text editor, or an image or a hex dump that a file can replace. SVG is both image and text.
 *
 * A value that was not edited is saved byte for byte. JSON that is stored on one line is shown with a line for each
 * member, and goes back to one line when it is saved.
 */

import { byId, setChildren } from "./elements.js";
import { loadImage } from "./image.js";
import { indentJson, isJson, detectOneLineStyle, collapseJson } from "./json.js";
import { TextEditor } from "./texteditor.js";
import { decode, hexDump, isJsonType } from "./value.js";

/** @type {HTMLInputElement} */
const mediaTypeField = byId("media-type");
const editor = new TextEditor(byId("text"), "Value");

/** The value as it was read, uploaded or saved. @type {Uint8Array} */
let original = new Uint8Array();
/** The editor's document for `original`, or null if the value is not text. @type {any} */
let originalDocument = editor.document;
let isReplaced = false;
let lineBreak = "\n";
/** The spacing of JSON that is stored on one line; undefined: save the text as it is shown. @type {import("./json.js").Style | undefined} */
let style;
/** @type {HTMLImageElement | null} */
let image = null;
/** Numbers the images, so that a slow one does not replace a newer one. */
let imageSequence = 0;

/** @typedef {{value: Uint8Array, document: any}} EditedValue a value to save, and the document that it comes from */

/** Connect the buttons. */
export function startValueField() {
  mediaTypeField.addEventListener("input", () => {
    if (originalDocument !== null) editor.setLanguage(isJsonType(mediaTypeField.value));
    void showImage();
    showTools();
  });
  byId("format").addEventListener("click", () => {
    if (isJson(editor.text)) editor.replace(indentJson(editor.text));
  });
  byId("replace").addEventListener("click", () => replaceValue(new Uint8Array(), "text/plain"));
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
  mediaTypeField.value = mediaType;
  if (decoded === null) {
    originalDocument = null;
    byId("hex").textContent = hexDump(value);
  } else {
    lineBreak = decoded.lineBreak;
    const lines = isJsonType(mediaType) && isJson(decoded.text) ? indentJson(decoded.text) : decoded.text;
    if (lines !== decoded.text) style = detectOneLineStyle(decoded.text);
    editor[isUpdate ? "update" : "open"](style ? lines : decoded.text, isJsonType(mediaType));
    originalDocument = editor.document;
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
  const document = originalDocument === null ? null : editor.document;
  if (document === null || document.eq(originalDocument)) return { value: original, document };
  const text = style && isJson(editor.text) ? collapseJson(editor.text, style) : editor.text;
  return { value: new TextEncoder().encode(text.replaceAll("\n", lineBreak)), document };
}

/**
 * Remember what was saved. What the user typed in the meantime is still to be saved.
 *
 * @param {EditedValue} saved
 */
export function markValueSaved({ value, document }) {
  original = value;
  originalDocument = document;
  isReplaced = false;
  void showImage();
}

/** Return true if there is something to save. */
export function isValueChanged() {
  return isReplaced || (originalDocument !== null && !originalDocument.eq(editor.document));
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
  const isText = originalDocument !== null;
  setChildren(byId("image"), image);
  byId("image").hidden = image === null;
  byId("text").hidden = byId("copy-value").hidden = !isText;
  byId("replace").hidden = isText;
  byId("hex").hidden = isText || image !== null;
  byId("format").hidden = !isText || !isJsonType(mediaTypeField.value);
  const note = style ? "The line breaks are for reading only. The value is stored on one line." : "";
  const bytesNote = image
    ? `${image.naturalWidth} × ${image.naturalHeight} pixels`
    : "This value is not text. These are its first bytes.";
  byId("value-note").textContent = isText ? note : bytesNote;
}
