/**
 * Finding and creating elements. Text stays text: no part of the console parses markup.
 */

/** @typedef {Node | string | number | null | undefined} Child null and undefined are left out */

/**
 * Return the element with an id.
 *
 * @param {string} id
 * @returns {any}
 */
export function byId(id) {
  return document.getElementById(id);
}

/**
 * Create an element. An attribute can be a listener, true for an attribute without a value, or null to leave it out.
 *
 * @param {string} name
 * @param {Record<string, any>} attributes
 * @param {...Child} children
 * @returns {any}
 */
export function element(name, attributes = {}, ...children) {
  const node = document.createElement(name);
  for (const [attribute, value] of Object.entries(attributes)) {
    if (typeof value === "function") node.addEventListener(attribute, value);
    else if (value === true) node.setAttribute(attribute, "");
    else if (value !== false && value !== null && value !== undefined) node.setAttribute(attribute, String(value));
  }
  setChildren(node, ...children);
  return node;
}

/**
 * Replace the children of an element.
 *
 * @param {Element} parent
 * @param {...Child} children
 */
export function setChildren(parent, ...children) {
  parent.replaceChildren(
    ...children
      .filter((child) => child !== null && child !== undefined)
      .map((child) => (child instanceof Node ? child : String(child))),
  );
}

/**
 * Replace the children of an element, but keep the nodes that are unchanged, so that a text selection survives.
 * A node that is kept also keeps its old listeners.
 *
 * @param {Node} parent
 * @param {Node[]} children
 */
export function updateChildren(parent, children) {
  const present = [...parent.childNodes];
  present.slice(children.length).forEach((child) => child.remove());
  children.forEach((child, index) => {
    const old = present[index];
    if (old === undefined) parent.appendChild(child);
    else if (old.cloneNode().isEqualNode(child.cloneNode())) updateChildren(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
}

/**
 * Add and remove children without moving the others, so that the browser keeps the focus and the scroll position.
 *
 * @param {Element} parent
 * @param {Element[]} children
 */
export function syncChildren(parent, children) {
  const childrenToKeep = new Set(children);
  for (const child of [...parent.children]) if (!childrenToKeep.has(child)) child.remove();
  let next = parent.firstElementChild;
  for (const child of children) {
    if (child === next) next = child.nextElementSibling;
    else parent.insertBefore(child, next);
  }
}

/**
 * Set the text if it is different. A screen reader reads a live region again even if it gets the same text.
 *
 * @param {Element} parent
 * @param {string} text
 */
export function setText(parent, text) {
  if (parent.textContent !== text) parent.textContent = text;
}

/**
 * Create a button.
 *
 * @param {string} text
 * @param {(event: MouseEvent) => void} onClick
 * @param {Record<string, any>} attributes
 * @returns {HTMLButtonElement}
 */
export function button(text, onClick, attributes = {}) {
  return element("button", { type: "button", click: onClick, ...attributes }, text);
}

/**
 * Return a listener that ignores the second click of a double click. Use it where the first click puts another target
 * under the pointer, such as the next row of a list.
 *
 * @param {() => void} onClick
 * @returns {(event: MouseEvent) => void}
 */
export function ignoreRepeats(onClick) {
  return (event) => {
    if (event.detail <= 1) onClick();
  };
}

/**
 * Fill a definition list.
 *
 * @param {Element} list
 * @param {[string, ...Child[]][]} properties a term and its description
 */
export function setProperties(list, properties) {
  setChildren(list, ...createProperties(properties));
}

/**
 * Return the children of a definition list.
 *
 * @param {[string, ...Child[]][]} properties a term and its description
 */
export function createProperties(properties) {
  return properties.map(([term, ...description]) =>
    element("div", {}, element("dt", {}, term), element("dd", {}, ...description)),
  );
}

/**
 * Say why a list is empty, and what would fill it. Without a title, remove the message.
 *
 * @param {Element} parent
 * @param {string} title
 * @param {...Child} hint
 */
export function setEmptyState(parent, title, ...hint) {
  setChildren(parent, ...(title ? [element("strong", {}, title), " ", ...hint] : []));
}
