// The table panel.

import { el } from "../base.js";
import { fieldVariables } from "./fields.js";
import { reduce, titleOf } from "./reduce.js";
import { bar } from "./stat.js";
import { rowsOf, sortedBy } from "./transform.js";

const MAX_ROWS = 1000;

const classOf = ({ type }) => (type === "number" ? "num" : "");

function cellOf(frame, field, row, { link, ignore }) {
  const { custom, links } = field.config;
  const value = field.values[row];
  const { text, color } = field.display(value);
  const variables = () => Object.fromEntries(frame.flatMap(({ name, originalName, values }, at) =>
    [`__cell_${at}`, `__data.fields[${at}]`, ...[name, originalName].flatMap((one) => [`__data.fields.${one}`, `__data.fields["${one}"]`])].map((key) => [key, values[row] ?? ""])));
  const href = links?.[0] && link(links[0].url, { ...fieldVariables(field), ...variables(), __cell: value, "__value.raw": value, "__value.text": text });
  const content = href ? el("a", { href, rel: "noreferrer" }, text) : text;
  const mode = custom.cellOptions?.type ?? custom.displayMode ?? "auto";
  if (/gauge|basic/.test(mode)) return el("td", { class: "num" }, el("div", { class: "metered" }, bar(field.share(value), color), content));
  if (!/^(auto|color-|json-view)/.test(mode)) ignore(`the cell type “${mode}”`);
  return el("td", { class: `${classOf(field)} ${mode.startsWith("color-background") ? "tinted" : ""}`, style: { "--color": color, color: mode === "color-text" ? color : null } }, content);
}

export function table(frames, { options: { sortBy, showHeader, footer } = {} }, context) {
  const { state, redraw, warn } = context;
  const order = state.order ?? sortBy?.[0];
  const chosen = frames[state.frame] ?? frames[0];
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
  const total = (field, at) => {
    const calculation = footer.reducer?.[0] ?? "sum";
    const isReduced = field.type === "number" && (!footer.fields?.length || [field.name, field.originalName].some((name) => footer.fields.includes(name)));
    return el("th", { class: classOf(field) }, isReduced ? field.display(reduce(field.values, calculation)).text : at ? "" : titleOf(calculation));
  };
  return [
    el("div", { class: "rows", tabindex: 0 }, el("table", {}, showHeader !== false && el("thead", {}, el("tr", {}, fields.map(head))),
      el("tbody", {}, rows.slice(0, MAX_ROWS).map((row) => el("tr", {}, fields.map((field) => cellOf(frame, field, row, context))))),
      footer?.show && el("tfoot", {}, el("tr", {}, fields.map(total))))),
    frames.length > 1 && el("select", { "aria-label": "Result", onchange: (event) => change({ frame: event.target.selectedIndex }) },
      frames.map((one, at) => el("option", { selected: one === chosen }, `${at + 1} of ${frames.length}: ${one.at(-1).name}`))),
  ];
}
