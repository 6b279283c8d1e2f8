// Recognises the request metrics of each job, and writes the queries of its golden signals.

import { api } from "./base.js";
import { escapeRegex } from "./dashboard/interpolate.js";
import { stepFor } from "./dashboard/range.js";
import { labelName, quoted, selectorOf } from "./series.js";

/** Labels that mark an error of the server, the most specific first. */
const STATUS = Object.entries({
  http_response_status_code: "5..", http_status_code: "5..", status_code: "5..", code: "5..", status: "5..",
  grpc_code: "Unknown|DeadlineExceeded|Unimplemented|Internal|Unavailable|DataLoss",
  rpc_response_status_code: "UNKNOWN|DEADLINE_EXCEEDED|UNIMPLEMENTED|INTERNAL|UNAVAILABLE|DATA_LOSS",
  rpc_grpc_status_code: "2|4|12|13|14|15", error_type: ".+",
  "http.response.status_code": "5..", "http.status_code": "5..", "rpc.grpc.status_code": "2|4|12|13|14|15", "error.type": ".+",
});

/** Patterns of a counter and of a histogram or summary. A job gets the first that it has of each protocol. A dot also matches untranslated OTLP names. */
const CONVENTIONS = [
  { protocol: "HTTP", duration: "http.server.request.duration(_seconds)?" },
  { protocol: "HTTP", duration: "http.server.duration(_milliseconds)?", unit: "ms" },
  { protocol: "HTTP", duration: "http_server_requests_seconds" },
  { protocol: "HTTP", duration: "http_server_requests_milliseconds", unit: "ms" },
  { protocol: "HTTP", requests: "http_requests(_received)?_total", duration: "http_requests?_duration_seconds" },
  { protocol: "HTTP", requests: "[a-z0-9]+_http_requests?_total", duration: "[a-z0-9]+_http_requests?_duration_seconds" },
  { protocol: "RPC", duration: "rpc.server.call.duration(_seconds)?" },
  { protocol: "RPC", duration: "rpc.server.duration(_milliseconds)?", unit: "ms" },
  { protocol: "RPC", requests: "grpc_server_handled_total", duration: "grpc_server_handling_seconds" },
];

/** Pattern, title, unit, and whether it is a counter. */
const SATURATION = [
  ["http.server.active_requests|http_server_requests_active_seconds_(g|active_)?count|([a-z0-9]+_)?http_requests_in_?(flight|progress)", "requests in flight", "short"],
  ["process_cpu_usage|jvm_cpu_recent_utilization_ratio", "CPU", "percentunit"],
  ["process_cpu(_time)?_seconds_total", "CPU cores", "short", true],
];

const rate = (selector) => `rate(${selector}[$__rate_interval])`;

/** The usual time between samples by job, as a duration. Senders ignore scrape_interval: OpenTelemetry exports once a minute. */
export async function sampleIntervals(selector, { end }) {
  const query = `quantile by (job) (0.5, max_over_time((time() - timestamp(${selector}))[3m:5s]))`;
  const { data } = await api("query", { query, time: end / 1000 }, { post: true });
  const rounded = (seconds) => stepFor({ start: 0, end: Math.max(5, seconds - 1) * 1000 }, 1) / 1000;
  return new Map(data.result.map(({ metric, value }) => [metric.job ?? "", `${rounded(value[1])}s`]));
}

/** `panel` with a minimum step, which also widens `$__rate_interval`. */
export const withInterval = (panel, interval = "1m") => ({ ...panel, targets: panel.targets.map((target) => ({ ...target, interval })) });

/** The queries of a histogram or summary by legend. `select` makes the selector for a suffix of its name. */
export function latencyQueries(kind, select) {
  if (kind === "mean") return { mean: `sum(${rate(select("_sum"))}) / sum(${rate(select("_count"))})` };
  // The quantiles of summaries cannot be aggregated.
  if (kind === "summary") return { "{{quantile}} quantile, highest": `max by (quantile) (${select("")})` };
  const buckets = kind === "native" ? `sum(${rate(select(""))})` : `sum by (le) (${rate(select("_bucket"))})`;
  return Object.fromEntries([50, 95, 99].map((percent) => [`p${percent}`, `histogram_quantile(${percent / 100}, ${buckets})`]));
}

/** How the distribution `name` is exposed; `has` says whether a metric exists. */
export const kindOf = (name, has) => (has(`${name}_bucket`) ? "classic" : !has(`${name}_count`) ? "native" : has(name) ? "summary" : "mean");

/** `metrics` maps the job's metric names to label sets. */
function signalsOf(job, metrics, convention) {
  const find = (pattern) => pattern && [...metrics.keys()].sort().find((name) => new RegExp(`^(${pattern})$`).test(name));
  const select = (name, ...more) => selectorOf(name, `job=${quoted(job)}`, ...more);
  const duration = convention.duration && find(`(${convention.duration})(_count)?`)?.replace(/_count$/, "");
  const kind = duration && kindOf(duration, (name) => metrics.has(name));
  const counter = find(convention.requests) ?? (duration && (kind === "native" ? duration : `${duration}_count`));
  if (!counter) return null;
  const requests = (...more) => (counter === duration ? `sum(histogram_count(${rate(select(counter, ...more))}))` : `sum(${rate(select(counter, ...more))})`);
  // With status="failed", a pattern for HTTP codes would report that there are no errors.
  const status = STATUS.find(([label, pattern]) => metrics.get(counter)?.some((labels) => (pattern === "5.." ? /^[1-5](\d\d|xx)$/i : /./).test(labels[label] ?? "")));
  const errors = convention.errors?.slice(1, -1) ?? (status && `${labelName(status[0])}=~${quoted(status[1])}`);
  const [pattern, title, unit, isCounter] = [[convention.saturation, find(convention.saturation), "short"], ...SATURATION].find(([one]) => find(one)) ?? [];
  const byInstance = pattern && `sum by (instance, __region__) (${isCounter ? rate(select(find(pattern))) : select(find(pattern))})`;
  return {
    job, counter, protocol: convention.protocol, unit: convention.unit ?? "s",
    rate: { requests: requests() },
    errors: errors && { errors: `(${requests(errors)} or 0 * ${requests()}) / (${requests()} > 0)` },
    latency: duration && latencyQueries(kind, (suffix) => select(duration + suffix)),
    saturation: pattern && { title, unit, queries: { "busiest instance": `max(${byInstance})`, average: `avg(${byInstance})` } },
  };
}

/** The services with samples in the last hour of the range. `services` has the entries of the configuration. */
export async function findServices({ range, services = [], warn }) {
  const configured = services.map((entry, at) => ({ ...entry, protocol: at, ...Object.fromEntries(["requests", "duration", "saturation"].map((key) => [key, entry[key] && escapeRegex(entry[key])])) }));
  const conventions = [...configured, ...CONVENTIONS];
  const patterns = [...conventions.flatMap(({ requests, duration, saturation }) => [requests, duration && `(${duration})(_count|_bucket)?`, saturation]), ...SATURATION.map(([pattern]) => pattern)];
  const selector = `{__name__=~${quoted(patterns.filter(Boolean).join("|"))}, le=~"|.Inf"}`;
  const query = `group by (__name__, job, ${STATUS.map(([label]) => labelName(label))}) (last_over_time(${selector}[1h]))`;
  const { data, warnings = [] } = await api("query", { query, time: range.end / 1000 }, { post: true });
  warnings.forEach(warn);
  const jobs = Map.groupBy(data.result.map(({ metric }) => metric), ({ job }) => job ?? "");
  return [...jobs.keys()].sort().flatMap((job) => {
    const metrics = Map.groupBy(jobs.get(job), (labels) => labels.__name__);
    const found = conventions.map((convention) => signalsOf(job, metrics, convention)).filter(Boolean);
    return found.filter((one) => one === found.find((other) => other.protocol === one.protocol || other.counter === one.counter));
  });
}
