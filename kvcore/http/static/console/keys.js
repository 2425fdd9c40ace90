/**
 * The Keys view: the tree, and the editor of the key that the address names.
 */

import { buildKeysUrl } from "./address.js";
import { getLimitingPrefixes } from "./caller.js";
import { deleteChecked } from "./deletechecked.js";
import { byId, element, setChildren, setText } from "./elements.js";
import { closeEditor, openKey, refreshKey, startEditor, startNewKey } from "./editor.js";
import { getFolder } from "./folders.js";
import { renderKey } from "./format.js";
import { startHistory } from "./history.js";
import { clearNotices, showError } from "./notices.js";
import { refreshTree, reloadTree, showTree, startTree, updateTree } from "./tree.js";
import { Watcher } from "./watcher.js";
import { showWelcome } from "./welcome.js";

const STATES = { "": "", live: "Live", reconnecting: "Reconnecting…", refused: "No live updates" };

/** @type {HTMLInputElement} */
const prefixField = byId("prefix");
const treeWatcher = new Watcher(refreshTree, showState);
const keyWatcher = new Watcher(refreshKey, showState); // the open key can be outside the prefix of the tree

/** The prefix of the keys in the tree. */
let prefix = "";
/** What the editor shows: `key`, `new` or nothing. @type {{key?: string, new?: string}} */
let selection = {};

/** Connect the form and the keyboard. */
export function startKeys() {
  startTree(() => void deleteChecked());
  startEditor(onChange);
  startHistory((key) => void showRestored(key));
  byId("search").addEventListener("submit", (/** @type {Event} */ event) => {
    event.preventDefault();
    clearNotices();
    if (prefixField.value === prefix) void reloadTree();
    else location.hash = buildKeysUrl(prefixField.value, selection);
  });
  addEventListener("keydown", (event) => {
    const target = /** @type {HTMLElement} */ (event.composedPath()[0]);
    if (event.key !== "/" || byId("view-keys").hidden || target.isContentEditable || target.matches("input")) return;
    event.preventDefault();
    prefixField.focus();
  });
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
  prefix = prefixField.value = choosePrefix(parameters.get("prefix") ?? "", key ?? newKey ?? "");
  showTokenPrefixes();
  showWelcome(prefix);
  setSelection(key !== null ? { key } : newKey !== null ? { new: newKey } : {});
  void keyWatcher.watch(null);
  // Get a cursor of the change feed first, and list afterwards. Otherwise a change between the two would be missed.
  void treeWatcher.watch(prefix).then(() => showTree(prefix, selection.key ?? null));
  const isReplaced = await (key !== null ? openKey(key) : newKey !== null ? startNewKey(newKey) : closeEditor());
  if (!isReplaced && location.hash === requestedHash) location.replace(buildKeysUrl(prefix, previous));
  else if (location.hash === requestedHash) void keyWatcher.watch(key);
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

/** If the token is limited to some prefixes, show a link for each. */
function showTokenPrefixes() {
  const hadFocus = byId("prefixes").contains(document.activeElement);
  const links = getLimitingPrefixes().map((each) =>
    element("a", { class: "key", href: buildKeysUrl(each), "aria-current": String(prefix.startsWith(each)) }, ...renderKey(each)),
  );
  setChildren(byId("prefixes"), element("span", { class: "note" }, "Your prefixes:"), ...links);
  byId("prefixes").hidden = links.length === 0;
  if (hadFocus) links.find((link) => link.ariaCurrent === "true")?.focus();
}

/** Stop watching while another view is shown. */
export function leaveKeys() {
  void treeWatcher.watch(null);
  void keyWatcher.watch(null);
}

/**
 * Show a key that the user has restored. This does not rely on the change feed, which may be unavailable.
 *
 * @param {string} key
 */
async function showRestored(key) {
  await refreshKey(key, null).catch((error) => showError("key-alert", error));
  byId("history-open").focus(); // the button that opened the dialog is gone if the key was missing
  await reloadTree();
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
    history.replaceState(null, "", buildKeysUrl(prefix, selection));
    void keyWatcher.watch(metadata && key);
  }
  void showTree(prefix, metadata && key);
}

/** @param {{key?: string, new?: string}} next */
function setSelection(next) {
  selection = next;
  const name = next.key ?? next.new ?? prefix;
  byId("keys-link").href = buildKeysUrl(prefix, selection); // the way back from the other views
  // A token's prefix need not end with a delimiter, and a new key must still begin with it.
  const start = getLimitingPrefixes().find((each) => name.startsWith(each) && each.length > getFolder(name).length);
  byId("new").href = byId("create").href = buildKeysUrl(prefix, { new: start ?? getFolder(name) });
  byId("back").href = buildKeysUrl(prefix);
  byId("view-keys").classList.toggle("has-key", "key" in next || "new" in next);
}
