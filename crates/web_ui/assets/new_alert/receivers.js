// @ts-check
// Finds the receivers of a previewed alert: of each time that it fired, and of the series that have not fired yet.

import { externalAlertmanagers } from "../external.js";
import { parseMatchers } from "../matchers.js";
import { loadRoutes, routeAlert } from "../routes.js";
import { probeAlerts, probeQuery } from "./series_probe.js";

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {object} Routing
 * @property {(labels: Labels) => string[] | undefined} receiversOf Undefined for an alert beyond the limit.
 * @property {string[]} past The receivers of the alerts that fired.
 * @property {string[]} possible Those of the other alerts that the rule can produce.
 * @property {boolean} isHidden Whether the operator's routes apply, which the user cannot see.
 * @property {string[]} warnings
 */

/** Each label set takes a request. */
const MAX_LABEL_SETS = 100;

/**
 * The names of the labels that a routing tree matches on.
 * @param {import("../routes.js").Route} route
 * @returns {string[]}
 */
const routedLabels = ({ matchers, routes }) => [
  ...matchers.flatMap((text) => parseMatchers(text)?.map((/** @type {{name: string}} */ { name }) => name) ?? []),
  ...routes.flatMap(routedLabels),
];

/**
 * Routes each distinct combination of the labels `names` once, up to the limit.
 * @param {Labels[]} alerts
 * @param {string[]} names
 */
async function routeDistinct(alerts, names) {
  const keyOf = (/** @type {Labels} */ labels) => JSON.stringify(names.map((name) => labels[name] ?? ""));
  const groups = [...Map.groupBy(alerts, keyOf)];
  const routed = await Promise.all(groups.slice(0, MAX_LABEL_SETS).map(([, [labels]]) => routeAlert(labels)));
  const byKey = new Map(routed.map((receivers, position) => [groups[position][0], receivers]));
  return {
    receiversOf: (/** @type {Labels} */ labels) => byKey.get(keyOf(labels)),
    isComplete: groups.length === byKey.size,
  };
}

/**
 * @param {Pick<import("./form.js").Draft, "series" | "presence" | "rulesThatFireFor">} draft
 * @param {Labels} ruleLabels The labels that come from no series.
 * @param {Labels[]} fired Newest first.
 * @param {AbortSignal} signal
 * @returns {Promise<Routing>}
 */
export async function loadRouting({ series, presence, rulesThatFireFor }, ruleLabels, fired, signal) {
  const [root, external] = await Promise.all([loadRoutes(ruleLabels), externalAlertmanagers()]);
  const warnings = external.length ? ["Alerts also go to an external Alertmanager, whose routes are not known here."] : [];
  if (root?.isHidden || !root?.receiver) {
    if (!root?.isHidden && !external.length) {
      warnings.push("Nobody would be notified: no Alertmanager configuration is loaded. Set isobar.alertmanager_file.");
    }
    const receivers = await routeAlert(ruleLabels);
    return { receiversOf: () => receivers, past: [], possible: [], isHidden: Boolean(root?.isHidden), warnings };
  }

  const routed = [...new Set(routedLabels(root))];
  // The server derives `exported_tenant` from a series' `tenant`.
  const names = [...new Set([...routed, "tenant"])];
  const probe = rulesThatFireFor?.(`topk(${MAX_LABEL_SETS + 1}, ${probeQuery(series, names)})`);
  // Without the probe, the rest of the preview is still right.
  const current = probe ? await probeAlerts(probe, signal).catch(() => []) : [ruleLabels];
  const unknown = routed.filter((name) => !(name in ruleLabels));
  if (!current.length && unknown.length) {
    warnings.push(`The receivers can differ: routes depend on ${unknown.join(", ")}, and no current series was found.`);
  }

  const { receiversOf, isComplete } = await routeDistinct([ruleLabels, ...fired, ...current], names);
  if (!isComplete) warnings.push(`There may be more receivers: only ${MAX_LABEL_SETS} label sets were routed.`);
  const union = (/** @type {Labels[]} */ alerts) => [...new Set(alerts.flatMap((labels) => receiversOf(labels) ?? []))];
  const past = union(fired);
  const possible = union(current.length || fired.length ? current : [ruleLabels]).filter((name) => !past.includes(name));
  const ofAbsence = presence ? union([ruleLabels]) : [];
  if (ofAbsence.some((name) => !past.includes(name) && !possible.includes(name))) {
    warnings.push(`If no target is left, the alert lacks the labels of the targets, and notifies ${ofAbsence.join(", ")}.`);
  }
  return { receiversOf, past, possible, isHidden: false, warnings };
}
