/**
 * The tree of keys. Keys are split at "/" and ":". A folder is listed when it is opened, and again when it changes.
 *
 * An open folder whose only item is another folder has no row. The row of that other folder shows both names instead, so
 * `redis/`, `1/`, `:` and `1:` are the one row `redis/1/:1:`. What the user does with that row applies to the whole name.
 *
 * In a flat list and during a search, the root holds keys and no folders.
 */

import { buildKeysUrl, isSameQuery, isTextQuery } from "./address.js";
import { isOutsidePrefixes, mayWrite, mayWritePrefix } from "./caller.js";
import { byId, button, element, setEmptyState, setText, syncChildren } from "./elements.js";
import { exportFolder } from "./export.js";
import { findKey, getChildFolder, getFolder, listFolder } from "./folders.js";
import { FolderCount, countVisibleFolders, forgetCount, resetCount, toggleCount } from "./foldersize.js";
import { formatBytes, formatCount, formatDateTime, formatKey, relativeTime, renderKey, parseVersionTime } from "./format.js";
import { hideObsoleteErrors, showError, showResult } from "./notices.js";
import { describeRow, forgetPreviews, renewPreview } from "./previews.js";
import { Search } from "./search.js";

/** @typedef {import("./entries.js").KeyMetadata} KeyMetadata */
/** @typedef {import("./address.js").Query} Query */
/** @typedef {KeyMetadata | Folder} Item */
/** @typedef {{name: string, version: string | null}} Checked a key, or a folder if it has no version */

/** If a name is too long for its column, this many characters at its end stay visible. */
const ENDING_CHARACTERS = 8;
const SHORT_NAME_CHARACTERS = 16;
const MAX_LEVELS = 32;
/** The parts of a folder's row that a letter clicks. */
const FOLDER_SHORTCUTS = new Map([["c", ".count"], ["o", ".open"], ["e", ".export"]]);

class Folder {
  /**
   * @param {string} prefix
   * @param {boolean} isFlat the folder holds all keys with its prefix, and no folders
   */
  constructor(prefix, isFlat = false) {
    this.prefix = prefix;
    this.isFlat = isFlat;
    this.isOpen = false;
    /** @type {Map<string, KeyMetadata | Folder>} */
    this.items = new Map();
    /** @type {string | null} where the listing continues; null: it is complete */
    this.cursor = null;
    /** The last name on the listed pages. Items after that name were added because the user opened or wrote them. */
    this.lastName = "";
    /** The user has checked this folder, and then unchecked an item. The pages that are not listed stay checked. */
    this.isRestChecked = false;
    /** How many pages the user has asked for. */
    this.pages = 0;
    /** The folder has changed since it was listed. */
    this.isStale = false;
    /** @type {Promise<void> | null} the last listing that was started */
    this.listing = null;
    this.pendingListings = 0;
    /** @type {FolderCount | null} null until the folder has a row */
    this.count = null;
  }

  /**
   * Return the prefix of the subfolder that a name is in, or null if the name belongs directly in this folder.
   *
   * @param {string} name
   */
  getSubfolder(name) {
    return this.isFlat ? null : getChildFolder(name, this.prefix);
  }

  markCountStale() {
    if (this.count) this.count.isStale = true;
  }

  get isListed() {
    return this.pages > 0;
  }

  get isEmpty() {
    return this.isListed && this.items.size === 0 && this.cursor === null;
  }

  /** The subfolder, if it is the only item, or else null. */
  get onlySubfolder() {
    const [first] = this.items.values();
    return this.isListed && this.cursor === null && this.items.size === 1 && first instanceof Folder ? first : null;
  }

  /**
   * Run a listing after those that have begun, so that an older response never replaces a newer one.
   *
   * @param {() => Promise<void>} list
   */
  enqueue(list) {
    this.pendingListings += 1;
    this.listing = (this.listing?.then(list, list) ?? list()).finally(() => (this.pendingListings -= 1));
    return this.listing;
  }
}

/** @type {HTMLElement} */
const tree = byId("tree");
/** Rows are reused, because replacing a row would lose its focus and any click in progress. @type {WeakMap<object, Element>} */
const rowCache = new WeakMap();

let root = new Folder("");
/** @type {Query} */
let query = null;
/** @type {Search | null} */
let search = null;
/** The key that is open. @type {string | null} */
let selectedKey = null;
/** The name of the row that Tab reaches: a key, or the result of `getRowName` for a folder. */
let activeName = "";
/** The keys and folders to delete. A folder stands for everything in it. @type {WeakSet<Item>} */
const checked = new WeakSet();
/** What was checked when the list was reset, until it is listed again. @type {Item[]} */
let checkedBeforeReset = [];
/** What `findPartlyChecked` returned then. @type {string | null} */
let partlyCheckedBeforeReset = null;
/** Where a range of checked keys begins. @type {Item | null} */
let anchor = null;
/** The item of each link that can be checked. @type {WeakMap<Element, Item>} */
const rowItems = new WeakMap();
/** The text of each link. It changes if a chain of folders grows or splits. @type {WeakMap<Element, string>} */
const labels = new WeakMap();

/**
 * Connect the keyboard and the buttons.
 *
 * @param {() => Promise<unknown>} onDelete called when the user wants to delete what is checked; false: cancelled
 */
export function startTree(onDelete) {
  tree.addEventListener("keydown", (event) => onCheckKeyDown(event, onDelete) || onKeyDown(event));
  byId("check-all").addEventListener("change", () => checkAll(getChecked().length === 0));
  byId("flat").addEventListener("change", () => void reloadTree());
  byId("show-values").addEventListener("change", render);
  byId("delete-checked").addEventListener("click", onDelete);
  byId("count-all").addEventListener("click", () => void toggleCount(root.prefix, byId("count-all")));
  byId("export-all").addEventListener("click", () => void exportFolder(root.prefix));
  byId("search-toggle").addEventListener("click", () => (search.isRunning ? search.stop() : void search.run()));
  void countVisibleFolders();
  tree.addEventListener("focusin", ({ target }) => {
    activeName = /** @type {HTMLElement} */ (target).dataset.name ?? "";
    rows().forEach((row) => (row.tabIndex = row === target ? 0 : -1));
  });
}

/**
 * Show the keys with a prefix, and open the folders of the selected key.
 *
 * @param {string} prefix
 * @param {string | null} key
 * @param {Query} nextQuery
 */
export async function showTree(prefix, key, nextQuery) {
  const previousRow = tree.querySelector("[aria-selected=true]");
  selectedKey = key;
  if (key !== null && !tree.contains(document.activeElement)) activeName = key;
  render();
  const isSameList = prefix === root.prefix && isSameQuery(nextQuery, query);
  if (!isSameList || !root.isListed) await reloadTree(prefix, nextQuery);
  else if (key !== null) await revealKey(key);
  else previousRow?.scrollIntoView({ block: "nearest" }); // on a phone, the editor hid the tree until now
}

/**
 * List the open folders again, or start the search again. In the same list, what is checked stays checked.
 *
 * @param {string} prefix
 * @param {Query} nextQuery
 */
export async function reloadTree(prefix = root.prefix, nextQuery = query) {
  const open = openPrefixes(root);
  const isSameList = prefix === root.prefix && isSameQuery(nextQuery, query);
  resetTree(prefix);
  if (!isSameList && checkedBeforeReset.length > 0) {
    showResult(`The list has changed, so your selection of ${formatCount(checkedBeforeReset.length, "item")} has ended.`);
    checkedBeforeReset = [];
  }
  query = nextQuery;
  const list = root;
  if (isTextQuery(query)) {
    root.isFlat = true;
    root.pages = 1;
    search = new Search(prefix, query, root.items, render);
    // The matches that are checked stay in the list, so that the user need not wait until they are found again.
    checkedBeforeReset.forEach((item) => setItem(root, item.key, item));
    void search.run();
  } else {
    await listMore(root);
    const parents = new Set(checkedBeforeReset.map((item) => getFolder(item.key ?? item.prefix.slice(0, -1))));
    for (const folder of new Set([...open, ...parents])) await openFolders(folder);
    if (selectedKey !== null) await revealKey(selectedKey);
  }
  if (list === root) checkAgain();
}

/** Show what the user has restored, without the change feed. The folders keep their pages, and the user their place. */
export async function showOwnChanges() {
  if (search !== null || !root.isListed) return byId("view-keys").hidden ? resetTree() : reloadTree();

  forgetCount(byId("count-all"));
  markStale(root, true);
  await refreshFolder(root).catch((error) => showError("list-alert", error));
  if (selectedKey === null) render();
  else await revealKey(selectedKey).finally(render);
}

/** Check what was checked before a reset, and say if some of it has no row in the new list. */
function checkAgain() {
  const [items, partlyChecked] = [checkedBeforeReset.splice(0), partlyCheckedBeforeReset];
  partlyCheckedBeforeReset = null;
  if (items.length === 0) return;

  let lost = 0;
  for (const item of items) {
    const [name, isFolder] = [getName(item), item instanceof Folder];
    const parent = getPath(name).findLast((folder) => folder === root || !isFolder || folder.prefix !== name);
    const belongsInParent = parent.getSubfolder(name) === (isFolder ? name : null);
    const isBeyondPages = parent.cursor !== null && name > parent.lastName;
    if (belongsInParent && isBeyondPages) setItem(parent, name, isFolder ? null : item);

    // The keys of such a folder that were never listed cannot be checked again, and a part of it would mislead.
    const isInPartlyChecked = partlyChecked !== null && name.startsWith(partlyChecked);
    if (belongsInParent && parent.items.has(name) && !isInPartlyChecked) checked.add(parent.items.get(name));
    else lost += 1;
  }
  render();
  if (lost > 0) showError("delete-alert", `Your selection has lost ${formatCount(lost, "item")} that this list does not show.`);
}

/** @param {Item} item */
function getName(item) {
  return item instanceof Folder ? item.prefix : item.key;
}

/**
 * Return what identifies the row of an item. A key can have the name of its folder, such as `a/`.
 *
 * @param {Item} item
 */
function getRowName(item) {
  return item instanceof Folder ? `${item.prefix}\0folder` : item.key;
}

/**
 * Forget what was listed, so that the next `showTree` lists it again.
 *
 * @param {string} prefix
 */
export function resetTree(prefix = root.prefix) {
  checkedBeforeReset.push(...getCheckedItems(root));
  partlyCheckedBeforeReset ??= findPartlyChecked();
  stopSearch();
  forgetPreviews();
  search = null;
  root = new Folder(prefix, byId("flat").checked);
  resetCount(byId("count-all"));
}

/** Stop a search that is running. Its matches stay. */
export function stopSearch() {
  search?.stop();
}

/**
 * Show that a key was written, or deleted.
 *
 * @param {string} key
 * @param {KeyMetadata | null} metadata
 */
export function updateTree(key, metadata) {
  getPath(key).forEach((folder) => folder.count?.recount());
  forgetCount(byId("count-all"));
  const belongsInList = key.startsWith(root.prefix) && (search === null || search.pattern.test(key));
  if (belongsInList) updateFolder(root, key, metadata);
  render();
}

/**
 * Show that all keys in a folder were deleted.
 *
 * @param {string} prefix
 */
export function removeFolder(prefix) {
  const path = getPath(prefix);
  path.forEach((folder) => folder.count?.recount());
  forgetCount(byId("count-all"));
  for (let level = path.length - 1; level > 0; level -= 1)
    if (path[level].prefix === prefix || path[level].isEmpty) path[level - 1].items.delete(path[level].prefix);
  render();
}

/**
 * Return the root, and the known folders below it that a name begins with.
 *
 * @param {string} name
 */
function getPath(name) {
  const path = [];
  /** @type {Item | undefined} */
  let item = name.startsWith(root.prefix) ? root : undefined;
  for (; item instanceof Folder; item = item.items.get(item.getSubfolder(name) ?? "")) path.push(item);
  return path;
}

/**
 * @param {Folder} folder
 * @param {string} key
 * @param {KeyMetadata | null} metadata
 */
function updateFolder(folder, key, metadata) {
  if (!folder.isListed) return;
  const name = folder.getSubfolder(key);
  if (name === null) {
    if (metadata === null) folder.items.delete(key);
    else setItem(folder, key, metadata);
    return;
  }
  const subfolder = /** @type {Folder} */ (folder.items.get(name) ?? new Folder(name));
  updateFolder(subfolder, key, metadata);
  if (metadata !== null) folder.items.set(name, subfolder);
  else if (subfolder.isEmpty) folder.items.delete(name);
}

/**
 * Add a key, or a folder if `metadata` is null. An item that exists already is updated in place, so it keeps its row.
 *
 * @param {Folder} folder
 * @param {string} name
 * @param {KeyMetadata | null} metadata
 */
function setItem(folder, name, metadata) {
  const item = folder.items.get(name);
  folder.items.set(name, metadata ? Object.assign(item ?? {}, metadata) : (item ?? new Folder(name)));
  if (item === undefined && folder.isRestChecked) checked.add(folder.items.get(name));
}

/**
 * @param {Folder} folder
 * @returns {string[]}
 */
function openPrefixes(folder) {
  const open = [...folder.items.values()].filter((item) => item instanceof Folder && item.isOpen);
  return open.flatMap((item) => [/** @type {Folder} */ (item).prefix, ...openPrefixes(/** @type {Folder} */ (item))]);
}

/**
 * Scroll to a key. If it or one of its folders is beyond the listed pages, add it without the pages in between.
 *
 * @param {string} key
 */
async function revealKey(key) {
  if (!key.startsWith(root.prefix)) return;
  await openFolders(key);
  const isMissing = () => search === null && key === selectedKey && !tree.querySelector("[aria-selected=true]");
  // An error is ignored here, because the editor reads the same key and reports it.
  const metadata = isMissing() && root.isListed ? await findKey(key).catch(() => null) : null;
  for (let level = 0; metadata !== null && isMissing() && level < MAX_LEVELS; level += 1) {
    const folder = /** @type {Folder} */ (getPath(key).at(-1));
    if (!folder.isListed) break;
    const subfolder = folder.getSubfolder(key);
    setItem(folder, subfolder ?? key, subfolder === null ? metadata : null);
    await openFolders(key);
  }
  if (key !== selectedKey) return;
  tree.querySelector("[aria-selected=true]")?.scrollIntoView({ block: "nearest" });
}

/**
 * Open the folders that contain a key, as far as they are listed, and at most 32 levels deep.
 *
 * @param {string} key
 */
async function openFolders(key) {
  let item = root.items.get(root.getSubfolder(key) ?? "");
  for (let level = 0; item instanceof Folder && level < MAX_LEVELS; level += 1) {
    const wasOpen = item.isOpen;
    item.isOpen = true;
    if (!wasOpen || !item.isListed) await loadFolder(item);
    item = item.items.get(item.getSubfolder(key) ?? "");
  }
  render();
}

/** @param {Folder} folder */
async function toggle(folder) {
  folder.isOpen = !folder.isOpen;
  if (folder.isOpen) await loadFolder(folder);
  const next = folder.isOpen && getPath(folder.prefix).length < MAX_LEVELS ? folder.onlySubfolder : null;
  if (next?.isOpen === false) await toggle(next);
  render();
}

/**
 * Find the end of the chain that begins with a closed folder, so that its row shows the whole chain.
 *
 * @param {Folder} first
 * @param {KeyMetadata[]} keys the first keys in that folder. They show where a listing would find no chain.
 * @throws {Problem}
 */
async function findChain(first, keys) {
  const chain = [];
  for (let folder = first; folder && getPath(folder.prefix).length < MAX_LEVELS; folder = folder.onlySubfolder) {
    const subfolder = keys.length > 0 ? folder.getSubfolder(keys[0].key) : null;
    if (subfolder === null || !keys.at(-1).key.startsWith(subfolder)) break;

    await folder.enqueue(() => reloadFolder(folder));
    if (folder.onlySubfolder) chain.push(folder);
  }
  if (chain.length === 0 || first.isOpen) return;

  chain.forEach((folder) => (folder.isOpen = true));
  await refreshFolder(first).finally(render); // in case a key was written during the listings
}

/** @param {Folder} folder */
async function loadFolder(folder) {
  render();
  if (folder.isListed) await refreshFolder(folder).catch((error) => showError("list-alert", error));
  else await listMore(folder);
}

/**
 * List the next page of a folder.
 *
 * @param {Folder} folder
 */
async function listMore(folder) {
  tree.setAttribute("aria-busy", "true");
  byId("list-alert").hidden = true;
  const { pages } = folder;
  try {
    await folder.enqueue(async () => {
      if (folder.pages !== pages) return; // an earlier call has listed this page
      const { items, cursor } = await listFolder(folder.prefix, folder.cursor, { isFlat: folder.isFlat });
      for (const [name, metadata] of items) setItem(folder, name, metadata);
      if (folder.isListed && items.size > 0) activeName = getRowName(folder.items.get([...items.keys()][0]));
      Object.assign(folder, { cursor, pages: pages + 1, lastName: [...items.keys()].at(-1) ?? folder.lastName });
      folder.isRestChecked &&= cursor !== null;
    });
  } catch (error) {
    folder.isOpen = false;
    showError("list-alert", error);
  }
  tree.removeAttribute("aria-busy");
  render();
}

// --- changes by others -----------------------------------------------------------------------------------------------

/**
 * Show changes. Folders that gain or lose entries are listed again, so they never grow beyond their pages.
 *
 * @param {string} prefix
 * @param {import("./watcher.js").Change[] | null} changes null: anything may have changed
 * @throws {Problem}
 */
export async function refreshTree(prefix, changes) {
  if (prefix !== root.prefix || changes?.length === 0) return;
  if (changes === null && search !== null) search.isStale = true;
  else if (changes === null) markStale(root);
  else changes.forEach((change) => (search ? applyChangeToMatches(change) : applyChange(root, change)));
  await refreshFolder(root).finally(render);
}

/** @param {import("./watcher.js").Change} change */
function applyChangeToMatches(change) {
  const match = root.items.get(change.key);
  const applies = match ? change.version >= match.version : !change.deleted && search.admit(change.key);
  if (applies) updateFolder(root, change.key, change.deleted ? null : change);
}

/**
 * @param {Folder} folder
 * @param {boolean} isOwnChange
 */
function markStale(folder, isOwnChange = false) {
  if (isOwnChange) folder.count?.recount();
  else folder.markCountStale();
  folder.isStale = folder.listing !== null;
  for (const item of folder.items.values()) if (item instanceof Folder) markStale(item, isOwnChange);
}

/**
 * @param {Folder} folder
 * @param {import("./watcher.js").Change} change
 */
function applyChange(folder, change) {
  folder.markCountStale();
  if (folder.listing === null) return;
  const item = folder.items.get(folder.getSubfolder(change.key) ?? change.key);
  // A subfolder may have lost its last key, and a listing in flight may be older than the change.
  if (item === undefined || change.deleted || folder.pendingListings > 0) folder.isStale = true;
  if (item instanceof Folder) applyChange(item, change);
  else if (item && change.version >= item.version) updateFolder(folder, change.key, change.deleted ? null : change);
}

/**
 * List a folder and its open subfolders again, if they are stale.
 *
 * @param {Folder} folder
 */
async function refreshFolder(folder) {
  if (folder.isStale) await folder.enqueue(() => reloadFolder(folder));
  for (const [name, item] of [...folder.items]) {
    if (!(item instanceof Folder && item.isOpen)) continue;
    await refreshFolder(item);
    if (item.isEmpty) folder.items.delete(name);
  }
}

/** @param {Folder} folder */
async function reloadFolder(folder) {
  const options = { isFlat: folder.isFlat, isBackground: true };
  folder.isStale = false;
  try {
    let { items, cursor } = await listFolder(folder.prefix, null, options);
    for (let pages = 1; pages < folder.pages && cursor !== null; pages += 1) {
      const next = await listFolder(folder.prefix, cursor, options);
      [items, cursor] = [new Map([...items, ...next.items]), next.cursor];
    }
    const last = [...items.keys()].at(-1) ?? "";
    for (const [name, item] of folder.items) {
      // New keys can push an entry off the last page. It stays if it is in use.
      const isInUse = getRowName(item) === activeName || name === selectedKey || checked.has(item) || (item instanceof Folder && item.isOpen);
      if (!items.has(name) && !(isInUse && cursor !== null && name > last)) folder.items.delete(name);
    }
    for (const [name, metadata] of items) setItem(folder, name, metadata);
    if (!folder.isListed && (folder === root || folder.isOpen)) byId("list-alert").hidden = true;
    Object.assign(folder, { cursor, pages: folder.pages || 1, lastName: last });
    folder.isRestChecked &&= cursor !== null;
  } catch (error) {
    folder.isStale = true;
    throw error;
  }
}

// --- checking keys and folders ---------------------------------------------------------------------------------------

/**
 * Return what is checked, in the order of the tree.
 *
 * @returns {Checked[]}
 */
export function getChecked() {
  return getCheckedItems(root).map((item) => ({ name: getName(item), version: item instanceof Folder ? null : item.version }));
}

/**
 * @param {Folder} folder
 * @returns {Item[]}
 */
function getCheckedItems(folder) {
  return sortItems(folder).flatMap(([, item]) => {
    if (checked.has(item)) return [item];
    return item instanceof Folder ? getCheckedItems(item) : [];
  });
}

/**
 * Return the prefix of a folder in which some keys are unchecked, and others are checked but not listed. Or null.
 *
 * @returns {string | null}
 */
export function findPartlyChecked(folder = root) {
  if (checked.has(folder)) return null;
  if (folder.isRestChecked) return folder.prefix;
  const subfolders = [...folder.items.values()].filter((item) => item instanceof Folder);
  return subfolders.map((subfolder) => findPartlyChecked(subfolder)).find((prefix) => prefix !== null) ?? null;
}

/** Return the keys that have a row with a checkbox. */
function shownKeys() {
  const items = rows().flatMap((row) => rowItems.get(row) ?? []);
  return items.filter((item) => !(item instanceof Folder));
}

/**
 * Check the keys that are shown, or uncheck everything. Folders are left out, because one can have millions of keys.
 *
 * @param {boolean} isChecked
 */
function checkAll(isChecked) {
  if (isChecked) shownKeys().forEach((item) => checked.add(item));
  else uncheck(root);
  render();
}

/**
 * @param {HTMLElement} link of the row
 * @param {boolean} isRange also change the keys between this row and the row that was changed last
 */
function toggleChecked(link, isRange) {
  const item = rowItems.get(link);
  if (item === undefined) return;
  const keys = shownKeys();
  const [first, last] = [keys.indexOf(anchor ?? item), keys.indexOf(item)].sort((a, b) => a - b);
  const isChecked = link.ariaChecked !== "true";
  for (const each of isRange && first >= 0 ? keys.slice(first, last + 1) : [item]) {
    if (isChecked) checked.add(each);
    else uncheck(each);
  }
  anchor = item;
  render();
}

/** @param {Item} item */
function uncheck(item) {
  // If a folder that contains the item is checked, check the folder's items instead, so that this item can be left out.
  for (const folder of getPath(getName(item))) {
    if (folder === item || !checked.delete(folder)) continue;
    folder.items.forEach((child) => checked.add(child));
    folder.isRestChecked = folder.cursor !== null;
  }

  const clear = (/** @type {Item} */ each) => {
    checked.delete(each);
    if (!(each instanceof Folder)) return;
    each.isRestChecked = false;
    each.items.forEach(clear);
  };
  clear(item);
}

/**
 * Mark the rows of the items in a folder. Return true if something in it is checked.
 *
 * @param {Folder} folder
 * @param {boolean} isFolderChecked
 */
function markChecked(folder, isFolderChecked) {
  let hasChecked = folder.isRestChecked;
  for (const item of folder.items.values()) {
    const isChecked = isFolderChecked || checked.has(item);
    const isMixed = item instanceof Folder && markChecked(item, isChecked);
    const link = rowCache.get(item)?.children[0];
    if (link && rowItems.has(link)) link.ariaChecked = isChecked ? "true" : isMixed ? "mixed" : "false";
    hasChecked ||= isChecked || isMixed;
  }
  return hasChecked;
}

function renderHead() {
  const count = getChecked().length;
  const keys = shownKeys();
  const isAll = keys.length > 0 && keys.every((item) => rowCache.get(item)?.children[0].ariaChecked === "true");
  Object.assign(byId("check-all"), { checked: isAll, indeterminate: count > 0 && !isAll });
  byId("check-all").disabled = count === 0 && keys.length === 0;
  setText(byId("checked-count"), count === 0 ? "" : `${count}${findPartlyChecked() === null ? "" : "+"} selected`);
  byId("delete-checked").hidden = count === 0;
  byId("tree-columns").hidden = count > 0;
  byId("tree-head").hidden = root.items.size === 0;
  byId("count-all").hidden = byId("export-all").hidden = root.items.size === 0 || search !== null;
  setText(byId("export-all"), root.prefix === "" ? "Export all keys" : "Export these keys");
  byId("list-options").hidden = root.isEmpty;
  byId("flat").parentElement.hidden = search !== null;
  byId("browser").classList.toggle("flat", root.isFlat);
  // "Clear" stays while the list loads, so that its focus can go to a key.
  if (search !== null || !isLoading()) byId("search-bar").hidden = search === null;
  search?.showProgress();
}

/**
 * Handle the keyboard shortcuts that check and delete. Return true if the event was such a shortcut.
 *
 * @param {KeyboardEvent} event
 * @param {() => Promise<unknown>} onDelete
 */
function onCheckKeyDown(event, onDelete) {
  const link = /** @type {HTMLElement} */ (event.target);
  if (event.key === " " && rowItems.has(link)) toggleChecked(link, event.shiftKey);
  else if (event.key.toLowerCase() === "a" && (event.ctrlKey || event.metaKey)) checkAll(true);
  else if (event.key === "Escape") checkAll(false);
  else if (event.key === "Delete" || event.key === "Backspace") void deleteFromKeyboard(link, onDelete);
  else return false;
  event.preventDefault();
  return true;
}

/**
 * Delete what is checked, or else the row with the focus.
 *
 * @param {HTMLElement} link
 * @param {() => Promise<unknown>} onDelete
 */
async function deleteFromKeyboard(link, onDelete) {
  const isFocusMeant = getChecked().length === 0;
  if (isFocusMeant) toggleChecked(link, false);

  // If the row stayed checked, the next Delete would ask for this row again, wherever the focus is by then.
  const isCancelled = (await onDelete()) === false;
  if (isFocusMeant && isCancelled) checkAll(false);
}

// --- rows -----------------------------------------------------------------------------------------------------------

/** @returns {HTMLElement[]} */
function rows() {
  return [...tree.querySelectorAll("[role=treeitem]")].map((row) => /** @type {HTMLElement} */ (row));
}

function render() {
  const hadFocus = tree.contains(document.activeElement);
  const activeIndex = rows().findIndex((row) => row.dataset.name === activeName);
  syncChildren(tree, folderRows(root, 1));
  markChecked(root, false);
  renderHead();
  const allRows = rows();
  const neighbour = hadFocus || activeName === selectedKey ? allRows[Math.min(activeIndex, allRows.length - 1)] : undefined;
  const current = allRows.find((row) => row.dataset.name === activeName) ?? neighbour ?? allRows[0];
  if (current !== undefined && current === neighbour) activeName = current.dataset.name;
  allRows.forEach((row) => (row.tabIndex = row === current ? 0 : -1));
  // A listing that began before a deletion can bring a row back for a moment, and the focus must not vanish with it.
  if (hadFocus) (root.isEmpty ? byId("search-text") : current)?.focus({ preventScroll: true });
  renderNote();
  hideObsoleteErrors();
  byId("search-stale").hidden = !search?.isStale;
  byId("view-keys").classList.toggle("no-keys", root.isEmpty && search === null);
}

function isLoading() {
  return !root.isListed && byId("list-alert").hidden && !isOutsidePrefixes(root.prefix);
}

function renderNote() {
  const note = byId("list-note");
  setText(note, isLoading() ? "Loading…" : "");
  if (!root.isEmpty || (search !== null && !search.isComplete)) return;

  const prefix = `“${formatKey(root.prefix)}”`;
  if (search !== null) {
    const scope = root.prefix === "" ? "all keys" : `the keys that start with ${prefix}`;
    const title = `No name ${search.isGlob ? "matches" : "contains"} “${formatKey(search.text)}”.`;
    const rule = search.isGlob ? " A pattern must match the whole name, in the same case." : "";
    const advice = search.isOutsidePrefix ? ` Begin the pattern with ${prefix}.` : "";
    setEmptyState(note, title, `The search covered ${scope}.${rule}${advice}`);
  } else {
    const title = root.prefix === "" ? "There are no keys yet." : `No key starts with ${prefix}.`;
    setEmptyState(note, title, "New keys appear here as they are written.");
  }
}

/** @param {Folder} folder */
function sortItems(folder) {
  return [...folder.items].sort(([a], [b]) => (a < b ? -1 : 1));
}

/**
 * @param {Folder} folder
 * @param {number} level
 * @returns {Element[]}
 */
function folderRows(folder, level) {
  const items = sortItems(folder);
  const itemRows = items.map(([, item]) => {
    if (!(item instanceof Folder)) return [keyRow(item, folder, level)];

    // A checked folder keeps its row, because the user must see what will be deleted.
    let last = item;
    while (last.isOpen && last.onlySubfolder && !checked.has(last)) last = last.onlySubfolder;
    return [folderRow(last, folder, level), ...(last.isOpen ? folderRows(last, level + 1) : [])];
  });
  if (folder.cursor !== null) {
    const listed = items.filter(([name]) => name <= folder.lastName).length;
    itemRows.splice(listed, 0, [moreRow(folder, listed, level)]);
  }
  return itemRows.flat();
}

/**
 * Show a name without the folder of its parent row. A name that is too long for its column loses its middle, because
 * generated names often differ only at the end.
 *
 * @param {HTMLElement} link
 * @param {string} name
 * @param {Folder} parent
 */
function showLabel(link, name, parent) {
  const label = name.slice(getFolder(parent.prefix).length) || name;
  if (labels.get(link) === label) return;
  labels.set(link, label);
  if (search !== null) return link.replaceChildren(...renderMatch(name));

  const parts = renderKey(label);
  const characters = typeof parts.at(-1) === "string" ? Array.from(parts.pop()) : [];
  const isLong = characters.length > SHORT_NAME_CHARACTERS;
  const ending = isLong ? element("span", { class: "ending" }, characters.splice(-ENDING_CHARACTERS).join("")) : "";
  link.replaceChildren(element("span", { class: "start" }, ...parts, characters.join("")), ending);
  link.ariaLabel = formatKey(label); // otherwise the name would have a space between its two parts
}

/**
 * Return the whole name of a search result, with the match marked.
 *
 * @param {string} name
 */
function renderMatch(name) {
  if (search.isGlob) return renderKey(name);

  return renderKey(name).flatMap((part) => {
    const match = typeof part === "string" ? search.pattern.exec(part) : null;
    if (match === null) return [part];
    return [part.slice(0, match.index), element("mark", {}, match[0]), part.slice(match.index + match[0].length)];
  });
}

/**
 * @param {Folder} folder
 * @param {Folder} parent the folder of the row above it in the tree
 * @param {number} level
 */
function folderRow(folder, parent, level) {
  const click = (/** @type {MouseEvent} */ event) => {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return; // opens a new tab
    event.preventDefault();
    void toggle(folder);
  };
  const create = () => element("a", { href: buildKeysUrl(folder.prefix), click, "aria-keyshortcuts": "C O E" });
  const rowElement = itemRow(folder, create, folder.prefix, level);
  showLabel(rowElement.children[0], folder.prefix, parent);
  rowElement.children[0].ariaExpanded = String(folder.isOpen);
  if (folder.count === null) {
    folder.count = new FolderCount(folder.prefix, (keys) => findChain(folder, keys));
    rowElement.append(folder.count.output, renderFolderActions(folder.prefix));
  }
  return rowElement;
}

/**
 * ARIA allows no buttons in a tree, so these actions are only drawn, and the keyboard has a shortcut for each.
 *
 * @param {string} prefix
 */
function renderFolderActions(prefix) {
  const open = () => (location.hash = buildKeysUrl(prefix));
  const download = () => void exportFolder(prefix);
  return element(
    "span",
    { class: "folder-actions", "aria-hidden": "true" },
    element("span", { class: "open", title: "Show only this folder. Shortcut: O", click: open }, "Open"),
    element("span", { class: "export", title: "Download its keys and values. Shortcut: E", click: download }, "Export"),
  );
}

/**
 * @param {KeyMetadata} metadata
 * @param {Folder} parent the folder of the row above it in the tree
 * @param {number} level
 */
function keyRow(metadata, parent, level) {
  const { key, version, size, media_type: mediaType, expires_at: expiresAt } = metadata;
  const create = () => element("a", { href: buildKeysUrl(root.prefix, { key }, query) });
  const rowElement = itemRow(metadata, create, key, level);
  const [link, oldDetails] = [rowElement.children[0], rowElement.querySelector(".details")];
  showLabel(link, key, parent);
  link.ariaSelected = String(key === selectedKey);
  describeRow(rowElement);
  if (oldDetails?.getAttribute("data-version") === version) return rowElement;
  const expiry = expiresAt === null ? "" : `, expires ${formatDateTime(new Date(expiresAt))}`;
  link.setAttribute("title", `${formatKey(key)}\n${formatBytes(size)}, ${mediaType}${expiry}`);
  const details = element(
    "span",
    { class: "details", "aria-hidden": "true", "data-version": version },
    element("span", { class: "size" }, formatBytes(size)),
    relativeTime(parseVersionTime(version), { isShort: true }),
    expiresAt === null
      ? element("span", {}, "never")
      : relativeTime(new Date(expiresAt), { isShort: true, pastText: "expired" }),
  );
  oldDetails?.remove();
  renewPreview(rowElement, metadata);
  rowElement.append(details);
  return rowElement;
}

/**
 * @param {Folder} folder
 * @param {number} count of the items before it
 * @param {number} level
 */
function moreRow(folder, count, level) {
  const create = () => button("", () => void listMore(folder), { class: "more" });
  const rowElement = row(folder.items, create, `${folder.prefix}\0more`, level);
  setText(rowElement.children[0], `Show more (${count} shown)`);
  return rowElement;
}

/**
 * Return the row of a key or folder, with a checkbox if the token may delete it. ARIA allows no controls in a tree
 * besides its items, so the checkbox is only drawn, and the link has the checked state.
 *
 * @param {Item} item
 * @param {() => HTMLElement} create
 * @param {string} name
 * @param {number} level
 */
function itemRow(item, create, name, level) {
  const rowElement = row(item, create, getRowName(item), level);
  const link = /** @type {HTMLElement} */ (rowElement.children[0]);
  if (rowItems.has(link) || !(item instanceof Folder ? mayWritePrefix(name) : mayWrite(name))) return rowElement;
  rowItems.set(link, item);
  const click = (/** @type {MouseEvent} */ event) => {
    link.focus({ preventScroll: true });
    toggleChecked(link, event.shiftKey);
  };
  rowElement.append(element("span", { class: "checkbox", "aria-hidden": "true", click }));
  return rowElement;
}

/**
 * @param {object} owner what the row stands for
 * @param {() => HTMLElement} create makes its link or button, the first time
 * @param {string} name
 * @param {number} level
 * @returns {Element}
 */
function row(owner, create, name, level) {
  if (!rowCache.has(owner)) {
    const item = Object.assign(create(), { role: "treeitem", tabIndex: -1 });
    item.dataset.name = name;
    rowCache.set(owner, element("li", { role: "none" }, item));
  }

  const listItem = rowCache.get(owner);
  if (listItem.children[0].ariaLevel !== String(level)) {
    listItem.children[0].ariaLevel = String(level);
    listItem.style.setProperty("--level", String(level));
  }
  return listItem;
}

/** @param {KeyboardEvent} event */
function onKeyDown(event) {
  const allRows = rows();
  const index = allRows.indexOf(/** @type {HTMLElement} */ (event.target));
  const { ariaExpanded: expanded, ariaLevel: level } = allRows[index];
  if (FOLDER_SHORTCUTS.has(event.key) && !event.ctrlKey && !event.metaKey && !event.altKey)
    allRows[index].parentElement.querySelector(FOLDER_SHORTCUTS.get(event.key))?.click();
  const parent = allRows.slice(0, index).findLast((row) => Number(row.ariaLevel) < Number(level));
  /** @type {Record<string, HTMLElement | undefined>} */
  const targets = {
    ArrowDown: allRows[index + 1],
    ArrowUp: allRows[index - 1],
    Home: allRows[0],
    End: allRows.at(-1),
    ArrowLeft: parent,
    ArrowRight: expanded ? allRows[index + 1] : undefined,
  };
  const isToggle =
    (event.key === "ArrowRight" && expanded === "false") || (event.key === "ArrowLeft" && expanded === "true");
  if (!isToggle && event.key !== " " && !(event.key in targets)) return;
  event.preventDefault();
  if (isToggle || event.key === " ") allRows[index].click();
  else targets[event.key]?.focus();
}
