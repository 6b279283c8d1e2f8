// What may be written at the caret, from the language and from what the server holds: never more than a few dozen, the best
// first. Each suggestion: {text, insert, side, help, move, more}; `move` is how far the caret goes on from the end of what is put
// in, `more` says that the next suggestions follow at once.

import { api, search } from "./base.js";
import { FUNCTION_HELP } from "./functions.js";
import { KEYWORDS } from "./promql.js";
import { labelName, quoted, selectorOf } from "./series.js";

const MOST = 50;
const GROUPING = ["by", "without", "on", "ignoring", "group_left", "group_right"];

const MOST_FAMILIES = 10000;

/** Asks once; again only after a failure, in whose place `without` stands. */
function once(ask, without) {
  let answer = null;
  return () => {
    answer ??= ask().catch(() => {
      answer = null;
      return without();
    });
    return answer;
  };
}

/** The functions and aggregations that this server has. */
const functions = once(async () => {
  const { data } = await api("features");
  const all = Object.entries({ ...data.promql_operators, ...data.promql_functions });
  return all.filter(([name, on]) => on && /^[a-z]/.test(name) && !KEYWORDS.has(name)).map(([name]) => name);
}, () => [...FUNCTION_HELP.keys()].filter((name) => !KEYWORDS.has(name)));

/** Type, help and unit by family. */
const families = once(async () => new Map(Object.entries((await api("metadata", { limit: MOST_FAMILIES, limit_per_metric: 1 })).data)), () => new Map());

/** The rank of names that do not have what was typed, but its letters. */
export const FAR = 3;

/** How well `name` fits what was typed: 0 begins with it, 1 has a word that does, 2 has it somewhere. */
function rank(name, typed) {
  const at = name.toLowerCase().indexOf(typed.toLowerCase());
  return at === 0 ? 0 : at < 0 ? FAR : /[\W_]/.test(name[at - 1]) ? 1 : 2;
}

/** Asks for names that fit; a selector that is not whole yet is no reason to suggest nothing. */
async function names(path, place, params, { signal, start, end }) {
  const all = { ...params, "search[]": place.word, "match[]": place.selectors, limit: MOST, case_sensitive: false, start: start / 1000, end: end / 1000 };
  if (place.word) all.sort_by = "score";
  try {
    return await search(path, all, { signal, post: true });
  } catch (error) {
    if (error.name === "AbortError" || !place.selectors?.length) throw error;
    return search(path, { ...all, "match[]": [] }, { signal, post: true });
  }
}

const callOf = (name) => {
  const [call, help] = FUNCTION_HELP.get(name) ?? [];
  return { text: name, insert: name + "(", side: "function", help: help && `${call}: ${help}` };
};

const keywordOf = (name) => {
  const opens = GROUPING.includes(name);
  const [call, help] = FUNCTION_HELP.get(name) ?? [];
  return { text: name, insert: name + (opens ? " (" : " "), side: "keyword", help: help && `${call}: ${help}`, more: opens };
};

async function expressions(place, how) {
  const [found, about] = await Promise.all([names("metric_names", place, {}, how), families()]);
  const metrics = found.map(({ name }) => {
    const family = about.get(name) ?? about.get(name.replace(/_(bucket|sum|count|total|info|created)$/, ""));
    const { type, help, unit } = family?.[0] ?? {};
    return {
      text: name,
      insert: selectorOf(name),
      side: type && type !== "unknown" ? type : "metric",
      help: [help, unit && `unit: ${unit}`].filter(Boolean).join(" · "),
    };
  });
  const words = place.joins ? ["on", "ignoring", "bool"].map(keywordOf) : [];
  // Before anything is typed, metrics come first.
  const calls = (await functions()).map((name) => ({ ...callOf(name), rank: place.word ? -0.5 : 0.5 }));
  return [...metrics, ...[...calls, ...words].filter(({ text }) => !place.word || rank(text, place.word) < 2)];
}

async function labels(place, how) {
  const found = await names("label_names", place, {}, how);
  const list = found.filter(({ name }) => name !== "__name__").map(({ name }) => {
    const insert = place.quote ? inQuotes(name, place) : labelName(name);
    return { text: name, side: "label", ...(place.braces ? { insert: insert + "=\"\"", move: -1, more: true } : { insert }) };
  });
  if (!place.braces || !place.quote) return list;
  const metrics = await names("metric_names", place, {}, how);
  return [...metrics.map(({ name }) => ({ text: name, side: "metric", insert: inQuotes(name, place) })), ...list];
}

/** A text as it stands between the quotes that are there, with the last one if it is missing. */
function inQuotes(text, { quote, unclosed }) {
  const escaped = quote === "`" ? text : quoted(text).slice(1, -1);
  const fits = quote === "'" ? escaped.replaceAll("\\\"", "\"").replaceAll("'", "\\'") : escaped;
  return fits + (unclosed ? quote : "");
}

async function values(place, how) {
  // In an expression what stands after the last bar is being written.
  const begun = place.pattern ? place.word.lastIndexOf("|") + 1 : 0;
  const rest = { ...place, from: place.from + begun, word: place.word.slice(begun) };
  const found = await names("label_values", rest, { label: place.label }, how);
  Object.assign(place, { from: rest.from, word: rest.word });
  return found.map(({ value }) => {
    const text = place.pattern ? value.replace(/[\\.+*?()|[\]{}^$]/g, "\\$&") : value;
    return { text: value, side: "value", insert: place.quote ? inQuotes(text, place) : quoted(text), move: place.quote && !place.unclosed ? 1 : 0 };
  });
}

const units = async ({ word }) => ["m", "s", "h", "d", "w", "ms", "y"].map((unit) => ({ text: word + unit, insert: word + unit, side: "duration" }));
const durations = async () => ["1m", "5m", "15m", "1h", "6h", "1d", "7d"].map((text, at) => ({ text, insert: text, side: "duration", rank: at / 10 }));
const operators = async () => [...KEYWORDS].filter((name) => name !== "bool").map(keywordOf);

const SOURCES = { expression: expressions, operator: operators, label: labels, value: values, unit: units, duration: durations };

/** What fits a place (of `placeOf`), best first; `how` has `signal`, and `start` and `end` in ms. */
export async function suggestions(place, how) {
  const source = SOURCES[place.kind];
  if (!source) return [];
  const all = (await source(place, how)).map((item) => ({ ...item, rank: (item.rank ?? 0) + rank(item.text, place.word) }));
  const near = all.filter((item) => item.rank < (place.kind === "operator" ? 1 : FAR));
  // What is only like the word keeps the order of the server, and is shown where there is nothing better.
  if (!near.length) return place.kind === "operator" ? [] : all.slice(0, MOST);
  return near.sort((a, b) => a.rank - b.rank || a.text.length - b.text.length || (a.text < b.text ? -1 : 1)).slice(0, MOST);
}
