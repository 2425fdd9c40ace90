/**
 * The pane that is shown while no key is selected: how to write a key, here and from a program.
 */

import { resolveUrl } from "./api.js";
import { copy } from "./copy.js";
import { button, byId, element, setChildren } from "./elements.js";
import { beginCurlCommand, currentToken } from "./token.js";

/**
 * Show commands that work as they are: they have the address of this node, and a key in the current folder.
 *
 * @param {string} prefix of the keys in the tree
 */
export function showWelcome(prefix) {
  const [url, key] = [resolveUrl("/").slice(0, -1), JSON.stringify(`${prefix}greeting`)];
  const curl = [
    `${beginCurlCommand()} -X PUT ${quoteForShell(`${url}/kv`)}`,
    "-H 'Content-Type: application/json'",
    `-d ${quoteForShell(`{"data": {"key": ${key}, "value": "Hello"}}`)}`,
  ];
  const python = [
    ...(currentToken() ? ["import os"] : []),
    "from kvcore.client import Client",
    "",
    `with Client(${JSON.stringify(url)}${currentToken() ? ', token=os.environ["KVCORE_TOKEN"]' : ""}) as client:`,
    `    client.put(${key}, "Hello")`,
  ];
  setChildren(byId("snippets"), renderSnippet("curl", curl.join(" \\\n  ")), renderSnippet("Python", python.join("\n")));
  byId("snippets-token").hidden = !currentToken();
}

/**
 * @param {string} name
 * @param {string} code
 */
function renderSnippet(name, code) {
  const label = `the ${name} example`;
  const copyButton = button("Copy", () => void copy(code, label), { class: "small", "aria-label": `Copy ${label}` });
  return element(
    "div",
    { class: "snippet" },
    element("div", { class: "row" }, element("strong", {}, `With ${name}`), copyButton),
    element("pre", { tabindex: 0, role: "group", "aria-label": name }, code),
  );
}

/** @param {string} text */
function quoteForShell(text) {
  return `'${text.replaceAll("'", "'\\''")}'`;
}
