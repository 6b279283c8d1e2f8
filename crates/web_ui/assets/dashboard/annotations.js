// @ts-check
// Annotations from PromQL: the periods in which a query has a value above zero, marked in time series panels.

import { el } from "../base.js";
import { formatTime } from "../time.js";
import { cssColor } from "./colors.js";
import { inText } from "./interpolate.js";
import { requestsOf, run, withLabels } from "./queries.js";
import { Unsupported } from "./reduce.js";

/** @typedef {Record<string, any>} Annotation An entry of a dashboard's `annotations.list`. */
/** @typedef {{start: number, end: number, text: string, annotation: Annotation}} AnnotationEvent */

const DEFAULT_STEP = "60s";
const MAX_POINTS = 1000;
const MAX_EVENTS = 200;

/**
 * The annotations that have a query of their own. The built-in one shows what users have stored in Grafana.
 * @param {Record<string, any>} dashboard
 * @returns {Annotation[]}
 */
export const annotationsOf = (dashboard) =>
  (dashboard.annotations?.list ?? []).filter((/** @type {Annotation} */ one) => !one.builtIn);

/**
 * Joins the samples of each series that follow each other into one event.
 * @param {Annotation} annotation
 * @param {{series: {metric: Record<string, string>, points: number[][]}[], step: number}} result
 * @param {(template: string) => string} interpolate
 * @returns {AnnotationEvent[]}
 */
export function eventsOf(annotation, { series, step }, interpolate) {
  const { name, titleFormat, textFormat, tagKeys, useValueForTime } = annotation;
  return series.flatMap(({ metric, points }) => {
    const tags = String(tagKeys ?? "")
      .split(",")
      .flatMap((key) => metric[key.trim()] ?? []);
    const [title, body] = [titleFormat, textFormat].map((format) => withLabels(interpolate(format ?? ""), metric));
    const text = [title || name, body, tags.join(", ")].filter(Boolean).join("\n");
    const times = points
      .filter(([, value]) => value > 0)
      .map(([time, value]) => (useValueForTime ? Math.floor(value) : time));
    /** @type {AnnotationEvent[]} */
    const events = [];
    for (const time of times.sort((a, b) => a - b)) {
      const last = events.at(-1);
      if (last && time <= last.end + step) last.end = time;
      else events.push({ start: time, end: time, text, annotation });
    }
    return events;
  });
}

/**
 * Runs the queries of annotations. Never fails: a problem becomes a warning.
 * @param {Annotation[]} annotations
 * @param {any} view The state of the dashboard (view.js).
 * @returns {Promise<{events: AnnotationEvent[], warnings: string[]}>}
 */
export async function loadAnnotations(annotations, view) {
  /** @type {string[]} */
  const warnings = [];
  /** @param {Annotation} annotation */
  async function load(annotation) {
    const { name, datasource, target, expr, step } = annotation;
    try {
      const query = { expr: target?.expr || expr, interval: target?.interval || step || DEFAULT_STEP };
      const [request] = requestsOf({ datasource, targets: [query] }, view, MAX_POINTS);
      if (!request) throw new Unsupported("annotations without a PromQL query");
      const result = await run(request, { post: true, headers: view.headers }, false);
      warnings.push(...result.warnings.map((/** @type {string} */ text) => `Annotation ${name}: ${text}`));
      const events = eventsOf(annotation, result, (template) => inText(template, view.scope))
        .filter(({ start, end }) => end >= view.range.start && start <= view.range.end)
        .sort((a, b) => a.start - b.start);
      if (events.length > MAX_EVENTS) {
        warnings.push(`Annotation ${name}: only the latest ${MAX_EVENTS} of ${events.length} events are shown.`);
      }
      return events.slice(-MAX_EVENTS);
    } catch (error) {
      const kind = error instanceof Unsupported ? "not supported: " : "";
      warnings.push(`Annotation ${name}: ${kind}${/** @type {Error} */ (error).message}`);
      return [];
    }
  }
  return { events: (await Promise.all(annotations.map(load))).flat(), warnings };
}

/**
 * The events that a panel shows. An annotation may name panels to include or to exclude.
 * @param {AnnotationEvent[]} events
 * @param {number | undefined} panelId
 */
export const eventsOfPanel = (events, panelId) =>
  events.filter(({ annotation: { filter } }) => !filter?.ids || filter.ids.includes(panelId) !== Boolean(filter.exclude));

/**
 * The marks of events, to be placed above the canvas of a chart.
 * @param {AnnotationEvent[]} events
 * @param {{left: number, right: number, top: number, bottom: number, x: (time: number) => number}} area
 */
export function annotationMarks(events, area) {
  return events.flatMap(({ start, end, text, annotation }) => {
    const [left, right] = [Math.max(area.left, area.x(start)), Math.min(area.right, area.x(end))];
    // A panel can have another time range than its dashboard.
    if (left > right) return [];
    const title = `${text}\n${[...new Set([start, end])].map((time) => formatTime(time)).join(" to ")}`;
    const style = {
      left: `${left}px`,
      width: `${right - left}px`,
      top: `${area.top}px`,
      height: `${area.bottom - area.top}px`,
      "--color": cssColor(annotation.iconColor) ?? "var(--accent)",
    };
    return el("div", { class: "annotation", style }, el("i", { title }));
  });
}

/**
 * The events at a position of the pointer, as rows of a chart's tooltip.
 * @param {AnnotationEvent[]} events
 * @param {{x: (time: number) => number}} area
 * @param {number} x
 */
export const annotationRows = (events, area, x) =>
  events
    .filter(({ start, end }) => area.x(start) - 6 <= x && x <= area.x(end) + 6)
    .slice(0, 3)
    .map(({ text }) => el("div", { class: "clip" }, `▲ ${text.replaceAll("\n", " · ")}`));
