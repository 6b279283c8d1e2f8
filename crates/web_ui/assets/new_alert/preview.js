// @ts-check
// Requests the preview of an alert or an SLO, and shows when it would have fired and who would have been notified.

import { roughly } from "../alert.js";
import { api, el, note } from "../base.js";
import { externalAlertmanagers } from "../external.js";
import { cell, counted, pill, table } from "../parts.js";
import { badges } from "../series.js";
import { routeAlert } from "../slo_state.js";
import { formatTime } from "../time.js";

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {import("./history_chart.js").Range} Range
 * @typedef {{labels: Labels, from: number, to: number, isFiring: boolean, receivers: string[]}} PastAlert
 * @typedef {object} Preview
 * @property {PastAlert[]} alerts Newest first; only the listed ones have `receivers`.
 * @property {string[]} receivers Those of the listed alerts or, without alerts, of the rule's own labels.
 * @property {string[]} warnings
 */

const MAX_LISTED = 25;

/**
 * @param {{group?: string, namespace?: string, slo?: string}} rules
 * @param {Range} range
 * @param {boolean} omitsEarlier Whether to omit the alerts that fired before the range.
 * @param {AbortSignal} signal
 * @returns {Promise<Preview>}
 */
export async function loadPreview(rules, { start, end }, omitsEarlier, signal) {
  const [{ data, warnings = [] }, external] = await Promise.all([
    api("rules_preview", { ...rules, start: start / 1000, end: end / 1000 }, { signal, post: true }),
    externalAlertmanagers(),
  ]);
  /** @type {{labels: Labels, firedAt: string, resolvedAt: string | null}[]} */
  const periods = data.alerts;
  const alerts = await Promise.all(
    periods
      .filter(({ firedAt }) => !omitsEarlier || Date.parse(firedAt) > start)
      .reverse()
      .map(async ({ labels, firedAt, resolvedAt }, at) => ({
        labels,
        from: Date.parse(firedAt),
        to: resolvedAt ? Date.parse(resolvedAt) : end,
        isFiring: !resolvedAt,
        receivers: at < MAX_LISTED ? await routeAlert(labels) : [],
      })),
  );
  const receivers = alerts.length ? alerts.flatMap((alert) => alert.receivers) : await routeAlert(data.ruleLabels[0]);
  if (external.length) warnings.push("Alerts also go to an external Alertmanager, whose routes are not known here.");
  else if (!receivers.length) {
    warnings.push("Nobody would be notified: no Alertmanager configuration is loaded. Set isobar.alertmanager_file.");
  }
  return { alerts, receivers: [...new Set(receivers)], warnings };
}

/**
 * @param {Preview} preview
 * @param {string} period Such as "in the last week".
 * @param {boolean} hasSamples
 */
export function verdictOf({ alerts, receivers }, period, hasSamples) {
  const notified = receivers.length > 0 && [
    alerts.length ? " It would have notified " : " It would notify ",
    el("b", {}, receivers.join(", ")),
    ".",
  ];
  if (!alerts.length && !hasSamples) {
    return note("warn", el("strong", {}, `There are no values ${period}, so the alert cannot be tested.`), notified);
  }
  if (!alerts.length) return note("info", el("strong", {}, `It would not have fired ${period}.`), notified);
  const now = alerts.some(({ isFiring }) => isFiring) ? ", and would be firing now" : "";
  return note("bad", el("strong", {}, `It would have fired ${counted(alerts.length, "time")} ${period}${now}.`), notified);
}

/**
 * @param {Preview} preview
 * @param {Range} range
 */
export function alertList({ alerts }, range) {
  if (!alerts.length) return null;
  const differs = (/** @type {[string, string]} */ [name, value]) => alerts.some(({ labels }) => labels[name] !== value);
  const rows = alerts
    .slice(0, MAX_LISTED)
    .map(({ labels, from, to, isFiring, receivers }) => [
      cell(from <= range.start ? "before the range" : formatTime(Math.floor(from / 1000) * 1000)),
      cell(roughly(to - from), " ", isFiring && pill("bad", "firing")),
      cell(receivers.join(", ") || "none"),
      cell(badges(Object.fromEntries(Object.entries(labels).filter((pair) => pair[0] === "severity" || differs(pair))))),
    ]);
  const omitted =
    alerts.length > rows.length &&
    el("p", { class: "hint" }, `The newest ${rows.length} of ${alerts.length.toLocaleString()} are listed.`);
  return el("div", {}, table(["Fired", "Duration", "Receivers", "Labels"], rows), omitted);
}
