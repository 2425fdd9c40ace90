/**
 * Starts the console, and shows the view that the address names.
 */

import { isValidToken } from "./api.js";
import { showCluster, startCluster } from "./cluster.js";
import { listDeadLetters, startDeadLetters } from "./deadletters.js";
import { byId } from "./elements.js";
import { updateTimes } from "./format.js";
import { pollHealth, startHealth } from "./health.js";
import { leaveKeys, showKeys, startKeys } from "./keys.js";
import { pollLive, startLive } from "./live.js";
import { clearNotices, showResult } from "./notices.js";
import { showSettings, startSettings } from "./settings.js";
import { startToken } from "./token.js";
import { reloadTree } from "./tree.js";

/** What to do when a view is shown. @type {Record<string, (parameters: URLSearchParams) => unknown>} */
const VIEWS = {
  keys: showKeys,
  cluster: showCluster,
  live: pollLive,
  health: pollHealth,
  "dead-letters": listDeadLetters,
  settings: showSettings,
};

let current = "";

function route() {
  const [, name, parameters] = /^#?([^?]*)\??(.*)/s.exec(location.hash) ?? [];
  const view = Object.hasOwn(VIEWS, name) ? name : "keys";
  clearNotices();
  if (view !== current) show(view);
  if (view !== "keys") leaveKeys();
  void VIEWS[view](new URLSearchParams(parameters));
}

/** @param {string} view */
function show(view) {
  for (const name of Object.keys(VIEWS)) byId(`view-${name}`).hidden = name !== view;
  document.querySelectorAll("nav a").forEach((link) => (link.ariaCurrent = link.id === `${view}-link` ? "page" : null));
  const heading = /** @type {HTMLElement} */ (document.querySelector(`#view-${view} h1`));
  document.title = `${heading.textContent} · kvcore`;
  if (current !== "") heading.focus();
  current = view;
}

byId("not-started").remove();
byId("skip").addEventListener("click", (/** @type {Event} */ event) => {
  event.preventDefault(); // the fragment is the address of a view
  byId("main").focus();
});
byId("dismiss").addEventListener("click", () => {
  showResult("");
  byId("main").focus({ preventScroll: true }); // the button is gone
});
startHealth();
startCluster();
startLive();
startKeys();
startDeadLetters();
startSettings();
startToken(isValidToken, () => {
  pollHealth();
  route();
  void reloadTree();
});
setInterval(updateTimes, 1000);
addEventListener("hashchange", route);
route();
