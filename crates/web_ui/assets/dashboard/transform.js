// Grafana's transformations of frames (see fields.js).

import { regexOf, VALUE_MATCHERS } from "./fields.js";
import { compare, isPresent, reduce, supported, titleOf, Unsupported } from "./reduce.js";

const MAX_JOINED_ROWS = 1e6;

export const rowsOf = (frame) => [...(frame[0]?.values ?? []).keys()];
const fieldOf = (frame, name) => frame.find((field) => field.name === name) ?? frame.find((field) => field.originalName === name);
const picked = (frame, rows) => frame.map((field) => ({ ...field, values: rows.map((row) => field.values[row] ?? null) }));
const renamed = (field, name) => ({ ...field, name: name || field.name, originalName: field.originalName ?? field.name });
const each = (change) => (frames, options) => frames.map((frame) => (frame.length ? change(frame, options) : frame));
const withFields = (frames) => frames.filter((frame) => frame.length);
const typeOf = (values) => (typeof values.find(isPresent) === "string" ? "string" : "number");
const own = (object, key) => (Object.hasOwn(object ?? {}, key) ? object[key] : undefined);

/** Repeated names get a number: `Time 1`, `Time 2`. Those of series stay, so that overrides still find them. */
function numbered(frame) {
  const namesakes = Map.groupBy(frame.filter(({ labels }) => !labels), ({ name }) => name);
  return frame.map((field) => (!field.labels && namesakes.get(field.name).length > 1 ? renamed(field, `${field.name} ${namesakes.get(field.name).indexOf(field) + 1}`) : field));
}

/**
 * An outer join keeps the last row of each key, unless all frames have the same list of keys: then their rows pair up in order.
 * The modes for tables combine every row with every other of its key.
 */
function joinByField(frames, { byField, mode = "outer" }) {
  const combine = supported({ outer: (rows) => rows.slice(-1), outerTabular: (rows) => rows, inner: (rows) => rows }, mode, "join mode");
  const keyOf = (frame) => (byField ? fieldOf(frame, byField) : frame.find(({ type }) => type === "time"));
  const keyed = frames.filter(keyOf);
  if (frames.length < 2 || !keyed.length) return frames;
  if (mode === "inner" && keyed.length < frames.length) return [];
  const lists = keyed.map((frame) => keyOf(frame).values);
  const isPaired = mode === "outer" && lists.every((list) => list.length === lists[0].length && list.every((key, row) => key === lists[0][row]));
  const indexes = lists.map((list) => Map.groupBy([...list.keys()], (row) => list[row]));
  const keys = [...new Set(lists.flat())].filter((key) => mode !== "inner" || indexes.every((index) => index.has(key)));
  const joined = isPaired ? lists[0].map((key, row) => ({ key, rows: lists.map(() => row) })) : keys.flatMap((key) => {
    const choices = indexes.map((index) => combine(index.get(key) ?? [undefined]));
    const count = choices.reduce((product, rows) => product * rows.length, 1);
    if (count * keys.length > MAX_JOINED_ROWS) throw new Unsupported("a join of this many rows with the same key");
    return choices.reduce((tuples, rows) => tuples.flatMap((tuple) => rows.map((row) => [...tuple, row])), [[]]).map((rows) => ({ key, rows }));
  });
  // Texts stay in the order of the query, which may have sorted them by value.
  if (keyOf(keyed[0]).type !== "string") joined.sort((a, b) => compare(a.key, b.key));
  const others = keyed.flatMap((frame, at) => picked(frame.filter((field) => field !== keyOf(frame)), joined.map(({ rows }) => rows[at])));
  return [numbered([{ ...keyOf(keyed[0]), values: joined.map(({ key }) => key) }, ...others])];
}

/** Rows become one where the fields that all frames have are equal, and no other field conflicts. */
function merge(all) {
  const frames = withFields(all);
  if (frames.length < 2) return frames;
  const fields = Map.groupBy(frames.flat(), ({ name }) => name);
  // A query without results adds its empty column, but says nothing about which fields identify a row.
  const filled = frames.filter((frame) => rowsOf(frame).length);
  const shared = [...fields.keys()].filter((name) => filled.every((frame) => frame.some((field) => field.name === name)));
  if (!shared.length) return frames;
  const merged = new Map();
  for (const row of frames.flatMap((frame) => rowsOf(frame).map((at) => new Map(frame.map(({ name, values }) => [name, values[at]]))))) {
    const key = JSON.stringify(shared.map((name) => row.get(name)));
    if (!merged.has(key)) merged.set(key, []);
    const fitting = merged.get(key).filter((other) => [...row].every(([name, value]) => value === null || Object.is(other.get(name) ?? value, value)));
    for (const other of fitting) row.forEach((value, name) => other.set(name, value ?? other.get(name)));
    if (!fitting.length) merged.get(key).push(row);
  }
  const rows = [...merged.values()].flat();
  return [[...fields.values()].map(([field]) => ({ ...field, labels: undefined, values: rows.map((row) => row.get(field.name) ?? null) }))];
}

function organize(frame, { excludeByName, includeByName = {}, indexByName, renameByName }) {
  const isListed = (list, field) => own(list, field.name) || own(list, field.originalName);
  const index = (field) => own(indexByName, field.name) ?? Number.MAX_SAFE_INTEGER;
  return frame.filter((field) => !isListed(excludeByName, field) && (!Object.values(includeByName ?? {}).some(Boolean) || isListed(includeByName, field)))
    .sort((a, b) => index(a) - index(b)).map((field) => renamed(field, own(renameByName, field.name)));
}

function groupBy(frame, { fields }) {
  const ruleOf = (field) => own(fields, field.name) ?? own(fields, field.originalName) ?? {};
  if (!Object.values(fields ?? {}).some(({ operation }) => operation === "groupby")) return frame;
  const keys = frame.filter((field) => ruleOf(field).operation === "groupby");
  if (!keys.length) return [];
  const groups = [...Map.groupBy(rowsOf(frame), (row) => JSON.stringify(keys.map(({ values }) => values[row]))).values()];
  // A key can be counted. Any other calculation on it is left over from the editor.
  const calculations = ({ operation, aggregations = [] }) => (operation === "aggregate" || (operation === "groupby" && String(aggregations) === "count") ? aggregations : []);
  return [...picked(keys, groups.map(([row]) => row)), ...frame.flatMap((field) => calculations(ruleOf(field)).map((calculation) => {
    const values = groups.map((rows) => reduce(rows.map((row) => field.values[row]), calculation));
    return { name: `${field.name} (${calculation})`, type: field.type === "time" && !/count/i.test(calculation) ? "time" : typeOf(values), refId: field.refId, values };
  }))];
}

const OPERATORS = { "+": (a, b) => a + b, "-": (a, b) => a - b, "*": (a, b) => a * b, "/": (a, b) => a / b };

const UNARY_OPERATORS = { abs: Math.abs, exp: Math.exp, ln: Math.log, round: Math.round, floor: Math.floor, ceil: Math.ceil };

/** By mode: the default name, and the value of a row. */
const CALCULATED = {
  binary(frame, { binary: { left, operator = "+", right } }) {
    if (left.matcher?.id === "byType") throw new Unsupported("a calculation on all number fields");
    const sides = [left, right].map((side) => (typeof side === "object" ? side.matcher?.options ?? side.fixed : side));
    if (sides.some((side) => !fieldOf(frame, side) && Number.isNaN(Number(side)))) return [];
    return [sides.join(` ${operator} `), (row) => {
      const values = sides.map((side) => (fieldOf(frame, side) ? fieldOf(frame, side).values[row] : Number(side)));
      return values.every(isPresent) ? supported(OPERATORS, operator, "operator")(...values.map(Number)) : null;
    }];
  },
  reduceRow(frame, { reduce: { reducer = "sum", include = [] } = {} }) {
    const fields = frame.filter(({ name, originalName, type }) => (include.length ? include.includes(name) || include.includes(originalName) : type === "number"));
    return [titleOf(reducer), (row) => reduce(fields.map(({ values }) => values[row]), reducer)];
  },
  unary(frame, { unary: { operator = "abs", fieldName } = {} }) {
    const [apply, values] = [supported(UNARY_OPERATORS, operator, "operator"), fieldOf(frame, fieldName)?.values];
    return values ? [`${operator}(${fieldName})`, (row) => (isPresent(values[row]) ? apply(values[row]) : null)] : [];
  },
};

function calculateField(all, options) {
  const frames = withFields(all);
  const right = options.mode === "binary" ? options.binary?.right : undefined;
  const isJoined = options.timeSeries !== false && Number.isNaN(Number(right?.fixed ?? right)) && frames.every((frame) => frame.some(({ labels }) => labels));
  return (isJoined ? joinByField(frames, {}) : frames).map((frame) => {
    const [name, valueOf] = supported(CALCULATED, options.mode ?? "reduceRow", "calculation mode")(frame, options);
    // An operand is missing, for example because its query has no result.
    if (!valueOf) return options.replaceFields ? [] : frame;
    const kept = frame.filter(({ type }) => !options.replaceFields || (type === "time" && options.timeSeries !== false));
    return [...kept, { name: options.alias || name, type: "number", refId: frame[0].refId, values: rowsOf(frame).map(valueOf) }];
  });
}

/** The name of a series without its legend format. */
const metricNameOf = (field) => (field.labels ? field.labels.__name__ ?? "Value" : field.originalName ?? field.name);

function labelsToFields(frame, { mode, keepLabels, valueLabel }) {
  if (mode === "rows") throw new Unsupported("labels as rows");
  return frame.flatMap((source) => {
    const { labels, ...field } = source;
    if (!labels) return field;
    const kept = Object.entries(labels).filter(([name]) => name !== valueLabel && (!keepLabels?.length || keepLabels.includes(name)));
    const name = own(labels, valueLabel) ?? metricNameOf(source);
    return [{ ...field, name, originalName: own(labels, valueLabel) ?? "Value" }, ...kept.map(([label, value]) => ({ name: label, type: "string", refId: field.refId, values: field.values.map(() => value) }))];
  });
}

function filterFieldsByName(frame, { include, exclude, byVariable }) {
  const isListed = (field, list, otherwise = false) => {
    const { names = [], pattern } = byVariable && list?.variable ? { names: list.variable.replace(/^\{(.*)\}$/, "$1").split(",") } : list ?? {};
    return !names.length && !pattern ? otherwise : [field.name, field.originalName, field.labels?.__name__].some((name) => names.includes(name)) || (pattern && regexOf(pattern).test(field.name));
  };
  return frame.filter((field) => isListed(field, include, true) && !isListed(field, exclude));
}

function renameByRegex(frame, { regex = "(.*)", renamePattern = "$1" }) {
  const pattern = regexOf(regex, { keepGlobal: true });
  return frame.map((field) => renamed(field, field.name.replace(pattern, renamePattern)));
}

function reduceSeries(frames, { mode = "seriesToRows", reducers = ["max"], labelsToFields: withLabels, includeTimeField }) {
  if (!reducers.length) return frames;
  if (mode === "reduceFields") {
    return frames.map((frame) => frame.filter(({ type }) => includeTimeField || type !== "time").flatMap((field) => reducers.map((calculation) =>
      ({ ...renamed(field, reducers.length > 1 && `${field.name} ${titleOf(calculation)}`), values: [reduce(field.values, calculation)] }))));
  }
  if (mode !== "seriesToRows") throw new Unsupported(`the mode “${mode}” of the transformation “reduce”`);
  const fields = frames.flat().filter(({ type }) => type !== "time");
  const column = (name, valueOf) => {
    const values = fields.map(valueOf);
    return { name, type: typeOf(values), values };
  };
  const labels = withLabels ? [...new Set(fields.flatMap((field) => Object.keys(field.labels ?? {})))] : [];
  // Of a text, only a choice or a count makes sense.
  const reduced = (field, calculation) => (field.type === "number" || /^(first|last)|count|Values$/i.test(calculation) ? reduce(field.values, calculation) : null);
  return [[
    column("Field", withLabels ? metricNameOf : ({ name }) => name),
    ...labels.map((label) => column(label, (field) => field.labels?.[label] ?? null)),
    ...reducers.map((calculation) => column(titleOf(calculation) + (calculation.endsWith("NotNull") ? " *" : ""), (field) => reduced(field, calculation))),
  ]];
}

/** One row for each sample, the newest first. Other frames than series of one value stay as they are. */
function seriesToRows(all) {
  const frames = withFields(all);
  const series = frames.map((frame) => ["time", "number"].map((type) => frame.find((field) => field.type === type)));
  if (!series.every(([time, value], at) => time && value && frames[at].length === 2)) return frames;
  const rows = series.flatMap(([times, { name, values }]) => times.values.map((time, row) => [time, name, values[row]])).sort(([a], [b]) => b - a);
  return [Object.entries({ Time: "time", Metric: "string", Value: "number" }).map(([name, type], at) => ({ name, type, values: rows.map((row) => row[at]) }))];
}

function filterByValue(frame, { filters = [], type = "include", match = "any" }) {
  if (!filters.length) return frame;
  const tests = filters.map(({ fieldName, config: { id, options } }) => {
    const [matches, values] = [supported(VALUE_MATCHERS, id, "value filter"), fieldOf(frame, fieldName)?.values];
    return (row) => Boolean(values) && matches(values[row], options ?? {});
  });
  return picked(frame, rowsOf(frame).filter((row) => tests[match === "all" ? "every" : "some"]((test) => test(row)) === (type === "include")));
}

const CONVERSIONS = {
  number(value) {
    const number = value === "" ? NaN : Number(String(value).replaceAll(",", ""));
    return Number.isFinite(number) ? number : null;
  },
  string(value, type) {
    if (type === "time") throw new Unsupported("the conversion of times to text");
    return String(value);
  },
  time(value, type) {
    if (type === "string") throw new Unsupported("the conversion of text to times");
    return value;
  },
};

function convertFieldType(frame, { conversions = [] }) {
  return frame.map((source) => conversions.reduce((field, { targetField, destinationType: type, dateFormat }) => {
    if (!type || !targetField || ![field.name, field.originalName].includes(targetField)) return field;
    const [convert, isSeconds] = [supported(CONVERSIONS, type, "field type"), type === "time" && field.type === "number" && dateFormat === "X"];
    return { ...field, type, values: field.values.map((value) => (value === null ? null : convert(isSeconds ? value * 1000 : value, field.type))) };
  }, source));
}

/** Whether a frame comes from one of the queries that `pattern` names. */
const isOfQuery = (frame, pattern) => regexOf(pattern).test(frame[0]?.refId ?? "");

export function sortedBy(frame, name, isDescending) {
  const values = fieldOf(frame, name)?.values;
  return values ? picked(frame, rowsOf(frame).sort((a, b) => compare(values[a], values[b]) * (isDescending ? -1 : 1))) : frame;
}

function limit(frame, { limitField = 10 }) {
  const count = parseInt(limitField);
  if (Number.isNaN(count)) throw new Unsupported(`the limit “${limitField}”`);
  return picked(frame, count < 0 ? rowsOf(frame).slice(count) : rowsOf(frame).slice(0, count));
}

const TRANSFORMATIONS = {
  joinByField,
  seriesToColumns: joinByField,
  merge,
  calculateField,
  reduce: reduceSeries,
  seriesToRows,
  filterByRefId: (frames, { include, exclude }) => frames.filter((frame) => (!include || isOfQuery(frame, include)) && !(exclude && isOfQuery(frame, exclude))),
  filterByValue: each(filterByValue),
  convertFieldType: each(convertFieldType),
  organize: each(organize),
  groupBy: each(groupBy),
  labelsToFields: each(labelsToFields),
  filterFieldsByName: each(filterFieldsByName),
  sortBy: each((frame, { sort: [by] = [] }) => (by ? sortedBy(frame, by.field, by.desc) : frame)),
  limit: each(limit),
  renameByRegex: each(renameByRegex),
};

/** A function that applies the transformations of a panel. Fails before any query if one is not supported. */
export function transformer(transformations) {
  const steps = (transformations ?? []).filter(({ disabled }) => !disabled).map(({ id, options, filter, topic = "series" }) => {
    if (topic !== "series") throw new Unsupported(`a transformation of ${topic}`);
    const apply = supported(TRANSFORMATIONS, id, "transformation");
    if (!filter?.options) return (frames) => apply(frames, options ?? {});
    if (filter.id !== "byRefId") throw new Unsupported(`the transformation filter “${filter.id}”`);
    return (frames) => [...apply(frames.filter((frame) => isOfQuery(frame, filter.options)), options ?? {}), ...frames.filter((frame) => !isOfQuery(frame, filter.options))];
  });
  return (frames) => steps.reduce((current, step) => step(current), frames).filter((frame) => rowsOf(frame).length);
}
