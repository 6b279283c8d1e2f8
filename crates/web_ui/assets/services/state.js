// @ts-check
// Judges a service, host, probe, queue or database from what is known about it.

import { formatValue } from "../dashboard/units.js";
import { describeReading } from "./checks.js";
import { STEP_MS } from "./history.js";
import { headlineLatency, lastBound } from "./queries.js";

/**
 * @typedef {import("./discovery.js").Service} Service
 * @typedef {import("./selectors.js").Labels} Labels
 * @typedef {"bad" | "warn" | "unknown" | "good" | "neutral"} Level
 * @typedef {object} Measured What is known about a subject, or about targets without one.
 * @property {import("./discovery.js").Subject | undefined} subject
 * @property {Service | undefined} service The subject, if it has requests.
 * @property {{up: number, total: number} | undefined} targets
 * @property {boolean} hadTargets In the last hour.
 * @property {boolean} isRemoved Whether it is one instance among several, and its series ended with a staleness marker.
 * @property {boolean} isPresent Whether it has current series; unknown for what has only targets or checks.
 * @property {boolean} isIsobar
 * @property {boolean} isIncomplete Whether a query failed.
 * @property {boolean} isShared Whether several senders write its series.
 * @property {boolean} isMixed Whether it has several environments, and no label for them.
 * @property {Labels[]} alerts Those that fire with its labels, or about its workloads.
 * @property {import("./checks.js").Reading[]} readings
 * @property {number[]} requests The last hour, oldest first; NaN where there is no value.
 * @property {number[]} errorRatio
 * @property {{metric: string, ratio: number} | undefined} worstCounter Of all counters of its requests with a status.
 * @property {{metric: string, ratio: number} | undefined} doubtfulCounter The worst of those that may count outgoing calls.
 * @property {number[]} latency
 * @property {{now: number, usual: number}} mean Of the latency.
 * @property {string} uncounted The events that could make it unhealthy if they were counted as errors.
 * @property {number} interval The time between its samples in ms.
 * @typedef {import("./discovery.js").Identity & Measured} Facts
 * @typedef {Facts & {state: keyof typeof STATES, level: Level, reason: string}} Row
 */

/** Worst first. */
export const STATES = /** @type {const} */ ({
  down: "bad",
  failing: "bad",
  "very slow": "bad",
  "alert firing": "bad",
  "no data": "warn",
  "shared series": "warn",
  degraded: "warn",
  warning: "warn",
  slow: "warn",
  unknown: "unknown",
  healthy: "good",
  "errors unknown": "neutral",
  mixed: "neutral",
  "no traffic": "neutral",
  "no rate yet": "neutral",
  "not recognised": "neutral",
  gone: "neutral",
});

const FAILING_RATIO = 0.05;
const DEGRADED_RATIO = 0.01;
/** A quotient of rates can fall just short of a share that the counts reach exactly. */
const ROUNDING = 1e-9;
/** The mean latency must exceed its usual level by both the factor and the time. */
const SLOW = { factor: 3, seconds: 0.05 };
const VERY_SLOW = { factor: 10, seconds: 1 };
/** Below this rate, a single slow request dominates the mean. */
const MIN_TIMED_RATE = 0.05;

/** @param {number[]} points */
export const current = (points) => points.at(-1) ?? NaN;

/**
 * @param {number} ratio
 * @returns {Level}
 */
export const errorLevel = (ratio) =>
  ratio + ROUNDING >= FAILING_RATIO ? "bad" : ratio + ROUNDING >= DEGRADED_RATIO ? "warn" : "neutral";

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
 * @param {number} [share] From which they matter.
 */
export const isSignificant = ({ doubtful, errors, requests }, isSeparate, share = DEGRADED_RATIO) =>
  doubtful > 0 && ratioOf(doubtful + (isSeparate ? 0 : errors || 0), requests) >= share;

/**
 * The usual level of a new service, which has only the last hour. Most of that may be the incident.
 * @param {number[]} points
 */
export function lowerQuartileBefore(points) {
  const earlier = points.slice(0, -Math.ceil(300e3 / STEP_MS)).filter((value) => value > 0);
  return earlier.sort((a, b) => a - b)[earlier.length >> 2] ?? NaN;
}

/**
 * @param {Facts} facts
 * @param {typeof SLOW} limit
 */
function slowness({ service, mean: { now, usual }, requests, latency }, { factor, seconds }) {
  const unit = service?.unit ?? "s";
  // A mean far above the 99th percentile comes from a few downloads or streams.
  if (current(latency) < Math.min(now / 2, lastBound(service?.duration))) return "";
  const isSlow =
    now >= factor * usual && now - usual >= seconds * (unit === "ms" ? 1000 : 1) && current(requests) >= MIN_TIMED_RATE;
  return isSlow ? `requests take ${formatValue(now, unit)}, and usually ${formatValue(usual, unit)}` : "";
}

/**
 * The counter that shows worse failures than the metrics of the row do, if there is one.
 * @param {Pick<Facts, "worstCounter" | "errorRatio">} facts
 */
export function contraryCounter({ worstCounter, errorRatio }) {
  const [own, other] = [errorLevel(current(errorRatio)), errorLevel(worstCounter?.ratio ?? NaN)];
  return other !== "neutral" && other !== own && own !== "bad" ? worstCounter : undefined;
}

/**
 * The state of a subject without requests, if no check fails.
 * @param {Facts} facts
 * @returns {[keyof typeof STATES, string]}
 */
function stateOfComponent({ subject, targets, readings, isPresent }) {
  if (!subject) return targets || isPresent ? ["not recognised", "no known metrics"] : ["gone", "no recent samples"];
  const evidence = readings.filter(({ check }) => check.isEvidence);
  const missing = evidence.filter(({ value }) => Number.isNaN(value)).map(({ check }) => check.title.toLowerCase());
  // Without targets of its own, a part such as a consumer group shows only by its metrics that it is there.
  const isPart = Boolean(subject.product.split) && !subject.labels.instance;
  if ((!targets || isPart) && missing.length && missing.length === evidence.length) {
    return ["no data", "its metrics have no recent samples"];
  }
  if (missing.length) return ["errors unknown", `no value for ${missing.join(", ")}`];
  const doubts = readings.filter(({ check, value }) => check.isDoubt && value > 0);
  if (doubts.length) return ["errors unknown", doubts.map(describeReading).join("; ")];
  return evidence.length ? ["healthy", ""] : ["errors unknown", "it counts no requests"];
}

/**
 * The first state that applies, and its reason.
 * @param {Facts} facts
 * @returns {[keyof typeof STATES, string]}
 */
function firstState(facts) {
  const { service, targets, hadTargets, alerts, readings, requests, errorRatio, latency, uncounted } = facts;
  const firing = (/** @type {Level} */ level) =>
    [...new Set(alerts.filter((labels) => alertLevel(labels) === level).map(({ alertname }) => alertname))].join(", ");
  const contrary = contraryCounter(facts);
  const failure = (/** @type {Level} */ level) =>
    [
      ...(errorLevel(current(errorRatio)) === level
        ? [`${formatValue(current(errorRatio), "percentunit")} of requests fail`]
        : []),
      ...(contrary && errorLevel(contrary.ratio) === level
        ? [`${formatValue(contrary.ratio, "percentunit")} of requests fail in ${contrary.metric}`]
        : []),
      ...readings.filter((reading) => reading.level === level).map(describeReading),
    ].join("; ");

  if (targets?.up === 0) return ["down", "no target is up"];
  if (failure("bad")) return ["failing", failure("bad")];
  if (slowness(facts, VERY_SLOW)) return ["very slow", slowness(facts, VERY_SLOW)];
  if (firing("bad")) return ["alert firing", firing("bad")];
  if (facts.isShared) return ["shared series", "several senders write one series, or it restarts constantly"];
  if (targets && targets.up < targets.total) {
    return ["degraded", `${targets.total - targets.up} of ${targets.total} targets down`];
  }
  if (failure("warn")) return ["degraded", failure("warn")];
  if (facts.isIncomplete) return ["unknown", "a query failed"];
  if (hadTargets && !targets) {
    return facts.isRemoved ? ["gone", "it is no longer a target"] : ["no data", "its targets have disappeared"];
  }
  if (service && !facts.isPresent) {
    // A proxy that has restarted has no series for a backend until its first request.
    const isIdle = targets && service.product.kind === "proxy";
    return [isIdle ? "no traffic" : "no data", "its request metric has no recent samples"];
  }
  if (firing("warn")) return ["warning", firing("warn")];
  if (!service) return stateOfComponent(facts);

  if (service.duration && current(latency) >= lastBound(service.duration)) {
    return ["slow", `${headlineLatency(service.duration).name} is beyond the last bucket`];
  }
  if (slowness(facts, SLOW)) return ["slow", slowness(facts, SLOW)];
  if (uncounted) return ["errors unknown", `not counted: ${uncounted}`];
  if (Number.isNaN(current(requests))) return ["no rate yet", "no two samples, other than of health checks"];
  if (current(requests) === 0) return ["no traffic", ""];
  if (!service.errors) return ["errors unknown", ""];
  return facts.isMixed ? ["mixed", "it has several environments"] : ["healthy", ""];
}

/**
 * The state and its reason. Failures that may be those of outgoing calls rule out green, but do not blame the service.
 * @param {Facts} facts
 * @returns {[keyof typeof STATES, string]}
 */
export function stateOf(facts) {
  const [state, reason] = firstState(facts);
  const { metric = "", ratio = NaN } = facts.doubtfulCounter ?? {};
  if (errorLevel(ratio) === "neutral" || !["good", "neutral"].includes(STATES[state])) return [state, reason];
  const doubt = `${formatValue(ratio, "percentunit")} fail in ${metric}, which may count outgoing calls`;
  return [state === "healthy" ? "errors unknown" : state, [reason, doubt].filter(Boolean).join("; ")];
}
