/**
 * A time to live as people type it: `90`, `1h30m`, `30 min`, `1.5 hours` or `never`.
 */

const DAY_S = 86_400;
/** The limit of the node. */
const MAX_TTL_S = 100 * 366 * DAY_S;
/** @type {[RegExp, number][]} */
const UNITS = [
  [/^(s|secs?|seconds?)$/, 1],
  [/^(m|mins?|minutes?)$/, 60],
  [/^(h|hrs?|hours?)$/, 3600],
  [/^(d|days?)$/, DAY_S],
  [/^(w|wks?|weeks?)$/, 7 * DAY_S],
];
/** Three decimals are left out, because `1.000` means a thousand in many countries. */
const PART = /(\d+(?:\.\d\d?)?)\s*([a-z]+)(?:\s+and\s+|,?\s*)/gy;
/** A capital M as the first unit, as in `6M` or `1M 15d`. Before seconds, it can only mean minutes. */
const MINUTES_OR_MONTHS = /^\s*[\d.]+\s*M(?![A-Za-z]|\s*[\d.]+\s*[sS])/;
const ADVICE = "Enter for example 90s, 15m, 1h30m, 7d, 2w or never.";

/**
 * Return the seconds of a time to live, or what is wrong with it. An empty text and `never` have neither.
 *
 * @param {string} input
 * @returns {{ttl?: number, mistake?: string}}
 */
export function parseTtl(input) {
  const text = input.trim().toLowerCase();
  if (text === "" || text === "never") return {};
  if (MINUTES_OR_MONTHS.test(input)) return { mistake: "“M” may mean minutes or months. Use “min”, or days such as 30d." };

  const seconds = /^\d+$/.test(text) ? Number(text) : addParts(text);
  if (Number.isNaN(seconds)) return { mistake: `Use seconds, minutes, hours, days or weeks. ${ADVICE}` };
  if (seconds < 1) return { mistake: "The shortest time to live is 1 second. To keep the key for good, enter “never”." };
  if (seconds > MAX_TTL_S) return { mistake: "The longest time to live is 100 years. To keep the key for good, enter “never”." };
  return { ttl: Math.round(seconds) };
}

/**
 * Return the seconds of a text such as `1h 30m`, or NaN if some of it is not a number with a unit.
 *
 * @param {string} text
 */
function addParts(text) {
  let [seconds, length] = [0, 0];
  for (const [part, number, unit] of text.matchAll(PART)) {
    seconds += Number(number) * (UNITS.find(([names]) => names.test(unit))?.[1] ?? NaN);
    length += part.length;
  }
  return length === text.length ? seconds : NaN;
}
