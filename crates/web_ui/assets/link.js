// The address of a page of queries, in the parameters of Prometheus 2 and 3: `g0.expr`, `g0.tab` …, then `g1.…`. Links made
// there open here as they were meant, and ours open there.

import { formatDuration, formatTime, parseDuration, parseTime, TIME_FORMS } from "./time.js";

export const DENSITIES = { low: 100, medium: 250, high: 750 };
export const MODES = ["lines", "stacked", "heatmap"];

/** What a new panel is like. Times are ms; `end` null is now; `step` null is chosen by `density`; `live` is not in the address. */
export const newPanel = () => ({ expr: "", title: "", tab: "table", end: null, range: 36e5, density: "medium", step: null, mode: "lines", yMin: null, exemplars: false, instant: false, tree: false, live: false });

/** The address of an expression, as a table unless `more` says otherwise. */
export const pageOf = (expr, more = {}) => `graph${toLink([{ ...newPanel(), expr, ...more }])}`;

/** The step of a range query, ms. */
export const stepOf = ({ step, density, range }) => step ?? Math.max(Math.floor(range / DENSITIES[density] / 1000) * 1000, 1000);

/** The panels that an address describes, and sentences on what in it was not understood. */
export function fromLink(search) {
  const params = new URLSearchParams(search);
  const panels = [];
  const problems = [];
  for (let at = 0; params.has(`g${at}.expr`); at++) {
    const get = (name) => params.get(`g${at}.${name}`);
    const wrong = (name, what) => problems.push(`The URL has g${at}.${name}=${get(name)}, which is not ${what}; it is ignored.`);
    const panel = { ...newPanel(), expr: get("expr"), title: get("title") ?? "" };
    if (get("tab") === "0" || get("tab") === "graph") panel.tab = "graph";
    else if (get("tab") === "explain") panel.tab = "explain";
    else if (get("tab") && !["1", "table"].includes(get("tab"))) wrong("tab", "a tab of this page");
    panel.instant = get("instant") === "1";
    panel.tree = get("show_tree") === "1";
    panel.exemplars = get("show_exemplars") === "1";
    if (get("stacked") === "1") panel.mode = "stacked";
    if (MODES.includes(get("display_mode"))) panel.mode = get("display_mode");
    if (get("y_axis_min")) {
      const least = Number(get("y_axis_min"));
      if (Number.isFinite(least)) panel.yMin = least;
      else wrong("y_axis_min", "a number");
    }
    if (get("range_input")) {
      const range = parseDuration(get("range_input"));
      if (range) panel.range = range;
      else wrong("range_input", "a duration such as 1h30m");
    }
    // One time for both tabs there; where they differ, that of the tab which is open.
    const times = panel.tab === "graph" ? ["moment_input", "end_input"] : ["end_input", "moment_input"];
    for (const name of times.filter(get)) {
      const time = parseTime(get(name), true);
      if (Number.isNaN(time)) wrong(name, `a time (${TIME_FORMS})`);
      else panel.end = time;
    }
    const kind = get("res_type");
    const step = kind === "fixed" || kind === "custom" ? "res_step" : "step_input";
    if (Object.hasOwn(DENSITIES, get("res_density") ?? "")) panel.density = get("res_density");
    if (kind !== "auto" && get(step)) {
      panel.step = parseDuration(get(step)) || null;
      if (panel.step === null) wrong(step, "a number of seconds above 0");
    }
    panels.push(panel);
  }
  return { panels, problems };
}

/** The query string of panels. */
export function toLink(panels) {
  const params = new URLSearchParams();
  panels.forEach((panel, at) => {
    const add = (name, value) => params.append(`g${at}.${name}`, value);
    add("expr", panel.expr);
    if (panel.title) add("title", panel.title);
    if (panel.tab === "explain" && panel.instant) add("instant", 1);
    if (panel.tree) add("show_tree", 1);
    // Prometheus 2 knows only the numbers, 3 knows both.
    add("tab", { graph: 0, table: 1 }[panel.tab] ?? panel.tab);
    if (panel.end !== null) {
      add("end_input", formatTime(panel.end, true));
      add("moment_input", formatTime(panel.end, true));
    }
    add("range_input", formatDuration(panel.range));
    if (panel.step === null) {
      add("res_type", "auto");
      add("res_density", panel.density);
    } else {
      if (panel.step >= 1000) add("step_input", Math.round(panel.step / 1000));
      add("res_type", "custom");
      add("res_step", panel.step / 1000);
    }
    add("display_mode", panel.mode);
    if (panel.yMin !== null) add("y_axis_min", panel.yMin);
    add("show_exemplars", panel.exemplars ? 1 : 0);
  });
  return "?" + params;
}
