/**
 * The table of changes in the Status view, such as a replica that has become the master.
 */

import { nodeNow } from "./clock.js";
import { byId, element } from "./elements.js";

const MAX_CHANGES = 100;

/**
 * Add a row, unless the state has stayed the same.
 *
 * @param {string} name of a process, a server or a tier
 * @param {string} before
 * @param {string} after
 */
export function logChange(name, before, after) {
  if (before === after) return;

  const now = new Date(nodeNow());
  const time = element("time", { datetime: now.toISOString() }, now.toLocaleTimeString([], { hourCycle: "h23" }));
  const cells = [time, name, `${before} → ${after}`].map((content) => element("td", {}, content));

  const rows = byId("changes").tBodies[0];
  rows.prepend(element("tr", {}, ...cells));
  if (rows.children.length > MAX_CHANGES) rows.lastElementChild.remove();
  byId("changes").hidden = false;
  byId("no-changes").hidden = true;
}
