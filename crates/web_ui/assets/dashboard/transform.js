// Grafana's transformations of frames (see fields.js).

import { regexOf } from "./fields.js";
import { compare, isPresent, reduce, supported, titleOf, Unsupported } from "./reduce.js";

export const rowsOf = (frame) => [...(frame[0]?.values ?? []).keys()];
const fieldOf = (frame, name) => frame.find((field) => field.name === name) ?? frame.find((field) => field.originalName === name);
const picked = (frame, rows) => frame.map((field) => ({ ...field, values: rows.map((row) => field.values[row] ?? null) }));
const renamed = (field, name) => ({ ...field, name: name || field.name, originalName: field.originalName ?? field.name });
const each = (change) => (frames, options) => frames.map((frame) => change(frame, options));
const own = (object, key) => (Object.hasOwn(object ?? {}, key) ? object[key] : undefined);

/** Repeated names get a number: `Time 1`, `Time 2`. */
function numbered(frame) {
  const namesakes = Map.groupBy(frame, ({ name }) => name);
  return frame.map((field) => (namesakes.get(field.name).length > 1 ? renamed(field, `${field.name} ${namesakes.get(field.name).indexOf(field) + 1}`) : field));
}

function joinByField(frames, { byField = "Time", mode = "outer" }) {
  const keyed = frames.filter((frame) => fieldOf(frame, byField));
  if (frames.length < 2 || !keyed.length) return frames;
  const indexes = keyed.map((frame) => new Map(fieldOf(frame, byField).values.map((key, row) => [key, row])));
  if (mode !== "outer" && indexes.some((index, at) => index.size < rowsOf(keyed[at]).length)) throw new Unsupported(`the ${mode} join of repeated values`);
  const keys = [...new Set(indexes.flatMap((index) => [...index.keys()]))].filter((key) => mode !== "inner" || indexes.every((index) => index.has(key))).sort(compare);
  const others = keyed.flatMap((frame, at) => picked(frame.filter((field) => field !== fieldOf(frame, byField)), keys.map((key) => indexes[at].get(key))));
  return [numbered([{ ...fieldOf(keyed[0], byField), values: keys }, ...others])];
}

/** Rows become one where the fields that all frames have are equal, and no other field conflicts. */
function merge(frames) {
  if (frames.length < 2) return frames;
  const fields = Map.groupBy(frames.flat(), ({ name }) => name);
  const shared = [...fields.keys()].filter((name) => fields.get(name).length >= frames.length);
  const merged = new Map();
  for (const row of frames.flatMap((frame) => rowsOf(frame).map((at) => new Map(frame.map(({ name, values }) => [name, values[at]]))))) {
    const key = JSON.stringify(shared.map((name) => row.get(name)));
    if (!merged.has(key)) merged.set(key, []);
    const fitting = merged.get(key).filter((other) => [...row].every(([name, value]) => value === null || (other.get(name) ?? value) === value));
    for (const other of fitting) row.forEach((value, name) => other.set(name, value ?? other.get(name)));
    if (!fitting.length) merged.get(key).push(row);
  }
  const rows = [...merged.values()].flat();
  return [[...fields.values()].map(([field]) => ({ ...field, values: rows.map((row) => row.get(field.name) ?? null) }))];
}

function organize(frame, { excludeByName, includeByName = {}, indexByName, renameByName }) {
  const isListed = (list, field) => own(list, field.name) || own(list, field.originalName);
  const index = (field) => own(indexByName, field.name) ?? Number.MAX_SAFE_INTEGER;
  return frame.filter((field) => !isListed(excludeByName, field) && (!Object.keys(includeByName).length || isListed(includeByName, field)))
    .sort((a, b) => index(a) - index(b)).map((field) => renamed(field, own(renameByName, field.name)));
}

function groupBy(frame, { fields }) {
  const [keys, others] = ["groupby", "aggregate"].map((operation) => frame.filter(({ name }) => own(fields, name)?.operation === operation));
  if (!keys.length) return frame;
  const groups = [...Map.groupBy(rowsOf(frame), (row) => JSON.stringify(keys.map(({ values }) => values[row]))).values()];
  return [...picked(keys, groups.map(([row]) => row)), ...others.flatMap((field) => fields[field.name].aggregations.map((calculation) =>
    ({ ...field, name: `${field.name} (${calculation})`, values: groups.map((rows) => reduce(rows.map((row) => field.values[row]), calculation)) })))];
}

const OPERATORS = { "+": (a, b) => a + b, "-": (a, b) => a - b, "*": (a, b) => a * b, "/": (a, b) => a / b };

/** By mode: the default name, and the value of a row. */
const CALCULATED = {
  binary(frame, { binary: { left, operator = "+", right } }) {
    if (left.matcher?.id === "byType") throw new Unsupported("a calculation on all number fields");
    const sides = [left, right].map((side) => (typeof side === "object" ? side.matcher?.options ?? side.fixed : side));
    return [sides.join(` ${operator} `), (row) => {
      const values = sides.map((side) => (fieldOf(frame, side) ? fieldOf(frame, side).values[row] : Number(side)));
      return values.every(isPresent) ? supported(OPERATORS, operator, "operator")(...values.map(Number)) : null;
    }];
  },
  reduceRow(frame, { reduce: { reducer = "sum", include = [] } = {} }) {
    const fields = frame.filter(({ name, type }) => (include.length ? include.includes(name) : type === "number"));
    return [titleOf(reducer), (row) => reduce(fields.map(({ values }) => values[row]), reducer)];
  },
};

function calculateField(frames, options) {
  const areSeries = frames.every((frame) => frame.some(({ labels }) => labels));
  return (areSeries ? joinByField(frames, {}) : frames).map((frame) => {
    const [name, valueOf] = supported(CALCULATED, options.mode ?? "reduceRow", "calculation mode")(frame, options);
    return [...frame.filter(({ type }) => !options.replaceFields || type === "time"), { name: options.alias || name, type: "number", values: rowsOf(frame).map(valueOf) }];
  });
}

function labelsToFields(frame, { mode, keepLabels, valueLabel }) {
  if (mode === "rows") throw new Unsupported("labels as rows");
  return frame.flatMap(({ labels, ...field }) => {
    if (!labels) return field;
    const kept = Object.entries(labels).filter(([name]) => ![valueLabel, "__name__"].includes(name) && (keepLabels?.includes(name) ?? true));
    return [{ ...field, name: labels[valueLabel] ?? "Value" }, ...kept.map(([name, value]) => ({ name, type: "string", values: field.values.map(() => value) }))];
  });
}

function filterFieldsByName(frame, { include, exclude }) {
  const isListed = (field, { names = [], pattern } = {}, otherwise = false) => (!names.length && !pattern ? otherwise
    : names.includes(field.name) || names.includes(field.originalName) || (pattern && regexOf(pattern).test(field.name)));
  return frame.filter((field) => isListed(field, include, true) && !isListed(field, exclude));
}

function renameByRegex(frame, { regex, renamePattern }) {
  const pattern = regexOf(regex, { keepGlobal: true });
  return frame.map((field) => renamed(field, field.name.replace(pattern, renamePattern)));
}

function reduceSeries(frames, { mode, reducers = ["max"], labelsToFields: withLabels }) {
  if (mode === "reduceFields" || withLabels) throw new Unsupported("this mode of the transformation “reduce”");
  const fields = frames.flat().filter(({ type }) => type === "number");
  const column = (calculation) => ({ name: titleOf(calculation) + (calculation.endsWith("NotNull") ? " *" : ""), type: "number", values: fields.map(({ values }) => reduce(values, calculation)) });
  return [[{ name: "Field", type: "string", values: fields.map(({ name }) => name) }, ...reducers.map(column)]];
}

export function sortedBy(frame, name, isDescending) {
  const values = fieldOf(frame, name)?.values;
  return values ? picked(frame, rowsOf(frame).sort((a, b) => compare(values[a], values[b]) * (isDescending ? -1 : 1))) : frame;
}

const TRANSFORMATIONS = {
  joinByField,
  seriesToColumns: joinByField,
  merge,
  calculateField,
  reduce: reduceSeries,
  organize: each(organize),
  groupBy: each(groupBy),
  labelsToFields: each(labelsToFields),
  filterFieldsByName: each(filterFieldsByName),
  sortBy: each((frame, { sort: [by] = [] }) => (by ? sortedBy(frame, by.field, by.desc) : frame)),
  limit: each((frame, { limitField = 10 }) => picked(frame, limitField < 0 ? rowsOf(frame).slice(limitField) : rowsOf(frame).slice(0, limitField))),
  renameByRegex: each(renameByRegex),
};

/** A function that applies the transformations of a panel. Fails before any query if one is not supported. */
export function transformer(transformations) {
  const steps = (transformations ?? []).filter(({ disabled }) => !disabled).map(({ id, options, filter }) => {
    if (filter) throw new Unsupported("a transformation of only some queries");
    const apply = supported(TRANSFORMATIONS, id, "transformation");
    return (frames) => apply(frames, options ?? {});
  });
  return (frames) => steps.reduce((current, step) => step(current), frames).filter((frame) => rowsOf(frame).length);
}
