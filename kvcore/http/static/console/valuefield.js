/**
 * The value of the key: a text editor, or an image or a hex dump that a file can replace. SVG is both image and text.
 *
 * A value that was not edited is saved byte for byte. JSON that is stored on one line is shown with a line for each
 * member, and goes back to one line when it is saved. A JSON string is shown without its quotes and escapes, and gets
 * them back when it is saved.
 */

import { byId, setChildren, setText } from "./elements.js";
import { loadImage } from "./image.js";
import { indentJson, isJson, isJsonString, detectOneLineStyle, collapseJson, looksLikeJson } from "./json.js";
import { hideErrorWhen, hideObsoleteErrors, showError } from "./notices.js";
import { TextEditor } from "./texteditor.js";
import { decode, getCharset, hexDump, isJsonType, toEditable } from "./value.js";

export const TEXT_TYPE = "text/plain; charset=utf-8";
/** The media types for which the node refuses invalid JSON. */
const STRICT_JSON_TYPE = /^\s*(application|text)\/json\s*(;|$)/i;
/** How other languages spell `true`, `false` and `null`. */
const MISTYPED_LITERAL = /^\s*(true|false|null|none|nil)\s*$/i;
/** No common monospaced font is wider. */
const CHARACTER_WIDTH_EM = 0.603;

/** @type {HTMLInputElement} */
const mediaTypeField = byId("media-type");
const editor = new TextEditor(byId("text"), "Value");

/** The value as it was read, uploaded or saved. @type {Uint8Array} */
let original = new Uint8Array();
/** What `getSource` returns for `original`, or null if the value is not text. @type {string | null} */
let originalText = editor.text;
let originalType = "";
/** The media type of `original`. Unlike `originalType`, a save changes it. */
let savedType = "";
let isReplaced = false;
let lineBreak = "\n";
/** The spacing of JSON that is stored on one line; undefined: save the text as it is shown. @type {import("./json.js").Style | undefined} */
let style;
/**
 * Set while the editor shows a JSON string as plain text. `json` is the string as it was written, `text` is what the
 * editor showed for that string, and `lineBreak` is the kind of line break inside the string.
 *
 * @type {{json: string, text: string, lineBreak: string} | null}
 */
let unquoted = null;
/** @type {HTMLImageElement | null} */
let image = null;
/** Numbers the images, so that a slow one does not replace a newer one. */
let imageSequence = 0;

/** @typedef {{value: Uint8Array, text: string | null, mediaType: string}} EditedValue `value` comes from `text` */

/** Connect the buttons. */
export function startValueField() {
  mediaTypeField.addEventListener("input", applyMediaType);
  byId("as-json").addEventListener("change", editAsJson);
  byId("as-text").addEventListener("change", editAsText);
  byId("value-kind").addEventListener("change", hideObsoleteErrors);
  byId("format").addEventListener("click", () => {
    if (isJson(editor.text)) editor.replace(indentJson(editor.text));
    editor.focus();
  });
  new ResizeObserver(() => requestAnimationFrame(showHexDump)).observe(byId("hex"));
}

/** Show as many bytes in each row as the pane has space for. */
function showHexDump() {
  const pane = byId("hex");
  if (pane.hidden) return;

  const { fontSize, paddingLeft } = getComputedStyle(pane);
  const columns = (pane.clientWidth - 2 * parseFloat(paddingLeft)) / (CHARACTER_WIDTH_EM * parseFloat(fontSize));
  setText(pane, hexDump(original, columns));
}

function editAsJson() {
  if (!isJsonType(mediaTypeField.value))
    mediaTypeField.value = isJsonType(originalType) ? originalType : "application/json";

  if (unquoted) editor.open(getSource(), true);
  unquoted = null;
  applyMediaType();
}

function editAsText() {
  // Switching there and back restores a media type such as text/csv.
  if (!isJsonType(savedType)) return setMediaType(savedType);

  const { text } = editor;
  const isString = isJsonString(text);
  const wasString = isJsonString(originalText ?? "");
  if (!isString && !wasString) return setMediaType(isJsonType(originalType) ? TEXT_TYPE : originalType);

  showString(isString ? text : JSON.stringify(text));
  if (unquoted !== null) return;

  const refusedText = editor.text;
  showError("key-alert", "This string has characters or mixed line breaks that “Text” would change. Edit it as JSON.");
  hideErrorWhen("key-alert", () => editor.text !== refusedText);
}

/**
 * Show a JSON string as plain text, or as JSON if the editor would change the text.
 *
 * Ctrl+Z cannot go back beyond this point, because the old quotes would become part of the string.
 *
 * @param {string} json
 * @param {boolean} isUpdate true keeps the selection and the scroll position
 */
function showString(json, isUpdate = false) {
  const content = toEditable(JSON.parse(json));
  editor[isUpdate ? "update" : "open"](content?.text ?? json, content === null);
  unquoted = content && { json, text: editor.text, lineBreak: content.lineBreak };
  showTools();
}

/** Return the editor's text. A string that is shown as plain text is returned as JSON, if it will be saved as JSON. */
function getSource() {
  const { text } = editor;
  if (unquoted === null || !isJsonType(mediaTypeField.value)) return text;
  if (text === unquoted.text) return unquoted.json;

  const json = JSON.stringify(text.replaceAll("\n", unquoted.lineBreak));
  return unquoted.json.replace(/".*"/s, () => json); // keeps the space around the string
}

function isEditedAsJson() {
  return unquoted === null && isJsonType(mediaTypeField.value);
}

/** @param {string} mediaType */
export function setMediaType(mediaType) {
  mediaTypeField.value = mediaType;
  applyMediaType();
}

function applyMediaType() {
  if (originalText !== null) editor.setLanguage(isEditedAsJson());
  void showImage();
  showTools();
}

/** Put the focus into the value. */
export function focusValue() {
  editor.focus();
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
  unquoted = null;
  mediaTypeField.value = originalType = savedType = mediaType;
  if (decoded === null) {
    originalText = null;
  } else {
    lineBreak = decoded.lineBreak;
    showText(decoded.text.replaceAll(lineBreak, "\n"), isJsonType(mediaType), isUpdate);
    originalText = getSource();
  }
  if (!isUpdate) image = null;
  void showImage();
  showTools();
}

/**
 * @param {string} text
 * @param {boolean} hasJsonType
 * @param {boolean} isUpdate
 */
function showText(text, hasJsonType, isUpdate) {
  if (hasJsonType && isJsonString(text)) return showString(text, isUpdate);

  const lines = hasJsonType && isJson(text) ? indentJson(text) : text;
  if (lines !== text) style = detectOneLineStyle(text);
  editor[isUpdate ? "update" : "open"](style ? lines : text, hasJsonType);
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
  hideObsoleteErrors();
}

/**
 * Return the value to save.
 *
 * @returns {EditedValue}
 */
export function getEditedValue() {
  const text = originalText === null ? null : getSource();
  const mediaType = mediaTypeField.value;
  if (text === null || text === originalText) return { value: original, text, mediaType };
  const stored = style && isJsonType(mediaType) && isJson(text) ? collapseJson(text, style) : text;
  return { value: new TextEncoder().encode(stored.replaceAll("\n", getLineBreak(mediaType))), text, mediaType };
}

/**
 * Return the line break to save. If a JSON string becomes plain text, the line breaks inside the string count.
 *
 * @param {string} mediaType
 */
function getLineBreak(mediaType) {
  return unquoted && !isJsonType(mediaType) ? unquoted.lineBreak : lineBreak;
}

/** Return the value for the clipboard. A string that is shown as plain text has no quotes. */
export function getValueText() {
  if (unquoted) return editor.text.replaceAll("\n", unquoted.lineBreak);
  return new TextDecoder("utf-8", { ignoreBOM: true }).decode(getEditedValue().value);
}

/** Return true if the edited text needs UTF-8, but the media type names another charset. */
export function hasWrongCharset() {
  if (originalText === null || /^utf-?8$/i.test(getCharset(mediaTypeField.value))) return false;
  return getSource() !== originalText && /\P{ASCII}/u.test(editor.text);
}

/** Return true if the editor's text must be JSON to be saved. */
function needsJson() {
  const mediaType = mediaTypeField.value;
  // The node stores invalid JSON under a type such as application/ld+json. Such a value can still get a new expiry.
  const isEdited = isValueChanged() || mediaType !== savedType;
  const mustBeJson = STRICT_JSON_TYPE.test(mediaType) || (isJsonType(mediaType) && isEdited);
  return originalText !== null && unquoted === null && mustBeJson;
}

/**
 * Return the syntax error of a text that must be JSON and is probably a mistake, or null.
 *
 * That includes words that replace another kind of JSON value, and words such as `False`: if that silently became a
 * string, a program would take the flag for true. It also includes no text at all, which would become an empty string.
 *
 * @returns {string | null}
 */
export function findSyntaxError() {
  if (!needsJson()) return null;

  const { text } = editor;
  try {
    JSON.parse(text);
  } catch (error) {
    const changesKind = isJson(originalText) && typeof JSON.parse(originalText) !== "string";
    const isMistyped = text.trim() === "" || looksLikeJson(text) || MISTYPED_LITERAL.test(text);
    if (isMistyped || changesKind || isReplaced) return /** @type {Error} */ (error).message;
  }
  return null;
}

/** If the value must be JSON but is plain words, make it a JSON string, as `kvctl put` does. */
export function quotePlainWords() {
  const { text } = editor;
  if (!needsJson() || isJson(text)) return;

  // People press Enter after a single line out of habit. But a line break that was stored must stay.
  const words = text === originalText ? text : text.replace(/^(.+)\n+$/, "$1");
  showString(JSON.stringify(words.replaceAll("\n", lineBreak)), true);
}

/**
 * Remember what was saved. What the user typed in the meantime is still to be saved.
 *
 * @param {EditedValue} saved
 */
export function markValueSaved({ value, text, mediaType }) {
  if (!isJsonType(mediaType)) {
    lineBreak = getLineBreak(mediaType);
    style = undefined;
    unquoted = null;
  }
  savedType = mediaType;
  original = value;
  originalText = text;
  isReplaced = false;
  void showImage();
}

/** Return true if there is something to save. */
export function isValueChanged() {
  return isReplaced || (originalText !== null && originalText !== getSource());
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
  byId(isEditedAsJson() ? "as-json" : "as-text").checked = true;
  byId("replace").hidden = isText;
  byId("hex").hidden = isText || image !== null;
  showHexDump();
  byId("format").hidden = !isText || !isEditedAsJson();
  const bytesNote = image
    ? `${image.naturalWidth} × ${image.naturalHeight} pixels`
    : "This value is binary. Up to 4 KiB are shown.";
  byId("value-note").textContent = isText ? getTextNote() : bytesNote;
}

function getTextNote() {
  const mediaType = mediaTypeField.value;
  const isJsonNow = isJsonType(mediaType);
  if (isJsonNow !== isJsonType(savedType)) {
    const change = `Saving sets the media type to ${mediaType.trim() || "application/octet-stream"}.`;
    return isJsonNow || unquoted ? change : `${change} Any quotes become part of the text.`;
  }
  if (unquoted) return "This text is stored as a JSON string, even if it looks like a number or other JSON.";
  return style ? "The line breaks are for reading only. The value is stored on one line." : "";
}
