// @ts-check
// Recognises the services of a job from the names and labels of its metrics.

import { escapeRegex } from "../dashboard/interpolate.js";

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {Map<string, Labels[]>} Metrics The label sets of a job's metrics by name, reduced to `relevantLabels`.
 * @typedef {{name: string, op: string, value: string}} Matcher
 * @typedef {{metric: string, matchers: Matcher[], isNative: boolean}} Counter `isNative`: the count of a native histogram.
 * @typedef {"classic" | "native" | "summary" | "mean"} Kind
 * @typedef {{metric: string, kind: Kind, quantiles: number[], buckets: string[]}} Distribution
 *   `buckets` are the finite bounds of a classic histogram, ascending.
 * @typedef {{metric: string, title: string, unit: string, isCounter: boolean}} Saturation
 * @typedef {Partial<Record<"requests" | "duration" | "saturation" | "errors" | "unit", string | null>>} Mapping
 *   An entry of `isobar.services`.
 * @typedef {object} Convention Metric names as regular expressions; earlier ones are preferred.
 * @property {string} protocol
 * @property {string[]} [requests]
 * @property {string[]} [duration]
 * @property {string[]} [routeDuration] A second distribution, if the preferred one has no route label.
 * @property {string[]} [exceptions]
 * @property {string[]} [saturation]
 * @property {string} [errors] A configured selector.
 * @property {string} [unit]
 * @typedef {object} Signals
 * @property {string} counter The name of the metric that counts requests.
 * @property {string} unit Of durations: `s` or `ms`.
 * @property {Counter} requests
 * @property {Counter | null} errors
 * @property {string} errorsNote Why errors are unknown, or why they may be miscounted.
 * @property {Counter | null} exceptions
 * @property {Distribution | null} duration
 * @property {Distribution | null} routeDuration
 * @property {Saturation | null} saturation
 */

const HTTP_STATUS = /^[1-5](\d\d|xx)$/i;
const SUCCESS_WORDS = "ok|success|successful|succeeded|completed|done";
const KNOWN_WORD = new RegExp(`^(${SUCCESS_WORDS}|err(or)?|fail(ed|ure)?|exception|timeout)$`, "i");
const WORD_LABELS = ["status", "result", "outcome"];

/** Labels with the values that mark an error of the server, the most specific first. */
const STATUS_LABELS = Object.entries({
  http_response_status_code: "5..",
  http_status_code: "5..",
  http_status: "5..",
  status_code: "5..",
  code: "5..",
  status: "5..",
  grpc_code: "Unknown|DeadlineExceeded|Unimplemented|Internal|Unavailable|DataLoss",
  rpc_response_status_code: "UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS",
  rpc_grpc_status_code: "2|4|12|13|14|15",
  error_type: ".+",
  "http.response.status_code": "5..",
  "http.status_code": "5..",
  "rpc.grpc.status_code": "2|4|12|13|14|15",
  "error.type": ".+",
});

/** @type {Convention[]} A job gets the first that it has of each protocol. A dot also matches untranslated OTLP names. */
const CONVENTIONS = [
  { protocol: "HTTP", duration: ["http.server.request.duration(_seconds)?"] },
  { protocol: "HTTP", duration: ["http.server.duration(_milliseconds)?"], unit: "ms" },
  { protocol: "HTTP", duration: ["http_server_requests_seconds"] },
  { protocol: "HTTP", duration: ["http_server_requests_milliseconds"], unit: "ms" },
  {
    protocol: "HTTP",
    requests: [
      "django_http_responses_total_by_status_view_method(_total)?",
      "django_http_responses_total_by_status(_total)?",
    ],
    duration: ["django_http_requests_latency_seconds_by_view_method"],
    exceptions: ["django_http_exceptions_total_by_type(_total)?"],
  },
  // Flask's histogram has the path and the status; its counter has only the status.
  { protocol: "HTTP", duration: ["flask_http_request_duration_seconds"] },
  // FastAPI's histogram by handler ends at 1 s, and its `highr` histogram at 60 s.
  ...["", "[a-z0-9]+_"].map((prefix) => ({
    protocol: "HTTP",
    requests: [`${prefix}http_requests?(_received)?_total`],
    duration: [`${prefix}http_request_duration_highr_seconds`, `${prefix}http_requests?_(duration|latency)_seconds`],
    routeDuration: [`${prefix}http_requests?_duration_seconds`],
  })),
  { protocol: "RPC", duration: ["rpc.server.call.duration(_seconds)?"] },
  { protocol: "RPC", duration: ["rpc.server.duration(_milliseconds)?"], unit: "ms" },
  { protocol: "RPC", requests: ["grpc_server_handled_total"], duration: ["grpc_server_handling_seconds"] },
];

const SATURATION = [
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

// Names that an application chose itself. The first group is the stem that its metrics share.
const PLAIN_REQUESTS = "(.+_)?requests?(_count)?_total";
const PLAIN_DURATION = "(.+?_)??(requests?_)?(duration|latency|processing)(_highr)?_seconds";
const PLAIN_ERRORS = "(.+?_)??(requests?_)?(errors?|failures|failed|exceptions|failed_requests)_total";
/** With more candidates, the job is probably an exporter, and any choice would be a guess. */
const MAX_PLAIN_SERVICES = 5;

/** Metrics of runtimes, of scraping and of outgoing requests, which say nothing about the work of a service. */
export const INCIDENTAL_METRICS = "(go|process|python|jvm|nodejs|promhttp|scrape|net_conntrack)_.*|(.+_)?client_.*";

/** @type {Map<string, RegExp>} */
const compiled = new Map();

/** @param {string} pattern */
function anchored(pattern) {
  if (!compiled.has(pattern)) compiled.set(pattern, new RegExp(`^(?:${pattern})$`));
  return /** @type {RegExp} */ (compiled.get(pattern));
}

/**
 * The name of the histogram or summary that a series belongs to.
 * @param {string} name
 */
export const familyOf = (name) => name.replace(/_(bucket|count|sum)$/, "");

/**
 * How the distribution `name` is exposed.
 * @param {string} name
 * @param {(name: string) => boolean} exists
 * @returns {Kind}
 */
export function kindOf(name, exists) {
  if (exists(`${name}_bucket`)) return "classic";
  if (!exists(`${name}_count`)) return "native";
  return exists(name) ? "summary" : "mean";
}

/**
 * Parses `errors` of a mapping. The server sends it as matchers in braces, with JSON strings.
 * @param {string} selector
 * @returns {{metric: string | undefined, matchers: Matcher[]}}
 */
function parseErrorSelector(selector) {
  const found = selector.matchAll(/("(?:\\.|[^"\\])*"|[^\s{,=!"]+)(=~|!~|!=|=)("(?:\\.|[^"\\])*")/g);
  const matchers = [...found].map(([, name, op, value]) => ({
    name: name.startsWith('"') ? JSON.parse(name) : name,
    op,
    value: JSON.parse(value),
  }));
  return {
    metric: matchers.find(({ name }) => name === "__name__")?.value,
    matchers: matchers.filter(({ name }) => name !== "__name__"),
  };
}

/**
 * @param {Matcher} matcher
 * @param {string} [text]
 */
function accepts({ op, value }, text = "") {
  if (!op.endsWith("~")) return (text === value) === (op === "=");
  try {
    const pattern = value.replace(/^\(\?i\)/, "");
    return new RegExp(`^(?:${pattern})$`, pattern === value ? "s" : "si").test(text) === (op === "=~");
  } catch {
    // JavaScript lacks some of RE2's syntax. Assume that such a pattern selects some value of the label.
    return text !== "";
  }
}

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
 * Regular expressions for the names of all metrics that `recognise` looks at.
 * @param {Mapping[]} mappings
 * @returns {{known: string, plain: string}} Names of `plain` count unless they are `INCIDENTAL_METRICS`.
 */
export function relevantMetrics(mappings) {
  const withSuffixes = (/** @type {string} */ pattern) => `(${pattern})(_count|_bucket)?`;
  const known = [...mappings.map(conventionOf), ...CONVENTIONS].flatMap((convention) => {
    const { requests = [], duration = [], exceptions = [], saturation = [], errors = "" } = convention;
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
  return [
    ...new Set(["__name__", "job", "quantile", ...STATUS_LABELS.map(([name]) => name), ...WORD_LABELS, ...configured]),
  ];
}

/**
 * @param {Labels[]} series
 * @param {string} label
 */
const valuesOf = (series, label) => [...new Set(series.map((labels) => labels[label]).filter(Boolean))].sort();

/**
 * The matcher for failed requests, if the series have a status label whose values are understood.
 * @param {Labels[]} series
 * @returns {Matcher | undefined}
 */
function statusMatcher(series) {
  for (const [name, value] of STATUS_LABELS) {
    // With status="failed", the pattern for HTTP codes would report that there are no errors.
    if (valuesOf(series, name).some((text) => value !== "5.." || HTTP_STATUS.test(text))) return { name, op: "=~", value };
  }
  const name = WORD_LABELS.find((label) => {
    const values = valuesOf(series, label);
    return values.length > 0 && values.every((text) => KNOWN_WORD.test(text));
  });
  // The word for a failure is unknown until the first one happens.
  return name ? { name, op: "!~", value: `(?i)${SUCCESS_WORDS}|` } : undefined;
}

/**
 * @param {string} selector
 * @param {Counter} requests
 * @param {Metrics} metrics
 * @returns {Pick<Signals, "errors" | "errorsNote">}
 */
function configuredErrors(selector, requests, metrics) {
  const { metric = requests.metric, matchers } = parseErrorSelector(selector);
  const series = metrics.get(metric) ?? [];
  const errors = { metric, matchers, isNative: metric === requests.metric && requests.isNative };
  if (series.some((labels) => matchers.every((matcher) => accepts(matcher, labels[matcher.name])))) {
    return { errors, errorsNote: "" };
  }
  if (metric !== requests.metric) return { errors: null, errorsNote: `No series of this job matches ${selector}.` };

  const unmatched = matchers.filter((matcher) => !series.some((labels) => accepts(matcher, labels[matcher.name])));
  const impossible = unmatched.find(({ name }) => name === "job" || !valuesOf(series, name).length);
  if (impossible) {
    const reason = impossible.name === "job" ? "it selects another job" : `${metric} has no label ${impossible.name}`;
    return { errors: null, errorsNote: `${selector} cannot match: ${reason}.` };
  }
  // Most clients create the series of a failure only when it first happens.
  const seen = unmatched.map(({ name }) => ` Values of ${name}: ${valuesOf(series, name).slice(0, 10).join(", ")}.`);
  return { errors, errorsNote: `No request matched ${selector} in the last hour.${seen.join("")}` };
}

/**
 * @param {string} pattern
 * @param {string} name
 */
const stemOf = (pattern, name) => anchored(pattern).exec(name)?.[1] ?? "";

/**
 * The names that match a pattern for plain names.
 * @param {string} pattern
 * @param {Iterable<string>} names
 */
const plainNames = (pattern, names) =>
  [...new Set(names)].filter((name) => anchored(pattern).test(name) && !anchored(INCIDENTAL_METRICS).test(name)).sort();

/**
 * @param {Counter} requests
 * @param {Metrics} metrics
 * @param {boolean} isOnlyService Only then does a counter with a shorter stem, such as `errors_total`, belong to it.
 * @returns {Pick<Signals, "errors" | "errorsNote">}
 */
function recognisedErrors(requests, metrics, isOnlyService) {
  const status = statusMatcher(metrics.get(requests.metric) ?? []);
  if (status) return { errors: { ...requests, matchers: [status] }, errorsNote: "" };

  const stem = stemOf(PLAIN_REQUESTS, requests.metric) || stemOf(PLAIN_DURATION, familyOf(requests.metric));
  const [metric] = plainNames(PLAIN_ERRORS, metrics.keys())
    .filter((name) => (isOnlyService ? stem.startsWith(stemOf(PLAIN_ERRORS, name)) : stem === stemOf(PLAIN_ERRORS, name)))
    .sort((a, b) => stemOf(PLAIN_ERRORS, b).length - stemOf(PLAIN_ERRORS, a).length);
  if (metric) return { errors: { metric, matchers: [], isNative: false }, errorsNote: "" };
  return { errors: null, errorsNote: "No known status label, and no error counter with series." };
}

/**
 * @param {Metrics} metrics
 * @param {Convention} convention
 * @returns {Omit<Signals, "errors" | "errorsNote"> | null}
 */
function matchConvention(metrics, convention) {
  const names = [...metrics.keys()].sort();
  const find = (/** @type {string[]} */ patterns = []) =>
    patterns.map((pattern) => names.find((name) => anchored(pattern).test(name))).find(Boolean);

  /** @type {(patterns?: string[]) => Distribution | null} */
  const distribution = (patterns = []) => {
    const metric = find(patterns.map((pattern) => `(${pattern})(_count)?`))?.replace(/_count$/, "");
    if (!metric) return null;
    const quantiles = valuesOf(metrics.get(metric) ?? [], "quantile").map(Number);
    return { metric, kind: kindOf(metric, (name) => metrics.has(name)), quantiles, buckets: [] };
  };

  const duration = distribution(convention.duration);
  const counter = find(convention.requests) ?? (duration && duration.metric + (duration.kind === "native" ? "" : "_count"));
  if (!counter) return null;

  const exceptions = find(convention.exceptions);
  const gauges = (convention.saturation ?? []).map((pattern) => ({ pattern, title: "", unit: "short", isCounter: false }));
  const [saturation = null] = [...gauges, ...SATURATION].flatMap(({ pattern, title, unit, isCounter }) => {
    const metric = find([pattern]);
    return metric ? [{ metric, title: title || metric, unit, isCounter }] : [];
  });
  return {
    counter,
    unit: convention.unit ?? "s",
    requests: { metric: counter, matchers: [], isNative: counter === duration?.metric },
    exceptions: exceptions ? { metric: exceptions, matchers: [], isNative: false } : null,
    duration,
    routeDuration: distribution(convention.routeDuration) ?? duration,
    saturation,
  };
}

/**
 * Without a count, such a name is more likely a gauge than a native histogram.
 * @param {Metrics} metrics
 */
const plainDurations = (metrics) =>
  plainNames(PLAIN_DURATION, [...metrics.keys()].filter((name) => name.endsWith("_count")).map(familyOf));

/**
 * For the only service of a job: a distribution with a shorter stem than its counter, such as `request_latency_seconds`.
 * @param {Metrics} metrics
 * @param {string} counter
 */
function generalDuration(metrics, counter) {
  const stem = stemOf(PLAIN_REQUESTS, counter);
  const name = plainDurations(metrics).findLast((one) => stem.startsWith(stemOf(PLAIN_DURATION, one)));
  const duration = name && matchConvention(metrics, { protocol: name, duration: [escapeRegex(name)] })?.duration;
  return duration ? { duration, routeDuration: duration, unit: "s" } : {};
}

/**
 * Pairs the counters and distributions with plain names.
 * @param {Metrics} metrics
 * @returns {Convention[]}
 */
function plainConventions(metrics) {
  const counters = plainNames(PLAIN_REQUESTS, metrics.keys());
  const candidates = counters.map((counter) => {
    const stem = stemOf(PLAIN_REQUESTS, counter);
    const same = plainNames(PLAIN_DURATION, [...metrics.keys()].map(familyOf))
      .filter((name) => stemOf(PLAIN_DURATION, name) === stem)
      .sort((a, b) => Number(b.includes("_highr")) - Number(a.includes("_highr")));
    return { protocol: counter, requests: [escapeRegex(counter)], duration: same.map(escapeRegex) };
  });
  const choices = [
    candidates,
    candidates.filter(({ duration }) => duration.length),
    counters.length ? [] : plainDurations(metrics).map((name) => ({ protocol: name, duration: [escapeRegex(name)] })),
  ];
  return choices.find(({ length }) => length > 0 && length <= MAX_PLAIN_SERVICES) ?? [];
}

/**
 * The services of one job: those of its mappings and known conventions, or else those with plain names.
 * @param {Metrics} metrics
 * @param {Mapping[]} mappings
 * @returns {Signals[]}
 */
export function recognise(metrics, mappings) {
  const matchAll = (/** @type {Convention[]} */ conventions) =>
    conventions.flatMap((convention) => {
      const signals = matchConvention(metrics, convention);
      return signals ? [{ convention, signals }] : [];
    });
  const known = matchAll([...mappings.map(conventionOf), ...CONVENTIONS]);
  const found = (known.length ? known : matchAll(plainConventions(metrics))).filter(
    (one, position, all) =>
      position ===
      all.findIndex(
        (other) => other.convention.protocol === one.convention.protocol || other.signals.counter === one.signals.counter,
      ),
  );
  return found.map(({ convention, signals }) => ({
    ...signals,
    ...(found.length === 1 && !signals.duration ? generalDuration(metrics, signals.counter) : {}),
    ...(convention.errors
      ? configuredErrors(convention.errors, signals.requests, metrics)
      : recognisedErrors(signals.requests, metrics, found.length === 1)),
  }));
}
