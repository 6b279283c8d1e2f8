// Builds dashboards in Grafana's model: for pages that generate their panels, and as an export of the query page.

import { formatDuration } from "../time.js";

/** A time series panel; `queries` maps legends to expressions. */
export const chartPanel = (title, queries, defaults = {}) => ({
  type: "timeseries", title, targets: Object.entries(queries).map(([legendFormat, expr]) => ({ legendFormat, expr })),
  fieldConfig: { defaults: { ...defaults, custom: { fillOpacity: 10, ...defaults.custom } } },
});

/** The panels side by side, `columns` in each line. */
export const inGrid = (panels, columns, h) => panels.map((panel, at) => ({ ...panel, gridPos: { x: (at % columns) * (24 / columns), y: Math.floor(at / columns) * h, w: 24 / columns, h } }));

/** The dashboard for panels of the query page (link.js). It has the time range of the first. */
export function exported(queries, title) {
  const panels = queries.map(({ expr, tab, mode, yMin, step, exemplars }, at) => {
    const type = tab === "table" ? "table" : mode === "heatmap" ? "heatmap" : "timeseries";
    const target = { refId: "A", expr, instant: type === "table", format: type === "timeseries" ? "time_series" : type, exemplar: exemplars, interval: step ? formatDuration(step) : undefined };
    const custom = mode === "stacked" ? { stacking: { mode: "normal" }, fillOpacity: 40 } : {};
    return { id: at + 1, type, title: expr, datasource: { type: "prometheus", uid: "${datasource}" }, targets: [target], fieldConfig: { defaults: { min: yMin ?? undefined, custom }, overrides: [] } };
  });
  const [{ end, range }] = queries;
  const relative = /^\d+[a-z]$/.test(formatDuration(range)) ? formatDuration(range) : `${Math.ceil(range / 1000)}s`;
  return {
    title, schemaVersion: 39, time: end === null ? { from: `now-${relative}`, to: "now" } : { from: new Date(end - range), to: new Date(end) },
    templating: { list: [{ name: "datasource", type: "datasource", query: "prometheus" }] }, panels: inGrid(panels, Math.min(2, panels.length), 9),
  };
}
