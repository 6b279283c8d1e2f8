// @ts-check
// Recognises the services of a job from the names and labels of its metrics.

import { escapeRegex } from "../dashboard/interpolate.js";
import { knownConventions, plainConventions, plainDurations, SATURATION } from "./conventions.js";
import { configuredErrors, recognisedErrors } from "./errors.js";
import { anchored, PLAIN_DURATION, PLAIN_REQUESTS, stemOf } from "./names.js";
import { valuesOf } from "./status.js";

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {Map<string, Labels[]>} Metrics The label sets of a job's metrics by name, reduced to `relevantLabels`.
 * @typedef {{name: string, op: string, value: string}} Matcher
 * @typedef {{metric: string, matchers: Matcher[], alternatives?: Matcher[][], isNative: boolean}} Counter
 *   `alternatives` select further series of the metric. `isNative`: the count of a native histogram.
 * @typedef {"classic" | "native" | "summary" | "mean"} Kind
 * @typedef {{metric: string, kind: Kind, quantiles: number[], buckets: string[]}} Distribution
 *   `buckets` are the finite bounds of a classic histogram, ascending.
 * @typedef {{metric: string, title: string, unit: string, isCounter: boolean}} Saturation
 * @typedef {Partial<Record<"requests" | "duration" | "saturation" | "errors" | "unit", string | null>>} Mapping
 *   An entry of `isobar.services`.
 * @typedef {import("./conventions.js").Convention} Convention
 * @typedef {{counter: Counter, description: string}} Doubt Events that may be errors, but are not counted as such.
 * @typedef {object} Signals
 * @property {string} counter The name of the metric that counts requests.
 * @property {string} unit Of durations: `s` or `ms`.
 * @property {Counter} requests
 * @property {Counter | null} errors
 * @property {string} errorsNote Why errors are unknown, or why they may be miscounted.
 * @property {Doubt[]} doubts
 * @property {Counter | null} exceptions
 * @property {Distribution | null} duration
 * @property {Distribution | null} routeDuration
 * @property {Saturation | null} saturation
 * @typedef {{convention: Convention, signals: Omit<Signals, "errors" | "errorsNote" | "doubts">}} Candidate
 */

/**
 * How the distribution `name` is exposed.
 * @param {string} name
 * @param {(name: string) => boolean} exists
 * @returns {Kind}
 */
export function kindOf(name, exists) {
  if (exists(`${name}_bucket`)) return "classic";
  if (!exists(`${name}_count`)) return "native";
  return exists(name) ? "summary" : "mean";
}

/**
 * @param {Metrics} metrics
 * @param {Convention} convention
 * @returns {Candidate["signals"] | null}
 */
function matchConvention(metrics, convention) {
  const names = [...metrics.keys()].sort();
  const find = (/** @type {string[]} */ patterns = []) =>
    patterns.map((pattern) => names.find((name) => anchored(pattern).test(name))).find(Boolean);

  /** @type {(patterns?: string[]) => Distribution | null} */
  const distribution = (patterns = []) => {
    const metric = find(patterns.map((pattern) => `(${pattern})(_count)?`))?.replace(/_count$/, "");
    if (!metric) return null;
    const quantiles = valuesOf(metrics.get(metric) ?? [], "quantile").map(Number);
    return { metric, kind: kindOf(metric, (name) => metrics.has(name)), quantiles, buckets: [] };
  };

  const duration = distribution(convention.duration);
  const counter = find(convention.requests) ?? (duration && duration.metric + (duration.kind === "native" ? "" : "_count"));
  if (!counter) return null;

  const exceptions = find(convention.exceptions);
  const gauges = (convention.saturation ?? []).map((pattern) => ({ pattern, title: "", unit: "short", isCounter: false }));
  const [saturation = null] = [...gauges, ...SATURATION].flatMap(({ pattern, title, unit, isCounter }) => {
    const metric = find([pattern]);
    return metric ? [{ metric, title: title || metric, unit, isCounter }] : [];
  });
  return {
    counter,
    unit: convention.unit ?? "s",
    requests: { metric: counter, matchers: [], isNative: counter === duration?.metric },
    exceptions: exceptions ? { metric: exceptions, matchers: [], isNative: false } : null,
    duration,
    routeDuration: distribution(convention.routeDuration) ?? duration,
    saturation,
  };
}

/**
 * For the only service of a job: a distribution with a shorter stem than its counter, such as `request_latency_seconds`.
 * @param {Metrics} metrics
 * @param {string} counter
 */
function generalDuration(metrics, counter) {
  const stem = stemOf(PLAIN_REQUESTS, counter);
  const name = plainDurations(metrics).findLast((one) => stem.startsWith(stemOf(PLAIN_DURATION, one)));
  const duration = name && matchConvention(metrics, { duration: [escapeRegex(name)] })?.duration;
  return duration ? { duration, routeDuration: duration, unit: "s" } : {};
}

/**
 * The services that the metrics of a job could describe, the preferred first.
 * @param {Metrics} metrics
 * @param {Mapping[]} mappings
 * @returns {Candidate[]}
 */
export function candidatesOf(metrics, mappings) {
  const matchAll = (/** @type {Convention[]} */ conventions) =>
    conventions.flatMap((convention) => {
      const signals = matchConvention(metrics, convention);
      return signals ? [{ convention, signals }] : [];
    });
  const known = matchAll(knownConventions(metrics, mappings));
  const all = [...known, ...matchAll(plainConventions(metrics, known.length > 0))];
  return all.filter(({ convention, signals: { counter, duration } }, position) =>
    all
      .slice(0, position)
      .every(
        ({ signals }) =>
          signals.counter !== counter && !(convention.isOwnName && duration && signals.duration?.metric === duration.metric),
      ),
  );
}

/**
 * The services of one job. Libraries in one process count the same requests, so a candidate is left out if all its
 * instances have a preferred one.
 * @param {Metrics} metrics
 * @param {Mapping[]} mappings
 * @param {(counter: string) => string[]} [instancesOf] By default, every instance has every metric.
 * @returns {Signals[]}
 */
export function recognise(metrics, mappings, instancesOf = () => []) {
  const found = candidatesOf(metrics, mappings).filter(({ convention: { protocol }, signals }, position, all) => {
    const preferred = all
      .slice(0, position)
      .filter(({ convention }) => !convention.isOwnName && (!protocol || convention.protocol === protocol));
    const covered = new Set(preferred.flatMap((other) => instancesOf(other.signals.counter)));
    return !preferred.length || instancesOf(signals.counter).some((instance) => !covered.has(instance));
  });
  return found.map(({ convention, signals }) => ({
    ...signals,
    ...(found.length === 1 && !signals.duration ? generalDuration(metrics, signals.counter) : {}),
    ...(convention.errors
      ? { ...configuredErrors(convention.errors, signals.requests, metrics), doubts: [] }
      : recognisedErrors(signals.requests, metrics, found.length === 1)),
  }));
}
