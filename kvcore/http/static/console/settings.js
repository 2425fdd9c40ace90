/**
 * The Settings view: the settings in force, and the plugins.
 */

import { requestJson } from "./api.js";
import { button, byId, element, setChildren } from "./elements.js";
import { formatBytes, formatCount, formatTimeSpan, renderAddresses, renderCode } from "./format.js";
import { showError } from "./notices.js";

/** @typedef {{setting: string, value: unknown, source: string, description: string}} Setting */
/** @typedef {{kind: string, name: string, capabilities: string[]}} Backend */
/** @typedef {{name: string, distribution: string, backends: Backend[], hooks: string[]}} Plugin */

/** The titles of the groups, in their order, by the first part of a setting's name. Groups of plugins follow. */
const TITLES = new Map([
  ["", "General"],
  ["http", "HTTP"],
  ["auth", "Authentication"],
  ["limits", "Limits"],
  ["cache", "Cache"],
  ["queue", "Queue"],
  ["worker", "Workers"],
  ["store", "Store"],
  ["history", "History and undo"],
  ["log", "Log"],
  ["tracing", "Tracing"],
  ["clock", "Clock"],
]);

/** @type {HTMLInputElement} */
const filter = byId("filter");

/** Connect the filters. */
export function startSettings() {
  filter.addEventListener("input", showMatching);
  byId("only-set").addEventListener("change", showMatching);
}

/** Load and show the settings and plugins. */
export async function showSettings() {
  byId("settings-alert").hidden = true;
  try {
    const [settings, plugins] = await Promise.all([
      requestJson("/admin/config", { scope: "admin" }),
      requestJson("/admin/plugins", { scope: "admin" }),
    ]);
    // Behind a load balancer, each request can reach another node, so the name must come with the settings.
    setChildren(byId("settings-node"), "the node ", element("strong", {}, settings.node), " at ", ...renderAddresses(settings.address));
    setChildren(byId("settings"), ...createGroups(settings.data));
    setChildren(byId("plugins").tBodies[0], ...plugins.data.map(pluginRow));
    byId("all-settings").hidden = false;
    showMatching();
  } catch (error) {
    byId("all-settings").hidden = true;
    showError("settings-alert", error, button("Try again", () => void showSettings()));
  }
  byId("settings-note").hidden = true;
}

function showMatching() {
  const words = filter.value.toLowerCase().split(/\s+/);
  let count = 0;
  for (const group of byId("settings").children) {
    const rows = [...group.querySelectorAll("tbody tr")];
    for (const row of rows) {
      const isUnwanted = byId("only-set").checked && row.classList.contains("default");
      row.hidden = isUnwanted || !words.every((word) => row.textContent.toLowerCase().includes(word));
      if (!row.hidden) count += 1;
    }
    group.hidden = rows.every((row) => row.hidden);
  }
  byId("settings-count").textContent = formatCount(count, "setting");
  byId("no-settings").hidden = count > 0;
}

/** @param {Setting[]} settings */
function createGroups(settings) {
  const getGroup = (/** @type {Setting} */ { setting }) => (setting.includes(".") ? setting.split(".")[0] : "");
  return [...new Set([...TITLES.keys(), ...settings.map(getGroup)])].map((group) => {
    const title = TITLES.get(group) ?? group;
    const columns = ["Setting", "Value", "Source"].map((name) => element("th", { scope: "col" }, name));
    const table = element(
      "table",
      { class: "stacked", "aria-label": title },
      element("thead", {}, element("tr", {}, ...columns)),
      element("tbody", {}, ...settings.filter((setting) => getGroup(setting) === group).map(settingRow)),
    );
    return element("div", {}, element("h2", {}, title), table);
  });
}

/** @param {Setting} setting */
function settingRow({ setting, value, source, description }) {
  return element(
    "tr",
    { class: source === "default" ? "default" : null },
    element(
      "th",
      { scope: "row" },
      element("code", {}, ...addWordBreaks(setting)),
      element("p", { class: "note" }, ...renderCode(description)),
    ),
    element("td", {}, renderValue(setting, value)),
    element("td", {}, source),
  );
}

/**
 * Return a value with its unit, which the end of the setting's name gives. The tooltip has the number as it is set.
 *
 * @param {string} setting
 * @param {unknown} value
 */
function renderValue(setting, value) {
  if (value === null || value === "") return "not set";
  if (typeof value !== "number")
    return element("code", {}, ...renderAddresses(typeof value === "string" ? value : JSON.stringify(value)));
  let text = String(value);
  if (setting.endsWith("_per_s")) text = `${value.toLocaleString("en")} per second`;
  else if (setting.endsWith("_bytes")) text = formatBytes(value);
  else if (setting.endsWith("_s")) text = formatTimeSpan(value);
  else if (!setting.endsWith("port") && Number.isInteger(value)) text = value.toLocaleString("en");
  return element("span", { title: `${setting} = ${value}` }, text);
}

/**
 * Return a name that can break after each dot and underscore.
 *
 * @param {string} name
 */
function addWordBreaks(name) {
  return name.split(/(?<=[._])/).flatMap((part) => [part, element("wbr")]);
}

/** @param {Plugin} plugin */
function pluginRow({ name, distribution, backends, hooks }) {
  const descriptions = backends.map(
    ({ kind, name, capabilities }) => `${kind} ${name}${capabilities.length ? ` (${capabilities.join(", ")})` : ""}`,
  );
  return element(
    "tr",
    {},
    element("th", { scope: "row" }, name),
    element("td", {}, distribution),
    element("td", {}, (descriptions.length ? descriptions : hooks).join("; ")),
  );
}
