/**
 * Results and errors of the last action, and the progress of running work.
 *
 * The next action removes a result or an error, with two exceptions that stay until the user dismisses them: an "Undo",
 * and an error at the top of the page, which can arrive while the user is busy with something else. Of several
 * deletions, the bar offers the newest first. Progress is shown beside a result, and never replaces it.
 */

import { Problem, resolveUrl } from "./api.js";
import { adviseOtherToken, hasScope } from "./caller.js";
import { button, byId, element, ignoreRepeats, setChildren, setText } from "./elements.js";
import { renderAddresses } from "./format.js";
import { currentToken } from "./token.js";

/** @typedef {import("./elements.js").Child} Child */
/**
 * @typedef {object} Undo
 * @property {string} text says what was deleted
 * @property {() => void} run
 * @property {string} subject what `run` restores. An undo replaces an earlier undo with the same subject.
 * @property {boolean} isOnlyCopy the node does not keep what `run` restores
 */
/** @typedef {{name: string, progress: string}} Task work that would stop if the page were loaded again */

const BUTTON_GAP_PX = 8;

/** For the id of an alert, the check whether its error no longer applies. @type {Map<string, () => boolean>} */
const obsoleteChecks = new Map();
/** The oldest first. @type {Undo[]} */
let undos = [];
let result = "";
/** @type {Set<Task>} */
const tasks = new Set();
/** The titles of the messages that hold the only copy of values. @type {Map<Element, string>} */
const lastingErrors = new Map();

/** Connect the buttons, check the errors after each edit, and tell the style sheet how much space the result takes. */
export function startNotices() {
  document.addEventListener("input", hideObsoleteErrors);
  byId("undo").addEventListener("click", ignoreRepeats(() => undos.pop().run()));
  byId("dismiss").addEventListener("click", ignoreRepeats(() => dismiss(1)));
  byId("dismiss-all").addEventListener("click", () => dismiss(undos.length));
  addEventListener("beforeunload", (event) => {
    const isConfirmed = document.body.hidden; // a change of token has asked already
    const hasOnlyCopy = lastingErrors.size > 0 || undos.some((undo) => undo.isOnlyCopy);
    if (!isConfirmed && (tasks.size > 0 || hasOnlyCopy)) event.preventDefault();
  });

  const bar = byId("result-bar");
  const publishHeight = () => document.documentElement.style.setProperty("--result-height", `${bar.offsetHeight}px`);
  new ResizeObserver(publishHeight).observe(bar);
}

/** Remove all messages, except those that stay until they are dismissed. */
export function clearNotices() {
  if (result !== undos.at(-1)?.text) showResult("");
  document.querySelectorAll("main > section [role=alert]").forEach((alert) => {
    setChildren(alert);
    /** @type {HTMLElement} */ (alert).hidden = true;
  });
}

/**
 * Show the result of an action.
 *
 * @param {string} text
 * @param {Omit<Undo, "text">} [undo]
 */
export function showResult(text, undo = undefined) {
  if (undo) undos = [...undos.filter(({ subject }) => subject !== undo.subject), { ...undo, text }];
  result = text;
  renderBar();
}

/**
 * Run work that takes a while. Until it ends, the page asks before it is closed or gets another token.
 *
 * @template T
 * @param {string} name such as "Exporting…"
 * @param {(showProgress: (text: string) => void) => Promise<T>} work
 * @returns {Promise<T>}
 */
export async function runTask(name, work) {
  const task = { name, progress: "" };
  tasks.add(task);
  try {
    return await work((text) => {
      task.progress = text;
      renderBar();
    });
  } finally {
    tasks.delete(task);
    renderBar();
  }
}

/** Return a line for each task, each "Undo" and each lasting error that a reload of the page would end. */
export function listUnfinished() {
  return [...Array.from(tasks, ({ name }) => name), ...undos.map(({ text }) => `Undo: ${text}`), ...lastingErrors.values()];
}

function renderBar() {
  const undoText = undos.at(-1)?.text ?? "";
  const progress = Array.from(tasks, (task) => task.progress).filter(Boolean);
  // During other work, the text of an undo moves next to its button.
  const text = [result === undoText && progress.length > 0 ? "" : result, ...progress].join(" ").trim();
  setText(byId("result"), text);

  setText(byId("undo-text"), undoText === text ? "" : undoText);
  byId("undo").setAttribute("aria-describedby", undoText === text ? "result" : "undo-text");
  byId("undo-buttons").hidden = undos.length === 0;
  byId("dismiss-all").hidden = undos.length < 2;
  setText(byId("dismiss-all"), `Dismiss all ${undos.length}`);
  uncoverLastButtons();
}

/** @param {number} count of the newest undos */
function dismiss(count) {
  undos.splice(-count);
  showResult("");
}

/** On a phone, the result lies on top of the page. Scroll if the result covers the buttons at the end of a view. */
function uncoverLastButtons() {
  const bar = byId("result-bar").getBoundingClientRect();
  if (bar.height === 0) return;

  for (const id of ["save", "tree-foot", "more-deletions", "more-tokens"]) {
    const { top, bottom } = byId(id).getBoundingClientRect();
    const isCovered = bottom > bar.top && top < globalThis.innerHeight;
    if (isCovered) globalThis.scrollBy(0, bottom - bar.top + BUTTON_GAP_PX);
  }
}

/**
 * Show an error.
 *
 * @param {string} alertId id of an element with the role alert
 * @param {unknown} error
 * @param {...Child} paragraphs further paragraphs
 */
export function showError(alertId, error, ...paragraphs) {
  const alert = byId(alertId);
  setChildren(alert, ...renderError(error, paragraphs));
  alert.hidden = false;
  alert.scrollIntoView({ block: "nearest" });
  obsoleteChecks.delete(alertId);
}

/**
 * @param {unknown} error
 * @param {Child[]} paragraphs
 */
function renderError(error, paragraphs) {
  const parts =
    error instanceof Problem
      ? [element("strong", {}, renderTitle(error)), ...renderAddresses(error.detail ? `: ${getDetail(error)}` : "")]
      : [String(error)];
  const advice = error instanceof Problem ? getAdvice(error) : null;
  const requestId =
    error instanceof Problem && error.requestId
      ? element("p", { class: "note" }, `Request ID: ${error.requestId}`)
      : null;
  return [
    element("p", {}, ...parts),
    ...[advice, ...paragraphs].filter(Boolean).map((part) => (part instanceof Node ? part : element("p", {}, part))),
    requestId,
  ];
}

/**
 * Show why an action has failed. If the user has gone elsewhere in the meantime, show that at the top of the page.
 *
 * @param {string} alertId
 * @param {string} action names the action to a user who no longer sees it, such as "Saving a/b"
 * @param {unknown} error
 * @param {...Child} paragraphs
 */
export function showActionError(alertId, action, error, ...paragraphs) {
  if (isInSight(alertId)) showError(alertId, error, ...paragraphs);
  else showPageError(action, error, ...paragraphs);
}

/**
 * Show at the top of the page, in any view, why an action has failed. Each of its buttons also closes the message.
 *
 * @param {string} action
 * @param {unknown} error
 * @param {...Child} paragraphs
 */
export function showPageError(action, error, ...paragraphs) {
  const close = (/** @type {Event} */ { target }) => target.matches("button") && alert.remove();
  const heading = element("div", { class: "title" }, element("h2", {}, action), button("Close message", () => {}, { class: "small" }));
  const alert = element("div", { class: "alert", role: "alert", click: close }, heading, ...renderError(error, paragraphs));
  byId("page-alerts").prepend(alert);
  alert.scrollIntoView({ block: "nearest" });
}

/**
 * Show a message at the top of the page whose buttons hold the only copy of values. Return the function that closes it.
 * Until then, the page asks before it is closed or gets another token.
 *
 * @param {string} title
 * @param {unknown} error
 * @param {...Child} paragraphs
 */
export function showLastingError(title, error, ...paragraphs) {
  const alert = element("div", { class: "alert", role: "alert" }, element("h2", {}, title), ...renderError(error, paragraphs));
  lastingErrors.set(alert, title);
  byId("page-alerts").prepend(alert);
  alert.scrollIntoView({ block: "nearest" });
  return () => {
    lastingErrors.delete(alert);
    alert.remove();
  };
}

/**
 * Return true if the user would see an error in an alert, because its view or dialog is shown.
 *
 * @param {string} alertId
 */
export function isInSight(alertId) {
  return byId(alertId).parentElement.checkVisibility();
}

/**
 * Say when the error that an alert shows now no longer applies.
 *
 * @param {string} alertId
 * @param {() => boolean} isObsolete
 */
export function hideErrorWhen(alertId, isObsolete) {
  obsoleteChecks.set(alertId, isObsolete);
}

/** Hide the errors that no longer apply. Call this after a change that causes no "input" event. */
export function hideObsoleteErrors() {
  for (const [alertId, isObsolete] of obsoleteChecks) {
    const alert = byId(alertId);
    if (!alert.hidden && isObsolete()) alert.hidden = true;
  }
}

/**
 * Return the title of a problem, as a link to its explanation if it is from kvcore.
 *
 * @param {Problem} problem
 */
function renderTitle({ type, title }) {
  return /^\/problems\/[a-z-]+$/.test(type) ? element("a", { href: resolveUrl(type), target: "_blank" }, title) : title;
}

/**
 * Return a problem and what to do about it as text.
 *
 * @param {Problem} problem
 */
export function formatProblem(problem) {
  return `${problem.title}: ${getDetail(problem).replace(/\.?$/, ".")} ${getAdvice(problem) ?? ""}`;
}

/**
 * Return the detail of a problem. The node refers to `/whoami`, which a user of the console need not know.
 *
 * @param {Problem} problem
 */
function getDetail({ status, detail, scope }) {
  const isOutsidePrefixes = status === 403 && scope && hasScope(scope) && detail.includes("/whoami");
  return isOutsidePrefixes ? "this is outside the prefixes of your token" : detail;
}

/**
 * Return what to do about a problem, or null.
 *
 * @param {Problem} problem
 */
function getAdvice({ status, scope, document, advice, isUncertain }) {
  if (advice) return advice;
  if (status === 401) return "Enter a valid token: press “Token” at the top.";
  const isBlocked = status === 403 || document.type?.endsWith("no-such-resource");
  if (isBlocked && scope === "admin" && hasScope("admin"))
    return "A proxy may block /admin for your network. Open the console of a node directly.";
  if (status === 403 && scope && !hasScope(scope)) return `This needs the scope “${scope}”. ${adviseOtherToken()}`;
  if (status === 403 && scope && currentToken()) return adviseOtherToken();
  if (document.type?.endsWith("unreadable-value")) return null; // another attempt would meet the same damage
  if (document.outcome === "not-applied") return "Nothing was changed. You can try again.";
  // A reload would lose the user's draft and each "Undo".
  if (isUncertain) return "The change may have been made. It is safe to try again.";
  return null;
}
