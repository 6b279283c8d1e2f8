// @ts-check
// The options that the viewer knows. Any other could change a value, so its panel shows a notice.
//
// An option is either applied, or cosmetic: the values, names and units are the same without it. To support a new option,
// implement it and add its path here. A path covers everything below it.

/** @typedef {Record<string, any>} Json */
/** @typedef {{applied?: string, cosmetic?: string}} Options Paths that are separated by white space. */

const REDUCE = "reduceOptions.calcs reduceOptions.fields reduceOptions.values reduceOptions.limit";

/** The keys of every panel. @type {Options} */
const PANEL = {
  applied: `type title subtitle description id gridPos span height links repeat repeatDirection maxPerRow datasource targets
    interval maxDataPoints timeFrom timeShift transformations options fieldConfig.defaults fieldConfig.overrides
    autoMigrateFrom libraryPanel stepsFromEnd ignored unsupported`,
  cosmetic: `transparent pluginVersion hideTimeOverride cacheTimeout queryCachingTTL editable error isNew minSpan key
    scopedVars repeatIteration repeatedByRow alert collapsed panels uid x y w h`,
};

/** The keys of the panels from before Grafana 8, which `legacy.js` converts. @type {Record<string, Options>} */
const LEGACY_PANELS = {
  graph: {
    applied: `aliasColors bars dashes decimals fill legend lines linewidth nullPointMode percentage points seriesOverrides
      stack steppedLine thresholds timeRegions xaxis yaxes y_formats`,
    cosmetic: `dashLength spaceLength fillGradient pointradius renderer tooltip yaxis grid hiddenSeries paceLength x-axis
      y-axis zerofill leftYAxisLabel rightYAxisLabel`,
  },
  singlestat: {
    applied: `colorBackground colorValue colors format gauge mappingType postfix prefix rangeMaps sparkline tableColumn
      nullText valueMaps valueName`,
    cosmetic: "colorPostfix colorPrefix mappingTypes postfixFontSize prefixFontSize valueFontSize",
  },
  table: { applied: "styles transform columns sort", cosmetic: "fontSize pageSize scroll showHeader filterNull" },
  heatmap: {
    applied: "dataFormat yAxis",
    cosmetic: `cards color heatmap hideZeroBuckets highlightCards reverseYBuckets tooltipDecimals xAxis xBucketNumber
      xBucketSize yBucketBound yBucketNumber yBucketSize`,
  },
  piechart: { applied: "pieType", cosmetic: "breakPoint combine legendType strokeWidth" },
  text: { applied: "content mode", cosmetic: "style" },
};

/** The paths below `options`, by panel type. @type {Record<string, Options>} */
const PANEL_OPTIONS = {
  timeseries: {
    applied: "legend",
    cosmetic: "tooltip tooltipOptions graph timezone orientation annotations disableKeyboardEvents alertThreshold dataLinks",
  },
  stat: {
    applied: `${REDUCE} fieldOptions colorMode graphMode textMode prefix postfix showPercentChange`,
    cosmetic: "justifyMode orientation text wideLayout percentChangeColorMode",
  },
  gauge: {
    applied: `${REDUCE} showThresholdMarkers`,
    cosmetic: `showThresholdLabels minVizHeight minVizWidth sizing barShape barWidthFactor effects endpointMarker neutral
      segmentCount segmentSpacing shape sparkline`,
  },
  bargauge: { applied: REDUCE, cosmetic: "displayMode maxVizHeight namePlacement showUnfilled valueMode" },
  piechart: { applied: `${REDUCE} pieType sort`, cosmetic: "displayLabels" },
  table: {
    applied: "frameIndex showHeader sortBy footer",
    cosmetic: "cellHeight enablePagination frozenColumns maxRowHeight pageSize showTypeIcons showRowNums",
  },
  heatmap: {
    applied: "calculate yAxis",
    cosmetic: `calculation cellGap cellRadius cellValues color exemplars filterValues rowsFrame selectionMode showValue`,
  },
  text: { applied: "content mode", cosmetic: "code" },
};

/** The paths below `fieldConfig.defaults`, which are also the properties of overrides. @type {Options} */
const FIELD = {
  applied: `unit decimals min max fieldMinMax displayName noValue nullValueMode mappings thresholds custom.transform
    custom.stacking custom.scaleDistribution custom.hidden custom.hideFrom.viz custom.footer`,
  cosmetic: `color links actions description filterable writeable path unitScale
    custom.hideFrom.legend custom.hideFrom.tooltip custom.hideFrom.graph
    custom.drawStyle custom.lineColor custom.lineInterpolation custom.lineStyle custom.lineWidth custom.spanNulls
    custom.insertNulls custom.fillBelowTo custom.fillColor custom.fillOpacity custom.gradientMode custom.thresholdsStyle
    custom.pointColor custom.pointSize custom.pointSymbol custom.showPoints custom.showValues custom.barAlignment
    custom.barMaxWidth custom.barWidthFactor custom.neutral
    custom.axisBorderShow custom.axisCenteredZero custom.axisColorMode custom.axisGridShow custom.axisLabel
    custom.axisPlacement custom.axisSoftMax custom.axisSoftMin custom.axisWidth
    custom.align custom.cellOptions custom.displayMode custom.filterable custom.inspect custom.minWidth custom.width
    custom.sortable custom.hideHeader custom.styleField custom.tooltip custom.wrapText custom.wrapHeaderText`,
};

/** @type {Options} */
const TARGET = {
  applied: "expr refId hide datasource format instant range interval intervalFactor legendFormat exemplar",
  // The state of the query editor, values that Grafana computes again for each request, and what generators and other data
  // sources leave behind.
  cosmetic: `editorMode disableTextWrap fullMetaSearch includeNullMetadata useBackend key legendLink metric step intervalMs
    maxDataPoints utcOffsetSec requestId queryType calculatedInterval datasourceErrors errors prometheusLink target
    refID logBase alias maxLines dsType groupBy measurement policy resultFormat select tags orderByTime
    mode bucketAggs metrics timeField application functions group host item options`,
};

/** The paths below `options`, by transformation. @type {Record<string, Options>} */
const TRANSFORMATIONS = {
  calculateField: {
    applied: "mode alias replaceFields timeSeries binary unary reduce.reducer reduce.include",
    // They belong to modes that are rejected when they are selected.
    cosmetic: "cumulative window index",
  },
  convertFieldType: { applied: "conversions", cosmetic: "fields" },
  filterByRefId: { applied: "include exclude" },
  filterByValue: { applied: "filters type match" },
  filterFieldsByName: { applied: "include exclude byVariable" },
  groupBy: { applied: "fields" },
  joinByField: { applied: "byField mode" },
  labelsToFields: { applied: "mode keepLabels valueLabel" },
  limit: { applied: "limitField" },
  // It has no options, but keeps that of `reduce` when it is chosen in its place.
  merge: { cosmetic: "reducers" },
  organize: { applied: "excludeByName includeByName indexByName renameByName", cosmetic: "orderByMode orderBy" },
  reduce: { applied: "mode reducers labelsToFields includeTimeField" },
  renameByRegex: { applied: "regex renamePattern" },
  seriesToColumns: { applied: "byField mode" },
  seriesToRows: { cosmetic: "reducers" },
  sortBy: { applied: "sort", cosmetic: "fields" },
};

/** @param {Options[]} lists */
const pathsOf = (...lists) =>
  lists.flatMap(({ applied, cosmetic }) => `${applied ?? ""} ${cosmetic ?? ""}`.match(/\S+/g) ?? []);

// A panel keeps options of the types that it had before, and Grafana ignores them. So those of every type count as known.
const KNOWN = {
  panel: pathsOf(PANEL, ...Object.values(LEGACY_PANELS)),
  options: pathsOf(...Object.values(PANEL_OPTIONS)),
  field: pathsOf(FIELD),
  cosmeticField: pathsOf({ cosmetic: FIELD.cosmetic }),
  target: pathsOf(TARGET),
};

/**
 * Whether an option has a value that switches something on.
 * @param {unknown} value
 * @returns {boolean}
 */
const isSet = (value) =>
  value && typeof value === "object" ? Object.values(value).some(isSet) : Boolean(value) || value === 0;

/**
 * The paths in `value` that are set and that `known` does not cover.
 * @param {any} value
 * @param {string[]} known
 * @param {string} [path]
 * @returns {string[]}
 */
function unknownPaths(value, known, path = "") {
  // AngularJS left `$$hashKey` in saved dashboards.
  if (!isSet(value) || path.includes("$$") || known.some((one) => `${path}.`.startsWith(`${one}.`))) return [];
  if (path && !(typeof value === "object" && known.some((one) => one.startsWith(`${path}.`)))) return [path];
  return Object.entries(value).flatMap(([key, item]) => unknownPaths(item, known, path ? `${path}.${key}` : key));
}

/**
 * Whether a property of an override leaves values, names and units as they are.
 * @param {string} id
 */
export const isCosmeticProperty = (id) => id === "custom.hideFrom" || !unknownPaths(true, KNOWN.cosmeticField, id).length;

/**
 * Describes the options of a panel that the viewer does not know.
 * @param {Json} panel A panel in the current model.
 * @returns {string[]}
 */
export function unknownOptions(panel) {
  const { options, fieldConfig, targets, transformations } = panel;
  /** @type {(what: string, paths: string[]) => string[]} */
  const describe = (what, paths) => paths.map((path) => `the ${what} “${path}”`);
  /** @type {(items: Json[] | null | undefined) => Json[]} */
  const active = (items) => (items ?? []).filter(({ hide, disabled }) => !hide && !disabled);
  const properties = active(fieldConfig?.overrides).flatMap((override) => active(override.properties));
  const found = [
    describe("panel option", [...unknownPaths(panel, KNOWN.panel), ...unknownPaths(options, KNOWN.options)]),
    describe("field option", unknownPaths(fieldConfig?.defaults, KNOWN.field)),
    properties.map(({ id, value }) => describe("field option", unknownPaths(value, KNOWN.field, id))),
    // Some generators repeat the expression as `query`.
    active(targets).map(({ query, ...target }) =>
      describe("query option", unknownPaths({ ...target, query: query !== target.expr && query }, KNOWN.target)),
    ),
    active(transformations).map((step) =>
      describe(`${step.id} option`, unknownPaths(step.options, pathsOf(TRANSFORMATIONS[step.id] ?? {}))),
    ),
  ];
  return [...new Set(found.flat(2))];
}
