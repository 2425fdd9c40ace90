/**
 * A button that opens a menu, with the keys of the WAI-ARIA menu button pattern.
 */

/**
 * Connect a button and its menu. The caller connects the items.
 *
 * @param {HTMLElement} opener
 * @param {HTMLElement} menu
 */
export function startMenu(opener, menu) {
  const getItems = () => [...menu.querySelectorAll("button")].filter((item) => item.checkVisibility());
  const setOpen = (/** @type {boolean} */ isOpen) => {
    menu.hidden = !isOpen;
    opener.ariaExpanded = String(isOpen);
    if (isOpen) getItems()[0].focus();
  };
  const close = () => {
    setOpen(false);
    opener.focus();
  };
  opener.addEventListener("click", () => setOpen(menu.hidden));
  opener.addEventListener("keydown", (event) => {
    if (event.key !== "ArrowDown") return;
    event.preventDefault();
    setOpen(true);
  });
  // Close before the item acts, so that a dialog that the item opens returns the focus to the opener.
  menu.addEventListener("click", close, { capture: true });
  menu.addEventListener("keydown", (event) => {
    if (event.key === "Escape" || event.key === "Tab") return close();
    const items = getItems();
    const index = items.indexOf(/** @type {HTMLButtonElement} */ (event.target));
    const next = { ArrowDown: (index + 1) % items.length, ArrowUp: index - 1, Home: 0, End: -1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    items.at(next)?.focus();
  });
  addEventListener("pointerdown", (event) => {
    if (!event.composedPath().some((target) => target === menu || target === opener)) setOpen(false);
  });
  addEventListener("hashchange", () => setOpen(false));
}
