// @ts-check
// The pie chart panel.

import { el } from "../base.js";
import { seriesColors } from "./colors.js";
import { svg, valuesOf } from "./stat.js";

/** @typedef {{name: string, value: any, text: string, color?: string, field: any}} Value */

/**
 * Adds to each value its share of the total, and the share at which its slice starts. A value that is negative, infinite or
 * absent has no share.
 * @template {{value: any}} T
 * @param {T[]} values
 * @param {string} [sort] `desc`, `asc` or `none`.
 */
export function slicesOf(values, sort = "desc") {
  /** @param {T} one */
  const sizeOf = ({ value }) => (value !== null && Number.isFinite(Number(value)) && value >= 0 ? Number(value) : null);
  const total = values.reduce((sum, one) => sum + (sizeOf(one) ?? 0), 0);
  const direction = { desc: -1, asc: 1 }[sort] ?? 0;
  let end = 0;
  return values
    .toSorted((a, b) => ((sizeOf(a) ?? 0) - (sizeOf(b) ?? 0)) * direction)
    .map((one) => {
      const [size, start] = [sizeOf(one), end];
      const share = size === null || !total ? null : size / total;
      end += share ?? 0;
      return { ...one, start, share };
    });
}

const RADIUS = 50;

/**
 * The SVG path of a slice, clockwise from the top. Each arc is drawn in halves, because one arc cannot be a full circle.
 * @param {number} start
 * @param {number} share
 * @param {number} hole The inner radius.
 */
function outlineOf(start, share, hole) {
  /** @type {(radius: number, part: number) => string} */
  const point = (radius, part) => {
    const angle = 2 * Math.PI * (start + part * share);
    return `${radius * Math.sin(angle)} ${-radius * Math.cos(angle)}`;
  };
  const outer = [0.5, 1].map((part) => `A${RADIUS} ${RADIUS} 0 0 1 ${point(RADIUS, part)}`);
  const inner = [0.5, 0].map((part) => `A${hole} ${hole} 0 0 0 ${point(hole, part)}`);
  return [`M${point(RADIUS, 0)}`, ...outer, `L${point(hole, 1)}`, ...inner, "Z"].join("");
}

/** @param {number | null} share */
const percent = (share) => (share === null ? "" : `${Number((share * 100).toPrecision(3))}%`);

/**
 * The legend always has names, values and shares, so the slices need no labels.
 * @param {any[][]} frames
 * @param {{title?: string, options?: Record<string, any>, fieldConfig?: Record<string, any>}} panel
 * @param {any} context
 */
export function pieChart(frames, { title, options = {}, fieldConfig }, context) {
  /** @type {Value[]} */
  const values = valuesOf(frames, { options, fieldConfig }, context).filter(
    (/** @type {Value} */ { field }) => !field.config.custom.hideFrom?.viz,
  );
  const slices = slicesOf(values, options.sort);
  if (values.some(({ value }) => value < 0)) context.warn("Negative values have no slice.");

  // The rows of one field share its colour, as may values with the same threshold, which would merge their slices.
  const palette = seriesColors(slices.map(({ name }) => name));
  /** @param {Value} slice */
  const colorOf = ({ name, color }) =>
    color && slices.every((other) => other.name === name || other.color !== color) ? color : palette.get(name);

  const hole = options.pieType === "donut" ? 30 : 0;
  const arcs = slices.map((slice) =>
    svg(
      "path",
      { d: outlineOf(slice.start, slice.share ?? 0, hole), fill: colorOf(slice) },
      svg("title", {}, `${slice.name}: ${slice.text} ${percent(slice.share)}`),
    ),
  );
  const rows = slices.map((slice) => {
    const swatch = el("span", { class: "swatch", style: { backgroundColor: colorOf(slice) } });
    return el(
      "tr",
      {},
      el("td", {}, el("span", { class: "key", title: slice.name }, swatch, el("bdi", {}, slice.name))),
      el("td", { class: "num value" }, slice.text),
      el("td", { class: "num soft" }, percent(slice.share)),
    );
  });
  const ring = svg("circle", { r: RADIUS - 1, fill: "none", stroke: "var(--grid)" });
  return el(
    "div",
    { class: "pie" },
    svg("svg", { viewBox: "-50 -50 100 100", role: "img", "aria-label": title || "Pie chart" }, ring, ...arcs),
    el("div", { class: "keys" }, el("table", {}, el("tbody", {}, rows))),
  );
}
