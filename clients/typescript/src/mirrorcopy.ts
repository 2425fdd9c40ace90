/**
 * The keys of a mirror. Changes are staged until the feed has reached a moment, and are then committed together, so
 * that readers never see a part of a transaction.
 */

import { RequestError, TOO_LARGE } from "./errors.js";
import { buildUnreadableError, decode, hasExpired } from "./snapshot.js";
import type { Change, ChangePage, ListedKey, Typed } from "./types.js";
import type { Value } from "./value.js";

/** The memory that a key needs without its name and value. */
const OVERHEAD_BYTES = 400;

/** A key's value, and either the `item` that readers get, or the `error` that they get instead. */
export interface Entry<T> {
  value: Value | undefined;
  version: string;
  expiresAtMs: number | undefined;
  item: T | undefined;
  error: Error | undefined;
  /** With an error, the entry that the callback has been told of. */
  lastValid: Entry<T> | undefined;
}

/** A key, and its valid entry before and after. */
export type Difference<T> = [key: string, before: Entry<T> | undefined, after: Entry<T> | undefined];

/** Return true if two states of a key differ at most in their version and expiry. */
export function haveSameContent(a: Value | undefined, b: Value | undefined): boolean {
  if (!a || !b) return a === b;
  if (a.mediaType !== b.mediaType || a.bytes.length !== b.bytes.length) return false;
  for (let at = 0; at < a.bytes.length; at++) if (a.bytes[at] !== b.bytes[at]) return false;
  return true;
}

/** The valid items. Asking for another key that exists throws its error, so that the key does not look deleted. */
class FrozenItems<T> extends Map<string, T> {
  readonly #errors: ReadonlyMap<string, Error>;

  constructor(entries: ReadonlyMap<string, Entry<T>>, errors: ReadonlyMap<string, Error>) {
    super();
    entries.forEach((entry, key) => entry.error || super.set(key, entry.item!));
    this.#errors = new Map(errors);
  }

  override get(key: string): T | undefined {
    if (this.#errors.has(key)) throw this.#errors.get(key);
    return super.get(key);
  }

  override has(key: string): boolean {
    return super.has(key) || this.#errors.has(key);
  }

  override set(): never {
    throw new TypeError("the copy of a mirror is read-only: use new Map(copy)");
  }

  override delete(): never {
    return this.set();
  }

  override clear(): never {
    return this.set();
  }
}

/** The copy of a prefix. It begins with a reload: the staged keys replace all keys at the next commit. */
export class MirrorCopy<T> {
  readonly entries = new Map<string, Entry<T>>();
  readonly errors = new Map<string, Error>();
  /** No key expires earlier. */
  nextExpiryMs = Infinity;

  readonly #prefix: string;
  readonly #type: Typed<T>["type"];
  readonly #maxBytes: number;
  #staged = new Map<string, Entry<T> | undefined>();
  #isReloading = true;
  /** With the staged changes. */
  #sizeBytes = 0;
  #frozen: FrozenItems<T> | undefined;

  constructor(prefix: string, type: Typed<T>["type"], maxBytes: number) {
    this.#prefix = prefix;
    this.#type = type;
    this.#maxBytes = maxBytes;
  }

  /** The items as they are now. They are copied at most once for each commit. */
  get frozen(): ReadonlyMap<string, T> {
    return (this.#frozen ??= new FrozenItems(this.entries, this.errors));
  }

  /** Drop the staged changes, and expect all keys again. */
  reload(): void {
    this.#staged.clear();
    this.#isReloading = true;
    this.#sizeBytes = 0;
  }

  /** Keep changes for the next commit. If the keys no longer fit, throw RequestError, after which `reload` is due. */
  stage(changes: Change[]): void {
    for (const change of changes) this.#stageEntry(change.key, change.deleted ? undefined : this.#buildEntry(change));

    if (this.#sizeBytes > this.#maxBytes) {
      const message =
        `the keys under ${JSON.stringify(this.#prefix)} need more than the mirror's ${this.#maxBytes} bytes, at` +
        ` ${OVERHEAD_BYTES} bytes for each key plus its name and value: raise maxBytes, or mirror a longer prefix`;
      throw new RequestError(message, { type: TOO_LARGE, outcome: "not-applied" });
    }
  }

  /** Return the keys whose values the node could not read. */
  listUnreadable(): string[] {
    return [...this.errors.keys()].filter((key) => !this.entries.get(key)!.value);
  }

  /** Stage a value that the node can read again. Return false if its key has changed meanwhile. */
  stageRepair(key: string, value: Value): boolean {
    const old = this.entries.get(key);
    if (this.#isReloading || this.#staged.has(key) || !old || old.value || old.version !== value.version) return false;
    this.#stageEntry(key, this.#buildEntry({ key, value, version: value.version, expiresAt: value.expiresAt }));
    return true;
  }

  #stageEntry(key: string, entry: Entry<T> | undefined): void {
    const committed = this.#isReloading ? undefined : this.entries.get(key);
    this.#sizeBytes += measure(key, entry) - measure(key, this.#staged.has(key) ? this.#staged.get(key) : committed);
    this.#staged.delete(key);
    if (entry || committed) this.#staged.set(key, entry);
  }

  /** Apply the staged changes, drop the keys that have expired at the moment of a page, and return what differs. */
  commit(page: ChangePage): Difference<T>[] {
    const staged = this.#staged;
    this.#staged = new Map();
    if (this.#isReloading) for (const key of this.entries.keys()) if (!staged.has(key)) staged.set(key, undefined);
    this.#isReloading = false;

    for (const entry of staged.values()) this.nextExpiryMs = Math.min(this.nextExpiryMs, entry?.expiresAtMs ?? Infinity);
    if (hasExpired(this.nextExpiryMs, page)) this.#stageExpiries(staged, page);

    const differences: Difference<T>[] = [];
    for (const [key, entry] of staged) {
      const old = this.entries.get(key);
      if (entry?.error) entry.lastValid = getValid(old);
      if (!old || !entry || old.error || entry.error || old.item !== entry.item) this.#frozen = undefined;

      if (entry) this.entries.set(key, entry);
      else this.entries.delete(key);
      if (entry?.error) this.errors.set(key, entry.error);
      else this.errors.delete(key);

      const [before, after] = [getValid(old), getValid(entry)];
      if (!haveSameContent(before?.value, after?.value)) differences.push([key, before, after]);
    }
    return differences;
  }

  /** Renewals leave `nextExpiryMs` too early, so this may find no key. A heap would grow with each renewal. */
  #stageExpiries(staged: Map<string, Entry<T> | undefined>, page: ChangePage): void {
    this.nextExpiryMs = Infinity;
    const check = (entry: Entry<T> | undefined, key: string) => {
      if (hasExpired(entry?.expiresAtMs, page)) {
        this.#sizeBytes -= measure(key, entry);
        staged.set(key, undefined);
      } else {
        this.nextExpiryMs = Math.min(this.nextExpiryMs, entry?.expiresAtMs ?? Infinity);
      }
    };
    staged.forEach(check);
    this.entries.forEach((entry, key) => staged.has(key) || check(entry, key));
  }

  /** Return the entry of a key that exists. A renewal keeps the item of the key. */
  #buildEntry(change: Pick<ListedKey, "key" | "value" | "version" | "expiresAt"> & { unreadable?: string }): Entry<T> {
    const { key, value, version, unreadable } = change;
    const expiresAtMs = change.expiresAt?.getTime();
    const entry: Entry<T> = { value, version, expiresAtMs, item: undefined, error: undefined, lastValid: undefined };
    const old = this.entries.get(key);
    try {
      if (unreadable) throw buildUnreadableError(unreadable);
      const isRenewal = this.#type && old && !old.error && haveSameContent(old.value, value);
      entry.item = isRenewal ? old.item : decode(key, value!, this.#type);
    } catch (error) {
      entry.error = error as Error;
    }
    return entry;
  }
}

function getValid<T>(entry: Entry<T> | undefined): Entry<T> | undefined {
  return entry?.error ? entry.lastValid : entry;
}

function measure(key: string, entry: Entry<unknown> | undefined): number {
  return entry ? key.length + (entry.value?.bytes.length ?? 0) + OVERHEAD_BYTES : 0;
}
