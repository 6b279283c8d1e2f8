// The table panel.

import { el } from "../base.js";
import { displayReduced, fieldVariables, rowVariables } from "./fields.js";
import { optional, reduce, titleOf } from "./reduce.js";
import { bar } from "./stat.js";
import { rowsOf, sortedBy } from "./transform.js";

const MAX_ROWS = 1000;

const classOf = ({ type }) => (type === "number" ? "num" : "");

function cellOf(frame, field, row, { link, ignore }) {
  const { custom, links } = field.config;
  const value = field.values[row];
  const { text, color } = field.display(value);
  const href = links?.[0] && link(links[0].url, { ...fieldVariables(field), ...rowVariables(frame, row), __cell: value, "__value.raw": value, "__value.text": text });
  const content = href ? el("a", { href, rel: "noreferrer" }, text) : text;
  const mode = custom.cellOptions?.type ?? custom.displayMode ?? "auto";
  if (/gauge|basic/.test(mode)) return el("td", { class: "num" }, el("div", { class: "metered" }, bar(field.share(value), color), content));
  if (!/^(auto|color-|json-view)/.test(mode)) ignore(`the cell type “${mode}”`);
  return el("td", { class: `${classOf(field)} ${mode.startsWith("color-background") ? "tinted" : ""}`, style: { "--color": color, color: mode === "color-text" ? color : null } }, content);
}

export function table(frames, { options: { sortBy, showHeader, footer, frameIndex } = {} }, context) {
  const { state, redraw, warn, ignore } = context;
  const chosen = frames[state.frame ?? frameIndex] ?? frames[0];
  // The old table names a column by its position.
  const order = state.order ?? (sortBy?.[0] && { displayName: chosen[sortBy[0].column]?.name ?? "", ...sortBy[0] });
  const frame = order ? sortedBy(chosen, order.displayName, order.desc) : chosen;
  const fields = frame.filter(({ config: { custom } }) => !custom.hidden && !custom.hideFrom?.viz);
  const rows = rowsOf(frame);
  if (rows.length > MAX_ROWS) warn(`Only ${MAX_ROWS.toLocaleString()} of ${rows.length.toLocaleString()} rows are shown.`);
  const change = (some) => redraw(Object.assign(state, some));
  const head = (field) => {
    const isSorted = order?.displayName === field.name;
    return el("th", { class: classOf(field), "aria-sort": isSorted && (order.desc ? "descending" : "ascending") },
      el("button", { type: "button", class: "sort", onclick: () => change({ order: { displayName: field.name, desc: !(isSorted && order.desc) } }) }, field.name));
  };
  // Grafana 12 moved the footer from the options of the panel to those of each field.
  const footerCalculations = (field, at) => {
    if (field.config.custom.footer?.reducers?.length || !footer?.show) return field.config.custom.footer?.reducers ?? [];
    if (footer.countRows && footer.reducer?.[0] === "count") return at ? [] : ["countAll"];
    const isReduced = field.type === "number" && (!footer.fields?.length || [field.name, field.originalName].some((name) => footer.fields.includes(name)));
    return isReduced ? [footer.reducer?.[0] ?? "sum"] : [];
  };
  const total = (field, at) => el("th", { class: classOf(field) }, footerCalculations(field, at).filter((calculation) => field.type === "number" || /count|first|last/i.test(calculation)).map((calculation) =>
    optional(() => el("div", {}, el("span", { class: "soft" }, `${titleOf(calculation)} `), displayReduced(field, reduce(field.values, calculation), calculation).text), ignore)));
  return [
    el("div", { class: "rows", tabindex: 0 }, el("table", {}, showHeader !== false && el("thead", {}, el("tr", {}, fields.map(head))),
      el("tbody", {}, rows.slice(0, MAX_ROWS).map((row) => el("tr", {}, fields.map((field) => cellOf(frame, field, row, context))))),
      fields.some((field, at) => footerCalculations(field, at).length) && el("tfoot", {}, el("tr", {}, fields.map(total))))),
    frames.length > 1 && el("select", { "aria-label": "Result", onchange: (event) => change({ frame: event.target.selectedIndex }) },
      frames.map((one, at) => el("option", { selected: one === chosen }, `${at + 1} of ${frames.length}: ${one.at(-1).name}`))),
  ];
}
