// @ts-check
// The state of SLOs, for their list and their pages. It is read from recorded series, so it includes the SLOs of other regions
// and those that Sloth generated.

import { alertmanager, api } from "./base.js";
import { externalAlertmanagers } from "./external.js";
import { isOwnRegion, loadPlace } from "./own_region.js";
import { routeAlert } from "./routes.js";
import { numberOf, quoted } from "./series.js";

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {{metric: Labels, value: number}} Sample
 * @typedef {{name: string, query: string, labels: Labels, annotations: Labels}} Rule
 * @typedef {{labels: Labels, receivers: {name: string}[], status: {state: string}}} SentAlert
 * @typedef {{name: string, severity: string, isFiring: boolean, isMuted: boolean, receivers: string[] | undefined}} Alert
 *   `receivers` is undefined where this cluster does not route the alert.
 * @typedef {"invalid" | "no data" | "budget spent" | "no traffic" | "no budget yet" | "within budget"} State
 * @typedef {object} Entry One series of an SLO, whose queries may group by further labels.
 * @property {Labels} labels Those of the SLO.
 * @property {Labels} group Those that tell its series apart.
 * @property {State} state
 * @property {number} objective
 * @property {number | undefined} remaining
 * @property {number | undefined} burnRate
 * @property {number | undefined} days
 * @property {number} coveredDays
 * @property {string} description
 * @property {string[]} problems Values of the label `sloth_problem`.
 * @property {{query: string, selector: string}[]} absentSelectors
 * @property {Alert[]} alerts
 * @typedef {(name: keyof typeof QUERIES) => Sample[]} Samples
 */

/** `ID` stands for a matcher of `sloth_id`. */
const QUERIES = {
  objectives: "slo:objective:ratio{ID}",
  remaining: "slo:period_error_budget_remaining:ratio{ID}",
  burnRates: "slo:current_burn_rate:ratio{ID}",
  events: "slo:sli_events:rate5m{ID}",
  days: "slo:time_period:days{ID}",
  coverage: "slo:period_coverage:ratio{ID}",
  hours: "count_over_time(slo:objective:ratio{ID}[30d:1h])",
  absent: "slo:sli_absent:bool{ID}",
  absentGroups: "slo:group_absent:info{ID}",
  absentSelectors: "slo:selector_absent:info{ID}",
  problems: "slo:sli_invalid:info{ID}",
  firing: 'ALERTS{ID, alertstate="firing"}',
};

/** @type {State[]} Worst first. */
const STATES = ["invalid", "no data", "budget spent", "no budget yet", "within budget", "no traffic"];
const ANONYMOUS = "anonymous";

/** @type {Promise<string> | undefined} */
let ownTenant;

/** @param {Sample} sample */
const sloKey = ({ metric }) => `${metric.sloth_id} ${metric.__region__}`;

/** The tenant whose rules the user sees. */
function loadTenant() {
  ownTenant ??= api("status/limits").then(({ data }) => data.tenant);
  ownTenant.catch(() => (ownTenant = undefined));
  return ownTenant;
}

/**
 * The labels that an alert of `rule` would have.
 * @param {Rule} rule
 * @param {Labels} series
 * @param {Pick<Alerting, "externalLabels" | "tenant">} alerting
 * @returns {Labels}
 */
function predictLabels(rule, series, { externalLabels, tenant }) {
  const labels = { ...(rule.labels.__scope__ ? {} : externalLabels), ...series };
  for (const [name, text] of Object.entries(rule.labels)) {
    labels[name] = text.replace(/\{\{\s*\$labels\.(\w+)\s*\}\}/g, (_, source) => series[source] ?? "");
  }
  labels.alertname = rule.name;
  // The server sets this label, which also selects the routing tree.
  if (tenant !== ANONYMOUS) labels.tenant = tenant;
  return Object.fromEntries(Object.entries(labels).filter(([name]) => !name.startsWith("__")));
}

/**
 * Whether `labels` belong to `group`, or to the whole SLO.
 * @param {Labels} labels
 * @param {Labels} group
 */
const appliesTo = (labels, group) => Object.entries(group).every(([name, value]) => (labels[name] ?? value) === value);

/**
 * @param {Samples} ofGroup
 * @param {Samples} ofSlo
 * @returns {State}
 */
function stateOf(ofGroup, ofSlo) {
  const remaining = ofGroup("remaining")[0]?.value;
  const burnRate = ofGroup("burnRates")[0]?.value;
  const absent = ofSlo("absent")[0]?.value;
  // Without a ratio, only its events show that a group is idle. Sloth records NaN instead.
  const reports = burnRate !== undefined || ofGroup("events").length > 0 || (absent === 0 && !ofSlo("events").length);

  if (absent === 1 || ofGroup("absentGroups").length) return "no data";
  if (ofGroup("problems").length || remaining > 1.01) return "invalid";
  if (!reports) return "no data";
  if (remaining < 0) return "budget spent";
  if (Number.isFinite(remaining)) return "within budget";
  return Number.isFinite(burnRate) ? "no budget yet" : "no traffic";
}

/**
 * The groups that an SLO has series for; one without labels if it has none.
 * @param {Labels} labels
 * @param {Samples} ofSlo
 * @returns {Labels[]}
 */
function groupsOf(labels, ofSlo) {
  const pairsOf = (/** @type {Sample} */ { metric }) =>
    Object.entries(metric).filter(([name]) => name !== "sloth_window" && name !== "sloth_problem" && !(name in labels));
  // A group that was never counted shows only in its problem.
  const invalid = ofSlo("problems")
    .map(pairsOf)
    .filter((pairs) => pairs.length);
  const groups = [...[...ofSlo("remaining"), ...ofSlo("burnRates"), ...ofSlo("events")].map(pairsOf), ...invalid];
  const distinct = new Map(groups.map((pairs) => [JSON.stringify(pairs), Object.fromEntries(pairs)]));
  const region = labels.__region__ ? { __region__: labels.__region__ } : undefined;
  return (distinct.size ? [...distinct.values()] : [{}]).map((group) => ({ ...group, ...region }));
}

/**
 * @typedef {{rules: Rule[], sent: SentAlert[], externalLabels: Labels, tenant: string, isExternal: boolean, error?: string} & Routed} Alerting
 * @typedef {{place?: import("./own_region.js").Place}} Routed
 */

/** @returns {Promise<Alerting>} The budgets are shown even if this fails. */
async function loadAlerting() {
  try {
    const place = await loadPlace();
    const [rules, sent, settings, external, tenant] = await Promise.all([
      api("rules", { type: "alert", "match[]": '{sloth_severity!=""}', exclude_alerts: true }),
      alertmanager("alerts", { params: { filter: 'sloth_id=~".+"', all_regions: place.names.length > 0 || undefined } }),
      api("status/ui"),
      externalAlertmanagers(),
      loadTenant(),
    ]);
    return {
      rules: rules.data.groups.flatMap((/** @type {{rules: Rule[]}} */ group) => group.rules),
      sent,
      externalLabels: settings.data.externalLabels ?? {},
      tenant,
      isExternal: external.length > 0,
      place,
    };
  } catch (error) {
    const { message } = /** @type {Error} */ (error);
    return { rules: [], sent: [], externalLabels: {}, tenant: ANONYMOUS, isExternal: false, error: message };
  }
}

/**
 * The alerts that are defined for a series or fire for it.
 * @param {Labels} labels
 * @param {Labels} group
 * @param {Rule[]} rules
 * @param {Sample[]} firing
 * @param {Alerting} alerting
 * @returns {Promise<Alert[]>}
 */
function alertsOf(labels, group, rules, firing, alerting) {
  const { sent, place } = alerting;
  // The routes of other regions are unknown here.
  const isOwn = Boolean(
    place && (labels.__region__ ? isOwnRegion(place, labels.__region__) : place.own || !place.names.length),
  );
  const isExternal = isOwn && alerting.isExternal;
  const keyOf = (/** @type {Labels} */ alert) => `${alert.alertname} ${alert.sloth_severity}`;
  const defined = rules.map((rule) => predictLabels(rule, { ...labels, ...group }, alerting));
  const all = new Map([...firing.map(({ metric }) => metric), ...defined].map((alert) => [keyOf(alert), alert]));

  return Promise.all(
    [...all].map(async ([key, alert]) => {
      const actual = sent.find(
        (one) => one.labels.sloth_id === labels.sloth_id && keyOf(one.labels) === key && appliesTo(one.labels, group),
      );
      let receivers = actual?.receivers.map(({ name }) => name).filter(Boolean);
      // A sent alert has no receivers for a tenant from which they are hidden.
      if (!receivers?.length && defined.includes(alert)) receivers = isOwn ? await routeAlert(alert) : undefined;
      return {
        name: alert.alertname,
        severity: alert.sloth_severity,
        isFiring: firing.some(({ metric }) => keyOf(metric) === key),
        isMuted: actual?.status.state === "suppressed",
        receivers: isExternal ? [...(receivers ?? []), "external Alertmanager"] : receivers,
      };
    }),
  );
}

/**
 * @param {Sample} objective
 * @param {Samples} ofSlo
 * @param {Alerting} alerting
 * @returns {Promise<Entry>[]}
 */
function entriesOf({ metric: labels, value: objective }, ofSlo, alerting) {
  const rules = alerting.rules.filter(({ query }) => query.includes(`sloth_id=${quoted(labels.sloth_id)}`));
  const days = ofSlo("days")[0]?.value;
  const coverage = ofSlo("coverage")[0]?.value;
  const recordedDays = ofSlo("hours").reduce((sum, { value }) => sum + value, 0) / 24;

  return groupsOf(labels, ofSlo).map(async (group) => {
    /** @type {Samples} */
    const ofGroup = (name) => ofSlo(name).filter(({ metric }) => appliesTo(metric, group));
    return {
      labels,
      group,
      objective,
      days,
      state: stateOf(ofGroup, ofSlo),
      remaining: ofGroup("remaining")[0]?.value,
      burnRate: ofGroup("burnRates")[0]?.value,
      coveredDays: coverage === undefined ? recordedDays : coverage * days,
      description: rules[0]?.annotations.slo_description ?? "",
      problems: ofGroup("problems").map(({ metric }) => metric.sloth_problem),
      absentSelectors: ofSlo("absentSelectors").map(({ metric }) => ({
        query: metric.sloth_query,
        selector: metric.sloth_selector,
      })),
      alerts: await alertsOf(labels, group, rules, ofGroup("firing"), alerting),
    };
  });
}

/**
 * Worst first.
 * @param {Entry} a
 * @param {Entry} b
 */
function compareEntries(a, b) {
  const urgency = (/** @type {Entry} */ { alerts }) =>
    Math.max(0, ...alerts.filter(({ isFiring }) => isFiring).map(({ severity }) => (severity === "page" ? 2 : 1)));
  return (
    urgency(b) - urgency(a) ||
    STATES.indexOf(a.state) - STATES.indexOf(b.state) ||
    (a.remaining ?? 2) - (b.remaining ?? 2) ||
    a.labels.sloth_id.localeCompare(b.labels.sloth_id)
  );
}

/**
 * All SLOs, or the series of one that have the labels `selected`.
 * @param {Labels} [selected]
 * @returns {Promise<{entries: Entry[], warnings: string[]}>}
 */
export async function loadSlos(selected = {}) {
  const matcher = selected.sloth_id ? `sloth_id=${quoted(selected.sloth_id)}` : 'sloth_id!=""';
  const requests = Object.values(QUERIES).map((query) => api("query", { query: query.replace("ID", () => matcher) }));
  const [alerting, ...responses] = await Promise.all([loadAlerting(), ...requests]);

  /** @type {Record<string, Map<string, Sample[]>>} */
  const bySlo = {};
  for (const [position, name] of Object.keys(QUERIES).entries()) {
    /** @type {{metric: Labels, value: [number, string]}[]} */
    const result = responses[position].data.result;
    bySlo[name] = Map.groupBy(
      result.map(({ metric, value }) => ({ metric, value: numberOf(value[1]) })),
      sloKey,
    );
  }

  const pending = [...bySlo.objectives].flatMap(([key, [objective]]) =>
    entriesOf(objective, (name) => bySlo[name].get(key) ?? [], alerting),
  );
  const entries = (await Promise.all(pending)).filter(({ group }) => appliesTo(selected, group));
  const warnings = new Set(responses.flatMap((response) => response.warnings ?? []));
  if (alerting.error) warnings.add(`Failed to load the receivers of alerts: ${alerting.error}`);
  return { entries: entries.sort(compareEntries), warnings: [...warnings] };
}
