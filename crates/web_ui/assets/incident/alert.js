// @ts-check
// Finds the alert that a link names, and its expression, also after it has resolved.

import { alertmanager, api, regions } from "../base.js";
import { filterOf, matchersOf } from "../matchers.js";
import { inRegions } from "../region_filter.js";
import { quoted, selectorOf } from "../series.js";
import { equalTo, matcherText, orAbsent, pick } from "../services/selectors.js";

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {{labels: Labels, annotations: Labels, state: string, activeAt: string}} RuleAlert
 * @typedef {{query: string, duration: number, labels: Labels, annotations: Labels, alerts?: RuleAlert[]}} Rule
 * @typedef {{labels: Labels, annotations: Labels, startsAt: string, generatorURL?: string, status: any}} SentAlert
 * @typedef {object} Alert
 * @property {Labels} labels
 * @property {Labels} annotations
 * @property {string} state `firing`, `pending`, `silenced`, `inhibited`, `not firing` or `unknown`.
 * @property {number | undefined} time When it began to fire, or to be pending.
 * @property {boolean} isSent Whether the built-in Alertmanager has it.
 * @property {string} [generatorURL]
 * @typedef {object} Context
 * @property {string | undefined} expr
 * @property {Labels} seriesLabels Those of its labels that tell which series of `expr` it is about.
 * @property {number} pendingMs For how long its condition had held at `time`.
 * @property {Alert} [later] A current alert with these labels that began after `time`.
 * @property {string[]} problems What failed to load.
 * @typedef {Alert & Context} Incident
 */

/** The time of a link may be that of an earlier step of a chart, or of the evaluation before. */
const TOLERANCE_MS = 2 * 60e3;

/**
 * Whether no label has two different values. A sent alert also has external labels.
 * @param {Labels} a
 * @param {Labels} b
 */
const agree = (a, b) => Object.entries(a).every(([name, value]) => (b[name] ?? value) === value);

/**
 * @param {Labels} labels
 * @param {string[]} names
 */
const without = (labels, names) => Object.fromEntries(Object.entries(labels).filter(([name]) => !names.includes(name)));

/** @param {Labels} texts */
const withoutTemplates = (texts) => Object.fromEntries(Object.entries(texts).filter(([, text]) => !text.includes("{{")));

/**
 * The rule of an alert, among several of its name.
 * @param {Rule[]} rules
 * @param {Labels} labels
 */
export function ruleOf(rules, labels) {
  const selected = (/** @type {Rule} */ { query }) =>
    Object.entries(labels).filter(([name, value]) => query.includes(`${name}=${quoted(value)}`)).length;
  return (
    rules.find(({ alerts }) => alerts?.some((alert) => agree(alert.labels, labels))) ??
    rules
      .filter((rule) => agree(withoutTemplates(rule.labels), labels))
      .sort((a, b) => selected(b) - selected(a))
      .at(0)
  );
}

/**
 * @param {SentAlert} alert
 * @returns {Alert}
 */
function fromSent({ labels, annotations, startsAt, generatorURL, status }) {
  const state = status.silencedBy?.length ? "silenced" : status.inhibitedBy?.length ? "inhibited" : "firing";
  return { labels, annotations, state, time: Date.parse(startsAt), isSent: true, generatorURL };
}

/**
 * @param {Rule} rule
 * @returns {Alert[]}
 */
const alertsOf = ({ alerts = [], duration }) =>
  alerts.map(({ labels, annotations, state, activeAt }) => {
    const time = Date.parse(activeAt) + (state === "firing" ? duration * 1000 : 0);
    return { labels, annotations, state, time, isSent: false };
  });

/**
 * The expression in the link of an alert from any Prometheus.
 * @param {string} [url]
 */
const exprIn = (url = "") => (URL.canParse(url) ? (new URL(url).searchParams.get("g0.expr") ?? undefined) : undefined);

/**
 * The labels of the `ALERTS` series of an alert, which lack the external ones. Undefined if no rule had it at `time`.
 * @param {Labels} labels
 * @param {number} time
 * @returns {Promise<Labels | undefined>}
 */
async function loadStoredLabels({ alertname, ...others }, time) {
  // The Alertmanager sets `tenant` to the owner.
  const optional = equalTo(others).filter(({ name }) => !["tenant", "__scope__"].includes(name));
  const selector = selectorOf("ALERTS", ...[...equalTo({ alertname }), ...optional.map(orAbsent)].map(matcherText));
  const query = `last_over_time(${selector}[${(2 * TOLERANCE_MS) / 1000}s])`;
  const { data } = await api("query", { query, time: (time + TOLERANCE_MS) / 1000 }, { post: true });
  return data.result.length ? without(data.result[0].metric, ["__name__", "alertstate"]) : undefined;
}

/**
 * Those labels of an alert that its series had before its rule set others.
 * @param {Labels} labels
 * @param {Rule | undefined} rule
 * @returns {Labels}
 */
export function seriesLabelsOf(labels, rule) {
  const set = Object.entries(rule?.labels ?? {}).flatMap(([name, text]) => (text.includes(`$labels.${name}`) ? [] : [name]));
  const region = labels.source_region ?? labels.__region__;
  return {
    ...without(labels, ["alertname", "__scope__", "source_region", ...set]),
    ...(region && { __region__: region }),
    // A tenant's alert has its owner in that label.
    ...(labels.exported_tenant && { tenant: labels.exported_tenant }),
  };
}

/**
 * @param {Labels} wanted The labels of the alert.
 * @param {number} time When it began to fire or to be pending, or 0 for its current firing.
 * @returns {Promise<Incident>}
 */
export async function findAlert(wanted, time) {
  /** @type {string[]} */
  const problems = [];
  const report = (/** @type {string} */ what) => (/** @type {Error} */ error) =>
    void problems.push(`Failed to load ${what}: ${error.message}`);
  const filter = matchersOf(wanted).map(filterOf);
  const scope = { ...inRegions(), ...(regions.names.includes(wanted.__region__) && { "region[]": wanted.__region__ }) };
  const [sent = [], listed] = await Promise.all([
    alertmanager("alerts", { params: { ...scope, filter } }).catch(report("the alerts")),
    api("rules", { ...scope, type: "alert", "rule_name[]": wanted.alertname }).catch(report("the rules")),
  ]);
  // Without a quorum this query takes long, and the built-in alerts do not need it.
  const isCurrent = sent.some((/** @type {SentAlert} */ { startsAt }) => Date.parse(startsAt) <= time + TOLERANCE_MS);
  const needsHistory = wanted.alertname && time && !isCurrent;
  const stored = needsHistory ? await loadStoredLabels(wanted, time).catch(report("the alert's history")) : undefined;
  problems.push(...(listed?.warnings ?? []));
  /** @type {Rule[]} */
  const rules = listed?.data.groups.flatMap((/** @type {{rules: Rule[]}} */ group) => group.rules) ?? [];
  const ofRules = rules.flatMap(alertsOf).filter(({ labels }) => agree(labels, stored ?? wanted));

  const distance = (/** @type {Alert} */ alert) => Math.abs((alert.time ?? 0) - (time || Date.now()));
  /** @type {Alert[]} */
  const current = (sent.length ? sent.map(fromSent) : ofRules).toSorted(
    (/** @type {Alert} */ a, /** @type {Alert} */ b) => distance(a) - distance(b),
  );
  const [nearest] = current;
  const sentExpr = exprIn(nearest?.generatorURL);
  // Another Prometheus may send an alert that has the name of a rule here.
  const candidates = sentExpr ? rules.filter(({ query }) => query === sentExpr) : wanted.alertname || nearest ? rules : [];
  const rule = ruleOf(candidates, stored ?? nearest?.labels ?? wanted);
  const pendingMs = (rule?.duration ?? 0) * 1000;
  const isLater =
    Boolean(time) && (nearest?.time ?? 0) > time + (nearest?.state === "pending" ? 0 : pendingMs) + TOLERANCE_MS;
  const alert =
    nearest && !isLater
      ? nearest
      : {
          labels: wanted,
          annotations: withoutTemplates(rule?.annotations ?? {}),
          state: problems.length ? "unknown" : "not firing",
          isSent: false,
        };

  if (rule && time && !stored && alert !== nearest) {
    problems.push("No firing is stored for that time. The signal is that of the rule with this name.");
  }
  const own = rule && (stored ?? rule.alerts?.find(({ labels }) => agree(labels, alert.labels))?.labels);
  return {
    ...alert,
    time: time || nearest?.time,
    expr: sentExpr ?? rule?.query,
    seriesLabels: seriesLabelsOf({ ...(own ?? alert.labels), ...pick(alert.labels, ["__region__"]) }, rule),
    pendingMs: alert.state === "pending" ? 0 : pendingMs,
    later: isLater ? nearest : undefined,
    problems,
  };
}
