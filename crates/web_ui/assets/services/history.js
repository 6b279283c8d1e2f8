// @ts-check
// Loads the last hour of the signals of all services, with one query per signal.

import { api } from "../base.js";
import { numberOf, selectorOf } from "../series.js";
import { formatDuration } from "../time.js";
import { eventRate, headlineLatency, oneOf } from "./queries.js";
import { familyOf } from "./recognition.js";

/**
 * @typedef {import("../signals.js").Service} Service
 * @typedef {import("./queries.js").Scope} Scope
 * @typedef {{metric: string, expression: (scope: Scope) => string}} Signal
 * @typedef {{service: Service, signal: Signal}} Member
 * @typedef {Map<Service, number[]>} History A value per step, oldest first; NaN where there is none.
 */

const STEP_MS = 120e3;
const STEPS = 30;

/** @type {Record<"requests" | "errors" | "latency", (service: Service) => Signal | null>} */
export const SIGNALS = {
  requests: ({ requests }) => ({ metric: requests.metric, expression: (scope) => eventRate(requests, scope) }),
  errors: ({ errors }) => errors && { metric: errors.metric, expression: (scope) => eventRate(errors, scope) },
  latency: ({ duration }) => duration && { metric: duration.metric, expression: headlineLatency(duration).expression },
};

/**
 * The range of the rates that count as current.
 * @param {number} scrapeInterval
 * @returns {string}
 */
export const currentWindow = (scrapeInterval) => formatDuration(Math.max(300e3, 4 * scrapeInterval));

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
  /** @type {Scope} */
  const anonymous = { window: "", select: (_, suffix, matchers) => `${suffix}{${matchers}}` };
  return [...Map.groupBy(members, ({ signal }) => signal.expression(anonymous)).values()].flatMap((alike) => {
    /** @type {Member[][]} */
    const batches = [];
    for (const member of alike) {
      const batch = batches.find((others) => !others.some((other) => conflicts(member, other)));
      if (batch) batch.push(member);
      else batches.push([member]);
    }
    return batches;
  });
}

/**
 * @param {Member[]} batch
 * @param {string} window
 */
function expressionOf(batch, window) {
  const metrics = [...new Set(batch.map(({ signal }) => signal.metric))];
  const jobs = batch.map(({ service }) => service.job);
  return batch[0].signal.expression({
    window,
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
 * @param {{end: number, window: string, warn: (text: string) => void}} options
 * @returns {Promise<History>}
 */
export async function loadHistory(services, signalOf, { end, window, warn }) {
  const members = services.flatMap((service) => {
    const signal = signalOf(service);
    return signal ? [{ service, signal }] : [];
  });
  const batches = batchesOf(members);
  if (!batches.length) return new Map();

  const query = batches
    .map((batch, position) => `label_replace(${expressionOf(batch, window)}, "batch", "${position}", "", "")`)
    .join(" or ");
  const start = end - STEPS * STEP_MS;
  const params = { query, start: start / 1000, end: end / 1000, step: STEP_MS / 1000 };
  const { data, warnings = [] } = await api("query_range", params, { post: true });
  for (const text of warnings) warn(text);

  /** @type {History} */
  const history = new Map();
  for (const { metric, values = [] } of data.result) {
    const member = batches[metric.batch].find(({ service }) => service.job === (metric.job ?? ""));
    const points = Array(STEPS + 1).fill(NaN);
    for (const [time, text] of values) points[Math.round((time * 1000 - start) / STEP_MS)] = numberOf(text);
    if (member) history.set(member.service, points);
  }
  return history;
}
