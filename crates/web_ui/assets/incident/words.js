// @ts-check
// Says in plain words what the statistics of a search have found. They never prove a cause.

import { moment } from "../alert.js";
import { el } from "../base.js";
import { formatValue } from "../dashboard/units.js";
import { counted } from "../parts.js";
import { badges } from "../series.js";
import { pick } from "../services/selectors.js";
import { isClose, isLeading } from "./facts.js";
import { keyOfThing } from "./place.js";

/**
 * @typedef {import("./search.js").Change} Change
 * @typedef {import("./search.js").Search} Search
 * @typedef {(changed: Record<string, string | number>) => string} AddressWith
 */

const MEASURES = { value: "It", rate: "The rate", mean: "The mean", p95: "The 95th percentile", median: "The median" };
const MAX_NAMED_SOURCES = 3;

/** @param {number} seconds */
const at = (seconds) => moment(seconds * 1000);

/**
 * The unit of a change's values, by the name of its metric.
 * @param {Change} change
 */
export function unitOf({ labels: { __name__: name }, measure }) {
  if (measure === "rate") return /_bytes(_total)?$/.test(name) ? "binBps" : "suffix:/s";
  const units = Object.entries({ _seconds: "s", _milliseconds: "ms", _bytes: "bytes", _ratio: "percentunit" });
  return units.find(([suffix]) => name.endsWith(suffix))?.[1] ?? "short";
}

/**
 * What a change belongs to, and the labels that say where in that it is.
 * @param {Change} change
 * @param {import("../entity.js").Entity} subject
 */
export function placeOf({ labels, where, entity }, subject = {}) {
  const { job, workloadKind = "", workload, node } = entity;
  const isOfExporter = labels.job !== job && Object.keys(entity).length > 0;
  const owner = isOfExporter ? (workload ? { [workloadKind.toLowerCase()]: workload } : { node }) : { job };
  const place = pick(entity, ["tenant", "region", "location", "cluster", "environment", "namespace"]);
  const all = { ...place, ...owner, ...pick(entity, isOfExporter ? [] : ["application"]), ...pick(labels, where) };
  return { ...(subject.cluster && { cluster: "" }), ...pick(/** @type {Record<string, string>} */ (all), Object.keys(all)) };
}

/** @param {Change} change */
export function sentenceOf(change) {
  const [before, after] = [change.before, change.after].map((value) => formatValue(value, unitOf(change)));
  const [time, subject] = [`about ${at(change.since)}`, MEASURES[change.measure]];
  const sentence = {
    appeared: `It appeared at ${time}, with ${after}`,
    vanished: `It vanished at ${time}, from ${before}`,
    rose: `${subject} rose from ${before} to ${after} at ${time}`,
    fell: `${subject} fell from ${before} to ${after} at ${time}`,
  }[change.change];
  const peers = change.isComparedWithPeers ? " The instance is new, so it is compared with the others." : "";
  return `${sentence}${change.until ? `, until ${at(change.until)}` : ""}.${peers}`;
}

/**
 * When the version of a change was deployed, if that is news.
 * @param {Change} change
 * @param {Search} search
 */
export function versionSentence({ labels }, { events }) {
  const isOwn = (/** @type {Search["events"][0]} */ event) =>
    ["job", "version"].every((name) => event.labels[name] === labels[name]) &&
    (labels.instance ?? event.labels.instance) === event.labels.instance;
  const event = events.find((one) => one.type === "version" && isOwn(one));
  return event ? ` Version ${labels.version} started at ${at(event.time)}.` : "";
}

/**
 * The changes that say more than the facts and the signal. The signal's own change stands for all that repeat it.
 * @param {Search} search
 */
export function distinctChanges({ changes }) {
  const own = changes.find(({ repeatsSignal }) => repeatsSignal);
  return changes.filter((change) => !change.repeatsFact && (!change.repeatsSignal || change === own));
}

/**
 * @param {NonNullable<import("./search.js").Signal["trend"]>} trend
 * @param {number} end
 */
function trendSentence({ perSecond, reaches }, end) {
  const course = `The signal did not change suddenly: it has been ${perSecond > 0 ? "rising" : "falling"} steadily.`;
  if (!reaches) return course;
  const [limit, left] = [formatValue(reaches.value, "short"), formatValue(reaches.time - end, "s")];
  return `${course} At this pace it reaches ${limit} in ${left}, at about ${at(reaches.time)}.`;
}

/**
 * @param {Change} change
 * @param {Search} search
 */
function changeNodes(change, search) {
  const title = search.signal?.since ? "Changed at the same time: " : "Changed most: ";
  const name = el("b", { class: "mono" }, change.labels.__name__);
  const sentence = sentenceOf(change) + versionSentence(change, search);
  return [
    change.repeatsSignal ? "The signal's own change: " : title,
    name,
    badges(placeOf(change, search.subject)),
    sentence,
  ];
}

/**
 * What the absence of further changes means.
 * @param {Search} search
 * @param {{hasLead: boolean, gaps: string[]}} context `hasLead`: whether something precedes it.
 * @param {AddressWith} addressWith
 */
function absenceNodes(search, { hasLead, gaps }, addressWith) {
  const { daily, signal, searched, start, end } = search;
  const series = `${searched.series.toLocaleString()} ${search.isEverything ? "" : "related "}series`;
  const longer = el(
    "a",
    { href: addressWith({ start: Math.floor(end - 4 * (end - start)), end: Math.floor(end) }) },
    "Search a longer period",
  );
  if (!searched.isComplete || searched.missingSources.length || gaps.length) {
    return [`No ${hasLead ? "other " : ""}change was found, but the search is incomplete. `, longer];
  }
  if (daily.length) {
    return [`Nothing ${hasLead ? "else " : ""}changed that did not also change at this time on the previous days.`];
  }
  if (hasLead) return [`Nothing else changed in ${series}.`];
  const isUnexplained = search.hasAlert || signal?.since || signal?.meetsCondition;
  return isUnexplained ? [`No explanation was found in ${series}. `, longer] : [`Nothing unusual was found in ${series}.`];
}

/** @param {Search["searched"]["missingSources"]} missing */
function missingSources(missing) {
  const [metrics, topics] = [missing.map(({ metric }) => metric).join(", "), missing.map(({ shows }) => shows).join(", ")];
  const names = missing.length > MAX_NAMED_SOURCES ? "kube-state-metrics" : metrics;
  return el(
    "span",
    { class: "soft", title: metrics },
    `Samples of ${names} are missing, so these were not checked: ${topics}.`,
  );
}

/**
 * The paragraphs beside the facts: the most relevant change or what its absence means, and what was not checked.
 * @param {Search} search
 * @param {import("./others.js").Services | undefined} services Undefined while they load.
 * @param {AddressWith} addressWith
 */
export function answerOf(search, services, addressWith) {
  const { signal, facts, searched, end } = search;
  const distinct = distinctChanges(search);
  const others = distinct.filter(({ repeatsSignal }) => !repeatsSignal);
  // Unless the signal has changed, nothing links it to the change of another service.
  const isLinked = (/** @type {Change} */ change) =>
    !search.hasAlert || !signal || signal.since ? change.relation !== "foreign" : isClose(change);
  // A failure says more than the changes of what has failed, and than those of strangers.
  const failed = facts.filter((fact) => fact.isFailure && isLeading(fact, search)).map(({ entity }) => keyOfThing(entity));
  const isEffect = (/** @type {Change} */ change) =>
    failed.includes(keyOfThing(change.entity)) || (failed.length > 0 && !isClose(change));
  const own = facts.some(isClose) ? undefined : distinct.find(({ repeatsSignal }) => repeatsSignal);
  // A part that changed less than the signal's whole metric is not where the signal changed.
  const whole = distinct.findIndex(({ repeatsSignal }) => repeatsSignal);
  const isLesserPart = (/** @type {Change} */ change) =>
    change.isSignalInput && whole >= 0 && distinct.indexOf(change) > whole;
  const first = others.find((change) => isLinked(change) && !isEffect(change) && !isLesserPart(change)) ?? own;
  const hasLead = Boolean(first || signal?.trend || facts.length || services?.red.length);
  const missing = searched.missingSources;
  return [
    signal?.trend && [trendSentence(signal.trend, end)],
    first && changeNodes(first, search),
    !hasLead && others.length > 0 && ["Only series without a known relation to the signal changed. They are listed below."],
    services && !others.length && absenceNodes(search, { hasLead, gaps: services.gaps }, addressWith),
    missing.length > 0 && [missingSources(missing)],
    services?.gaps.length && [el("span", { class: "soft" }, `Other services were not checked: ${services.gaps.join("; ")}`)],
  ].filter((nodes) => Array.isArray(nodes));
}

/**
 * The times of new versions, and of the rollouts that are close to the alert, in seconds.
 * @param {Search} search
 */
export const rolloutTimes = ({ events, facts }) =>
  [...events, ...facts.filter(isClose)].flatMap(({ type, time }) =>
    time && ["version", "rollout"].includes(type) ? [time] : [],
  );

/**
 * @param {import("./search.js").Signal} signal
 * @param {boolean} hasRollouts
 */
export function signalSentence({ since, isDaily, threshold, trend }, hasRollouts) {
  const line = `${threshold ? " The dashed line is the threshold." : ""}${hasRollouts ? " A dotted line marks a rollout." : ""}`;
  if (trend) return `It is a trend that began before the shaded period.${line}`;
  if (!since) return `It did not change clearly in the shaded period.${line}`;
  return `It changed at about ${at(since)}${isDaily ? ", as on the previous days" : ""}.${line}`;
}

/**
 * What was compared, with links to wider searches.
 * @param {Search} search
 * @param {AddressWith} addressWith
 */
export function scopeNodes({ start, end, baselineStart, baselineEnd, searched, isEverything, omittedChanges }, addressWith) {
  const now = Math.floor(Date.now() / 1000);
  const series = `${searched.series.toLocaleString()} ${isEverything ? "" : "related "}series`;
  return [
    `${at(start)} to ${at(end)} was compared with ${at(baselineStart)} to ${at(baselineEnd)}, in `,
    el("span", { title: searched.match.join("\n") }, series),
    omittedChanges ? `. ${counted(omittedChanges, "weaker change")} not shown` : "",
    ". Drag over a chart to select another period. ",
    isEverything ? null : [el("a", { href: addressWith({ all: 1 }) }, "Search all series"), " "],
    end < now - 120 ? el("a", { href: addressWith({ start: Math.floor(start), end: now }) }, "Search until now") : null,
  ];
}
