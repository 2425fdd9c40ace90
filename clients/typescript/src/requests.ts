/** Checking and encoding what a caller passes. Each function throws TypeError for an invalid argument. */

import { checkText, getTypeName, stringify } from "./json.js";
import type { Check, Conditions, Idempotent, Operation } from "./types.js";
import type { Bytes } from "./value.js";

export const JSON_TYPE = "application/json";

/** The options of each operation, which its method has too. */
export const OPTIONS = {
  get: [],
  check: ["ifMatch", "ifAbsent"],
  put: ["mediaType", "ttlSeconds", "expiresAt", "ifMatch", "ifAbsent", "idempotencyKey"],
  delete: ["ifMatch", "idempotencyKey"],
  increment: ["minimum", "maximum", "ttlSeconds", "ifMatch", "ifAbsent", "idempotencyKey"],
  merge: ["ttlSeconds", "ifMatch", "ifAbsent", "idempotencyKey"],
  expire: ["ifMatch", "idempotencyKey"],
} as const;
const ARGUMENTS = {
  get: "key",
  check: "value",
  put: "value",
  delete: "key",
  increment: "by",
  merge: "patch",
  expire: "ttlSeconds",
};

export type Patch = Extract<Operation, { op: "increment" | "merge" | "expire" }>;

/** Refuse unknown options. Without a compiler, a misspelt condition or TTL would go unnoticed. */
export function checkOptions(options: object, ...known: string[]): void {
  if (typeof options !== "object") throw new TypeError(`options must be an object, not ${getTypeName(options)}`);
  for (const [name, option] of Object.entries(options)) {
    if (!known.includes(name))
      throw new TypeError(`unknown option ${name}; use one of ${[...new Set(known)].join(", ")}`);
    if (/(Seconds|Ms)$/.test(name)) checkDuration(name, option);
  }
}

/** Refuse an object such as a `Temporal.Duration`, and a TTL that is not finite. */
function checkDuration(name: string, duration: unknown): void {
  if (typeof duration === "object" && duration !== null) {
    const unit = name.endsWith("Ms") ? "milliseconds" : "seconds";
    const remedy = getTypeName(duration) === "Temporal.Duration" ? `: use duration.total("${unit}")` : "";
    throw new TypeError(`${name} must be a number, not ${getTypeName(duration)}${remedy}`);
  }
  if (name === "ttlSeconds" && typeof duration === "number" && !Number.isFinite(duration)) {
    throw new TypeError(`ttlSeconds must be a finite number, not ${duration}`);
  }
}

/** Return an array of the items. A string is refused, because its characters would count as keys. */
export function toArray<T>(items: Iterable<T>): T[] {
  if (typeof items === "string") throw new TypeError("pass an array, not a string");
  return [...items];
}

/** Return a query string of the parameters that are not undefined. */
export function buildQuery(parameters: Record<string, string | number | boolean | undefined>): string {
  const pairs = Object.entries(parameters)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => {
      const text = typeof value === "number" || typeof value === "boolean" ? value : checkText(name, value);
      return `${name}=${encodeURIComponent(text)}`;
    });
  return pairs.length ? `?${pairs.join("&")}` : "";
}

/** Return the headers that are not undefined. The error does not quote a header, because it can be the token. */
export function buildHeaders(headers: Record<string, string | undefined>): Record<string, string> {
  const result: Record<string, string> = {};
  for (const [name, text] of Object.entries(headers)) {
    if (text === undefined) continue;
    if (!/^[!-~]([ -~]*[!-~])?$/.test(checkText(name, text))) {
      throw new TypeError(`${name} must be visible ASCII, without line breaks`);
    }
    result[name] = text;
  }
  return result;
}

/** The result of an idempotency key that begins with this lasts 10 minutes, and that of any other key a day. */
export const SHORT_LIVED_PREFIX = "kvcore-10m:";

/** Return the idempotency key of a write, or undefined if it has none. */
export function resolveIdempotencyKey({ idempotencyKey }: Idempotent, isNeeded: boolean): string | undefined {
  if (idempotencyKey === false) return undefined;
  if (idempotencyKey !== undefined) return checkText("idempotencyKey", idempotencyKey);
  // Browsers have crypto.randomUUID only on secure origins.
  return isNeeded ? SHORT_LIVED_PREFIX + crypto.getRandomValues(new Uint32Array(4)).join("-") : undefined;
}

export function isWrite({ op }: Operation | Check): boolean {
  return op !== "get" && op !== "check";
}

export function isConditional({ ifMatch, ifAbsent }: Conditions): boolean {
  return ifMatch !== undefined || Boolean(ifAbsent);
}

/** Return the option `expiresAt` in the format of RFC 3339. */
export function formatExpiry(expiresAt: Date | null | undefined): string | undefined {
  if (expiresAt === undefined || expiresAt === null) return undefined;
  if (getTypeName(expiresAt) !== "Date" || Number.isNaN(expiresAt.getTime())) {
    const remedy = getTypeName(expiresAt).startsWith("Temporal.") ? ": use new Date(time.epochMilliseconds)" : "";
    throw new TypeError(`expiresAt must be a valid Date${remedy}`);
  }
  return expiresAt.toISOString();
}

/** Return a value as JSON text, or as a copy of its bytes, which the caller cannot change between attempts. */
export function encodeValue(value: unknown, mediaType: string | undefined): string | Bytes {
  if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength).slice();
  if (getTypeName(value) === "ArrayBuffer") return new Uint8Array(value as ArrayBuffer).slice();
  if (mediaType !== undefined) throw new TypeError("a value with a media type must be bytes; use TextEncoder");
  return stringify(value);
}

/** Return the members that say what a patch changes. */
export function buildPatch(patch: Patch): object {
  const ttl = patch.ttlSeconds;
  checkDuration("ttlSeconds", ttl);
  if (patch.op === "increment") {
    const { by = 1, minimum, maximum } = patch;
    for (const [name, number] of Object.entries({ by, minimum, maximum })) {
      if (number !== undefined && typeof number !== "bigint" && !Number.isSafeInteger(number))
        throw new TypeError(`${name} must be a safe integer or a bigint`);
    }
    return { increment: by, minimum, maximum, ttl };
  }
  if (patch.op === "expire") {
    if (ttl === undefined) throw new TypeError("ttlSeconds must be a number, or null to remove the expiry");
    return { ttl };
  }
  if (patch.patch === undefined) throw new TypeError("the patch must not be undefined");
  return { merge: patch.patch, ttl };
}

/** Return the JSON of an operation. */
export function encodeOperation(operation: Operation | Check, idempotencyKey: string | undefined): string {
  const { op, key } = operation;
  if (!Object.hasOwn(OPTIONS, op))
    throw new TypeError(`unknown op ${op}; use one of ${Object.keys(OPTIONS).join(", ")}`);
  checkOptions(operation, "op", "key", ARGUMENTS[op], ...OPTIONS[op]);
  const members = { op, key: checkText("key", key), ...buildConditions(operation as Conditions, idempotencyKey) };
  switch (operation.op) {
    case "get":
    case "delete":
      return stringify(members);
    case "check":
      return operation.value === undefined
        ? stringify(members)
        : embed(members, encodeValue(operation.value, undefined));
    case "put": {
      const { value, mediaType, ttlSeconds } = operation;
      const expiry = { ttl: ttlSeconds, expires_at: formatExpiry(operation.expiresAt) };
      return embed({ ...members, media_type: mediaType, ...expiry }, encodeValue(value, mediaType));
    }
    default:
      return stringify({ ...members, op: "patch", ...buildPatch(operation) });
  }
}

/** Return the members of an operation that take the place of the headers of a conditional write. */
export function buildConditions({ ifMatch, ifAbsent }: Conditions, idempotencyKey: string | undefined): object {
  return {
    if_match: ifMatch === undefined ? undefined : checkText("ifMatch", ifMatch),
    if_none_match: ifAbsent ? "*" : undefined,
    idempotency_key: idempotencyKey,
  };
}

/** Return the JSON of an operation, with a result of `encodeValue` if it has one. */
export function embed(members: object, value: string | Bytes | undefined): string {
  if (value === undefined) return stringify(members);
  const member = typeof value === "string" ? `"value":${value}` : `"value_base64":"${toBase64(value)}"`;
  return `${stringify(members).slice(0, -1)},${member}}`;
}

function toBase64(bytes: Bytes): string {
  const step = 8192; // a call takes only so many arguments, and spreading them would be several times slower
  let binary = "";
  for (let at = 0; at < bytes.length; at += step) binary += Reflect.apply(String.fromCharCode, null, bytes.subarray(at, at + step));
  return btoa(binary);
}
