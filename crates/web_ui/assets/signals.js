// @ts-check
// Finds the services among the stored series, and provides the queries of their golden signals.

import { stepFor } from "./dashboard/range.js";
import { labelName, quoted } from "./series.js";
import { relevantLabels, relevantMetrics } from "./services/conventions.js";
import { familyOf, INCIDENTAL_METRICS } from "./services/names.js";
import {
  countOf,
  errorRatio,
  eventRate,
  jobScope,
  oneOf,
  quantileOf,
  queryAt,
  rateWithin,
  totalRate,
} from "./services/queries.js";
import { candidatesOf, recognise } from "./services/recognition.js";

/**
 * @typedef {import("./services/recognition.js").Signals} Signals
 * @typedef {import("./services/recognition.js").Mapping} Mapping
 * @typedef {object} Expressions PromQL for one service, each of one series. It is null where the job lacks the metric.
 * @property {string} requests Per second; never fewer than `errors`.
 * @property {string | null} errors Per second; it has no series until the first error.
 * @property {string | null} errorRatio
 * @property {(quantile: number) => string | null} latency In the service's `unit`.
 * @property {(le: string | number) => string | null} fastRequests Per second, that took at most `le`.
 * @property {string | null} timedRequests Per second, that the distribution counts.
 * @typedef {object} OfJob
 * @property {string} job
 * @property {Set<string>} families The job's metrics that could belong to a service, without suffixes such as `_count`.
 * @property {boolean} isOnlyService Of its job.
 * @property {string[]} buckets The finite `le` values of the service's histogram, ascending.
 * @property {(window: string) => Expressions} expressions
 * @typedef {Signals & OfJob} Service
 */

/**
 * @param {string} job
 * @param {Signals} signals
 * @param {string} window
 * @returns {Expressions}
 */
function expressionsOf(job, { requests, errors, duration }, window) {
  const scope = jobScope(job, window);
  return {
    requests: totalRate(errors, requests, scope),
    errors: errors && eventRate(errors, scope),
    errorRatio: errors && errorRatio(errors, requests, scope),
    latency: (quantile) => duration && quantileOf(duration, Number(quantile), scope),
    fastRequests: (le) => duration && rateWithin(duration, le, scope),
    timedRequests: duration && eventRate(countOf(duration), scope),
  };
}

/**
 * Fills in the bounds of the classic histograms.
 * @param {{job: string, signals: Signals}[]} found
 * @param {number} time
 * @param {(text: string) => void} warn
 */
async function loadBuckets(found, time, warn) {
  const histograms = found.flatMap(({ job, signals }) =>
    [signals.duration, signals.routeDuration].flatMap((histogram) =>
      histogram?.kind === "classic" ? [{ job, name: `${histogram.metric}_bucket`, histogram }] : [],
    ),
  );
  if (!histograms.length) return;

  const names = histograms.map(({ name }) => name);
  const query = `group by (__name__, job, le) (last_over_time({${oneOf("__name__", names)}}[1h]))`;
  const samples = Map.groupBy(await queryAt(query, time, warn), ({ metric }) => `${metric.__name__} ${metric.job ?? ""}`);
  for (const { job, name, histogram } of histograms) {
    histogram.buckets = (samples.get(`${name} ${job}`) ?? [])
      .map(({ metric }) => metric.le)
      .filter((le) => Number.isFinite(Number(le)))
      .sort((a, b) => Number(a) - Number(b));
  }
}

/**
 * Loads the instances that expose each counter, for the jobs with several candidates.
 * @param {{job: string, counters: string[]}[]} jobs
 * @param {number} time
 * @param {(text: string) => void} warn
 * @returns {Promise<(job: string, counter: string) => string[]>}
 */
async function loadInstances(jobs, time, warn) {
  const ambiguous = jobs.filter(({ counters }) => counters.length > 1);
  if (!ambiguous.length) return () => [];

  const [names, jobNames] = [ambiguous.flatMap(({ counters }) => counters), ambiguous.map(({ job }) => job)];
  // The range is short so that the instances that a deployment has replaced soon lose their row.
  const query = `group by (__name__, job, instance) (last_over_time({${oneOf("__name__", names)}, ${oneOf("job", jobNames)}}[15m]))`;
  const samples = Map.groupBy(await queryAt(query, time, warn), ({ metric }) => `${metric.__name__} ${metric.job ?? ""}`);
  return (job, counter) => (samples.get(`${counter} ${job}`) ?? []).map(({ metric }) => metric.instance ?? "");
}

/**
 * The services with samples in the last hour of the range, by job. A job can have several. It takes up to three queries.
 * @param {{range: {end: number}, services?: Mapping[], warn?: (text: string) => void}} view
 *   `services` has the entries of `isobar.services`.
 * @returns {Promise<Service[]>}
 */
export async function findServices({ range, services = [], warn = () => {} }) {
  const { known, plain } = relevantMetrics(services);
  const labels = relevantLabels(services).map(labelName).join(", ");
  const group = (/** @type {string} */ names) => `group by (${labels}) (last_over_time({${names}, le=~"|.Inf"}[1h]))`;
  // `or` ignores metric names unless they are listed.
  const query = [`__name__=~${quoted(known)}`, `__name__=~${quoted(plain)}, __name__!~${quoted(INCIDENTAL_METRICS)}`]
    .map(group)
    .join(` or on (${labels}) `);
  const series = (await queryAt(query, range.end, warn)).map(({ metric }) => metric);

  const jobs = [...Map.groupBy(series, ({ job }) => job ?? "")]
    .sort(([a], [b]) => a.localeCompare(b))
    .map(([job, ofJob]) => {
      const metrics = Map.groupBy(ofJob, ({ __name__: name }) => name);
      return { job, metrics, counters: candidatesOf(metrics, services).map(({ signals }) => signals.counter) };
    });
  const instancesOf = await loadInstances(jobs, range.end, warn);
  const found = jobs.flatMap(({ job, metrics }) => {
    const families = new Set([...metrics.keys()].map(familyOf));
    const ofJob = recognise(metrics, services, (counter) => instancesOf(job, counter));
    return ofJob.map((signals) => ({ job, families, isOnlyService: ofJob.length === 1, signals }));
  });
  await loadBuckets(found, range.end, warn);
  return found.map(({ job, signals, ...ofJob }) => ({
    ...signals,
    ...ofJob,
    job,
    buckets: signals.duration?.buckets ?? [],
    expressions: (window) => expressionsOf(job, signals, window),
  }));
}

/**
 * The usual time between samples by job, as a duration. Senders ignore scrape_interval: OpenTelemetry exports once a minute.
 * @param {string} selector
 * @param {{end: number}} range
 */
export async function sampleIntervals(selector, { end }) {
  const query = `quantile by (job) (0.5, max_over_time((time() - timestamp(${selector}))[3m:5s]))`;
  const rounded = (/** @type {number} */ seconds) => Number(stepFor({ start: 0, end: Math.max(5, seconds - 1) * 1000 }, 1));
  const samples = await queryAt(query, end, () => {});
  return new Map(samples.map(({ metric, value }) => [metric.job ?? "", `${rounded(value) / 1000}s`]));
}

/**
 * `panel` with a minimum step, which also widens `$__rate_interval`.
 * @template {{targets: object[]}} Panel
 * @param {Panel} panel
 * @returns {Panel}
 */
export const withInterval = (panel, interval = "1m") => ({
  ...panel,
  targets: panel.targets.map((target) => ({ ...target, interval })),
});
