// @ts-check
// Converts the formats in which Grafana exports a dashboard to its classic JSON model, which the viewer reads.

import { namesIn } from "./interpolate.js";

/** @typedef {Record<string, any>} Json */
/**
 * The rows and tabs around a layout of a V2 dashboard.
 * @typedef {{titles: string[], repeats: string[], collapsed: boolean, conditions: Json[], variables: string[]}} Section
 */

const COLUMNS = 24;
const GRID_ROW_PIXELS = 38;
/** The heights of panels in an automatic grid, in grid rows. @type {Record<string, number>} */
const AUTO_HEIGHTS = { short: 5, standard: 9, tall: 14 };

/** The classic model has the index of these names instead. */
const VARIABLE_SORTS = `disabled alphabeticalAsc alphabeticalDesc numericalAsc numericalDesc alphabeticalCaseInsensitiveAsc
  alphabeticalCaseInsensitiveDesc naturalAsc naturalDesc`.split(/\s+/);

/**
 * The plugin or transformation that an object names. Since v2beta1, it is in `group` instead of `kind`.
 * @param {Json | undefined} object
 */
const pluginOf = (object) => object?.group ?? object?.kind;

/**
 * The data source of a query, a variable or an annotation. Since v2beta1, it is a part of the query.
 * @param {Json} owner
 */
const datasourceOf = ({ query, datasource }) => ({
  type: datasource?.type ?? pluginOf(query),
  uid: datasource?.uid ?? query?.datasource?.name,
});

/** @param {Json} variable */
function variableOf({ kind, spec }) {
  const type = kind === "TextVariable" ? "textbox" : kind.replace(/Variable$/, "").toLowerCase();
  const variable = { ...spec, type, hide: spec.hide === "hideVariable" ? 2 : 0 };
  if (type === "datasource") return { ...variable, query: spec.pluginId };
  if (type === "switch") {
    const options = [spec.enabledValue ?? "true", spec.disabledValue ?? "false"].map((value) => ({ value }));
    return { ...variable, options, current: { value: spec.current } };
  }
  if (type !== "query") return variable;
  const { query, __legacyStringValue: legacyQuery } = spec.query?.spec ?? {};
  return {
    ...variable,
    query: query ?? legacyQuery ?? spec.definition,
    datasource: datasourceOf(spec),
    sort: Math.max(0, VARIABLE_SORTS.indexOf(spec.sort)),
  };
}

/** @param {Json} annotation */
const annotationOf = ({ spec }) => ({
  ...spec.legacyOptions,
  ...spec,
  datasource: datasourceOf(spec),
  target: spec.query?.spec,
});

/**
 * @param {Json | undefined} element
 * @returns {Json}
 */
function panelOf(element) {
  if (!element) return { unsupported: "a layout item without a panel" };
  const { data, vizConfig, ...common } = element.spec;
  if (element.kind !== "Panel") return common;
  const { queries = [], transformations = [], queryOptions } = data?.spec ?? {};
  return {
    ...common,
    ...queryOptions,
    ...vizConfig?.spec,
    type: pluginOf(vizConfig),
    targets: queries.map((/** @type {Json} */ { spec }) => ({
      ...spec.query?.spec,
      refId: spec.refId,
      hide: spec.hidden,
      datasource: datasourceOf(spec),
    })),
    transformations: transformations.map((/** @type {Json} */ step) => ({ id: pluginOf(step), ...step.spec })),
  };
}

/**
 * The panel of a layout item, with what the viewer cannot do for it.
 * @param {Json} item
 * @param {Json} elements
 * @param {Section} section
 * @returns {Json}
 */
function panelOfItem({ element, repeat, conditionalRendering }, elements, { conditions, variables }) {
  const panel = panelOf(elements[element?.name]);
  if (repeat) Object.assign(panel, { repeat: repeat.value, repeatDirection: repeat.direction, maxPerRow: repeat.maxPerRow });
  const rules = [...conditions, conditionalRendering].flatMap((group) => group?.spec?.items ?? []);
  // A panel that Grafana hides for lack of data says "No data" here, which misleads nobody.
  if (rules.some(({ kind }) => kind !== "ConditionalRenderingData")) {
    panel.ignored = ["the rules that show or hide this panel"];
  }
  if (namesIn(JSON.stringify(panel)).some((name) => variables.includes(name))) {
    panel.unsupported = "variables of a row or tab";
  }
  return panel;
}

/**
 * Flattens a layout. Each grid becomes a row that has the titles of all rows and tabs around it.
 * @param {Json} layout
 * @param {Json} elements
 * @param {Section} section
 * @returns {Json[]}
 */
function rowsOf({ kind, spec = {} }, elements, section) {
  if (kind === "RowsLayout" || kind === "TabsLayout") {
    return (spec.rows ?? spec.tabs ?? []).flatMap((/** @type {Json} */ { spec: child }) =>
      rowsOf(child.layout, elements, {
        titles: child.title && !child.hideHeader ? [...section.titles, child.title] : section.titles,
        repeats: child.repeat ? [...section.repeats, child.repeat.value] : section.repeats,
        collapsed: section.collapsed || Boolean(child.collapse),
        conditions: [...section.conditions, child.conditionalRendering],
        variables: [...section.variables, ...(child.variables ?? []).map((/** @type {Json} */ one) => one.spec.name)],
      }),
    );
  }
  if (kind !== "GridLayout" && kind !== "AutoGridLayout") throw new Error(`the layout “${kind}” is not supported`);

  const perRow = Math.min(spec.maxColumnCount ?? 3, spec.items?.length, COLUMNS);
  const w = Math.floor(COLUMNS / perRow);
  const h = AUTO_HEIGHTS[spec.rowHeightMode] ?? (Math.ceil(spec.rowHeight / GRID_ROW_PIXELS) || AUTO_HEIGHTS.standard);
  const panels = (spec.items ?? []).map((/** @type {Json} */ { spec: item }, /** @type {number} */ index) => ({
    ...panelOfItem(item, elements, section),
    gridPos:
      kind === "GridLayout"
        ? { x: item.x, y: item.y, w: item.width, h: item.height }
        : { x: (index % perRow) * w, y: Math.floor(index / perRow) * h, w, h },
  }));
  const { titles, repeats, collapsed } = section;
  return [{ type: "row", title: titles.join(" / ") || undefined, repeat: repeats, collapsed, panels }];
}

/** @param {Json} spec */
function fromV2({ title, tags, links, elements, layout, timeSettings = {}, variables, annotations }) {
  const { from = "now-6h", to = "now", autoRefresh, timezone, weekStart, nowDelay } = timeSettings;
  const rows = rowsOf(layout ?? {}, elements, { titles: [], repeats: [], collapsed: false, conditions: [], variables: [] });
  return {
    ...{ title, tags, links, timezone, weekStart },
    time: { from, to },
    refresh: autoRefresh,
    timepicker: { nowDelay },
    templating: { list: (variables ?? []).map(variableOf) },
    annotations: { list: (annotations ?? []).map(annotationOf) },
    panels: rows.map((row, y) => ({ ...row, gridPos: { y } })),
  };
}

/**
 * The dashboard in a file: the classic model, a response of Grafana's API, or a V1 or V2 resource.
 * @param {Json} file
 * @returns {Json}
 */
export function classicDashboard(file) {
  const outer = file.dashboard ?? file;
  const isResource = outer.spec && !outer.panels && !outer.rows;
  const spec = isResource ? outer.spec : outer;
  const dashboard = spec.elements && !spec.panels && !spec.rows ? fromV2(spec) : spec;
  return isResource && outer.metadata?.name ? { ...dashboard, uid: outer.metadata.name } : dashboard;
}
