// Tests the counts of many alerts, and the alert history.

import "./browser.js";
import assert from "node:assert/strict";
import { test } from "node:test";
import { firingsOf, loadFirings, periodOf } from "../alert_history/firings.js";
import { rulesOf, stretchesOf } from "../alert_history/rules.js";
import { countLabels } from "../alerts/counts.js";
import { mockApi } from "./mock_api.js";

const PERIOD = { start: 0, end: 3_590_000, step: 60_000 };
const metric = { alertname: "Down", instance: "a" };
const edgesOf = (...values) => ({ metric, values: values.map(([minute, edge]) => [minute * 60, String(edge)]) });
const firings = (results) => firingsOf(PERIOD, { initial: [], edges: [], current: [], ...results });
const spans = (results) => firings(results).map(({ start, end, isFiring }) => [start / 1000, end / 1000, isFiring]);

test("counts begin with the worst name and the labels that group most alerts", () => {
  const alerts = Array.from({ length: 20 }, (_, n) => ({
    labels: { alertname: "Disk", severity: "warning", instance: `h${n}`, zone: n < 5 ? "a" : "b", site: "x" },
  }));
  alerts.push({ labels: { alertname: "Payments", severity: "critical", site: "x" } });
  const { common, facets } = countLabels(alerts);
  assert.deepEqual(common, { site: "x" });
  assert.deepEqual(
    facets.map(({ name, counts: [{ value, count }] }) => `${name} ${value} ${count}`),
    ["alertname Payments 1", "severity warning 20", "zone b 15", "instance h0 1"],
  );
});

test("counts by namespace come before those of labels with fewer values", () => {
  const alerts = Array.from({ length: 6 }, (_, n) => ({
    labels: { alertname: "A", endpoint: `e${n % 2}`, namespace: `n${n % 3}` },
  }));
  assert.deepEqual(
    countLabels(alerts).facets.map(({ name }) => name),
    ["alertname", "namespace", "endpoint"],
  );
});

test("a firing continues from one response to the next, and the newest comes first", () => {
  const edges = [edgesOf([2, 1], [3, -1], [10, 1]), edgesOf([31, -1], [50, 1])];
  assert.deepEqual(spans({ edges, current: [{ metric }] }), [
    [2940, 3590, true],
    [540, 1800, false],
    [60, 120, false],
  ]);
});

test("an alert that ended in the last step is not firing, and one that has just begun is", () => {
  assert.deepEqual(spans({ edges: [edgesOf([60, 1])] }), [[3540, 3590, false]]);
  assert.deepEqual(spans({ current: [{ metric }] }), [[3590, 3590, true]]);
});

test("a firing from before the period counts from its start, and keeps its real beginning", () => {
  const first = (value) => firings({ initial: [{ metric, value: [0, value] }], edges: [edgesOf([6, -1])] })[0];
  assert.deepEqual(first("77"), { labels: metric, start: 0, end: 300e3, beganEarlier: true, isFiring: false, since: 77e3 });
  assert.equal(first("1").since, undefined);
});

test("an end without a beginning is still a firing", () => {
  assert.deepEqual(spans({ edges: [edgesOf([6, -1])] }), [[240, 300, false]]);
});

test("the queries of a month cover every step once, within the limit of points", async () => {
  const requests = mockApi({ query: () => ({ result: [] }), query_range: () => ({ result: [] }) });
  const period = periodOf(30 * 864e5, 1_800_000_012_345);
  await loadFirings(period, undefined);
  let covered = Number(requests[0].params.get("time"));
  for (const { params } of requests.filter(({ path }) => path === "query_range")) {
    const [start, end, step] = ["start", "end", "step"].map((name) => Number(params.get(name)));
    assert.deepEqual([start, step, (end - start) / step < 11_000], [covered + 60, 60, true]);
    covered = end;
  }
  assert.equal(covered, 1_800_000_060);
});

test("a rule sums up its firings, and its timeline shows even the shortest", () => {
  const [rule] = rulesOf(firings({ edges: [edgesOf([1, 1], [31, -1])], current: [{ metric }] }));
  assert.deepEqual([rule.name, rule.firings.length, rule.time], ["Down", 2, 1800e3]);
  assert.deepEqual(stretchesOf(rule.firings, PERIOD), [
    [0, 0.505],
    [0.995, 1],
  ]);
});
