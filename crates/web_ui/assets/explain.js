// The tab "Explain" of a query: its cost by step, and by shard or region.

import { el, note } from "./base.js";
import { bar } from "./dashboard/stat.js";
import { formatValue } from "./dashboard/units.js";
import { cell, code, number, size, table } from "./parts.js";
import { inked } from "./series.js";

/** `rows`: [[first cell, cost]]. */
function costTable(title, rows) {
  const slowest = Math.max(...rows.map(([, { seconds }]) => seconds));
  return table([title, "#Time", "#Series", "#Samples", "#Peak memory", "#Transferred"], rows.map(([first, cost]) => [
    first,
    el("td", { class: "num" }, el("div", { class: "metered" }, bar(cost.seconds / slowest, "var(--accent)"), formatValue(cost.seconds, "s"))),
    ...(cost.error ? [el("td", { colspan: 4 }, note("bad", cost.error))] : [cost.series.toLocaleString(), cost.samples.toLocaleString(), size(cost.peakBytes), size(cost.transferredBytes)].map(number)),
  ]));
}

export function explanation({ analysis: { steps, omittedSteps, shards }, cache, distributed, parts }) {
  const { seconds, queueSeconds } = steps[0].cost;
  const place = shards.some(({ region }) => region) ? "Region" : "Shard";
  return el("div", { class: "explain" },
    queueSeconds > Math.max(0.01, seconds / 4) && note("warn", `The query waited ${formatValue(queueSeconds, "s")} behind `, el("a", { href: "top-queries" }, "other queries"), "."),
    costTable("Step", steps.map(({ depth, query, cost }) => [code(el("div", { style: { marginLeft: `${depth * 14}px` } }, inked(query))), cost])),
    omittedSteps > 0 && note("info", `${omittedSteps} more steps were not measured.`),
    el("p", { class: "hint" }, "Each row is a separate run that includes the steps below it. Later runs may find their data cached."),
    cache && el("p", { class: "hint" }, "These runs bypass the result cache. ", cache.reason ? `The query would take nothing from it: ${cache.reason}.` : `The query would take ${cache.reusedSteps.toLocaleString()} steps from it.`),
    shards.length > 0 && [el("h3", {}, `The query on each ${place.toLowerCase()} alone`), costTable(place, shards.map(({ shard, region, cost }) => [cell(region ?? shard), cost]))],
    distributed && [el("h3", {}, "Sent to other nodes or regions"), table(["Expression", "Returns"], parts.map(({ query, kind }) => [code(inked(query)), cell(kind === "series" ? "raw samples (no push-down)" : kind)]))]);
}
