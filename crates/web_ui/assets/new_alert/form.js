// @ts-check
// The form of the alert editor. It turns the parameters of the URL into fields, and into the alert or SLO that they describe.

import { el } from "../base.js";
import { currentWindow } from "../services/interval.js";
import { formatDuration, parseDuration } from "../time.js";
import { user } from "../user.js";
import { alertName, ruleGroupYaml, sloFile, sloQueries } from "./files.js";
import { NAMESPACE, sloFileCard, storeCard } from "./save.js";
import { seriesOfSubject, TEMPLATES } from "./templates.js";

/**
 * @typedef {import("../signals.js").Service} Service
 * @typedef {import("./series_probe.js").Rules} Rules
 * @typedef {object} Choices
 * @property {string[]} jobs
 * @property {Service[]} services
 * @property {(job: string) => Promise<string[]>} metricsOf
 * @property {(job: string) => Promise<number>} intervalOf The time between a job's samples, in ms.
 * @typedef {object} Draft
 * @property {string} signal
 * @property {string} series An expression with the labels of the signal, which has values also while that has none.
 * @property {string} [presence] For an alert that fires without samples: an expression that has values while there are some.
 * @property {{measure: string, unit: string, comparison: string, threshold: number}} condition
 * @property {Rules} rules
 * @property {(expr: string) => Rules} [rulesThatFireFor] The same alert for each positive value of `expr`, without a delay.
 * @property {string[]} warnings
 * @property {() => Node} saveCard
 */

const SEVERITIES = ["page", "critical", "warning", "info"];
const NOT_GAUGE = /_(total|bucket|count|sum|created|info)$|^ALERTS/;
/** The shortest window of the burn-rate alerts. */
const SLO_WINDOW_MS = 300e3;

/** Collects the fields of the form while their values are read. */
export class Form {
  /** @param {URLSearchParams} params */
  constructor(params) {
    this.params = params;
    /** @type {HTMLElement[]} */
    this.fields = [];
    /** @type {Map<string, string>} The value of each list. */
    this.chosen = new Map();
  }

  /**
   * Adds a text field, and returns its value.
   * @param {string} name
   * @param {string} label
   * @param {string} fallback
   * @param {string[]} [suggestions]
   */
  text(name, label, fallback, suggestions = []) {
    const value = this.params.get(name)?.trim() || fallback;
    const options = el(
      "datalist",
      { id: `${name}-options` },
      suggestions.map((text) => el("option", { value: text })),
    );
    const input =
      name === "expr"
        ? el("textarea", { name, rows: 3, spellcheck: "false" })
        : el("input", { name, list: options.id, autocomplete: "off" });
    input.value = value;
    this.fields.push(el("label", { class: name }, label, input, options));
    return value;
  }

  /**
   * Adds a list of [value, text], and returns the chosen value. A value from the URL stays chosen even if it is not offered.
   * @param {string} name
   * @param {string} label
   * @param {string[][]} offered
   */
  select(name, label, offered) {
    const chosen = this.params.get(name) ?? offered[0]?.[0] ?? "";
    const all = offered.some(([value]) => value === chosen) ? offered : [[chosen], ...offered];
    const options = all.map(([value, text = value]) => el("option", { value, selected: value === chosen }, text));
    this.fields.push(el("label", { class: name }, label, el("select", { name }, options)));
    this.chosen.set(name, chosen);
    return chosen;
  }
}

/** @param {string[]} values */
const optionsOf = (values) => [...new Set(values)].map((value) => [value]);

/**
 * @param {Form} form
 * @param {Service[]} services
 */
function chooseService(form, services) {
  const job = form.select("job", "Service", optionsOf(services.map((service) => service.job)));
  const ofJob = services.filter((service) => service.job === job);
  const counter =
    ofJob.length > 1 ? form.select("counter", "Requests", optionsOf(ofJob.map((service) => service.counter))) : "";
  return { job, service: ofJob.find((service) => service.counter === counter) ?? ofJob[0] };
}

/**
 * @param {Form} form
 * @param {import("./templates.js").Template} template
 * @param {Choices} choices
 * @returns {Promise<Omit<import("./templates.js").Subject, "interval">>}
 */
async function chooseSubject(form, { needs, likelyMetrics }, { jobs, services, metricsOf }) {
  const subject = { job: "", metric: "", expr: "" };
  if (needs === "expr") return { ...subject, expr: form.text("expr", "Expression", "") };
  if (needs === "service") return { ...subject, ...chooseService(form, services) };
  if (needs === "job") return { ...subject, job: form.select("job", "Job", optionsOf(jobs)) };

  const job = form.select("job", "Job", [["", "all jobs"], ...optionsOf(jobs)]);
  const gauges = (await metricsOf(job)).filter((name) => !NOT_GAUGE.test(name));
  const likely = gauges.filter((name) => likelyMetrics?.test(name));
  // Isobar's own metrics are rarely what the user means.
  const isOwn = (/** @type {string} */ name) => Number(/^(isobar|prometheus|alertmanager)_/.test(name));
  likely.sort((a, b) => isOwn(a) - isOwn(b));
  const metric = form.select("metric", "Metric", [
    ...(likely.length ? [] : [["", "choose one"]]),
    ...optionsOf([...likely, ...gauges]),
  ]);
  return { ...subject, job, metric };
}

/**
 * @param {string} text
 * @param {string} what
 */
function parseNumber(text, what) {
  if (!Number.isFinite(Number(text))) throw new Error(`The ${what} “${text}” is not a number such as 0.5.`);
  return Number(text);
}

/**
 * Adds the fields of an alert to `form`. Throws, after adding all of them, if the choices are incomplete.
 * @param {Form} form
 * @param {string} templateId
 * @param {Choices} choices
 * @returns {Promise<Draft & {needsThreshold: boolean}>}
 */
export async function draftAlert(form, templateId, choices) {
  const template = TEMPLATES[templateId];
  const { measure, unit, summary } = template;
  const chosen = await chooseSubject(form, template, choices);
  const { job, service } = chosen;
  const comparison =
    template.needs === "expr"
      ? form.select("comparison", "Alert when", [
          [">", "above"],
          ["<", "below"],
        ])
      : template.comparison;
  const label = `${measure} ${comparison === ">" ? "above" : "below"}${unit && `, ${unit}`}`;
  const usual = String(template.threshold ?? "");
  const thresholdText = template.needs === "job" ? usual : form.text("threshold", label, usual);
  const duration = form.text("for", "For at least", template.duration, ["0s", "1m", "5m", "15m", "1h"]);
  const severity = form.text("severity", "Severity", "page", SEVERITIES);
  const name = form.text("name", "Name", alertName(job, template.name));

  if (template.needs === "metric" && !chosen.metric) throw new Error("Choose a metric.");
  if (template.needs === "job" && !job) throw new Error("There are no targets yet.");
  if (!/^\d+[a-z]/.test(duration) || Number.isNaN(parseDuration(duration) ?? NaN)) {
    throw new Error(`“${duration}” is not a duration such as 5m.`);
  }
  const threshold = parseNumber(thresholdText, "threshold");
  const subject = { ...chosen, interval: job || service ? await choices.intervalOf(job) : 0 };
  const signal = template.signal(subject);
  const settings = { name, signal, comparison, threshold, duration, severity, job, summary };
  const group = ruleGroupYaml(settings);

  const lastBucket = Number(service?.buckets.at(-1)) / (service?.unit === "ms" ? 1000 : 1);
  const isUnreachable = templateId === "latency" && threshold >= lastBucket;
  return {
    signal,
    series: seriesOfSubject(template, subject),
    presence: template.presence?.(subject),
    condition: { measure, unit, comparison, threshold },
    needsThreshold: !thresholdText,
    rules: { group, namespace: NAMESPACE },
    rulesThatFireFor: (expr) => ({
      group: ruleGroupYaml({ ...settings, signal: expr, comparison: ">", threshold: 0, duration: "0s" }),
      namespace: NAMESPACE,
    }),
    warnings: isUnreachable
      ? [`This alert can never fire: the histogram ends at ${lastBucket} s. Choose a lower threshold, or add buckets.`]
      : errorCountWarnings(templateId === "error-rate" ? service : undefined),
    saveCard: () => storeCard(name, group),
  };
}

/**
 * Why the errors of a service may be miscounted.
 * @param {{errorsNote: string}} [service]
 */
const errorCountWarnings = (service) => (service?.errorsNote ? [service.errorsNote] : []);

/**
 * What keeps an SLO's file from working as previewed.
 * @param {number} interval The time between the samples of its job, in ms.
 */
export function sloWarnings(interval) {
  const warnings = [];
  if (2 * interval > SLO_WINDOW_MS) {
    warnings.push(
      `This job has a sample every ${formatDuration(interval)}, too few for the SLO's window of five minutes, ` +
        "so its alerts can be late or missing. Scrape it more often, or add an Error rate alert.",
    );
  }
  // The server does not reveal the default tenant to such a user.
  const tenants = user.roles?.read;
  if (tenants) {
    warnings.push(
      `SLO files read only the default tenant. Unless that is ${tenants.join(" or ")}, ` +
        "this file will not see your service: store an Error rate or Latency alert instead.",
    );
  }
  return warnings;
}

/**
 * Adds the fields of an SLO to `form`. Throws, after adding all of them, if the choices are incomplete.
 * @param {Form} form
 * @param {Choices} choices
 * @returns {Promise<Draft>}
 */
export async function draftSlo(form, { services, intervalOf }) {
  const { service } = chooseService(form, services);
  const fast = (service?.buckets ?? []).map((le) => [le, `take at most ${Number(le)} ${service.unit}`]);
  const le = form.select("le", "Good requests", [["", "have no error"], ...fast]);
  const objectiveText = form.text("objective", "Objective, % of requests", "99.9", ["99", "99.5", "99.9", "99.95"]);
  const period = form.select("period", "Period", optionsOf(["30d", "28d", "7d"]));
  const severity = form.text("severity", "Severity of the page", "page", SEVERITIES);

  if (!service) {
    throw new Error("This job has no recognised request metrics. The Services page suggests how to map its metrics.");
  }
  const objective = parseNumber(objectiveText, "objective");
  if (!(objective > 1 && objective < 100)) throw new Error("The objective is a percentage below 100, such as 99.9.");
  if (!/^\d+d$/.test(period)) throw new Error("Choose a period.");
  const file = sloFile({ service, le, objective, period, severity });
  const interval = await intervalOf(service.job);
  const { errors, total } = sloQueries({ service, le }, currentWindow(interval));
  return {
    signal: `100 * ((${errors}) or 0 * ${total}) / (${total} > 0)`,
    series: total,
    presence: total,
    condition: { measure: le ? "Slow requests" : "Failed requests", unit: "%", comparison: ">", threshold: 100 - objective },
    rules: { slo: file.text },
    warnings: [...sloWarnings(interval), ...errorCountWarnings(le ? undefined : service)],
    saveCard: () => sloFileCard(file),
  };
}
