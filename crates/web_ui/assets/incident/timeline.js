// @ts-check
// The timeline of an incident: facts, new versions, restarts, reloads and alerts.

import { moment } from "../alert.js";
import { el, errorNote } from "../base.js";
import { card, counted } from "../parts.js";
import { factSubject } from "./facts.js";
import { incidentLink } from "./link.js";
import { keyOfThing, nameOf, placeText } from "./place.js";

/**
 * @typedef {import("./search.js").Event} Event
 * @typedef {import("./search.js").Search} Search
 * @typedef {import("./others.js").Firing} Firing
 */

/** The events of a rollout are one entry if they follow each other within this many seconds. */
const MAX_GAP = 300;
const MAX_NAMES = 3;
const MAX_ENTRIES = 30;
const VERBS = { restart: "restarted", reload: "reloaded the configuration", start: "started", stop: "stopped" };

/**
 * Joins the events or firings that are of one kind and one workload or service, and close in time.
 * @template {Event | Firing} T
 * @param {T[]} events In order.
 * @returns {T[][]}
 */
export function groupEvents(events) {
  const kindOf = (/** @type {T} */ one) => ("type" in one ? [one.type, one.labels.version] : one.labels.alertname);
  const alike = Map.groupBy(events, (one) => JSON.stringify([kindOf(one), keyOfThing(one.entity)]));
  return [...alike.values()].flatMap((all) => {
    const starts = all.flatMap(({ time }, at) => (!at || time - all[at - 1].time > MAX_GAP ? [at] : []));
    return starts.map((start, at) => all.slice(start, starts[at + 1]));
  });
}

/**
 * @param {import("../entity.js").Entity} entity
 * @param {Search} search
 */
function nameAndPlace(entity, { subject }) {
  const place = placeText(entity, subject);
  return [nameOf(entity), place && `(${place})`].filter(Boolean).join(" ");
}

/**
 * @param {Event[]} events
 * @param {Search} search
 */
function eventEntry(events, search) {
  const [{ time, type, labels, entity }] = events;
  const names = [...new Set(events.map((event) => event.entity.pod ?? event.labels.instance).filter(Boolean))];
  const targets = names.length > MAX_NAMES ? counted(names.length, "instance") : names.join(", ");
  const times = events.length > Math.max(names.length, 1) ? ` ${events.length} times` : "";
  const name = nameAndPlace(entity, search);
  const content =
    type === "version"
      ? [el("b", {}, `Version ${labels.version}`), ` of ${name} started${targets && ` on ${targets}`}`]
      : `${[name, targets].filter(Boolean).join(": ")} ${VERBS[type]}${times}`;
  return { time, content, isRoutine: type === "start" || type === "stop" };
}

/**
 * @param {Firing[]} firings
 * @param {Search} search
 */
function alertEntry([{ time, labels, entity }], search) {
  const link = el("a", { href: incidentLink(labels, time * 1000) }, labels.alertname);
  const name = nameAndPlace(entity, search);
  return { time, content: [link, name && ` of ${name}`, " began to fire"], isRoutine: false };
}

/**
 * @param {Search} search
 * @param {Firing[] | Error} alerts
 */
export function timelineCard(search, alerts) {
  const { events, facts, view, signal, start, searched } = search;
  const isInView = (/** @type {{time: number | null}} */ { time }) => (time ?? 0) * 1000 >= view.start;
  // The facts about a workload already say why its pods came and went.
  const known = new Set(
    facts.filter((fact) => fact.type !== "load" && isInView(fact)).map(({ entity }) => keyOfThing(entity)),
  );
  const isNews = (/** @type {Event} */ event) => event.type === "reload" || !known.has(keyOfThing(event.entity));
  const all = [
    ...facts.filter(isInView).map((fact) => ({
      time: fact.time ?? 0,
      content: [factSubject(fact, search), fact.text],
      isRoutine: false,
    })),
    ...groupEvents(events.filter(isInView).filter(isNews)).map((group) => eventEntry(group, search)),
    ...(alerts instanceof Error ? [] : groupEvents(alerts).map((group) => alertEntry(group, search))),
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
