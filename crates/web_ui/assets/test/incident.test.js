import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { ruleOf, seriesLabelsOf } from "../incident/alert.js";
import { incidentLink, labelsIn } from "../incident/link.js";
import { questionAbout } from "../incident/offer.js";
import { isForeign, placeText } from "../incident/place.js";
import { periodOf, searchChanges } from "../incident/search.js";
import { groupEvents } from "../incident/timeline.js";
import { answerOf, placeOf } from "../incident/words.js";
import { mockApi } from "./mock_api.js";

const MINUTE = 60e3;

test("a link keeps any labels", () => {
  const labels = { alertname: "A", path: '/a?b=c&d="e"\n' };
  assert.deepEqual(labelsIn(new URLSearchParams(incidentLink(labels, 0).split("?")[1])), labels);
});

test("the period begins before the alert was pending, and never ends in the future", () => {
  const [none, alert] = [new URLSearchParams(), { time: 100 * MINUTE, pendingMs: 30 * MINUTE }];
  assert.deepEqual(periodOf(none, alert, 500 * MINUTE), { start: 60 * MINUTE, end: 120 * MINUTE });
  assert.equal(periodOf(none, { ...alert, expr: "min_over_time(a[55m])" }, 0).start, 10 * MINUTE);
  assert.equal(periodOf(none, alert, 101 * MINUTE).end, 101 * MINUTE);
  assert.deepEqual(periodOf(new URLSearchParams("start=1&end=2"), alert, 500 * MINUTE), { start: 1000, end: 2000 });
  assert.deepEqual(periodOf(none, undefined, 90 * MINUTE), { start: 60 * MINUTE, end: 90 * MINUTE });
});

test("a new service is compared with the first half of its life", async () => {
  const searched = { firstSample: 5700, match: [] };
  const requests = mockApi({ changes: () => ({ changes: [], searched }) });
  await searchChanges(new URLSearchParams(), {
    time: 6000e3,
    pendingMs: 0,
    labels: { job: "j" },
    seriesLabels: { job: "j" },
  });
  assert.deepEqual(
    requests.map(({ params }) => ["start", "end", "filter"].map((name) => params.get(name)).join()),
    ['5400,7200,{job="j"}', '5850,6150,{job="j"}'],
  );
});

test("a resolved alert finds its rule among those of its name", () => {
  const rule = (id, severity) => ({ query: `ratio{id="${id}"} > 1`, labels: { severity, text: "{{ $value }}" } });
  const rules = [rule("a", "page"), rule("b", "ticket"), rule("b", "page")];
  assert.equal(ruleOf(rules, { id: "b", severity: "page", text: "7", region: "eu" }), rules[2]);
  assert.equal(ruleOf(rules, { severity: "info" }), undefined);
});

test("a rollout is one entry of the timeline", () => {
  const event = (time, version) => ({ time, type: "version", labels: { job: "j", version }, entity: { job: "j" } });
  const groups = groupEvents([event(0, "2"), event(200, "2"), event(300, "1"), event(400, "2"), event(9000, "2")]);
  assert.deepEqual(
    groups.map(({ length }) => length),
    [3, 1, 1],
  );
});

test("the signal is selected by the labels that the rule did not set, and by its region", () => {
  const labels = { alertname: "A", severity: "page", pod: "p", host: "h", source_region: "us", __scope__: "global" };
  const rule = { labels: { severity: "page", host: "{{ $labels.host }}" } };
  assert.deepEqual(seriesLabelsOf(labels, rule), { pod: "p", host: "h", __region__: "us" });
});

test("a selected range is about the visible lines", () => {
  assert.deepEqual(questionAbout(["a", "b", "a"]), { exprs: ["a", "b"], filter: "" });
  assert.equal(questionAbout(["a"], [{ __name__: "a", job: "x", pod: "1" }, { job: "y" }]).filter, '{job=~"x|y"}');
});

test("only a complete search finds nothing unusual, or nothing else", () => {
  globalThis.Node = class {};
  globalThis.document = { createElement: () => ({ setAttribute() {}, append() {} }) };
  const answer = (searched, more, services = { red: [], gaps: [] }) => {
    const all = { isComplete: true, series: 3, missingSources: [], ...searched };
    return answerOf({ changes: [], facts: [], daily: [], searched: all, ...more }, services, () => "")[0]?.[0];
  };
  const facts = [{ relation: "own" }];
  assert.match(answer(), /Nothing unusual/);
  assert.match(answer({}, { hasAlert: true }), /No explanation/);
  assert.match(answer({}, { facts }), /Nothing else/);
  assert.match(answer({ isComplete: false }), /incomplete/);
  assert.match(answer({ missingSources: [{ metric: "m", shows: "images" }] }, { facts }), /incomplete/);
  assert.match(answer({}, { facts }, { red: [], gaps: ["timeout"] }), /incomplete/);
  assert.equal(answer({}, { facts }, null), undefined);
});

test("a change is placed by its entity, not by its exporter", () => {
  const entity = { namespace: "shop", job: "web", workloadKind: "Deployment", workload: "web", environment: "staging" };
  const place = { environment: "staging", namespace: "shop" };
  const labels = { job: "kubelet", instance: "n:10250", container: "app" };
  assert.deepEqual(placeOf({ labels, where: ["container"], entity }), { ...place, deployment: "web", container: "app" });
  assert.deepEqual(placeOf({ labels: { job: "web" }, where: [], entity }), { ...place, job: "web" });
});

test("another place is foreign if both are known, and is named otherwise", () => {
  const entity = { cluster: "us", namespace: "shop" };
  assert.deepEqual([isForeign(entity, { cluster: "eu" }), isForeign(entity, {})], [true, false]);
  assert.equal(placeText(entity, { namespace: "shop" }), "cluster us");
});
