// Applies a panel's field configuration: defaults, overrides, thresholds and value mappings.
//
// A frame is a list of fields of equal length. A field is {name, type: time | number | string, values, labels, refId}.

import { cssColor, scaleColor, seriesColors } from "./colors.js";
import { isCosmeticProperty } from "./options.js";
import { compare, isPresent, optional, reduce, supported } from "./reduce.js";
import { formatValue, unitOf } from "./units.js";

/** `/pattern/flags`, or else a pattern for the whole text. */
export function regexOf(text, { keepGlobal = false } = {}) {
  const [, pattern, flags] = /^\/(.*)\/([gimsy]*)$/s.exec(text) ?? [];
  return pattern === undefined ? new RegExp(`^${text}$`) : new RegExp(pattern, flags.replace(keepGlobal ? /y/g : /[gy]/g, ""));
}

/** The editor stores numbers as text, and labels may be numbers. */
const isEqual = (a, b) => isPresent(a) && (String(a) === String(b) || ([a, b].some((side) => typeof side === "number") && parseFloat(a) === parseFloat(b)));
const comparison = (holds) => (a, { value }) => isPresent(a) && holds(parseFloat(a), parseFloat(value));
const contains = (a, { value = "" }) => typeof a === "string" && a.toLowerCase().includes(value.toLowerCase());

/** Grafana's conditions on a value, by name. Each takes the value and the options of the condition. */
export const VALUE_MATCHERS = {
  equal: (a, { value }) => isEqual(a, value),
  notEqual: (a, { value }) => !isEqual(a, value),
  greater: comparison((a, b) => a > b),
  greaterOrEqual: comparison((a, b) => a >= b),
  lower: comparison((a, b) => a < b),
  lowerOrEqual: comparison((a, b) => a <= b),
  between: (a, { from, to }) => parseFloat(a) > parseFloat(from) && parseFloat(a) < parseFloat(to),
  isNull: (a) => a === null,
  isNotNull: (a) => a !== null,
  regex: (a, { value }) => a !== null && new RegExp(value).test(a),
  substring: contains,
  notSubstring: (a, options) => Boolean(a) && !contains(a, options),
};
const COMPARISONS = { eq: "equal", neq: "notEqual", gt: "greater", gte: "greaterOrEqual", lt: "lower", lte: "lowerOrEqual" };

function hasValue(field, { reducer, op = "eq", value }) {
  if (!reducer) return false;
  const reduced = reduce(field.values, reducer);
  return reducer.startsWith("allIs") ? reduced === "true" : VALUE_MATCHERS[supported(COMPARISONS, op, "comparison")](reduced, { value });
}

/** Like Grafana, skips an override whose pattern is invalid. */
function matchesPattern({ name }, pattern) {
  try {
    return Boolean(pattern) && regexOf(pattern).test(name);
  } catch {
    return false;
  }
}

const hasName = (field, name) => name !== undefined && [field.name, field.originalName, field.labels?.__name__].includes(name);

const MATCHERS = {
  byName: hasName,
  byNames: (field, { names = [], mode }) => names.some((name) => hasName(field, name)) !== (mode === "exclude"),
  byRegexp: matchesPattern,
  byRegexpOrNames: (field, { names = [], pattern }) => names.some((name) => hasName(field, name)) || matchesPattern(field, pattern),
  byFrameRefID: (field, refId) => field.refId === refId,
  byType: (field, type) => field.type === type,
  byValue: hasValue,
};

const SPECIAL = { null: (value) => value === null, nan: Number.isNaN, "null+nan": (value) => !isPresent(value), empty: (value) => value === "", true: (value) => value === "true", false: (value) => value === "false" };

const MAPPINGS = {
  value: (value, options) => Object.hasOwn(options, value) && options[value],
  range: (value, { from, to, result }) => parseFloat(value) >= (from ?? -Infinity) && parseFloat(value) <= (to ?? Infinity) && result,
  regex: (value, { pattern, result }) => typeof value === "string" && regexOf(pattern).test(value) && { ...result, text: result.text && value.replace(regexOf(pattern), result.text) },
  special: (value, { match, result }) => supported(SPECIAL, match, "value mapping")(value) && result,
};

const DEFAULT_THRESHOLDS = { steps: [{ color: "green" }, { color: "red", value: 80 }] };

function configOf(field, { type, fieldConfig: { defaults = {}, overrides } = {} }, { interpolate, ignore }) {
  const config = { ...defaults, custom: { ...defaults.custom } };
  // A label such as a version is no amount, unless a panel shows that label alone and gives it a unit.
  if (field.type === "time") config.unit = undefined;
  else if (field.type !== "number" && (type === "table" || ["none", "short"].includes(config.unit))) config.unit = undefined;
  for (const { matcher: { id, options, scope = "series" } = {}, properties = [], replacesMappings } of overrides ?? []) {
    const matches = (name) => supported(MATCHERS, id, "override matcher")({ ...field, name }, typeof options === "string" ? interpolate(options) : options);
    const report = (what) => properties.every((property) => isCosmeticProperty(property.id)) || ignore(what);
    if (scope !== "series" || !optional(() => matches(field.name) || (config.displayName && id !== "byNames" && matches(config.displayName)), report)) continue;
    for (const { id: property, value } of properties) {
      const [outer, key, inner] = property.split(".");
      if (outer === "custom") config.custom = { ...config.custom, [key]: inner ? { ...config.custom[key], [inner]: value } : value };
      else if (outer === "mappings" && value && !replacesMappings) config.mappings = [...value, ...(config.mappings ?? [])];
      else config[outer] = value;
    }
  }
  if (field.type === "time" && !/^(dateTime|time:)/.test(config.unit)) config.unit = "dateTimeAsIso";
  return config;
}

/** The variables that describe a field, for display names and links. */
export const fieldVariables = ({ name, labels = {} }) => ({
  "__field.name": name, "__field.displayName": name, "__series.name": name,
  "__field.labels": Object.entries(labels).map(([label, value]) => `${label}="${value}"`).join(", "),
  ...Object.fromEntries(Object.entries(labels).map(([label, value]) => [`__field.labels.${label}`, value])),
});

/** The variables that describe a row of a frame. */
export const rowVariables = (frame, row) => Object.fromEntries(frame.flatMap(({ name, originalName, values }, at) =>
  [`__cell_${at}`, ...[at, name, originalName ?? name].map((key) => `__data.fields.${key}`)].map((key) => [key, values[row] ?? ""])));

const FULL_PERCENT = { percent: 100, percentunit: 1 };

/** The range to which percentage thresholds and colour scales refer. Unlike a bar, it does not begin at zero by default. */
function colorRange({ min, max, unit }, [least, most], { type, pluginVersion }) {
  // Before Grafana 8, percentages had their natural range in all panels.
  const isNatural = Object.hasOwn(FULL_PERCENT, unit) && (type === "gauge" || (["stat", "bargauge"].includes(type) && !(parseFloat(pluginVersion) >= 8)));
  return [min ?? (isNatural ? 0 : least), max ?? (isNatural ? FULL_PERCENT[unit] : most)];
}

/** Threshold steps with numeric limits. As in Grafana, null counts as zero, and no value gets past a step without a limit. */
function reachableSteps(steps, interpolate) {
  const limitOf = ({ value, valueExpr }) => [valueExpr && parseFloat(interpolate(valueExpr)), Number(value)].find(Number.isFinite);
  const all = (steps || []).map((step) => ({ value: limitOf(step), color: step.color }));
  const end = all.findIndex(({ value }, at) => at > 0 && value === undefined);
  const reachable = end < 0 ? all : all.slice(0, end);
  // Only limits from variables are put in order.
  return (steps || []).some(({ valueExpr }) => valueExpr) ? [reachable[0], ...reachable.slice(1).sort((a, b) => a.value - b.value)] : reachable;
}

const shareOf = (value, min, max) => Math.max(0, Math.min(1, (value - min) / (max - min) || 0));

/**
 * Adds to each field `config`, `nameAt(row)`, `min`, `max`, `steps`, `thresholds` (the steps in ascending order), `share(value)` and `display(value)`, which gives {text, color}.
 * `context.ignore` gets the options that have no effect.
 */
export function configured(frames, panel, context) {
  const { interpolate, ignore } = context;
  const all = frames.map((frame) => frame.map((field) => {
    const config = configOf(field, panel, context);
    const nameAt = (row, more) => config.displayName && interpolate(config.displayName, { ...fieldVariables(field), ...rowVariables(frame, row), ...more });
    const name = nameAt(0, { __calc: panel.options?.reduceOptions?.calcs?.[0] ?? "" }) || field.name;
    if (config.displayName && /\$\{?__/.test(name)) ignore(`the display name “${config.displayName}”`);
    return { ...field, config, name, nameAt, originalName: field.originalName ?? field.name };
  }));
  const numbers = all.flat().filter(({ type }) => type === "number");
  const colors = seriesColors(numbers.map(({ name }) => name));
  const extent = (fields) => ["min", "max"].map((end) => reduce(fields.map(({ values }) => reduce(values.filter(Number.isFinite), end)), end) ?? 0);
  const common = extent(numbers);
  for (const field of all.flat()) {
    const { config } = field;
    if (unitOf(config.unit).isUnknown) ignore(`the unit “${config.unit}” (shown as a suffix)`);
    if (config.nullValueMode === "null as zero" && field.type === "number") field.values = field.values.map((value) => value ?? 0);
    const [least, most] = config.fieldMinMax ? extent([field]) : common;
    field.min = config.min ?? Math.min(0, least);
    field.max = config.max ?? FULL_PERCENT[config.unit] ?? most;
    field.share = (value) => shareOf(value, field.min, field.max);
    const [low, high] = colorRange(config, [least, most], panel);
    const { mode, steps } = config.thresholds ?? DEFAULT_THRESHOLDS;
    // In an empty range, every value is at 0 %.
    const absolute = (value) => (mode !== "percentage" ? value : low === high && value > 0 ? Infinity : low + (value / 100) * (high - low));
    field.steps = reachableSteps(steps, interpolate).map(({ value, color }, at) => ({ value: at ? absolute(value) : -Infinity, color: cssColor(color) }));
    field.thresholds = field.steps.toSorted((a, b) => compare(a.value, b.value));
    const colorMode = config.color?.mode ?? (["timeseries", "piechart"].includes(panel.type) ? "palette-classic" : "thresholds");
    field.display = (value) => display(field, value, colorOf(field, value, shareOf(value, low, high), colorMode, colors), ignore);
  }
  return all;
}

/** The display of a calculation on a field. A count or a relative change does not have the unit of the field. */
export function displayReduced(field, value, calculation) {
  const unit = /count/i.test(calculation) ? "none" : calculation === "diffperc" ? "percent" : null;
  return unit && isPresent(value) ? { text: formatValue(value, unit) } : field.display(value);
}

function colorOf(field, value, share, mode, colors) {
  if (mode === "fixed" || mode === "shades") return cssColor(field.config.color.fixedColor ?? "gray");
  if (mode.startsWith("continuous-")) return scaleColor(mode, share);
  if (mode !== "thresholds") return colors.get(field.name);
  // No value must not look like a good one.
  if (!isPresent(value) || value === "") return undefined;
  // As in Grafana, the first step that is not reached ends the search, even if a later one is lower. A text has the base colour.
  return field.steps.find((_, at) => !(value >= field.steps[at + 1]?.value))?.color;
}

/** The colour that an override gives to the row `name` of a panel that shows all values. */
export function rowColor({ overrides } = {}, name) {
  const properties = (overrides ?? []).filter(({ matcher }) => matcher?.id === "byName" && matcher.options === name).flatMap((one) => one.properties ?? []);
  const fixedColor = properties.find(({ id }) => id === "color")?.value?.fixedColor;
  return fixedColor && cssColor(fixedColor);
}

function display({ config }, value, color, ignore) {
  const mapped = (config.mappings ?? []).map(({ type, options }) => optional(() => supported(MAPPINGS, type, "value mapping")(value, options), ignore)).find(Boolean);
  const isText = typeof value === "string" && (!config.unit || config.unit === "string" || value.trim() === "" || Number.isNaN(Number(value)));
  // A series without a label has an empty text in its column.
  const text = value === null || value === "" ? config.noValue ?? "" : isText ? value : formatValue(Number(value), config.unit, config.decimals);
  return { text: mapped?.text || text, color: mapped?.color ? cssColor(mapped.color) : color };
}
