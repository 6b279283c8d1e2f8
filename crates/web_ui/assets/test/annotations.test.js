import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { eventsOf, eventsOfPanel, loadAnnotations } from "../dashboard/annotations.js";
import { extended } from "../dashboard/interpolate.js";

const VIEW = { scope: extended([], { job: "api" }), range: { start: 60_000, end: 600_000 }, scrapeInterval: 15_000 };

/** The events of one series with a sample every 10 ms. */
function eventsFor(annotation, values) {
  const series = [{ metric: { pod: "a", zone: "east" }, points: values.map((value, at) => [at * 10, value]) }];
  return eventsOf(annotation, { series, step: 10 }, (text) => text);
}
const periods = (events) => events.map(({ start, end }) => `${start}-${end}`);

test("consecutive samples above zero form one event", () => {
  assert.deepEqual(periods(eventsFor({}, [0, 1, 2, 0, 1, -1, NaN])), ["10-20", "40-40"]);
});

test("a value can be the time of its event", () => {
  assert.deepEqual(periods(eventsFor({ useValueForTime: true }, [900, 900, 500])), ["500-500", "900-900"]);
});

test("the text has the title, the description and the tags", () => {
  const annotation = {
    name: "Deployments",
    titleFormat: "Restart of {{pod}}",
    textFormat: "planned",
    tagKeys: "zone, rack",
  };
  assert.equal(eventsFor(annotation, [1])[0].text, "Restart of a\nplanned\neast");
  assert.equal(eventsFor({ name: "Deployments" }, [1])[0].text, "Deployments");
});

test("a filter includes or excludes panels", () => {
  const events = [undefined, { ids: [1] }, { ids: [1], exclude: true }].map((filter) => ({ annotation: { filter } }));
  assert.deepEqual(eventsOfPanel(events, 1), [events[0], events[1]]);
  assert.deepEqual(eventsOfPanel(events, 2), [events[0], events[2]]);
});

test("an annotation of another data source gives a warning and does not affect the others", async (context) => {
  const requests = [];
  context.mock.method(globalThis, "fetch", async (_, { body }) => {
    requests.push([body.get("query"), body.get("step")]);
    const result = [{ metric: {}, values: [[120, "1"]] }];
    return globalThis.Response.json({ status: "success", data: { resultType: "matrix", result } });
  });
  const { events, warnings } = await loadAnnotations(
    [
      { name: "Logs", datasource: { type: "loki" }, expr: '{job="api"}' },
      { name: "Down", expr: 'up{job="$job"} == bool 0' },
    ],
    VIEW,
  );
  assert.deepEqual(requests, [['up{job="api"} == bool 0', "60"]]);
  assert.deepEqual(periods(events), ["120000-120000"]);
  assert.deepEqual(warnings, ["Annotation Logs: not supported: the data source “loki”"]);
});
