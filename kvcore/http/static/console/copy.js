/**
 * Copying to the clipboard or to a file.
 */

import { element } from "./elements.js";
import { clearNotices, showResult } from "./notices.js";

/**
 * Copy a string, and show a confirmation. Return false if the browser refuses.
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
    return true;
  } catch {
    showResult(`Your browser did not allow the console to copy ${label}.`);
    return false;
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
  (document.querySelector("dialog[open]") ?? document.body).append(field); // nothing behind a dialog can be selected
  field.select();
  const isCopied = document.execCommand("copy");
  field.remove();
  focused?.focus();
  if (!isCopied) throw new Error("not copied");
}

/**
 * Let the browser save a file, and return the name of the file.
 *
 * @param {Blob} content
 * @param {string} name may be too long for a file, and have any characters
 */
export function download(content, name) {
  const fileName = name.replace(/[^\p{L}\p{N}._-]+/gu, "_").slice(-100);
  const link = element("a", { href: URL.createObjectURL(content), download: fileName });
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
  return fileName;
}
