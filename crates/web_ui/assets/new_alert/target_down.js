// @ts-check
// The expression of the template "Target down", for targets that are scraped and for senders that push.

import { api } from "../base.js";
import { escapeRegex } from "../dashboard/interpolate.js";
import { splitLabels } from "../entity.js";
import { quoted, selectorOf } from "../series.js";
import { isService } from "../services/discovery.js";
import { currentWindow } from "../services/interval.js";
import { grouping } from "../services/queries.js";
import { accepts, acceptsAll, equalTo, matcherText } from "../services/selectors.js";
import { silentWithin } from "../services/targets.js";

/**
 * @typedef {import("../services/selectors.js").Matcher} Matcher
 * @typedef {import("./templates.js").Topic} Topic
 */

/** Beyond this interval, a slow scrape exceeds the five minutes that a selector looks back. */
export const MAX_PLAIN_INTERVAL_MS = 4 * 60e3;
/** Each part adds a selector to the rule. */
const MAX_WATCHED_PARTS = 200;
const RUNTIME_METRICS = /^(process|jvm|go|nodejs|python|dotnet)_/;

/**
 * The latest values of `selector`, without gaps between samples, which would restart the alert's `for`.
 * @param {string} selector
 * @param {Topic} topic
 */
export const latest = (selector, { interval }) =>
  interval > MAX_PLAIN_INTERVAL_MS ? `last_over_time(${selector}[${currentWindow(interval)}])` : selector;

/**
 * Whether each instance counts, as it does for hosts. The instances of a service come and go.
 * @param {Topic["part"]} part
 */
const isEachHost = (part) => Boolean(part?.by.includes("instance") && !part.subject.labels.instance);

/**
 * The matchers for those instances of a job that push, or undefined if Isobar itself scrapes all of them. A restart
 * of Isobar removes targets without a staleness marker, so a scraped one must not count as a dead sender.
 * @param {string} job
 * @param {import("./form.js").Choices["scrapedTargets"]} scrapedTargets
 * @returns {Promise<Matcher[] | undefined>}
 */
async function findSenders(job, scrapedTargets) {
  const scraped = new Set((await scrapedTargets()).flatMap((labels) => (labels.job === job ? [labels.instance] : [])));
  if (!scraped.size) return [];
  const others = { name: "instance", op: "!~", value: [...scraped].sort().map(escapeRegex).join("|") };
  const query = `group(${selectorOf("up", `job=${quoted(job)}`, matcherText(others))})`;
  return (await api("query", { query }, { post: true })).data.result.length ? [others] : undefined;
}

/**
 * The metric that shows that a job or its part is there, and its series.
 * @param {string} job
 * @param {import("./subjects.js").Part | undefined} part
 * @param {Pick<import("./form.js").Choices, "metricsOf" | "seriesOf" | "scrapedTargets">} choices
 * @returns {Promise<Pick<Topic, "metric" | "targets" | "senders">>}
 */
export async function findTargets(job, part, { metricsOf, seriesOf, scrapedTargets }) {
  const targets = await seriesOf("up", job);
  if (targets.length) {
    return { metric: "up", targets, senders: isEachHost(part) ? await findSenders(job, scrapedTargets) : undefined };
  }

  // A sender has no metrics of requests before its first request.
  const names = (await metricsOf(job)).filter((name) => !/^ALERTS|:/.test(name));
  const steady = [names.find((name) => name === "target_info"), names.find((name) => RUNTIME_METRICS.test(name))];
  for (const metric of steady.flatMap((name) => name ?? [])) {
    const series = await seriesOf(metric, job);
    const isCovered = (/** @type {{targetMatchers: Matcher[]}} */ { targetMatchers }) =>
      series.some((labels) => acceptsAll(targetMatchers, labels));
    if ((part?.members ?? []).every(isCovered)) return { metric, targets: series, senders: [] };
  }
  const metric = isService(part?.subject) ? part.subject.counter : (names[0] ?? "up");
  return { metric, targets: await seriesOf(metric, job), senders: [] };
}

/**
 * The matchers of a topic's filter that no target can satisfy, because none has their label.
 * @param {Topic} topic
 */
const inapplicable = ({ targets, filter }) =>
  filter.filter((matcher) => targets.length && !accepts(matcher) && !targets.some((labels) => labels[matcher.name]));

/**
 * The selector of a topic's targets. A metric can have labels that its target lacks, or has with other values.
 * @param {Topic} topic
 * @param {Matcher[]} matchers
 */
function targetSelector(topic, matchers) {
  const [{ metric, targets, filter }, ignored] = [topic, inapplicable(topic)];
  const fitting = targets.map((labels) => matchers.filter((matcher) => accepts(matcher, labels[matcher.name])));
  const closest = fitting.reduce((best, one) => (one.length > best.length ? one : best), fitting[0] ?? matchers);
  return selectorOf(metric, ...[...closest, ...filter].filter((one) => !ignored.includes(one)).map(matcherText));
}

/** @param {Topic} topic */
const allTargets = (topic) => targetSelector(topic, topic.part?.subject.targetMatchers ?? equalTo({ job: topic.job }));

/**
 * The series that show that the targets or the senders of a topic are there.
 * @param {Topic} topic
 */
export const presenceOf = (topic) => latest(allTargets(topic), topic);

/**
 * The matchers of each cluster, namespace, application and environment of a topic.
 * @param {Pick<Topic, "part">} topic
 */
function unitsOf({ part }) {
  const all = (part?.members ?? []).map(({ targetMatchers }) => targetMatchers.filter(({ name }) => name !== "instance"));
  return [...Map.groupBy(all, (matchers) => JSON.stringify(matchers)).values()].map(([matchers]) => matchers);
}

/** @param {Topic} topic */
export const targetWarnings = (topic) => [
  ...inapplicable(topic).map(
    ({ name }) => `The targets have no label ${name}, so the alert ignores that part of the filter.`,
  ),
  ...(unitsOf(topic).length > MAX_WATCHED_PARTS
    ? [`The job has over ${MAX_WATCHED_PARTS} parts, so the alert does not fire for one that loses all its targets.`]
    : []),
  ...(isEachHost(topic.part) && topic.senders && topic.interval >= MAX_PLAIN_INTERVAL_MS
    ? [
        "With samples this far apart, an instance that you remove looks like one that has died. " +
          "The alert fires for both, so silence it before you remove one.",
      ]
    : []),
];

/**
 * @param {Topic} topic
 * @param {string[]} matchers Those of its own metrics.
 */
export function targetsAreUp(topic, matchers) {
  const [present, units, { metric, part, senders }] = [presenceOf(topic), unitsOf(topic), topic];
  const isWatched = units.length > 1 && units.length <= MAX_WATCHED_PARTS;
  const watched = isWatched ? units.map((unit) => latest(targetSelector(topic, unit), topic)) : [present];
  const gauge = part?.subject.product.upGauge;
  const by = ["job", ...(part?.by ?? []).filter((name) => splitLabels().includes(name) || name === "instance")];
  const grouped = (/** @type {string} */ expr) => `group${grouping(by)}(${expr})`;
  // A host that pushes cannot report its own death.
  const pushed = isEachHost(part) && senders && allTargets({ ...topic, filter: [...topic.filter, ...senders] });
  return [
    // An exporter is up also while what it watches is down.
    ...(gauge ? [latest(selectorOf(gauge, ...matchers), topic)] : []),
    metric === "up" ? present : grouped(present),
    ...[...new Set(watched)].map((selector) => `0 * absent(${selector})`),
    ...(pushed ? [`0 * (${grouped(silentWithin(pushed, "1d"))} unless ${grouped(present)})`] : []),
  ].join(" or ");
}
