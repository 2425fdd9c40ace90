/**
 * The Dead letters view: accepted writes that the store refused.
 */

import { buildKeysUrl } from "./address.js";
import { Problem, requestJson, request } from "./api.js";
import { button, byId, element, setChildren, setEmptyState, setProperties } from "./elements.js";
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
import { clearNotices, showError, showResult } from "./notices.js";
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

const LIMIT = 1000;
const PREVIEW_CHARACTERS = 20_000;

/** @type {HTMLTableSectionElement} */
const rows = byId("letters").tBodies[0];
/** @type {HTMLInputElement} */
const selectAll = byId("select-all");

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
  let letters = [];
  let emptyState = ["There are no dead letters.", "If the store refuses a queued write, it appears here."];
  try {
    letters = (await requestJson(`/admin/dead-letters?limit=${LIMIT}`, { scope: "admin" })).data;
  } catch (error) {
    emptyState = ["", ""];
    if (error instanceof Problem && error.status === 501)
      emptyState = [
        "This node has no queue that keeps dead letters.",
        "If the store refuses a write, the client gets an error.",
      ];
    else showError("letters-alert", error);
  }
  setChildren(rows, ...letters.map(createRow));
  byId("letters").hidden = letters.length === 0;
  byId("letter").hidden = true;
  byId("letters-note").textContent = letters.length < LIMIT ? "" : `These are the oldest ${LIMIT}. There may be more.`;
  if (letters.length === 0) setEmptyState(byId("letters-note"), ...emptyState);
  showSelection();
}

/** @param {DeadLetter} letter */
function createRow(letter) {
  const { id, key, op, reason, size, version } = letter;
  return element(
    "tr",
    {},
    element("td", {}, element("input", { type: "checkbox", value: id, "aria-label": `Select ${formatKey(key)}` })),
    element("th", { scope: "row", class: "key" }, element("a", { href: buildKeysUrl("", { key }) }, ...renderKey(key))),
    element("td", {}, ...renderAddresses(reason)),
    element("td", { class: "wide" }, op === "delete" ? "delete" : `put, ${formatBytes(size)}`),
    element("td", { class: "wide" }, relativeTime(parseVersionTime(version))),
    element(
      "td",
      { class: "actions" },
      button("Show", () => void open(letter), { class: "small" }),
      button("Replay", () => void replay([id]), { class: "small" }),
      button("Discard", () => void discard([id]), { class: "small danger apart" }),
    ),
  );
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
    byId("letter").hidden = false;
    byId("letter-key").focus();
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

/** @param {string[]} ids */
async function replay(ids) {
  await send(
    "replay",
    ids,
    (data) => `Replayed ${formatCount(data.replayed, "dead letter")}. The queue sends them to the store again.`,
  );
}

/** @param {string[]} ids */
async function discard(ids) {
  if (
    !(await confirmAction("Discard", `Discard ${formatCount(ids.length, "dead letter")}? These writes are then lost.`))
  )
    return;
  await send("discard", ids, (data) => `Discarded ${formatCount(data.discarded, "dead letter")}.`);
}

/**
 * @param {"replay" | "discard"} action
 * @param {string[]} ids
 * @param {(data: any) => string} formatResult
 */
async function send(action, ids, formatResult) {
  clearNotices();
  try {
    const headers = { "Content-Type": "application/json" };
    const { data } = await requestJson(`/admin/dead-letters/${action}`, {
      method: "POST",
      headers,
      body: JSON.stringify({ ids }),
      scope: "admin",
    });
    await listDeadLetters();
    showResult(formatResult(data));
    byId("reload-letters").focus(); // the button that was pressed is gone
  } catch (error) {
    showError("letters-alert", error);
  }
}
