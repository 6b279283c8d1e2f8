// @ts-check
// Finds the series that a stored rule would read, by previewing a rule that fires for each of them.

import { api } from "../base.js";
import { labelName } from "../series.js";

/** @typedef {{group?: string, namespace?: string, slo?: string}} Rules The parameters of a preview. */

/** A group's last evaluation precedes the newest samples, so the probe looks back from the future. */
const AHEAD_MS = 30 * 60e3;
const LAST_HOUR = "[90m:1m]";

/** The time of a probe, in seconds. */
export const probeTime = () => Math.floor((Date.now() + AHEAD_MS) / 1000);

/**
 * An expression with one series for each combination of `labels` that `series` has had in the last hour.
 * @param {string} series
 * @param {string[]} labels
 */
export const probeQuery = (series, labels) =>
  `max_over_time((group by (${labels.map(labelName).join(", ")}) (${series}))${LAST_HOUR})`;

/**
 * The labels of the alerts that fire at the time of a probe, as they would be sent.
 * @param {Rules} rules
 * @param {AbortSignal} signal
 * @returns {Promise<Record<string, string>[]>}
 */
export async function probeAlerts(rules, signal) {
  const time = probeTime();
  const { data } = await api("rules_preview", { ...rules, start: time, end: time }, { signal, post: true });
  return data.alerts.map((/** @type {{labels: Record<string, string>}} */ { labels }) => labels);
}
