// @ts-check
// What the name of a metric with a status says about the requests that it counts.

import { anchored } from "./names.js";

/** @type {(words: string) => string} Matches a name that has one of the words, and not just their letters. */
const having = (words) => `(.*[_.])?(${words})([_.].*)?`;

const REQUESTS = "requests?|reqs?|rq|responses?|repl(y|ies)";
const PROTOCOLS = "https?|rest|g?rpc|connect|twirp";
const DIRECTIONS = "outgoing|outbound|egress|upstream";
const IN_FLIGHT = "active|in_?flight|in_?progress";

/**
 * Metrics that have a status, but do not count the requests that their target serves. A word such as `client` or `active`
 * may be part of a product's name, so it decides only beside the word that it describes.
 */
export const OTHER_METRICS = [
  "ALERTS(_FOR_STATE)?|.*:.*",
  ".*[_.](sum|created|info|max|min|avg|mean|rate|ratio|gsum|gcount)",
  ".*[_.](seconds|milliseconds|bytes)_total",
  having(`(${IN_FLIGHT})[_.](${REQUESTS}|calls|count|seconds|milliseconds)`),
  having(`(${REQUESTS})[_.](${IN_FLIGHT})`),
  `.*[_.](${IN_FLIGHT})`,
  having(`(${PROTOCOLS})[_.]?client|webclient|okhttp|feign`),
  having(`(${DIRECTIONS})([_.](${PROTOCOLS}|api))?[_.](${REQUESTS}|calls?|duration|latency)`),
  "promhttp_metric_handler_.*|envoy_listener_admin_.*|.*health_?checks?[_.].*",
].join("|");

/** Such a name could belong to a client as well as to a server. */
const EITHER_SIDE = having(`[a-z]*client|external|${DIRECTIONS}`);
const SERVING = having(`${REQUESTS}|serve[dr]?|handle[dr]|inbound|incoming|ingress`);
/** Only a server knows which of its routes has matched. */
const SERVER_ROUTES = ["http_route", "http.route", "route", "handler", "view", "url_rule"];

/**
 * Whether something says that a counter has the requests that its target serves, and nothing suggests otherwise.
 * @param {string} metric
 * @param {string[]} routes The names of its route labels.
 */
export const isServed = (metric, routes) =>
  !anchored(EITHER_SIDE).test(metric) &&
  (anchored(SERVING).test(metric) || routes.some((name) => SERVER_ROUTES.includes(name)));

/**
 * Whether the name is about requests in either direction, and not about other events such as payments.
 * @param {string} metric
 */
export const isAboutRequests = (metric) => anchored(`${SERVING}|${having(`${PROTOCOLS}|api|calls?`)}`).test(metric);

/** @param {string} metric */
export const hasCounterSuffix = (metric) => /_(total|count|bucket)$/.test(metric);

/** Dropwizard and StatsD have a metric for each status. A bare number needs a word that makes it one. */
export const NAMED_STATUS = having("[1-5]xx|(http|status|code|responses?)[_.][1-5]\\d\\d|[1-5]\\d\\d[_.]responses?");
const STATUS_IN_NAME = /(?<=^|[_.])[1-5](xx|\d\d)(?=[_.]|$)/;

/**
 * The status that a metric has in its name, or an empty text.
 * @param {string} metric
 */
export const statusInName = (metric) => (anchored(NAMED_STATUS).test(metric) && STATUS_IN_NAME.exec(metric)?.[0]) || "";

/**
 * A text that is equal for the metrics that divide the same requests by status.
 * @param {string} metric
 */
export const withoutStatus = (metric) => (statusInName(metric) ? metric.replace(STATUS_IN_NAME, "*") : metric);

const ONLY_FAILURES = having(
  "(err(or)?|fail(ed|ure)?|exception|timeout|abort(ed)?|terminat(ed|ion)|reject(ed|ion)|dropped|retrie[ds]|panic)s?",
);

/**
 * Whether a counter has no successes to compare its failures with.
 * @param {string} metric
 */
export const lacksSuccesses = (metric) => anchored(ONLY_FAILURES).test(metric) || /^[45]/.test(statusInName(metric));
