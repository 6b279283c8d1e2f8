// @ts-check
// Suggests an entry of `isobar.services` for a job whose requests or errors are not recognised.

import { api, el, errorNote } from "../base.js";
import { copyButton } from "../parts.js";
import { labelName, quoted, selectorOf } from "../series.js";
import { familyOf, INCIDENTAL_METRICS } from "./names.js";
import { literal } from "./queries.js";

/**
 * @typedef {import("../signals.js").Service} Service
 * @typedef {import("./recognition.js").Labels} Labels
 * @typedef {Partial<Record<"requests" | "errors" | "duration" | "unit" | "saturation", string>>} Suggestion
 */

const FAILURE = /(^|[_. -])(err|fail|exception|timeout|timed.out|reject|abort|dead|drop|crash)/i;
const WORK = /request|call|quer|job|task|message|event|operation|transaction|processed|handled|done|completed|served/;
const NOT_EVENTS = /_(bytes|seconds|milliseconds)_total$/;
const BACKLOG = /queue|pending|backlog|in_?(flight|progress)|active|busy/;
const MAX_SERIES = 1000;

/**
 * The number of leading words that two metric names share.
 * @param {string} a
 * @param {string} b
 */
function sharedWords(a, b) {
  const [first, second] = [a, b].map((name) => name.split(/[_.]/));
  const position = first.findIndex((word, index) => word !== second[index]);
  return position < 0 ? first.length : position;
}

/**
 * Guesses the role of a job's metrics from their names.
 * @param {string[]} allNames
 * @param {Pick<Service, "counter" | "duration" | "unit">} [service] What is recognised already.
 * @returns {Suggestion}
 */
export function suggestMetrics(allNames, service) {
  const incidental = new RegExp(`^(?:${INCIDENTAL_METRICS})$`);
  const names = allNames.filter((name) => !incidental.test(name) && !name.endsWith("_created")).sort();
  const counters = names.filter((name) => name.endsWith("_total") && !NOT_EVENTS.test(name));
  const durations = names
    .filter((name) => name.endsWith("_sum") && /seconds|_ms_|duration|latency|time/.test(name))
    .map(familyOf);
  const score = (/** @type {string} */ name) =>
    2 * Number(WORK.test(name)) + Math.max(0, ...durations.map((duration) => sharedWords(name, duration)));

  const requests = service?.counter ?? counters.filter((name) => !FAILURE.test(name)).sort((a, b) => score(b) - score(a))[0];
  const closest = (/** @type {string[]} */ candidates) =>
    candidates.sort((a, b) => sharedWords(b, requests ?? "") - sharedWords(a, requests ?? ""))[0];
  const duration = service?.duration?.metric ?? closest(durations);
  if (!requests && !duration) return {};

  const isMilliseconds = service?.duration ? service.unit === "ms" : /milliseconds|_ms$/.test(duration ?? "");
  return {
    requests,
    errors: closest(counters.filter((name) => FAILURE.test(name) && name !== requests)),
    duration,
    unit: isMilliseconds ? "ms" : undefined,
    saturation: closest(names.filter((name) => BACKLOG.test(name) && !/_(total|bucket|sum|count)$/.test(name))),
  };
}

/**
 * A selector for the series whose label values look like failures.
 * @param {Labels[]} series
 */
export function suggestErrorSelector(series) {
  const failures = series
    .flatMap((labels) => Object.entries(labels))
    .filter(
      ([name, value]) => !["__name__", "job", "instance"].includes(name) && /^[\w -]+$/.test(value) && FAILURE.test(value),
    );
  if (!failures.length) return undefined;
  const [[label]] = failures;
  const values = [...new Set(failures.filter(([name]) => name === label).map(([, value]) => value))].sort();
  return `{${labelName(label)}${values.length > 1 ? "=~" : "="}${quoted(values.join("|"))}}`;
}

/** @param {Suggestion} suggestion */
export function mappingYaml(suggestion) {
  const scalar = (/** @type {string} */ text) => (/^\w+$/.test(text) ? text : `'${text.replaceAll("'", "''")}'`);
  const lines = Object.entries(suggestion).flatMap(([key, value]) => (value ? [`${key}: ${scalar(value)}`] : []));
  return `isobar:\n  services:\n    - ${lines.join("\n      ")}\n`;
}

/**
 * @param {string} job
 * @param {Service | undefined} service
 * @param {number} end
 * @returns {Promise<Suggestion>}
 */
async function loadSuggestion(job, service, end) {
  const [matcher, within] = [`job=${literal(job)}`, { start: end / 1000 - 3600, end: end / 1000 }];
  const names = await api("label/__name__/values", { "match[]": `{${matcher}, __name__!=""}`, ...within });
  const suggestion = suggestMetrics(names.data, service);
  if (!suggestion.requests && !suggestion.duration) return suggestion;

  const counter = selectorOf(suggestion.requests ?? `${suggestion.duration}_count`, matcher);
  const series = await api("series", { "match[]": counter, limit: MAX_SERIES, ...within });
  const uncounted = service?.doubts.find((doubt) => doubt.counter.metric !== service.counter)?.counter.metric;
  const errors = uncounted ?? suggestErrorSelector(series.data) ?? (suggestion.errors && selectorOf(suggestion.errors));
  return { ...suggestion, errors };
}

/**
 * @param {string} job
 * @param {Service | undefined} service
 * @param {number} end
 */
export async function mappingCard(job, service, end) {
  const manual = el("a", { href: "manual?page=operate/services.md#other-metric-names" }, "Other metric names");
  const contentOf = (/** @type {Suggestion} */ suggestion) => {
    if (service ? !suggestion.errors : !suggestion.requests && !suggestion.duration) {
      const missing = service
        ? "No counter or label of this job looks like errors."
        : "No metric of this job looks like requests.";
      return el("p", { class: "soft" }, `${missing} To name one yourself, see `, manual, ".");
    }
    const yaml = mappingYaml(suggestion);
    return [
      el(
        "p",
        { class: "soft" },
        "This is a guess from the names. Check it, add it to the configuration and reload. See ",
        manual,
        ".",
      ),
      el("div", { class: "snippet" }, el("pre", { class: "text" }, yaml), copyButton(yaml)),
    ];
  };
  const content = await loadSuggestion(job, service, end).then(contentOf, errorNote);
  return el("section", { class: "card mapping" }, el("h3", {}, "Suggested mapping"), content);
}
