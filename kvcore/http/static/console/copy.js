/**
 * Copying to the clipboard.
 */

import { element } from "./elements.js";
import { clearNotices, showResult } from "./notices.js";

/**
 * Copy a string, and show a confirmation.
 *
 * @param {string} text
 * @param {string} label such as "the key"
 */
export async function copy(text, label) {
  clearNotices();
  try {
    if (navigator.clipboard) await navigator.clipboard.writeText(text);
    else copySelection(text);
    showResult(`Copied ${label}.`);
  } catch {
    showResult(`Your browser did not allow the console to copy ${label}.`);
  }
}

/**
 * Copy without the clipboard API, which browsers offer to pages from HTTPS or localhost only.
 *
 * @param {string} text
 */
function copySelection(text) {
  const focused = /** @type {HTMLElement | null} */ (document.activeElement);
  const field = element("textarea", { class: "visually-hidden" });
  field.value = text;
  document.body.append(field);
  field.select();
  const isCopied = document.execCommand("copy");
  field.remove();
  focused?.focus();
  if (!isCopied) throw new Error("not copied");
}
