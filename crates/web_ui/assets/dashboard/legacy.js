// Converts older dashboards: `rows`, and the panels graph, singlestat and the table with `styles`.
// A converted panel may have `unsupported`, which keeps it from being drawn, and `ignored`.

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
const mappingsOf = ({ mappingType, valueMaps, rangeMaps }) => ((mappingType === 2 ? rangeMaps : valueMaps) ?? []).map((one) => mappingOf(one, mappingType === 2));

function graph(panel) {
  const { legend = {}, yaxes = [], thresholds = [] } = panel;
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
    } },
    fieldConfig: {
      defaults: { decimals: panel.decimals, thresholds: { steps: [{}, ...limits] }, custom: { thresholdsStyle: { mode: "line" } } },
      overrides: [
        override("/^/", styled({ ...panel, yaxis: 1 })),
        ...Object.entries(panel.aliasColors ?? {}).map(([name, color]) => override(name, fixedColor(color))),
        ...(panel.seriesOverrides ?? []).filter(({ alias }) => alias).map((one) => override(one.alias, styled(one))),
      ],
    },
  };
}

function singlestat(panel) {
  const { gauge, valueName = "avg", prefix, postfix } = panel;
  return {
    type: gauge?.show ? "gauge" : "stat",
    options: {
      prefix, postfix, textMode: valueName === "name" ? "name" : "auto", graphMode: panel.sparkline?.show ? "area" : "none",
      colorMode: panel.colorBackground ? "background" : panel.colorValue ? "value" : "none",
      reduceOptions: { calcs: [{ ...CALCULATIONS, name: "last" }[valueName] ?? valueName], fields: panel.targets?.[0]?.format === "table" ? panel.tableColumn : "" },
    },
    fieldConfig: { defaults: {
      unit: panel.format, decimals: panel.decimals, mappings: mappingsOf(panel), thresholds: stepsOf(String(panel.thresholds).split(","), panel.colors),
      ...(gauge?.show && { min: gauge.minValue, max: gauge.maxValue }),
    } },
  };
}

function table(panel) {
  const styled = (style) => override(style.pattern, {
    displayName: style.alias, "custom.hidden": style.type === "hidden", unit: { number: style.unit, date: "dateTimeAsIso" }[style.type], decimals: style.decimals,
    mappings: mappingsOf(style), thresholds: stepsOf(style.thresholds ?? [], style.colors),
    "custom.displayMode": style.colorMode && (style.colorMode === "value" ? "color-text" : "color-background"),
    links: style.link ? [{ url: style.linkUrl }] : [],
  });
  return {
    type: "table",
    unsupported: panel.targets?.some(({ format }) => format !== "table") && "time series in the old table",
    transformations: [{ id: "merge" }],
    // The first style that matches applies, whereas the last override does.
    fieldConfig: { overrides: panel.styles.filter(({ pattern }) => pattern).map(styled).reverse() },
  };
}

/** A panel in the current model. */
export function currentPanel(panel) {
  const convert = { graph, singlestat, "grafana-singlestat-panel": singlestat, "table-old": table, table: panel.styles && !panel.options && table }[panel.type];
  if (convert) return { ...panel, ...convert(panel) };
  if (panel.libraryPanel && !panel.type) return { ...panel, unsupported: "library panels" };
  if (panel.options?.fieldOptions && !panel.options.reduceOptions) return { ...panel, unsupported: "field options from before Grafana 7" };
  const defaults = panel.fieldConfig?.defaults;
  const mappings = defaults?.mappings?.map((one) => (one.options ? one : mappingOf(one, one.type === 2)));
  return { ...panel, fieldConfig: { ...panel.fieldConfig, defaults: { ...defaults, mappings } } };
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
