/**
 * Formatting of keys, sizes, times and numbers.
 */

import { nodeNow } from "./clock.js";
import { element, setText } from "./elements.js";

const SUFFIX_LENGTH = 24;
const SIZE_UNITS = ["KiB", "MiB", "GiB", "TiB"];
/** @type {Record<string, string>} */
const CHARACTER_NAMES = { "\t": "TAB", "\n": "LF", "\r": "CR", " ": "SPACE" };
// Characters that are invisible, or that change how their neighbours look.
const INVISIBLE =
  /([\u0000-\u001f\u007f-\u009f\u00ad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb]|^ | $)/u;
const ADDRESS = /((?:[\w.-]{1,253}|\[[\da-f:.]{2,45}\]):\d{1,5})\b/i;
const RELATIVE = new Intl.RelativeTimeFormat("en");
const RELATIVE_SHORT = new Intl.RelativeTimeFormat("en", { style: "narrow" });
/** @type {[Intl.RelativeTimeFormatUnit, number][]} */
const UNITS = [
  ["year", 31_557_600],
  ["month", 2_629_800],
  ["day", 86_400],
  ["hour", 3600],
  ["minute", 60],
  ["second", 1],
];
// Times are rounded down, so that they never overstate the time left for an undo. A small count would lose too much,
// so below these counts a time gets the next smaller unit: "in 47 hours" instead of "in 1 day".
const MIN_FUTURE_COUNT = 3;
const MIN_PAST_COUNT = 2;

/**
 * Return a key with names such as ‹TAB› for its invisible characters. A long key loses its middle.
 *
 * @param {string} key
 * @param {number} maxLength characters
 * @returns {(Node | string)[]}
 */
export function renderKey(key, maxLength = 160) {
  const characters = Array.from(key);
  if (characters.length <= maxLength) return escapeInvisible(key);
  const first = characters.slice(0, maxLength - SUFFIX_LENGTH).join("");
  const last = characters.slice(-SUFFIX_LENGTH).join("");
  return [...escapeInvisible(first), element("span", { class: "special" }, "…"), ...escapeInvisible(last)];
}

/**
 * Return what `renderKey` shows as text.
 *
 * @param {string} key
 */
export function formatKey(key) {
  return renderKey(key)
    .map((part) => (typeof part === "string" ? part : part.textContent))
    .join("");
}

/**
 * Return a line of a value with names for its invisible characters. Its indentation stays as it is.
 *
 * @param {string} line
 */
export function formatLine(line) {
  const start = Math.max(line.search(/[^ \t]/), 0);
  // The names are plain text here, because thousands of elements, one for each character, would freeze the page.
  const parts = line.slice(start).split(INVISIBLE);
  return line.slice(0, start) + parts.map((part, index) => (index % 2 === 0 ? part : getCharacterName(part))).join("");
}

/** @param {string} text */
function escapeInvisible(text) {
  const parts = text.split(INVISIBLE).map((part, index) => (index % 2 === 0 ? part : renderCharacterName(part)));
  return parts.filter((part) => part !== "");
}

/** @param {string} character */
function renderCharacterName(character) {
  return element("span", { class: "special", title: getCode(character) }, getCharacterName(character));
}

/** @param {string} character */
function getCharacterName(character) {
  return `‹${CHARACTER_NAMES[character] ?? getCode(character)}›`;
}

/** @param {string} character */
function getCode(character) {
  return `U+${character.codePointAt(0)?.toString(16).toUpperCase().padStart(4, "0")}`;
}

/**
 * Return a text in which each `host:port` stays on one line. An address that is longer than a line breaks in its host.
 *
 * @param {string} text
 * @returns {(Node | string)[]}
 */
export function renderAddresses(text) {
  return text.split(ADDRESS).map((part, index) => {
    if (index % 2 === 0) return part;
    const colon = part.lastIndexOf(":");
    return element("span", { class: "address" }, part.slice(0, colon), element("span", {}, part.slice(colon)));
  });
}

/**
 * Return a text with the parts between backticks as code.
 *
 * @param {string} text
 */
export function renderCode(text) {
  return text.split("`").map((part, index) => (index % 2 === 0 ? part : element("code", {}, part)));
}

/**
 * Return a size in binary units.
 *
 * @param {number} size bytes
 */
export function formatBytes(size) {
  if (size < 1024) return `${size} B`;
  const exponent = Math.min(Math.floor(Math.log2(size) / 10), SIZE_UNITS.length);
  return `${formatNumber(size / 1024 ** exponent)} ${SIZE_UNITS[exponent - 1]}`;
}

/**
 * Return how long ago a moment was, or how far off it is. `updateTimes` keeps the text current.
 *
 * @param {Date} date
 * @param {{isShort?: boolean, pastText?: string}} options `isShort`: "in 5m". `pastText`: shown once it has passed.
 */
export function relativeTime(date, { isShort = false, pastText } = {}) {
  const timeElement = element("time", { class: "relative", datetime: date.toISOString(), title: formatDateTime(date) });
  timeElement.classList.toggle("short", isShort);
  if (pastText) timeElement.dataset.past = pastText;
  updateTime(timeElement);
  return timeElement;
}

/** Update every relative time on the page. */
export function updateTimes() {
  document.querySelectorAll("time.relative").forEach(updateTime);
}

/** @param {Element} timeElement */
function updateTime(timeElement) {
  const seconds = (Date.parse(timeElement.getAttribute("datetime") ?? "") - nodeNow()) / 1000;
  const minCount = seconds > 0 ? MIN_FUTURE_COUNT : MIN_PAST_COUNT;
  const [unit, size] = UNITS.find(([, size]) => Math.abs(seconds) >= minCount * size) ?? ["second", 1];
  const format = timeElement.classList.contains("short") ? RELATIVE_SHORT : RELATIVE;
  const text = Math.abs(seconds) < 1 ? "now" : format.format(Math.trunc(seconds / size), unit);
  setText(timeElement, (seconds < 0 && timeElement.getAttribute("data-past")) || text);
}

/**
 * Return when a version was written: its last timestamp of 24 hex digits begins with the Unix milliseconds.
 *
 * @param {string} version
 */
export function parseVersionTime(version) {
  return new Date(parseInt(version.slice(-24, -12), 16));
}

/** @param {Date} date */
export function formatDateTime(date) {
  return date.toLocaleString([], { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });
}

/**
 * Return a number with one decimal if it is below 10, and else with none. "–" if there is no number.
 *
 * @param {number | null | undefined} value
 */
export function formatNumber(value) {
  if (typeof value !== "number") return "–";
  if (value > 0 && value < 0.05) return "<0.1"; // a low rate of errors must not look like none
  return value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
}

/** @param {number} perSecond */
export function formatRate(perSecond) {
  return `${formatNumber(perSecond)}/s`;
}

/** @param {number | null | undefined} seconds */
export function formatDuration(seconds) {
  if (typeof seconds !== "number") return "–";
  return seconds < 1 ? `${formatNumber(seconds * 1000)} ms` : `${formatNumber(seconds)} s`;
}

/**
 * Return a time span in the largest unit that needs no fraction: "5 minutes", but "90 seconds".
 *
 * @param {number} seconds
 */
export function formatTimeSpan(seconds) {
  if (seconds > 0 && seconds < 1) return `${(seconds * 1000).toLocaleString("en")} ms`;
  const [unit, size] = UNITS.find(([, size]) => seconds >= size && seconds % size === 0) ?? ["second", 1];
  return formatCount(seconds / size, unit);
}

/**
 * Return a share in percent. It keeps a decimal, because a hit rate of 99.6% is not 100%.
 *
 * @param {number | null | undefined} ratio 0 to 1
 */
export function formatPercent(ratio) {
  return typeof ratio === "number" ? ratio.toLocaleString("en", { style: "percent", maximumFractionDigits: 1 }) : "–";
}

/**
 * Return a count with its noun: "1 key", "2 keys".
 *
 * @param {number} count
 * @param {string} noun
 */
export function formatCount(count, noun) {
  return `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
}

/** @param {string} text */
export function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/**
 * Return a message of the node with a capital letter and a full stop. An empty message stays empty.
 *
 * @param {string} message
 */
export function formatSentence(message) {
  return message && capitalize(message).replace(/\.?$/, ".");
}
