// @ts-check
// Loads the data of the home page's areas. Each result lists in `gaps` what could not be loaded.

import { quorumIsLost } from "../banner.js";
import { alertmanager, api, clock, regions } from "../base.js";
import { setEntityLabels } from "../entity.js";
import { describeHeldRules } from "../held.js";
import { inRegions } from "../region_filter.js";
import { loadRoutes } from "../routes.js";
import { loadOverview } from "../services/overview.js";
import { queryAt } from "../services/queries.js";
import { loadSlos } from "../slo_state.js";
import { isRestricted as isRestrictedUser } from "../user.js";
import { limitProblems, parseQueueLags, queueProblems, rejectionProblems } from "./ingestion.js";

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {{labels: Labels, annotations: Labels, startsAt: string, isMuted: boolean, generatorURL?: string}} Alert
 * @typedef {{alerts: Alert[], pending: number, rules: number, failingRules: number, canNotify: boolean, gaps: string[]}} Alerts
 * @typedef {{total: number, down: {labels: Labels, error: string}[], gaps: string[]}} Targets
 * @typedef {object} Cluster The response of `cluster/status`.
 * @property {string} waitsFor
 * @property {string[]} notes
 * @property {number} shardsWithoutLeader
 * @property {number} underReplicatedShards
 * @property {(import("../cold_storage.js").Member & {answers: boolean, diskFull: boolean, drift: unknown[]})[]} members
 * @property {{replicas: {state: string}[]}[]} shards
 * @typedef {{name: string, available: boolean, required: boolean}} Region
 * @typedef {object} Health
 * @property {string[]} notices
 * @property {Cluster | null} cluster
 * @property {Region[]} regions
 * @property {import("./ingestion.js").Problem[]} ingestion
 * @property {boolean} isRestricted
 * @property {string[]} gaps
 */

const HOUR_MS = 36e5;
/** Scrape errors are loaded for so many jobs. */
const MAX_POOLS = 5;

/** @type {Promise<void> | undefined} */
let regionNames;

/** Makes the lists of alerts and targets cover all regions. */
function loadRegionNames() {
  regionNames ??= api("federation/regions").then(
    ({ data }) => void (regions.names = data),
    (error) => {
      regionNames = undefined;
      throw error;
    },
  );
  return regionNames;
}

/** Collects failures and warnings, so that one request does not hide the results of the others. */
function gapCollector() {
  /** @type {Set<string>} */
  const gaps = new Set();
  /** @type {(request: Promise<any>) => Promise<any>} */
  const attempt = (request) =>
    request.then(
      (response) => {
        for (const text of response?.warnings ?? []) gaps.add(text);
        return response;
      },
      (error) => void gaps.add(error.message),
    );
  return { gaps, attempt };
}

/**
 * The alerts of the Alertmanager API, which knows silences, and those of rules that it has not received.
 * @param {{labels: Labels, annotations: Labels, startsAt: string, generatorURL?: string, status: {state: string}}[]} sent
 * @param {{labels: Labels, annotations: Labels, activeAt: string, state: string}[]} ofRules
 * @returns {Alert[]}
 */
export function mergeAlerts(sent, ofRules) {
  const sentByName = Map.groupBy(sent, ({ labels }) => labels.alertname);
  // A sent alert also has the external labels.
  const wasSent = (/** @type {Labels} */ labels) =>
    sentByName
      .get(labels.alertname)
      ?.some((alert) => Object.entries(labels).every(([name, value]) => alert.labels[name] === value));
  const unsent = ofRules.filter(({ state, labels }) => state === "firing" && !wasSent(labels));
  return [
    ...sent.map(({ labels, annotations, startsAt, generatorURL, status }) => ({
      labels,
      annotations,
      startsAt,
      generatorURL,
      isMuted: status.state === "suppressed",
    })),
    ...unsent.map(({ labels, annotations, activeAt }) => ({ labels, annotations, startsAt: activeAt, isMuted: false })),
    // A watchdog always fires.
  ].filter(({ labels }) => labels.severity !== "none");
}

/** @returns {Promise<Alerts>} */
export async function loadAlerts() {
  const { gaps, attempt } = gapCollector();
  await attempt(loadRegionNames());
  const [groups, receivers, routes, external] = await Promise.all(
    [api("rules", inRegions()), alertmanager("receivers"), loadRoutes({}), api("alertmanagers")].map(attempt),
  );
  const isRouted = !receivers || receivers.length > 0 || routes?.isHidden || regions.names.length > 0;
  const sent = isRouted ? await attempt(alertmanager("alerts", { params: inRegions() })) : [];
  if (quorumIsLost()) gaps.add("Rules are not evaluated without a quorum.");
  if (!gaps.size) regions.missing().forEach((/** @type {string} */ name) => gaps.add(`region ${name} is not available`));
  for (const text of describeHeldRules(groups?.data.groups ?? [])) gaps.add(text);

  /** @type {{type: string, health: string, alerts?: Parameters<typeof mergeAlerts>[1]}[]} */
  const rules = groups?.data.groups.flatMap((/** @type {{rules: unknown[]}} */ group) => group.rules) ?? [];
  const ofRules = rules.flatMap(({ alerts }) => alerts ?? []);
  return {
    alerts: mergeAlerts(sent ?? [], ofRules),
    pending: ofRules.filter(({ state }) => state === "pending").length,
    rules: rules.filter(({ type }) => type === "alerting").length,
    // Recording rules count too, because alerts read their results.
    failingRules: rules.filter(({ health }) => health === "err").length,
    canNotify: isRouted || external?.data.activeAlertmanagers.length > 0,
    gaps: [...gaps],
  };
}

export async function loadSloEntries() {
  const { entries, warnings } = await loadSlos();
  return { entries, gaps: warnings };
}

export async function loadServices() {
  const { data: settings } = await api("status/ui");
  // The page may have been opened while the node was failing.
  setEntityLabels(settings.entityLabels);
  const now = Date.now() + clock.ahead;
  const range = { start: now - HOUR_MS, end: now };
  // Alerts have their own area, where silences apply.
  const { rows, failures, warnings } = await loadOverview({ ...settings, range }, { withAlerts: false });
  return { rows, gaps: [...failures, ...warnings] };
}

/**
 * @param {string} [scrapePool]
 * @returns {Promise<{labels: Labels, health: string, lastError: string}[]>}
 */
async function activeTargets(scrapePool) {
  await loadRegionNames();
  return (await api("targets", { ...inRegions(), state: "active", scrapePool })).data.activeTargets;
}

/**
 * Reads `up`, so it includes the targets of agents and of other regions.
 * @returns {Promise<Targets>}
 */
async function storedTargets() {
  const gaps = new Set();
  const [all, failing] = await Promise.all(
    ["count(up)", "up == 0"].map((query) => queryAt(query, undefined, (text) => gaps.add(text))),
  );

  const pools = [...new Set(failing.map(({ metric }) => metric.job))].filter(Boolean).slice(0, MAX_POOLS);
  // A target is listed as down even if its error is not available.
  const known = (await Promise.all(pools.map((pool) => activeTargets(pool).catch(() => [])))).flat();
  const keyOf = (/** @type {Labels} */ { job, instance, __region__: region }) => JSON.stringify([job, instance, region]);
  const errors = new Map(known.map(({ labels, lastError }) => [keyOf(labels), lastError]));
  const down = failing.map(({ metric }) => ({ labels: metric, error: errors.get(keyOf(metric)) ?? "" }));
  return { total: all[0]?.value ?? 0, down, gaps: [...gaps] };
}

/**
 * Where queries fail, as on an agent, the scrapers still know their own targets.
 * @returns {Promise<Targets>}
 */
export const loadTargets = () =>
  storedTargets().catch(async (error) => {
    const targets = await activeTargets();
    const down = targets
      .filter(({ health }) => health === "down")
      .map(({ labels, lastError }) => ({ labels, error: lastError }));
    return { total: targets.length, down, gaps: [error.message] };
  });

/** An agent stores no samples, so no alert can report that it fails to forward them. */
async function loadQueueLags() {
  const response = await fetch("metrics");
  if (!response.ok) throw new Error(`Failed to read the remote write queues: ${response.status} ${response.statusText}`);
  return parseQueueLags(await response.text());
}

/** @returns {Promise<Health>} */
export async function loadHealth() {
  const { gaps, attempt } = gapCollector();
  await attempt(loadRegionNames());
  // The server would reject and log each request of a tenant's user for the cluster.
  const isRestricted = isRestrictedUser();
  const [notices, limits, rejections, status, federation] = await Promise.all([
    attempt(api("notifications")),
    attempt(api("status/limits")),
    attempt(api("status/rejections", { all_tenants: true })),
    isRestricted ? undefined : attempt(api("cluster/status")),
    isRestricted || !regions.names.length ? undefined : attempt(api("federation/status")),
  ]);
  const lags = status?.data.waitsFor.startsWith("nothing: an agent") ? await attempt(loadQueueLags()) : [];
  return {
    notices: notices?.data.map((/** @type {{text: string}} */ { text }) => text) ?? [],
    // A standalone frontend belongs to no cluster.
    cluster: !status || status.data.waitsFor.startsWith("nothing: ") ? null : status.data,
    regions: federation?.data.regions ?? [],
    ingestion: [
      ...limitProblems(limits?.data.usage ?? []),
      ...rejectionProblems(rejections?.data ?? [], Date.now() + clock.ahead),
      ...queueProblems(lags ?? []),
    ],
    isRestricted,
    gaps: [...gaps],
  };
}
