// @ts-check
// Loads the last hour of the signals of all services, with one query per signal.

import { api } from "../base.js";
import { numberOf, selectorOf } from "../series.js";
import { spacingOf } from "./interval.js";
import { familyOf } from "./names.js";
import { eventRate, headlineLatency, oneOf } from "./queries.js";

/**
 * @typedef {import("../signals.js").Service} Service
 * @typedef {import("./queries.js").Scope} Scope
 * @typedef {{metric: string, expression: (scope: Scope) => string}} Signal
 * @typedef {{service: Service, signal: Signal, window: string}} Member
 * @typedef {Map<Service, number[]>} History A value per step, oldest first; NaN where there is none.
 */

const HOUR_MS = 3600e3;
const STEP_MS = 120e3;
const TIMESTAMP_STEP_MS = 60e3;

/** @type {Record<"requests" | "errors" | "latency", (service: Service) => Signal | null>} */
export const SIGNALS = {
  requests: ({ requests }) => ({ metric: requests.metric, expression: (scope) => eventRate(requests, scope) }),
  errors: ({ errors }) => errors && { metric: errors.metric, expression: (scope) => eventRate(errors, scope) },
  latency: ({ duration }) => duration && { metric: duration.metric, expression: headlineLatency(duration).expression },
};

/**
 * Whether one selector for the metrics and jobs of both would select a series that neither of them wants.
 * @param {Member} a
 * @param {Member} b
 */
function conflicts(a, b) {
  if (a.service.job === b.service.job) return true;
  if (a.signal.metric === b.signal.metric) return false;
  return a.service.families.has(familyOf(b.signal.metric)) || b.service.families.has(familyOf(a.signal.metric));
}

/**
 * Groups services that one expression can cover: theirs differ only in the job and the metric name.
 * @param {Member[]} members
 * @returns {Member[][]}
 */
export function batchesOf(members) {
  /** @type {Scope["select"]} */
  const select = (_, suffix, matchers) => `${suffix}{${matchers}}`;
  return [...Map.groupBy(members, ({ signal, window }) => signal.expression({ window, select })).values()].flatMap(
    (alike) => {
      /** @type {Member[][]} */
      const batches = [];
      for (const member of alike) {
        const batch = batches.find((others) => !others.some((other) => conflicts(member, other)));
        if (batch) batch.push(member);
        else batches.push([member]);
      }
      return batches;
    },
  );
}

/** @param {Member[]} batch */
function expressionOf(batch) {
  const metrics = [...new Set(batch.map(({ signal }) => signal.metric))];
  const jobs = batch.map(({ service }) => service.job);
  return batch[0].signal.expression({
    window: batch[0].window,
    by: ["job"],
    select(metric, suffix, matchers) {
      const names = metrics.map((name) => name + suffix);
      if (names.length === 1) return selectorOf(metric + suffix, oneOf("job", jobs), ...matchers);
      return `{${[oneOf("__name__", names), oneOf("job", jobs), ...matchers].join(", ")}}`;
    },
  });
}

/**
 * @param {Service[]} services
 * @param {(service: Service) => Signal | null} signalOf
 * @param {{end: number, windowOf: (service: Service) => string, step?: number, warn: (text: string) => void}} options
 * @returns {Promise<History>}
 */
export async function loadHistory(services, signalOf, { end, windowOf, step = STEP_MS, warn }) {
  const members = services.flatMap((service) => {
    const signal = signalOf(service);
    return signal ? [{ service, signal, window: windowOf(service) }] : [];
  });
  const batches = batchesOf(members);
  if (!batches.length) return new Map();

  const query = batches
    .map((batch, position) => `label_replace(${expressionOf(batch)}, "batch", "${position}", "", "")`)
    .join(" or ");
  const start = end - HOUR_MS;
  const params = { query, start: start / 1000, end: end / 1000, step: step / 1000 };
  const { data, warnings = [] } = await api("query_range", params, { post: true });
  for (const text of warnings) warn(text);

  /** @type {History} */
  const history = new Map();
  for (const { metric, values = [] } of data.result) {
    const member = batches[metric.batch].find(({ service }) => service.job === (metric.job ?? ""));
    const points = Array(HOUR_MS / step + 1).fill(NaN);
    for (const [time, text] of values) points[Math.round((time * 1000 - start) / step)] = numberOf(text);
    if (member) history.set(member.service, points);
  }
  return history;
}

/**
 * The current rate of each of a service's `doubts`.
 * @param {Service[]} services
 * @param {Parameters<typeof loadHistory>[2]} options
 * @returns {Promise<Map<import("./recognition.js").Doubt, number>>}
 */
export async function loadDoubts(services, { windowOf, ...options }) {
  const parts = services.flatMap((service) =>
    service.doubts.map((doubt) => ({ doubt, service: { ...service, requests: doubt.counter }, window: windowOf(service) })),
  );
  const windows = new Map(parts.map(({ service, window }) => [service, window]));
  const history = await loadHistory([...windows.keys()], SIGNALS.requests, {
    ...options,
    windowOf: (service) => String(windows.get(service)),
    step: HOUR_MS,
  });
  return new Map(parts.map(({ doubt, service }) => [doubt, history.get(service)?.at(-1) ?? NaN]));
}

/**
 * The time between the samples of each service in ms, if it has two. It is a minute for any time below two minutes.
 * @param {Service[]} services
 * @param {{end: number, warn: (text: string) => void}} options
 * @returns {Promise<Map<Service, number>>}
 */
export async function loadIntervals(services, options) {
  /** @type {(service: Service) => Signal} */
  const timestamps = ({ counter }) => ({
    metric: counter,
    expression({ select, window }) {
      const selector = select(counter, "", []);
      // Instances are scraped at different moments, so only a single series shows the interval.
      return `max by (job) (timestamp(${selector}) and topk by (job) (1, count_over_time(${selector}[${window}] @ end())))`;
    },
  });
  const history = await loadHistory(services, timestamps, { ...options, windowOf: () => "1h", step: TIMESTAMP_STEP_MS });
  return new Map(
    [...history].flatMap(([service, points]) => {
      const spacing = spacingOf(points);
      return spacing ? [[service, spacing < 2 * TIMESTAMP_STEP_MS ? TIMESTAMP_STEP_MS : spacing]] : [];
    }),
  );
}
