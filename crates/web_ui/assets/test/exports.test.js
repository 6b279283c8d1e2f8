import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { classicDashboard } from "../dashboard/exports.js";
import { layOut } from "../dashboard/layout.js";
import { withResolvedReferences } from "../dashboard/references.js";

const kind = (name, spec, more) => ({ kind: name, spec, ...more });
const item = (name, more) => kind("GridLayoutItem", { x: 6, y: 0, width: 12, height: 4, element: { name }, ...more });
const grid = (...items) => kind("GridLayout", { items });
const query = (group, spec) => kind("DataQuery", spec, { group, datasource: { name: "main" } });

const PANEL = kind("Panel", {
  id: 1,
  title: "Load",
  vizConfig: kind(
    "VizConfig",
    { options: { textMode: "name" }, fieldConfig: { defaults: { unit: "s" } } },
    { group: "stat" },
  ),
  data: kind("QueryGroup", {
    queries: [kind("PanelQuery", { refId: "B", hidden: false, query: query("prometheus", { expr: 'up{pod="$pod"}' }) })],
    transformations: [kind("Transformation", { options: { limitField: 1 } }, { group: "limit" })],
    queryOptions: { timeShift: "1d" },
  }),
});

const fromV2 = (spec) =>
  classicDashboard({ metadata: { name: "u" }, spec: { elements: { a: PANEL }, layout: grid(item("a")), ...spec } });
const firstPanel = (spec) => fromV2(spec).panels[0].panels[0];

test("the classic model is found in an API response and in a V1 resource", () => {
  const classic = { uid: "u", title: "t", panels: [] };
  assert.deepEqual(classicDashboard(classic), classic);
  assert.deepEqual(classicDashboard({ dashboard: classic, meta: {} }), classic);
  assert.deepEqual(classicDashboard({ metadata: { name: "u" }, spec: { title: "t", panels: [] } }), classic);
});

test("a V2 panel keeps its queries, options and position", () => {
  assert.deepEqual(firstPanel({}), {
    id: 1,
    title: "Load",
    type: "stat",
    timeShift: "1d",
    options: { textMode: "name" },
    fieldConfig: { defaults: { unit: "s" } },
    targets: [{ expr: 'up{pod="$pod"}', refId: "B", hide: false, datasource: { type: "prometheus", uid: "main" } }],
    transformations: [{ id: "limit", options: { limitField: 1 } }],
    gridPos: { x: 6, y: 0, w: 12, h: 4 },
  });
});

test("v2alpha1 names plugins and transformations by kind", () => {
  const data = kind("QueryGroup", {
    queries: [kind("PanelQuery", { query: kind("loki", { expr: "{}" }), datasource: { uid: "logs" } })],
    transformations: [kind("merge", { id: "merge" })],
  });
  const { type, targets, transformations } = firstPanel({
    elements: { a: kind("Panel", { vizConfig: kind("table", {}), data }) },
  });
  assert.deepEqual(
    [type, targets[0].datasource, transformations],
    ["table", { type: "loki", uid: "logs" }, [{ id: "merge" }]],
  );
});

test("V2 variables, annotations and time settings are converted", () => {
  const { uid, time, refresh, templating, annotations } = fromV2({
    timeSettings: { from: "now-2d", to: "now-1d", autoRefresh: "1m" },
    variables: [
      kind("QueryVariable", { query: query("prometheus", { query: "label_values(job)" }), sort: "numericalDesc" }),
      kind("QueryVariable", { query: query("prometheus", { __legacyStringValue: "metrics(a)" }), hide: "hideVariable" }),
      kind("DatasourceVariable", { pluginId: "loki" }),
      kind("TextVariable", { query: "x" }),
    ],
    annotations: [
      kind("AnnotationQuery", { query: query("prometheus", { expr: "up" }), legacyOptions: { titleFormat: "Up" } }),
    ],
  });
  assert.deepEqual([uid, time, refresh], ["u", { from: "now-2d", to: "now-1d" }, "1m"]);
  assert.deepEqual(
    templating.list.map((one) => [one.type, one.query, one.sort, one.hide]),
    [
      ["query", "label_values(job)", 4, 0],
      ["query", "metrics(a)", 0, 2],
      ["datasource", "loki", undefined, 0],
      ["textbox", "x", undefined, 0],
    ],
  );
  assert.deepEqual([annotations.list[0].target.expr, annotations.list[0].titleFormat], ["up", "Up"]);
});

test("nested tabs and rows become rows that repeat by all their variables", () => {
  const automatic = kind("AutoGridLayout", {
    maxColumnCount: 2,
    rowHeightMode: "short",
    items: [item("a"), item("a"), item("a")],
  });
  const rows = kind("RowsLayout", {
    rows: [kind("RowsLayoutRow", { title: "$pod", repeat: { value: "pod" }, layout: automatic })],
  });
  const layout = kind("TabsLayout", {
    tabs: [kind("TabsLayoutTab", { title: "$zone", repeat: { value: "zone" }, layout: rows })],
  });
  const variable = (...values) => ({ values, texts: values });
  const scope = new Map(Object.entries({ zone: variable("e", "w"), pod: variable("1", "2") }));

  const placed = layOut(fromV2({ layout }), scope, assert.fail);
  assert.deepEqual(
    placed.map(({ fixed }) => fixed.map(([, { values }]) => values).join("")),
    ["e1", "e2", "w1", "w2"],
  );
  assert.equal(placed[0].title, "$zone / $pod");
  assert.deepEqual(
    placed[0].cells.map(({ x, y, w, h }) => `${x},${y} ${w}x${h}`),
    ["0,0 12x5", "12,0 12x5", "0,5 12x5"],
  );
});

test("V2 features that the viewer lacks are marked", () => {
  const conditionalRendering = kind("ConditionalRenderingGroup", { items: [kind("ConditionalRenderingVariable", {})] });
  assert.match(firstPanel({ layout: grid(item("a", { conditionalRendering })) }).ignored[0], /show or hide/);
  const row = kind("RowsLayoutRow", { variables: [kind("CustomVariable", { name: "pod" })], layout: grid(item("a")) });
  assert.match(firstPanel({ layout: kind("RowsLayout", { rows: [row] }) }).unsupported, /variables of a row/);
  assert.match(firstPanel({ layout: grid(item("missing")) }).unsupported, /without a panel/);
  assert.throws(() => fromV2({ layout: kind("SpiralLayout", {}) }), /SpiralLayout/);
});

test("library panels and reused queries are resolved", () => {
  const model = { type: "table", targets: [{ expr: "up" }], transformations: [{ id: "merge" }], gridPos: { y: 9 } };
  const reusing = { datasource: { uid: "-- Dashboard --" }, targets: [{ panelId: 1, withTransforms: true }] };
  const { panels } = withResolvedReferences({
    __elements: { lib: { uid: "lib", model } },
    panels: [{ type: "row", panels: [{ id: 1, gridPos: { y: 1 }, libraryPanel: { uid: "lib" } }] }, reusing],
  });
  assert.deepEqual([panels[0].panels[0].type, panels[0].panels[0].gridPos], ["table", { y: 1 }]);
  assert.deepEqual(
    [panels[1].datasource, panels[1].targets, panels[1].transformations],
    [undefined, model.targets, model.transformations],
  );
});
