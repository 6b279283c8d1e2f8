// The table of a result: series with their values at one time, or with their samples.

import { el, note, store } from "./base.js";
import { bars } from "./heat.js";
import { numberOf, seriesNodes } from "./series.js";

const MAX_ROWS = 2000;
const MAX_VALUES = 200;

/** Says that of `all` things only the first `most` are there. */
export const only = (most, all, what) => note("warn", `Only the first ${most.toLocaleString()} of ${all.toLocaleString()} ${what}. Narrow the query with topk(20, …), sum by (…) (…), or another matcher.`);

function valueCell(one) {
  if (one.value) return el("td", { class: "num mono" }, one.value[1]);
  if (one.histogram) return el("td", {}, bars(one.histogram[1]));
  const all = [...(one.values ?? []), ...(one.histograms ?? [])];
  const lines = all.slice(0, MAX_VALUES).map(([time, value]) => el("div", {}, typeof value === "string" ? value : bars(value), ` @${time}`));
  return el("td", { class: "mono" }, lines, all.length > MAX_VALUES ? `… ${all.length - MAX_VALUES} more` : null);
}

/** The largest first, NaN and histograms last; what is equal keeps its order. */
function largestFirst(result) {
  const size = ({ value }) => {
    const number = value ? numberOf(value[1]) : NaN;
    return Number.isNaN(number) ? -Infinity : number;
  };
  return result.toSorted((a, b) => size(b) - size(a) || 0);
}

/** The table of a result. A click on its last head sorts vectors by value; that holds for the tables that come. */
export function tableOf({ resultType, result }) {
  if (resultType === "scalar" || resultType === "string") {
    return el("table", {}, el("tbody", {}, el("tr", {}, el("td", {}, resultType), el("td", { class: "num mono" }, result[1]))));
  }
  if (!result.length) return el("div", { class: "empty" }, "Empty result: no series has a value at this time.");
  const body = el("tbody", {});
  const isVector = resultType === "vector";
  const fill = () => {
    const byValue = isVector && store.get("largest", false);
    const rows = (byValue ? largestFirst(result) : result).slice(0, MAX_ROWS);
    body.replaceChildren(...rows.map((one) => el("tr", {}, el("td", { class: "mono" }, seriesNodes(one.metric)), valueCell(one))));
    head.setAttribute("aria-sort", byValue ? "descending" : "none");
  };
  const sort = el("button", { type: "button", class: "sort", title: "Sort by largest value, or keep the server's order", onclick: () => {
    store.set("largest", !store.get("largest", false));
    fill();
  } }, "Value");
  const head = el("th", { class: isVector ? "num" : "" }, isVector && result.length > 1 ? sort : "Value");
  fill();
  return el("div", {}, result.length > MAX_ROWS ? only(MAX_ROWS, result.length, "series are shown") : null,
    el("div", { class: "scroll" }, el("table", {}, el("thead", {}, el("tr", {}, el("th", {}, "Series"), head)), body)));
}
