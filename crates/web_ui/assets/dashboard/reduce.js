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

const mean = (values) => sum(values) / values.length;

function variance(values) {
  const centre = mean(values);
  return mean(values.map((value) => (value - centre) ** 2));
}

const differences = (values) => values.slice(1).map((value, at) => value - values[at]);
const orNull = (values, calculate) => (values.length ? calculate(values) : null);

function percentile(rank) {
  const ordinal = { one: "st", two: "nd", few: "rd", other: "th" }[new Intl.PluralRules("en", { type: "ordinal" }).select(rank)];
  return [`${rank}${ordinal} %`, (values) => values.toSorted((a, b) => a - b)[Math.round(((values.length - 1) * rank) / 100)]];
}

/** Title, and a function of the present values and of all. */
const CALCULATIONS = {
  lastNotNull: ["Last", (values) => values.at(-1)],
  last: ["Last", (_, all) => all.at(-1)],
  firstNotNull: ["First", (values) => values[0]],
  first: ["First", (_, all) => all[0]],
  min: ["Min", min],
  max: ["Max", max],
  mean: ["Mean", mean],
  median: ["Median", median],
  sum: ["Total", sum],
  count: ["Count", (_, all) => all.filter((value) => value !== null).length],
  countAll: ["Count all", (_, all) => all.length],
  changeCount: ["Change Count", (values) => values.filter((value, at) => at && value !== values[at - 1]).length],
  variance: ["Variance", variance],
  stdDev: ["StdDev", (values) => Math.sqrt(variance(values))],
  logmin: ["Min (above zero)", (values) => orNull(values.filter((value) => value > 0), min)],
  step: ["Step", (values) => orNull(differences(values), min)],
  diffperc: ["Difference percent", (values) => ((values.at(-1) - values[0]) / values[0]) * 100],
  allIsNull: ["All Nulls", (values) => String(!values.length)],
  allIsZero: ["All Zeros", (values) => String(values.length > 0 && values.every((value) => value === 0))],
  allValues: ["All values", (values) => values.join(", ")],
  uniqueValues: ["All unique values", (values) => [...new Set(values)].join(", ")],
  distinctCount: ["Distinct Count", (values) => new Set(values).size],
  range: ["Range", (values) => max(values) - min(values)],
  diff: ["Difference", (values) => values.at(-1) - values[0]],
  // Grafana counts neither a fall nor the step after it.
  delta: ["Delta", (values) => sum(differences(values).filter((step, at, steps) => step > 0 && !(steps[at - 1] < 0)))],
};

const ALIASES = new Map(Object.entries({ avg: "mean", current: "lastNotNull", total: "sum" }));
const DEFINED_WITHOUT_VALUES = ["count", "countAll", "distinctCount", "allIsNull", "allIsZero"];

const calculationOf = (name) => (/^p[1-9]\d?$/.test(name) ? percentile(Number(name.slice(1))) : supported(CALCULATIONS, ALIASES.get(name) ?? name, "calculation"));

export const titleOf = (calculation) => calculationOf(calculation)[0];

export function reduce(values, calculation) {
  const [, calculate] = calculationOf(calculation);
  const present = values.filter(isPresent);
  return present.length || DEFINED_WITHOUT_VALUES.includes(calculation) ? calculate(present, values) : values.find(Number.isNaN) ?? null;
}

/** The result of `work`, or undefined if it needs an unsupported feature, which `ignore` then gets. For details that a panel can do without. */
export function optional(work, ignore) {
  try {
    return work();
  } catch (error) {
    if (!(error instanceof Unsupported)) throw error;
    ignore(error.message);
  }
}

const collator = new Intl.Collator(undefined, { numeric: true });

/** Orders numbers or texts; absent values come first. */
export const compare = (a, b) => isPresent(a) - isPresent(b) || (typeof a === "number" && typeof b === "number" ? a - b || 0 : collator.compare(a, b));
