/**
 * The tree of keys. Keys are split at "/". A folder is listed when it is opened, and again when it changes.
 */

import { keysAddress } from "./address.js";
import { Problem } from "./api.js";
import { byId, button, element, setText } from "./elements.js";
import { folderIn, listFolder } from "./folders.js";
import { bytes, dateAndTime, plainKey, relativeTime, shownKey, timeOf } from "./format.js";
import { showError } from "./notices.js";

/** @typedef {import("./entries.js").Line} Line */

const LABEL_CHARACTERS = 60;
const MOST_LEVELS = 10;

class Folder {
  /** @param {string} prefix */
  constructor(prefix) {
    this.prefix = prefix;
    this.isOpen = false;
    /** @type {Map<string, Line | Folder>} */
    this.items = new Map();
    /** @type {string | null} where the listing continues; null: it is complete */
    this.cursor = null;
    /** How many pages the user has asked for. */
    this.pages = 0;
    /** It has changed since it was listed. */
    this.isStale = false;
    /** @type {Promise<void> | null} the last listing that was started */
    this.listing = null;
    this.unfinishedListings = 0;
  }

  get isListed() {
    return this.pages > 0;
  }

  get isEmpty() {
    return this.isListed && this.items.size === 0 && this.cursor === null;
  }

  /**
   * Run a listing after the others, so that an older one never replaces a newer one.
   *
   * @param {() => Promise<void>} list
   */
  inTurn(list) {
    this.unfinishedListings += 1;
    this.listing = (this.listing?.then(list, list) ?? list()).finally(() => (this.unfinishedListings -= 1));
    return this.listing;
  }
}

/** @type {HTMLElement} */
const tree = byId("tree");
/** Rows are reused, because a new one loses the focus and a click that has begun. @type {WeakMap<object, Element>} */
const madeRows = new WeakMap();

let root = new Folder("");
/** The key that is open. @type {string | null} */
let selected = null;
/** The name of the row that Tab reaches. */
let active = "";

/** Connect the keyboard. */
export function startTree() {
  tree.addEventListener("keydown", onKeyDown);
  tree.addEventListener("focusin", ({ target }) => {
    active = /** @type {HTMLElement} */ (target).dataset.name ?? "";
    rows().forEach((row) => (row.tabIndex = row === target ? 0 : -1));
  });
}

/**
 * Show the keys with a prefix, and open the folders of the selected key.
 *
 * @param {string} prefix
 * @param {string | null} key
 */
export async function showTree(prefix, key) {
  selected = key;
  render();
  if (prefix !== root.prefix || !root.isListed) await reloadTree(prefix);
  if (key === null) return;
  await openFolders(key);
  tree.querySelector("[aria-selected=true]")?.scrollIntoView({ block: "nearest" });
}

/**
 * List the open folders again.
 *
 * @param {string} prefix
 */
export async function reloadTree(prefix = root.prefix) {
  const open = openPrefixes(root);
  root = new Folder(prefix);
  await listMore(root);
  for (const folder of open) await openFolders(folder);
}

/**
 * Show that a key was written, or deleted.
 *
 * @param {string} key
 * @param {Line | null} line
 */
export function updateTree(key, line) {
  if (key.startsWith(root.prefix)) updateFolder(root, key, line);
  render();
}

/**
 * @param {Folder} folder
 * @param {string} key
 * @param {Line | null} line
 */
function updateFolder(folder, key, line) {
  if (!folder.isListed) return;
  const name = folderIn(key, folder.prefix);
  if (name === null) {
    if (line === null) folder.items.delete(key);
    else setItem(folder, key, line);
    return;
  }
  const inner = /** @type {Folder} */ (folder.items.get(name) ?? new Folder(name));
  updateFolder(inner, key, line);
  if (line !== null) folder.items.set(name, inner);
  else if (inner.isEmpty) folder.items.delete(name);
}

/**
 * Add a key or a folder (null). One that is there already stays the same object, and so keeps its row.
 *
 * @param {Folder} folder
 * @param {string} name
 * @param {Line | null} line
 */
function setItem(folder, name, line) {
  const item = folder.items.get(name);
  folder.items.set(name, line ? Object.assign(item ?? {}, line) : (item ?? new Folder(name)));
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
 * Open the folders that a key is in: those that are listed, and at most 10.
 *
 * @param {string} key
 */
async function openFolders(key) {
  let item = root.items.get(folderIn(key, root.prefix) ?? "");
  for (let level = 0; item instanceof Folder && level < MOST_LEVELS; level += 1) {
    const wasOpen = item.isOpen;
    item.isOpen = true;
    if (!wasOpen || !item.isListed) await listOpened(item);
    item = item.items.get(folderIn(key, item.prefix) ?? "");
  }
  render();
}

/** @param {Folder} folder */
async function toggle(folder) {
  folder.isOpen = !folder.isOpen;
  if (folder.isOpen) await listOpened(folder);
  render();
}

/** @param {Folder} folder */
async function listOpened(folder) {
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
    await folder.inTurn(async () => {
      if (folder.pages !== pages) return; // it was asked for twice
      const { found, cursor } = await listFolder(folder.prefix, folder.cursor);
      if (folder.isListed) active = [...found.keys()].find((name) => !folder.items.has(name)) ?? active;
      for (const [name, line] of found) setItem(folder, name, line);
      Object.assign(folder, { cursor, pages: pages + 1 });
    });
  } catch (error) {
    folder.isOpen = false;
    const isForbidden = error instanceof Problem && error.status === 403;
    showError(
      "list-alert",
      error,
      isForbidden ? "If your token is for some prefixes only, enter one of them above." : null,
    );
  }
  tree.removeAttribute("aria-busy");
  render();
}

// --- changes by others -----------------------------------------------------------------------------------------------

/**
 * Show changes. Folders that gain or lose entries are listed again, so they never grow beyond their pages.
 *
 * @param {string} prefix
 * @param {import("./watcher.js").Change[] | null} changes null: not known
 * @throws {Problem}
 */
export async function refreshTree(prefix, changes) {
  if (prefix !== root.prefix || changes?.length === 0) return;
  if (changes === null) markStale(root);
  else changes.forEach((change) => noteChange(root, change));
  await refreshFolder(root).finally(render);
}

/** @param {Folder} folder */
function markStale(folder) {
  folder.isStale = folder.listing !== null;
  for (const item of folder.items.values()) if (item instanceof Folder) markStale(item);
}

/**
 * @param {Folder} folder
 * @param {import("./watcher.js").Change} change
 */
function noteChange(folder, change) {
  if (folder.listing === null) return;
  const item = folder.items.get(folderIn(change.key, folder.prefix) ?? change.key);
  // A subfolder may have lost its last key, and a listing on its way may be older than the change.
  if (item === undefined || change.deleted || folder.unfinishedListings > 0) folder.isStale = true;
  if (item instanceof Folder) noteChange(item, change);
  else if (item && change.version >= item.version) updateFolder(folder, change.key, change.deleted ? null : change);
}

/**
 * List a folder and its open subfolders again, if they are stale.
 *
 * @param {Folder} folder
 */
async function refreshFolder(folder) {
  if (folder.isStale) await folder.inTurn(() => listAgain(folder));
  for (const [name, item] of [...folder.items]) {
    if (!(item instanceof Folder && item.isOpen)) continue;
    await refreshFolder(item);
    if (item.isEmpty) folder.items.delete(name);
  }
}

/** @param {Folder} folder */
async function listAgain(folder) {
  folder.isStale = false;
  try {
    let { found, cursor } = await listFolder(folder.prefix, null, true);
    for (let pages = 1; pages < folder.pages && cursor !== null; pages += 1) {
      const next = await listFolder(folder.prefix, cursor, true);
      [found, cursor] = [new Map([...found, ...next.found]), next.cursor];
    }
    const last = [...found.keys()].at(-1) ?? "";
    for (const [name, item] of folder.items) {
      // New keys can push an entry off the last page. It stays if it is in use.
      const isInUse = name === active || name === selected || (item instanceof Folder && item.isOpen);
      if (!found.has(name) && !(isInUse && cursor !== null && name > last)) folder.items.delete(name);
    }
    for (const [name, line] of found) setItem(folder, name, line);
    if (!folder.isListed) byId("list-alert").hidden = true;
    Object.assign(folder, { cursor, pages: folder.pages || 1 });
  } catch (error) {
    folder.isStale = true;
    throw error;
  }
}

// --- rows -----------------------------------------------------------------------------------------------------------

/** @returns {HTMLElement[]} */
function rows() {
  return [...tree.querySelectorAll("[role=treeitem]")].map((row) => /** @type {HTMLElement} */ (row));
}

function render() {
  const hadFocus = tree.contains(document.activeElement);
  const place = rows().findIndex((row) => row.dataset.name === active);
  placeRows(folderRows(root, 1));
  const all = rows();
  const neighbour = hadFocus ? all[Math.min(place, all.length - 1)] : undefined;
  const current = all.find((row) => row.dataset.name === active) ?? neighbour ?? all[0];
  all.forEach((row) => (row.tabIndex = row === current ? 0 : -1));
  if (hadFocus) current?.focus({ preventScroll: true });
  const none =
    root.prefix === ""
      ? "There are no keys yet. Press “New key” to create one."
      : `No key starts with “${plainKey(root.prefix)}”.`;
  byId("list-note").textContent = root.isEmpty ? none : "";
}

/**
 * Add and remove rows without touching the others. The browser then keeps those in their place on the screen.
 *
 * @param {Element[]} wanted
 */
function placeRows(wanted) {
  const kept = new Set(wanted);
  for (const line of [...tree.children]) if (!kept.has(line)) line.remove();
  let next = tree.firstElementChild;
  for (const line of wanted) {
    if (line === next) next = line.nextElementSibling;
    else tree.insertBefore(line, next);
  }
}

/**
 * @param {Folder} folder
 * @param {number} level
 * @returns {Element[]}
 */
function folderRows(folder, level) {
  const items = [...folder.items].sort(([one], [other]) => (one < other ? -1 : 1));
  const shown = items.flatMap(([name, item]) => {
    const label = shownKey(name.slice(folder.prefix.lastIndexOf("/") + 1) || name, LABEL_CHARACTERS);
    if (!(item instanceof Folder)) return [keyRow(item, label, level)];
    return [folderRow(item, label, level), ...(item.isOpen ? folderRows(item, level + 1) : [])];
  });
  return folder.cursor === null ? shown : [...shown, moreRow(folder, level)];
}

/**
 * @param {Folder} folder
 * @param {import("./elements.js").Child[]} label
 * @param {number} level
 */
function folderRow(folder, label, level) {
  const click = (/** @type {MouseEvent} */ event) => {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return; // opens a new tab
    event.preventDefault();
    void toggle(folder);
  };
  const create = () => element("a", { href: keysAddress(folder.prefix), click }, ...label);
  const made = row(folder, create, folder.prefix, level);
  made.children[0].ariaExpanded = String(folder.isOpen);
  return made;
}

/**
 * @param {Line} line
 * @param {import("./elements.js").Child[]} label
 * @param {number} level
 */
function keyRow(line, label, level) {
  const { key, version, size, media_type: mediaType, expires_at: expiresAt } = line;
  const made = row(line, () => element("a", { href: keysAddress(root.prefix, { key }) }, ...label), key, level);
  const [link, oldDetails] = made.children;
  link.ariaSelected = String(key === selected);
  if (oldDetails?.getAttribute("data-version") === version) return made;
  const expiry = expiresAt === null ? "" : `, expires ${dateAndTime(new Date(expiresAt))}`;
  const details = element(
    "span",
    { class: "details", "aria-hidden": "true", "data-version": version, title: `${mediaType}${expiry}` },
    element("span", {}, bytes(size)),
    relativeTime(timeOf(version)),
  );
  oldDetails?.remove();
  made.append(details);
  return made;
}

/**
 * @param {Folder} folder
 * @param {number} level
 */
function moreRow(folder, level) {
  const create = () => button("", () => void listMore(folder), { class: "more" });
  const made = row(folder.items, create, `${folder.prefix}\0more`, level);
  setText(made.children[0], `Show more (${folder.items.size} shown)`);
  return made;
}

/**
 * @param {object} owner what the row stands for
 * @param {() => HTMLElement} create makes its link or button, the first time
 * @param {string} name
 * @param {number} level
 * @returns {Element}
 */
function row(owner, create, name, level) {
  const made = madeRows.get(owner);
  if (made) return made;
  const item = create();
  item.role = "treeitem";
  item.ariaLevel = String(level);
  item.tabIndex = -1;
  item.dataset.name = name;
  const line = element("li", { role: "none" }, item);
  madeRows.set(owner, line);
  line.style.setProperty("--level", String(level));
  return line;
}

/** @param {KeyboardEvent} event */
function onKeyDown(event) {
  const all = rows();
  const at = all.indexOf(/** @type {HTMLElement} */ (event.target));
  const { ariaExpanded: expanded, ariaLevel: level } = all[at];
  const parent = all.slice(0, at).findLast((row) => Number(row.ariaLevel) < Number(level));
  /** @type {Record<string, HTMLElement | undefined>} */
  const targets = {
    ArrowDown: all[at + 1],
    ArrowUp: all[at - 1],
    Home: all[0],
    End: all.at(-1),
    ArrowLeft: parent,
    ArrowRight: expanded ? all[at + 1] : undefined,
  };
  const isToggle =
    (event.key === "ArrowRight" && expanded === "false") || (event.key === "ArrowLeft" && expanded === "true");
  if (!isToggle && event.key !== " " && !(event.key in targets)) return;
  event.preventDefault();
  if (isToggle || event.key === " ") all[at].click();
  else targets[event.key]?.focus();
}
