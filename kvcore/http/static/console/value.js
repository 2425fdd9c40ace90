/**
 * Values as text, or as a hex dump if they are not text.
 */

const JSON_TYPE = /^\s*(application\/json|[^;]*\+json)\s*(;|$)/i;
const CHARSET = /;\s*charset\s*=\s*"?([^\s";]+)/i;
export const MAX_DUMP_BYTES = 4096;
const MAX_ARGUMENTS = 8192;

/** @param {string} mediaType */
export function isJsonType(mediaType) {
  return JSON_TYPE.test(mediaType);
}

/**
 * Return a value as text, or null if an edit could change other bytes: it is not UTF-8, or its line breaks differ.
 *
 * @param {Uint8Array} value
 * @param {string} mediaType
 * @returns {{text: string, lineBreak: string} | null}
 */
export function decode(value, mediaType) {
  if (!/^(utf-?8|us-ascii)$/i.test(getCharset(mediaType))) return null;
  try {
    return toEditable(new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(value));
  } catch {
    // The value is not UTF-8.
    return null;
  }
}

/**
 * Return a text with its kind of line break, or null if the editor would change the text: it has a NUL, half of a
 * surrogate pair, or line breaks that differ.
 *
 * @param {string} text
 * @returns {{text: string, lineBreak: string} | null}
 */
export function toEditable(text) {
  if (/[\0\p{Surrogate}]/u.test(text)) return null;
  if (!text.includes("\r")) return { text, lineBreak: "\n" };
  return /(^|[^\r])\n|\r(?!\n)/.test(text) ? null : { text, lineBreak: "\r\n" };
}

/** @param {string} mediaType */
export function getCharset(mediaType) {
  return CHARSET.exec(mediaType)?.[1] ?? "utf-8";
}

/**
 * Return the first bytes as rows of offset, hexadecimal and ASCII.
 *
 * @param {Uint8Array} value
 * @param {number} columns the most characters in a row. The offset takes 6, each byte 4, and the gap between them 1.
 */
export function hexDump(value, columns = 40) {
  const rowBytes = 4 * Math.max(1, Math.floor((columns - 7) / 16));
  const shown = value.subarray(0, MAX_DUMP_BYTES);
  const rows = [];
  for (let offset = 0; offset < shown.length; offset += rowBytes) {
    const row = Array.from(shown.subarray(offset, offset + rowBytes));
    const hex = row
      .map((byte) => byte.toString(16).padStart(2, "0"))
      .join(" ")
      .padEnd(3 * rowBytes);
    const ascii = row.map((byte) => (byte > 0x1f && byte < 0x7f ? String.fromCharCode(byte) : ".")).join("");
    rows.push(`${offset.toString(16).padStart(4, "0")}  ${hex} ${ascii}`);
  }
  return rows.join("\n") + (value.length > shown.length ? "\n…" : "");
}

/** @param {Uint8Array} value */
export function encodeBase64(value) {
  let characters = "";
  for (let offset = 0; offset < value.length; offset += MAX_ARGUMENTS)
    characters += String.fromCharCode.apply(null, value.subarray(offset, offset + MAX_ARGUMENTS));
  return btoa(characters);
}
