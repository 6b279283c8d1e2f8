// @ts-check
// The heading of the selected service: its state, the metrics behind it, and links to related pages.

import { el, note } from "../base.js";
import { formatValue } from "../dashboard/units.js";
import { selectorOf } from "../series.js";
import { headlineLatency, lastBound, matcherTexts } from "./queries.js";
import { current } from "./state.js";
import { jobName, statePill } from "./table.js";

/** @typedef {import("./state.js").Row} Row */

/** @param {Row} row */
function alertLinks({ job, service, hadTargets }) {
  const duration = service?.duration;
  const templates = [
    hadTargets && ["target-down", "Target down"],
    service?.errors && ["error-rate", "Error rate"],
    duration && duration.kind !== "mean" && ["latency", "Latency"],
    (service?.errors || duration?.kind === "classic") && ["slo", "SLO"],
  ].filter((template) => Array.isArray(template));
  /** @type {Record<string, string>} */
  const subject = service && !service.isOnlyService ? { job, counter: service.counter } : { job };
  const links = templates.map(([template, title]) =>
    el("a", { class: "button-link", href: `new-alert?${new URLSearchParams({ template, ...subject })}` }, title),
  );
  return links.length > 0 && el("div", { class: "alert-links" }, el("span", { class: "soft" }, "New alert"), links);
}

/** @param {Row} row */
function sources({ job, service, targets, alerts }) {
  const link = (/** @type {string} */ page, /** @type {Record<string, string>} */ params, /** @type {string} */ text) =>
    el("a", { href: `${page}?${new URLSearchParams(params)}` }, text);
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
    metrics.map(([signal, metric]) => el("span", { class: "soft" }, `${signal}: `, el("span", { class: "mono" }, metric))),
    link("metrics-browser", { "var-job": job }, "All metrics"),
    targets && link("targets", { pool: job }, "Targets"),
    alerts.length > 0 && link("alerts", { search: `job=${JSON.stringify(job)}` }, "Alerts"),
    el("span", { class: "marks soft" }, el("i", { class: "restart" }), "restart", el("i", { class: "alert" }), "alert"),
  );
}

/** @param {Row} row */
function caveats({ service, latency }) {
  if (!service) return [];
  const { duration, unit, errors, errorsNote } = service;
  const bound = lastBound(duration);
  return [
    duration &&
      current(latency) >= bound &&
      note(
        "warn",
        `The ${headlineLatency(duration).name} is beyond the last bucket, so it is more than ${formatValue(bound, unit)}. `,
        `Add higher buckets to ${duration.metric}.`,
      ),
    errors && errorsNote ? note("info", errorsNote) : null,
  ];
}

/** @param {Row} row */
export function serviceSummary(row) {
  const reason = el("span", { class: "soft" }, row.reason);
  return el(
    "section",
    { class: "service-summary" },
    el("div", { class: "head" }, el("h2", {}, jobName(row.job)), statePill(row), reason, alertLinks(row)),
    sources(row),
    caveats(row),
  );
}
