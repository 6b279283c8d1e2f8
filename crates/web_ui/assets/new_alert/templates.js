// @ts-check
// The templates of the alert editor. Each turns a few choices into a PromQL expression.

import { quoted, selectorOf } from "../series.js";
import { currentWindow } from "../services/interval.js";

/**
 * @typedef {import("../signals.js").Service} Service
 * @typedef {{job: string, service?: Service, metric: string, expr: string, interval: number}} Subject
 *   What an alert is about. `interval` is the time between its samples in ms, or 0 if that is unknown.
 * @typedef {object} Template
 * @property {string} title
 * @property {"job" | "service" | "metric" | "expr"} needs The part of the subject that the user chooses.
 * @property {string} name The alert's name, after that of the job.
 * @property {string} measure What the expression measures.
 * @property {string} unit
 * @property {">" | "<"} comparison
 * @property {number} [threshold] Without one, the editor suggests one from the samples.
 * @property {string} duration
 * @property {(subject: Subject) => string} signal The expression, in `unit`. Throws if the subject lacks a metric for it.
 * @property {(subject: Subject) => string} [presence] The series whose absence also fires the alert.
 * @property {string} summary The annotation, after the name of the job.
 * @property {RegExp} [likelyMetrics]
 */

const VALUE = '{{ $value | printf "%.3g" }}';
const INSTANCE = "{{ $labels.instance }}";
const BASELINE_WEEKS = [1, 2, 3];
const GROWTH_MS = 15 * 60e3;
/** Beyond this interval, a slow scrape exceeds the five minutes that a selector looks back. */
const MAX_PLAIN_INTERVAL_MS = 4 * 60e3;

/** @param {Subject} subject */
const metricSelector = ({ metric, job }) => (job ? selectorOf(metric, `job=${quoted(job)}`) : selectorOf(metric));

/** @param {Subject} subject */
const upSelector = ({ job }) => selectorOf("up", `job=${quoted(job)}`);

/**
 * The latest values of `selector`, without gaps between samples, which would restart the alert's `for`.
 * @param {string} selector
 * @param {Subject} subject
 */
const latest = (selector, { interval }) =>
  interval > MAX_PLAIN_INTERVAL_MS ? `last_over_time(${selector}[${currentWindow(interval)}])` : selector;

/** @param {Subject} subject */
const expressionsOf = ({ service, interval }) => service?.expressions(currentWindow(interval));

/**
 * The series that an alert is about. They have its labels, and values also while its signal has none.
 * @param {Template} template
 * @param {Subject} subject
 */
export function seriesOfSubject({ needs, signal }, subject) {
  if (needs === "job") return upSelector(subject);
  if (needs === "metric") return metricSelector(subject);
  return expressionsOf(subject)?.requests ?? signal(subject);
}

/**
 * @param {string | null | undefined} expr
 * @param {string} what
 */
export function required(expr, what) {
  if (!expr) throw new Error(`This job has no recognised ${what}. The Services page suggests how to map its metrics.`);
  return expr;
}

/**
 * The deviation in percent of `expr` from its mean at the same time of the previous weeks that have samples.
 * @param {string} expr
 */
function deviationFromPreviousWeeks(expr) {
  const weeks = BASELINE_WEEKS.map(
    (week) => `label_replace(avg_over_time((${expr})[30m:5m] offset ${week}w), "week", "${week}", "", "")`,
  );
  const usual = `avg without (week) (${weeks.join(" or ")})`;
  // A service that has stopped reporting deviates by 100 %.
  return `100 * abs((avg_over_time((${expr})[30m:5m]) or 0 * ${usual}) / (${usual} > 0) - 1)`;
}

/** @type {Record<string, Template>} */
export const TEMPLATES = {
  "target-down": {
    title: "Target down",
    needs: "job",
    name: "TargetDown",
    measure: "Target is up",
    unit: "",
    comparison: "<",
    threshold: 1,
    duration: "2m",
    signal(subject) {
      const up = latest(upSelector(subject), subject);
      return `${up} or 0 * absent(${up})`;
    },
    presence: (subject) => latest(upSelector(subject), subject),
    summary: "{{ with $labels.instance }}{{ . }} is down{{ else }}no target is left{{ end }}",
  },
  "error-rate": {
    title: "Error rate",
    needs: "service",
    name: "ErrorRateHigh",
    measure: "Failed requests",
    unit: "%",
    comparison: ">",
    threshold: 5,
    duration: "5m",
    signal: (subject) => `100 * (${required(expressionsOf(subject)?.errorRatio, "count of errors")})`,
    summary: `${VALUE} % of requests fail`,
  },
  latency: {
    title: "Latency",
    needs: "service",
    name: "LatencyHigh",
    measure: "95th percentile",
    unit: "s",
    comparison: ">",
    threshold: 1,
    duration: "5m",
    signal(subject) {
      const quantile = required(expressionsOf(subject)?.latency(0.95), "histogram of durations");
      return subject.service?.unit === "ms" ? `(${quantile}) / 1000` : quantile;
    },
    summary: `the 95th percentile of latency is ${VALUE} s`,
  },
  "growing-queue": {
    title: "Growing queue",
    needs: "metric",
    name: "QueueGrowing",
    measure: "Growth in 15 minutes",
    unit: "",
    comparison: ">",
    threshold: 100,
    duration: "15m",
    signal(subject) {
      const [queue, window] = [metricSelector(subject), 4 * subject.interval];
      if (window <= GROWTH_MS) return `delta(${queue}[15m])`;
      return `delta(${queue}[${currentWindow(subject.interval)}]) * ${GROWTH_MS / 1000} / ${window / 1000}`;
    },
    summary: `a queue of ${INSTANCE} has grown by {{ $value | humanize }} in 15 minutes`,
    likelyMetrics: /queue|backlog|pending|waiting|_lag|messages_ready/,
  },
  "full-soon": {
    title: "Full in N days",
    needs: "metric",
    name: "FullSoon",
    measure: "Time until nothing is free",
    unit: "days",
    comparison: "<",
    threshold: 3,
    duration: "1h",
    signal(subject) {
      const selector = metricSelector(subject);
      const free = latest(selector, subject);
      // What is already full no longer shrinks, and must not resolve the alert.
      return `0 * (${free} <= 0) or ${free} / -(deriv(${selector}[6h]) < 0) / 86400`;
    },
    summary: `${INSTANCE} will be full in ${VALUE} days at the rate of the last 6 hours`,
    likelyMetrics: /avail|free|remaining/,
  },
  unusual: {
    title: "Unusual traffic",
    needs: "service",
    name: "TrafficUnusual",
    measure: "Difference from previous weeks",
    unit: "%",
    comparison: ">",
    threshold: 50,
    duration: "15m",
    signal: (subject) => deviationFromPreviousWeeks(required(expressionsOf(subject)?.requests, "count of requests")),
    summary: `traffic differs by ${VALUE} % from the same time in previous weeks`,
  },
  custom: {
    title: "Expression",
    needs: "expr",
    name: "ThresholdCrossed",
    measure: "Value",
    unit: "",
    comparison: ">",
    duration: "5m",
    signal({ expr }) {
      if (!expr.trim()) throw new Error("Enter an expression, or click “Create alert” on a graph of the query page.");
      // A comment would hide what is appended to its line.
      return expr.includes("#") ? `${expr.trim()}\n` : expr.trim();
    },
    summary: "the value is {{ $value | humanize }}",
  },
};
