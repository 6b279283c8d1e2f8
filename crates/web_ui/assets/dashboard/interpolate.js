// Replaces the variables of a dashboard in titles, queries and links.
//
// A scope maps names to {values, texts, isMulti, isAll, custom}; `custom` is the dashboard's own value for All.

import { wordsOf } from "../promql.js";
import { formatDate } from "./dates.js";
import { Unsupported, supported } from "./reduce.js";

export const ALL = "$__all";

export const REFERENCE = /\$(\w+)|\[\[(\w+)(?::(\w+))?\]\]|\$\{([^}:]+)(?::([^}]+))?\}/g;

/** `a["b"]`, `a['b']` and `a[b]` are other spellings of `a.b`. */
const dotted = (name) => name.replace(/\.?\[(["']?)(.*?)\1\]/g, ".$2");

export const namesIn = (text) => [...text.matchAll(REFERENCE)].map((match) => dotted(match[1] ?? match[2] ?? match[4]));

/** `scope` with further variables of one value each. */
export const extended = (scope, plain = {}) => new Map([...scope, ...Object.entries(plain).map(([name, value]) => [name, { values: [String(value)] }])]);

export const escapeRegex = (text) => text.replace(/[\\.+*?()|[\]{}^$]/g, "\\$&");
const pattern = ({ values, custom }) => custom ?? (values.length > 1 ? `(${values.map(escapeRegex).join("|")})` : escapeRegex(values[0] ?? ""));
const joined = (separator) => ({ values, custom }) => custom ?? values.join(separator);

const quotedWith = (quote) => ({ values, custom }) => custom ?? values.map((value) => quote + value.replaceAll(quote, `\\${quote}`) + quote).join(",");

const FORMATS = {
  text: ({ values, texts, isAll }) => (isAll ? "All" : (texts ?? values).join(" + ")),
  regex: pattern,
  pipe: joined("|"),
  csv: joined(","),
  raw: joined(","),
  value: joined(","),
  glob: ({ values, custom }) => custom ?? (values.length > 1 ? `{${values}}` : values[0] ?? ""),
  json: ({ values, custom, isMulti }) => custom ?? JSON.stringify(isMulti ? values : values[0]),
  singlequote: quotedWith("'"),
  doublequote: quotedWith('"'),
  uriencode: (variable) => encodeURI(FORMATS.glob(variable)),
  percentencode: ({ values, isAll }) => encodeURIComponent(isAll ? ALL : values.join(",")),
  queryparam: ({ values, isAll }, name) => String(new URLSearchParams((isAll ? [ALL] : values).map((value) => [`var-${name}`, value]))),
};

/** `date`, `date:iso`, `date:seconds`, or a pattern such as `date:YYYY-MM-DD`. */
function formattedDate({ values: [value] }, format) {
  const [ms, layout] = [Number(value), format.slice("date:".length) || "iso"];
  if (!Number.isFinite(ms)) throw new Unsupported(`the variable format “${format}” for a value that is not a time`);
  if (layout === "iso") return new Date(ms).toISOString();
  if (layout === "seconds") return String(Math.round(ms / 1000));
  return formatDate(ms, layout);
}

const isDateFormat = (format) => /^date(:|$)/.test(format);

const formatted = (variable, format, name) => (isDateFormat(format) ? formattedDate(variable, format) : supported(FORMATS, format, "variable format")(variable, name));

/** Unknown names stay, such as the `$1` of label_replace. `position` is that of the reference whose All value is `text`. */
const replaced = (text, scope, valueOf, position) => String(text).replace(REFERENCE, (whole, plain, old, oldFormat, braced, format, at) => {
  const name = dotted(plain ?? old ?? braced);
  if (!scope.has(name)) return name.startsWith("__field.labels.") && scope.has("__field.name") ? "" : whole;
  const variable = scope.get(name);
  const value = valueOf(variable, oldFormat ?? format, name, position ?? at);
  // A custom All value may name other variables. Without this one in the scope, a cycle ends.
  return value === variable.custom ? replaced(value, new Map([...scope].filter(([other]) => other !== name)), valueOf, position ?? at) : value;
});

/** In a title or a link, an unknown format must not make the panel fail. */
function lenient(variable, format, usual, name) {
  try {
    return formatted(variable, format ?? usual, name);
  } catch (error) {
    if (!(error instanceof Unsupported)) throw error;
    return formatted(variable, usual, name);
  }
}

export const inText = (text, scope, usual = "text") => replaced(text, scope, (variable, format, name) => lenient(variable, format, usual, name));

/** Replaces the variables in every string of a JSON value, with their values instead of their display texts. */
export function inOptions(value, scope) {
  if (typeof value === "string") return replaced(value, scope, (variable, format, name) => formatted(variable, format ?? "glob", name));
  if (Array.isArray(value)) return value.map((item) => inOptions(item, scope));
  return value && typeof value === "object" ? Object.fromEntries(Object.entries(value).map(([key, item]) => [inOptions(key, scope), inOptions(item, scope)])) : value;
}

/** A value never ends the string that it stands in. */
export function inQuery(text, scope) {
  const strings = wordsOf(text).filter(({ kind }) => kind === "string");
  return replaced(text, scope, (variable, format, name, at) => {
    if (variable.error) throw new Error(`the variable ${name} failed to load`);
    const value = formatted(variable, format ?? (variable.isMulti ? "regex" : "raw"), name);
    const quote = strings.find(({ from, to }) => from < at && at < to)?.text[0];
    if (!quote || value === variable.custom) return value;
    if (quote === "`") return value.replaceAll("`", "\\x60");
    return value.replaceAll("\\", "\\\\").replaceAll(quote, `\\${quote}`).replaceAll("\n", "\\n");
  });
}

/** A variable at the very beginning is the base of the URL; any other is a part of it. */
export const inUrl = (text, scope) => replaced(text, scope, (variable, format, name, at) =>
  lenient(variable, format, at === 0 || ["__url_time_range", "__all_variables"].includes(name) ? "raw" : "percentencode", name));
