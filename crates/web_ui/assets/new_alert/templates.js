// @ts-check
// The templates of the alert editor. Each turns a few choices into a PromQL expression.

import { quoted, selectorOf } from "../series.js";

/**
 * @typedef {import("../signals.js").Service} Service
 * @typedef {{job: string, service?: Service, metric: string, expr: string}} Subject What an alert is about.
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

/** @param {Subject} subject */
const metricSelector = ({ metric, job }) => (job ? selectorOf(metric, `job=${quoted(job)}`) : selectorOf(metric));

/** @param {Subject} subject */
const upSelector = ({ job }) => selectorOf("up", `job=${quoted(job)}`);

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
    signal: (subject) => `${upSelector(subject)} or 0 * absent(${upSelector(subject)})`,
    presence: upSelector,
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
    signal: ({ service }) => `100 * (${required(service?.expressions("5m").errorRatio, "count of errors")})`,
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
    signal({ service }) {
      const quantile = required(service?.expressions("5m").latency(0.95), "histogram of durations");
      return service?.unit === "ms" ? `(${quantile}) / 1000` : quantile;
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
    signal: (subject) => `delta(${metricSelector(subject)}[15m])`,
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
      const free = metricSelector(subject);
      // What is already full no longer shrinks, and must not resolve the alert.
      return `0 * (${free} <= 0) or ${free} / -(deriv(${free}[6h]) < 0) / 86400`;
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
    signal: ({ service }) => deviationFromPreviousWeeks(required(service?.expressions("5m").requests, "count of requests")),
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
