// The panels that reduce each series to one value: stat, gauge and bar gauge.

import { el } from "../base.js";
import { regexOf, rowColor } from "./fields.js";
import { reduce, titleOf } from "./reduce.js";

const MAX_VALUES = 200;

export function svg(tag, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  Object.entries(attributes).forEach((pair) => node.setAttribute(...pair));
  node.append(...children);
  return node;
}

/** [{field, name, value, text, color}]. The single value of a single query has no name unless the dashboard gives it one. */
export function valuesOf(frames, { options = {}, fieldConfig }, { results, interpolate, warn, ignore }) {
  const { reduceOptions = {}, prefix = "", postfix = "", showPercentChange = false } = options;
  const { calcs, fields, values: eachRow, limit } = reduceOptions;
  const calculations = calcs?.length ? calcs : ["lastNotNull"];
  const hasName = (name = "") => name === fields || regexOf(fields).test(name);
  const isDisplayName = fields && frames.flat().some(({ name }) => hasName(name));
  const isChosen = (field) => (fields ? hasName(isDisplayName ? field.name : field.originalName) : field.type === "number");
  const all = frames.flatMap((frame) => frame.filter(isChosen).flatMap((field) => {
    const others = (type) => frame.filter((other) => other !== field && other.type === type);
    const rowName = (row) => field.nameAt(row) || [...others("string").map((other) => other.display(other.values[row]).text), others("number").length && field.name].filter(Boolean).join(" ") || field.name;
    if (eachRow) return field.values.map((value, row) => ({ field, name: rowName(row), value }));
    return calculations.map((calculation) => ({ field, name: calculations.length > 1 ? `${field.name} (${titleOf(calculation)})` : field.name, value: reduce(field.values, calculation) }));
  }));
  const most = eachRow ? limit || 25 : MAX_VALUES;
  if (all.length > most) warn(`Only ${most} of ${all.length.toLocaleString()} values are shown.`);
  if (showPercentChange) ignore("the percent change");
  if (!all.length) return [{ field: frames[0][0], name: "", value: null, text: "No data" }];
  return all.slice(0, most).map((one) => {
    // A calculation skips NaN, so the text for no value applies. Without one, NaN says more than "No data".
    const isAbsent = Number.isNaN(one.value) && one.field.display(NaN).text === "NaN" && one.field.display(null).text;
    const { text, color } = one.field.display(isAbsent ? null : one.value);
    return {
      ...one, isNamed: all.length > 1 || results.length > 1 || Boolean(one.field.config.displayName),
      text: text ? interpolate(prefix ?? "") + text + interpolate(postfix ?? "") : "No data", color: (eachRow && rowColor(fieldConfig, one.name)) || color,
    };
  });
}

function sparkline(values, color = "var(--accent)") {
  const finite = values.filter(Number.isFinite);
  if (finite.length < 2) return null;
  const [low, high] = [reduce(finite, "min"), reduce(finite, "max")];
  const points = finite.map((value, at) => `${(at / (finite.length - 1)) * 100},${95 - 90 * ((value - low) / (high - low) || 0)}`).join(" ");
  return svg("svg", { class: "spark", viewBox: "0 0 100 100", preserveAspectRatio: "none" }, svg("polygon", { points: `0,100 ${points} 100,100`, fill: color }), svg("polyline", { points, stroke: color }));
}

const nameNode = (name) => el("bdi", { class: "name", title: name }, name);

export function stat(frames, panel, context) {
  const { title, options = {} } = panel;
  const { colorMode = "value", graphMode = "area", textMode = "auto" } = options;
  return el("div", { class: "tiles" }, valuesOf(frames, panel, context).map(({ field, name, isNamed, text, color }) => {
    const shown = { name: name || text, none: "" }[textMode] ?? text;
    const isFilled = colorMode.startsWith("background") && color && color !== "transparent";
    return el("div", { class: isFilled ? "tile filled" : "tile", style: { "--color": colorMode === "none" ? null : color, "--letters": Math.max(5, shown.length) } },
      graphMode !== "none" && field.labels && sparkline(field.values, isFilled ? "white" : colorMode === "none" ? undefined : color),
      (textMode === "value_and_name" || (textMode === "auto" && (isNamed || !title))) && name !== "" && nameNode(name), el("b", { class: "value" }, shown));
  }));
}

/** A part of an arc of 240 degrees. */
function arc(radius, width, from, to, stroke = "var(--soft)") {
  const [x, y] = [radius * Math.cos(Math.PI / 6), radius / 2];
  return svg("path", { d: `M${-x} ${y}A${radius} ${radius} 0 1 1 ${x} ${y}`, fill: "none", stroke, pathLength: 1, "stroke-width": width, "stroke-dasharray": `0 ${from} ${to - from} 2` });
}

export function gauge(frames, panel, context) {
  return el("div", { class: "tiles" }, valuesOf(frames, panel, context).map(({ field: { share, thresholds }, name, isNamed, value, text, color }) => {
    const markers = thresholds.map((step, at) => arc(48, 2, share(step.value), share(thresholds[at + 1]?.value ?? Infinity), step.color));
    return el("div", { class: "tile" },
      svg("svg", { class: "gauge", viewBox: "-50 -50 100 77" }, ...(panel.options?.showThresholdMarkers === false ? [] : markers), arc(40, 10, 0, 1, "var(--grid)"), arc(40, 10, 0, share(value), color),
        svg("text", { class: "value", y: 7, "font-size": Math.min(17, 88 / text.length) }, text)),
      isNamed && nameNode(name));
  }));
}

export const bar = (share, color) => el("span", { class: "meter" }, el("i", { style: { width: `${share * 100}%`, backgroundColor: color } }));

/** Always horizontal, which leaves room for names. */
export function barGauge(frames, panel, context) {
  return el("div", { class: "meters" }, valuesOf(frames, panel, context).map(({ field, name, isNamed, value, text, color }) =>
    [nameNode(isNamed ? name : ""), bar(field.share(value), color), el("b", { class: "value" }, text)]));
}
