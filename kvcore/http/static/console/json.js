/**
 * JSON as text. JSON.parse and JSON.stringify change numbers such as 1.0 or 12345678901234567890. The functions here
 * change nothing but the space between tokens.
 */

// The expression for strings never backtracks, so that a long string costs neither time nor stack.
const STRING = /"[^"\\]*(?:\\.[^"\\]*)*"/gs;
const STRING_OR_SPACE = new RegExp(`(${STRING.source})|\\s+`, "gs");
/** Indentation can grow with the square of the length: 60 KB of nested brackets would become 2 GB. */
const MAX_INDENTATION_CHARACTERS = 2 << 20;

/** @typedef {{separator: string, end: string}} Style the space after each comma and colon, and at the end */

/**
 * Return valid JSON with a line for each member, or unchanged if it would become huge.
 *
 * @param {string} text
 */
export function indentJson(text) {
  const compact = text.replace(STRING_OR_SPACE, "$1");
  let lines = "";
  let lineBreak = "\n";
  let start = 0; // of what is not in `lines` yet
  for (let index = 0; index < compact.length; index += 1) {
    if (lines.length - start > MAX_INDENTATION_CHARACTERS) return text;

    const character = compact[index];
    if (character === '"') {
      index = findStringEnd(compact, index);
    } else if (character === ",") {
      lines += compact.slice(start, index + 1) + lineBreak;
      start = index + 1;
    } else if (character === ":") {
      lines += `${compact.slice(start, index)}: `;
      start = index + 1;
    } else if (character === "{" || character === "[") {
      if ("]}".includes(compact[index + 1])) {
        index += 1;
        continue;
      }
      lineBreak += "  ";
      lines += compact.slice(start, index + 1) + lineBreak;
      start = index + 1;
    } else if (character === "}" || character === "]") {
      lineBreak = lineBreak.slice(0, -2);
      lines += compact.slice(start, index) + lineBreak;
      start = index;
    }
  }
  return lines + compact.slice(start);
}

/**
 * @param {string} text
 * @param {number} start of the string
 */
function findStringEnd(text, start) {
  STRING.lastIndex = start;
  STRING.test(text);
  return STRING.lastIndex - 1;
}

/**
 * Return valid JSON on one line.
 *
 * @param {string} text
 * @param {Style} style
 */
export function collapseJson(text, { separator, end }) {
  const compact = text.replace(STRING_OR_SPACE, "$1");
  const spaced = separator
    ? compact.replace(new RegExp(`${STRING.source}|[,:]`, "gs"), (token) =>
        token.length === 1 ? token + separator : token,
      )
    : compact;
  return spaced + end;
}

/**
 * Return the style of JSON that is written on one line, or undefined if it has several lines.
 *
 * @param {string} text
 * @returns {Style | undefined}
 */
export function detectOneLineStyle(text) {
  const line = text.trimEnd();
  if (line.includes("\n")) return undefined;
  return {
    separator: collapseJson(line, { separator: "", end: "" }) === line ? "" : " ",
    end: text.slice(line.length),
  };
}

/** @param {string} text */
export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    // JSON.parse throws for everything else.
    return false;
  }
}

/** @param {string} text */
export function isJsonString(text) {
  return text.trimStart().startsWith('"') && isJson(text);
}

/**
 * Return true if a text was probably meant as JSON: it begins like an object, an array or a string, or has a member.
 *
 * @param {string} text
 */
export function looksLikeJson(text) {
  return /^\s*[{["]|"\s*:/.test(text);
}

/**
 * Yield the values of all members with a name as they are written, with the space around them.
 *
 * @param {string} text valid JSON
 * @param {string} name
 * @param {number} memberDepth how many objects and arrays enclose the members
 * @returns {Generator<string>}
 */
export function* findRawMembers(text, name, memberDepth) {
  const label = `"${name}":`;
  let depth = 0;
  let start = -1; // of the value
  for (let index = 0; index < text.length; index += 1) {
    const character = text[index];
    if (start >= 0 && depth === memberDepth && (character === "," || character === "}")) {
      yield text.slice(start, index);
      start = -1;
    }

    if (character === '"') {
      if (depth === memberDepth && text.startsWith(label, index)) start = index + label.length;
      index = findStringEnd(text, index);
    }
    if (character === "{" || character === "[") depth += 1;
    if (character === "}" || character === "]") depth -= 1;
  }
}
