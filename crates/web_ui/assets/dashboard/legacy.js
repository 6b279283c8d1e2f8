// Converts older dashboards: `rows`, and the panels graph, singlestat, the pie chart plugin and the table with `styles`.
// A converted panel may have `unsupported`, which keeps it from being drawn, and `ignored`.

import { titleOf } from "./reduce.js";

const numberOf = (text) => (Number.isNaN(parseFloat(text)) ? undefined : parseFloat(text));
const CALCULATIONS = { min: "min", max: "max", avg: "mean", current: "lastNotNull", total: "sum" };

const override = (name, properties) => ({
  matcher: { id: name.startsWith("/") ? "byRegexp" : "byName", options: name },
  properties: Object.entries(properties).map(([id, value]) => ({ id, value })),
});
const fixedColor = (color) => ({ color: { mode: "fixed", fixedColor: color } });
const stepsOf = (limits, colors = []) => ({ steps: [null, ...limits.map(numberOf).filter((limit) => limit !== undefined)].map((value, at) => ({ value, color: colors[at] })) });

/** A value mapping from before Grafana 8. */
function mappingOf({ value, from, to, text }, isRange) {
  if ((isRange ? from : value) === "null") return { type: "special", options: { match: "null", result: { text } } };
  return isRange ? { type: "range", options: { from: numberOf(from), to: numberOf(to), result: { text } } } : { type: "value", options: { [value]: { text } } };
}
function mappingsOf({ mappingType, valueMaps, rangeMaps }) {
  const isRange = mappingType ? mappingType === 2 : !valueMaps?.length;
  return ((isRange ? rangeMaps : valueMaps) ?? []).map((one) => mappingOf(one, isRange));
}
const currentMappings = (mappings) => mappings?.map((one) => (one.options ? one : mappingOf(one, one.type === 2)));

function graph(panel) {
  const { legend = {}, yaxes = panel.y_formats?.map((format) => ({ format })) ?? [] } = panel;
  // Grafana 7 gave the graph a field configuration besides its own options.
  const { defaults, overrides } = panel.fieldConfig ?? {};
  const thresholds = Array.isArray(panel.thresholds) ? panel.thresholds.filter(({ value }) => numberOf(value) !== undefined) : [];
  const axis = ({ format, min, max, logBase, label } = {}) =>
    ({ unit: format, min: numberOf(min), max: numberOf(max), "custom.axisLabel": label, "custom.scaleDistribution": { type: logBase > 1 ? "log" : "linear" } });
  const styles = new Map(Object.entries({
    yaxis: (side) => ({ ...axis(yaxes[side - 1]), "custom.axisPlacement": side === 2 ? "right" : "left" }),
    color: fixedColor,
    fill: (tenths) => ({ "custom.fillOpacity": tenths * 10 }),
    linewidth: (width) => ({ "custom.lineWidth": width }),
    lines: (on) => ({ "custom.drawStyle": on ? "line" : "points" }),
    bars: (on) => on && { "custom.drawStyle": "bars", "custom.fillOpacity": 80 },
    points: (on) => ({ "custom.showPoints": on ? "always" : "never" }),
    dashes: (on) => ({ "custom.lineStyle": { fill: on ? "dash" : "solid" } }),
    steppedLine: (on) => ({ "custom.lineInterpolation": on ? "stepAfter" : "linear" }),
    stack: (group) => ({ "custom.stacking": { mode: !group ? "none" : panel.percentage ? "percent" : "normal", group: group === true ? "A" : group } }),
    transform: (name) => ({ "custom.transform": name }),
    nullPointMode: (mode) => ({ nullValueMode: mode, "custom.spanNulls": mode === "connected" }),
    legend: (shown) => ({ "custom.hideFrom.legend": !shown }),
    hiddenSeries: (hidden) => ({ "custom.hideFrom.viz": hidden }),
    fillBelowTo: (name) => ({ "custom.fillBelowTo": name }),
  }));
  const styled = (source) => Object.assign({}, ...[...styles].map(([key, convert]) => key in source && convert(source[key])));
  const limits = thresholds.map(({ value, colorMode, lineColor }) => ({ value, color: { critical: "red", warning: "orange", ok: "green" }[colorMode] ?? lineColor }));
  return {
    type: "timeseries",
    unsupported: (panel.xaxis?.mode ?? "time") !== "time" && `the x axis mode “${panel.xaxis.mode}”`,
    ignored: panel.timeRegions?.length ? ["time regions"] : [],
    options: { legend: {
      showLegend: legend.show, displayMode: legend.alignAsTable ? "table" : "list", placement: legend.rightSide ? "right" : "bottom",
      calcs: Object.keys(CALCULATIONS).filter((key) => legend.values && legend[key]).map((key) => CALCULATIONS[key]),
      sortBy: CALCULATIONS[legend.sort] && titleOf(CALCULATIONS[legend.sort]), sortDesc: legend.sortDesc,
    } },
    fieldConfig: {
      defaults: { displayName: defaults?.displayName, decimals: panel.decimals ?? defaults?.decimals, thresholds: { steps: [{}, ...limits] }, custom: { thresholdsStyle: { mode: "line" } } },
      overrides: [
        override("/^/", styled({ ...panel, yaxis: 1, hiddenSeries: false, transform: undefined })),
        ...(overrides ?? []),
        ...[legend.hideZero && "allIsZero", legend.hideEmpty && "allIsNull"].filter(Boolean).map((reducer) =>
          ({ matcher: { id: "byValue", options: { reducer } }, properties: [{ id: "custom.hideFrom.legend", value: true }] })),
        ...Object.entries(panel.aliasColors ?? {}).map(([name, color]) => override(name, fixedColor(color))),
        ...(panel.seriesOverrides ?? []).filter(({ alias }) => alias).map((one) => override(one.alias, styled(one))),
      ],
    },
  };
}

function singlestat(panel) {
  const { gauge, valueName = "avg", prefix } = panel;
  // Old versions of Grafana wrote “2 day”, to which dashboards add a plural ending. It would make “2 ds” of “2 d”.
  const postfix = panel.postfix === "s" && /^(ns|µs|ms|s|m|h|d|dtdurations|dtdurationms)$/.test(panel.format) ? "" : panel.postfix;
  return {
    type: gauge?.show ? "gauge" : "stat",
    options: {
      prefix, postfix, textMode: valueName === "name" ? "name" : "auto", graphMode: panel.sparkline?.show ? "area" : "none",
      colorMode: panel.colorBackground ? "background" : panel.colorValue ? "value" : "none",
      reduceOptions: { calcs: [{ ...CALCULATIONS, name: "last" }[valueName] ?? valueName], fields: panel.targets?.[0]?.format === "table" ? panel.tableColumn : "" },
    },
    fieldConfig: { defaults: {
      unit: panel.format, decimals: panel.decimals, noValue: panel.nullText || undefined, mappings: mappingsOf(panel), thresholds: stepsOf(String(panel.thresholds).split(","), panel.colors),
      ...(gauge?.show && { min: gauge.minValue, max: gauge.maxValue }),
    } },
  };
}

function pie({ valueName = "current", pieType, format, decimals, aliasColors }) {
  return {
    type: "piechart",
    options: { pieType, reduceOptions: { calcs: [CALCULATIONS[valueName] ?? valueName] } },
    fieldConfig: { defaults: { unit: format, decimals }, overrides: Object.entries(aliasColors ?? {}).map(([name, color]) => override(name, fixedColor(color))) },
  };
}

/** The transformations that make the old table's rows from time series. */
function seriesTransformations({ transform, columns = [] }) {
  const reducers = columns.map(({ value }) => CALCULATIONS[value] ?? value);
  const renameByName = { Field: "Metric", Mean: "Avg", "Last *": "Current" };
  return {
    timeseries_to_rows: [{ id: "seriesToRows" }],
    timeseries_to_columns: [{ id: "joinByField" }],
    timeseries_aggregations: [{ id: "reduce", options: { reducers } }, { id: "organize", options: { renameByName } }],
  }[transform];
}

function table(panel) {
  const hasSeries = panel.targets?.some(({ format, hide }) => !hide && format !== "table");
  const styled = (style) => override(style.pattern, {
    displayName: style.alias, "custom.hidden": style.type === "hidden", unit: { number: style.unit, date: "dateTimeAsIso" }[style.type], decimals: style.decimals,
    mappings: mappingsOf(style), thresholds: stepsOf(style.thresholds ?? [], style.colors),
    "custom.displayMode": style.colorMode && (style.colorMode === "value" ? "color-text" : "color-background"),
    links: style.link ? [{ url: style.linkUrl }] : [],
  });
  return {
    type: "table",
    unsupported: hasSeries && !seriesTransformations(panel) && "time series in the old table",
    options: { sortBy: Number.isInteger(panel.sort?.col) ? [{ column: panel.sort.col, desc: panel.sort.desc }] : [] },
    transformations: [...(panel.transformations ?? []), ...((hasSeries && seriesTransformations(panel)) || [{ id: "merge" }])],
    // The first style that matches applies, whereas the last override does.
    fieldConfig: { overrides: (panel.styles ?? []).filter(({ pattern }) => pattern).map((style) => ({ ...styled(style), replacesMappings: true })).reverse() },
  };
}

/** Grafana 6 kept the field configuration of stat, gauge and bar gauge in their options. */
function withFieldOptions({ options: { fieldOptions, ...options } }) {
  const { calcs, values, limit, defaults = {}, overrides } = fieldOptions;
  const { title, thresholds = fieldOptions.thresholds, mappings = fieldOptions.mappings, ...rest } = defaults;
  return {
    options: { ...options, reduceOptions: { calcs, values, limit } },
    fieldConfig: { overrides, defaults: { ...rest, displayName: title, mappings: currentMappings(mappings), thresholds: Array.isArray(thresholds) ? { steps: thresholds } : thresholds } },
  };
}

/** A panel in the current model. */
export function currentPanel(panel) {
  // Grafana may save a panel under its new type before it has converted the options.
  const isPending = panel.autoMigrateFrom && !Object.keys(panel.fieldConfig?.defaults?.custom ?? {}).length && !panel.options?.reduceOptions;
  const convert = {
    graph, singlestat, "grafana-singlestat-panel": singlestat, "grafana-piechart-panel": pie, "table-old": table, table: panel.styles && !panel.fieldConfig?.defaults?.custom && table,
  }[isPending ? panel.autoMigrateFrom : panel.type] || (panel.options?.fieldOptions && !panel.options.reduceOptions && withFieldOptions);
  if (convert) {
    const converted = convert(panel);
    return { ...panel, ...converted, unsupported: panel.unsupported || converted.unsupported, ignored: [...(panel.ignored ?? []), ...(converted.ignored ?? [])] };
  }
  if (panel.libraryPanel && !panel.targets && !panel.options) return { ...panel, unsupported: "library panels that the file does not include" };
  const { defaults, overrides } = panel.fieldConfig ?? {};
  const current = ({ id, value }) => ({ id, value: id === "mappings" ? currentMappings(value) : value });
  return { ...panel, options: panel.options ?? {}, fieldConfig: {
    ...panel.fieldConfig,
    defaults: { ...defaults, mappings: currentMappings(defaults?.mappings) },
    overrides: overrides?.map((one) => ({ ...one, properties: one.properties?.map(current) })),
  } };
}

/** The panels of a dashboard from before Grafana 5. */
export const panelsOfRows = (rows) => rows.map(({ title, showTitle, collapse, repeat, height, panels = [] }) => {
  let [x, y] = [0, 0];
  return { type: "row", title: showTitle || collapse || repeat ? title : undefined, collapsed: collapse, repeat, panels: panels.map((panel) => {
    const [w, h] = [Math.round((panel.span ?? 4) * 2), Math.ceil((numberOf(panel.height ?? height) ?? 250) / 38)];
    [x, y] = x + w > 24 ? [w, y + 1] : [x + w, y];
    return { ...panel, gridPos: { x: x - w, y, w, h } };
  }) };
});
