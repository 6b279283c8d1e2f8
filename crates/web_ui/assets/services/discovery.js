// @ts-check
// Finds the services, hosts, probes, queues and databases among the stored series.

import { api } from "../base.js";
import { splitLabels } from "../entity.js";
import { labelName, quoted } from "../series.js";
import { PROBE_ROUTES, ROUTE_LABELS } from "./catalogue.js";
import { relevantLabels, relevantMetrics } from "./conventions.js";
import { familyOf, INCIDENTAL_METRICS } from "./names.js";
import { countOf, queryAt } from "./queries.js";
import { candidatesOf, recognise } from "./recognition.js";
import { equalTo, keyOf, matcherText, oneOf, parseFilter, pick } from "./selectors.js";

/**
 * @typedef {import("./selectors.js").Labels} Labels
 * @typedef {import("./selectors.js").Matcher} Matcher
 * @typedef {import("./recognition.js").Metrics} Metrics
 * @typedef {import("./recognition.js").Signals} Signals
 * @typedef {import("./conventions.js").Mapping} Mapping
 * @typedef {object} Identity
 * @property {string} job
 * @property {Labels} labels Those that tell it from the other parts of its job.
 * @property {Matcher[]} targetMatchers They select all series of its targets.
 * @property {Matcher[]} matchers They select its own series among the product's metrics.
 * @typedef {Identity & {product: import("./conventions.js").Convention, id: string}} Component `id` is unique in its job.
 * @typedef {object} Counted
 * @property {Matcher[]} filter Selects the requests that count.
 * @property {Set<string>} families The job's metrics that could belong to a service, without suffixes such as `_count`.
 * @typedef {Component & Signals & Counted} Service
 * @typedef {Component | Service} Subject
 * @typedef {object} Search
 * @property {number} end The time in ms up to which the last hour is searched.
 * @property {Mapping[]} mappings
 * @property {Matcher[]} [filter] Only these series are searched and counted.
 * @property {(text: string) => void} [warn]
 * @typedef {{job: string, labels: Labels, metrics: Metrics}} Unit The series with one value of `job` and each split label.
 */

/** The labels that identify a unit. */
export const unitLabels = () => ["job", ...splitLabels()];
/** Has the name of a series' route label. Grouping by the routes themselves would multiply the result. */
const ROUTE_LABEL = "__route_label__";

/**
 * @param {Subject | undefined} subject
 * @returns {subject is Service}
 */
export const isService = (subject) => subject !== undefined && "counter" in subject;

/** @param {string[]} labels */
const listOf = (labels) => [...new Set(labels)].map(labelName).join(", ");

/**
 * The mappings that the user has saved, and then those of the configuration.
 * @param {Mapping[]} [configured]
 * @returns {Promise<Mapping[]>}
 */
export async function loadMappings(configured = []) {
  const { data } = await api("mappings");
  return [...Object.entries(data).map(([name, mapping]) => ({ ...mapping, name })), ...configured];
}

/**
 * The relevant label sets of the relevant metrics.
 * @param {Required<Search>} search
 */
async function loadSeries({ end, mappings, filter, warn }) {
  const { known, plain, markers } = relevantMetrics(mappings);
  const selectorOf = (/** @type {string} */ names) => `{${[names, 'le=~"|.Inf"', ...filter.map(matcherText)].join(", ")}}`;
  const selectors = [
    `__name__=~${quoted(known)}`,
    `__name__=~${quoted(plain)}, __name__!~${quoted(INCIDENTAL_METRICS)}`,
  ].map(selectorOf);
  const { data: present } = await api(
    "labels",
    { "match[]": selectors, start: end / 1000 - 3600, end: end / 1000 },
    { post: true },
  );
  const routes = ROUTE_LABELS.filter((name) => present.includes(name));

  const { ofRequests, ofMarkers } = relevantLabels(mappings);
  const labels = ["__name__", ...unitLabels(), ...ofRequests].filter(
    (name) => name === "__name__" || present.includes(name),
  );
  const group = (/** @type {string} */ selector) => {
    const marked = routes.reduceRight(
      (query, name) => `label_replace(${query}, "${ROUTE_LABEL}", ${quoted(name)}, ${quoted(name)}, ".+")`,
      `group by (${listOf([...labels, ...routes])}) (last_over_time(${selector}[1h]))`,
    );
    return `group by (${listOf([...labels, ROUTE_LABEL])}) (${marked})`;
  };
  const queries = [
    // `or` ignores metric names unless they are listed.
    selectors.map(group).join(` or on (${listOf([...labels, ROUTE_LABEL])}) `),
    `group by (${listOf(["__name__", ...unitLabels(), ...ofMarkers])}) (last_over_time(${selectorOf(`__name__=~${quoted(markers)}`)}[1h]))`,
  ];
  return (await Promise.all(queries.map((query) => queryAt(query, end, warn)))).flat().map(({ metric }) => metric);
}

/**
 * Loads the instances that expose each counter, for the units with several candidates.
 * @param {Unit[]} units
 * @param {Required<Search>} search
 * @returns {Promise<(unit: Unit, counter: string) => string[]>}
 */
async function loadInstances(units, { end, mappings, warn }) {
  const ambiguous = units.flatMap(({ job, metrics }) => {
    const candidates = candidatesOf(metrics, mappings, job);
    return candidates.length > 1 ? candidates.map(({ signals }) => ({ job, counter: signals.counter })) : [];
  });
  if (!ambiguous.length) return () => [];

  const by = ["__name__", ...unitLabels()];
  const selector = `{${oneOf(
    "__name__",
    ambiguous.map(({ counter }) => counter),
  )}, ${oneOf(
    "job",
    ambiguous.map(({ job }) => job),
  )}}`;
  // The range is short so that the instances that a deployment has replaced soon lose their row.
  const query = `group by (${listOf([...by, "instance"])}) (last_over_time(${selector}[15m]))`;
  const samples = Map.groupBy(await queryAt(query, end, warn), ({ metric }) => keyOf(metric, by));
  return ({ job, labels }, counter) =>
    (samples.get(keyOf({ ...labels, job, __name__: counter }, by)) ?? []).map(({ metric }) => metric.instance ?? "");
}

/**
 * Fills in the bounds of the classic histograms.
 * @param {Service[]} services
 * @param {Required<Search>} search
 */
async function loadBuckets(services, { end, warn }) {
  const histograms = services.flatMap(({ job, labels, duration, routeDuration }) =>
    [duration, routeDuration].flatMap((histogram) =>
      histogram?.kind === "classic"
        ? [{ histogram, labels: { ...labels, job, __name__: `${histogram.metric}_bucket` } }]
        : [],
    ),
  );
  if (!histograms.length) return;

  const [by, names] = [["__name__", ...unitLabels()], histograms.map(({ labels }) => labels.__name__)];
  const query = `group by (${listOf([...by, "le"])}) (last_over_time({${oneOf("__name__", names)}}[1h]))`;
  const samples = Map.groupBy(await queryAt(query, end, warn), ({ metric }) => keyOf(metric, by));
  for (const { histogram, labels } of histograms) {
    histogram.buckets = (samples.get(keyOf(labels, by)) ?? [])
      .map(({ metric }) => metric.le)
      .filter((le) => Number.isFinite(Number(le)))
      .sort((a, b) => Number(a) - Number(b));
  }
}

/**
 * Matchers for `labels`, and for the absence of those that only its `siblings` have.
 * @param {Labels} labels
 * @param {Labels[]} siblings
 */
export function matchersAmong(labels, siblings) {
  const absent = Object.fromEntries([...new Set(siblings.flatMap(Object.keys))].map((name) => [name, ""]));
  return equalTo({ ...absent, ...labels });
}

/**
 * The matchers that leave out health checks and scrapes.
 * @param {Signals} signals
 * @param {Metrics} metrics
 * @param {string[]} split
 * @returns {Matcher[]}
 */
function withoutProbes({ requests, routeDuration }, metrics, split) {
  const series = [requests, routeDuration && countOf(routeDuration)].flatMap(
    (counter) => metrics.get(counter?.metric ?? "") ?? [],
  );
  const labels = new Set(series.map((one) => one[ROUTE_LABEL]).filter((name) => name && !split.includes(name)));
  return [...labels].sort().map((name) => ({ name, op: "!~", value: PROBE_ROUTES }));
}

/**
 * @param {Unit[]} units Those of one job.
 * @param {Required<Search>} search
 * @param {(unit: Unit, counter: string) => string[]} instancesOf
 * @returns {Subject[]}
 */
function subjectsOfJob(units, { mappings, filter }, instancesOf) {
  const families = new Set(units.flatMap(({ metrics }) => [...metrics.keys()].map(familyOf)));
  const anyUnit = [Object.assign({}, ...units.map(({ labels }) => labels))];
  return units.flatMap((unit) => {
    const { job, metrics } = unit;
    const targetMatchers = [...equalTo({ job }), ...matchersAmong(unit.labels, anyUnit)];
    const found = recognise(metrics, mappings, job, (counter) => instancesOf(unit, counter));
    const anyPart = new Map(found.map(({ product }) => [product.id, {}]));
    found.forEach(({ product, labels }) => Object.assign(anyPart.get(product.id) ?? {}, labels));

    return found.map(({ product, labels: own, signals }) => {
      const labels = { ...unit.labels, ...own };
      const component = {
        job,
        labels,
        product,
        id: [product.id, signals?.counter ?? [], ...equalTo(labels).map(({ name, value }) => `${name}=${value}`)]
          .flat()
          .join(" "),
        targetMatchers: own.instance ? [...targetMatchers, ...equalTo({ instance: own.instance })] : targetMatchers,
        matchers: [...targetMatchers, ...matchersAmong(own, [anyPart.get(product.id) ?? {}])],
      };
      if (!signals) return { ...component, matchers: [...component.matchers, ...filter] };
      const counted = [...parseFilter(product.filter), ...withoutProbes(signals, metrics, product.split ?? []), ...filter];
      return { ...component, ...signals, families, filter: counted };
    });
  });
}

/**
 * The subjects with samples in the last hour, by job. It takes up to five requests.
 * @param {Search} options
 * @returns {Promise<Subject[]>}
 */
export async function findSubjects({ filter = [], warn = () => {}, ...rest }) {
  const search = { ...rest, filter, warn };
  const units = [...Map.groupBy(await loadSeries(search), (labels) => keyOf(labels, unitLabels()))]
    .sort(([a], [b]) => a.localeCompare(b))
    .map(([, series]) => ({
      job: series[0].job ?? "",
      labels: pick(series[0], splitLabels()),
      metrics: Map.groupBy(series, ({ __name__: name }) => name),
    }));
  const instancesOf = await loadInstances(units, search);
  const subjects = [...Map.groupBy(units, ({ job }) => job).values()].flatMap((ofJob) =>
    subjectsOfJob(ofJob, search, instancesOf),
  );
  await loadBuckets(subjects.filter(isService), search);
  return subjects;
}
