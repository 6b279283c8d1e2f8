// @ts-check
// What else went wrong at the time of an incident: services that turned red, and alerts that began to fire.

import { api } from "../base.js";
import { fieldOf } from "../entity.js";
import { loadOverview } from "../services/overview.js";
import { isForeign } from "./place.js";

/**
 * @typedef {import("../entity.js").Entity} Entity
 * @typedef {import("../services/state.js").Row} Row
 * @typedef {import("./search.js").Search} Search
 * @typedef {{row: Row, time: number, isNew: boolean}} RedService It is red at `time`, in ms. At the start of the period
 *   it was not, or it had no samples.
 * @typedef {{red: RedService[], gaps: string[]}} Services `gaps` say why some could not be judged.
 * @typedef {{time: number, labels: Record<string, string>, entity: Entity}} Firing The time is in seconds.
 */

const HOUR_MS = 36e5;
const STEPS = 200;
const LOOKBACK_SECONDS = 300;
const FIRING = 'ALERTS{alertstate="firing"}';

/**
 * Judges the services as their own page does, at `time` and at the start of the period.
 * @param {Search} search
 * @param {number} time In ms.
 * @returns {Promise<Services>}
 */
export async function loadRedServices({ subject, facts, start }, time) {
  const { data: settings } = await api("status/ui");
  const load = (/** @type {number} */ end) =>
    loadOverview({ ...settings, range: { start: end - HOUR_MS, end } }, { withAlerts: false });
  const own = [subject, ...facts.filter(({ relation }) => relation === "own").map(({ entity }) => entity)];
  const isOther = (/** @type {Row} */ { job, labels }) => {
    const fields = /** @type {const} */ (["region", "location", "cluster", "environment", "namespace", "application"]);
    const entity = Object.fromEntries(fields.map((field) => [field, fieldOf(labels, field)]));
    const isSame = (/** @type {Entity} */ other) =>
      other.job === job && fields.every((field) => (other[field] ?? entity[field]) === (entity[field] ?? other[field]));
    return !isForeign(entity, subject) && !own.some(isSame);
  };
  const now = await load(time);
  const red = now.rows.filter((row) => row.level === "bad" && isOther(row));
  const before = red.length ? await load(start * 1000) : now;
  const keyOf = (/** @type {Row} */ row) => JSON.stringify([row.job, row.labels, row.subject?.id]);
  const levels = new Map(before.rows.map((row) => [keyOf(row), row.level]));
  // A failing service or proxy may only pass on the errors of what it calls.
  const servesRequests = (/** @type {Row} */ row) => Number(Boolean(row.service));
  return {
    red: red
      .filter((row) => levels.get(keyOf(row)) !== "bad")
      .sort((a, b) => servesRequests(a) - servesRequests(b))
      .map((row) => ({ row, time, isNew: !levels.has(keyOf(row)) })),
    gaps: [...new Set([now, before].flatMap(({ failures, warnings }) => [...failures, ...warnings]))],
  };
}

/**
 * The alerts in the subject's surroundings that began to fire within the view.
 * @param {Search} search
 * @returns {Promise<Firing[]>}
 */
export async function loadOtherAlerts({ view, subject }) {
  const end = view.end / 1000;
  const step = Math.ceil((end - view.start / 1000) / STEPS);
  // An alert may begin and end between two steps.
  const firing = (/** @type {string} */ offset) =>
    `group without (alertstate) (${FIRING}${offset} or present_over_time(${FIRING}[${step}s]${offset}))`;
  const range = { start: end - STEPS * step, end };
  const query = `${firing("")} unless ${firing(` offset ${step}s`)}`;
  const { data } = await api("query_range", { query, ...range, step }, { post: true });
  // Asked afterwards and for the first step's samples too, so that the list has every alert of the result.
  const start = range.start - Math.max(step, LOOKBACK_SECONDS);
  const { data: known } = await api("entities", { "match[]": FIRING, start, end }, { post: true });
  const keyOf = (/** @type {Firing["labels"]} */ labels) =>
    JSON.stringify(
      Object.entries(labels)
        .filter(([name]) => name !== "__name__" && name !== "alertstate")
        .sort(),
    );
  /** @type {Map<string, Entity>} */
  const entities = new Map(known.map((/** @type {Firing} */ { labels, entity }) => [keyOf(labels), entity]));
  /** @type {{metric: Firing["labels"], values: [number][]}[]} */
  const result = data.result;
  return result
    .flatMap(({ metric, values }) => {
      const entity = entities.get(keyOf(metric));
      if (!entity) throw new Error(`the server does not say what the alert ${metric.alertname} belongs to`);
      return isForeign(entity, subject) ? [] : values.map(([time]) => ({ time, labels: metric, entity }));
    })
    .filter(({ time }) => time * 1000 > view.start)
    .sort((a, b) => a.time - b.time);
}
