// @ts-check
// Sorts the series of a request counter by their status labels into successes, failures and those that could be either.

import { escapeRegex } from "../dashboard/interpolate.js";
import { isAboutRequests } from "./counters.js";
import { anchored } from "./names.js";

/**
 * @typedef {import("./selectors.js").Labels} Labels
 * @typedef {import("./selectors.js").Matcher} Matcher
 * @typedef {object} Vocabulary The values of a label, as regular expressions that ignore case.
 * @property {string} success
 * @property {string} [rejection] Faults of the client, which are not errors of the service.
 * @property {string} failure
 * @typedef {"success" | "rejection" | "failure" | undefined} Verdict
 * @typedef {{name: string, verdictOf: (value: string) => Verdict, failure: Matcher}} StatusLabel
 * @typedef {{selectors: Matcher[][], description: string}} Unrated
 */

/** @type {Vocabulary} With 499, the client gave up, which may be the fault of either side. */
const HTTP = { success: "[1-3](\\d\\d|xx)", rejection: "4([0-8]\\d|9[0-8]|xx)", failure: "5(\\d\\d|xx)" };

/** @type {Vocabulary} */
const WORDS = {
  success: "ok|success|successful|succeeded|completed|done",
  rejection: "client_?error",
  failure: "(server_?|internal_?)?err(or)?|fail(ed|ure)?|exception|timeout",
};

/** @type {Vocabulary} Go writes `DeadlineExceeded`, and most other libraries `DEADLINE_EXCEEDED`. */
const GRPC_NAMES = {
  success: "ok",
  rejection:
    "cancell?ed|invalid_?argument|not_?found|already_?exists|permission_?denied|resource_?exhausted|failed_?precondition|aborted|out_?of_?range|unauthenticated",
  failure: "unknown|deadline_?exceeded|unimplemented|internal|unavailable|data_?loss",
};

/** @type {Vocabulary} */
const GRPC_NUMBERS = { success: "0", rejection: "1|3|[5-9]|10|11|16", failure: "2|4|1[2-5]" };

/** A client that needs a value for every label gives the successes a placeholder as their type of error. */
const NO_ERROR = `none|null|nil|no[_ -]?error|n/?a|-|false|0|${WORDS.success}`;
const ERROR_TYPE = `.*(error|exception|fail|timeout).*|_other|${HTTP.failure}`;

const HTTP_LABELS = [
  "http_response_status_code",
  "http.response.status_code",
  "http_status_code",
  "http.status_code",
  "http_status",
];
const GRPC_LABELS = [
  "grpc_code",
  "grpc_status",
  "grpc.status",
  "rpc_response_status_code",
  "rpc.response.status_code",
  "rpc_grpc_status_code",
  "rpc.grpc.status_code",
];
const GENERAL_LABELS = ["status_code", "statusCode", "response_code", "code", "status", "result", "outcome"];
const TYPE_LABELS = ["error_type", "error.type"];

/** The most specific first. */
export const STATUS_LABELS = [...HTTP_LABELS, ...GRPC_LABELS, ...GENERAL_LABELS, ...TYPE_LABELS];

/** @type {Record<string, string>} OpenTelemetry reports a request that fails without a response only by its type of error. */
const TYPE_LABEL_BESIDE = { http_response_status_code: "error_type", "http.response.status_code": "error.type" };

const MAX_LISTED_VALUES = 3;

/** The words of a status label's name, in any case and with any separators. `zip_code` and `exit_code` have others. */
const STATUS_NAME =
  /^(exported|envoy|https?|g?rpc|server|request|response|resp?|reply|return)*(status|code|result|outcome|response)+(class|group|family|range)?$/;
/** The 5xx codes that servers and proxies send. Other protocols have further ones, such as the 550 of SMTP. */
const EXISTING_5XX = "5(0\\d|1[01]|2\\d|30|9[89]|xx)";
/** These names of statuses have no other meaning, unlike `internal` and `unavailable`. */
const FAULT_NAMES = [
  "(internal )?server error|internal error|bad gateway|service unavailable|gateway timeout",
  "deadline exceeded|unimplemented|data loss",
]
  .join("|")
  .replaceAll(" ", "[ _-]?");

/**
 * Whether a label may hold an HTTP or gRPC status.
 * @param {string} name
 */
export const isStatusLabel = (name) => STATUS_NAME.test(name.toLowerCase().replace(/[_.]/g, ""));

/**
 * Selects the HTTP and gRPC statuses that blame the server, in any case, and with or without a text after the number.
 * @param {string} name That of a status label.
 * @param {string} [metric] Without it, the matcher selects those of any metric.
 * @returns {Matcher}
 */
export function serverFaults(name, metric = "http_rpc") {
  const codes = /http/i.test(name + metric) ? HTTP.failure : EXISTING_5XX;
  const patterns = [`(http[ _-]?)?${codes}([ :_-]+[a-z(].*)?`, FAULT_NAMES];
  if (/(class|group|family|range)$/i.test(name)) patterns.push("5");
  else if (/rpc/i.test(name + metric)) patterns.push(GRPC_NAMES.failure, GRPC_NUMBERS.failure);
  // HTTP libraries report a status that they do not know as UNKNOWN.
  else if (name === "code") patterns.push(GRPC_NAMES.failure);
  else if (/code|status/i.test(name) || isAboutRequests(metric)) patterns.push("internal|unavailable");
  return { name, op: "=~", value: `(?i)${patterns.join("|")}` };
}

/**
 * @param {Labels[]} series
 * @param {string} label
 */
export const valuesOf = (series, label) => [...new Set(series.map((labels) => labels[label]).filter(Boolean))].sort();

/**
 * @param {string | undefined} pattern
 * @param {string} value
 */
const matches = (pattern, value) => pattern !== undefined && anchored(pattern).test(value.toLowerCase());

/**
 * @param {Vocabulary} vocabulary
 * @param {string} value
 * @returns {Verdict}
 */
const verdictIn = (vocabulary, value) =>
  /** @type {const} */ (["success", "rejection", "failure"]).find((verdict) => matches(vocabulary[verdict], value));

/**
 * Undefined if none of the values is understood.
 * @param {string} name
 * @param {string[]} values
 * @param {boolean} isRpc Elsewhere, `0` and `unknown` need not be gRPC codes.
 * @returns {StatusLabel | undefined}
 */
function codeLabel(name, values, isRpc) {
  const known = isRpc || GRPC_LABELS.includes(name) ? [HTTP, GRPC_NAMES, GRPC_NUMBERS, WORDS] : [HTTP, WORDS];
  const vocabularyOf = (/** @type {string} */ value) => known.find((vocabulary) => verdictIn(vocabulary, value));
  const used = known.filter((vocabulary) => values.some((value) => vocabularyOf(value) === vocabulary));
  if (!used.length) return undefined;

  const verdictOf = (/** @type {string} */ value) => used.map((vocabulary) => verdictIn(vocabulary, value)).find(Boolean);
  if (used.includes(WORDS) && values.every(verdictOf)) {
    // An alert must also count a word for failure that has not occurred yet.
    const others = used.flatMap(({ success, rejection }) => [success, rejection]).join("|");
    return { name, verdictOf, failure: { name, op: "!~", value: `(?i)${others}|` } };
  }
  const failures = used.map((vocabulary) => (vocabulary === HTTP ? "5.." : vocabulary.failure)).join("|");
  return { name, verdictOf, failure: { name, op: "=~", value: /[a-z]/.test(failures) ? `(?i)${failures}` : failures } };
}

/**
 * @param {string} name
 * @param {Labels[]} series
 * @returns {StatusLabel}
 */
function typeLabel(name, series) {
  // Until the value of a success is known, any unfamiliar value could be it.
  const isSuccessKnown = series.some((labels) => !labels[name] || matches(NO_ERROR, labels[name]));
  const types = { success: `${NO_ERROR}|`, rejection: HTTP.rejection, failure: isSuccessKnown ? ".+" : ERROR_TYPE };
  const failure = isSuccessKnown
    ? { name, op: "!~", value: `(?i)${types.rejection}|${types.success}` }
    : { name, op: "=~", value: `(?i)${ERROR_TYPE}` };
  return { name, verdictOf: (value) => verdictIn(types, value), failure };
}

/**
 * The labels of which at least one value is understood, the most specific first.
 * @param {string} metric
 * @param {Labels[]} series
 */
function statusLabels(metric, series) {
  const isRpc = /(^|_)g?rpc[_.]/.test(metric);
  return STATUS_LABELS.flatMap((name) => {
    const values = valuesOf(series, name);
    if (!TYPE_LABELS.includes(name)) return codeLabel(name, values, isRpc) ?? [];
    const label = typeLabel(name, series);
    return values.some(label.verdictOf) ? label : [];
  });
}

/**
 * @param {StatusLabel[]} labels
 * @returns {Matcher[]}
 */
const without = (labels) => labels.map(({ name }) => ({ name, op: "=", value: "" }));

/**
 * The labels that leave the outcome of a series open: none if it has no status, one with an unknown value, or two that
 * contradict each other. Undefined if the outcome is clear.
 * @param {Labels} labels
 * @param {StatusLabel[]} known
 * @returns {StatusLabel[] | undefined}
 */
function unclearLabels(labels, known) {
  const [first, ...others] = known.filter(({ name }) => labels[name]);
  if (!first) return TYPE_LABELS.includes(known[0].name) ? undefined : [];
  const verdict = first.verdictOf(labels[first.name]);
  if (!verdict) return [first];
  const contrary = verdict === "success" && others.find(({ name, verdictOf }) => verdictOf(labels[name]) === "failure");
  return contrary ? [first, contrary] : undefined;
}

/**
 * @param {Labels[]} series
 * @param {StatusLabel[]} known
 * @returns {Unrated | null}
 */
function unratedOf(series, known) {
  const unclear = series.flatMap((labels) => {
    const causes = unclearLabels(labels, known);
    return causes ? [{ labels, causes }] : [];
  });
  const groups = [...Map.groupBy(unclear, ({ causes }) => causes.map(({ name }) => name).join()).values()].map((group) => {
    const [{ causes }] = group;
    const members = group.map(({ labels }) => labels);
    const matchers = causes.map(({ name }) => ({
      name,
      op: "=~",
      value: valuesOf(members, name).map(escapeRegex).join("|"),
    }));
    const texts = causes.map(({ name }) => `${name}=${valuesOf(members, name).slice(0, MAX_LISTED_VALUES).join("|")}`);
    const preceding = causes.length ? known.slice(0, known.indexOf(causes[0])) : known;
    return { selector: [...matchers, ...without(preceding)], text: texts.join(" and ") || "no status" };
  });
  if (!groups.length) return null;
  return {
    selectors: groups.map(({ selector }) => selector),
    description: `requests with ${groups.map(({ text }) => text).join(" or ")}`,
  };
}

/**
 * Each series is judged by the most specific status label that it has, since the instances of a job may differ.
 * @param {string} metric
 * @param {Labels[]} series
 * @returns {{failures: Matcher[][], rejections?: Matcher, unrated: Unrated | null} | null} Null if no status is understood.
 */
export function classifyRequests(metric, series) {
  const known = statusLabels(metric, series);
  if (!known.length) return null;

  const deciding = known.filter((label) => series.some((labels) => known.find(({ name }) => labels[name]) === label));
  const expected = TYPE_LABEL_BESIDE[deciding[0].name];
  if (expected && !deciding.some(({ name }) => name === expected)) deciding.push(typeLabel(expected, series));
  const [{ name, verdictOf }] = deciding;
  const rejected = valuesOf(series, name).filter((value) => verdictOf(value) === "rejection");
  const patterns = new Set(rejected.map((value) => (matches(HTTP.rejection, value) ? "4.." : escapeRegex(value))));
  return {
    rejections: patterns.size ? { name, op: "=~", value: [...patterns].join("|") } : undefined,
    failures: deciding.map(({ failure }, position) => [failure, ...without(deciding.slice(0, position))]),
    unrated: unratedOf(series, known),
  };
}
