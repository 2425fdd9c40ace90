/**
 * How the console writes keys, sizes, times and numbers.
 */

import { element, setText } from "./elements.js";

const LAST_CHARACTERS = 24;
/** @type {Record<string, string>} */
const NAMES = { "\t": "TAB", "\n": "LF", "\r": "CR", " ": "SPACE" };
// Characters that are invisible, or that change how their neighbours look.
const INVISIBLE =
  /([\u0000-\u001f\u007f-\u009f\u00ad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]|^ | $)/u;
const RELATIVE = new Intl.RelativeTimeFormat("en");
/** @type {[Intl.RelativeTimeFormatUnit, number][]} */
const UNITS = [
  ["year", 31_557_600],
  ["month", 2_629_800],
  ["day", 86_400],
  ["hour", 3600],
  ["minute", 60],
  ["second", 1],
];

/**
 * Return a key with names such as ‹TAB› for its invisible characters. A long key loses its middle.
 *
 * @param {string} key
 * @param {number} most characters
 * @returns {(Node | string)[]}
 */
export function shownKey(key, most = 160) {
  const characters = Array.from(key);
  if (characters.length <= most) return visible(key);
  const first = characters.slice(0, most - LAST_CHARACTERS).join("");
  const last = characters.slice(-LAST_CHARACTERS).join("");
  return [...visible(first), element("span", { class: "special" }, "…"), ...visible(last)];
}

/**
 * Return what `shownKey` shows as text.
 *
 * @param {string} key
 */
export function plainKey(key) {
  return shownKey(key)
    .map((part) => (typeof part === "string" ? part : part.textContent))
    .join("");
}

/** @param {string} text */
function visible(text) {
  const parts = text.split(INVISIBLE).map((part, at) => (at % 2 === 0 ? part : named(part)));
  return parts.filter((part) => part !== "");
}

/** @param {string} character */
function named(character) {
  const code = `U+${character.codePointAt(0)?.toString(16).toUpperCase().padStart(4, "0")}`;
  return element("span", { class: "special", title: code }, `‹${NAMES[character] ?? code}›`);
}

/**
 * Return a size in binary units.
 *
 * @param {number} size bytes
 */
export function bytes(size) {
  if (size < 1024) return `${size} B`;
  return size < 1024 ** 2 ? `${(size / 1024).toFixed(1)} KiB` : `${(size / 1024 ** 2).toFixed(1)} MiB`;
}

/**
 * Return how long ago a moment was, or how far off it is. `updateTimes` keeps the text current.
 *
 * @param {Date} moment
 */
export function relativeTime(moment) {
  const shown = element("time", { class: "relative", datetime: moment.toISOString(), title: dateAndTime(moment) });
  updateTime(shown);
  return shown;
}

/** Update every relative time on the page. */
export function updateTimes() {
  document.querySelectorAll("time.relative").forEach(updateTime);
}

/** @param {Element} shown */
function updateTime(shown) {
  const seconds = (Date.parse(shown.getAttribute("datetime") ?? "") - Date.now()) / 1000;
  const [unit, size] = UNITS.find(([, size]) => Math.abs(seconds) >= size) ?? ["second", 1];
  setText(shown, Math.abs(seconds) < 1 ? "now" : RELATIVE.format(Math.trunc(seconds / size), unit));
}

/**
 * Return when a version was written: its last timestamp of 24 hex digits begins with the Unix milliseconds.
 *
 * @param {string} version
 */
export function timeOf(version) {
  return new Date(parseInt(version.slice(-24, -12), 16));
}

/** @param {Date} moment */
export function dateAndTime(moment) {
  return moment.toLocaleString([], { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });
}

/**
 * Return a number with three significant digits, or "–" if there is none.
 *
 * @param {number | null | undefined} value
 */
export function number(value) {
  return Number.isFinite(value) ? Number(value).toLocaleString("en", { maximumSignificantDigits: 3 }) : "–";
}

/**
 * Return a count with its noun: "1 key", "2 keys".
 *
 * @param {number} count
 * @param {string} noun
 */
export function counted(count, noun) {
  return `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
}
