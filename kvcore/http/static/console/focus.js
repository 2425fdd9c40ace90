/**
 * Keeps the keyboard's place when the element with the focus is removed, hidden or disabled.
 *
 * A browser then gives the focus to the page, and a screen reader says nothing. So each part of the page lists in
 * `data-focus` the selectors of the elements that can take over, the best first. The innermost part that has a usable
 * element wins.
 */

/**
 * For the page and for each dialog, the element that had the focus last, and then its ancestors. The ancestors are
 * remembered, because a removed element has none.
 *
 * @type {Map<Element, Element[]>}
 */
const places = new Map();

/** Follow the focus, and check it after each change of the page. */
export function startFocus() {
  // Safari gives no focus to a button that is clicked, so a click marks the place too.
  for (const type of ["focusin", "pointerdown"])
    document.addEventListener(type, (event) => {
      const place = event.composedPath().filter((target) => target instanceof Element);
      places.set(place.find((each) => each.matches("dialog, body")), place);
    });

  const attributeFilter = ["hidden", "disabled", "open", "class"];
  new MutationObserver(restoreFocus).observe(document.body, { subtree: true, childList: true, attributeFilter });
}

/** Return the dialog that is in front, or the page if no dialog is open. */
export function getActiveLayer() {
  return [...document.querySelectorAll("dialog[open]")].at(-1) ?? document.body;
}

function restoreFocus() {
  const { activeElement } = document;
  if (activeElement !== document.body && isUsable(activeElement)) return;

  const place = places.get(getActiveLayer());
  if (place === undefined || isUsable(place[0])) return; // the user has left the page, or closed a phone's keyboard

  const selectors = place.flatMap((each) => each.getAttribute("data-focus")?.split(",") ?? []);
  const candidates = selectors.flatMap((selector) => [...document.querySelectorAll(selector)]);
  candidates.find(isUsable)?.focus({ preventScroll: true });
}

/** @param {Element | null} target */
function isUsable(target) {
  return Boolean(target?.checkVisibility()) && !target.matches(":disabled");
}
