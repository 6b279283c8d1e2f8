// @ts-check
// The templates of the alert editor. Each turns a few choices into a PromQL expression.

import { labelsOf } from "../entity.js";
import { selectorOf } from "../series.js";
import { WRITABLE_DISKS } from "../services/catalogue.js";
import { fillQuery } from "../services/checks.js";
import { isService, unitLabels } from "../services/discovery.js";
import { currentWindow } from "../services/interval.js";
import { countOf } from "../services/queries.js";
import { equalTo, matcherText } from "../services/selectors.js";
import { expressionsOf } from "./subjects.js";
import { latest, MAX_PLAIN_INTERVAL_MS, presenceOf, targetsAreUp, targetWarnings } from "./target_down.js";

/**
 * @typedef {import("../services/selectors.js").Matcher} Matcher
 * @typedef {object} Topic What an alert is about.
 * @property {string} job
 * @property {import("./subjects.js").Part} [part]
 * @property {Matcher[]} filter
 * @property {string} metric For *Target down*, that which shows that the job is there: `up` unless it is pushed.
 * @property {import("../services/selectors.js").Labels[]} targets For *Target down*, the series of `metric`.
 * @property {Matcher[]} [senders] For *Target down*, what selects the instances that push, if there are any.
 * @property {import("../services/catalogue.js").Check} [check]
 * @property {string} expr
 * @property {number} interval The time between its samples in ms, or 0 if that is unknown.
 * @typedef {object} Condition
 * @property {string} name The alert's name, after that of the job.
 * @property {string} measure What the expression measures.
 * @property {string} unit
 * @property {">" | "<"} comparison
 * @property {number} [threshold] Without one, the editor suggests one from the samples.
 * @property {boolean} [isFixed] Whether the threshold makes no sense to change.
 * @property {string} duration
 * @property {string} summary The annotation, after the name of the job.
 * @typedef {object} Behaviour
 * @property {string} title
 * @property {"job" | "service" | "check" | "metric" | "expr"} needs The part of the topic that the user chooses.
 * @property {(topic: Topic) => string} signal The expression, in `unit`. Throws if the topic lacks a metric for it.
 * @property {(topic: Topic) => string} [presence] The series whose absence also fires the alert.
 * @property {(topic: Topic) => string | undefined} [inputs] What it reads, if the signal has no values while all is well.
 * @property {(topic: Topic) => string[]} [warnings]
 * @property {(service: import("../services/discovery.js").Service) => string | undefined} [filtered] The metric that
 *   needs the labels of a filter.
 * @property {(topic: Topic) => Partial<Condition>} [adapt] What differs for this topic.
 * @property {RegExp[]} [likelyMetrics] The preferred first.
 * @typedef {Condition & Behaviour} Template
 */

const VALUE = '{{ $value | printf "%.3g" }}';
/** The labels of the alert's series, such as its instance and mount point, each after a space. */
const WHERE =
  '{{ range $name, $value := $labels }}{{ if not (match "^(__.*|job)$" $name) }} {{ $name }}={{ $value }}{{ end }}{{ end }}';
const BASELINE_WEEKS = [1, 2, 3];

/** @param {Topic} topic */
const matchersOf = ({ job, part, filter }) =>
  [...(part?.subject.matchers ?? (job ? equalTo({ job }) : [])), ...filter].map(matcherText);

/** @param {Topic} topic */
const metricSelector = (topic) => selectorOf(topic.metric, ...matchersOf(topic));

/** @param {Topic} topic */
export const serviceOf = ({ part }) => (isService(part?.subject) ? part.subject : undefined);

/** @param {Topic} topic */
function signalsOf(topic) {
  const [service, { filter, interval, part }] = [serviceOf(topic), topic];
  return service && expressionsOf({ ...service, filter: [...service.filter, ...filter] }, currentWindow(interval), part?.by);
}

/**
 * The series that an alert is about. They have its labels, and values also while its signal has none.
 * @param {Template} template
 * @param {Topic} topic
 */
export function seriesOfTopic({ needs, signal }, topic) {
  if (needs === "job") return presenceOf(topic);
  if (needs === "metric") return metricSelector(topic);
  return (needs === "service" && signalsOf(topic)?.requests) || signal(topic);
}

/**
 * @param {string | null | undefined} expr
 * @param {string} what
 */
export function required(expr, what) {
  if (!expr) throw new Error(`This job has no recognised ${what}. Choose its metrics on the Services page.`);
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

/**
 * @param {Topic} topic
 * @returns {Partial<Condition>}
 */
function conditionOfCheck({ check }) {
  if (!check) return {};
  const { title, unit, warn, bad, isMinimum, isEvent } = check;
  const duration = isEvent ? "0s" : "5m";
  if (!unit) return { name: title, measure: title, threshold: 0, isFixed: true, duration, summary: `${title}:${WHERE}` };
  const [limit, isRatio] = [bad ?? warn, unit === "percentunit"];
  const shown = isRatio ? "%" : ({ s: "s", days: "days", ops: "per second" }[unit] ?? "");
  return {
    ...{ name: title, measure: title, unit: shown, comparison: isMinimum ? "<" : ">" },
    threshold: limit && isRatio ? Math.round(100 * limit) : limit,
    summary: `${title} ${VALUE} ${shown}:${WHERE}`,
  };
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
    isFixed: true,
    duration: "2m",
    signal: (topic) => targetsAreUp(topic, matchersOf(topic)),
    presence: presenceOf,
    warnings: targetWarnings,
    adapt: ({ metric }) => (metric === "up" ? {} : { measure: "Samples arrive", summary: `no samples arrive${WHERE}` }),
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
    signal: (topic) => `100 * (${required(signalsOf(topic)?.errorRatio, "count of errors")})`,
    filtered: ({ errors }) => errors?.metric,
    summary: `${VALUE} % of requests fail${WHERE}`,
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
    signal(topic) {
      const signals = signalsOf(topic);
      const latency = required(signals?.latency(0.95) ?? signals?.meanLatency, "metric of durations");
      return serviceOf(topic)?.unit === "ms" ? `(${latency}) / 1000` : latency;
    },
    filtered: ({ duration }) => (duration ? countOf(duration).metric : undefined),
    adapt: (topic) =>
      signalsOf(topic)?.latency(0.95) === null
        ? { measure: "Mean latency", summary: `requests take ${VALUE} s on average${WHERE}` }
        : {},
    summary: `the 95th percentile of latency is ${VALUE} s${WHERE}`,
  },
  check: {
    title: "Host, queue, database",
    needs: "check",
    name: "Check",
    measure: "Value",
    unit: "",
    comparison: ">",
    duration: "5m",
    signal(topic) {
      const { check, interval } = topic;
      if (!check) throw new Error("No host, probe, queue or database is recognised. Use another template.");
      // The rule reads one cluster.
      const unit = unitLabels().filter((name) => !labelsOf("region").includes(name));
      const query = fillQuery(check.query, matchersOf(topic), currentWindow(interval), unit);
      return check.unit === "percentunit" ? `100 * (${query})` : query;
    },
    inputs(topic) {
      const marker = topic.part?.subject.product.marker;
      return marker && topic.check?.unit === "" ? `{__name__=~"${marker}", ${matchersOf(topic).join(", ")}}` : undefined;
    },
    adapt: conditionOfCheck,
    summary: "",
  },
  "growing-queue": {
    title: "Queue backlog",
    needs: "metric",
    name: "QueueBacklog",
    measure: "Length of the queue",
    unit: "",
    comparison: ">",
    threshold: 1000,
    duration: "15m",
    signal: (topic) => latest(metricSelector(topic), topic),
    summary: `a queue has {{ $value | humanize }} entries:${WHERE}`,
    likelyMetrics: [/messages_ready$|group_lag$/, /queue|backlog|pending|waiting|_lag/],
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
    signal(topic) {
      const selector = metricSelector(topic);
      const free = latest(selector, topic);
      // What is already full no longer shrinks, and must not resolve the alert.
      const days = `0 * (${free} <= 0) or ${free} / -(deriv(${selector}[6h]) < 0) / 86400`;
      if (!topic.metric.startsWith("node_filesystem_")) return days;
      const writable = fillQuery(WRITABLE_DISKS, matchersOf(topic).length ? matchersOf(topic) : ['mountpoint!=""'], "");
      return `(${days}) and ${topic.interval > MAX_PLAIN_INTERVAL_MS ? `last_over_time((${writable})[${currentWindow(topic.interval)}:1m])` : `(${writable})`}`;
    },
    inputs: metricSelector,
    summary: `full in ${VALUE} days at the rate of the last 6 hours:${WHERE}`,
    likelyMetrics: [
      /^node_filesystem_avail_bytes$/,
      /(disk|filesystem|volume|space).*(avail|free)/,
      /(avail|free|remaining).*_bytes$/,
    ],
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
    signal: (topic) => deviationFromPreviousWeeks(required(signalsOf(topic)?.requests, "count of requests")),
    summary: `traffic differs by ${VALUE} % from the same time in previous weeks${WHERE}`,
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
