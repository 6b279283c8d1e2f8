// Loads the options of a dashboard's variables and selects their values.

import { api } from "../base.js";
import { formatDuration, parseDuration } from "../time.js";
import { regexOf } from "./fields.js";
import { ALL, inQuery, inText, namesIn } from "./interpolate.js";
import { expectPrometheus, seriesText } from "./queries.js";
import { stepFor } from "./range.js";
import { compare, supported, Unsupported } from "./reduce.js";

const AUTO = "$__auto";
const option = (value, text = value) => ({ value, text });
const queryOf = ({ query }) => String(query?.query ?? query ?? "").trim();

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
  if (!call) return query ? (await api("series", { ...within, "match[]": query }, { post: true })).data.map((metric) => seriesText(metric, ",")) : [];
  const { resultType, result } = (await api("query", { query: inside, time: within.end }, { post: true })).data;
  return resultType === "vector" ? result.map(({ metric, value: [time, value] }) => `${seriesText(metric, ",")} ${value} ${time * 1000}`) : [result[1]];
}

const listed = (variable) => (queryOf(variable).match(/(?:\\,|[^,])+/g) ?? []).map((item) => option(...item.replaceAll("\\,", ",").trim().split(" : ").reverse()));

/** The options by type of variable. */
const TYPES = {
  async query(variable, scope, range) {
    expectPrometheus(variable.datasource);
    const regex = regexOf(inText(variable.regex || "/^/", scope, "regex"));
    const options = (await textsOf(inQuery(queryOf(variable), scope), range)).flatMap((text) => {
      const match = regex.exec(text);
      return match ? option(match.groups?.value ?? match[1] ?? text, match.groups?.text) : [];
    });
    const distinct = [...new Map(options.map((one) => [one.value, one])).values()];
    return variable.sort ? distinct.sort((a, b) => compare(a.text, b.text) * (variable.sort % 2 ? 1 : -1)) : distinct;
  },
  custom: listed,
  interval: (variable) => [...(variable.auto ? [option(AUTO, "auto")] : []), ...listed(variable)],
  constant: (variable) => [option(queryOf(variable))],
  textbox: (variable) => [option(variable.current?.value ?? queryOf(variable))],
  datasource: () => [option("Isobar")],
  adhoc() {
    throw new Unsupported("ad hoc filters");
  },
};

function resolved(variable, options, selected, range) {
  const isAll = selected.includes(ALL);
  const chosen = isAll ? options : selected.map((value) => options.find((one) => one.value === value) ?? option(value));
  const auto = () => formatDuration(Math.max(stepFor(range, variable.auto_count ?? 30), parseDuration(variable.auto_min ?? "10s")));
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
    const needs = namesIn(`${queryOf(variable)} ${variable.regex}`);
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
      [variable.current?.value].flat().filter((value) => offered.includes(value)),
      offered.slice(0, 1),
    ];
    const selected = (candidates.find((values) => values.length) ?? []).slice(0, variable.multi ? undefined : 1);
    scope.set(name, { ...resolved(variable, options, selected, range), error });
  }
  for (const variable of list) await load(variable);
  return scope;
}
