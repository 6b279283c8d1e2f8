// @ts-check
// Uses what the server knows about series: which service an alert describes, and which workloads run a service.

import { api } from "../base.js";
import { fieldOf, labelsOf } from "../entity.js";
import { queryAt, scopeOf } from "./queries.js";
import { keyOf } from "./selectors.js";

/**
 * @typedef {import("./selectors.js").Labels} Labels
 * @typedef {import("../entity.js").Entity} Entity
 * @typedef {{labels: Labels, entity?: Entity}} Described
 * @typedef {{job: string, labels: Labels, targets: import("./targets.js").Target[]}} Owner
 */

const FIRING = 'ALERTS{alertstate="firing"}';
/** How long an instant query finds a sample, by default. */
const LOOKBACK_MS = 300e3;
const SERVICE_FIELDS = /** @type {const} */ (["region", "location", "cluster", "environment", "namespace", "application"]);

/**
 * @param {string} selector
 * @param {number} end In ms.
 * @param {number} span In ms.
 * @returns {Promise<{data: Required<Described>[], warnings?: string[]}>}
 */
const loadEntities = (selector, end, span) =>
  api("entities", { "match[]": selector, start: (end - span) / 1000, end: end / 1000 }, { post: true });

/**
 * The alerts that fire at `end`, with what they describe.
 * @param {number} end
 * @param {(text: string) => void} warn
 * @returns {Promise<Described[]>}
 */
export async function loadFiring(end, warn) {
  const alerts = (await queryAt(FIRING, end, warn)).map(({ metric }) => metric);
  if (!alerts.length) return [];
  const { data, warnings = [] } = await loadEntities(FIRING, end, LOOKBACK_MS).catch((error) => ({
    data: [],
    warnings: [`Alerts about Kubernetes objects are shown on the row of their exporter: ${error.message}`],
  }));
  for (const text of warnings) warn(text);
  const names = [...new Set(alerts.flatMap(Object.keys))].filter((name) => name !== "__name__");
  const entities = new Map(data.map(({ labels, entity }) => [keyOf(labels, names), entity]));
  return alerts.map((labels) => ({ labels, entity: entities.get(keyOf(labels, names)) }));
}

/**
 * The rows that an alert is about.
 * @template {Owner} T
 * @param {Described} alert
 * @param {Map<string, T[]>} rowsByJob
 */
function rowsOfAlert({ labels, entity }, rowsByJob) {
  const ofJob = (/** @type {string | undefined} */ job) => (job && rowsByJob.get(job)) || [];
  const fittingBut = (/** @type {string[]} */ ...ignored) =>
    ofJob(labels.job).filter((row) =>
      Object.entries(row.labels).every(([name, value]) => ignored.includes(name) || (labels[name] ?? value) === value),
    );
  const own = fittingBut();

  if (entity?.job !== labels.job) {
    const described = ofJob(entity?.job).filter((row) =>
      SERVICE_FIELDS.every((field) => {
        const [ofRow, ofAlert] = [fieldOf(row.labels, field), entity?.[field]];
        return !ofRow || !ofAlert || ofRow === ofAlert;
      }),
    );
    // The alert has the exporter's instance, so it cannot choose among hosts.
    if (described.length && described.filter((row) => row.labels.instance).length <= 1) return described;
    // An exporter runs in another namespace than what it describes.
    return own.length ? own : fittingBut(...labelsOf("namespace"));
  }

  // An alert about a whole job, such as TargetDown, says nothing about the hosts that are up while others are down.
  const isDown = (/** @type {T} */ { targets }) => targets.some(({ isUp }) => isUp === false);
  return !labels.instance && own.some(isDown) ? own.filter((row) => !row.labels.instance || isDown(row)) : own;
}

/**
 * The labels of the alerts of each row.
 * @template {Owner} T
 * @param {Described[]} alerts
 * @param {T[]} rows
 * @returns {Map<T, Labels[]>}
 */
export function assignAlerts(alerts, rows) {
  const rowsByJob = Map.groupBy(rows, ({ job }) => job);
  const assigned = new Map(rows.map((row) => [row, /** @type {Labels[]} */ ([])]));
  for (const alert of alerts) for (const row of rowsOfAlert(alert, rowsByJob)) assigned.get(row)?.push(alert.labels);
  return assigned;
}

/**
 * The workloads that run the targets or the senders of a row, such as `Deployment checkout`.
 * @param {import("./state.js").Row} row
 * @param {number} end
 */
export async function loadWorkloads({ hadTargets, service, targetMatchers, interval }, end) {
  const metric = hadTargets ? "up" : service?.counter;
  if (!metric) return [];
  const selector = scopeOf(targetMatchers, "").select(metric, "", []);
  const { data } = await loadEntities(selector, end, Math.max(LOOKBACK_MS, 2 * interval));
  const names = data.map(({ entity }) => entity.workload && [entity.workloadKind, entity.workload].join(" ").trim());
  return [...new Set(names.flatMap((name) => name || []))].sort();
}
