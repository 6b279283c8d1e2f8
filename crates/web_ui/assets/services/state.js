// @ts-check
// The state of every job, for the table of services and the home page. The number of queries does not depend on the jobs.

import { api } from "../base.js";
import { formatValue } from "../dashboard/units.js";
import { findServices } from "../signals.js";
import { loadDoubts, loadHistory, loadIntervals, SIGNALS } from "./history.js";
import { currentWindow } from "./interval.js";
import { headlineLatency, lastBound, oneOf, queryAt } from "./queries.js";

/**
 * @typedef {import("../signals.js").Service} Service
 * @typedef {import("./recognition.js").Labels} Labels
 * @typedef {"bad" | "warn" | "unknown" | "good" | "neutral"} Level
 * @typedef {object} Facts What is known about a service, or about a job without one.
 * @property {string} job
 * @property {Service | undefined} service
 * @property {{up: number, total: number} | undefined} targets
 * @property {boolean} hadTargets In the last hour.
 * @property {boolean} isPresent Whether the job has current series; known only for jobs without a service or targets.
 * @property {boolean} isIsobar
 * @property {boolean} isIncomplete Whether a query failed.
 * @property {Labels[]} alerts Those that fire with its `job` label.
 * @property {number[]} requests The last hour, oldest first; NaN where there is no value.
 * @property {number[]} errorRatio
 * @property {number[]} latency
 * @property {string} uncounted The events that could make it unhealthy if they were counted as errors.
 * @property {number} interval The time between its samples in ms.
 * @typedef {Facts & {state: keyof typeof STATES, level: Level, reason: string}} Row
 * @typedef {{rows: Row[], failures: string[], warnings: string[]}} Overview
 */

/** Worst first. */
const STATES = /** @type {const} */ ({
  down: "bad",
  failing: "bad",
  "alert firing": "bad",
  "no data": "warn",
  degraded: "warn",
  warning: "warn",
  slow: "warn",
  unknown: "unknown",
  healthy: "good",
  "errors unknown": "neutral",
  "no traffic": "neutral",
  "no rate yet": "neutral",
  "not recognised": "neutral",
  gone: "neutral",
});

const FAILING_RATIO = 0.05;
const DEGRADED_RATIO = 0.01;
const DAY_MS = 864e5;
/** How long an instant query finds a sample, by default. */
const LOOKBACK_MS = 300e3;
const NOT_AN_ALERT = '__name__!~"ALERTS|ALERTS_FOR_STATE"';

/** @param {number[]} points */
export const current = (points) => points.at(-1) ?? NaN;

/**
 * @param {number} ratio
 * @returns {Level}
 */
export const errorLevel = (ratio) => (ratio >= FAILING_RATIO ? "bad" : ratio >= DEGRADED_RATIO ? "warn" : "neutral");

/**
 * How much attention a firing alert needs. One without a severity is not assumed to be harmless.
 * @param {Labels} labels
 * @returns {Level}
 */
export function alertLevel({ severity, priority }) {
  const text = severity ?? priority ?? "";
  if (/^(none|info|informational|debug)$/i.test(text)) return "neutral";
  return /^(warn|ticket|minor|low|medium|p[2-5]$)/i.test(text) ? "warn" : "bad";
}

/**
 * A separate counter may count errors that the counter of requests leaves out, so the ratio is capped.
 * @param {number} errors NaN until the first error creates a series.
 * @param {number} requests
 */
export const ratioOf = (errors, requests) => (errors > 0 ? Math.min(1, errors / (requests || 0)) : requests > 0 ? 0 : NaN);

/**
 * With uncounted errors, a ratio is only a lower bound, which is worth showing only if it is already too high.
 * @param {number} ratio
 * @param {boolean} isLowerBound
 */
export const shownRatio = (ratio, isLowerBound) => (isLowerBound && ratio < DEGRADED_RATIO ? NaN : ratio);

/**
 * Whether a service would be degraded or worse if the events of a doubt were errors.
 * @param {{doubtful: number, errors: number, requests: number}} rates
 * @param {boolean} isSeparate Another counter may count the same errors again.
 */
export const isSignificant = ({ doubtful, errors, requests }, isSeparate) =>
  doubtful > 0 && ratioOf(doubtful + (isSeparate ? 0 : errors || 0), requests) >= DEGRADED_RATIO;

/**
 * @param {Facts} facts
 * @returns {[keyof typeof STATES, string]} The state and its reason.
 */
export function stateOf({
  service,
  targets,
  hadTargets,
  isPresent,
  isIncomplete,
  alerts,
  requests,
  errorRatio,
  latency,
  uncounted,
}) {
  const firing = (/** @type {Level} */ level) =>
    [...new Set(alerts.filter((labels) => alertLevel(labels) === level).map(({ alertname }) => alertname))].join(", ");
  const failed = `${formatValue(current(errorRatio), "percentunit")} of requests fail`;

  if (targets?.up === 0) return ["down", "no target is up"];
  if (errorLevel(current(errorRatio)) === "bad") return ["failing", failed];
  if (firing("bad")) return ["alert firing", firing("bad")];
  if (targets && targets.up < targets.total) {
    return ["degraded", `${targets.total - targets.up} of ${targets.total} targets down`];
  }
  if (errorLevel(current(errorRatio)) === "warn") return ["degraded", failed];
  if (isIncomplete) return ["unknown", "a query failed"];
  if (hadTargets && !targets) return ["no data", "its targets have disappeared"];
  if (service && targets && !requests.some(Number.isFinite)) return ["no rate yet", "waiting for a second scrape"];
  if (service && Number.isNaN(current(requests))) return ["no data", "its request metric has no recent samples"];
  if (firing("warn")) return ["warning", firing("warn")];
  if (!service) return targets || isPresent ? ["not recognised", "no known request metric"] : ["gone", "no recent samples"];
  if (service.duration && current(latency) >= lastBound(service.duration)) {
    return ["slow", `${headlineLatency(service.duration).name} is beyond the last bucket`];
  }
  if (uncounted) return ["errors unknown", `not counted: ${uncounted}`];
  if (current(requests) === 0) return ["no traffic", ""];
  return service.errors ? ["healthy", ""] : ["errors unknown", ""];
}

/**
 * Worst first. Healthy rows keep their order from one refresh to the next.
 * @param {Row} a
 * @param {Row} b
 */
function compareRows(a, b) {
  const order = Object.keys(STATES);
  const errors = (/** @type {Row} */ row) => (row.level === "good" ? 0 : current(row.errorRatio) || 0);
  return (
    order.indexOf(a.state) - order.indexOf(b.state) ||
    errors(b) - errors(a) ||
    Number(a.isIsobar) - Number(b.isIsobar) ||
    a.job.localeCompare(b.job, undefined, { numeric: true })
  );
}

/**
 * The query for the targets of jobs that are scraped too rarely for an instant query to always find `up`.
 * @param {Map<Service, number>} intervals
 */
function rareTargetsQuery(intervals) {
  const rare = [...intervals].filter(([, interval]) => interval >= LOOKBACK_MS);
  return [...Map.groupBy(rare, ([, interval]) => interval)]
    .map(([interval, same]) => {
      const jobs = same.map(([{ job }]) => job);
      return `count_values by (job) ("value", last_over_time(up{${oneOf("job", jobs)}}[${Math.ceil((1.5 * interval) / 1000)}s]))`;
    })
    .join(" or ");
}

/**
 * The jobs of the range, or of its last day if that is longer, as of its end. A failed query is reported, not thrown.
 * @param {{range: {start: number, end: number}, services?: import("./recognition.js").Mapping[], scrapeInterval?: number}} view
 * @param {{withAlerts: boolean}} options
 * @returns {Promise<Overview>}
 */
export async function loadOverview({ range, services: mappings, scrapeInterval = 60e3 }, { withAlerts }) {
  const [failures, warnings] = [new Set(), new Set()];
  const warn = (/** @type {string} */ text) => void warnings.add(text);
  /** @type {<T, F>(request: Promise<T>, fallback: F) => Promise<T | F>} */
  const attempt = (request, fallback) =>
    request.catch((error) => {
      failures.add(error.message);
      return fallback;
    });
  const byJob = async (/** @type {string} */ query) =>
    Map.groupBy(await attempt(queryAt(query, range.end, warn), []), ({ metric }) => metric.job ?? "");

  const within = { start: Math.min(range.start, range.end - DAY_MS) / 1000, end: range.end / 1000 };
  const [services, { data: listed }, up, scraped, own, alerts] = await Promise.all([
    attempt(findServices({ range, services: mappings, warn }), []),
    attempt(api("label/job/values", { ...within, "match[]": `{job!="", ${NOT_AN_ALERT}}` }), { data: [] }),
    byJob('count_values by (job) ("value", up)'),
    byJob("group by (job) (last_over_time(up[1h]))"),
    byJob("group by (job) (last_over_time(isobar_build_info[1d]))"),
    withAlerts ? byJob('group by (job, alertname, severity, priority) (ALERTS{alertstate="firing", job!=""})') : undefined,
  ]);

  const servicesByJob = Map.groupBy(services, ({ job }) => job);
  const jobs = [...new Set([...listed, ...scraped.keys(), ...servicesByJob.keys()])];
  const others = jobs.filter((job) => !scraped.has(job) && !servicesByJob.has(job));
  const intervals = await attempt(loadIntervals(services, { end: range.end, warn }), new Map());
  const intervalOf = (/** @type {Service | undefined} */ service) => (service && intervals.get(service)) ?? scrapeInterval;
  const options = { end: range.end, windowOf: (/** @type {Service} */ service) => currentWindow(intervalOf(service)), warn };
  const rareQuery = rareTargetsQuery(intervals);
  const [rareUp, doubts, present, requests, errors, latency] = await Promise.all([
    rareQuery ? byJob(rareQuery) : undefined,
    attempt(loadDoubts(services, options), undefined),
    // After a failure, `others` may be every job, and this query would read every series.
    others.length && !failures.size ? byJob(`group by (job) ({${oneOf("job", others)}, ${NOT_AN_ALERT}})`) : undefined,
    ...[SIGNALS.requests, SIGNALS.errors, SIGNALS.latency].map((signal) =>
      attempt(loadHistory(services, signal, options), undefined),
    ),
  ]);

  /** @type {(job: string, service: Service | undefined) => Row} */
  const rowOf = (job, service) => {
    const targets = up.get(job) ?? rareUp?.get(job);
    const count = (/** @type {(value: string) => boolean} */ isCounted) =>
      (targets ?? []).reduce((sum, { metric, value }) => sum + (isCounted(metric.value) ? value : 0), 0);
    const rates = (service && requests?.get(service)) ?? [];
    const failed = service && errors?.get(service);
    const uncounted = (service?.doubts ?? []).filter((doubt) =>
      isSignificant(
        { doubtful: doubts?.get(doubt) ?? NaN, errors: current(failed ?? []), requests: current(rates) },
        doubt.counter.metric !== service?.counter,
      ),
    );
    const ratios = service?.errors && errors ? rates.map((rate, step) => ratioOf(failed?.[step] ?? NaN, rate)) : [];
    /** @type {Facts} */
    const facts = {
      job,
      service,
      targets: targets && { up: count((value) => value === "1"), total: count(() => true) },
      hadTargets: scraped.has(job),
      isPresent: present?.has(job) ?? false,
      isIsobar: own.has(job),
      isIncomplete: failures.size > 0,
      alerts: (alerts?.get(job) ?? []).map(({ metric }) => metric),
      requests: rates,
      errorRatio: ratios.map((ratio) => shownRatio(ratio, uncounted.length > 0)),
      latency: (service && latency?.get(service)) ?? [],
      uncounted: uncounted.map(({ description }) => description).join("; "),
      interval: intervalOf(service),
    };
    const [state, reason] = stateOf(facts);
    return { ...facts, state, reason, level: STATES[state] };
  };

  const rows = jobs.flatMap((job) => (servicesByJob.get(job) ?? [undefined]).map((service) => rowOf(job, service)));
  return { rows: rows.sort(compareRows), failures: [...failures], warnings: [...warnings] };
}
