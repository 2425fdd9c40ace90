/**
 * The Dead letters view: accepted writes that the store refused.
 */

import { ActionQueue } from "./actions.js";
import { buildKeysUrl } from "./address.js";
import { Problem, requestJson, request } from "./api.js";
import { button, byId, element, ignoreRepeats, setChildren, setEmptyState, setProperties } from "./elements.js";
import {
  formatBytes,
  formatCount,
  formatDateTime,
  formatKey,
  relativeTime,
  renderAddresses,
  renderKey,
  parseVersionTime,
} from "./format.js";
import { loadImage } from "./image.js";
import { indentJson, getRawMember } from "./json.js";
import { clearNotices, showActionError, showError, showResult } from "./notices.js";
import { confirmAction } from "./confirm.js";
import { decode, hexDump } from "./value.js";

/**
 * @typedef {object} DeadLetter
 * @property {string} id
 * @property {string} key
 * @property {"put" | "delete"} op
 * @property {string} version
 * @property {string} reason
 * @property {number} size
 * @property {string} media_type
 * @property {string | null} expires_at
 */

/**
 * @typedef {object} ReplayResult
 * @property {string} id
 * @property {string} key
 * @property {"stored" | "superseded" | "expired" | "refused" | "skipped"} result
 * @property {string} [reason]
 */

const LIMIT = 1000;
const PREVIEW_CHARACTERS = 20_000;
const MAX_LISTED_KEYS = 10;
/** The node searches, moves and removes letters one by one, and each of these steps may take 30 seconds. */
const ACTION_TIMEOUT_MS = 120_000;
/** @type {Record<string, string>} */
const SKIP_REASONS = {
  deleted: "The key was deleted since.",
  "too-old": "The write is so old that the key may have been deleted since.",
};
const PROGRESS = { replay: "Replaying", discard: "Discarding" };
/** Why a replay has removed a letter without storing it. */
const UNSTORED_REASONS = { superseded: "superseded by a newer write", expired: "expired" };

/** @type {HTMLTableSectionElement} */
const rows = byId("letters").tBodies[0];
/** @type {HTMLInputElement} */
const selectAll = byId("select-all");

/** The letters in the table. @type {DeadLetter[]} */
let letters = [];
/** The actions that run or wait, as JSON. @type {Set<string>} */
const pendingActions = new Set();
const actions = new ActionQueue();

/** Connect the buttons. */
export function startDeadLetters() {
  byId("reload-letters").addEventListener("click", () => {
    clearNotices();
    void listDeadLetters();
  });
  selectAll.addEventListener("change", () => {
    getCheckboxes().forEach((checkbox) => (checkbox.checked = selectAll.checked));
    showSelection();
  });
  rows.addEventListener("change", showSelection);
  byId("replay-selected").addEventListener("click", () => void replay(selectedIds()));
  byId("discard-selected").addEventListener("click", () => void discard(selectedIds()));
  byId("close-letter").addEventListener("click", () => (byId("letter").hidden = true));
}

/** List the dead letters. */
export async function listDeadLetters() {
  /** @type {DeadLetter[]} */
  let listed = [];
  let emptyState = ["There are no dead letters.", "If the store refuses a queued write, it appears here."];
  try {
    listed = (await requestJson(`/admin/dead-letters?limit=${LIMIT}`, { scope: "admin" })).data;
  } catch (error) {
    emptyState = ["", ""];
    if (error instanceof Problem && error.status === 501)
      emptyState = [
        "This node has no queue that keeps dead letters.",
        "If the store refuses a write, the client gets an error.",
      ];
    else showError("letters-alert", error);
  }

  // A queue may move the letters that it has read to its end, so each listing can have another order.
  letters = listed.sort((a, b) => parseVersionTime(a.version) - parseVersionTime(b.version) || (a.version < b.version ? -1 : 1));
  const selected = new Set(selectedIds());
  setChildren(rows, ...letters.map(createRow));
  getCheckboxes().forEach((checkbox) => (checkbox.checked = selected.has(checkbox.value)));
  byId("letters").hidden = letters.length === 0;
  byId("letter").hidden = true;
  byId("letters-note").textContent = letters.length < LIMIT ? "" : `These are the first ${LIMIT}. There may be more.`;
  if (letters.length === 0) setEmptyState(byId("letters-note"), ...emptyState);
  showSelection();
}

/** @param {DeadLetter} letter */
function createRow(letter) {
  const { id, key, op, reason, size, version } = letter;
  return element(
    "tr",
    { "data-id": id, "data-focus": getShowButtonSelector(id) },
    element("td", {}, element("input", { type: "checkbox", value: id, "aria-label": `Select ${formatKey(key)}` })),
    element("th", { scope: "row", class: "key" }, element("a", { href: buildKeysUrl("", { key }) }, ...renderKey(key))),
    element("td", {}, ...renderAddresses(reason)),
    // A phone hides the wide cells, and a delete must not look like a put there.
    op === "delete" ? element("td", {}, "delete") : element("td", { class: "wide" }, `put, ${formatBytes(size)}`),
    element("td", { class: "wide" }, relativeTime(parseVersionTime(version))),
    element(
      "td",
      { class: "actions" },
      button("Show", () => void open(letter), { class: "small" }),
      button("Replay", ignoreRepeats(() => void replay([id])), { class: "small" }),
      button("Discard", () => void discard([id]), { class: "small danger apart" }),
    ),
  );
}

/** @param {string} id of a letter */
function getShowButtonSelector(id) {
  return `#letters [data-id=${CSS.escape(id)}] button`;
}

/** @returns {HTMLInputElement[]} */
function getCheckboxes() {
  return [...rows.querySelectorAll("input")];
}

function selectedIds() {
  return getCheckboxes()
    .filter((checkbox) => checkbox.checked)
    .map((checkbox) => checkbox.value);
}

function showSelection() {
  const count = selectedIds().length;
  byId("selection").hidden = count === 0;
  byId("selection-count").textContent = `${count} selected`;
  selectAll.checked = count > 0 && count === getCheckboxes().length;
  selectAll.indeterminate = count > 0 && !selectAll.checked;
}

/** @param {DeadLetter} letter */
async function open({ id, key, op, reason, version, media_type: mediaType, expires_at: expiresAt }) {
  clearNotices();
  try {
    const response = await request(`/admin/dead-letters/${encodeURIComponent(id)}`, { scope: "admin" });
    const value = op === "delete" ? "This write is a delete. It has no value." : await renderValue(response, mediaType);
    setChildren(byId("letter-key"), ...renderKey(key));
    setProperties(byId("letter-properties"), [
      ["Reason", ...renderAddresses(reason)],
      ["Accepted", formatDateTime(parseVersionTime(version))],
      ["Media type", mediaType || "–"],
      ["Expires", expiresAt === null ? "never" : formatDateTime(new Date(expiresAt))],
      ["Version", element("code", {}, version)],
    ]);
    const isLong = typeof value === "string" && value.length > PREVIEW_CHARACTERS;
    setChildren(byId("letter-value"), isLong ? `${value.slice(0, PREVIEW_CHARACTERS)}…` : value);
    byId("letter").dataset.focus = getShowButtonSelector(id);
    byId("letter").hidden = false;
    byId("letter-key").focus({ preventScroll: true });
    byId("letter").scrollIntoView({ block: "start" }); // it is below the list
  } catch (error) {
    showError("letters-alert", error);
  }
}

/**
 * @param {Response} response
 * @param {string} mediaType
 */
async function renderValue(response, mediaType) {
  const body = await response.text();
  const json = getRawMember(body, "data", "value");
  if (json !== null) return indentJson(json);
  const value = Uint8Array.from(atob(JSON.parse(body).data.value_base64 ?? ""), (byte) => byte.charCodeAt(0));
  return (await loadImage(value, mediaType)) ?? decode(value, mediaType)?.text ?? hexDump(value);
}

/**
 * @param {string[]} ids
 * @param {boolean} force also replay the letters that may bring back a deleted key
 */
async function replay(ids, force = false) {
  const data = await send("replay", { ids, force });
  if (data === null) return;

  /** @type {{replayed: number, skipped?: ReplayResult[], results?: ReplayResult[]}} */
  const { replayed, skipped = [], results = [] } = data;
  const refused = results.filter(({ result }) => result === "refused");
  const missing = ids.length - replayed - refused.length - skipped.length;
  const summary = replayed > 0 || missing > 0 ? `Replayed ${formatCount(replayed, "dead letter")}.` : "";
  showResult(`${summary}${describeUnstored(results)}${describeMissing(missing)}`);

  const [first, ...others] = [...describeRefused(refused), ...describeSkipped(skipped)];
  if (first) showActionError("letters-alert", "Replaying dead letters", first, ...others);
}

/** @param {ReplayResult[]} results */
function describeUnstored(results) {
  const sentences = Object.entries(UNSTORED_REASONS).map(([name, reason]) => {
    const keys = results.filter(({ result }) => result === name).map(({ key }) => formatKey(key));
    if (keys.length === 0) return "";
    return ` Not stored, because ${reason}: ${keys[0]}${keys.length > 1 ? ` and ${keys.length - 1} more` : ""}.`;
  });
  return sentences.join("");
}

/** @param {ReplayResult[]} refused */
function describeRefused(refused) {
  if (refused.length === 0) return [];
  return [
    `${formatCount(refused.length, "dead letter")} ${refused.length === 1 ? "was" : "were"} refused again.`,
    renderList(refused.map(({ key, reason }) => `${formatKey(key)}: ${reason}`)),
  ];
}

/** @param {ReplayResult[]} skipped */
function describeSkipped(skipped) {
  if (skipped.length === 0) return [];
  return [
    `Skipped ${formatCount(skipped.length, "dead letter")}, so that no deleted key comes back.`,
    renderList(skipped.map(({ key, reason }) => `${formatKey(key)}: ${SKIP_REASONS[reason]}`)),
    button("Replay anyway", ignoreRepeats(() => void replay(skipped.map(({ id }) => id), true)), { class: "danger" }),
  ];
}

/** @param {string[]} lines */
function renderList(lines) {
  const rest = lines.length > MAX_LISTED_KEYS ? [`${lines.length - MAX_LISTED_KEYS} more.`] : [];
  return element("ul", {}, ...[...lines.slice(0, MAX_LISTED_KEYS), ...rest].map((line) => element("li", {}, line)));
}

/** @param {number} count of the letters that the node has not found */
function describeMissing(count) {
  return count > 0 ? ` ${count} ${count === 1 ? "was" : "were"} no longer there.` : "";
}

/** @param {string[]} ids */
async function discard(ids) {
  const names = letters.filter(({ id }) => ids.includes(id)).map(({ key, op }) => formatKey(key) + (op === "delete" ? " (delete)" : ""));
  const loss = ids.length === 1 ? "This write is then lost." : "These writes are then lost.";
  if (!(await confirmAction("Discard", `Discard ${formatCount(ids.length, "dead letter")}? ${loss}`, { names }))) return;

  const data = await send("discard", { ids });
  if (data !== null)
    showResult(`Discarded ${formatCount(data.discarded, "dead letter")}.${describeMissing(ids.length - data.discarded)}`);
}

/**
 * Send an action after all earlier ones. Return the result, or null after an error or for a repeated tap.
 *
 * @param {"replay" | "discard"} action
 * @param {{ids: string[], force?: boolean}} body
 */
async function send(action, body) {
  const name = JSON.stringify([action, body]);
  if (pendingActions.has(name)) return null;

  clearNotices();
  pendingActions.add(name);
  return actions.add(`${PROGRESS[action]}…`, () => sendNow(action, body)).finally(() => pendingActions.delete(name));
}

/**
 * Send an action, and list the letters again. Return the result, or null after an error.
 *
 * @param {"replay" | "discard"} action
 * @param {{ids: string[], force?: boolean}} body
 */
async function sendNow(action, body) {
  try {
    const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
    const { data } = await requestJson(`/admin/dead-letters/${action}`, { ...options, scope: "admin", timeoutMs: ACTION_TIMEOUT_MS });
    await listDeadLetters();
    return data;
  } catch (error) {
    showActionError("letters-alert", `${PROGRESS[action]} dead letters`, error);
    return null;
  }
}
