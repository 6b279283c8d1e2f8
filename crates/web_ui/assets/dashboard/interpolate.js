// Replaces the variables of a dashboard in titles, queries and links.
//
// A scope maps names to {values, texts, isMulti, isAll, custom}; `custom` is the dashboard's own value for All.

import { wordsOf } from "../promql.js";
import { partsOf } from "../time.js";
import { Unsupported, supported } from "./reduce.js";

export const ALL = "$__all";

const REFERENCE = /\$(\w+)|\[\[(\w+)(?::(\w+))?\]\]|\$\{([^}:]+)(?::([^}]+))?\}/g;

export const namesIn = (text) => [...text.matchAll(REFERENCE)].map((match) => match[1] ?? match[2] ?? match[4]);

/** `scope` with further variables of one value each. */
export const extended = (scope, plain = {}) => new Map([...scope, ...Object.entries(plain).map(([name, value]) => [name, { values: [String(value)] }])]);

export const escapeRegex = (text) => text.replace(/[\\.+*?()|[\]{}^$]/g, "\\$&");
const pattern = ({ values, custom }) => custom ?? (values.length > 1 ? `(${values.map(escapeRegex).join("|")})` : escapeRegex(values[0] ?? ""));
const joined = (separator) => ({ values, custom }) => custom ?? values.join(separator);

const FORMATS = {
  text: ({ values, texts, isAll }) => (isAll ? "All" : (texts ?? values).join(" + ")),
  regex: pattern,
  pipe: joined("|"),
  csv: joined(","),
  raw: joined(","),
  value: joined(","),
  percentencode: ({ values, isAll }) => encodeURIComponent(isAll ? ALL : values.join(",")),
  queryparam: ({ values, isAll }, name) => String(new URLSearchParams((isAll ? [ALL] : values).map((value) => [`var-${name}`, value]))),
};

const DATE_TOKENS = ["Y", "M", "D", "H", "m", "s"];

/** `date`, `date:iso`, `date:seconds`, or a pattern of numbers such as `date:YYYY-MM-DD`. */
function formattedDate({ values: [value] }, format) {
  const [ms, layout] = [Number(value), format.slice("date:".length) || "iso"];
  if (!Number.isFinite(ms)) throw new Unsupported(`the variable format “${format}” for a value that is not a time`);
  if (layout === "iso") return new Date(ms).toISOString();
  if (layout === "seconds") return String(Math.round(ms / 1000));
  return layout.replace(/([A-Za-z])\1*/g, (token) => {
    if (token === "T") return token;
    if (!/^(YYYY|MM?|DD?|HH?|mm?|ss?)$/.test(token)) throw new Unsupported(`the variable format “${format}”`);
    return String(partsOf(ms)[DATE_TOKENS.indexOf(token[0])]).padStart(token.length, "0");
  });
}

const formatted = (variable, format, name) => (/^date(:|$)/.test(format) ? formattedDate(variable, format) : supported(FORMATS, format, "variable format")(variable, name));

/** Unknown names stay, such as the `$1` of label_replace. */
const replaced = (text, scope, valueOf) => String(text).replace(REFERENCE, (whole, plain, old, oldFormat, braced, format, at) => {
  const name = plain ?? old ?? braced;
  return scope.has(name) ? valueOf(scope.get(name), oldFormat ?? format, name, at) : whole;
});

export const inText = (text, scope, usual = "text") =>
  replaced(text, scope, (variable, format, name) => formatted(variable, Object.hasOwn(FORMATS, format) ? format : usual, name));

/** A value never ends the string that it stands in. */
export function inQuery(text, scope) {
  const strings = wordsOf(text).filter(({ kind }) => kind === "string");
  return replaced(text, scope, (variable, format, name, at) => {
    const value = formatted(variable, format ?? (variable.isMulti ? "regex" : "raw"), name);
    const quote = strings.find(({ from, to }) => from < at && at < to)?.text[0];
    if (!quote || value === variable.custom) return value;
    if (quote === "`") return value.replaceAll("`", "\\x60");
    return value.replaceAll("\\", "\\\\").replaceAll(quote, `\\${quote}`).replaceAll("\n", "\\n");
  });
}

/** A variable at the very beginning is the base of the URL; any other is a part of it. */
export const inUrl = (text, scope) => replaced(text, scope, (variable, format, name, at) =>
  formatted(variable, Object.hasOwn(FORMATS, format) ? format : at === 0 || ["__url_time_range", "__all_variables"].includes(name) ? "raw" : "percentencode", name));
