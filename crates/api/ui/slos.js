// The page at `slos`. It reads only recorded series, so it also shows the SLOs of other regions and those that Sloth generated.

import { api, el, note } from "./base.js";
import { chartPanel, inGrid } from "./dashboard/build.js";
import { bar } from "./dashboard/stat.js";
import { formatValue } from "./dashboard/units.js";
import { showDashboard } from "./dashboard/view.js";
import { live } from "./live.js";
import { cell, pill, table } from "./parts.js";
import { badges, labelName, numberOf, quoted } from "./series.js";

const AGAIN_MS = 15e3;
const REMAINING = "slo:period_error_budget_remaining:ratio";
const QUERIES = {
  objectives: "slo:objective:ratio",
  remaining: REMAINING,
  burn: "slo:current_burn_rate:ratio",
  days: "slo:time_period:days",
  hours: "count_over_time(slo:objective:ratio[30d:1h])",
  alerts: 'ALERTS{sloth_id!="", alertstate="firing"}',
  unmatched: "slo:sli_errors:rate5m unless slo:sli_events:rate5m",
};

const keyOf = ({ metric }) => `${metric.sloth_id} ${metric.__region__}`;
const percent = (ratio, decimals) => (ratio === undefined ? "–" : formatValue(ratio, "percentunit", decimals));

async function load() {
  const responses = await Promise.all(Object.values(QUERIES).map((query) => api("query", { query })));
  const bySlo = responses.map(({ data }) => Map.groupBy(data.result.map(({ metric, value }) => ({ metric, value: numberOf(value[1]) })), keyOf));
  return { warnings: new Set(responses.flatMap(({ warnings }) => warnings ?? [])), ...Object.fromEntries(Object.keys(QUERIES).map((name, at) => [name, bySlo[at]])) };
}

/** One entry for each series of an SLO: its queries may group by further labels. */
function entriesOf(objective, all) {
  const of = (name) => all[name].get(keyOf(objective)) ?? [];
  return (of("remaining").length ? of("remaining") : [{ metric: {} }]).map(({ metric, value }) => {
    const own = Object.entries({ ...metric, __region__: objective.metric.__region__ }).filter(([name, text]) => text && name !== "sloth_window" && (name === "__region__" || !(name in objective.metric)));
    const matching = (name) => of(name).filter((one) => own.every(([label, text]) => one.metric[label] === text));
    return {
      labels: objective.metric, own, objective: objective.value, remaining: value, burn: matching("burn")[0]?.value, days: of("days")[0]?.value,
      hours: of("hours").reduce((sum, one) => sum + one.value, 0), alerts: matching("alerts").map((one) => one.metric.sloth_severity), isUnmatched: of("unmatched").length > 0,
    };
  });
}

function rowsOf({ labels, own, objective, remaining, burn, days, hours, alerts, isUnmatched }) {
  const address = new URLSearchParams({ sloth_id: labels.sloth_id, ...Object.fromEntries(own) });
  const figure = (caption, ...content) => el("td", { class: "num", "data-caption": caption }, content);
  const [kind, state] = !Number.isFinite(remaining) ? ["", "no data"] : remaining < 0 ? ["bad", "budget spent"] : [remaining < 0.25 ? "warn" : "good", "within budget"];
  const firing = alerts.sort().map((severity) => el("a", { class: `pill ${severity === "page" ? "bad" : "warn"}`, href: `alerts?${new URLSearchParams({ search: `sloth_id=${labels.sloth_id}` })}` }, `${severity} firing`));
  const row = [
    cell(el("a", { href: `slos?${new URLSearchParams({ slo: address })}` }, el("b", {}, labels.sloth_service), " / ", labels.sloth_slo), badges(Object.fromEntries(own))),
    cell(firing.length ? firing : pill(kind, state)),
    figure("objective", `${Number((objective * 100).toFixed(6))}%`),
    figure("attainment", percent(remaining === undefined ? undefined : 1 - (1 - remaining) * (1 - objective), Math.min(8, Math.ceil(-Math.log10(1 - objective) - 1e-6)))),
    figure("budget", el("div", { class: "metered" }, bar(Math.max(0, remaining || 0), `var(--${kind || "soft"})`), percent(remaining, 1))),
    figure("burn rate", burn === undefined ? "no traffic" : `${formatValue(burn)}×`),
    figure("period", hours / 24 < days - 0.5 ? `${Number((hours / 24).toFixed(1))} of ${days} days` : `${days} days`),
  ];
  const warning = note("bad", "Errors are not counted: error_query returns series whose labels match no series of total_query.");
  return isUnmatched ? [row, [el("td", { class: "said", colspan: row.length }, warning)]] : [row];
}

function draw(all) {
  const entries = [...all.objectives.values()].flatMap(([objective]) => entriesOf(objective, all))
    .sort((a, b) => b.alerts.length - a.alerts.length || (a.remaining ?? 2) - (b.remaining ?? 2) || a.labels.sloth_id.localeCompare(b.labels.sloth_id));
  return [
    ...[...all.warnings].map((text) => note("warn", text)),
    entries.length ? el("section", { class: "card stack" }, el("h2", {}, "Service level objectives"),
      table(["SLO", "State", "#Objective", "#Attainment", "#Error budget remaining", "#Burn rate, 5m", "#Data in period"], entries.flatMap(rowsOf)))
      : el("div", { class: "card empty" }, "No SLOs were evaluated recently. List their files in isobar.slo_files, and see ", el("a", { href: "rules?search=sloth" }, "Rules"), " for errors."),
  ];
}

function historyOf(labels) {
  const own = `{${[...labels].map(([name, value]) => `${labelName(name)}=${quoted(value)}`)}}`;
  const budget = `scalar(max(slo:error_budget:ratio{sloth_id=${quoted(labels.get("sloth_id") ?? "")}}))`;
  const limit = (value) => ({ thresholds: { steps: [{}, { value, color: "red" }] }, custom: { thresholdsStyle: { mode: "dashed" }, axisSoftMin: 0, axisSoftMax: 1 } });
  // The highest value of each step, so that a short incident shows in a long range.
  const peak = (series) => `max(max_over_time(${series}${own}[$__interval]) or ${series}${own})`;
  return { title: `SLO ${[...labels.values()].join(", ")}`, time: { from: "now-7d" }, refresh: "1m", panels: inGrid([
    chartPanel("Error budget remaining", { remaining: `max(${REMAINING}${own})` }, { unit: "percentunit", ...limit(0) }),
    chartPanel("Burn rate", { "5m": peak("slo:current_burn_rate:ratio"), "1h": `${peak("slo:sli_error:ratio_rate1h")} / ${budget}` }, limit(14.4)),
    chartPanel("Error ratio", { "5m": peak("slo:sli_error:ratio_rate5m"), budget }, { unit: "percentunit", min: 0 }),
    chartPanel("Events", { total: `max(slo:sli_events:rate5m${own})`, errors: `max(slo:sli_errors:rate5m${own})` }, { unit: "short", min: 0 }),
  ], 2, 9) };
}

export function slosPage(main) {
  const slo = new URLSearchParams(location.search).get("slo");
  return slo ? showDashboard(main, historyOf(new URLSearchParams(slo))) : live(main, AGAIN_MS, load, draw).first;
}
