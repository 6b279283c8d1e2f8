// Applies a panel's field configuration: defaults, overrides, thresholds and value mappings.
//
// A frame is a list of fields of equal length. A field is {name, type: time | number | string, values, labels, refId}.

import { cssColor, scaleColor, seriesColors } from "./colors.js";
import { isPresent, reduce, supported, Unsupported } from "./reduce.js";
import { formatValue, unitOf } from "./units.js";

/** `/pattern/flags`, or else a pattern for the whole text. */
export function regexOf(text, { keepGlobal = false } = {}) {
  const [, pattern, flags] = /^\/(.*)\/([gimsy]*)$/s.exec(text) ?? [];
  return pattern === undefined ? new RegExp(`^${text}$`) : new RegExp(pattern, flags.replace(keepGlobal ? /y/g : /[gy]/g, ""));
}

const MATCHERS = {
  byName: (field, name) => [field.name, field.originalName].includes(name),
  byNames: (field, { names = [], mode }) => names.includes(field.name) !== (mode === "exclude"),
  byRegexp: (field, pattern) => regexOf(pattern).test(field.name),
  byFrameRefID: (field, refId) => field.refId === refId,
  byType: (field, type) => field.type === type,
};

const SPECIAL = { null: (value) => value === null, nan: Number.isNaN, "null+nan": (value) => !isPresent(value), empty: (value) => value === "", true: (value) => value === "true", false: (value) => value === "false" };

const MAPPINGS = {
  value: (value, options) => Object.hasOwn(options, value) && options[value],
  range: (value, { from, to, result }) => parseFloat(value) >= (from ?? -Infinity) && parseFloat(value) <= (to ?? Infinity) && result,
  regex: (value, { pattern, result }) => typeof value === "string" && regexOf(pattern).test(value) && { ...result, text: result.text && value.replace(regexOf(pattern), result.text) },
  special: (value, { match, result }) => supported(SPECIAL, match, "value mapping")(value) && result,
};

const DEFAULT_THRESHOLDS = { steps: [{ color: "green" }, { color: "red", value: 80 }] };

function configOf(field, { defaults = {}, overrides = [] }, interpolate) {
  const config = { ...defaults, custom: { ...defaults.custom } };
  // A label such as a version is no amount.
  if (field.type !== "number") config.unit = field.type === "time" ? "dateTimeAsIso" : undefined;
  for (const { matcher: { id, options }, properties = [] } of overrides) {
    const matches = (name) => supported(MATCHERS, id, "override matcher")({ ...field, name }, typeof options === "string" ? interpolate(options) : options);
    if (!matches(field.name) && !(config.displayName && id !== "byNames" && matches(config.displayName))) continue;
    for (const { id: property, value } of properties) {
      const [outer, key, inner] = property.split(".");
      if (outer === "custom") config.custom = { ...config.custom, [key]: inner ? { ...config.custom[key], [inner]: value } : value };
      else config[outer] = value;
    }
  }
  return config;
}

/** The variables that describe a field, for display names and links. */
export const fieldVariables = ({ name, labels = {} }) =>
  ({ "__field.name": name, "__field.displayName": name, "__series.name": name, ...Object.fromEntries(Object.entries(labels).map(([label, value]) => [`__field.labels.${label}`, value])) });

/**
 * Adds to each field `config`, `min`, `max`, `thresholds`, `share(value)` and `display(value)`, which gives {text, color}.
 * `context.ignore` gets the options that have no effect.
 */
export function configured(frames, panel, { interpolate, ignore }) {
  const all = frames.map((frame) => frame.map((field) => {
    const config = configOf(field, panel.fieldConfig ?? {}, interpolate);
    return { ...field, config, name: interpolate(config.displayName ?? "", fieldVariables(field)) || field.name };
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
    field.max = config.max ?? ({ percent: 100, percentunit: 1 }[config.unit] ?? most);
    field.share = (value) => Math.max(0, Math.min(1, (value - field.min) / (field.max - field.min) || 0));
    const { mode, steps = [] } = config.thresholds ?? DEFAULT_THRESHOLDS;
    const absolute = (value) => (mode === "percentage" ? field.min + (value / 100) * (field.max - field.min) : value);
    field.thresholds = steps.map(({ value, color }, at) => ({ value: at ? absolute(value) : -Infinity, color: cssColor(color) }));
    const colorMode = config.color?.mode ?? (panel.type === "timeseries" ? "palette-classic" : "thresholds");
    field.display = (value) => display(field, value, colorOf(field, value, colorMode, colors));
  }
  return all;
}

function colorOf(field, value, mode, colors) {
  if (mode.startsWith("palette")) return colors.get(field.name);
  if (mode === "fixed" || mode === "shades") return cssColor(field.config.color.fixedColor);
  if (mode.startsWith("continuous-")) return scaleColor(mode, field.share(value));
  if (mode !== "thresholds") throw new Unsupported(`the colour scheme “${mode}”`);
  // No value must not look like a good one.
  return isPresent(value) ? field.thresholds.findLast((step) => value >= step.value)?.color : undefined;
}

function display({ config }, value, color) {
  const mapped = (config.mappings ?? []).map(({ type, options }) => supported(MAPPINGS, type, "value mapping")(value, options)).find(Boolean);
  const isText = typeof value === "string" && (!config.unit || config.unit === "string" || value.trim() === "" || Number.isNaN(Number(value)));
  const text = value === null ? config.noValue ?? "" : isText ? value : formatValue(Number(value), config.unit, config.decimals);
  return { text: mapped?.text || text, color: mapped?.color ? cssColor(mapped.color) : color };
}
