// @ts-check
// Recognises the services and other products among the metrics of a job, or of one part of it.

import { escapeRegex } from "../dashboard/interpolate.js";
import { LONG_LIVED, SATURATION } from "./catalogue.js";
import { knownConventions, plainConventions, plainDurations } from "./conventions.js";
import { cataloguedErrors, configuredErrors, recognisedErrors } from "./errors.js";
import { anchored, PLAIN_DURATION, PLAIN_REQUESTS, stemOf } from "./names.js";
import { countOf } from "./queries.js";
import { acceptsAll, keyOf, parseFilter, pick } from "./selectors.js";
import { classifyRequests, STATUS_LABELS, valuesOf } from "./status.js";

/**
 * @typedef {import("./selectors.js").Labels} Labels
 * @typedef {import("./selectors.js").Matcher} Matcher
 * @typedef {import("./conventions.js").Convention} Convention
 * @typedef {import("./conventions.js").Mapping} Mapping
 * @typedef {Map<string, Labels[]>} Metrics The label sets of metrics by name, reduced to `relevantLabels`.
 * @typedef {{metric: string, matchers: Matcher[], alternatives?: Matcher[][], isNative: boolean}} Counter
 *   `alternatives` select further series of the metric. `isNative`: the count of a native histogram.
 * @typedef {"classic" | "native" | "summary" | "mean"} Kind
 * @typedef {object} Distribution
 * @property {string} metric
 * @property {Kind} kind
 * @property {number[]} quantiles
 * @property {string[]} buckets The finite bounds of a classic histogram, ascending.
 * @property {Matcher[]} [matchers] They leave out long-lived requests.
 * @property {string} [count] The counter of requests, if `metric` is a product's `meanDuration`.
 * @typedef {{metric: string, title: string, unit: string, isCounter: boolean}} Saturation
 * @typedef {{counter: Counter, description: string, share?: number}} Doubt Events that may be errors, but are not counted
 *   as such. With `share`, they matter only from that share of the requests.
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
 * @typedef {{product: Convention, labels: Labels, signals?: Signals}} Found
 *   `labels` are those of the product's `split`. A product without requests has no `signals`.
 */

/**
 * @param {Metrics} metrics
 * @param {(labels: Labels) => boolean} isKept
 * @returns {Metrics}
 */
const filterMetrics = (metrics, isKept) =>
  Map.groupBy([...metrics.values()].flat().filter(isKept), ({ __name__: name }) => name);

/**
 * @param {Metrics} metrics
 * @param {Convention} convention
 */
function selectedBy(metrics, { filter }) {
  const matchers = parseFilter(filter);
  return matchers.length ? filterMetrics(metrics, (labels) => acceptsAll(matchers, labels)) : metrics;
}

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
 * The matchers that leave out long-lived requests, also those of which there are none yet.
 * @param {Labels[]} series
 * @returns {Matcher[]}
 */
function withoutLongLived(series) {
  const { status, ...others } = LONG_LIVED;
  const statuses = STATUS_LABELS.filter((name) => valuesOf(series, name).some((code) => /^\d{3}$/.test(code)));
  return [
    ...statuses.map((name) => ({ name, op: "!=", value: status })),
    ...Object.entries(others).flatMap(([name, value]) => (valuesOf(series, name).length ? { name, op: "!~", value } : [])),
  ];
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
    const matchers = withoutLongLived(metrics.get(`${metric}_count`) ?? metrics.get(metric) ?? []);
    return { metric, kind: kindOf(metric, (name) => metrics.has(name)), quantiles, buckets: [], matchers };
  };

  const observed = distribution(convention.duration);
  const counters = [find(convention.requests), observed && countOf(observed).metric].filter(
    (name) => typeof name === "string",
  );
  // Some libraries put the status only on the histogram.
  const hasStatus = (/** @type {string} */ name) => classifyRequests(name, metrics.get(name) ?? []);
  const counter = (!convention.mapping && !convention.errors && counters.find(hasStatus)) || counters[0];
  if (!counter) return null;

  const mean = find([convention.meanDuration ?? []].flat());
  const timed = observed && (metrics.get(countOf(observed).metric) ?? []);
  const hasLatency = timed?.some((labels) => acceptsAll(observed?.matchers ?? [], labels));
  /** @type {Distribution | null} */
  const duration = mean
    ? { metric: mean, kind: "mean", quantiles: [], buckets: [], count: counter }
    : hasLatency
      ? observed
      : null;
  const exceptions = find(convention.exceptions);
  const gauges = (convention.saturation ?? []).map((pattern) => ({ pattern, title: "", unit: "short", isCounter: false }));
  const [saturation = null] = [...gauges, ...SATURATION].flatMap(({ pattern, title, unit, isCounter }) => {
    const metric = find([pattern]);
    return metric ? [{ metric, title: title || metric, unit, isCounter }] : [];
  });
  return {
    counter,
    unit: convention.unit ?? "s",
    requests: { metric: counter, matchers: [], isNative: counter === observed?.metric },
    exceptions: exceptions ? { metric: exceptions, matchers: [], isNative: false } : null,
    duration,
    routeDuration: distribution(convention.routeDuration) ?? duration,
    saturation,
  };
}

/**
 * For the only service of a job: a distribution with a shorter stem than its counter, such as `request_latency_seconds`.
 * @param {Metrics} metrics
 * @param {Candidate} candidate
 */
function generalDuration(metrics, { convention, signals: { counter } }) {
  const stem = stemOf(PLAIN_REQUESTS, counter);
  const name = plainDurations(metrics).findLast((one) => stem.startsWith(stemOf(PLAIN_DURATION, one)));
  const duration = name && matchConvention(metrics, { ...convention, duration: [escapeRegex(name)] })?.duration;
  return duration ? { duration, routeDuration: duration, unit: "s" } : {};
}

/**
 * Whether an earlier candidate describes the same requests as a later one.
 * @param {Candidate} earlier
 * @param {Candidate} later
 */
function hides(earlier, { convention, signals: { counter, duration } }) {
  if (convention.isOwnName && duration && earlier.signals.duration?.metric === duration.metric) return true;
  const isReplaced = Boolean(earlier.convention.mapping) !== Boolean(convention.mapping) || convention.isOwnName;
  return earlier.signals.counter === counter && (isReplaced || earlier.convention.filter === convention.filter);
}

/**
 * The candidate, but if its requests have no status, with the counter of another one that has it for the same requests.
 * @param {Candidate} candidate
 * @param {Candidate[]} all
 * @param {Metrics} metrics
 * @returns {Candidate}
 */
function withStatus(candidate, all, metrics) {
  const hasStatus = (/** @type {Candidate} */ { signals: { counter } }) =>
    classifyRequests(counter, metrics.get(counter) ?? []);
  const { convention, signals } = candidate;
  if (convention.kind !== "service" || convention.mapping || convention.isOwnName || hasStatus(candidate)) return candidate;
  const countsTheSame = (/** @type {Candidate} */ other) =>
    other.convention.isOwnName
      ? signals.duration && other.signals.duration?.metric === signals.duration.metric
      : other.convention.protocol === convention.protocol;
  const { counter, requests } = all.find((other) => countsTheSame(other) && hasStatus(other))?.signals ?? signals;
  return { convention, signals: { ...signals, counter, requests } };
}

/** @param {Candidate} candidate */
const isOwnWork = ({ convention }) => !convention.isSidecar;

/**
 * The services that the metrics could describe, the preferred first.
 * @param {Metrics} metrics
 * @param {Mapping[]} mappings
 * @param {string} job
 * @returns {Candidate[]}
 */
export function candidatesOf(metrics, mappings, job) {
  const matchAll = (/** @type {Convention[]} */ conventions) =>
    conventions.flatMap((convention) => {
      const signals = matchConvention(metrics, convention) && matchConvention(selectedBy(metrics, convention), convention);
      return signals ? [{ convention, signals }] : [];
    });
  const conventions = knownConventions(metrics, mappings, job);
  // The other metrics of a proxy or an exporter are no services of their own, whatever their names.
  const isProduct = conventions.some(
    (convention) =>
      convention.kind !== "service" &&
      !convention.isSidecar &&
      (markedSeries(metrics, convention).length || matchConvention(metrics, convention)),
  );
  const known = matchAll(conventions.filter(({ isOwnName }) => !isProduct || !isOwnName));
  const matched = [...known, ...(isProduct ? [] : matchAll(plainConventions(metrics, known.some(isOwnWork))))];
  const all = matched.map((candidate) => withStatus(candidate, matched, metrics));
  return all.filter((candidate, position) => !all.slice(0, position).some((earlier) => hides(earlier, candidate)));
}

/**
 * @param {Metrics} metrics
 * @param {Convention} convention
 */
const markedSeries = (metrics, { marker }) =>
  marker ? [...metrics].flatMap(([name, series]) => (anchored(marker).test(name) ? series : [])) : [];

/**
 * The distinct values of a product's `split` among `series`.
 * @param {Labels[]} series
 * @param {Convention} convention
 */
const partsOf = (series, { split = [] }) =>
  [...Map.groupBy(series, (labels) => keyOf(labels, split)).values()].map(([labels]) => pick(labels, split));

/**
 * @param {Candidate} candidate
 * @param {Metrics} metrics
 * @param {boolean} isOnlyService
 * @returns {Pick<Signals, "errors" | "errorsNote" | "doubts">}
 */
function errorsOf(
  { convention: { mapping, errors, errorsNote, isOwnName }, signals: { requests } },
  metrics,
  isOnlyService,
) {
  if (mapping?.errors) return { ...configuredErrors(mapping.errors, requests, metrics), doubts: [] };
  if (errors) return cataloguedErrors(errors, requests);
  const found = recognisedErrors(requests, metrics, { isOnlyService, isOwnName });
  return errorsNote && !found.errors ? { ...found, errorsNote } : found;
}

/**
 * The parts of a candidate that are judged separately.
 * @param {Candidate} candidate
 * @param {Metrics} all
 * @param {boolean} isOnlyService
 * @returns {Found[]}
 */
function servicesOf(candidate, all, isOnlyService) {
  const { convention, signals } = candidate;
  const [metrics, split] = [selectedBy(all, convention), convention.split ?? []];
  const byPart = Map.groupBy([...metrics.values()].flat(), (labels) => keyOf(labels, split));
  const { saturation } = matchConvention(all, convention) ?? signals;
  return partsOf(metrics.get(signals.counter) ?? [], convention).flatMap((labels) => {
    const own = Map.groupBy(byPart.get(keyOf(labels, split)) ?? [], ({ __name__: name }) => name);
    const duration = isOnlyService && !signals.duration && convention.kind === "service" && generalDuration(own, candidate);
    const complete = { ...signals, saturation, ...duration, ...errorsOf(candidate, own, isOnlyService) };
    // Exporters have counters such as `node_disk_flush_requests_total` too, but neither their errors nor their durations.
    const isPlausible = !convention.isOwnName || complete.errors || complete.duration;
    return isPlausible ? [{ product: convention, labels, signals: complete }] : [];
  });
}

/**
 * The services and other products among the metrics. Libraries in one process count the same requests, so a candidate is
 * left out if all its instances have a preferred one.
 * @param {Metrics} metrics
 * @param {Mapping[]} mappings
 * @param {string} job
 * @param {(counter: string) => string[]} [instancesOf] By default, every instance has every metric.
 * @returns {Found[]}
 */
export function recognise(metrics, mappings, job, instancesOf = () => []) {
  const candidates = candidatesOf(metrics, mappings, job).filter(
    ({ convention: { protocol, isOwnName }, signals }, position, all) => {
      const preferred = all
        .slice(0, position)
        .filter(isOwnWork)
        .filter(({ convention }) => !convention.isOwnName && (protocol ? convention.protocol === protocol : isOwnName));
      const covered = new Set(preferred.flatMap((other) => instancesOf(other.signals.counter)));
      return !preferred.length || instancesOf(signals.counter).some((instance) => !covered.has(instance));
    },
  );
  const own = candidates.filter(isOwnWork);
  const services = candidates.flatMap((candidate) => servicesOf(candidate, metrics, own.length === 1));

  const others = knownConventions(metrics, [], job).flatMap((product) => {
    const { id, split = [] } = product;
    const counted = new Set(services.filter((found) => found.product.id === id).map(({ labels }) => keyOf(labels, split)));
    const parts = partsOf(markedSeries(metrics, product), product);
    return parts.filter((labels) => !counted.has(keyOf(labels, split))).map((labels) => ({ product, labels }));
  });
  return [...services, ...others];
}
