// Runs the queries of a panel, and turns their results into frames (see fields.js).

import { api } from "../base.js";
import { numberOf } from "../series.js";
import { parseDuration } from "../time.js";
import { extended, inQuery, namesIn } from "./interpolate.js";
import { macros, stepFor } from "./range.js";
import { Unsupported } from "./reduce.js";

export function expectPrometheus(source) {
  const kind = /^(-- (Dashboard|Grafana) --|grafana|__expr__)$/.exec(source?.uid ?? source)?.[0] ?? source?.type ?? "prometheus";
  if (!/prometheus|victoriametrics-(metrics-)?datasource|^datasource$|^\$/.test(kind)) throw new Unsupported(`the data source “${kind}”`);
}

export function seriesText({ __name__: name = "", ...labels }, separator = ", ") {
  const pairs = Object.entries(labels).map(([label, value]) => `${label}="${value}"`);
  return pairs.length ? `${name}{${pairs.join(separator)}}` : name;
}

/** The requests of a panel that is `width` pixels wide: [{target, refId, query, start, end, step, isInstant}]. */
export function requestsOf(panel, { scope, range, scrapeInterval }, width) {
  const targets = panel.targets ?? [];
  const free = [..."ABCDEFGHIJKLMNOPQRSTUVWXYZ"].filter((letter) => !targets.some(({ refId }) => refId === letter));
  const duration = (text) => parseDuration(inQuery(String(text ?? ""), scope).replace(/^[<>]/, ""));
  return targets.flatMap((target) => {
    const refId = target.refId ?? free.shift();
    if (target.hide) return [];
    [panel.datasource, target.datasource].forEach(expectPrometheus);
    if (!target.expr?.trim()) return [];
    const failed = namesIn(target.expr).find((name) => scope.get(name)?.error);
    if (failed) throw new Error(`the variable ${failed} failed to load`);
    if ([...scope.values()].some(({ variable }) => variable?.filters?.length)) throw new Unsupported("ad hoc filters");
    const points = Math.min(Number(panel.maxDataPoints) || width, 5000) / (target.intervalFactor || 1);
    const step = Math.max(stepFor(range, points), duration(target.interval) || duration(panel.interval) || scrapeInterval);
    const query = inQuery(target.expr, extended(scope, macros(range, step, duration(target.interval) || scrapeInterval)));
    const isInstant = Boolean(target.instant) && !(target.range && panel.type === "timeseries");
    // An aligned grid stays the same from one refresh to the next, but lacks up to one step of the newest data.
    const origin = panel.stepsFromEnd ? Math.floor(range.end / 1000) * 1000 : 0;
    const [start, end] = [range.start, range.end].map((time) => (isInstant ? time : origin + Math.floor((time - origin) / step) * step));
    return { target, refId, query, start, end, step, isInstant };
  });
}

/** The request with its `series` ([{metric, points, histograms}]), `exemplars` and `warnings`. */
export async function run(request, how, withExemplars) {
  const { query, start, end, step, isInstant, target } = request;
  const within = { query, start: start / 1000, end: end / 1000 };
  const warnings = [];
  const [response, exemplars] = await Promise.all([
    isInstant ? api("query", { query, time: within.end }, how) : api("query_range", { ...within, step: step / 1000 }, how),
    withExemplars && target.exemplar ? api("query_exemplars", within, how).catch((error) => void warnings.push(`exemplars: ${error.message}`)) : null,
  ]);
  const { resultType, result } = response.data;
  const series = (["scalar", "string"].includes(resultType) ? [{ metric: {}, value: result }] : result).map(({ metric, value, values, histogram, histograms }) => ({
    metric,
    points: (values ?? (value ? [value] : [])).map(([time, text]) => [Math.round(time * 1000), numberOf(text)]),
    histograms: histograms ?? (histogram && [histogram]),
  }));
  // Many popular dashboards sort range queries, which harms no value.
  warnings.push(...(response.warnings ?? []).filter((text) => !text.includes("sort is ineffective")));
  return { ...request, series, exemplars: exemplars?.data.flatMap((one) => one.exemplars) ?? [], warnings };
}

function nameOf(metric, legend, query) {
  if (legend === "__auto") return Object.keys(metric).length === 1 ? Object.values(metric)[0] : seriesText(metric) || query;
  return legend.replace(/\{\{\s*(.+?)\s*\}\}/g, (_, label) => (Object.hasOwn(metric, label) ? metric[label] : "")).trim() || seriesText(metric) || query;
}

function tableFrame({ series, refId }, valueName) {
  const column = (name, type, valueOf) => ({ name, type, refId, values: series.flatMap(({ metric, points }) => points.map((point) => valueOf(point, metric))) });
  const labels = [...new Set(series.flatMap(({ metric }) => Object.keys(metric)))].sort();
  return [column("Time", "time", ([time]) => time), ...labels.map((name) => column(name, "string", (_, metric) => metric[name] ?? "")), column(valueName, "number", ([, value]) => value)];
}

/** The buckets of a classic histogram in order, each without the counts of those below it. */
function bucketCounts(series) {
  return [...Map.groupBy(series, ({ metric }) => seriesText({ ...metric, le: "" })).values()].flatMap((buckets) =>
    buckets.sort((a, b) => numberOf(a.metric.le) - numberOf(b.metric.le)).map(({ metric, points }, at) => {
      const below = new Map(buckets[at - 1]?.points);
      return { metric, points: points.map(([time, value]) => [time, value - (below.get(time) ?? 0)]) };
    }));
}

/** With `withGaps`, a step without a sample has the value null. */
export function framesOf(results, interpolate, withGaps) {
  const tables = results.filter(({ target }) => target.format === "table").length;
  return results.filter(({ series }) => series.length).flatMap((result) => {
    const { target, refId, series, query, start, end, step, isInstant } = result;
    if (series.some(({ histograms }) => histograms)) throw new Unsupported("native histograms outside a heat map");
    if (target.format === "table") return [tableFrame(result, tables > 1 ? `Value #${refId}` : "Value")];
    const grid = withGaps && !isInstant && Array.from({ length: (end - start) / step + 1 }, (_, at) => start + at * step);
    const legend = interpolate(target.legendFormat ?? "");
    return (target.format === "heatmap" ? bucketCounts(series) : series).map(({ metric, points }) => {
      const [times, byTime] = [grid || points.map(([time]) => time), new Map(points)];
      return [
        { name: "Time", type: "time", refId, values: times },
        { name: nameOf(metric, legend, query), originalName: "Value", type: "number", refId, labels: metric, values: times.map((time) => byTime.get(time) ?? null) },
      ];
    });
  });
}
