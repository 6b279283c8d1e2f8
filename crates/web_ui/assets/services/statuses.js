// @ts-check
// Finds the failing requests of a row in any counter with a status, whether or not the catalogue knows the counter.

import { api } from "../base.js";
import { labelsOf } from "../entity.js";
import { labelName } from "../series.js";
import { parseDuration } from "../time.js";
import { CATALOGUE, PROBE_ROUTES, ROUTE_LABELS } from "./catalogue.js";
import {
  hasCounterSuffix,
  isAboutRequests,
  isServed,
  lacksSuccesses,
  NAMED_STATUS,
  OTHER_METRICS,
  statusInName,
  withoutStatus,
} from "./counters.js";
import { unitLabels } from "./discovery.js";
import { anchored, familyOf } from "./names.js";
import { grouping, queryAt } from "./queries.js";
import { accepts, keyOf, literal, matcherText, oneOf, parseFilter, pick } from "./selectors.js";
import { isStatusLabel, serverFaults } from "./status.js";

/**
 * @typedef {import("./selectors.js").Labels} Labels
 * @typedef {import("./selectors.js").Matcher} Matcher
 * @typedef {import("./discovery.js").Subject} Subject
 * @typedef {object} Counter
 * @property {string} metric
 * @property {string[]} statuses The names of its status labels.
 * @property {Matcher[]} served They leave out health checks and outgoing calls.
 * @property {boolean} isServed Otherwise, it may count outgoing calls.
 * @property {string[]} by
 * @property {string[]} target The labels that identify the sender of a series.
 * @property {string} window
 * @typedef {{job: string, counter: Counter}} Found
 * @typedef {{metric: string, isServed: boolean, withFirstValues: boolean, labels: Labels, failed: number, total: number}} Rates
 *   Per second.
 * @typedef {{job: string, labels: Labels, subject?: Subject}} Owner
 * @typedef {object} Options
 * @property {number} end
 * @property {Matcher[]} filter
 * @property {(job: string) => string} windowOf
 * @property {string} longestWindow
 * @property {(text: string) => void} warn
 */

/** Such a name is that of a counter, although it has no suffix. */
const COUNTED = ".*[_.](requests|responses|replies|handled|rq_xx)";
/** A float with such a name is a measurement, and only a native histogram counts requests. */
const MEASUREMENT = ".*[_.](seconds|milliseconds|bytes|duration|latency|size|time|timestamp)";

/** @type {Matcher[]} Meshes and span metrics count both directions in one metric, and gRPC has its own health check. */
const SERVED = [
  { name: "reporter", op: "!=", value: "source" },
  ...["direction", "envoy_http_conn_manager_prefix"].map((name) => ({ name, op: "!~", value: "(outbound|egress).*" })),
  ...["span_kind", "span.kind"].map((name) => ({ name, op: "!~", value: "(?i).*(client|producer)" })),
  ...["", "grpc_", "grpc.", "rpc_", "rpc."]
    .flatMap((prefix) => [`${prefix}service`, `${prefix}method`])
    .map((name) => ({ name, op: "!~", value: "/?grpc.health.v1.Health(/.*)?" })),
];

const RPC_METHODS = ROUTE_LABELS.filter((name) => name.includes("rpc"));
/** Beside the method of an RPC, `endpoint="health"` is the port that is scraped, and no health check. */
const PATH_LABELS = [...new Set([...RPC_METHODS, ...ROUTE_LABELS, "url_path", "url.path", "http_target", "url"])];
const STATUS = "__status__";
const TERM = "__term__";

/** @type {(query: string, label: string, value: string) => string} */
const marked = (query, label, value) => `label_replace(${query}, "${label}", ${literal(value)}, "", "")`;

/** @param {string} window */
const secondsIn = (window) => Number(parseDuration(window)) / 1000;

/**
 * The catalogue's filter for a metric that it knows, which leaves out such series as those of a proxy's administration.
 * @param {string} metric
 */
function cataloguedFilter(metric) {
  const product = Object.values(CATALOGUE).find(({ requests = [], duration = [] }) =>
    [...requests, ...duration].some((pattern) => anchored(`(${pattern})(_count)?`).test(metric)),
  );
  return parseFilter(product?.filter);
}

/** @param {Subject | undefined} subject */
const mappedFilter = (subject) => parseFilter(subject?.product.mapping?.filter);

/**
 * The series whose metrics add evidence. Buckets repeat their count, and a status in a name needs a 5xx beside it.
 * @param {Labels[]} series
 */
function informative(series) {
  /** @type {(labels: Labels, rename: (metric: string) => string) => string} */
  const key = ({ job, __name__: metric }, rename) => JSON.stringify([job, rename(metric)]);
  const failing = series.filter((labels) => labels[STATUS] || statusInName(labels.__name__).startsWith("5"));
  const known = new Set(failing.map((labels) => key(labels, withoutStatus)));
  const countOf = (/** @type {string} */ metric) => withoutStatus(metric).replace(/_bucket$/, "_count");
  return series.filter((labels) => {
    const metric = labels.__name__;
    if (metric.endsWith("_bucket") && known.has(key(labels, countOf))) return false;
    return (
      labels[STATUS] || (known.has(key(labels, withoutStatus)) && (hasCounterSuffix(metric) || isAboutRequests(metric)))
    );
  });
}

/**
 * The metrics of each job with a series whose status may blame the server.
 * @param {Subject[]} subjects
 * @param {Options} options
 * @returns {Promise<Found[]>}
 */
async function findCounters(subjects, { end, filter, windowOf, longestWindow, warn }) {
  const within = { start: end / 1000 - 3600, end: end / 1000 };
  /** @type {{data: string[], warnings?: string[]}} */
  const { data: present, warnings = [] } = await api("labels", within);
  for (const text of warnings) warn(text);
  const [statuses, routes] = [present.filter(isStatusLabel), PATH_LABELS.filter((name) => present.includes(name))];

  const common = [`__name__!~${literal(OTHER_METRICS)}`, 'le=~"|.Inf"', 'quantile=""', ...filter.map(matcherText)];
  const by = grouping(["__name__", "job", ...routes]);
  const having = (/** @type {Matcher} */ matcher) =>
    `group${by}(last_over_time({${[matcherText(matcher), ...common].join(", ")}}[${longestWindow}]))`;
  const query = [
    ...statuses.map((name) => marked(having(serverFaults(name)), STATUS, name)),
    having({ name: "__name__", op: "=~", value: NAMED_STATUS }),
  ].join(" or ");
  const found = informative((await queryAt(query, end, warn)).map(({ metric }) => metric));

  const served = SERVED.filter(({ name }) => present.includes(name));
  const unit = unitLabels().filter((name) => present.includes(name) || labelsOf("region", "job").includes(name));
  const target = [...unit, "instance", ...labelsOf("pod").filter((name) => present.includes(name))];
  const subjectsByJob = Map.groupBy(subjects, ({ job }) => job);
  return [...Map.groupBy(found, (labels) => keyOf(labels, ["__name__", "job"])).values()].map((series) => {
    const { __name__: metric, job = "" } = series[0];
    const distinct = (/** @type {string[]} */ names) => [...new Set(names)].sort();
    const parts = (subjectsByJob.get(job) ?? []).flatMap((subject) => [
      ...(subject.product.split ?? []),
      ...mappedFilter(subject).map(({ name }) => name),
    ]);
    // Only the most specific label is the route. Beside it, `endpoint` is the name of a port.
    const ownRoutes = distinct(series.flatMap((labels) => routes.find((name) => labels[name]) ?? []));
    const counter = {
      metric,
      statuses: distinct(series.flatMap((labels) => labels[STATUS] ?? [])),
      served: [...served, ...ownRoutes.map((name) => ({ name, op: "!~", value: PROBE_ROUTES }))],
      isServed: isServed(metric, ownRoutes),
      by: distinct([...unit, ...parts]),
      target,
      window: windowOf(job),
    };
    return { job, counter };
  });
}

/** @type {(selector: string, window: string) => string} */
const appeared = (selector, window) => `${selector} unless count_over_time(${selector}[${window}] offset ${window})`;

/**
 * The series that appeared within the window, although their sender was already being scraped. They began at zero.
 * @param {Counter} counter
 * @param {string} selector
 * @param {{all: string, up: string}} witnesses The selectors for the whole metric, and for the scrapes of its jobs.
 */
function newSeries({ target, window }, selector, { all, up }) {
  const longer = `[${2 * secondsIn(window)}s]`;
  const scrapes = `max${grouping(target)}(count_over_time(${all}${longer}) or sum_over_time(${up}${longer}))`;
  // The samples of the latest scrape may have arrived only in part, so one missing sample proves nothing.
  const own = `count_over_time(${selector}${longer}) + 1`;
  return `(${appeared(selector, window)} and ${own} < on (${target.map(labelName).join(", ")}) group_left () ${scrapes})`;
}

/**
 * The queries for the failed requests of a counter per second, for all of them, and for whether a series of failures has
 * just appeared. One that cannot have a result is empty.
 * @param {Counter} counter
 * @param {{metrics: string, jobs: string, filter: string[]}} scope Matchers.
 * @param {boolean} withFirstValues `rate` misses the requests that a series has in its first sample.
 */
function rateQueries(counter, { metrics, jobs, filter }, withFirstValues) {
  const { metric, statuses, served, by, window } = counter;
  const scope = [metrics, jobs, ...(metric.endsWith("_bucket") ? ['le="+Inf"'] : [])];
  const counted = [
    ...served,
    ...cataloguedFilter(metric),
    // nginx's VTS module also reports the sum of all statuses.
    ...statuses.map((name) => ({ name, op: "!=", value: "total" })),
  ];
  const select = (/** @type {Matcher[]} */ ...more) =>
    `{${[...scope, ...filter, ...[...counted, ...more].map(matcherText)].join(", ")}}`;
  const rate = (/** @type {string} */ selector) => {
    const range = `${selector}[${window}]`;
    const fresh = newSeries(counter, selector, { all: `{${scope.join(", ")}}`, up: `up{${jobs}}` });
    const plain = `rate(${range})`;
    const complete = withFirstValues ? `(${fresh} / ${secondsIn(window)} or ${plain})` : plain;
    if (hasCounterSuffix(metric)) return complete;
    const native = `histogram_count(${complete})`;
    if (anchored(MEASUREMENT).test(metric)) return native;
    // Some exporters give a counter no suffix. Unlike a gauge, it falls only at a restart. A first value cannot show
    // which of the two it is, so the name must.
    return `(${native} or ${anchored(COUNTED).test(metric) ? complete : plain} unless resets(${range}) > 1)`;
  };
  /** @type {(operator: string, parts: string[]) => string} */
  const aggregate = (operator, parts) => (parts.length ? `${operator}${grouping(by)}(${parts.join(" or ")})` : "");
  const failing = statusInName(metric).startsWith("5")
    ? [select()]
    : statuses.map((name) => select(serverFaults(name, metric)));
  const recent = withFirstValues ? [] : failing.map((selector) => appeared(selector, window));
  return [aggregate("sum", failing.map(rate)), aggregate("sum", [rate(select())]), aggregate("group", recent)];
}

/** @param {Found[]} found */
const selecting = (found) => ({
  metrics: oneOf(
    "__name__",
    found.map(({ counter }) => counter.metric),
  ),
  jobs: oneOf(
    "job",
    found.map(({ job }) => job),
  ),
});

/**
 * Groups the counters that one selector can cover, because a query has a limit on its operators. `rate` drops the name of
 * a metric, so no job of a batch may have two of its metrics.
 * @param {Found[]} found
 * @param {Options} options
 */
async function loadBatches(found, { end, longestWindow, warn }) {
  const { metrics, jobs } = selecting(found);
  const query = `group by (__name__, job) (last_over_time({${metrics}, ${jobs}}[${longestWindow}]))`;
  const byJob = Map.groupBy(await queryAt(query, end, warn), ({ metric }) => metric.job ?? "");
  const shapes = Map.groupBy(found, ({ counter }) =>
    rateQueries(counter, { metrics: "", jobs: "", filter: [] }, true).join(),
  );
  return [...shapes.values()].flatMap((alike) => {
    /** @type {{members: Found[], selected: Set<string>, present: Set<string>}[]} */
    const batches = [];
    for (const [name, members] of Map.groupBy(alike, ({ counter }) => counter.metric)) {
      const names = members.flatMap(({ job }) => byJob.get(job) ?? []).map(({ metric }) => metric.__name__);
      let batch = batches.find(({ selected, present }) => !present.has(name) && !names.some((one) => selected.has(one)));
      if (!batch) batches.push((batch = { members: [], selected: new Set(), present: new Set() }));
      batch.members.push(...members);
      batch.selected.add(name);
      for (const one of names) batch.present.add(one);
    }
    return batches.map(({ members }) => members);
  });
}

/**
 * @param {Found[][]} batches
 * @param {Options} options
 * @param {boolean} withFirstValues
 * @returns {Promise<(Rates & {hasNewFailures: boolean})[]>}
 */
async function loadRates(batches, { end, filter, warn }, withFirstValues) {
  const terms = batches.flatMap((batch) =>
    rateQueries(batch[0].counter, { ...selecting(batch), filter: filter.map(matcherText) }, withFirstValues),
  );
  const query = terms.flatMap((term, position) => (term ? marked(term, TERM, String(position)) : [])).join(" or ");
  const byTerm = Map.groupBy(await queryAt(query, end, warn), ({ metric }) => Number(metric[TERM]));
  return batches.flatMap((batch, position) => {
    const [{ by }, counters] = [batch[0].counter, new Map(batch.map(({ job, counter }) => [job, counter]))];
    const [failing, totals, recent] = [0, 1, 2].map(
      (term) => new Map(byTerm.get(3 * position + term)?.map((sample) => [keyOf(sample.metric, by), sample])),
    );
    // A series with one sample has no rate.
    return [...new Map([...recent, ...totals])].map(([key, { metric: labels }]) => {
      const counter = counters.get(labels.job ?? "") ?? batch[0].counter;
      const [failed, total] = [failing, totals].map((samples) => samples.get(key)?.value ?? 0);
      return {
        metric: counter.metric,
        isServed: counter.isServed,
        withFirstValues,
        hasNewFailures: recent.has(key),
        labels: pick(labels, by),
        failed,
        total,
      };
    });
  });
}

/**
 * The rates of every counter of served requests that has failures, by job. It takes up to five requests.
 * @param {Subject[]} subjects
 * @param {Options} options
 * @returns {Promise<Map<string, Rates[]>>}
 */
export async function loadStatusRates(subjects, options) {
  const found = await findCounters(subjects, options);
  if (!found.length) return new Map();

  const batches = await loadBatches(found, options);
  const rates = await loadRates(batches, options, false);
  // First values take many operators and samples, so they are loaded only where they can add failures.
  /** @type {(job: string | undefined, metric: string) => string} */
  const key = (job = "", metric) => JSON.stringify([job, withoutStatus(metric)]);
  const recent = new Set(rates.filter((one) => one.hasNewFailures).map(({ labels, metric }) => key(labels.job, metric)));
  const affected = batches
    .map((batch) => batch.filter(({ job, counter }) => recent.has(key(job, counter.metric))))
    .filter(({ length }) => length);
  if (affected.length) rates.push(...(await loadRates(affected, options, true)));
  return Map.groupBy(rates, ({ labels }) => labels.job ?? "");
}

/**
 * The rows of a job that some series belong to. Series that name no backend or host belong to the rows that name none
 * either, or else to all.
 * @template {Owner} T
 * @param {Labels} labels
 * @param {T[]} rows
 */
function ownersOf(labels, rows) {
  const unit = unitLabels();
  const fitting = rows.filter(
    (row) =>
      !row.subject?.product.isOutbound &&
      Object.entries(row.labels).every(([name, value]) => (labels[name] ?? value) === value),
  );
  const orAll = (/** @type {T[]} */ all, /** @type {(row: T) => boolean} */ isBetter) =>
    all.some(isBetter) ? all.filter(isBetter) : all;
  const ofUnit = orAll(fitting, (row) => keyOf({ ...row.labels, job: row.job }, unit) === keyOf(labels, unit));
  return orAll(ofUnit, (row) => Object.keys(row.labels).every((name) => labels[name]));
}

/**
 * Whether the user's mapping says that these series, or their statuses, do not count.
 * @param {Subject | undefined} subject
 * @param {Rates} rates
 */
function isOverruled(subject, { metric, labels }) {
  const { errors, requests, duration } = subject?.product.mapping ?? {};
  if (errors && (metric === requests || familyOf(metric) === duration)) return true;
  return mappedFilter(subject).some((matcher) => labels[matcher.name] && !accepts(matcher, labels[matcher.name]));
}

/**
 * Divides the rates of a job among its rows.
 * @template {Owner} T
 * @param {Rates[]} rates
 * @param {T[]} rows
 * @returns {Map<T, Rates[]>}
 */
export function assignRates(rates, rows) {
  const assigned = new Map(rows.map((row) => [row, /** @type {Rates[]} */ ([])]));
  for (const one of rates) {
    for (const row of ownersOf(one.labels, rows)) if (!isOverruled(row.subject, one)) assigned.get(row)?.push(one);
  }
  return assigned;
}

/**
 * The counter with the highest share of failures, if any has one.
 * @param {Rates[]} rates Those of one row.
 * @param {number} requests The row's requests per second, or NaN.
 * @returns {{metric: string, ratio: number} | undefined}
 */
export function worstCounter(rates, requests) {
  // A series that returns after a gap looks new. Its old successes must not dilute the failures, so both ratios count.
  const counters = Map.groupBy(rates, ({ metric, withFirstValues }) => `${withoutStatus(metric)} ${withFirstValues}`);
  const ratios = [...counters.values()].map((same) => {
    const sum = (/** @type {"failed" | "total"} */ field) => same.reduce((total, one) => total + one[field], 0);
    const total = same.every(({ metric }) => lacksSuccesses(metric)) ? Math.max(sum("total"), requests) : sum("total");
    return { metric: same.reduce((a, b) => (b.failed > a.failed ? b : a)).metric, ratio: sum("failed") / total };
  });
  return ratios.filter(({ ratio }) => ratio > 0).sort((a, b) => b.ratio - a.ratio)[0];
}
