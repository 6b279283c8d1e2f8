// @ts-check
// The sets of metric names that describe a service: configured ones, those of libraries, and an application's own.

import { escapeRegex } from "../dashboard/interpolate.js";
import { parseErrorSelector } from "./errors.js";
import {
  anchored,
  familyOf,
  OUTGOING_METRICS,
  PLAIN_DURATION,
  PLAIN_ERRORS,
  PLAIN_REQUESTS,
  plainNames,
  stemOf,
} from "./names.js";
import { STATUS_LABELS } from "./status.js";

/**
 * @typedef {import("./recognition.js").Mapping} Mapping
 * @typedef {import("./recognition.js").Metrics} Metrics
 * @typedef {object} Convention Metric names as regular expressions; earlier ones are preferred.
 * @property {string} [protocol] Unknown for plain names.
 * @property {string} [prefix] What the application puts before each name.
 * @property {boolean} [isOwnName] Such metrics may describe outgoing calls or only a part of the work.
 * @property {string[]} [requests]
 * @property {string[]} [duration]
 * @property {string[]} [routeDuration] A second distribution, if the preferred one has no route label.
 * @property {string[]} [exceptions]
 * @property {string[]} [saturation]
 * @property {string} [errors] A configured selector.
 * @property {string} [unit]
 */

/** @type {Convention} FastAPI's histogram by handler ends at 1 s, and its `highr` histogram at 60 s. */
const PROMETHEUS_HTTP = {
  protocol: "HTTP",
  requests: ["http_requests?(_received)?_total"],
  duration: ["http_request_duration_highr_seconds", "http_requests?_(duration|latency)_seconds"],
  routeDuration: ["http_requests?_duration_seconds"],
};

/** @type {Convention[]} Earlier ones are preferred. A dot also matches untranslated OTLP names. */
const CONVENTIONS = [
  { protocol: "HTTP", duration: ["http.server.request.duration(_seconds)?"] },
  { protocol: "HTTP", duration: ["http.server.duration(_milliseconds)?"], unit: "ms" },
  { protocol: "HTTP", duration: ["http_server_requests_seconds"] },
  { protocol: "HTTP", duration: ["http_server_requests_milliseconds"], unit: "ms" },
  {
    protocol: "HTTP",
    prefix: "(.+_)?",
    requests: [
      "django_http_responses_total_by_status_view_method(_total)?",
      "django_http_responses_total_by_status(_total)?",
    ],
    duration: ["django_http_requests_latency_seconds_by_view_method"],
    exceptions: ["django_http_exceptions_total_by_type(_total)?"],
  },
  // Flask's histogram has the path and the status; its counter has only the status.
  { protocol: "HTTP", duration: ["flask_http_request_duration_seconds"] },
  PROMETHEUS_HTTP,
  { ...PROMETHEUS_HTTP, prefix: "[a-z0-9]+_", isOwnName: true },
  { protocol: "RPC", duration: ["rpc.server.call.duration(_seconds)?"] },
  { protocol: "RPC", duration: ["rpc.server.duration(_milliseconds)?"], unit: "ms" },
  { protocol: "RPC", requests: ["grpc_server_handled_total"], duration: ["grpc_server_handling_seconds"] },
];

export const SATURATION = [
  {
    pattern:
      "http.server.active_requests|http_server_requests_active_seconds_(g|active_)?count|([a-z0-9]+_)?(http_)?requests_in_?(flight|progress)",
    title: "requests in flight",
    unit: "short",
    isCounter: false,
  },
  { pattern: "process_cpu_usage|jvm_cpu_recent_utilization_ratio", title: "CPU", unit: "percentunit", isCounter: false },
  { pattern: "process_cpu(_time)?_seconds_total", title: "CPU cores", unit: "short", isCounter: true },
];

/** With more candidates, the job is probably an exporter, and any choice would be a guess. */
const MAX_PLAIN_SERVICES = 5;

/**
 * @param {Mapping} mapping
 * @param {number} position
 * @returns {Convention}
 */
function conventionOf({ requests, duration, saturation, errors, unit }, position) {
  const exactly = (/** @type {string | null | undefined} */ name) => (name ? [escapeRegex(name)] : []);
  return {
    protocol: `mapping ${position}`,
    requests: exactly(requests),
    duration: exactly(duration),
    saturation: exactly(saturation),
    errors: errors ?? undefined,
    unit: unit ?? undefined,
  };
}

/**
 * @param {Convention} convention
 * @param {string} prefix A regular expression.
 * @returns {Convention}
 */
function withPrefix(convention, prefix) {
  const [requests, duration, routeDuration, exceptions] = [
    convention.requests,
    convention.duration,
    convention.routeDuration,
    convention.exceptions,
  ].map((patterns) => patterns?.map((pattern) => prefix + pattern));
  return { ...convention, requests, duration, routeDuration, exceptions };
}

/**
 * The convention once for each prefix that the job uses.
 * @param {Convention} convention
 * @param {Metrics} metrics
 */
function byPrefix(convention, metrics) {
  const { prefix, requests = [], duration = [] } = convention;
  if (!prefix) return [convention];
  const pattern = anchored(`(${prefix})(${[...requests, ...duration].join("|")})(_count)?`);
  const names = [...metrics.keys()].filter((name) => !anchored(OUTGOING_METRICS).test(name));
  const prefixes = new Set(names.flatMap((name) => pattern.exec(name)?.[1] ?? []));
  return [...prefixes].sort().map((text) => withPrefix(convention, escapeRegex(text)));
}

/**
 * The conventions of mappings and libraries, the preferred first.
 * @param {Metrics} metrics
 * @param {Mapping[]} mappings
 */
export const knownConventions = (metrics, mappings) => [
  ...mappings.map(conventionOf),
  ...CONVENTIONS.flatMap((convention) => byPrefix(convention, metrics)),
];

/**
 * Without a count, such a name is more likely a gauge than a native histogram.
 * @param {Metrics} metrics
 */
export const plainDurations = (metrics) =>
  plainNames(PLAIN_DURATION, [...metrics.keys()].filter((name) => name.endsWith("_count")).map(familyOf));

/**
 * Pairs the counters and distributions with plain names.
 * @param {Metrics} metrics
 * @param {boolean} hasKnownService Then a distribution without a counter probably times a part of its work.
 * @returns {Convention[]}
 */
export function plainConventions(metrics, hasKnownService) {
  const counters = plainNames(PLAIN_REQUESTS, metrics.keys());
  const candidates = counters.map((counter) => {
    const stem = stemOf(PLAIN_REQUESTS, counter);
    const same = plainNames(PLAIN_DURATION, [...metrics.keys()].map(familyOf))
      .filter((name) => stemOf(PLAIN_DURATION, name) === stem)
      .sort((a, b) => Number(b.includes("_highr")) - Number(a.includes("_highr")));
    return { isOwnName: true, requests: [escapeRegex(counter)], duration: same.map(escapeRegex) };
  });
  const choices = [
    candidates,
    candidates.filter(({ duration }) => duration.length),
    counters.length || hasKnownService
      ? []
      : plainDurations(metrics).map((name) => ({ isOwnName: true, duration: [escapeRegex(name)] })),
  ];
  return choices.find(({ length }) => length > 0 && length <= MAX_PLAIN_SERVICES) ?? [];
}

/**
 * Regular expressions for the names of all metrics that `recognise` looks at.
 * @param {Mapping[]} mappings
 * @returns {{known: string, plain: string}} Names of `plain` count unless they are `INCIDENTAL_METRICS`.
 */
export function relevantMetrics(mappings) {
  const withSuffixes = (/** @type {string} */ pattern) => `(${pattern})(_count|_bucket)?`;
  const known = [...mappings.map(conventionOf), ...CONVENTIONS].flatMap((convention) => {
    const {
      requests = [],
      duration = [],
      exceptions = [],
      saturation = [],
      errors = "",
    } = withPrefix(convention, convention.prefix ?? "");
    const { metric } = parseErrorSelector(errors);
    return [
      ...requests,
      ...duration.map(withSuffixes),
      ...exceptions,
      ...saturation,
      ...(metric ? [escapeRegex(metric)] : []),
    ];
  });
  return {
    known: [...known, ...SATURATION.map(({ pattern }) => pattern)].join("|"),
    plain: [PLAIN_REQUESTS, withSuffixes(PLAIN_DURATION), PLAIN_ERRORS].join("|"),
  };
}

/**
 * The labels that `recognise` looks at.
 * @param {Mapping[]} mappings
 */
export function relevantLabels(mappings) {
  const configured = mappings.flatMap(({ errors }) => parseErrorSelector(errors ?? "").matchers.map(({ name }) => name));
  return [...new Set(["__name__", "job", "quantile", ...STATUS_LABELS, ...configured])];
}
