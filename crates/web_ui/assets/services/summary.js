// @ts-check
// The heading of the selected service: its state, the metrics behind it, and links to related pages.

import { el, note } from "../base.js";
import { formatValue } from "../dashboard/units.js";
import { pageOf } from "../link.js";
import { selectorOf } from "../series.js";
import { loadWorkloads } from "./entities.js";
import { headlineLatency, lastBound, matcherTexts } from "./queries.js";
import { oneOf } from "./selectors.js";
import { contraryCounter, current } from "./state.js";
import { rowName, statePill } from "./table.js";

/** @typedef {import("./state.js").Row} Row */

const MAX_WORKLOADS = 5;

/**
 * @param {Row} row
 * @param {boolean} isOnlyRow Of its job.
 */
function alertLinks({ job, subject, service, hadTargets }, isOnlyRow) {
  const duration = service?.duration;
  const templates = [
    (hadTargets || subject) && ["target-down", "Target down"],
    service?.errors && ["error-rate", "Error rate"],
    duration && ["latency", "Latency"],
    subject?.product.checks && ["check", subject.product.name],
    subject?.product.kind === "host" && ["full-soon", "Disk full in N days"],
    (service?.errors || duration?.kind === "classic") && ["slo", "SLO"],
  ].filter((template) => Array.isArray(template));
  const filter = new URLSearchParams(location.search).get("var-filter");
  // A new alert reads one cluster, whose series have no region.
  const about = {
    job,
    ...(!isOnlyRow && subject && { part: subject.id.replace(` __region__=${subject.labels.__region__}`, "") }),
    ...(filter && { filter }),
  };
  const links = templates.map(([template, title]) =>
    el("a", { class: "button-link", href: `new-alert?${new URLSearchParams({ template, ...about })}` }, title),
  );
  return links.length > 0 && el("div", { class: "alert-links" }, el("span", { class: "soft" }, "New alert"), links);
}

/**
 * @param {Row} row
 * @param {number} end
 */
function sources(row, end) {
  const { job, service, targets, alerts } = row;
  const link = (/** @type {string} */ page, /** @type {Record<string, string>} */ params, /** @type {string} */ text) =>
    el("a", { href: `${page}?${new URLSearchParams(params)}` }, text);
  // An alert about a workload has the job of its exporter.
  const alertSearch = alerts.every((labels) => labels.job === job)
    ? `job=${JSON.stringify(job)}`
    : oneOf(
        "alertname",
        alerts.map(({ alertname }) => alertname),
      );
  const errors = service?.errors;
  const metrics = [
    ["requests", service?.counter],
    [
      "errors",
      errors &&
        matcherTexts(errors)
          .map((matchers) => selectorOf(errors.metric, ...matchers))
          .join(" or "),
    ],
    ["latency", service?.duration?.metric],
  ].filter(([, metric]) => metric);
  return el(
    "p",
    { class: "sources" },
    workloadsOf(row, end),
    metrics.map(([signal, metric]) => el("span", { class: "soft" }, `${signal}: `, el("span", { class: "mono" }, metric))),
    link("metrics-browser", { "var-job": job }, "All metrics"),
    targets && link("targets", { pool: job }, "Targets"),
    alerts.length > 0 && link("alerts", { search: alertSearch }, "Alerts"),
    el("span", { class: "marks soft" }, el("i", { class: "restart" }), "restart", el("i", { class: "alert" }), "alert"),
  );
}

/** @param {Row} row */
function caveats({ service, latency, isShared, isMixed }) {
  if (!service) return [];
  const { duration, unit, errors, errorsNote } = service;
  const bound = lastBound(duration);
  return [
    isShared &&
      note(
        "warn",
        `${service.counter} falls again and again, so its rates are wrong, here and in alerts. Unless the service keeps restarting, `,
        "several processes write one series. With OTLP, give each replica its own service.instance.id. Otherwise, scrape each ",
        "process instead of a load balancer, or use the multiprocess mode of the client. ",
        el("a", { href: "manual?page=operate/services.md#shared-series" }, "Details"),
      ),
    isMixed &&
      note(
        "warn",
        "This service runs in several environments, and its series do not say in which. ",
        "Add deployment.environment.name to otlp.promote_resource_attributes.",
      ),
    duration &&
      current(latency) >= bound &&
      note(
        "warn",
        `The ${headlineLatency(duration).name} is beyond the last bucket, so it is more than ${formatValue(bound, unit)}. `,
        `Add higher buckets to ${duration.metric}.`,
      ),
    errorsNote && (errors || service.product.errorsNote) ? note("info", errorsNote) : null,
  ];
}

/** @param {Row} row */
function contraryNote(row) {
  const [{ job, service }, contrary] = [row, contraryCounter(row)];
  if (!contrary) return null;
  return note(
    "warn",
    `${formatValue(contrary.ratio, "percentunit")} of the requests in `,
    el("span", { class: "mono" }, contrary.metric),
    " have a status that blames the server. ",
    service && `The charts and a new alert count only the errors of ${service.errors?.metric ?? service.counter}. `,
    el("a", { href: pageOf(selectorOf(contrary.metric, oneOf("job", [job]))) }, "Show its series"),
  );
}

/**
 * Filled in later, because the rest of the heading needs no further request.
 * @param {Row} row
 * @param {number} end
 */
function workloadsOf(row, end) {
  const node = el("span", { class: "soft workloads" });
  loadWorkloads(row, end).then(
    (names) => {
      const rest = names.length - MAX_WORKLOADS;
      const listed = names.slice(0, MAX_WORKLOADS).join(", ") + (rest > 0 ? ` and ${rest} more` : "");
      if (names.length) node.append("runs as ", listed);
    },
    (error) => node.append(`failed to load its workloads: ${error.message}`),
  );
  return node;
}

/**
 * @param {Row} row
 * @param {boolean} isOnlyRow Of its job.
 * @param {number} end Of the time range.
 */
export function serviceSummary(row, isOnlyRow, end) {
  const reason = el("span", { class: "soft" }, row.reason);
  return el(
    "section",
    { class: "service-summary" },
    el("div", { class: "head" }, el("h2", {}, rowName(row)), statePill(row), reason, alertLinks(row, isOnlyRow)),
    sources(row, end),
    contraryNote(row),
    caveats(row),
  );
}
