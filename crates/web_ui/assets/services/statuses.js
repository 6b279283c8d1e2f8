// @ts-check
// Finds the failing requests of a row in any counter with a status, whether or not the catalogue knows the counter.

import { api } from "../base.js";
import { labelsOf } from "../entity.js";
import { CATALOGUE, PROBE_ROUTES, ROUTE_LABELS } from "./catalogue.js";
import { unitLabels } from "./discovery.js";
import { anchored, familyOf } from "./names.js";
import { grouping, queryAt } from "./queries.js";
import { accepts, keyOf, literal, matcherText, oneOf, parseFilter, pick } from "./selectors.js";
import { isStatusLabel, serverFaults } from "./status.js";

/**
 * @typedef {import("./selectors.js").Labels} Labels
 * @typedef {import("./selectors.js").Matcher} Matcher
 * @typedef {import("./discovery.js").Subject} Subject
 * @typedef {{metric: string, statuses: string[], served: Matcher[], by: string[], window: string}} Counter
 *   `statuses` are names of labels, and `served` leaves out health checks and outgoing calls.
 * @typedef {{job: string, counter: Counter}} Found
 * @typedef {{metric: string, labels: Labels, failed: number, total: number}} Rates Per second.
 * @typedef {{job: string, labels: Labels, subject?: Subject}} Owner
 * @typedef {object} Options
 * @property {number} end
 * @property {Matcher[]} filter
 * @property {(job: string) => string} windowOf
 * @property {string} longestWindow
 * @property {(text: string) => void} warn
 */

/** Metrics that have a status, but do not count the requests that their target serves. */
const OTHER_METRICS = [
  "ALERTS(_FOR_STATE)?|.*:.*",
  ".*[_.](sum|bucket|created|info|max|min|avg|mean|ratio|gsum|gcount)",
  ".*[_.](seconds|milliseconds|bytes)_total",
  "(.*[_.])?(active|in_?flight|in_?progress)([_.].*)?",
  "(.*[_.])?([a-z]*client|outgoing|outbound|egress|upstream|external|okhttp|feign)[_.].*",
  "promhttp_.*|envoy_listener_admin_.*|.*health_?checks?[_.].*",
].join("|");

/** A float with such a name is a measurement, and only a native histogram counts requests. */
const MEASUREMENT = ".*[_.](seconds|milliseconds|bytes|duration|latency|size|time|timestamp)";
/** Such a counter has no successes to compare its failures with. */
const ONLY_FAILURES =
  /(^|[_.])(err(or)?|fail(ed|ure)?|exception|timeout|abort(ed)?|terminat(ed|ion)|reject(ed|ion)|dropped|retrie[ds]|panic|5xx)s?([_.]|$)/;

/** @type {Matcher[]} Meshes and span metrics count both directions in one metric, and gRPC has its own health check. */
const SERVED = [
  { name: "reporter", op: "!=", value: "source" },
  ...["direction", "envoy_http_conn_manager_prefix"].map((name) => ({ name, op: "!~", value: "(outbound|egress).*" })),
  ...["span_kind", "span.kind"].map((name) => ({ name, op: "!~", value: "(?i).*(client|producer)" })),
  ...["", "grpc_", "grpc.", "rpc_", "rpc."]
    .flatMap((prefix) => [`${prefix}service`, `${prefix}method`])
    .map((name) => ({ name, op: "!~", value: "/?grpc.health.v1.Health(/.*)?" })),
];

const PATH_LABELS = [...ROUTE_LABELS, "url_path", "url.path", "http_target", "url"];
const STATUS = "__status__";
const TERM = "__term__";

/** @type {(query: string, label: string, value: string) => string} */
const marked = (query, label, value) => `label_replace(${query}, "${label}", ${literal(value)}, "", "")`;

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
  if (!statuses.length) return [];

  const common = [`__name__!~${literal(OTHER_METRICS)}`, 'le=""', 'quantile=""', ...filter.map(matcherText)];
  const queries = statuses.map((name) => {
    const selector = `{${[matcherText(serverFaults(name)), ...common].join(", ")}}`;
    const by = grouping(["__name__", "job", ...routes]);
    return marked(`group${by}(last_over_time(${selector}[${longestWindow}]))`, STATUS, name);
  });
  const found = (await queryAt(queries.join(" or "), end, warn)).map(({ metric }) => metric);

  const served = SERVED.filter(({ name }) => present.includes(name));
  const unit = unitLabels().filter((name) => present.includes(name) || labelsOf("region", "job").includes(name));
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
      statuses: distinct(series.map((labels) => labels[STATUS])),
      served: [...served, ...ownRoutes.map((name) => ({ name, op: "!~", value: PROBE_ROUTES }))],
      by: distinct([...unit, ...parts]),
      window: windowOf(job),
    };
    return { job, counter };
  });
}

/**
 * The queries for the failed requests of a counter per second, and for all of them.
 * @param {Counter} counter
 * @param {string[]} scope The matchers for the metric and the jobs.
 */
function rateQueries({ metric, statuses, served, by, window }, scope) {
  const counted = [
    ...served,
    ...cataloguedFilter(metric),
    // nginx's VTS module also reports the sum of all statuses.
    ...statuses.map((name) => ({ name, op: "!=", value: "total" })),
  ];
  const rate = (/** @type {Matcher[]} */ ...more) => {
    const range = `{${[...scope, ...[...counted, ...more].map(matcherText)].join(", ")}}[${window}]`;
    if (/_(total|count)$/.test(metric)) return `rate(${range})`;
    const native = `histogram_count(rate(${range}))`;
    // Some exporters give a counter no suffix. Unlike a gauge, it falls only at a restart.
    return anchored(MEASUREMENT).test(metric) ? native : `(${native} or rate(${range}) unless resets(${range}) > 1)`;
  };
  const failed = statuses.map((name) => rate(serverFaults(name, metric))).join(" or ");
  return [`sum${grouping(by)}(${failed})`, `sum${grouping(by)}(${rate()})`];
}

/** @param {Found[]} found */
const selecting = (found) => [
  oneOf(
    "__name__",
    found.map(({ counter }) => counter.metric),
  ),
  oneOf(
    "job",
    found.map(({ job }) => job),
  ),
];

/**
 * Groups the counters that one selector can cover, because a query has a limit on its operators. `rate` drops the name of
 * a metric, so no job of a batch may have two of its metrics.
 * @param {Found[]} found
 * @param {Options} options
 */
async function loadBatches(found, { end, longestWindow, warn }) {
  const query = `group by (__name__, job) (last_over_time({${selecting(found).join(", ")}}[${longestWindow}]))`;
  const byJob = Map.groupBy(await queryAt(query, end, warn), ({ metric }) => metric.job ?? "");
  const shapes = Map.groupBy(found, ({ counter }) => rateQueries(counter, []).join());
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
 * The rates of every counter of served requests that has failures, by job. It takes up to four requests.
 * @param {Subject[]} subjects
 * @param {Options} options
 * @returns {Promise<Map<string, Rates[]>>}
 */
export async function loadStatusRates(subjects, options) {
  const found = await findCounters(subjects, options);
  if (!found.length) return new Map();

  const batches = await loadBatches(found, options);
  const terms = batches.flatMap((batch) =>
    rateQueries(batch[0].counter, [...selecting(batch), ...options.filter.map(matcherText)]),
  );
  const query = terms.map((term, position) => marked(term, TERM, String(position))).join(" or ");
  const byTerm = Map.groupBy(await queryAt(query, options.end, options.warn), ({ metric }) => Number(metric[TERM]));
  const rates = batches.flatMap((batch, position) => {
    const [{ by }, metrics] = [batch[0].counter, new Map(batch.map(({ job, counter }) => [job, counter.metric]))];
    const failing = new Map(byTerm.get(2 * position)?.map(({ metric, value }) => [keyOf(metric, by), value]));
    return (byTerm.get(2 * position + 1) ?? []).map(({ metric: labels, value: total }) => ({
      metric: metrics.get(labels.job ?? "") ?? "",
      labels: pick(labels, by),
      failed: failing.get(keyOf(labels, by)) ?? 0,
      total,
    }));
  });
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
  const ratios = [...Map.groupBy(rates, ({ metric }) => metric)].map(([metric, same]) => {
    const sum = (/** @type {"failed" | "total"} */ field) => same.reduce((total, one) => total + one[field], 0);
    const total = ONLY_FAILURES.test(metric) ? Math.max(sum("total"), requests) : sum("total");
    return { metric, ratio: sum("failed") / total };
  });
  return ratios.filter(({ ratio }) => ratio > 0).sort((a, b) => b.ratio - a.ratio)[0];
}
