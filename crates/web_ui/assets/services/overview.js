// @ts-check
// The state of everything, for the table of services and the home page. The number of queries does not depend on the jobs.

import { api } from "../base.js";
import { fieldOf, labelsOf } from "../entity.js";
import { selectorOf } from "../series.js";
import { loadReadings } from "./checks.js";
import { findSubjects, isService, loadMappings, matchersAmong, unitLabels } from "./discovery.js";
import { assignAlerts, loadFiring } from "./entities.js";
import { findShared, loadCurrent, loadDoubts, loadHistory, loadIntervals, SIGNALS } from "./history.js";
import { currentWindow } from "./interval.js";
import { grouping, queryAt } from "./queries.js";
import { acceptsAll, equalTo, keyOf, matcherText, oneOf, orAbsent } from "./selectors.js";
import {
  contraryCounter,
  current,
  isSignificant,
  lowerQuartileBefore,
  ratioOf,
  shownRatio,
  stateOf,
  STATES,
} from "./state.js";
import { assignRates, loadStatusRates, worstCounter } from "./statuses.js";
import { assignTargets, silentWithin } from "./targets.js";

/**
 * @typedef {import("./discovery.js").Service} Service
 * @typedef {import("./conventions.js").Mapping} Mapping
 * @typedef {import("./state.js").Row} Row
 * @typedef {{rows: Row[], mappings: Mapping[], failures: string[], warnings: string[]}} Overview
 * @typedef {<T, F>(request: Promise<T>, fallback: F) => Promise<T | F>} Attempt
 */

const DAY_MS = 864e5;
/** How long an instant query finds a sample, by default. */
const LOOKBACK_MS = 300e3;
const NOT_AN_ALERT = '__name__!~"ALERTS|ALERTS_FOR_STATE"';

const targetLabels = () => [...unitLabels(), "instance"];

/**
 * Worst first. Healthy rows keep their order from one refresh to the next.
 * @param {Row} a
 * @param {Row} b
 */
function compareRows(a, b) {
  const order = Object.keys(STATES);
  const errors = (/** @type {Row} */ row) =>
    row.level === "good" ? 0 : (contraryCounter(row)?.ratio ?? (current(row.errorRatio) || 0));
  const name = (/** @type {Row} */ { job, labels }) => [job, ...Object.values(labels)].join(" ");
  return (
    order.indexOf(a.state) - order.indexOf(b.state) ||
    errors(b) - errors(a) ||
    Number(a.isIsobar) - Number(b.isIsobar) ||
    name(a).localeCompare(name(b), undefined, { numeric: true })
  );
}

/**
 * The query for `up`, also of the jobs that are scraped too rarely for an instant query to always find it.
 * @param {Map<Service, number>} intervals
 */
function currentTargetsQuery(intervals) {
  const rare = [...intervals].filter(([, interval]) => interval >= LOOKBACK_MS);
  const ofRare = [...Map.groupBy(rare, ([, interval]) => interval)].map(([interval, same]) => {
    const jobs = same.map(([{ job }]) => job);
    return `last_over_time(up{${oneOf("job", jobs)}}[${Math.ceil((1.5 * interval) / 1000)}s])`;
  });
  return `min${grouping(targetLabels())}(${["up", ...ofRare].join(" or ")})`;
}

/**
 * Loads the signals of all services, and returns a function that gives those of one.
 * @param {Service[]} services
 * @param {{end: number, intervalOf: (service: Service) => number, warn: (text: string) => void, attempt: Attempt}} context
 */
async function loadSignals(services, { end, intervalOf, warn, attempt }) {
  const options = { end, warn, windowOf: (/** @type {Service} */ service) => currentWindow(intervalOf(service)) };
  const history = (/** @type {keyof typeof SIGNALS} */ name) =>
    attempt(loadHistory(services, SIGNALS[name], options), undefined);
  const value = (/** @type {keyof typeof SIGNALS} */ name) =>
    attempt(loadCurrent(services, SIGNALS[name], options), undefined);
  const [[requests, errors, latency, means], [usual, samples], shared, doubts] = await Promise.all([
    Promise.all([history("requests"), history("errors"), history("latency"), history("mean")]),
    Promise.all([value("usualMean"), value("samples")]),
    attempt(findShared(services, { end, intervalOf, warn }), undefined),
    attempt(loadDoubts(services, options), undefined),
  ]);

  return (/** @type {Service} */ service) => {
    const isShared = shared?.has(service) ?? false;
    // The rates of a shared series are wrong by orders of magnitude.
    const [rates, failed, quantiles, mean] = [requests, errors, latency, means].map(
      (all) => (!isShared && all?.get(service)) || [],
    );
    const uncounted = service.doubts.filter((doubt) =>
      isSignificant(
        { doubtful: isShared ? NaN : (doubts?.get(doubt) ?? NaN), errors: current(failed), requests: current(rates) },
        doubt.counter.metric !== service.counter,
        doubt.share,
      ),
    );
    const ratios = service.errors && errors ? rates.map((rate, step) => ratioOf(failed[step] ?? NaN, rate)) : [];
    return {
      isShared,
      isPresent: samples?.has(service) ?? false,
      requests: rates,
      errorRatio: ratios.map((ratio) => shownRatio(ratio, uncounted.length > 0)),
      latency: quantiles,
      mean: { now: current(mean), usual: usual?.get(service) ?? lowerQuartileBefore(mean) },
      uncounted: uncounted.map(({ description }) => description).join("; "),
      interval: intervalOf(service),
    };
  };
}

/**
 * The rows of the range, or of its last day if that is longer, as of its end. A failed query is reported, not thrown.
 * @param {{range: {start: number, end: number}, services?: Mapping[], scrapeInterval?: number}} view
 * @param {{withAlerts: boolean, filter?: import("./selectors.js").Matcher[], mappings?: Mapping[]}} options
 *   With `mappings`, the saved and the configured ones do not apply.
 * @returns {Promise<Overview>}
 */
export async function loadOverview(
  { range, services: configured, scrapeInterval = 60e3 },
  { withAlerts, filter = [], ...options },
) {
  const [failures, warnings, { end }] = [new Set(), new Set(), range];
  const warn = (/** @type {string} */ text) => void warnings.add(text);
  /** @type {Attempt} */
  const attempt = (request, fallback) =>
    request.catch((error) => {
      failures.add(error.message);
      return fallback;
    });
  const byJob = async (/** @type {string} */ query) =>
    Map.groupBy(await attempt(queryAt(query, end, warn), []), ({ metric }) => metric.job ?? "");

  const mappings = options.mappings ?? (await attempt(loadMappings(configured), configured ?? []));
  const within = { start: Math.min(range.start, end - DAY_MS) / 1000, end: end / 1000 };
  const selectedUp = selectorOf("up", ...filter.map(orAbsent).map(matcherText));
  const [subjects, { data: listed }, scraped, own, mixed] = await Promise.all([
    attempt(findSubjects({ end, mappings, filter, warn }), /** @type {import("./discovery.js").Subject[]} */ ([])),
    attempt(api("label/job/values", { ...within, "match[]": `{job!="", ${NOT_AN_ALERT}}` }), { data: [] }),
    byJob(`group${grouping(targetLabels())}(last_over_time(${selectedUp}[1h]))`),
    byJob("group by (job) (last_over_time(isobar_build_info[1d]))"),
    byJob(`count by (job) (group${grouping(["job", ...labelsOf("environment")])}(target_info)) > 1`),
  ]);

  const subjectsByJob = Map.groupBy(subjects, ({ job }) => job);
  const services = subjects.filter(isService);
  const jobs = [...new Set([...listed, ...scraped.keys(), ...subjectsByJob.keys()])];
  const others = jobs.filter((job) => !scraped.has(job) && !subjectsByJob.has(job));
  const intervals = await attempt(loadIntervals(services, { end, warn }), new Map());
  const intervalOf = (/** @type {Service} */ service) => intervals.get(service) ?? scrapeInterval;
  const servicesByJob = Map.groupBy(services, ({ job }) => job);
  const longestWindow = (/** @type {Service[]} */ some = []) =>
    currentWindow(some.reduce((most, one) => Math.max(most, intervalOf(one)), scrapeInterval));
  const windows = {
    windowOf: (/** @type {string} */ job) => longestWindow(servicesByJob.get(job)),
    longestWindow: longestWindow(services),
  };
  const ofInstances = subjects.filter(({ labels }) => labels.instance).map(({ job }) => job);
  const [up, silent, signalsOf, readings, present, firing, statusRates] = await Promise.all([
    byJob(currentTargetsQuery(intervals)),
    ofInstances.length ? byJob(silentWithin(selectorOf("up", oneOf("job", ofInstances)), "1h")) : undefined,
    loadSignals(services, { end, intervalOf, warn, attempt }),
    loadReadings(subjects, { end, window: currentWindow(scrapeInterval), filter, warn }, attempt),
    // After a failure, `others` may be every job, and this query would read every series.
    others.length && !failures.size ? byJob(`group by (job) ({${oneOf("job", others)}, ${NOT_AN_ALERT}})`) : undefined,
    withAlerts ? attempt(loadFiring(end, warn), []) : [],
    attempt(loadStatusRates(subjects, { end, filter, warn, ...windows }), undefined),
  ]);

  const ofTarget = targetLabels();
  const entries = jobs.flatMap((job) => {
    const values = new Map((up.get(job) ?? []).map(({ metric, value }) => [keyOf(metric, ofTarget), value === 1]));
    const silentKeys = new Set(silent?.get(job)?.map(({ metric }) => keyOf(metric, ofTarget)));
    const targets = (scraped.get(job) ?? []).map(({ metric }) => ({
      labels: metric,
      isUp: values.get(keyOf(metric, ofTarget)),
      isSilent: silentKeys.has(keyOf(metric, ofTarget)),
    }));
    const assignments = assignTargets(subjectsByJob.get(job) ?? [], targets);
    if (!assignments.length) assignments.push({ labels: {}, targets: [], isRemoved: false });
    const siblings = assignments.filter(({ subject }) => !subject).map(({ labels }) => labels);
    // An instance that is down has no subject, and only its target has the label `instance`.
    const isSelected = (/** @type {{labels: Record<string, string>}} */ { labels }) =>
      acceptsAll(filter, { ...labels, job });
    const selected = assignments
      .filter((assignment) => assignment.subject || [assignment, ...assignment.targets].some(isSelected))
      .map((assignment) => ({ ...assignment, job, siblings }));
    return [...assignRates(statusRates?.get(job) ?? [], selected)].map(([entry, rates]) => ({ ...entry, rates }));
  });

  /** @type {Row[]} */
  const rows = [...assignAlerts(firing, entries)].map(([entry, alerts]) => {
    const { job, subject, labels, targets: all, isRemoved, siblings, rates } = entry;
    const [service, targets] = [isService(subject) ? subject : undefined, all.filter(({ isUp }) => isUp !== undefined)];
    const matchers = subject?.matchers ?? [...equalTo({ job }), ...matchersAmong(labels, siblings)];
    const signals = service && signalsOf(service);
    const worst = (/** @type {boolean} */ isServed) => {
      const counted = signals?.isShared ? [] : rates.filter((one) => one.isServed === isServed);
      return worstCounter(counted, current(signals?.requests ?? []));
    };
    /** @type {import("./state.js").Facts} */
    const facts = {
      ...{ job, labels, subject, service, isRemoved, matchers, targetMatchers: subject?.targetMatchers ?? matchers },
      targets: targets.length ? { up: targets.filter(({ isUp }) => isUp).length, total: targets.length } : undefined,
      hadTargets: all.length > 0,
      isIsobar: own.has(job),
      isIncomplete: failures.size > 0,
      isMixed: mixed.has(job) && !fieldOf(labels, "environment"),
      alerts,
      readings: (subject && readings.get(subject)) ?? [],
      worstCounter: worst(true),
      doubtfulCounter: worst(false),
      ...{ isShared: false, isPresent: present?.has(job) ?? false, uncounted: "", interval: scrapeInterval },
      ...{ requests: [], errorRatio: [], latency: [], mean: { now: NaN, usual: NaN } },
      ...signals,
    };
    const [state, reason] = stateOf(facts);
    return { ...facts, state, reason, level: STATES[state] };
  });
  return { rows: rows.sort(compareRows), mappings, failures: [...failures], warnings: [...warnings] };
}
