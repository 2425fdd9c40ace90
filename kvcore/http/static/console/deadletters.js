/**
 * The Dead letters view: accepted writes that the store refused.
 */

import { ActionQueue } from "./actions.js";
import { buildKeysUrl } from "./address.js";
import { Problem, requestJson, request } from "./api.js";
import { download } from "./copy.js";
import { button, byId, element, ignoreRepeats, setChildren, setEmptyState, setProperties } from "./elements.js";
import { VALUES_TIMEOUT_MS } from "./entries.js";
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
import { findRawMembers, indentJson, isJson } from "./json.js";
import { clearNotices, formatProblem, isInSight, showActionError, showError, showResult } from "./notices.js";
import { confirmAction } from "./confirm.js";
import { MAX_DUMP_BYTES, decode, hexDump, isJsonType } from "./value.js";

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
 * @property {boolean} [is_delete]
 * @property {boolean} [can_force] only in the list of skipped letters
 */

/**
 * @typedef {object} Report of an action
 * @property {string} summary
 * @property {import("./elements.js").Child[]} [successes]
 * @property {import("./elements.js").Child[]} details about what has not succeeded
 * @property {unknown} [error]
 */

const LIMIT = 1000;
const PREVIEW_CHARACTERS = 20_000;
/** The depth of `value` in `{"data": {"value": …}}`. */
const VALUE_DEPTH = 2;
const MAX_LISTED_KEYS = 10;
/** Longer than the deadlines of a node and of our NGINX, whose errors say more than a timeout. */
const ACTION_TIMEOUT_MS = 120_000;
/** @type {Record<string, string>} */
const SKIP_REASONS = {
  deleted: "The key was deleted since.",
  "too-old": "The write is so old that the key may have been deleted since.",
};
const PROGRESS = { replay: "Replaying", discard: "Discarding" };

/** @type {HTMLTableSectionElement} */
const rows = byId("letters").tBodies[0];
/** @type {HTMLInputElement} */
const selectAll = byId("select-all");

/** The letters in the table. @type {DeadLetter[]} */
let letters = [];
/** The actions that run or wait, as JSON. @type {Set<string>} */
const pendingActions = new Set();
const actions = new ActionQueue();
/** Of all actions since none was waiting. The user has had no time to read the earlier ones. @type {Report[]} */
let reports = [];
/** Numbers the letters that are opened, so that a late response does not replace a newer one. */
let openSequence = 0;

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
  byId("close-letter").addEventListener("click", close);
}

/** Close the letter, and return to its row, which may be far above. */
function close() {
  byId("letter").hidden = true;
  document.querySelector(byId("letter").dataset.focus)?.scrollIntoView({ block: "center" });
}

/** List the dead letters, or show why that has failed. */
export function listDeadLetters() {
  byId("letters-successes").hidden = true;
  return loadLetters((error) => showError("letters-alert", error));
}

/**
 * Fill the table.
 *
 * @param {(error: unknown) => void} onError
 */
async function loadLetters(onError) {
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
    else onError(error);
  }

  // A queue may move the letters that it has read to its end, so each listing can have another order.
  letters = listed.sort((a, b) => parseVersionTime(a.version) - parseVersionTime(b.version) || (a.version < b.version ? -1 : 1));
  const selected = new Set(selectedIds());
  setChildren(rows, ...letters.map(createRow));
  getCheckboxes().forEach((checkbox) => (checkbox.checked = selected.has(checkbox.value)));
  byId("letters").hidden = letters.length === 0;
  byId("letter").hidden ||= !letters.some(({ id }) => getShowButtonSelector(id) === byId("letter").dataset.focus);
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
  openSequence += 1;
  const sequence = openSequence;
  try {
    const value = await readValue(id);
    const { content, isCut } = op === "delete" ? { content: "This write is a delete. It has no value." } : await renderValue(value, mediaType);
    if (sequence !== openSequence) return;

    setChildren(byId("letter-key"), ...renderKey(key));
    setProperties(byId("letter-properties"), [
      ["Reason", ...renderAddresses(reason)],
      ["Accepted", formatDateTime(parseVersionTime(version))],
      ["Media type", mediaType || "–"],
      ["Expires", expiresAt === null ? "never" : formatDateTime(new Date(expiresAt))],
      ["Version", element("code", {}, version)],
    ]);
    setChildren(byId("letter-value"), content);
    byId("letter-cut").hidden = !isCut;
    byId("download-letter").hidden = op === "delete";
    byId("download-letter").onclick = () => download(new Blob([value]), key);
    byId("letter").dataset.focus = getShowButtonSelector(id);
    byId("letter").hidden = false;
    byId("letter-key").focus({ preventScroll: true });
    byId("letter").scrollIntoView({ block: "start" }); // it is below the list
  } catch (error) {
    showError("letters-alert", error);
    if (error.type === "/problems/no-such-dead-letter") await listDeadLetters();
  }
}

/**
 * Return the exact bytes of the value of a letter.
 *
 * @param {string} id
 */
async function readValue(id) {
  const response = await request(`/admin/dead-letters/${encodeURIComponent(id)}`, { scope: "admin", timeoutMs: VALUES_TIMEOUT_MS });
  const body = await response.text().catch(() => {
    throw new Problem({ title: "Incomplete response", detail: "The connection was lost." });
  });

  const [json] = findRawMembers(body, "value", VALUE_DEPTH);
  if (json !== undefined) return new TextEncoder().encode(json);
  return Uint8Array.from(atob(JSON.parse(body).data.value_base64 ?? ""), (byte) => byte.charCodeAt(0));
}

/**
 * @param {Uint8Array} value
 * @param {string} mediaType
 */
async function renderValue(value, mediaType) {
  const image = await loadImage(value, mediaType);
  if (image) return { content: image, isCut: false };

  const source = decode(value, mediaType)?.text;
  if (source === undefined) return { content: hexDump(value), isCut: value.length > MAX_DUMP_BYTES };

  const text = isJsonType(mediaType) && isJson(source) ? indentJson(source) : source;
  const isCut = text.length > PREVIEW_CHARACTERS;
  return { content: isCut ? `${text.slice(0, PREVIEW_CHARACTERS)}…` : text, isCut };
}

/**
 * @param {string[]} ids
 * @param {boolean} force also replay the letters that may bring back a deleted key
 */
function replay(ids, force = false) {
  const keys = new Map(letters.map(({ id, key }) => [id, key]));
  return enqueue("replay", { ids, force }, async () => {
    /** @type {ReplayResult[]} */
    const results = [];
    /** @type {ReplayResult[]} */
    const skipped = [];
    let remaining = ids;
    let error;
    try {
      while (remaining.length > 0) {
        const data = await post("replay", { ids: remaining, force });
        results.push(...(data.results ?? []));
        skipped.push(...(data.skipped ?? []));
        remaining = data.remaining ?? [];
      }
    } catch (caught) {
      error = caught; // the results of the earlier requests are still due
    }

    const known = new Set([...results.map(({ id }) => id), ...remaining]);
    const missing = ids.filter((id) => !known.has(id)).map((id) => formatKey(keys.get(id) ?? id));
    return { summary: summarize(results), successes: describeDeletes(results), details: describeReplay(results, skipped, missing), error };
  });
}

/** @param {ReplayResult[]} results */
function summarize(results) {
  const stored = results.filter(({ result }) => result === "stored").length;
  if (stored === 0) return ""; // a summary looks like a success
  const others = results.length - stored;
  const rest = others > 0 ? ` ${others} ${others === 1 ? "was" : "were"} not stored.` : "";
  return `Replayed ${formatCount(stored, "dead letter")}.${rest}`;
}

/** @param {ReplayResult[]} results */
function describeDeletes(results) {
  const deletes = results.filter((letter) => letter.result === "stored" && letter.is_delete);
  return renderGroup("Deleted the key of #.", deletes.map(({ key }) => formatKey(key)));
}

/**
 * Name each letter that was not stored, and say what has happened to its key.
 *
 * @param {ReplayResult[]} results
 * @param {ReplayResult[]} skipped
 * @param {string[]} missing the keys of the letters that the node has not found
 */
function describeReplay(results, skipped, missing) {
  const select = (/** @type {string} */ name) => results.filter(({ result }) => result === name);
  const name = (/** @type {ReplayResult} */ { key }) => formatKey(key);
  const explain = (/** @type {ReplayResult} */ { key, reason }) => `${formatKey(key)}: ${SKIP_REASONS[reason] ?? reason}`;
  const forcible = skipped.filter((letter) => letter.can_force);
  const replayAnyway = ignoreRepeats(() => void replay(forcible.map(({ id }) => id), true));

  return [
    ...renderGroup("Kept # whose key has a newer write, which may lack the change. Compare them under “Show”, then discard the letter.", select("superseded").map(name)),
    ...renderGroup("Kept # whose TTL has ended. The key is unchanged.", select("expired").map(name)),
    ...renderGroup("Kept # that the node or the store has refused again.", select("refused").map(explain)),
    ...renderGroup(
      "Skipped # that no replay can store. Download the value under “Show” if you need it, then discard the letter.",
      skipped.filter((letter) => !letter.can_force).map(explain),
    ),
    ...renderGroup("Skipped #, so that no deleted key comes back.", forcible.map(explain)),
    ...(forcible.length > 0 ? [element("p", {}, button("Replay anyway", replayAnyway, { class: "danger" }))] : []),
    ...renderGroup("Did not find #, which may have been replayed or discarded before.", missing),
  ];
}

/**
 * @param {string} sentence with # for the number of letters
 * @param {string[]} lines one for each letter
 */
function renderGroup(sentence, lines) {
  if (lines.length === 0) return [];

  const renderList = (/** @type {string[]} */ part) => element("ul", {}, ...part.map((line) => element("li", {}, line)));
  const rest = lines.slice(MAX_LISTED_KEYS);
  return [
    sentence.replace("#", formatCount(lines.length, "dead letter")),
    renderList(lines.slice(0, MAX_LISTED_KEYS)),
    ...(rest.length > 0 ? [element("details", {}, element("summary", {}, `${rest.length} more`), renderList(rest))] : []),
  ];
}

/** @param {string[]} ids */
async function discard(ids) {
  const names = letters.filter(({ id }) => ids.includes(id)).map(({ key, op }) => formatKey(key) + (op === "delete" ? " (delete)" : ""));
  const loss = ids.length === 1 ? "This write is then lost." : "These writes are then lost.";
  if (!(await confirmAction("Discard", `Discard ${formatCount(ids.length, "dead letter")}? ${loss}`, { names }))) return;

  await enqueue("discard", { ids }, async () => {
    const { discarded } = await post("discard", { ids });
    const missing = ids.length - discarded;
    const rest = missing > 0 ? ` ${missing} ${missing === 1 ? "was" : "were"} no longer there.` : "";
    return { summary: `Discarded ${formatCount(discarded, "dead letter")}.${rest}`, details: [] };
  });
}

/**
 * Run an action after all earlier ones, list the letters again, and show the reports. Ignore a repeated tap.
 *
 * @param {"replay" | "discard"} action
 * @param {{ids: string[], force?: boolean}} selection
 * @param {() => Promise<Report>} run
 */
async function enqueue(action, selection, run) {
  const name = JSON.stringify([action, selection]);
  if (pendingActions.has(name)) return;

  if (pendingActions.size === 0) {
    reports = [];
    byId("letters-successes").hidden = true;
    clearNotices();
  }
  pendingActions.add(name);
  await actions.add(`${PROGRESS[action]}…`, async () => {
    const report = await run().catch((error) => ({ summary: "", details: [], error }));
    // After an error, a node that hangs would delay the report by another timeout.
    if (!report.error || report.summary || report.details.length > 0) await loadLetters((error) => (report.error ??= error));
    reports.push(report);
  });
  pendingActions.delete(name);
  showReports(`${PROGRESS[action]} dead letters`);
}

/** @param {string} action names the last action to a user who has left the view */
function showReports(action) {
  showResult(reports.map(({ summary }) => summary).filter(Boolean).join(" "));

  const successes = reports.flatMap((report) => report.successes ?? []);
  setChildren(byId("letters-successes"), ...successes);
  byId("letters-successes").hidden = successes.length === 0;

  const errors = reports.map(({ error }) => error).filter(Boolean);
  const [first, ...others] = [...errors, ...reports.flatMap(({ details }) => details)];
  const paragraphs = others.map((part) => (part instanceof Problem ? formatProblem(part) : part));
  if (first) showActionError("letters-alert", action, first, ...paragraphs);

  // A message at the top of the page stays until the user closes it, so the next message must not repeat it.
  if (!isInSight("letters-alert")) reports = reports.map(({ summary, successes }) => ({ summary, successes, details: [] }));
}

/**
 * @param {"replay" | "discard"} action
 * @param {{ids: string[], force?: boolean}} body
 */
async function post(action, body) {
  const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
  return (await requestJson(`/admin/dead-letters/${action}`, { ...options, scope: "admin", timeoutMs: ACTION_TIMEOUT_MS })).data;
}
