/**
 * The transactions that write the key of a lock together with the keys that the lock carries. `carried_keys.py` of the
 * Python client explains why each one expects the versions from the last one.
 */

import { ConditionFailedError, RequestError, TOO_LARGE, ValueGoneError } from "./errors.js";
import { checkText } from "./json.js";
import { encodeValue, isWrite, JSON_TYPE } from "./requests.js";
import type { Check, Operation, Result } from "./types.js";
import type { Value } from "./value.js";

/** A transaction has at most 1,000 operations, and the one that acquires a lock needs two for each key. */
const MAX_KEYS = 499;
/** In place of a version: the key is carried only if a request writes it before the next transaction succeeds. */
const UNKNOWN = "";

export type Put = Extract<Operation, { op: "put" }>;
export type Transact = (operations: readonly (Operation | Check)[]) => Promise<Result[]>;
type Versions = ReadonlyMap<string, string>;

/** Return the write of a carried key. The value is encoded now, because the caller may change its object later. */
export function buildPut(lockName: string, key: string, value: unknown, ttlSeconds: number): Put {
  if (checkText("key", key) === lockName) {
    throw new TypeError(`the lock ${JSON.stringify(lockName)} cannot carry its own key, whose value names the holder`);
  }

  const body = encodeValue(value, undefined);
  if (typeof body !== "string") return { op: "put", key, value: body, ttlSeconds };
  return { op: "put", key, value: new TextEncoder().encode(body), mediaType: JSON_TYPE, ttlSeconds };
}

/**
 * The keys of one holder, beginning with the lock's own. A `put`, a renewal and the release may run at once. The methods
 * throw ConditionFailedError if the lock is not this holder's.
 */
export class LockKeys {
  readonly #name: string;
  readonly #holder: string;
  readonly #ttlSeconds: number;
  readonly #firstPuts: Put[];
  #versions: Versions;

  constructor(name: string, holder: string, ttlSeconds: number, puts: readonly Put[]) {
    checkCount(puts.length);
    this.#name = name;
    this.#holder = holder;
    this.#ttlSeconds = ttlSeconds;
    this.#firstPuts = [{ op: "put", key: name, value: holder, ttlSeconds, ifAbsent: true }, ...puts];
    this.#versions = new Map(this.#firstPuts.map(({ key }) => [key, UNKNOWN]));
  }

  check(): Check {
    return { op: "check", key: this.#name, value: this.#holder };
  }

  /** Return the keys besides the lock's own. */
  listCarried(): Set<string> {
    return new Set([...this.#versions].filter(([key, version]) => version && key !== this.#name).map(([key]) => key));
  }

  /** Write the keys if the lock is free, and return the fencing token. */
  async create(transact: Transact): Promise<string> {
    // A renewal reads the values. With these reads, a token or a size that does not allow that fails now.
    this.#versions = await write(transact, [...this.#firstPuts, ...this.#firstPuts.map(({ key }) => buildGet(key))]);
    return this.#versions.get(this.#name)!;
  }

  /** Give all keys their TTL again, and write `put` with them. */
  renew(transact: Transact, put?: Put): Promise<void> {
    return this.#commit(transact, (key, ifMatch) => ({ op: "expire", key, ttlSeconds: this.#ttlSeconds, ifMatch }), put);
  }

  /** Write a key, and renew the others. Only one call may run at a time. */
  async put(transact: Transact, put: Put): Promise<void> {
    const isNew = !this.#versions.has(put.key);
    if (isNew) {
      checkCount(this.#versions.size);
      await transact([buildGet(put.key)]); // a key that the holder cannot read must never be a part of a renewal
    }
    try {
      await this.renew(transact, put);
    } catch (error) {
      if (isNew && error instanceof RequestError) this.#versions = new Map([...this.#versions].filter(([key]) => key !== put.key));
      throw error;
    }
  }

  delete(transact: Transact): Promise<void> {
    return this.#commit(transact, (key, ifMatch) => ({ op: "delete", key, ifMatch }));
  }

  /** Run an operation on each key. Repeat that until the versions are those of the store. */
  async #commit(transact: Transact, build: (key: string, version: string) => Operation, put?: Put): Promise<void> {
    for (;;) {
      if (put && !this.#versions.has(put.key)) this.#versions = new Map(this.#versions).set(put.key, UNKNOWN);
      const known = this.#versions;
      if (known.get(this.#name) === UNKNOWN) {
        this.#learn(known, await this.#read(transact, known));
        continue;
      }

      const others = [...known].filter(([key, version]) => version !== UNKNOWN && key !== put?.key);
      const operations = [this.check(), ...others.map((entry) => build(...entry)), ...(put ? [put, buildGet(put.key)] : [])];
      try {
        const written = await write(transact, operations).catch(async (error: unknown) => {
          // A store can refuse the values of others before it tests their versions.
          const checks = [...known].flatMap(([key, ifMatch]): Check[] => (ifMatch ? [{ op: "check", key, ifMatch }] : []));
          if (isTooLarge(error)) await transact([this.check(), ...checks]);
          throw error;
        });
        return this.#learn(known, written);
      } catch (error) {
        if (!(error instanceof ConditionFailedError) || !error.operations[0]?.index) throw error;
        this.#learn(known, await this.#findVersions(transact, known, error));
      }
    }
  }

  /** Return the versions of the holder's keys after a failed transaction. */
  async #findVersions(transact: Transact, known: Versions, error: ConditionFailedError): Promise<Versions> {
    const changed = new Map(error.operations.map(({ key, version }) => [key, version ?? UNKNOWN]));
    // A `put` that is on its way may still take one of these keys back.
    if (!changed.has(this.#name)) return new Map([...known].map(([key, version]) => [key, changed.has(key) ? UNKNOWN : version]));
    return known.size === 1 ? changed : this.#read(transact, known);
  }

  /** Return the versions of the holder's keys, after a request whose result is not known. */
  async #read(transact: Transact, known: Versions): Promise<Versions> {
    const keys = [...known.keys()];
    let values;
    try {
      values = (await transact([this.check(), ...keys.map(buildGet)])).slice(1) as (Value | undefined)[];
    } catch (error) {
      if (!isTooLarge(error) || known.size < 3) throw error;
      // Others have written large values, so read two halves, each with the lock's key.
      const getHalf = (rest: number) => new Map([...known].filter((_, index) => !index || index % 2 === rest));
      const first = await this.#read(transact, getHalf(0));
      const second = await this.#read(transact, getHalf(1));
      return new Map([...first, ...second]).set(this.#name, first.get(this.#name)!); // if the lock has moved on, read again
    }

    const versions = new Map<string, string>();
    for (const [index, key] of keys.entries()) {
      const value = values[index];
      const sharesExpiry = value?.expiresAt?.getTime() === values[0]!.expiresAt?.getTime();
      if (value && (sharesExpiry || value.version === known.get(key))) versions.set(key, value.version);
    }
    return versions;
  }

  /** Replace the versions, unless another request has done so. The next request notices outdated ones. */
  #learn(known: Versions, versions: Versions): void {
    if (this.#versions !== known) return;
    this.#versions = versions;

    const keys = [...known.keys()].filter((key) => known.get(key) && !versions.get(key));
    if (keys.length) {
      const [name, list] = [JSON.stringify(this.#name), JSON.stringify(keys)];
      console.warn(`kvcore: The lock ${name} no longer carries ${list}, because of a write outside of it`);
    }
  }
}

/** Run a transaction, and return the new version of each key that it writes. */
async function write(transact: Transact, operations: readonly (Operation | Check)[]): Promise<Versions> {
  const results = await transact(operations).catch((error: unknown) => {
    // An earlier attempt has succeeded, and its results still have their versions.
    if (error instanceof ValueGoneError) return error.results as Result[];
    if (!(error instanceof RequestError)) throw error;
    // The caller knows the keys, but not the numbers of these operations.
    const name = (_: string, index: string) => `the key ${JSON.stringify(operations[Number(index)]!.key.slice(0, 200))}`;
    throw new RequestError(error.message.replace(/^operation (\d+)/, name), { ...error });
  });
  return new Map(operations.flatMap((each, index) => (isWrite(each) ? [[each.key, results[index]!.version]] : [])));
}

function checkCount(count: number): void {
  if (count > MAX_KEYS) throw new TypeError(`a lock can carry at most ${MAX_KEYS} keys: put several values into one key`);
}

function isTooLarge(error: unknown): boolean {
  return error instanceof RequestError && error.type === TOO_LARGE;
}

function buildGet(key: string): Operation {
  return { op: "get", key };
}
