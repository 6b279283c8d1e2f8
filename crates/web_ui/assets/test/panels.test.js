import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { cssColor, seriesColors } from "../dashboard/colors.js";
import { configured } from "../dashboard/fields.js";
import { extended, inText } from "../dashboard/interpolate.js";
import { currentPanel } from "../dashboard/legacy.js";
import { unknownOptions } from "../dashboard/options.js";
import { slicesOf } from "../dashboard/pie.js";
import { framesOf, requestsOf } from "../dashboard/queries.js";
import { reduce, Unsupported } from "../dashboard/reduce.js";
import { valuesOf } from "../dashboard/stat.js";
import { transformer } from "../dashboard/transform.js";

globalThis.CSS = { supports: () => false };

const VIEW = { scope: new Map(), range: { start: 0, end: 3_600_000 }, scrapeInterval: 15_000 };
const interpolate = (text, more) => inText(text, extended([], more));
const override = (id, options, property, value) => ({ matcher: { id, options }, properties: [{ id: property, value }] });
const series = (name, values, labels = {}) => [{ name, originalName: "Value", type: "number", labels, values }];

/** Applies a field configuration, and returns the fields and the notices. */
const configure = (fieldConfig, ...frames) => configurePanel({ type: "stat", fieldConfig }, ...frames);

function configurePanel(panel, ...frames) {
  const notices = new Set();
  const context = { interpolate, ignore: (what) => notices.add(what), warn: assert.fail, results: [] };
  const result = configured(frames, panel, context);
  return { frames: result, fields: result.flat(), notices, context };
}

test("data sources are recognised by type, variable and name", () => {
  const source = (query) => ({ values: ["x"], variable: { type: "datasource", query } });
  const scope = new Map(Object.entries({ logs: source("loki"), metrics: source("prometheus") }));
  const request = (datasource, target = { expr: "up" }) =>
    requestsOf({ datasource, targets: [target] }, { ...VIEW, scope }, 500);
  for (const datasource of [null, "Thanos", "$metrics", { uid: "${metrics}" }, { type: "datasource", uid: "-- Mixed --" }]) {
    assert.equal(request(datasource)[0].query, "up");
  }
  for (const datasource of ["$logs", { uid: "${logs}" }, { type: "loki", uid: "x" }, "Loki", { uid: "grafana" }]) {
    assert.throws(() => request(datasource), Unsupported, JSON.stringify(datasource));
  }
  assert.throws(() => request("Orders", { rawSql: "select 1" }), Unsupported);
});

test("a built-in variable or an interval that is not understood rejects the query", () => {
  for (const target of [{ expr: 'up{user="${__user.login}"}' }, { expr: "up", interval: "often" }]) {
    assert.throws(() => requestsOf({ targets: [target] }, VIEW, 500), Unsupported);
  }
});

test("the resolution multiplies the minimum step", () => {
  assert.equal(requestsOf({ targets: [{ expr: "up", interval: "1m", intervalFactor: 2 }] }, VIEW, 500)[0].step, 120_000);
});

test("the query type Both makes two requests, except in a chart over time", () => {
  const targets = [{ expr: "up", instant: true, range: true }];
  const kinds = (type) => requestsOf({ type, targets }, VIEW, 500).map(({ isInstant }) => isInstant);
  assert.deepEqual(kinds("stat"), [false, true]);
  assert.deepEqual(kinds("timeseries"), [false]);
});

test("the last row of a range query in table format is the latest", () => {
  const versions = [
    { metric: { version: "1.10.0" }, points: [[2000, 1]] },
    { metric: { version: "1.9.0" }, points: [[1000, 1]] },
  ];
  const [[, version]] = framesOf([{ target: { format: "table" }, refId: "A", series: versions }], interpolate);
  assert.equal(reduce(version.values, "last"), "1.10.0");
});

test("a table keeps the column of a query without results", () => {
  const result = (refId, ...all) => ({ target: { format: "table" }, refId, series: all });
  const frames = framesOf([result("A", { metric: { pod: "a" }, points: [[0, 1]] }), result("B")], interpolate);
  const [merged] = transformer([{ id: "merge" }])(frames);
  assert.deepEqual(Object.fromEntries(merged.map(({ name, values }) => [name, values])), {
    Time: [0],
    pod: ["a"],
    "Value #A": [1],
    "Value #B": [null],
  });
});

test("a time stays a date under an override for numbers", () => {
  const { fields } = configure({ overrides: [override("byRegexp", "/.*/", "unit", "short")] }, [
    { name: "Time", type: "time", values: [0] },
  ]);
  assert.equal(fields[0].display(0).text, "1970-01-01 00:00:00");
});

test("an override by value applies to the series that meet its condition", () => {
  const overrides = [
    override("byValue", { reducer: "allIsZero" }, "custom.hideFrom", { legend: true }),
    override("byValue", { reducer: "max", op: "gte", value: 5 }, "unit", "bytes"),
  ];
  const { fields } = configure({ overrides }, series("idle", [0, null]), series("busy", [0, 5]));
  const settings = fields.map(({ config }) => [config.custom.hideFrom?.legend, config.unit]);
  assert.deepEqual(settings, [
    [true, undefined],
    [undefined, "bytes"],
  ]);
});

test("an unknown matcher gives a notice only if its override could change a value", () => {
  const noticesFor = (...property) => [
    ...configure({ overrides: [override("byMood", {}, ...property)] }, series("a", [1])).notices,
  ];
  assert.deepEqual(noticesFor("custom.lineWidth", 3), []);
  assert.deepEqual(noticesFor("unit", "bytes"), ["the override matcher “byMood”"]);
});

test("an unknown colour scheme or value mapping does not hide the value", () => {
  const { fields, notices } = configure(
    { defaults: { color: { mode: "aurora" }, mappings: [{ type: "script" }] } },
    series("a", [7]),
  );
  assert.equal(fields[0].display(7).text, "7");
  assert.deepEqual([...notices], ["the value mapping “script”"]);
});

test("a display name that stays a template gives a notice", () => {
  const { notices } = configure({ defaults: { displayName: "${__data.refId}" } }, series("a", [1]));
  assert.deepEqual([...notices], ["the display name “${__data.refId}”"]);
});

test("a stat shows each calculation, or each row under the names of its labels", () => {
  const shown = (reduceOptions, fieldConfig, frame) => {
    const { frames, context } = configure(fieldConfig, frame);
    return valuesOf(frames, { options: { reduceOptions } }, context).map(({ name, text }) => `${name}=${text}`);
  };
  assert.deepEqual(shown({ calcs: ["min", "max"] }, {}, series("a", [1, 2])), ["a (Min)=1", "a (Max)=2"]);
  const pods = [
    { name: "pod", type: "string", values: ["x", "y"] },
    { name: "Value", type: "number", values: [1, 2] },
  ];
  assert.deepEqual(shown({ values: true }, {}, pods), ["x=1", "y=2"]);
  assert.deepEqual(shown({ values: true }, { defaults: { displayName: "Pod $__cell_0" } }, pods), ["Pod x=1", "Pod y=2"]);
});

test("the text for no value also stands for a missing label and for a series of NaN", () => {
  const defaults = { noValue: "Ready" };
  assert.equal(
    configure({ defaults }, [{ name: "status", type: "string", values: [""] }]).fields[0].display("").text,
    "Ready",
  );
  const textFor = (fieldConfig) => {
    const { frames, context } = configure(fieldConfig, series("ratio", [NaN]));
    return valuesOf(frames, {}, context)[0].text;
  };
  assert.deepEqual([textFor({ defaults }), textFor({})], ["Ready", "NaN"]);
});

test("a variable can name the label in a legend", () => {
  const scope = new Map([["by", { values: ["pod"], texts: ["Pods"] }]]);
  const result = {
    target: { legendFormat: "$by: {{$by}} {{ ${by} }}" },
    series: [{ metric: { pod: "a" }, points: [[0, 1]] }],
  };
  assert.equal(framesOf([result], (text) => inText(text, scope))[0][1].name, "Pods: a a");
});

test("unknown options are named, wherever they are", () => {
  const panel = {
    type: "stat",
    timeCompare: "1d",
    options: { reduceOptions: { calcs: ["max"], scale: 2 } },
    fieldConfig: { defaults: { custom: { offset: 0 } }, overrides: [override("byName", "a", "factor", 8)] },
    targets: [{ expr: "up", scopes: ["eu"] }],
    transformations: [{ id: "reduce", options: { reducers: ["max"], fields: { id: "byName" } } }],
  };
  assert.deepEqual(unknownOptions(panel), [
    "the panel option “timeCompare”",
    "the panel option “reduceOptions.scale”",
    "the field option “custom.offset”",
    "the field option “factor”",
    "the query option “scopes”",
    "the reduce option “fields”",
  ]);
});

test("cosmetic, unset, disabled and left-over options give no notice", () => {
  const panel = {
    type: "stat",
    transparent: true,
    dashLength: 10,
    $$hashKey: "object:1",
    options: { justifyMode: "center", tooltip: { mode: "multi" }, novelty: { enabled: false } },
    fieldConfig: {
      defaults: { custom: { lineWidth: 2 } },
      overrides: [override("byName", "a", "custom.hideFrom", { viz: true })],
    },
    targets: [
      { expr: "up", editorMode: "code", scopes: [] },
      { hide: true, rawSql: "select 1" },
    ],
    transformations: [{ id: "histogram", disabled: true, options: { bucketSize: 1 } }],
  };
  assert.deepEqual(unknownOptions(panel), []);
});

test("the old table aggregates time series", () => {
  const old = {
    type: "table",
    styles: [],
    transform: "timeseries_aggregations",
    columns: [{ value: "avg" }],
    targets: [{ expr: "up" }],
  };
  const [frame] = transformer(currentPanel(old).transformations)([series("a", [1, 3])]);
  assert.deepEqual(
    frame.map(({ name, values }) => [name, ...values]),
    [
      ["Metric", "a"],
      ["Avg", 2],
    ],
  );
});

test("slices are shares of the values that can be drawn, the largest first", () => {
  const slices = slicesOf([1, -2, 3, NaN, null].map((value) => ({ value })));
  const shares = slices.map(({ value, start, share }) => [value, start, share]);
  assert.deepEqual(shares, [
    [3, 0, 0.75],
    [1, 0.75, 0.25],
    [-2, 1, null],
    [NaN, 1, null],
    [null, 1, null],
  ]);
  assert.equal(slicesOf([{ value: 0 }])[0].share, null);
});

test("two series never get similar colours, even if each had its colour before", () => {
  const similar = [
    ["#06b6d4", "#3b82f6"],
    ["#06b6d4", "#10b981"],
    ["#e0a800", "#f97316"],
  ].map(String);
  const names = [..."abcdefghijklmnop"];
  for (const name of names) seriesColors([name]);
  for (const pair of names.flatMap((name, at) => names.slice(at + 1).map((other) => [name, other]))) {
    const colors = [...seriesColors(pair).values()].sort();
    assert.ok(colors[0] !== colors[1] && !similar.includes(String(colors)), `${pair}: ${colors}`);
  }
});

test("the mappings of an override come before the default ones, which still apply", () => {
  const mappings = (options) => [{ type: "value", options }];
  const defaults = { mappings: mappings({ 0: { text: "down" }, 1: { text: "up" } }) };
  const overrides = [override("byName", "a", "mappings", mappings({ 1: { text: "leader" } }))];
  const [field] = configure({ defaults, overrides }, series("a", [1])).fields;
  assert.deepEqual([field.display(0).text, field.display(1).text], ["down", "leader"]);
});

test("a column of the old table has only the mappings of its first style", () => {
  const styles = [{ pattern: "a" }, { pattern: "/.*/", valueMaps: [{ value: "1", text: "up" }] }];
  const { fields } = configurePanel(currentPanel({ type: "table", styles }), series("a", [1]), series("b", [1]));
  assert.deepEqual(
    fields.map((field) => field.display(1).text),
    ["1", "up"],
  );
});

test("percentage thresholds refer to the range of the data, except for percentages in a gauge", () => {
  const thresholds = { mode: "percentage", steps: [{ color: "green" }, { color: "red", value: 50 }] };
  const colors = (type, unit, values) => {
    const panel = { type, pluginVersion: "11.0.0", fieldConfig: { defaults: { unit, thresholds } } };
    const [field] = configurePanel(panel, series("a", values)).fields;
    return values.map((value) => field.display(value).color);
  };
  const [green, red] = ["green", "red"].map(cssColor);
  assert.deepEqual(colors("stat", "short", [80, 100]), [green, red]);
  assert.deepEqual(colors("stat", "short", [80]), [green]);
  assert.deepEqual(colors("stat", "percent", [10, 20]), [green, red]);
  assert.deepEqual(colors("gauge", "percent", [10, 20]), [green, green]);
});

test("a text has the base colour, and no value has none", () => {
  const [field] = configure({}, [{ name: "version", type: "string", values: ["v1"] }]).fields;
  assert.deepEqual(
    ["v1", "", null].map((value) => field.display(value).color),
    [cssColor("green"), undefined, undefined],
  );
});

test("an override colours a row by its name", () => {
  const fieldConfig = { overrides: [override("byName", "failed", "color", { mode: "fixed", fixedColor: "red" })] };
  const { frames, context } = configure(fieldConfig, [
    { name: "state", type: "string", values: ["done", "failed"] },
    { name: "Value", type: "number", values: [1, 2] },
  ]);
  const values = valuesOf(frames, { options: { reduceOptions: { values: true } }, fieldConfig }, context);
  assert.deepEqual(
    values.map(({ color }) => color),
    ["green", "red"].map(cssColor),
  );
});

test("the old graph applies its field configuration and hides series of zeros from its legend", () => {
  const panel = currentPanel({
    type: "graph",
    legend: { hideZero: true },
    yaxes: [{ format: "short" }],
    fieldConfig: {
      defaults: { displayName: "Pod ${__field.labels.pod}" },
      overrides: [override("byName", "b", "unit", "s")],
    },
  });
  const { fields } = configurePanel(panel, series("a", [0], { pod: "x" }), series("b", [1], { pod: "y" }));
  assert.deepEqual(
    fields.map(({ name, config }) => [name, config.unit, config.custom.hideFrom.legend]),
    [
      ["Pod x", "short", true],
      ["Pod y", "s", false],
    ],
  );
});

test("the singlestat has its text for null, and variables in its postfix", () => {
  const panel = currentPanel({ type: "singlestat", nullText: "0", postfix: " per $period" });
  const { frames, context } = configurePanel(panel, series("a", [null]));
  const [{ text }] = valuesOf(frames, panel, {
    ...context,
    interpolate: (template) => interpolate(template, { period: "day" }),
  });
  assert.equal(text, "0 per day");
});

test("an override finds a calculated field by its alias after it is renamed", () => {
  const frames = transformer([
    { id: "calculateField", options: { alias: "sum", replaceFields: true } },
    { id: "organize", options: { renameByName: { sum: "Memory" } } },
  ])([series("a", [1])]);
  const [{ name, config }] = configure({ overrides: [override("byName", "sum", "unit", "bytes")] }, ...frames).fields;
  assert.deepEqual([name, config.unit], ["Memory", "bytes"]);
});

test("a graph that is saved as a time series keeps its unit", () => {
  const panel = currentPanel({ type: "timeseries", autoMigrateFrom: "graph", yaxes: [{ format: "bytes" }] });
  assert.equal(configurePanel(panel, series("a", [1])).fields[0].config.unit, "bytes");
  assert.deepEqual(unknownOptions(panel), []);
});

test("a threshold without a limit is never reached, and null counts as zero", () => {
  const colors = (steps) => {
    const [field] = configure({ defaults: { thresholds: { steps } } }, series("a", [-1, 5])).fields;
    return field.values.map((value) => field.display(value).color);
  };
  const [blue, red] = ["blue", "red"].map(cssColor);
  const base = { color: "blue", value: null };
  assert.deepEqual(colors([base, { color: "red" }]), [blue, blue]);
  assert.deepEqual(colors([base, { color: "red" }, { color: "green", value: 1 }]), [blue, blue]);
  assert.deepEqual(colors([base, { color: "red", value: null }]), [blue, red]);
  assert.deepEqual(colors([base, { color: "red", value: "2" }]), [blue, red]);
  assert.deepEqual(colors(""), [undefined, undefined]);
});

test("the old graph skips a threshold without a limit", () => {
  const thresholds = [{ value: null }, { value: 3, colorMode: "critical" }];
  const [field] = configurePanel(currentPanel({ type: "graph", thresholds }), series("a", [1])).fields;
  assert.deepEqual(
    field.thresholds.map(({ value }) => value),
    [-Infinity, 3],
  );
});

test("a copy of the expression in `query` gives no notice", () => {
  assert.deepEqual(unknownOptions({ targets: [{ expr: "up", query: "up" }] }), []);
  assert.deepEqual(unknownOptions({ targets: [{ expr: "up", query: "down" }] }), ["the query option “query”"]);
});

test("thresholds apply in the order in which they are saved", () => {
  const steps = [{ color: "green" }, { color: "orange", value: 80 }, { color: "red", value: 20 }];
  const [field] = configure({ defaults: { thresholds: { steps } } }, series("a", [10, 50, 90])).fields;
  assert.deepEqual(
    field.values.map((value) => field.display(value).color),
    ["green", "green", "red"].map(cssColor),
  );
});

test("a singlestat adds no plural ending to a unit of time", () => {
  const postfix = (format, text) => currentPanel({ type: "singlestat", format, postfix: text }).options.postfix;
  assert.equal(postfix("s", "s"), "");
  assert.equal(postfix("s", " ago"), " ago");
  assert.equal(postfix("none", "s"), "s");
});
