/**
 * Starts the console, and shows the view that the address names.
 */

import { describeCaller, hasScope, identify, loadCaller, needsToken, ownsPage, startCaller } from "./caller.js";
import { startCluster } from "./cluster.js";
import { confirmAction } from "./confirm.js";
import { listDeadLetters, startDeadLetters } from "./deadletters.js";
import { listDeletions, startDeletions } from "./deletions.js";
import { describeUnsaved } from "./editor.js";
import { byId, setText } from "./elements.js";
import { startFocus } from "./focus.js";
import { updateTimes } from "./format.js";
import { pollHealth, startHealth } from "./health.js";
import { leaveKeys, showKeys, startKeys } from "./keys.js";
import { startLive } from "./live.js";
import { clearNotices, listUnfinished, startNotices } from "./notices.js";
import { showSettings, startSettings } from "./settings.js";
import { showStatus, startStatus } from "./status.js";
import { askForToken, startToken } from "./token.js";
import { showTokens, startTokenList } from "./tokenlist.js";
import { resetTree } from "./tree.js";

/**
 * What to do when a view is shown, and the scope that the view needs.
 *
 * @type {Record<string, {open: (parameters: URLSearchParams) => unknown, scope?: import("./api.js").Scope}>}
 */
const VIEWS = {
  keys: { open: showKeys, scope: "read" },
  deletions: { open: listDeletions, scope: "read" },
  status: { open: showStatus },
  tokens: { open: showTokens, scope: "admin" },
  "dead-letters": { open: listDeadLetters, scope: "admin" },
  settings: { open: showSettings, scope: "admin" },
};

/** The section of the page that is shown: a view, or "denied". */
let current = "";

/** Show the view that the address names, or say which token it needs. */
async function route() {
  await loadCaller();
  const [, name, parameters] = /^#?([^?]*)\??(.*)/s.exec(location.hash) ?? [];
  const view = Object.hasOwn(VIEWS, name) ? name : "keys";
  const { open, scope } = VIEWS[view];
  const isDenied = scope !== undefined && !hasScope(scope);
  clearNotices();
  if (isDenied) {
    const need = `This view needs a token with the scope “${scope}”${scope === "admin" ? " for all keys" : ""}.`;
    setText(byId("denied-heading"), byId(`${view}-link`).textContent);
    setText(byId("denied-reason"), needsToken() ? need : `${need} ${describeCaller()}`);
  }
  show(view, isDenied ? "denied" : view);
  if (current !== "keys") leaveKeys();
  if (!isDenied) void open(new URLSearchParams(parameters));
  else if (needsToken() && (await askForToken())) onTokenChange();
}

/**
 * @param {string} view the link to mark
 * @param {string} section
 */
function show(view, section) {
  byId("not-started").hidden = true;
  for (const name of [...Object.keys(VIEWS), "denied"]) byId(`view-${name}`).hidden = name !== section;
  document.querySelectorAll("nav a").forEach((link) => (link.ariaCurrent = link.id === `${view}-link` ? "page" : null));

  // On a phone, the links scroll sideways.
  const { parentElement: links, offsetLeft } = byId(`${view}-link`);
  links.scrollLeft = offsetLeft - links.clientWidth / 2;

  const heading = /** @type {HTMLElement} */ (document.querySelector(`#view-${section} h1`));
  document.title = `${heading.textContent} · kvcore`;
  if (current !== "" && current !== section) heading.focus();
  current = section;
}

/** Return true if a change of token loses nothing, or only what the user gives up. */
async function confirmReload() {
  const [edits, names] = [describeUnsaved(), listUnfinished()];
  const text = `${edits} ${names.length > 0 ? "The following ends when you leave your present token:" : ""}`.trim();
  return text === "" || confirmAction("Discard changes", text, { names, cancelLabel: edits ? "Keep editing" : "Cancel" });
}

function onTokenChange() {
  pollHealth();
  resetTree();
  void route();
}

byId("skip").addEventListener("click", (/** @type {Event} */ event) => {
  event.preventDefault(); // the fragment names the view, so it must not change
  byId("main").focus();
});
startFocus();
startCaller();
startNotices();
startStatus();
startHealth();
startCluster();
startLive();
startKeys();
startDeletions();
startDeadLetters();
startSettings();
startTokenList();
startToken({ identify, ownsPage, confirmReload, describe: describeCaller, onChange: onTokenChange });
setInterval(updateTimes, 1000);
addEventListener("hashchange", () => void route());
void route();
