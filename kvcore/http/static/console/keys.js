/**
 * The Keys view: the tree, and the editor of the key that the address names.
 */

import { buildKeysUrl, isSameQuery, isTextQuery, parseQuery } from "./address.js";
import { getLimitingPrefixes, isOutsidePrefixes } from "./caller.js";
import { deleteChecked } from "./deletechecked.js";
import { byId, element, setChildren, setText } from "./elements.js";
import { closeEditor, openKey, refreshKey, startEditor, startNewKey } from "./editor.js";
import { getActiveLayer } from "./focus.js";
import { getFolder } from "./folders.js";
import { formatKey, renderKey } from "./format.js";
import { startHistory } from "./history.js";
import { clearNotices, showError } from "./notices.js";
import { refreshTree, reloadTree, showOwnChanges, showTree, startTree, stopSearch, updateTree } from "./tree.js";
import { Watcher } from "./watcher.js";
import { showWelcome } from "./welcome.js";

const STATES = { "": "", live: "Live", reconnecting: "Reconnecting…", refused: "No live updates" };
const MAX_PATH_LINKS = 5;
const PATH_CHARACTERS = 40;

/** @type {HTMLInputElement} */
const searchField = byId("search-text");
/** "search", "match" or "prefix". @type {HTMLSelectElement} */
const searchMode = byId("search-mode");
const treeWatcher = new Watcher(refreshTree, showState);
const keyWatcher = new Watcher(refreshKey, showState); // the open key can be outside the prefix of the tree

/** The prefix of the keys in the tree. */
let prefix = "";
/** @type {import("./address.js").Query} */
let search = null;
/** Until the user chooses how to match names, a `*` chooses "Pattern". `?` and `[` are too common in names. */
let isModeChosen = false;
/** What the editor shows: `key`, `new` or nothing. @type {{key?: string, new?: string}} */
let selection = {};

/** Connect the form and the keyboard. */
export function startKeys() {
  rememberChoice(byId("flat"));
  rememberChoice(byId("show-values"));
  startTree(() => deleteChecked());
  startEditor(onChange);
  startHistory((key) => void showRestored(key));
  byId("search").addEventListener("submit", (/** @type {Event} */ event) => {
    event.preventDefault();
    clearNotices();
    const text = searchField.value;
    const folder = search?.within ?? getAllowedFolder(prefix);
    const [nextPrefix, nextSearch] =
      text === "" ? [folder, null] : searchMode.value === "prefix" ? resolveBeginning(text, folder) : [folder, { [searchMode.value]: text }];
    if (nextPrefix === prefix && isSameQuery(nextSearch, search)) void reloadTree();
    else location.hash = buildKeysUrl(nextPrefix, selection, nextSearch);
  });
  searchMode.addEventListener("change", () => (isModeChosen = true));
  searchField.addEventListener("input", () => {
    if (!isModeChosen) searchMode.value = guessMode();
  });
  // The change feed may be unavailable.
  document.addEventListener("keysrestored", () => void refreshOpenKey());
  addEventListener("keydown", (event) => {
    const target = /** @type {HTMLElement} */ (event.composedPath()[0]);
    const isTyping = target.isContentEditable || target.matches("input, textarea");
    if (event.key !== "/" || byId("view-keys").hidden || isTyping || getActiveLayer() !== document.body) return;
    event.preventDefault();
    searchField.focus();
  });
}

/**
 * Return the prefix and the query for "Starts with". In the folder `orders/`, both `20` and `orders/20` mean `orders/20`.
 *
 * @param {string} text
 * @param {string} folder
 */
function resolveBeginning(text, folder) {
  // A token with several prefixes has no view of all keys, from which its user could search the other prefixes.
  const isTop = getLimitingPrefixes().includes(folder);
  const within = isTop && !text.startsWith(folder) ? getWidestPrefix(text) || folder : folder;
  return [text.startsWith(within) ? text : within + text, { within }];
}

function guessMode() {
  return searchField.value.includes("*") ? "match" : "search";
}

/**
 * Keep the state of a checkbox for the next visit.
 *
 * @param {HTMLInputElement} checkbox
 */
function rememberChoice(checkbox) {
  const name = `kvcore.${checkbox.id}:${location.pathname}`;
  const saved = localStorage.getItem(name);
  if (saved !== null) checkbox.checked = saved === "true";
  checkbox.addEventListener("change", () => localStorage.setItem(name, String(checkbox.checked)));
}

/**
 * Show what an address names.
 *
 * @param {URLSearchParams} parameters
 */
export async function showKeys(parameters) {
  const requestedHash = location.hash;
  const previous = selection;
  const [key, newKey] = [parameters.get("key"), parameters.get("new")];
  const requestedPrefix = parameters.get("prefix") ?? "";
  const previousList = buildKeysUrl(prefix, {}, search);
  prefix = choosePrefix(requestedPrefix, key ?? newKey ?? "");
  search = parseQuery(parameters);
  if (buildKeysUrl(prefix, {}, search) !== previousList) showSearch(); // the user may be typing the next search
  showLimit(requestedPrefix);
  showTokenPrefixes();
  showPath();
  showWelcome(prefix);
  setSelection(key !== null ? { key } : newKey !== null ? { new: newKey } : {});
  void keyWatcher.watch(null);
  // Get a cursor of the change feed first, and list afterwards. Otherwise a change between the two would be missed.
  void treeWatcher.watch(prefix).then(() => {
    if (!byId("view-keys").hidden) void showTree(prefix, selection.key ?? null, search);
  });
  const isReplaced = await (key !== null ? openKey(key) : newKey !== null ? startNewKey(newKey) : closeEditor());
  if (!isReplaced && location.hash === requestedHash) location.replace(buildKeysUrl(prefix, previous, search));
  else if (location.hash === requestedHash) void keyWatcher.watch(key);
}

/** Fill the search form with what narrows the list. */
function showSearch() {
  // A prefix that is not a whole folder can only be the beginning of names.
  const isPrefixSearch = search?.within !== undefined || getAllowedFolder(prefix) !== prefix;
  if (isTextQuery(search)) [searchMode.value] = Object.keys(search);
  else if (isPrefixSearch) searchMode.value = "prefix";
  searchField.value = searchMode.value === "prefix" ? prefix : (search?.[searchMode.value] ?? "");
  if (searchField.value !== "" && searchMode.value !== guessMode()) isModeChosen = true;
}

/**
 * Say so if the token keeps the tree from showing all that the address names.
 *
 * @param {string} requested
 */
function showLimit(requested) {
  const isLimited = requested !== "" && isOutsidePrefixes(requested);
  const extent = prefix === requested ? "none" : "only some";
  setText(byId("prefix-limit"), isLimited ? `Your token may read ${extent} of the keys that start with “${formatKey(requested)}”.` : "");
}

/** Return the query for a link to another folder. A text is searched there too, but "Starts with" ends. */
function getCarriedQuery() {
  return isTextQuery(search) ? search : null;
}

/**
 * Return the prefix for the tree. If the token cannot list the requested prefix but a longer one, return the longer one.
 *
 * @param {string} requested
 * @param {string} key the selected key, which decides between several prefixes of the token
 */
function choosePrefix(requested, key) {
  const allowed = getLimitingPrefixes();
  if (allowed.some((each) => requested.startsWith(each))) return requested;
  const longer = allowed.filter((each) => each.startsWith(requested));
  return longer.find((each) => key.startsWith(each)) ?? longer[0] ?? requested;
}

/**
 * Return the folder of a name, or the token's prefix if that is longer. Such a prefix need not end with a delimiter.
 *
 * @param {string} name
 */
function getAllowedFolder(name) {
  const folder = getFolder(name);
  return getLimitingPrefixes().find((each) => name.startsWith(each) && each.length > folder.length) ?? folder;
}

/**
 * Return the shortest prefix of a name that the token may list, or "".
 *
 * @param {string} name
 */
function getWidestPrefix(name) {
  return getLimitingPrefixes().toSorted().find((each) => name.startsWith(each)) ?? "";
}

/** If the token is limited to some prefixes, show a link for each. */
function showTokenPrefixes() {
  const hadFocus = byId("prefixes").contains(document.activeElement);
  const links = getLimitingPrefixes().map((each) =>
    element("a", { class: "key", href: buildKeysUrl(each, {}, getCarriedQuery()), "aria-current": String(prefix.startsWith(each)) }, ...renderKey(each)),
  );
  setChildren(byId("prefixes"), element("span", { class: "note" }, "Your prefixes:"), ...links);
  byId("prefixes").hidden = links.length === 0;
  if (hadFocus) links.find((link) => link.ariaCurrent === "true")?.focus();
}

/** Show the prefix of the tree, with a link to each folder above it that the token may list. */
function showPath() {
  const allowed = getLimitingPrefixes();
  const mayList = (/** @type {string} */ name) => !isOutsidePrefixes(name);

  const folders = [];
  for (let name = prefix; name && mayList(name) && folders.length < MAX_PATH_LINKS; name = getFolder(name.slice(0, -1)))
    folders.unshift(name);

  const parts = folders.map((name, index) => {
    const label = renderKey(name.slice(folders[index - 1]?.length), PATH_CHARACTERS);
    if (name === prefix) return element("strong", { class: "key" }, ...label);
    return element("a", { class: "key", href: buildKeysUrl(name, {}, getCarriedQuery()) }, ...label);
  });
  if (mayList("")) parts.unshift(element("a", { href: buildKeysUrl("", {}, getCarriedQuery()) }, "All keys"));
  setChildren(byId("path"), ...parts);
  byId("path").hidden = prefix === "" || allowed.includes(prefix);
}

/** Stop watching and searching while another view is shown. */
export function leaveKeys() {
  stopSearch();
  void treeWatcher.watch(null);
  void keyWatcher.watch(null);
}

/**
 * Show a key that the user has restored. This does not rely on the change feed, which may be unavailable.
 *
 * @param {string} key
 */
async function showRestored(key) {
  await refreshOpenKey();
  if (key === selection.key) byId("history-open").focus(); // the button that opened the dialog is gone if the key was missing
  await showOwnChanges();
}

async function refreshOpenKey() {
  if (selection.key !== undefined) await refreshKey(selection.key, null).catch((error) => showError("key-alert", error));
}

function showState() {
  const { state, reason } = keyWatcher.state === "reconnecting" ? keyWatcher : treeWatcher;
  setText(byId("watching"), STATES[state]);
  Object.assign(byId("watching"), { className: `note ${state}`, title: reason });
}

/**
 * @param {string} key
 * @param {import("./entries.js").KeyMetadata | null} metadata
 * @param {boolean} isShown
 */
function onChange(key, metadata, isShown) {
  updateTree(key, metadata);
  if (!isShown) return;
  setSelection(metadata ? { key } : {});
  if (!byId("view-keys").hidden) {
    history.replaceState(null, "", buildKeysUrl(prefix, selection, search));
    void keyWatcher.watch(metadata && key);
  }
  void showTree(prefix, metadata && key, search);
}

/** @param {{key?: string, new?: string}} next */
function setSelection(next) {
  selection = next;
  const name = next.key ?? next.new ?? prefix;
  byId("keys-link").href = buildKeysUrl(prefix, selection, search); // the way back from the other views
  byId("new").href = byId("create").href = buildKeysUrl(prefix, { new: getAllowedFolder(name) }, search);
  byId("back").href = buildKeysUrl(prefix, {}, search);
  setText(byId("back"), isTextQuery(search) ? "← Search results" : "← All keys");
  byId("search-clear").href = buildKeysUrl(prefix, selection);
  byId("view-keys").classList.toggle("has-key", "key" in next || "new" in next);
}
