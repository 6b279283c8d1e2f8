// @ts-check
// Evaluates the checks of the catalogue, with one query for each product.

import { formatValue } from "../dashboard/units.js";
import { labelName } from "../series.js";
import { unitLabels } from "./discovery.js";
import { grouping, queryAt } from "./queries.js";
import { keyOf, matcherText, oneOf, pick } from "./selectors.js";

/**
 * @typedef {import("./catalogue.js").Check} Check
 * @typedef {import("./discovery.js").Subject} Subject
 * @typedef {{check: Check, value: number, where: string, level: "bad" | "warn" | "neutral"}} Reading
 *   The worst value of a check, or NaN. `where` names the disk, queue or other part that has it.
 */

/** The labels that name the part of a subject which a value is about. */
export const PART_LABELS = ["mountpoint", "queue", "topic", "datname", "err", "server", "instance"];

/**
 * @param {string} query With the placeholders of the catalogue.
 * @param {string[]} matchers
 * @param {string} window
 * @param {string[]} [unit] The labels that identify a service.
 */
export function fillQuery(query, matchers, window, unit = unitLabels()) {
  /** @type {Record<string, string>} */
  const values = { SCOPE: matchers.join(", "), WINDOW: window, UNIT: unit.map(labelName).join(", ") };
  return query.replace(/SCOPE|WINDOW|UNIT/g, (name) => values[name]);
}

/**
 * @param {Check} check
 * @param {number} value
 * @returns {Reading["level"]}
 */
export function levelOf({ warn, bad, isMinimum }, value) {
  const reaches = (/** @type {number | undefined} */ limit) =>
    limit !== undefined && (isMinimum ? value <= limit : value >= limit);
  return reaches(bad) ? "bad" : reaches(warn) ? "warn" : "neutral";
}

/** @param {Reading} reading */
export const readingValue = ({ check: { unit }, value }) =>
  unit === "days" ? `${Math.floor(value).toLocaleString()} days` : formatValue(value, unit);

/** @param {Reading} reading */
export function describeReading(reading) {
  const { check, where } = reading;
  return [check.title, check.unit && ` ${readingValue(reading)}`, where && ` (${where})`].join("");
}

/**
 * @param {Subject[]} subjects Those of one product.
 * @param {{end: number, window: string, filter: import("./selectors.js").Matcher[], warn: (text: string) => void}} options
 * @returns {Promise<[Subject, Reading[]][]>}
 */
async function loadProductReadings(subjects, { end, window, filter, warn }) {
  const { checks = [], split = [] } = subjects[0].product;
  const [by, jobs] = [[...unitLabels(), ...split], subjects.map(({ job }) => job)];
  const worstOf = (/** @type {Check} */ { query, exception = "", isMinimum }, /** @type {number} */ position) => {
    const worst = `${isMinimum ? "bottomk" : "topk"}${grouping(by)}(1, ${fillQuery(query + exception, [oneOf("job", jobs), ...filter.map(matcherText)], window)})`;
    return `label_replace(${worst}, "__check__", "${position}", "", "")`;
  };
  const samples = await queryAt(checks.map(worstOf).join(" or "), end, warn);
  const byKey = new Map(samples.map((sample) => [keyOf(sample.metric, [...by, "__check__"]), sample]));
  const parts = PART_LABELS.filter((name) => !split.includes(name));

  return subjects.map((subject) => [
    subject,
    checks.map((check, position) => {
      const key = keyOf({ ...subject.labels, job: subject.job, __check__: String(position) }, [...by, "__check__"]);
      const { metric = {}, value = NaN } = byKey.get(key) ?? {};
      return { check, value, where: Object.values(pick(metric, parts))[0] ?? "", level: levelOf(check, value) };
    }),
  ]);
}

/**
 * @param {Subject[]} subjects
 * @param {Parameters<typeof loadProductReadings>[1]} options
 * @param {import("./overview.js").Attempt} attempt A failure must not hide the readings of other products.
 * @returns {Promise<Map<Subject, Reading[]>>}
 */
export async function loadReadings(subjects, options, attempt) {
  const checked = subjects.filter(({ product }) => product.checks);
  const byProduct = [...Map.groupBy(checked, ({ product }) => product.id).values()];
  return new Map((await Promise.all(byProduct.map((same) => attempt(loadProductReadings(same, options), [])))).flat());
}
