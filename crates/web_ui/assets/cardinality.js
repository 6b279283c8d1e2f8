// The page at `cardinality`: what grew since the day before, by metric, label and job. Its whole state is in the address.

import { moment } from "./alert.js";
import { api, el, errorNote, note } from "./base.js";
import { card, code, copyButton, counted, empty, loading, number, pill, size, table } from "./parts.js";
import { badgesOf } from "./series.js";

const ORDERS = { growth: "Growth", series: "Series", disk: "Disk" };

const state = () => Object.fromEntries(new URLSearchParams(location.search));
const address = (change) => `cardinality?${new URLSearchParams(Object.entries({ ...state(), ...change }).filter(([, value]) => value))}`;
const link = (text, change) => code(el("a", { href: address(change) }, text));
const count = (value) => number(value.toLocaleString());
const percent = (part, whole) => `${((100 * part) / (whole || 1)).toFixed(1)} %`;
const signed = (value) => value.toLocaleString(undefined, { signDisplay: "exceptZero" });

/** Growth by more than half stands out. */
const change = (now, before) => el("td", { class: "num" }, now > 1.5 * before + 10 ? pill("warn", signed(now - before)) : signed(now - before));

function form(today) {
  const { selector = "", date = today, sort = "growth", limit = "20" } = state();
  const go = (event) => {
    event.preventDefault();
    location.assign(address(Object.fromEntries(new FormData(node))));
  };
  const select = (name, chosen, options) => el("select", { name, onchange: go }, options.map(([value, text = value]) => el("option", { value, selected: value === chosen }, text)));
  const node = el("form", { class: "controls", onsubmit: go },
    el("input", { class: "wide mono", type: "search", name: "selector", value: selector, placeholder: 'All series, or a selector: {job="api"}', "aria-label": "Selector" }),
    el("label", {}, "Day (UTC)", el("input", { type: "date", name: "date", value: date })),
    el("label", {}, "Sort by", select("sort", sort, Object.entries(ORDERS))),
    el("label", {}, "Rows", select("limit", limit, [["20"], ["100"], ["500"]])),
    el("button", { class: "main" }, "Show"),
    (selector || state().label) && el("a", { href: address({ selector: "", label: "" }) }, "All series"));
  return node;
}

const seriesCells = (row, data) => [link(row.name, { selector: row.selector }), count(row.series), change(row.series, row.previous), number(percent(row.series, data.series))];

const metrics = (rows, data) => table(["Metric", "#Series", "#Change", "#Share", "#Disk", "#Disk share", "#Reads"],
  rows.map((row) => [...seriesCells(row, data), number(size(row.bytes)), number(percent(row.bytes, data.bytes)), count(row.reads)]));

function jobs(data, label) {
  if (!data.jobs.length) return empty("These series have no job label.");
  return table(["Job", "#Series", "#Change", "#Share", ...(label ? [`#Values of ${label}`] : [])], data.jobs.map((row) => [...seriesCells(row, data), label ? count(row.labelValues) : null]));
}

function labels(data, label) {
  const name = (row) => (row.name === label ? code(el("b", {}, row.name)) : link(row.name, { label: row.name }));
  return [
    table(["Label", "#Values", "#Change", "#Series"], data.labels.map((row) => [name(row), count(row.values), change(row.values, row.previous), count(row.series)])),
    data.examples.length > 0 && [el("p", { class: "soft" }, `Some values of ${label}:`), badgesOf(data.examples)],
  ];
}

const suggestion = ({ title, note: caveat, yaml, seriesSaved }) =>
  card([title, " ", pill("good", `saves ${seriesSaved.toLocaleString()} series`), " ", copyButton(yaml)], el("p", { class: "soft" }, caveat), el("pre", { class: "text", tabindex: 0 }, yaml));

function report(data) {
  const { unread } = data;
  const { label } = state();
  if (!data.series) return [el("div", { class: "card empty" }, `No matching series has a sample on ${data.date}. The day before had ${data.previous.toLocaleString()}.`)];
  return [
    el("p", {}, el("b", {}, `${data.series.toLocaleString()} series`), ` on ${data.date}, ${signed(data.series - data.previous)} since the day before. About ${size(data.bytes)} per replica on disk.`),
    card("Metrics", metrics(data.metrics, data)),
    el("div", { class: "two" }, card("Labels", labels(data, label)), card("Jobs", jobs(data, label)), data.suggestions.map(suggestion)),
    ...(unread.count && data.metrics.length > 1 ? [card("Unread metrics",
      el("p", { class: "soft" }, `No query, rule or dashboard has read ${counted(unread.count, "metric")} with ${percent(unread.series, data.series)} of the series. Counting began `, moment(unread.since), "."),
      metrics(unread.metrics, data))] : []),
  ];
}

export async function cardinalityPage(main) {
  main.replaceChildren(form(), loading());
  try {
    const { data, warnings = [] } = await api("status/cardinality", state());
    main.replaceChildren(form(data.date), ...warnings.map((text) => note("warn", text)), ...report(data));
  } catch (error) {
    main.replaceChildren(form(), errorNote(error));
  }
}
