// Reduces the values of a field to one, by Grafana's names of calculations.

/** A feature without which a panel would be wrong, so it is not drawn. */
export class Unsupported extends Error {}

/** The entry `name` of `table`, which holds the supported kinds of `what`. */
export function supported(table, name, what) {
  if (!Object.hasOwn(table, name)) throw new Unsupported(`the ${what} “${name}”`);
  return table[name];
}

export const isPresent = (value) => value !== null && value !== undefined && !Number.isNaN(value);

const sum = (values) => values.reduce((total, value) => total + value, 0);
const min = (values) => values.reduce((a, b) => Math.min(a, b));
const max = (values) => values.reduce((a, b) => Math.max(a, b));

function median(values) {
  const sorted = values.toSorted((a, b) => a - b);
  return (sorted[(sorted.length - 1) >> 1] + sorted[sorted.length >> 1]) / 2;
}

/** Title, and a function of the present values and of all. */
const CALCULATIONS = {
  lastNotNull: ["Last", (values) => values.at(-1)],
  last: ["Last", (_, all) => all.at(-1)],
  firstNotNull: ["First", (values) => values[0]],
  first: ["First", (_, all) => all[0]],
  min: ["Min", min],
  max: ["Max", max],
  mean: ["Mean", (values) => sum(values) / values.length],
  median: ["Median", median],
  sum: ["Total", sum],
  count: ["Count", (_, all) => all.length],
  distinctCount: ["Distinct count", (values) => new Set(values).size],
  range: ["Range", (values) => max(values) - min(values)],
  diff: ["Difference", (values) => values.at(-1) - values[0]],
  delta: ["Delta", (values) => sum(values.slice(1).map((value, at) => (value < values[at] ? value : value - values[at])))],
};

export const titleOf = (calculation) => supported(CALCULATIONS, calculation, "calculation")[0];

export function reduce(values, calculation) {
  const [, calculate] = supported(CALCULATIONS, calculation, "calculation");
  const present = values.filter(isPresent);
  return present.length ? calculate(present, values) : values.find(Number.isNaN) ?? null;
}

const collator = new Intl.Collator(undefined, { numeric: true });

/** Orders numbers or texts; absent values come first. */
export const compare = (a, b) => isPresent(a) - isPresent(b) || (typeof a === "number" && typeof b === "number" ? a - b || 0 : collator.compare(a, b));
