/**
 * The Tokens view: who has access, what each token allows, and how much it is used.
 */

import { requestJson } from "./api.js";
import { getCallerName, loadCaller } from "./caller.js";
import { nodeNow } from "./clock.js";
import { pollCluster } from "./cluster.js";
import { confirmAction } from "./confirm.js";
import { button, byId, element, setChildren, setEmptyState, setText } from "./elements.js";
import { formatCount, formatDateTime, formatSentence, relativeTime, renderCode, renderKey } from "./format.js";
import { openNewToken, startNewToken } from "./newtoken.js";
import { clearNotices, showActionError, showError, showResult } from "./notices.js";
import { formatTraffic } from "./tokentraffic.js";

/**
 * @typedef {object} Token a token as `GET /admin/tokens` lists it
 * @property {string} name
 * @property {import("./api.js").Scope[]} scopes
 * @property {string[]} prefixes
 * @property {string | null} expires_at RFC 3339, or null for never
 * @property {boolean} expired
 * @property {"store" | "file" | "configuration"} source
 * @property {boolean} shadowed a token of the file or the configuration has the same name, and wins
 * @property {string | null} created_at
 * @property {string | null} created_by
 */

const PAGE_SIZE = 100;
const PREFIX_CHARACTERS = 60;
const SOON_MS = 2 * 86_400_000;
const UNSUPPORTED = 501;

/** @type {HTMLInputElement} */
const filter = byId("token-filter");

/** @type {Token[]} */
let tokens = [];
/** How many tokens the user has asked for. */
let limit = PAGE_SIZE;
/** Numbers the loads, so that a late response does not replace a newer one. */
let loadSequence = 0;

/** Connect the buttons. */
export function startTokenList() {
  startNewToken(() => void showTokens(new URLSearchParams()));
  byId("new-token").addEventListener("click", () => openNewToken(tokens.find(isOwn)?.expires_at ?? null));
  byId("reset-tokens").addEventListener("click", () => void reset());
  byId("reload-tokens").addEventListener("click", () => {
    clearNotices();
    void load();
  });
  byId("more-tokens").addEventListener("click", () => {
    limit += PAGE_SIZE;
    showRows();
  });
  filter.addEventListener("input", showRows);
  document.addEventListener("statuschange", showTraffic);
}

/**
 * List the tokens.
 *
 * @param {URLSearchParams} parameters `name` fills the filter
 */
export function showTokens(parameters) {
  filter.value = parameters.get("name") ?? "";
  showRows();
  pollCluster();
  return load();
}

async function load() {
  loadSequence += 1;
  const sequence = loadSequence;
  const result = await requestJson("/admin/tokens", { scope: "admin" }).catch((error) => error);
  await loadCaller(); // the request may have asked the user for another token
  if (sequence !== loadSequence) return;

  const hasFailed = result instanceof Error;
  const { data = [], detail = "", damaged = false } = hasFailed ? {} : result;
  tokens = data;
  showRows();
  byId("all-tokens").hidden = hasFailed;
  byId("new-token").hidden = hasFailed || damaged;

  setChildren(byId("tokens-detail"), ...renderCode(formatSentence(detail)));
  byId("tokens-problem").hidden = detail === "";
  byId("reset-tokens").hidden = !damaged;

  const note = byId("tokens-note");
  setText(note, "");
  if (result.status === UNSUPPORTED)
    setEmptyState(note, "This node does not manage tokens.", ...renderCode(formatSentence(result.detail)));
  // The alert may say that a change has failed, which a listing must not replace.
  else if (hasFailed && byId("tokens-alert").hidden) showError("tokens-alert", result);
}

function showRows() {
  const text = filter.value.trim().toLowerCase();
  const matches = tokens.filter(({ name, scopes, prefixes }) =>
    [name, ...scopes, ...prefixes].some((part) => part.toLowerCase().includes(text)),
  );
  // A link to the token "shop" also finds each token for the prefix "shop/", so the named token comes first.
  matches.sort((a, b) => Number(b.name === filter.value) - Number(a.name === filter.value));

  setChildren(byId("tokens").tBodies[0], ...matches.slice(0, limit).map(createRow));
  setText(byId("tokens-count"), `${text ? `${matches.length} of ` : ""}${formatCount(tokens.length, "token")}`);
  byId("tokens").hidden = matches.length === 0;
  byId("no-tokens").hidden = matches.length > 0;
  byId("more-tokens").hidden = matches.length <= limit;
  showTraffic();
}

/** Update the rates. The rows keep their order, so that no "Revoke" moves under the pointer. */
function showTraffic() {
  for (const row of byId("tokens").querySelectorAll("[data-name]")) {
    const { requests, refusals, isRefused } = formatTraffic(row.dataset.name);
    const [requestsCell, refusalsCell] = row.querySelectorAll(".number");
    setText(requestsCell, requests);
    setText(refusalsCell, refusals);
    refusalsCell.classList.toggle("down", isRefused);
  }
}

/** @param {Token} token */
function isOwn({ name, shadowed }) {
  return name === getCallerName() && !shadowed;
}

/** @param {Token} token */
function createRow(token) {
  const { name, scopes, prefixes, expired, source, shadowed } = token;
  const mark = isOwn(token) ? element("span", { class: "role leading" }, "you") : null;
  const action =
    source === "store"
      ? button("Revoke", () => void revoke(token), { class: "small danger", "aria-label": `Revoke ${name}` })
      : button("How to revoke", () => explainRevocation(token), { class: "small", "aria-label": `How to revoke ${name}` });

  return element(
    "tr",
    { "data-name": shadowed ? null : name }, // the traffic of a name belongs to the token that wins
    element("th", { scope: "row" }, element("strong", {}, name), " ", mark, renderOrigin(token)),
    element("td", {}, ...scopes.flatMap((scope) => [element("span", { class: "role" }, scope), " "])),
    element("td", { class: "prefixes" }, ...renderPrefixes(prefixes)),
    element("td", { "data-label": "Expires", class: expired ? "down" : null }, renderExpiry(token)),
    element("td", { "data-label": "Requests", class: "number" }, "–"),
    element("td", { "data-label": "Refused", class: "number" }, "–"),
    element("td", { class: "actions" }, action),
  );
}

/** @param {Token} token */
function renderOrigin({ source, shadowed, created_at: createdAt, created_by: createdBy }) {
  if (shadowed) return element("p", { class: "note warning" }, "Ignored, because the file or configuration has this name");
  if (createdAt === null) return element("p", { class: "note" }, `From the ${source === "file" ? "token file" : source}`);
  return element("p", { class: "note" }, "Created ", relativeTime(new Date(createdAt)), ` by ${createdBy}`);
}

/** @param {Token} token */
function renderExpiry({ expires_at: expiresAt }) {
  if (expiresAt === null) return "never";

  const date = new Date(expiresAt);
  if (date - nodeNow() < SOON_MS) return relativeTime(date, { pastText: "expired" });
  return element("time", { datetime: expiresAt, title: formatDateTime(date) }, date.toLocaleDateString([], { dateStyle: "medium" }));
}

/** @param {string[]} prefixes */
function renderPrefixes(prefixes) {
  if (prefixes.includes("")) return ["all keys"];
  if (prefixes.length === 0) return ["no keys"];
  return prefixes.map((prefix) => element("span", { class: "key" }, ...renderKey(prefix, PREFIX_CHARACTERS)));
}

/** @param {Token} token */
function explainRevocation({ name, source }) {
  const text =
    source === "file"
      ? `The console cannot change the token file. The nodes notice a change of the file without a restart. For the file of each node, run: \`kvctl token revoke ${name} --file FILE\``
      : `The console cannot change the configuration. Remove “${name}” from the setting auth.tokens of each node, and restart the nodes.`;
  setChildren(byId("revoke-help-text"), ...renderCode(text));
  byId("revoke-help").showModal();
}

/** @param {Token} token */
async function revoke(token) {
  const { name, shadowed } = token;
  const effect = shadowed
    ? "The token with this name in the file or configuration keeps working."
    : "Every program that uses it loses access within 2 seconds.";
  const warning = isOwn(token) ? " You are using this token yourself, so the console will ask for another token." : "";
  if (!(await confirmAction("Revoke", `Revoke the token “${name}”? ${effect} You cannot undo this.${warning}`))) return;

  await change(`/admin/tokens?${new URLSearchParams({ name })}`, { method: "DELETE" }, `Revoked the token “${name}”.`, () => revoke(token));
}

async function reset() {
  const text =
    "This removes all stored tokens for good, and you must create them again. The tokens of the file keep working." +
    " If a node only lacks an encryption key, give it that key instead.";
  if (!(await confirmAction("Reset", text))) return;

  const options = { method: "POST", headers: { "Content-Type": "application/json" }, body: "{}" };
  await change("/admin/tokens/reset", options, "Removed the damaged tokens. You can create tokens again.", reset);
}

/**
 * Send a change, and list the tokens again even if it fails, because it may have been made.
 *
 * @param {string} target
 * @param {import("./api.js").Options} options
 * @param {string} result what to say if it succeeds
 * @param {() => Promise<void>} repeat asks and sends again. During an outage, the list with the usual button is hidden.
 */
async function change(target, options, result, repeat) {
  clearNotices();
  try {
    await requestJson(target, { ...options, scope: "admin" });
    showResult(result);
    if (byId("tokens").tBodies[0].rows.length === 1) filter.value = ""; // nothing would match any more
  } catch (error) {
    const isOutage = error.isUncertain || error.status >= 500;
    if (error.type === "/problems/no-such-token") showResult("That token was already revoked.");
    else showActionError("tokens-alert", "Changing the tokens", error, isOutage ? button("Try again", () => void repeat()) : null);
  }

  await load();
}
