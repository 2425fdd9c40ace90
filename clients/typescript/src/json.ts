const MAX_DEPTH = 100; // above the limit of a node; it only stops cycles
const STRING_OR_NUMBER = /"[^"\\]*(?:\\.[^"\\]*)*"|[-\d][-+.\deE]*/g;
const CONVERT = "convert it to a plain object, an array or a string";
const REMEDIES: Record<string, string> = {
  Date: "use toISOString() or getTime()",
  Map: "use Object.fromEntries(map)",
  Set: "use [...set]",
  Generator: "use [...iterator]",
  AsyncGenerator: "use await Array.fromAsync(iterator)",
  Number: "use null or a string",
  Undefined: "use null",
  BigInt: "use a number or a string, or increment() for a counter",
};

/** Return the name of a value's type, such as "Map". Unlike `instanceof`, this works across frames and test sandboxes. */
export function getTypeName(value: unknown): string {
  return Object.prototype.toString.call(value).slice(8, -1);
}

/** Return the argument. Throw TypeError unless it is a string that UTF-8 can encode. */
export function checkText(name: string, text: unknown): string {
  if (typeof text !== "string") throw new TypeError(`${name} must be a string, not ${getTypeName(text)}`);
  if (/\p{Surrogate}/u.test(text)) throw new TypeError(`${name} is not valid Unicode: it has half of a surrogate pair`);
  return text;
}

/**
 * Like `JSON.stringify`, but throw TypeError where that would change NaN to null, a Date to a string, or a Map to {}.
 * Turn `bigints` off if the reader cannot ask for a bigint.
 */
export function stringify(value: unknown, { bigints = true, depth = 0 } = {}): string {
  if (depth > MAX_DEPTH) throw new TypeError("the value contains itself, or is nested too deeply");
  if (typeof value === "string") return JSON.stringify(checkText("a string in the value", value));
  if (Object.is(value, -0)) return "-0";
  if (value === null || typeof value === "boolean" || Number.isFinite(value)) return String(value);
  if (typeof value === "bigint" && bigints) return String(value);
  if (isRawJson(value)) {
    if (bigints) return checkText("a string in the value", value.rawJSON);
    throw new TypeError("JSON.rawJSON would not come back from JSON: use a number or a string");
  }

  const nested = { bigints, depth: depth + 1 };
  if (Array.isArray(value)) return `[${Array.from(value, (item) => stringify(item, nested)).join()}]`;
  if (isPlainObject(value)) {
    const members = Object.entries(value).filter(([, member]) => member !== undefined);
    return `{${members.map(([name, member]) => `${stringify(name)}:${stringify(member, nested)}`).join()}}`;
  }

  const type = getTypeName(value);
  const name = typeof value === "number" ? value : value?.constructor?.name || type; // a generator has no class name
  const remedy = REMEDIES[type.endsWith("Iterator") || type === "Iterator Helper" ? "Generator" : type] ?? CONVERT;
  throw new TypeError(`${name} would not come back from JSON: ${remedy}`);
}

/** Return true for a result of `JSON.rawJSON`, which looks like a plain object. Some browsers lack that function. */
function isRawJson(value: unknown): value is { rawJSON: string } {
  return (JSON as { isRawJSON?: (value: unknown) => boolean }).isRawJSON?.(value) ?? false;
}

/** Return false for an instance of a class. Each frame has its own `Object.prototype`, so count the prototypes. */
function isPlainObject(value: unknown): value is object {
  if (getTypeName(value) !== "Object") return false;
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** Parse JSON. Throw RangeError if that would round an integer, such as an id of 64 bits, or would give Infinity. */
export function parseExactly(text: string, remedy: string): unknown {
  const value: unknown = JSON.parse(text);
  const mayHaveLargeNumber = /\d{16}|\d[eE]\+?\d{3}/.test(text);
  if (!mayHaveLargeNumber) return value;

  for (const [token] of text.matchAll(STRING_OR_NUMBER)) {
    const isRounded = /^-?\d{16,}$/.test(token) && String(Number(token)) !== token;
    if (isRounded || Math.abs(Number(token)) === Infinity) {
      throw new RangeError(`the value has a number that is too large for JavaScript; ${remedy}`);
    }
  }
  return value;
}

/** Return the text of each element of a JSON array, or of each `"name": value` of an object. */
export function splitItems(text: string): string[] {
  const inner = text.trim().slice(1, -1).trim();
  const items = [];
  for (let start = 0; start < inner.length;) {
    const end = skipValue(inner, start);
    items.push(inner.slice(start, end).trim());
    start = end + 1;
  }
  return items;
}

/** Return the text of each member of a JSON object, by name. */
export function splitMembers(text: string): Map<string, string> {
  const members = new Map<string, string>();
  for (const item of splitItems(text)) {
    const colon = item.indexOf(":", skipString(item, 0));
    members.set(JSON.parse(item.slice(0, colon)), item.slice(colon + 1).trim());
  }
  return members;
}

/** Parse a response of a node, but leave each member `value` as JSON text. `JSON.parse` would round its numbers. */
export function parseResponse(text: string): any {
  const name = /"value"\s*:/y;
  let result = "";
  let copied = 0;
  for (let at = text.indexOf('"'); at >= 0; at = text.indexOf('"', at)) {
    name.lastIndex = at;
    if (name.test(text)) {
      at = skipValue(text, name.lastIndex);
      result += text.slice(copied, name.lastIndex) + JSON.stringify(text.slice(name.lastIndex, at).trim());
      copied = at;
    } else {
      at = skipString(text, at);
    }
  }
  return JSON.parse(result + text.slice(copied));
}

function skipString(text: string, start: number): number {
  let at = start + 1;
  while (at < text.length && text[at] !== '"') at += text[at] === "\\" ? 2 : 1;
  return at + 1;
}

function skipValue(text: string, start: number): number {
  let at = start;
  for (let depth = 0; at < text.length;) {
    const character = text[at];
    if (depth === 0 && (character === "," || character === "}")) break;
    if (character === "{" || character === "[") depth++;
    if (character === "}" || character === "]") depth--;
    at = character === '"' ? skipString(text, at) : at + 1;
  }
  return at;
}
