// @ts-check
// Writes the choices of the alert editor as a rule group, or as an SLO file in Sloth's format.

import { quoted } from "../series.js";
import { required } from "./templates.js";

/**
 * @typedef {object} AlertSettings
 * @property {string} name
 * @property {string} signal
 * @property {string} comparison
 * @property {number} threshold
 * @property {string} duration
 * @property {string} severity
 * @property {string} job Empty if the alert is not about one job.
 * @property {string} summary
 * @typedef {object} SloSettings
 * @property {import("../signals.js").Service} service
 * @property {string} le The bucket that good requests are in; empty for an availability SLO.
 * @property {number} objective
 * @property {string} period
 * @property {string} severity
 */

/**
 * Single quotes keep the double quotes of PromQL readable, but have no escapes for other characters.
 * @param {string} text
 */
const yamlText = (text) => (/^[ -~]*$/.test(text) ? `'${text.replaceAll("'", "''")}'` : quoted(text));

/**
 * Returns an alert template that expands to exactly `text`.
 * @param {string} text
 */
const templateLiteral = (text) => (text.includes("{") ? `{{ ${quoted(text)} }}` : text);

/** @param {string} text */
const wordsIn = (text) => text.match(/[A-Za-z0-9]+/g) ?? [];

/**
 * Returns a name such as `ShopApiErrorRateHigh`.
 * @param {string} subject
 * @param {string} suffix
 */
export const alertName = (subject, suffix) =>
  wordsIn(subject)
    .map((word) => word[0].toUpperCase() + word.slice(1))
    .join("") + suffix;

/** @param {AlertSettings} settings */
export function ruleGroupYaml({ name, signal, comparison, threshold, duration, severity, job, summary }) {
  const jobText = templateLiteral(job);
  const lines = [
    `name: ${yamlText(name)}`,
    "rules:",
    `  - alert: ${yamlText(name)}`,
    `    expr: ${yamlText(`(${signal}) ${comparison} ${threshold}`)}`,
    `    for: ${yamlText(duration)}`,
    "    labels:",
    `      severity: ${yamlText(templateLiteral(severity))}`,
    ...(job ? [`      job: ${yamlText(jobText)}`] : []),
    "    annotations:",
    `      summary: ${yamlText(job ? `${jobText}: ${summary}` : summary)}`,
  ];
  return `${lines.join("\n")}\n`;
}

/**
 * Returns a group as a whole rule file.
 * @param {string} group
 */
export const ruleFileYaml = (group) => `groups:\n  - ${group.trimEnd().replaceAll("\n", "\n    ")}\n`;

/**
 * Returns the rates of an SLO's bad events and of all its events.
 * @param {Pick<SloSettings, "service" | "le">} settings
 * @param {string} window
 */
export function sloQueries({ service, le }, window) {
  const { requests, errors, fastRequests, timedRequests } = service.expressions(window);
  if (!le) return { errors: required(errors, "count of errors"), total: requests };
  const total = required(timedRequests, "histogram of durations");
  return { errors: `${total} - ${required(fastRequests(le), "histogram of durations")}`, total };
}

/** @param {SloSettings} settings */
export function sloFile(settings) {
  const { service, le, objective, period, severity } = settings;
  const { errors, total } = sloQueries(settings, "{{.window}}");
  const serviceName = wordsIn(service.job).join("-").toLowerCase() || "service";
  const name = le ? "latency" : "availability";
  const description = le ? `Requests take at most ${Number(le)} ${service.unit}.` : "Requests are served without an error.";
  const lines = [
    "version: prometheus/v1",
    `service: ${yamlText(serviceName)}`,
    "slos:",
    `  - name: ${name}`,
    `    description: ${yamlText(description)}`,
    `    objective: ${objective}`,
    `    period: ${period}`,
    "    sli:",
    "      events:",
    `        error_query: ${yamlText(errors)}`,
    `        total_query: ${yamlText(total)}`,
    "    alerting:",
    `      name: ${yamlText(alertName(service.job, le ? "LatencyBudgetBurn" : "ErrorBudgetBurn"))}`,
    `      page_alert: {labels: {severity: ${yamlText(templateLiteral(severity))}}}`,
    "      ticket_alert: {labels: {severity: warning}}",
  ];
  return { fileName: `${serviceName}-${name}.yml`, text: `${lines.join("\n")}\n` };
}
