// @ts-check
// The state of every job, for the table of services and the home page. The number of queries does not depend on the jobs.

import { api } from "../base.js";
import { formatValue } from "../dashboard/units.js";
import { findServices } from "../signals.js";
import { currentWindow, loadHistory, SIGNALS } from "./history.js";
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
 * @typedef {Facts & {state: keyof typeof STATES, level: Level, reason: string}} Row
 * @typedef {{rows: Row[], failures: string[], warnings: string[], window: string}} Overview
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
 * @param {Facts} facts
 * @returns {[keyof typeof STATES, string]} The state and its reason.
 */
export function stateOf({ service, targets, hadTargets, isPresent, isIncomplete, alerts, requests, errorRatio, latency }) {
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
  const window = currentWindow(scrapeInterval);
  const [present, requests, errors, latency] = await Promise.all([
    // After a failure, `others` may be every job, and this query would read every series.
    others.length && !failures.size ? byJob(`group by (job) ({${oneOf("job", others)}, ${NOT_AN_ALERT}})`) : undefined,
    ...[SIGNALS.requests, SIGNALS.errors, SIGNALS.latency].map((signal) =>
      attempt(loadHistory(services, signal, { end: range.end, window, warn }), undefined),
    ),
  ]);

  /** @type {(job: string, service: Service | undefined) => Row} */
  const rowOf = (job, service) => {
    const count = (/** @type {(value: string) => boolean} */ isCounted) =>
      (up.get(job) ?? []).reduce((sum, { metric, value }) => sum + (isCounted(metric.value) ? value : 0), 0);
    const rates = (service && requests?.get(service)) ?? [];
    const failed = service && errors?.get(service);
    /** @type {Facts} */
    const facts = {
      job,
      service,
      targets: up.has(job) ? { up: count((value) => value === "1"), total: count(() => true) } : undefined,
      hadTargets: scraped.has(job),
      isPresent: present?.has(job) ?? false,
      isIsobar: own.has(job),
      isIncomplete: failures.size > 0,
      alerts: (alerts?.get(job) ?? []).map(({ metric }) => metric),
      requests: rates,
      errorRatio: service?.errors && errors ? rates.map((rate, step) => ratioOf(failed?.[step] ?? NaN, rate)) : [],
      latency: (service && latency?.get(service)) ?? [],
    };
    const [state, reason] = stateOf(facts);
    return { ...facts, state, reason, level: STATES[state] };
  };

  const rows = jobs.flatMap((job) => (servicesByJob.get(job) ?? [undefined]).map((service) => rowOf(job, service)));
  return { rows: rows.sort(compareRows), failures: [...failures], warnings: [...warnings], window };
}
