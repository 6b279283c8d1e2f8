// The page at `metrics-browser`: the metrics of a job with type and help, each drawn as its type suggests.

import { api, el } from "./base.js";
import { chartPanel, inGrid } from "./dashboard/build.js";
import { POD_FIRST } from "./dashboard/queries.js";
import { showDashboard } from "./dashboard/view.js";
import { loadSplit, metricTrail, paramsWith } from "./metrics_browser/split.js";
import { quoted, selectorOf } from "./series.js";
import { latencyLines, scopeOf } from "./services/queries.js";
import { kindOf } from "./services/recognition.js";
import { equalTo, matcherText, parseFilter } from "./services/selectors.js";
import { sampleIntervals, withInterval } from "./sample_intervals.js";

const MAX_METRICS = 1000;
const MAX_SERIES = 20;
const UNITS = [[/_(timestamp|time)_seconds$/, "short"], [/_seconds$/, "s"], [/_milliseconds$/, "ms"], [/_bytes$/, "bytes"], [/_ratio$/, "percentunit"], [/_celsius$/, "celsius"], [/^/, "short"]];

/** [{name, type, help}]. Without metadata, which remote write may omit, the name tells the type. */
function familiesOf(names, metadata) {
  const familyOf = (name) => {
    const base = name.replace(/_(bucket|sum|count)$/, "");
    return names.has(`${base}_sum`) && names.has(`${base}_count`) ? base : name;
  };
  // Clients expose when each counter, histogram and summary was created. A gauge such as kube_pod_created has no such sibling.
  const isCreationTime = (name) => name.endsWith("_created") && ["_total", "_count"].some((suffix) => names.has(name.replace(/_created$/, suffix)));
  return [...new Set([...names].filter((name) => !isCreationTime(name)).map(familyOf))].map((name) => {
    const [{ type = "unknown", help = "" } = {}] = metadata.get(name) ?? metadata.get(name.replace(/_(total|info)$/, "")) ?? [];
    const guess = names.has(`${name}_bucket`) ? "histogram" : names.has(`${name}_sum`) ? "summary" : name.endsWith("_total") ? "counter" : type;
    return { name, help, type: type === "unknown" ? guess : type };
  });
}

/** A family with the unit of its charts, and with its kind if it is a histogram or a summary. */
function metricOf(family, names) {
  const { name, type } = family;
  const rateUnit = name.endsWith("_bytes_total") ? "binBps" : "short";
  const unit = type === "counter" ? rateUnit : UNITS.find(([pattern]) => pattern.test(name))[1];
  return { ...family, unit, kind: ["histogram", "summary"].includes(type) ? kindOf(name, (one) => names.has(one)) : undefined };
}

function panelOf({ name, type, help, unit, kind }, matchers) {
  const scope = scopeOf(matchers, "$__rate_interval");
  const select = (suffix) => scope.select(name, suffix, []);
  const chart = (shown, ...rest) => ({ ...chartPanel(name, ...rest), subtitle: [`${type}, ${shown}`, help].filter(Boolean).join(": ") });
  if (kind) return chart(kind === "mean" ? kind : "quantiles", latencyLines({ metric: name, kind }, scope), { unit });
  if (type === "counter") return chart("rate", { "sum per second": `sum(rate(${select("")}[$__rate_interval]))` }, { unit });
  // A sum of gauges often means nothing.
  const largest = `${select("")} and topk(${MAX_SERIES}, max_over_time(${select("")}[$__range] @ end()))`;
  return chart(`largest ${MAX_SERIES} series`, { [POD_FIRST]: `max without (job) (${largest})` }, { unit, custom: { fillOpacity: 0 } });
}

/** {panels, above, below}: the charts of all metrics or of the one that the URL names, and the nodes around them. */
async function contentOf({ scope, range, warn }) {
  const [job = "", search, filterText] = ["job", "search", "filter"].map((name) => scope.get(name).values[0]);
  const [filter, chosen] = [parseFilter(filterText), new URLSearchParams(location.search).get("metric")];
  const matchers = [...equalTo({ job }), ...filter];
  // There is nothing to search among one metric.
  scope.get("search").variable.hide = chosen ? 2 : 0;
  const [found, metadata] = await Promise.all([
    api("label/__name__/values", { "match[]": `{${matchers.map(matcherText).join(", ")}, __name__!~"|ALERTS.*"}`, start: range.start / 1000, end: range.end / 1000 }),
    api("metadata", { limit_per_metric: 1 }),
  ]);
  found.warnings?.forEach(warn);
  const [names, words] = [new Set(found.data), search.toLowerCase().split(/\s+/)];
  const families = familiesOf(names, new Map(Object.entries(metadata.data)))
    .filter((family) => (chosen ? family.name === chosen : words.every((word) => Object.values(family).join(" ").toLowerCase().includes(word))));
  if (!families.length) warn(chosen ? `No series of ${chosen} match in this time range.` : "No metrics match in this time range.");
  if (families.length > MAX_METRICS) warn(`Only ${MAX_METRICS.toLocaleString()} of ${families.length.toLocaleString()} metrics are shown: search for the others.`);
  const counter = found.data.find((name) => /_(total|count)$/.test(name)) ?? "up";
  const interval = (await sampleIntervals(selectorOf(counter, `job=${quoted(job)}`), range)).get(job);
  const metrics = families.slice(0, MAX_METRICS).map((family) => metricOf(family, names));
  const trail = metricTrail(filter, Boolean(chosen));
  const grid = (panels, columns, height) => inGrid(panels.map((panel) => withInterval(panel, interval)), columns, height);
  if (!chosen || !metrics.length) {
    const linksOf = ({ name }) => [{ title: "Split", url: new URL(`?${paramsWith({ metric: name, "var-job": job })}`, location).href }];
    return { panels: grid(metrics.map((metric) => ({ ...panelOf(metric, matchers), links: linksOf(metric) })), 3, 7), above: [trail], below: "" };
  }
  const { choice, panels, list } = await loadSplit(metrics[0], matchers, { range, warn });
  return { panels: grid([panelOf(metrics[0], matchers), ...panels], 1 + panels.length, 8), above: [trail, choice], below: list };
}

const VARIABLES = [{ name: "job", label: "Job", type: "query", query: "label_values(job)" }, { name: "search", label: "Search", type: "textbox" },
  { name: "filter", label: "Filter", type: "textbox" }];

export function metricsPage(main) {
  const [head, foot] = [el("div"), el("div")];
  let updates = 0;
  main.classList.add("metrics-browser");
  return showDashboard(main, { title: "Metrics", time: { from: "now-1h" }, templating: { list: VARIABLES } }, async (view) => {
    const update = ++updates;
    const { panels, above, below } = await contentOf(view);
    if (update !== updates) return [];
    head.replaceChildren(...above);
    foot.replaceChildren(below);
    main.querySelector(".dashboard").before(head);
    main.append(foot);
    return panels;
  });
}
