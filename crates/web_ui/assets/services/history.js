// @ts-check
// Loads a signal of all services with one query.

import { api } from "../base.js";
import { numberOf, selectorOf } from "../series.js";
import { unitLabels } from "./discovery.js";
import { currentWindow, spacingOf } from "./interval.js";
import { familyOf } from "./names.js";
import { eventRate, grouping, headlineLatency, meanOf } from "./queries.js";
import { keyOf, matcherText, oneOf } from "./selectors.js";

/**
 * @typedef {import("./discovery.js").Service} Service
 * @typedef {import("./queries.js").Scope} Scope
 * @typedef {{metric: string, expression: (scope: Scope) => string, isUnfiltered?: boolean}} Signal
 * @typedef {{service: Service, signal: Signal, window: string}} Member
 * @typedef {{end: number, windowOf: (service: Service) => string, warn: (text: string) => void}} Options
 */

const HOUR_MS = 3600e3;
export const STEP_MS = 120e3;
const TIMESTAMP_STEP_MS = 60e3;
/** A counter that falls so often in 15 minutes or twelve samples has several writers. A restart makes it fall once. */
const SHARED_RESETS = 4;
/** If scrapes reach two processes at random, every fourth sample falls. */
const MAX_SAMPLES_PER_FALL = 7;
/** A small counter can be near its old value right after a restart. */
const MIN_SHARED_VALUE = 100;
/** The times with which the latency is compared, the preferred first. */
const USUAL_OFFSETS = ["1w", "1d", "2h"];

/**
 * @param {Service} service
 * @param {(selector: string, scope: Scope) => string} expression Over all series of the service's counter.
 * @returns {Signal}
 */
const ofAllSeries = ({ counter }, expression) => ({
  metric: counter,
  isUnfiltered: true,
  expression: (scope) => `max${grouping(scope.by)}(${expression(scope.select(counter, "", []), scope)})`,
});

/** @satisfies {Record<string, (service: Service) => Signal | null>} */
export const SIGNALS = {
  requests: ({ requests }) => ({ metric: requests.metric, expression: (scope) => eventRate(requests, scope) }),
  errors: ({ errors }) => errors && { metric: errors.metric, expression: (scope) => eventRate(errors, scope) },
  latency: ({ duration }) => duration && { metric: duration.metric, expression: headlineLatency(duration).expression },
  mean: ({ duration }) => duration && { metric: duration.metric, expression: (scope) => meanOf(duration, scope) },
  usualMean: ({ duration }) =>
    duration && {
      metric: duration.metric,
      expression: (scope) =>
        USUAL_OFFSETS.map((offset) => `${meanOf(duration, { ...scope, window: "1h", offset })} > 0`).join(" or "),
    },
  samples: (service) => ofAllSeries(service, (selector, { window }) => `count_over_time(${selector}[${window}])`),
};

/**
 * Groups services that one expression can cover: theirs differ only in the metric name and in the labels that identify them.
 * @param {Member[]} members
 * @returns {Member[][]}
 */
export function batchesOf(members) {
  const shapeOf = (/** @type {Member} */ { service, signal, window }) =>
    JSON.stringify([
      signal.expression({ window, select: (_, suffix, matchers) => `${suffix}{${matchers}}` }),
      signal.isUnfiltered ? [] : service.filter,
      service.product.split,
    ]);
  /** One selector for the metrics and jobs of both must select no series that neither of them wants. */
  const conflicts = (/** @type {Member} */ a, /** @type {Member} */ b) =>
    a.signal.metric !== b.signal.metric &&
    (a.service.families.has(familyOf(b.signal.metric)) || b.service.families.has(familyOf(a.signal.metric)));

  return [...Map.groupBy(members, shapeOf).values()].flatMap((alike) => {
    /** @type {Member[][][]} */
    const batches = [];
    for (const same of Map.groupBy(alike, ({ service, signal }) => `${signal.metric} ${service.job}`).values()) {
      const batch = batches.find((others) => !others.some(([other]) => conflicts(same[0], other)));
      if (batch) batch.push(same);
      else batches.push([same]);
    }
    return batches.map((batch) => batch.flat());
  });
}

/** @param {Member[]} batch */
const groupingOf = (batch) => [...new Set([...unitLabels(), ...(batch[0].service.product.split ?? [])])];

/** @param {Member[]} batch */
function expressionOf(batch) {
  const [{ service, signal, window }] = batch;
  const metrics = [...new Set(batch.map((member) => member.signal.metric))];
  const jobs = batch.map((member) => member.service.job);
  const scoping = [oneOf("job", jobs), ...(signal.isUnfiltered ? [] : service.filter.map(matcherText))];
  return signal.expression({
    window,
    by: groupingOf(batch),
    select(metric, suffix, matchers) {
      if (metrics.length === 1) return selectorOf(metric + suffix, ...scoping, ...matchers);
      const names = metrics.map((name) => name + suffix);
      return `{${[oneOf("__name__", names), ...scoping, ...matchers].join(", ")}}`;
    },
  });
}

/**
 * The values of a signal for each service, oldest first; NaN where there is none.
 * @param {Service[]} services
 * @param {(service: Service) => Signal | null} signalOf
 * @param {Options & {step?: number, span?: number}} options
 * @returns {Promise<Map<Service, number[]>>}
 */
export async function loadHistory(services, signalOf, { end, windowOf, step = STEP_MS, span = HOUR_MS, warn }) {
  const members = services.flatMap((service) => {
    const signal = signalOf(service);
    return signal ? [{ service, signal, window: windowOf(service) }] : [];
  });
  const batches = batchesOf(members);
  if (!batches.length) return new Map();

  const query = batches
    .map((batch, position) => `label_replace(${expressionOf(batch)}, "batch", "${position}", "", "")`)
    .join(" or ");
  const start = end - span;
  const params = { query, start: start / 1000, end: end / 1000, step: step / 1000 };
  const { data, warnings = [] } = await api("query_range", params, { post: true });
  for (const text of warnings) warn(text);

  /** @type {{metric: Record<string, string>, values?: [number, string][]}[]} */
  const result = data.result;
  const byBatch = Map.groupBy(result, ({ metric }) => Number(metric.batch));
  return new Map(
    batches.flatMap((batch, position) => {
      const by = groupingOf(batch);
      const series = new Map((byBatch.get(position) ?? []).map(({ metric, values = [] }) => [keyOf(metric, by), values]));
      return batch.flatMap(({ service }) => {
        const values = series.get(keyOf({ ...service.labels, job: service.job }, by));
        const points = Array(span / step + 1).fill(NaN);
        for (const [time, text] of values ?? []) points[Math.round((time * 1000 - start) / step)] = numberOf(text);
        return values ? [/** @type {const} */ ([service, points])] : [];
      });
    }),
  );
}

/**
 * The current value of a signal for each service that has one.
 * @param {Service[]} services
 * @param {(service: Service) => Signal | null} signalOf
 * @param {Options} options
 */
export async function loadCurrent(services, signalOf, options) {
  const history = await loadHistory(services, signalOf, { ...options, span: 0 });
  return new Map([...history].map(([service, [value]]) => [service, value]));
}

/**
 * The current rate of each of a service's `doubts`.
 * @param {Service[]} services
 * @param {Options} options
 * @returns {Promise<Map<import("./recognition.js").Doubt, number>>}
 */
export async function loadDoubts(services, { windowOf, ...options }) {
  const parts = services.flatMap((service) =>
    service.doubts.map((doubt) => ({ doubt, service: { ...service, requests: doubt.counter }, window: windowOf(service) })),
  );
  const windows = new Map(parts.map(({ service, window }) => [service, window]));
  const rates = await loadCurrent([...windows.keys()], SIGNALS.requests, {
    ...options,
    windowOf: (service) => String(windows.get(service)),
  });
  return new Map(parts.map(({ doubt, service }) => [doubt, rates.get(service) ?? NaN]));
}

/**
 * The time between the samples of each service in ms, if it has two. It is a minute for any time below two minutes.
 * @param {Service[]} services
 * @param {Omit<Options, "windowOf">} options
 * @returns {Promise<Map<Service, number>>}
 */
export async function loadIntervals(services, options) {
  // Instances are scraped at different moments, so only a single series shows the interval.
  const timestamps = (/** @type {Service} */ service) =>
    ofAllSeries(
      service,
      (selector, { by, window }) =>
        `timestamp(${selector}) and topk${grouping(by)}(1, count_over_time(${selector}[${window}] @ end()))`,
    );
  const history = await loadHistory(services, timestamps, { ...options, windowOf: () => "1h", step: TIMESTAMP_STEP_MS });
  return new Map(
    [...history].flatMap(([service, points]) => {
      const spacing = spacingOf(points);
      return spacing ? [[service, spacing < 2 * TIMESTAMP_STEP_MS ? TIMESTAMP_STEP_MS : spacing]] : [];
    }),
  );
}

/**
 * The services with a series that several senders write.
 * @param {Service[]} services
 * @param {Omit<Options, "windowOf"> & {intervalOf: (service: Service) => number}} options
 */
export async function findShared(services, { intervalOf, ...options }) {
  /** @type {(service: Service, factor?: number) => string} */
  const windowOf = (service, factor = 1) => currentWindow(3 * factor * Math.max(75e3, intervalOf(service)));
  const signalOf = (/** @type {Service} */ service) =>
    ofAllSeries(service, (selector, { window }) => {
      const [recent, longer] = [`${selector}[${window}]`, `${selector}[${windowOf(service, 4)}]`];
      const keepsFalling = `resets(${longer}) >= ${SHARED_RESETS} > count_over_time(${longer}) / ${MAX_SAMPLES_PER_FALL}`;
      const staysHigh = `min_over_time(${recent}) > ${MIN_SHARED_VALUE} > max_over_time(${recent}) / 2`;
      return `resets(${recent}) >= ${SHARED_RESETS} or resets(${recent}) > 0 and (${keepsFalling} or ${staysHigh})`;
    });
  return new Set((await loadCurrent(services, signalOf, { ...options, windowOf })).keys());
}
