// Numbers, labels, series and expressions as text.

import { el, visible } from "./base.js";
import { wordsOf } from "./promql.js";

export const numberOf = (text) => (text === "+Inf" ? Infinity : text === "-Inf" ? -Infinity : Number(text));

export function formatNumber(value) {
  if (!Number.isFinite(value)) return Number.isNaN(value) ? "NaN" : value > 0 ? "+Inf" : "-Inf";
  const size = Math.abs(value);
  if (size !== 0 && (size >= 1e15 || size < 1e-4)) return value.toExponential(3);
  return String(Number(value.toPrecision(size >= 1e6 ? 10 : 6)));
}

/** Short form for axes whose marks are `step` apart: 1.2k, 3M. */
export function formatTick(value, step) {
  const size = Math.max(Math.abs(value), Math.abs(step));
  const decimals = (factor) => Math.max(0, Math.min(8, Math.ceil(-Math.log10(step / factor) - 1e-9)));
  for (const [factor, unit] of [[1e15, "P"], [1e12, "T"], [1e9, "G"], [1e6, "M"], [1e3, "k"]]) {
    if (size >= factor && value !== 0) return (value / factor).toFixed(decimals(factor)) + unit;
  }
  if (value === 0) return "0";
  if (size < 1e-4) return value.toExponential(1);
  return value.toFixed(decimals(1));
}

/** A string as PromQL writes it. */
export const quoted = (text) => visible(JSON.stringify(text));

const PLAIN = /^[a-zA-Z_][a-zA-Z0-9_]*$/;
const PLAIN_METRIC = /^[a-zA-Z_:][a-zA-Z0-9_:]*$/;

/** A label's name as it stands in a selector. */
export const labelName = (name) => (PLAIN.test(name) ? name : quoted(name));

/** The selector of a metric's series, with further matchers. */
export function selectorOf(metric, ...matchers) {
  if (!PLAIN_METRIC.test(metric)) return `{${[quoted(metric), ...matchers].join(", ")}}`;
  return matchers.length ? `${metric}{${matchers.join(", ")}}` : metric;
}

/** An expression in colours, letter by letter as it is. */
export const inked = (text) => wordsOf(text).map(({ kind, text: word }) => {
  const span = el("span", { class: "i-" + kind });
  span.append(word);
  return span;
});

/** Texts as badges: beside each other where there is room, never broken. */
export const badgesOf = (texts) => el("div", { class: "badges" }, texts.map((text) => el("span", { class: "badge", title: text }, el("bdi", {}, text))));

/** Labels as badges. */
export const badges = (labels) => badgesOf(Object.entries(labels).map(([name, value]) => `${labelName(name)}=${quoted(value)}`));

/** A series as PromQL writes it, as nodes. */
export function seriesNodes(metric) {
  const { __name__: name, ...labels } = metric;
  const plain = name !== undefined && PLAIN_METRIC.test(name);
  const parts = name === undefined || plain ? [] : [[el("span", { class: "mname" }, quoted(name))]];
  for (const [label, value] of Object.entries(labels)) {
    parts.push([el("span", { class: "lname" }, labelName(label)), "=", el("bdi", {}, quoted(value))]);
  }
  const nodes = plain ? [el("span", { class: "mname" }, name)] : [];
  if (parts.length || !plain) nodes.push("{", ...parts.flatMap((part, at) => (at ? [", ", ...part] : part)), "}");
  return nodes;
}

/**
 * What several series share, and what is left of each: {common, own: [metric]}. One series alone shares nothing, so that it
 * is shown whole.
 */
export function shared(metrics) {
  if (metrics.length < 2) return { common: {}, own: metrics };
  const [first, ...others] = metrics;
  const same = Object.entries(first).filter(([name, value]) => others.every((metric) => metric[name] === value));
  const common = Object.fromEntries(same);
  const left = (metric) => Object.fromEntries(Object.entries(metric).filter(([name]) => !Object.hasOwn(common, name)));
  return { common, own: metrics.map(left) };
}

/** What `shared` found in all series, to stand once above them; null when that is nothing. */
export const commonNote = (common) => (Object.keys(common).length ? el("p", { class: "soft common" }, "All: ", el("span", { class: "mono" }, seriesNodes(common))) : null);
