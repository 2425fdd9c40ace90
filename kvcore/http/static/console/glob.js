/**
 * The patterns of `kvctl list --match`: `*`, `?`, `[a-z]`, `[^a-z]`, `[!a-z]`, and `\` to escape. Any text is a valid
 * pattern. A test compares this module with kvcore/cli/_glob.py.
 */

const TOKEN = /\[(?<negation>[!^]?)(?<members>(?:\\.|[^\\\]])+)\]|\\?(?<literal>.)/gsu;
const CHARACTER_OR_RANGE = /\\?(.)(?:-\\?(.))?/gsu;
const STAR = Symbol("any text");

export class Glob {
  /** @type {(typeof STAR | ((character: string) => boolean))[]} */
  #tokens;

  /** @param {string} pattern */
  constructor(pattern) {
    /** Every name that matches begins with this text. */
    this.prefix = pattern.split(/[*?[\\]/)[0];
    this.#tokens = Array.from(pattern.matchAll(TOKEN), parseToken);
  }

  /**
   * Return true if a whole name matches.
   *
   * A regular expression for `*a*a*a*a*b` would freeze the page on a long name, because it tries every length for every
   * star. It is enough to let the last star take one more character after a mismatch.
   *
   * @param {string} name
   */
  test(name) {
    const characters = Array.from(name);
    let [index, position] = [0, 0];
    let afterStar = null;

    while (position < characters.length) {
      const token = this.#tokens[index];
      if (token === STAR) {
        index += 1;
        afterStar = { index, position };
      } else if (token?.(characters[position])) {
        index += 1;
        position += 1;
      } else if (afterStar !== null) {
        afterStar.position += 1;
        ({ index, position } = afterStar);
      } else return false;
    }
    return this.#tokens.slice(index).every((token) => token === STAR);
  }
}

/** @param {RegExpExecArray} token */
function parseToken(token) {
  const { negation, members, literal } = token.groups;
  if (token[0] === "*") return STAR;
  if (token[0] === "?") return () => true;
  if (members === undefined) return (/** @type {string} */ character) => character === literal;

  const ranges = Array.from(members.matchAll(CHARACTER_OR_RANGE), ([, first, last = first]) =>
    [first.codePointAt(0), last.codePointAt(0)].sort((a, b) => a - b),
  );
  return (/** @type {string} */ character) => {
    const code = character.codePointAt(0);
    const isMember = ranges.some(([low, high]) => low <= code && code <= high);
    return negation ? !isMember : isMember;
  };
}
