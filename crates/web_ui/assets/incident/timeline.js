// @ts-check
// The timeline of an incident: new versions, restarts, reloads and alerts.

import { moment } from "../alert.js";
import { api, el, errorNote } from "../base.js";
import { card, counted } from "../parts.js";
import { incidentLink } from "./link.js";

/**
 * @typedef {import("./search.js").Event} Event
 * @typedef {{time: number, labels: Record<string, string>}} Firing The time is in seconds.
 */

const STEPS = 200;
/** The events of a rollout are one entry if they follow each other within this many seconds. */
const MAX_GAP = 300;
const MAX_NAMES = 3;
const MAX_ENTRIES = 30;
const VERBS = { restart: "restarted", reload: "reloaded the configuration", start: "started", stop: "stopped" };

/**
 * The alerts that began to fire within `view`, by name and job.
 * @param {import("./search.js").Range} view
 * @returns {Promise<Firing[] | Error>}
 */
export async function loadOtherAlerts(view) {
  const [start, end] = [view.start / 1000, view.end / 1000];
  const step = Math.ceil((end - start) / STEPS);
  // An alert may begin and end between two steps.
  const firing = 'ALERTS{alertstate="firing"}';
  const query = `group by (alertname, job, __region__) (${firing} or present_over_time(${firing}[${step}s]))`;
  try {
    const { data } = await api("query_range", { query, start: end - STEPS * step, end, step }, { post: true });
    return data.result.flatMap((/** @type {{metric: Firing["labels"], values: [number][]}} */ { metric, values }) =>
      values
        .filter(([time], at) => time > (at ? values[at - 1][0] + 1.5 * step : start + step))
        .map(([time]) => ({ time, labels: metric })),
    );
  } catch (error) {
    return /** @type {Error} */ (error);
  }
}

/**
 * Joins the events of one type, job and version that are close in time.
 * @param {Event[]} events In order.
 * @returns {Event[][]}
 */
export function groupEvents(events) {
  const alike = Map.groupBy(events, ({ type, labels }) => JSON.stringify([type, labels.job, labels.version]));
  return [...alike.values()].flatMap((all) => {
    const starts = all.flatMap(({ time }, at) => (!at || time - all[at - 1].time > MAX_GAP ? [at] : []));
    return starts.map((start, at) => all.slice(start, starts[at + 1]));
  });
}

/** @param {Event[]} events */
function eventEntry(events) {
  const [{ time, type, labels }] = events;
  const names = [...new Set(events.map((event) => event.labels.pod ?? event.labels.instance).filter(Boolean))];
  const targets = names.length > MAX_NAMES ? counted(names.length, "instance") : names.join(", ");
  const times = events.length > Math.max(names.length, 1) ? ` ${events.length} times` : "";
  const content =
    type === "version"
      ? [el("b", {}, `Version ${labels.version}`), ` of ${labels.job} started${targets && ` on ${targets}`}`]
      : `${[labels.job, targets].filter(Boolean).join(": ")} ${VERBS[type]}${times}`;
  return { time, content, isRoutine: type === "start" || type === "stop" };
}

/** @param {Firing} firing */
function alertEntry({ time, labels }) {
  const link = el("a", { href: incidentLink(labels, time * 1000) }, labels.alertname);
  return { time, content: [link, labels.job ? ` of ${labels.job}` : "", " began to fire"], isRoutine: false };
}

/**
 * @param {import("./search.js").Search} search
 * @param {Firing[] | Error} alerts
 */
export function timelineCard({ events, view, signal, start, searched }, alerts) {
  const all = [
    ...groupEvents(events.filter(({ time }) => time * 1000 >= view.start)).map(eventEntry),
    ...(alerts instanceof Error ? [] : alerts.map(alertEntry)),
  ];
  const distance = (/** @type {number} */ time) => Math.abs(time - (signal?.since ?? start));
  all.sort((a, b) => Number(a.isRoutine) - Number(b.isRoutine) || distance(a.time) - distance(b.time));
  const shown = all.slice(0, MAX_ENTRIES).sort((a, b) => a.time - b.time);
  const items = shown.map(({ time, content }) =>
    el("li", {}, el("span", { class: "soft" }, moment(time * 1000)), el("span", {}, content)),
  );
  return card(
    "Timeline",
    alerts instanceof Error ? errorNote(alerts) : null,
    items.length
      ? el("ol", { class: "timeline" }, items)
      : el("p", { class: "soft" }, `No events in ${searched.series.toLocaleString()} series.`),
    all.length > shown.length ? el("p", { class: "hint" }, `The nearest ${shown.length} of ${all.length} entries.`) : null,
  );
}
