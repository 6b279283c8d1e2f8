// Loads the options of a dashboard's variables and selects their values.

import { api } from "../base.js";
import { formatDuration, parseDuration } from "../time.js";
import { regexOf } from "./fields.js";
import { ALL, inOptions, inQuery, inText, namesIn } from "./interpolate.js";
import { expectPrometheus, seriesText } from "./queries.js";
import { stepFor } from "./range.js";
import { compare, supported, Unsupported } from "./reduce.js";

const AUTO = "$__auto";
const option = (value, text = value) => ({ value, text });
const queryOf = ({ query }) => String(query?.query ?? query ?? "").trim();

/** Patterns rely on the braces, which are there even without labels. */
const selectorOf = (metric) => seriesText(metric, ",").replace(/^[^{]*$/, "$&{}");

async function textsOf(query, { start, end }) {
  const within = { start: start / 1000, end: end / 1000 };
  const [, call, inside] = /^(label_values|label_names|metrics|query_result)\s*\((.*)\)$/s.exec(query) ?? [];
  if (call === "label_values") {
    const comma = inside.lastIndexOf(",");
    const label = inside.slice(comma + 1).trim().replace(/^"(.*)"$/, "$1");
    return (await api(`label/${encodeURIComponent(label)}/values`, { ...within, "match[]": inside.slice(0, Math.max(0, comma)) })).data;
  }
  if (call === "label_names") return (await api("labels", { ...within, "match[]": inside })).data;
  if (call === "metrics") return (await api("label/__name__/values", within)).data.filter((name) => new RegExp(inside).test(name));
  if (!call) return query ? (await api("series", { ...within, "match[]": query }, { post: true })).data.map(selectorOf) : [];
  const { resultType, result } = (await api("query", { query: inside, time: within.end }, { post: true })).data;
  return resultType === "vector" ? result.map(({ metric, value: [time, value] }) => `${selectorOf(metric)} ${value} ${time * 1000}`) : [result[1]];
}

function listed(variable, scope) {
  if (variable.valuesFormat === "json") throw new Unsupported("options in JSON");
  const items = queryOf(variable).match(/(?:\\,|[^,])+/g) ?? [];
  return items.map((item) => option(...inOptions(item.replaceAll("\\,", ",").trim(), scope).split(" : ").reverse()));
}

/** The options that a pattern extracts from a text. With the flag g, the groups `text` and `value` may be in different matches. */
function extracted(text, regex) {
  const matches = regex.global ? [...text.matchAll(regex)] : [regex.exec(text)].filter(Boolean);
  const [value, label] = ["value", "text"].map((group) => matches.find(({ groups }) => groups?.[group])?.groups[group]);
  if (value ?? label) return [option(value ?? label, label)];
  return matches.map((match) => option(match[1] ?? text));
}

const byCodePoints = (a, b) => (a > b) - (a < b);
const firstNumber = (text) => Number(/\d+/.exec(text)?.[0] ?? -1);

/** The order decides which option is selected first. Grafana's `sort` counts these in pairs of ascending and descending, from 1. */
const ORDERS = [byCodePoints, (a, b) => firstNumber(a) - firstNumber(b), (a, b) => byCodePoints(a.toLowerCase(), b.toLowerCase()), compare];

function sorted(options, sort) {
  const order = ORDERS[Math.ceil(sort / 2) - 1];
  if (!order) return options;
  const ascending = options.toSorted((a, b) => order(a.text, b.text));
  return sort % 2 ? ascending : ascending.reverse();
}

/** The options by type of variable. */
const TYPES = {
  async query(variable, scope, range) {
    expectPrometheus(variable.datasource, scope);
    const regex = regexOf(inText(variable.regex || "/^/", scope, "regex"), { keepGlobal: true });
    const found = (await textsOf(inQuery(queryOf(variable), scope), range)).flatMap((text) => extracted(text, regex));
    const fixed = (variable.staticOptions ?? []).map(({ value, text }) => option(String(value), text || undefined));
    const all = { sorted: sorted([...fixed, ...found], variable.sort), after: [...sorted(found, variable.sort), ...fixed] }[variable.staticOptionsOrder] ?? [...fixed, ...sorted(found, variable.sort)];
    return [...Map.groupBy(all, ({ value }) => value).values()].map(([first]) => first);
  },
  custom: listed,
  interval: (variable, scope) => [...(variable.auto ? [option(AUTO, "auto")] : []), ...listed(variable, scope)],
  constant: (variable, scope) => [option(inOptions(queryOf(variable), scope))],
  switch: ({ options }) => options.map(({ value }) => option(String(value))),
  textbox: (variable) => [option(String(variable.current?.value ?? queryOf(variable)))],
  datasource: () => [option("Isobar")],
  adhoc() {
    throw new Unsupported("ad hoc filters");
  },
};

function resolved(variable, options, selected, range) {
  const isAll = selected.includes(ALL);
  const chosen = isAll ? options : selected.map((value) => options.find((one) => one.value === value) ?? option(value));
  const auto = () => formatDuration(Math.max(stepFor(range, variable.auto_count || 30), parseDuration(variable.auto_min || "10s")));
  return {
    variable, options, selected, isAll, isMulti: Boolean(variable.multi || variable.includeAll), custom: (isAll && variable.allValue) || undefined,
    values: chosen.map(({ value }) => (value.startsWith(AUTO) ? auto() : value)), texts: chosen.map(({ text }) => text),
  };
}

/**
 * Adds the variables in `list` to `scope`, with the values in `params` (`var-NAME`). A value that is no option stays, so that a link
 * to a deleted pod does not show another one, unless the user has just `changed` a variable that it depends on.
 */
export async function loadVariables(list, scope, { range, params, changed }) {
  const [begun, affected] = [new Set(), new Set([changed])];
  async function load(variable) {
    if (begun.has(variable)) return;
    begun.add(variable);
    const { name, type } = variable;
    const needs = namesIn(`${queryOf(variable)} ${variable.regex} ${variable.allValue} ${variable.datasource?.uid ?? variable.datasource}`);
    for (const other of list.filter((one) => needs.includes(one.name))) await load(other);
    if (needs.some((need) => affected.has(need))) affected.add(name);
    let [options, error] = [[], null];
    try {
      options = await supported(TYPES, type, "variable type")(variable, scope, range);
    } catch (caught) {
      error = caught;
    }
    const offered = [...(variable.includeAll ? [ALL] : []), ...options.map(({ value }) => value)];
    const wanted = type === "constant" ? [] : params.getAll(`var-${name}`).map((value) => (value === "All" && variable.includeAll ? ALL : value));
    const candidates = [
      wanted.filter((value) => name === changed || !affected.has(name) || offered.includes(value)),
      [variable.current?.value ?? []].flat().map(String).filter((value) => offered.includes(value)),
      offered.slice(0, 1),
    ];
    const selected = (candidates.find((values) => values.length) ?? []).slice(0, variable.multi ? undefined : 1);
    scope.set(name, { ...resolved(variable, options, selected, range), error });
  }
  for (const variable of list) await load(variable);
  return scope;
}
