// Runs the queries of a panel, and turns their results into frames (see fields.js).

import { api } from "../base.js";
import { podFirst } from "../label_order.js";
import { numberOf } from "../series.js";
import { parseDuration } from "../time.js";
import { extended, inQuery, namesIn } from "./interpolate.js";
import { macros, stepFor } from "./range.js";
import { Unsupported } from "./reduce.js";

/** The plugin of a data source, which is given by type, by name, or by a variable or an input of the dashboard. */
function pluginOf(source, scope) {
  const reference = String(source?.uid ?? source?.name ?? (typeof source === "string" ? source : ""));
  if (/^(-- (Dashboard|Grafana) --|grafana|__expr__)$/.test(reference)) return reference;
  const named = namesIn(`${reference} ${source?.type}`).map((name) => scope?.get(name));
  const declared = named.find((one) => one?.variable?.type === "datasource")?.variable.query ?? source?.type;
  if (declared && !/^(datasource$|\$)/.test(declared)) return declared;
  // Only the name is left. Other plugins are recognised by their queries, but Loki's look like Prometheus's.
  return /loki/i.test(reference) && !/prom|metric|mimir|thanos/i.test(reference) ? "loki" : "prometheus";
}

export function expectPrometheus(source, scope) {
  const plugin = pluginOf(source, scope);
  if (!/prometheus|victoriametrics-(metrics-)?datasource/.test(plugin)) throw new Unsupported(`the data source “${plugin}”`);
}

/** Where SQL, InfluxDB, Graphite, Elasticsearch, CloudWatch and Grafana's expressions keep their query. */
const FOREIGN_QUERY_KEYS = ["rawSql", "query", "measurement", "target", "bucketAggs", "metricName", "expression"];

export function seriesText({ __name__: name = "", ...labels }, separator = ", ") {
  const pairs = Object.entries(labels).map(([label, value]) => `${label}="${value}"`);
  return pairs.length ? `${name}{${pairs.join(separator)}}` : name;
}

const OVER_TIME = ["timeseries", "heatmap"];

/** The requests of a panel that is `width` pixels wide: [{target, refId, query, start, end, step, isInstant}]. */
export function requestsOf(panel, { scope, range, scrapeInterval }, width) {
  const targets = panel.targets ?? [];
  const free = [..."ABCDEFGHIJKLMNOPQRSTUVWXYZ"].filter((letter) => !targets.some(({ refId }) => refId === letter));
  const duration = (template) => {
    const text = inQuery(String(template ?? ""), scope).replace(/^[<>]/, "").trim();
    if (text && parseDuration(text) === null) throw new Unsupported(`the interval “${text}”`);
    return parseDuration(text);
  };
  return targets.flatMap((target) => {
    const refId = target.refId ?? free.shift();
    if (target.hide) return [];
    for (const source of [panel.datasource, target.datasource]) expectPrometheus(source, scope);
    if (target.expr === undefined && FOREIGN_QUERY_KEYS.some((key) => target[key])) throw new Unsupported("queries other than PromQL");
    if (!target.expr?.trim()) return [];
    if ([...scope.values()].some(({ variable }) => variable?.filters?.length)) throw new Unsupported("ad hoc filters");
    const points = Math.min(Number(inQuery(String(panel.maxDataPoints), scope)) || width, 5000);
    const step = Math.max(stepFor(range, points), duration(target.interval) || duration(panel.interval) || scrapeInterval) * (target.intervalFactor || 1);
    const query = inQuery(target.expr, extended(scope, macros(range, step, duration(target.interval) || scrapeInterval)));
    const unknown = namesIn(query).find((name) => name.startsWith("__"));
    if (unknown) throw new Unsupported(`the variable “${unknown}”`);
    // An aligned grid stays the same from one refresh to the next, but lacks up to one step of the newest data.
    const origin = panel.stepsFromEnd ? Math.floor(range.end / 1000) * 1000 : 0;
    // The query type "Both" is two requests. In a chart over time, the instant one would only repeat the last point.
    const kinds = !target.instant ? [false] : !target.range ? [true] : OVER_TIME.includes(panel.type) ? [false] : [false, true];
    return kinds.map((isInstant) => {
      const [start, end] = [range.start, range.end].map((time) => (isInstant ? time : origin + Math.floor((time - origin) / step) * step));
      return { target, refId, query, start, end, step, isInstant };
    });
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

/** Replaces each `{{label}}` with its value. */
export const withLabels = (template, metric) => template.replace(/\{\{\s*(.+?)\s*\}\}/g, (_, label) => (Object.hasOwn(metric, label) ? metric[label] : ""));

/** A legend like `__auto` for Isobar's own pages. Dashboards keep Grafana's order of labels, on which their overrides depend. */
export const POD_FIRST = "__pod_first";

function nameOf(metric, legend, query) {
  if (legend === POD_FIRST) return nameOf(podFirst(metric), "__auto", query);
  if (legend === "__auto") return Object.keys(metric).length === 1 ? Object.values(metric)[0] : seriesText(metric) || query;
  return withLabels(legend, metric).trim() || seriesText(metric) || query;
}

/** The rows are in time order, so that the last value of a column is the latest. */
function tableFrame(series, refId, valueName) {
  const rows = series.flatMap(({ metric, points }) => points.map(([time, value]) => ({ time, value, metric }))).sort((a, b) => a.time - b.time);
  const column = (name, type, valueOf) => ({ name, type, refId, values: rows.map(valueOf) });
  const labels = [...new Set(series.flatMap(({ metric }) => Object.keys(metric).sort()))];
  return [column("Time", "time", ({ time }) => time), ...labels.map((name) => column(name, "string", ({ metric }) => metric[name] ?? "")), column(valueName, "number", ({ value }) => value)];
}

/** The buckets of a classic histogram in order, each without the counts of those below it. */
function bucketCounts(series) {
  return [...Map.groupBy(series, ({ metric }) => seriesText({ ...metric, le: "" })).values()].flatMap((buckets) =>
    buckets.sort((a, b) => numberOf(a.metric.le) - numberOf(b.metric.le)).map(({ metric, points }, at) => {
      const below = new Map(buckets[at - 1]?.points);
      return { metric, points: points.map(([time, value]) => [time, at ? Math.max(0, value - (below.get(time) ?? 0)) : value]) };
    }));
}

/** With `withGaps`, a step without a sample has the value null. A query without results gives a frame without rows. */
export function framesOf(results, interpolate, withGaps) {
  const tables = Map.groupBy(results.filter(({ target }) => target.format === "table"), ({ target }) => target);
  return results.flatMap((result) => {
    const { target, refId, query, start, end, step, isInstant } = result;
    const parts = tables.get(target) ?? [result];
    const series = parts.flatMap((part) => part.series);
    if (result !== parts[0]) return [];
    if (!series.length && target.format !== "table") return [[]];
    if (series.some(({ histograms }) => histograms)) throw new Unsupported("native histograms outside a heat map");
    if (target.format === "table") return [tableFrame(series, refId, tables.size > 1 ? `Value #${refId}` : "Value")];
    const grid = withGaps && !isInstant && Array.from({ length: (end - start) / step + 1 }, (_, at) => start + at * step);
    // The name of a label is the value of a variable, not its display text.
    const legend = interpolate((target.legendFormat ?? "").replace(/\{\{\s*\$(?:(\w+)|\{(\w+)\})\s*\}\}/g, "{{$${$1$2:raw}}}"));
    return (target.format === "heatmap" ? bucketCounts(series) : series).map(({ metric, points }) => {
      const [times, byTime] = [grid || points.map(([time]) => time), new Map(points)];
      return [
        { name: "Time", type: "time", refId, values: times },
        { name: (target.format === "heatmap" && metric.le) || nameOf(metric, legend, query), originalName: "Value", type: "number", refId, labels: metric, values: times.map((time) => byTime.get(time) ?? null) },
      ];
    });
  });
}
