import { parseExactly } from "./json.js";

/** `Uint8Array<ArrayBuffer>`, written so that TypeScript before 5.7 understands it. */
export type Bytes = ReturnType<Uint8Array["slice"]>;

let decoder: TextDecoder | undefined; // created on first use, because Jest with jsdom lacks the class
const INTEGER = /^-?\d+$/;

/** The value of a key at one version. */
export class Value {
  constructor(
    readonly bytes: Bytes,
    readonly mediaType: string,
    readonly version: string,
    readonly expiresAt: Date | undefined,
  ) {}

  /**
   * Return the value as text. A JSON string has its quotes.
   * @throws TypeError if the value is not UTF-8.
   */
  text(): string {
    decoder ??= new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
    return decoder.decode(this.bytes);
  }

  /**
   * Return the value, decoded from JSON. Nothing checks that it has the type `T`.
   * @throws SyntaxError if the value is not JSON, and RangeError if it has an integer that a number would round.
   */
  json<T = unknown>(): T {
    return parseExactly(this.text().trim(), "use bigint() for a counter, or else text()") as T;
  }

  /**
   * Return the exact value of a counter.
   * @throws SyntaxError if the value is not an integer.
   */
  bigint(): bigint {
    const text = this.text().trim();
    if (!INTEGER.test(text)) throw new SyntaxError("the value is not an integer");
    return BigInt(text);
  }
}
