import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { reduce, Unsupported } from "../dashboard/reduce.js";
import { transformer } from "../dashboard/transform.js";

function typeOf(name, values) {
  if (name === "Time") return "time";
  return typeof values[0] === "string" ? "string" : "number";
}

/** A frame from an object that maps field names to values. */
const table = (columns) => Object.entries(columns).map(([name, values]) => ({ name, type: typeOf(name, values), values }));

/** A frame as a range query returns it. */
const series = (name, labels, times, values) => [
  { name: "Time", type: "time", values: times },
  { name, originalName: "Value", type: "number", labels, values },
];

const apply = (id, options, ...frames) => transformer([{ id, options }])(frames);
const fieldNames = (frames) => frames.flat().map(({ name }) => name);

/** Compares entries instead of objects, because the order of the fields matters. */
function assertFrames(frames, ...expected) {
  const actual = frames.map((frame) => frame.map(({ name, values }) => [name, values]));
  assert.deepEqual(actual, expected.map(Object.entries));
}

const PODS = table({ pod: ["a", "b", "c"], zone: ["east", "west", "east"], cpu: [2, 10, 4] });
const USED = series("used", { __name__: "memory", pod: "a", zone: "east" }, [1, 2], [10, 30]);
const TOTAL = series("total", { pod: "b" }, [2, 3], [60, 80]);

test("organize hides, reorders and renames fields", () => {
  const options = {
    excludeByName: { zone: true, pod: false },
    indexByName: { cpu: 0, pod: 1 },
    renameByName: { cpu: "Cores", pod: "" },
  };
  assertFrames(apply("organize", options, PODS), { Cores: [2, 10, 4], pod: ["a", "b", "c"] });
  assert.deepEqual(fieldNames(apply("organize", { includeByName: { zone: true } }, PODS)), ["zone"]);
});

test("joinByField defaults to an outer join on time", () => {
  for (const id of ["joinByField", "seriesToColumns"]) {
    assertFrames(apply(id, {}, TOTAL, USED), { Time: [1, 2, 3], total: [null, 60, 80], used: [10, 30, null] });
  }
});

test("an inner joinByField keeps common keys and numbers repeated field names", () => {
  const other = table({ pod: ["c", "d", "a"], cpu: [7, 8, 9] });
  assertFrames(apply("joinByField", { byField: "pod", mode: "inner" }, PODS, other), {
    pod: ["a", "c"],
    zone: ["east", "east"],
    "cpu 1": [2, 4],
    "cpu 2": [9, 7],
  });
});

test("merge combines rows whose shared fields are equal", () => {
  const cpu = table({ pod: ["a", "b"], "Value #A": [1, 0] });
  const memory = table({ pod: ["b", "c"], "Value #B": [20, 30] });
  assertFrames(apply("merge", {}, cpu, memory), {
    pod: ["a", "b", "c"],
    "Value #A": [1, 0, null],
    "Value #B": [null, 20, 30],
  });
});

test("merge keeps rows apart if a shared field differs", () => {
  const first = table({ pod: ["a"], Value: [1] });
  const second = table({ pod: ["a"], Value: [2] });
  assertFrames(apply("merge", {}, first, second), { pod: ["a", "a"], Value: [1, 2] });
});

test("groupBy aggregates each group and drops unlisted fields", () => {
  const fields = { zone: { operation: "groupby" }, cpu: { operation: "aggregate", aggregations: ["sum", "mean"] } };
  assertFrames(apply("groupBy", { fields }, PODS), { zone: ["east", "west"], "cpu (sum)": [6, 10], "cpu (mean)": [3, 10] });
});

test("groupBy distinguishes combinations of several keys", () => {
  const frame = table({ x: ["a", "ab", "a"], y: ["bc", "c", "bc"], n: [1, 2, 3] });
  const fields = {
    x: { operation: "groupby" },
    y: { operation: "groupby" },
    n: { operation: "aggregate", aggregations: ["max"] },
  };
  assertFrames(apply("groupBy", { fields }, frame), { x: ["a", "ab"], y: ["bc", "c"], "n (max)": [3, 2] });
});

test("sortBy moves whole rows and compares numbers by value", () => {
  assertFrames(apply("sortBy", { sort: [{ field: "cpu" }] }, PODS), {
    pod: ["a", "c", "b"],
    zone: ["east", "east", "west"],
    cpu: [2, 4, 10],
  });
  assertFrames(apply("sortBy", { sort: [{ field: "n", desc: true }] }, table({ n: [-1, null, 5] })), { n: [5, -1, null] });
});

test("calculateField joins series by time for a binary operation", () => {
  const options = { mode: "binary", binary: { left: "used", operator: "/", right: "total" }, replaceFields: true };
  assertFrames(apply("calculateField", options, USED, TOTAL), { Time: [1, 2, 3], "used / total": [null, 0.5, null] });
});

test("calculateField accepts matchers, constants and an alias", () => {
  const binary = { left: { matcher: { id: "byName", options: "n" } }, operator: "-", right: { fixed: "1" } };
  assertFrames(apply("calculateField", { mode: "binary", binary, alias: "spare" }, table({ n: [3, 5] })), {
    n: [3, 5],
    spare: [2, 4],
  });
});

test("calculateField reduces the number fields of each row", () => {
  const frame = table({ Time: [100, 200], a: [1, 2], b: [10, null] });
  assertFrames(apply("calculateField", { replaceFields: true }, frame), { Time: [100, 200], Total: [11, 2] });
  const options = { mode: "reduceRow", reduce: { reducer: "max", include: ["a"] }, replaceFields: true };
  assertFrames(apply("calculateField", options, frame), { Time: [100, 200], Max: [1, 2] });
});

test("labelsToFields adds a field for each kept label", () => {
  assertFrames(apply("labelsToFields", {}, TOTAL), { Time: [2, 3], Value: [60, 80], pod: ["b", "b"] });
  assertFrames(apply("labelsToFields", { keepLabels: ["zone"] }, USED), {
    Time: [1, 2],
    memory: [10, 30],
    zone: ["east", "east"],
  });
});

test("labelsToFields names the value field after a label", () => {
  assert.deepEqual(fieldNames(apply("labelsToFields", { valueLabel: "pod" }, USED)), ["Time", "a", "__name__", "zone"]);
});

test("filterFieldsByName includes and excludes by name or pattern", () => {
  const filter = (options) => fieldNames(apply("filterFieldsByName", options, PODS));
  assert.deepEqual(filter({ include: { names: ["cpu", "pod"] } }), ["pod", "cpu"]);
  assert.deepEqual(filter({ include: { names: ["cpu"], pattern: "z.*" } }), ["zone", "cpu"]);
  assert.deepEqual(filter({ include: { pattern: "/o/" }, exclude: { names: ["zone"] } }), ["pod"]);
  // A pattern without slashes must match the whole name.
  assert.deepEqual(filter({ exclude: { pattern: "o" } }), ["pod", "zone", "cpu"]);
});

test("renameByRegex substitutes groups and keeps names that do not match", () => {
  const frame = table({ Time: [1], "web-01.example.com": [1] });
  assert.deepEqual(fieldNames(apply("renameByRegex", { regex: "([^.]+)\\..+", renamePattern: "$1" }, frame)), [
    "Time",
    "web-01",
  ]);
});

test("renameByRegex replaces every match only with the flag g", () => {
  const frame = table({ a_b_c: [1] });
  assert.deepEqual(fieldNames(apply("renameByRegex", { regex: "/_/", renamePattern: " " }, frame)), ["a b_c"]);
  assert.deepEqual(fieldNames(apply("renameByRegex", { regex: "/_/g", renamePattern: " " }, frame)), ["a b c"]);
});

test("reduce returns a row for each series and a field for each calculation", () => {
  assertFrames(apply("reduce", { reducers: ["mean", "lastNotNull"] }, USED, TOTAL), {
    Field: ["used", "total"],
    Mean: [20, 70],
    "Last *": [30, 80],
  });
  assertFrames(apply("reduce", {}, USED), { Field: ["used"], Max: [30] });
});

test("calculations skip gaps, except first, last and countAll", () => {
  const values = [null, 4, 10, 1, 5, null];
  const results = {
    first: null,
    firstNotNull: 4,
    last: null,
    lastNotNull: 5,
    min: 1,
    max: 10,
    sum: 20,
    mean: 5,
    median: 4.5,
    count: 4,
    countAll: 6,
    changeCount: 3,
    diffperc: 25,
    step: -9,
    logmin: 1,
    variance: 10.5,
    p95: 10,
    avg: 5,
    range: 9,
    diff: 1,
  };
  for (const [calculation, expected] of Object.entries(results)) {
    assert.equal(reduce(values, calculation), expected, calculation);
  }
  assert.equal(reduce([null, null], "mean"), null);
  assert.equal(reduce([null, null], "count"), 0);
});

test("the delta calculation skips a fall and the step after it", () => {
  assert.equal(reduce([4, 10, 1, 5, 7], "delta"), 8);
  assert.equal(reduce([100, 99, 98], "delta"), 0);
});

test("limit keeps the first rows, or the last ones if it is negative", () => {
  const frame = table({ n: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11] });
  assertFrames(apply("limit", { limitField: 2 }, frame, table({ m: [7] })), { n: [1, 2] }, { m: [7] });
  assertFrames(apply("limit", { limitField: "2" }, frame), { n: [1, 2] });
  assertFrames(apply("limit", { limitField: -2 }, frame), { n: [10, 11] });
  assertFrames(apply("limit", {}, frame), { n: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10] });
});

test("transformations run in order, skip disabled steps and leave their input unchanged", () => {
  const input = globalThis.structuredClone(PODS);
  const transform = transformer([
    { id: "sortBy", options: { sort: [{ field: "cpu", desc: true }] } },
    { id: "histogram", disabled: true },
    { id: "limit", options: { limitField: 1 } },
  ]);
  assertFrames(transform([input]), { pod: ["b"], zone: ["west"], cpu: [10] });
  assert.deepEqual(input, PODS);
});

test("unsupported transformations and modes fail instead of returning wrong data", () => {
  assert.throws(() => transformer([{ id: "histogram" }]), Unsupported);
  assert.throws(() => transformer([{ id: "limit", filter: { id: "byIndex", options: "1" } }]), Unsupported);
  assert.throws(() => transformer([{ id: "limit", topic: "annotations" }]), Unsupported);
  assert.throws(() => apply("reduce", { reducers: ["geometricMean"] }, USED), Unsupported);
  assert.throws(() => apply("labelsToFields", { mode: "rows" }, USED), Unsupported);
  assert.throws(() => apply("calculateField", { mode: "index" }, USED), Unsupported);
  assert.throws(() => apply("joinByField", { mode: "left" }, USED, TOTAL), Unsupported);
  assert.throws(() => apply("limit", { limitField: "$missing" }, PODS), Unsupported);
});

test("seriesToRows lists the samples of all series, the newest first", () => {
  assertFrames(apply("seriesToRows", {}, USED, [], TOTAL), {
    Time: [3, 2, 2, 1],
    Metric: ["total", "used", "total", "used"],
    Value: [80, 30, 60, 10],
  });
  assert.deepEqual(apply("seriesToRows", {}, PODS), [PODS]);
});

test("table joins combine all rows of a key", () => {
  const zones = table({ zone: ["east", "north"], cost: [3, 4] });
  const join = (mode) => apply("joinByField", { byField: "zone", mode }, PODS, zones);
  assertFrames(join("inner"), { zone: ["east", "east"], pod: ["a", "c"], cpu: [2, 4], cost: [3, 3] });
  assertFrames(join("outerTabular"), {
    zone: ["east", "east", "west", "north"],
    pod: ["a", "c", "b", null],
    cpu: [2, 4, 10, null],
    cost: [3, 3, null, 4],
  });
});

test("a query without results empties an inner join but not an outer one", () => {
  assert.deepEqual(apply("joinByField", { byField: "pod", mode: "inner" }, PODS, []), []);
  assert.deepEqual(fieldNames(apply("joinByField", { byField: "pod" }, PODS, [])), ["pod", "zone", "cpu"]);
});

test("filterByValue keeps or drops the rows that meet any or all conditions", () => {
  const filters = [
    { fieldName: "cpu", config: { id: "greater", options: { value: "3" } } },
    { fieldName: "zone", config: { id: "equal", options: { value: "east" } } },
  ];
  const pods = (options) => apply("filterByValue", { filters, ...options }, PODS)[0]?.[0].values;
  assert.deepEqual(pods({}), ["a", "b", "c"]);
  assert.deepEqual(pods({ match: "all" }), ["c"]);
  assert.deepEqual(pods({ match: "all", type: "exclude" }), ["a", "b"]);
});

test("reduce can keep the fields, or add a column for each label", () => {
  assertFrames(apply("reduce", { mode: "reduceFields", reducers: ["sum"] }, USED), { used: [40] });
  assertFrames(apply("reduce", { labelsToFields: true }, TOTAL), { Field: ["Value"], pod: ["b"], Max: [80] });
});

test("convertFieldType turns labels into numbers", () => {
  const conversions = [{ targetField: "size", destinationType: "number" }];
  const [[size]] = apply("convertFieldType", { conversions }, table({ size: ["1,024", "", "large"] }));
  assert.deepEqual([size.type, size.values], ["number", [1024, null, null]]);
});

test("transformations and results can be limited to some queries", () => {
  const [a, b] = ["A", "B"].map((refId) => [{ name: refId, type: "number", refId, values: [1, 2] }]);
  const firstRowOfA = { id: "limit", options: { limitField: 1 }, filter: { id: "byRefId", options: "A" } };
  assertFrames(transformer([firstRowOfA])([a, b]), { A: [1] }, { B: [1, 2] });
  assertFrames(apply("filterByRefId", { include: "B|C" }, a, b), { B: [1, 2] });
});

test("calculateField adds no field if an operand is missing", () => {
  const binary = { left: "cpu", operator: "/", right: "Value #B" };
  assert.deepEqual(fieldNames(apply("calculateField", { mode: "binary", binary }, PODS)), ["pod", "zone", "cpu"]);
});

test("merge keeps NaN in the row of its key", () => {
  const frames = apply("merge", {}, table({ pod: ["a"], cpu: [1] }), table({ pod: ["a"], ratio: [NaN] }));
  assertFrames(frames, { pod: ["a"], cpu: [1], ratio: [NaN] });
});

test("an outer join pairs the rows of frames with the same keys, in their order", () => {
  const zone = ["west", "east", "east"];
  const frames = apply(
    "joinByField",
    { byField: "zone" },
    table({ zone, cpu: [3, 2, 1] }),
    table({ zone, pods: [4, 5, 6] }),
  );
  assertFrames(frames, { zone, cpu: [3, 2, 1], pods: [4, 5, 6] });
});

test("a join keeps the names of series that have the same legend", () => {
  const frames = ["a", "b"].map((pod) => series("Uptime", { pod }, [1], [60]));
  assert.deepEqual(fieldNames(apply("joinByField", {}, ...frames)), ["Time", "Uptime", "Uptime"]);
});
