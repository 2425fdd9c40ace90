/**
 * Line charts of the last minutes, with the current values below.
 */

import { element, setChildren, setText } from "./elements.js";
import { formatCount, formatNumber } from "./format.js";

const SVG = "http://www.w3.org/2000/svg";
const WIDTH = 300;
const HEIGHT = 100;
const COLOURS = 6;
const MIN_WINDOW_MS = 10_000;
const MAX_WINDOW_MS = 300_000;

/** @typedef {Map<string, number | null>} Values by the name of their line; null: not measured */

export class Chart {
  /**
   * @param {string} title
   * @param {string} description
   * @param {number} minTop the smallest value for the top of the chart
   * @param {(value: number | null | undefined) => string} format
   */
  constructor(title, description, minTop, format = formatNumber) {
    this.minTop = minTop;
    this.format = format;
    /** @type {{time: number, values: Values}[]} */
    this.points = [];
    /** Every line so far, so that each keeps its colour. @type {string[]} */
    this.names = [];
    const id = `chart-${title.toLowerCase().replaceAll(" ", "-")}`;
    this.svg = document.createElementNS(SVG, "svg");
    this.svg.setAttribute("viewBox", `0 0 ${WIDTH} ${HEIGHT}`);
    this.svg.setAttribute("preserveAspectRatio", "none");
    this.top = element("span");
    this.start = element("span");
    this.legend = element("ul", { class: "legend" });
    this.message = element("p", { role: "status" });
    this.figure = element(
      "figure",
      { class: "panel", "aria-labelledby": id },
      element("figcaption", {}, element("h3", { id }, title), element("p", { class: "note" }, description)),
      element(
        "div",
        { class: "plot", "aria-hidden": "true" },
        this.top,
        this.svg,
        this.start,
        element("span", {}, "now"),
      ),
      this.legend,
      this.message,
    );
    this.draw();
  }

  /**
   * Add the current values.
   *
   * @param {Values} values
   */
  add(values) {
    const time = Date.now();
    this.points = [...this.points.filter((point) => point.time > time - MAX_WINDOW_MS), { time, values }];
    for (const name of values.keys()) if (!this.names.includes(name)) this.names.push(name);
    this.draw();
  }

  /**
   * Show a message below the chart.
   *
   * @param {string} text
   * @param {boolean} isAlert
   */
  showMessage(text, isAlert = false) {
    setText(this.message, text);
    this.message.className = isAlert ? "alert" : "note";
  }

  draw() {
    const top = roundUp(
      Math.max(this.minTop, ...this.points.flatMap(({ values }) => [...values.values()].map(Number))),
    );
    const now = this.points.at(-1)?.time ?? 0;
    const windowMs = Math.max(MIN_WINDOW_MS, now - (this.points[0]?.time ?? 0));
    this.top.textContent = this.format(top);
    const [unit, unitMs] = windowMs < 60_000 ? ["second", 1000] : ["minute", 60_000];
    this.start.textContent = this.points.length < 2 ? "Collecting…" : `${formatCount(Math.round(windowMs / unitMs), unit)} ago`;
    const grid = [0, HEIGHT / 2, HEIGHT].map((y) => createPath(`M0 ${y}H${WIDTH}`, "grid"));
    const columns = this.points.map(({ time, values }) => ({ x: WIDTH * (1 - (now - time) / windowMs), values }));
    const lines = this.names.map((name) =>
      createPath(
        buildPathData(
          columns.map(({ x, values }) => [x, values.get(name)]),
          top,
        ),
        `line ${this.colour(name)}`,
      ),
    );
    setChildren(this.svg, ...grid, ...lines);
    setChildren(this.legend, ...this.names.map((name) => this.createLegendItem(name)));
  }

  /** @param {string} name */
  createLegendItem(name) {
    const swatch = element("span", { class: `swatch ${this.colour(name)}`, "aria-hidden": "true" });
    return element(
      "li",
      {},
      swatch,
      `${name} `,
      element("strong", {}, this.format(this.points.at(-1)?.values.get(name))),
    );
  }

  /** @param {string} name */
  colour(name) {
    return `line-${this.names.indexOf(name) % COLOURS}`;
  }
}

/**
 * Return the path commands of a line, which has gaps where there are no values.
 *
 * @param {[number, number | null | undefined][]} points x and value
 * @param {number} top the value at the top of the chart
 */
function buildPathData(points, top) {
  return points
    .map(([x, value], index) => {
      if (typeof value !== "number") return "";
      const position = `${x.toFixed(1)} ${(HEIGHT * (1 - value / top)).toFixed(1)}`;
      return typeof points[index - 1]?.[1] === "number" ? `L${position}` : `M${position}h0`; // h0 draws a point
    })
    .join("");
}

/**
 * Return the next number that is 1, 2 or 5 times a power of ten.
 *
 * @param {number} value above 0
 */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * ([1, 2, 5].find((step) => step * power >= value) ?? 10);
}

/**
 * @param {string} d
 * @param {string} className
 */
function createPath(d, className) {
  const node = document.createElementNS(SVG, "path");
  node.setAttribute("d", d);
  node.setAttribute("class", className);
  return node;
}
