// @ts-check
// Judges whether samples are being lost on their way in or out. The other areas cannot see a series that was never stored.

/**
 * @typedef {{level: import("../services/state.js").Level, text: string, href?: string}} Problem
 * @typedef {{limit: string, scope: string, used: number, max: number}} LimitUsage
 * @typedef {{reason: string, lastSeen: string}} Rejection
 * @typedef {{endpoint: string, seconds: number}} QueueLag
 */

/** These three are the values of the shipped alerts. */
const NEAR_LIMIT = 0.8;
const REJECTED_MS = 600e3;
const LAG_BAD_SECONDS = 300;
const LAG_WARN_SECONDS = 30;
/** The sender retries these, so they matter only while they continue. */
const RETRIED = ["unavailable", "too_slow", "internal"];
const RETRIED_MS = 60e3;
const LOSES_NO_SAMPLE = /exemplar|^interleaved$|^late_staleness_marker$/;

/**
 * @param {LimitUsage[]} usage
 * @returns {Problem[]}
 */
export const limitProblems = (usage) =>
  usage
    .filter(({ used, max }) => max > 0 && used >= NEAR_LIMIT * max)
    .map(({ limit, scope, used, max }) => {
      const name = `The limit ${limit}${scope && ` for ${scope}`}`;
      const state = used >= max ? "is reached, so what exceeds it is rejected" : "is nearly reached";
      const text = `${name} ${state}: ${Math.round(used).toLocaleString()} of ${max.toLocaleString()}.`;
      return { level: "warn", text, href: "manual?page=operate/limits.md" };
    });

/**
 * @param {Rejection[]} rejections
 * @param {number} now The server's time.
 * @returns {Problem[]}
 */
export function rejectionProblems(rejections, now) {
  const isRecent = (/** @type {Rejection} */ { reason, lastSeen }) =>
    now - Date.parse(lastSeen) < (RETRIED.includes(reason) ? RETRIED_MS : REJECTED_MS);
  const recent = rejections.filter((one) => isRecent(one) && !LOSES_NO_SAMPLE.test(one.reason));
  const reasons = [...new Set(recent.map(({ reason }) => reason))].join(", ");
  return reasons ? [{ level: "warn", text: `Writes were rejected recently: ${reasons}.`, href: "rejections" }] : [];
}

/**
 * The lag of each remote write queue.
 * @param {string} metrics The text of `/metrics`.
 * @returns {QueueLag[]}
 */
export const parseQueueLags = (metrics) =>
  [...metrics.matchAll(/^isobar_remote_queue_lag_seconds\{.*\burl="(.*?)".*\} (\S+)$/gm)].map(([, endpoint, value]) => ({
    endpoint,
    seconds: Number(value),
  }));

/**
 * @param {QueueLag[]} lags
 * @returns {Problem[]}
 */
export const queueProblems = (lags) =>
  lags
    .filter(({ seconds }) => seconds > LAG_WARN_SECONDS)
    .map(({ endpoint, seconds }) => ({
      level: seconds > LAG_BAD_SECONDS ? "bad" : "warn",
      text: `Remote write to ${endpoint} is ${Math.round(seconds).toLocaleString()} s behind.`,
    }));
