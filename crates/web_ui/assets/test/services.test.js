import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { batchesOf, SIGNALS } from "../services/history.js";
import { currentWindow, spacingOf } from "../services/interval.js";
import { mappingYaml, suggestErrorSelector, suggestMetrics } from "../services/mapping.js";
import { errorRatio, jobScope, literal, quantileOf, rateWithin } from "../services/queries.js";
import { recognise } from "../services/recognition.js";
import { isSignificant, ratioOf, shownRatio, stateOf } from "../services/state.js";

/** Each series is a name, or a name and its labels. */
function servicesOf(series, mappings = [], instancesOf = undefined) {
  const labelSets = series.map((one) => [one].flat()).map(([name, labels]) => ({ __name__: name, job: "a", ...labels }));
  return recognise(
    Map.groupBy(labelSets, (labels) => labels.__name__),
    mappings,
    instancesOf,
  );
}
const histogram = (name) => [`${name}_bucket`, `${name}_count`];
const namesOf = (series) =>
  servicesOf(series).map(({ counter, errors, duration }) => [counter, errors?.metric, duration?.metric]);

test("plain names are paired by their stem", () => {
  assert.deepEqual(namesOf(["asr_requests_total", "errors_total", ...histogram("asr_request_duration_seconds")]), [
    ["asr_requests_total", "errors_total", "asr_request_duration_seconds"],
  ]);
  assert.deepEqual(namesOf(["http_requests_total", ...histogram("request_latency_seconds")]), [
    ["http_requests_total", undefined, "request_latency_seconds"],
  ]);
  assert.deepEqual(namesOf(["request_processing_seconds_count"]), [
    ["request_processing_seconds_count", undefined, "request_processing_seconds"],
  ]);
});

test("an error counter is not attributed to a service that it may not belong to", () => {
  assert.deepEqual(namesOf(["asr_requests_total", "tts_requests_total", "tts_errors_total", "errors_total"]), [
    ["asr_requests_total", undefined, undefined],
    ["tts_requests_total", "tts_errors_total", undefined],
  ]);
  assert.deepEqual(namesOf(["asr_requests_total", "db_errors_total"]), [["asr_requests_total", undefined, undefined]]);
});

test("an exporter is not a service", () => {
  const own = ["promhttp_metric_handler_requests_total", "go_gc_duration_seconds_count", "scrape_duration_seconds"];
  assert.deepEqual(namesOf([...own, "probe_duration_seconds", "rest_client_requests_total"]), []);
  assert.deepEqual(namesOf([..."abcdef"].map((stem) => `${stem}_duration_seconds_count`)), []);
});

test("FastAPI's fine histogram is preferred, and the coarse one serves for routes", () => {
  const [service] = servicesOf([
    "http_requests_total",
    ...histogram("http_request_duration_seconds"),
    ...histogram("http_request_duration_highr_seconds"),
  ]);
  assert.equal(service.duration.metric, "http_request_duration_highr_seconds");
  assert.equal(service.routeDuration.metric, "http_request_duration_seconds");
});

test("outgoing calls are not the requests of a service", () => {
  for (const prefix of ["client", "outbound"]) {
    assert.deepEqual(namesOf([`${prefix}_http_requests_total`, "shop_requests_total"]), [
      ["shop_requests_total", undefined, undefined],
    ]);
  }
});

test("a name with a prefix hides neither another prefix nor a plain name", () => {
  const names = ["bank_http_requests_total", "web_http_requests_total", "shop_requests_total"];
  assert.deepEqual(
    servicesOf(names).map(({ counter }) => counter),
    names,
  );
});

test("a library is one service, also with a namespace", () => {
  const django = ["responses_total_by_status_total", "responses_total_by_status_view_method_total", "ajax_requests_total"];
  assert.deepEqual(namesOf(django.map((name) => `my_shop_django_http_${name}`)), [
    ["my_shop_django_http_responses_total_by_status_view_method_total", undefined, undefined],
  ]);
  assert.equal(servicesOf(["flask_http_request_total", ...histogram("flask_http_request_duration_seconds")]).length, 1);
});

test("a second convention is a service only if some instance has no other", () => {
  const [django, fastapi, plain] = [
    "django_http_responses_total_by_status_total",
    "http_requests_total",
    "x_requests_total",
  ];
  const countersOf = (instances) =>
    servicesOf(Object.keys(instances), [], (name) => instances[name]).map(({ counter }) => counter);
  assert.deepEqual(countersOf({ [django]: ["a", "b"], [fastapi]: ["a"], [plain]: ["b"] }), [django]);
  assert.deepEqual(countersOf({ [django]: ["a"], [fastapi]: ["b"], [plain]: ["b"] }), [django, fastapi]);
  assert.deepEqual(countersOf({ [django]: ["a"], [plain]: ["a", "c"] }), [django, plain]);
});

test("an error counter that is not used is a doubt", () => {
  const doubtsOf = (...series) => servicesOf(series)[0].doubts.map(({ counter }) => counter.metric);
  const requests = ["shop_requests_total", { status: "200" }];
  assert.deepEqual(doubtsOf(requests, "shop_errors_total", "db_errors_total"), ["shop_errors_total"]);
  assert.deepEqual(doubtsOf("shop_requests_total", "shop_errors_total", "shop_failures_total"), ["shop_failures_total"]);
  assert.deepEqual(doubtsOf(requests), []);
});

test("a doubt matters only if it could make the service degraded", () => {
  assert.ok(isSignificant({ doubtful: 9, errors: NaN, requests: 1 }, true));
  assert.ok(isSignificant({ doubtful: 1, errors: NaN, requests: 0 }, true));
  assert.ok(isSignificant({ doubtful: 6, errors: 6, requests: 1000 }, false));
  assert.ok(!isSignificant({ doubtful: 6, errors: 6, requests: 1000 }, true));
  assert.ok(!isSignificant({ doubtful: NaN, errors: 1, requests: 1 }, false));
  assert.deepEqual([shownRatio(0, true), shownRatio(0.9, true), shownRatio(0, false)], [NaN, 0.9, 0]);
});

test("the total of a ratio includes the errors of a separate counter", () => {
  const [scope, requests] = [jobScope("a", "5m"), { metric: "r", matchers: [] }];
  const [r, e, failed] = ['r{job="a"}', 'e{job="a"}', 'r{job="a", code="500"}'].map(
    (selector) => `sum(rate(${selector}[5m]))`,
  );
  assert.equal(
    errorRatio({ metric: "e", matchers: [] }, requests, scope),
    `(${e} or 0 * ${r}) / ((${r} >= ${e} or ${e} or ${r}) > 0)`,
  );
  const errors = { metric: "r", matchers: [{ name: "code", op: "=", value: "500" }] };
  assert.equal(errorRatio(errors, requests, scope), `(${failed} or 0 * ${r}) / (${r} > 0)`);
});

test("the interval of a series ignores repeated timestamps, gaps and its distant past", () => {
  assert.equal(spacingOf([NaN, 0, 0, 180.01, 180.01, 360, 1800, 1980]), 180e3);
  assert.equal(spacingOf([...Array(30).keys(), 329, 629, 929, 1229]), 300e3);
  assert.equal(spacingOf([5, 5, NaN]), NaN);
  assert.deepEqual([15e3, 180e3].map(currentWindow), ["5m", "12m"]);
});

test("services with different windows do not share an expression", () => {
  const member = (job, window) => {
    const service = { job, requests: { metric: "x", matchers: [] } };
    return { service, signal: SIGNALS.requests(service), window };
  };
  assert.equal(batchesOf([member("a", "5m"), member("b", "12m"), member("c", "5m")]).length, 2);
});

test("a configured selector that cannot match leaves errors unknown", () => {
  const series = [
    ["work_total", { result: "ok" }],
    ["errors_total", { service: "w" }],
  ];
  const serviceOf = (errors) => servicesOf(series, [{ requests: "work_total", errors }])[0];
  for (const selector of [
    '{outcome="failed"}',
    '{job="b"}',
    '{__name__="lost_total"}',
    '{service="x", __name__="errors_total"}',
  ]) {
    assert.equal(serviceOf(selector).errors, null, selector);
  }
  assert.equal(serviceOf('{service=~"(?i)W", __name__="errors_total"}').errors.metric, "errors_total");
  const unseen = serviceOf('{result="failed"}');
  assert.equal(unseen.errors.metric, "work_total");
  assert.match(unseen.errorsNote, /Values of result: ok/);
});

test("a job name is neither a variable nor a template", () => {
  assert.equal(literal('$a [[b]] {{c}} "'), String.raw`"\x24a \x5b[b]] \x7b{c}} \""`);
});

test("expressions use the stored bucket, and are null for what a summary lacks", () => {
  const scope = jobScope("a", "{{.window}}");
  const classic = { metric: "t", kind: "classic", buckets: ["1.0"], quantiles: [] };
  assert.equal(rateWithin(classic, 1, scope), 'sum(rate(t_bucket{job="a", le="1.0"}[{{.window}}]))');
  const summary = { metric: "t", kind: "summary", buckets: [], quantiles: [0.9] };
  assert.equal(quantileOf(summary, 0.9, scope), 'max(t{job="a", quantile="0.9"})');
  assert.deepEqual([quantileOf(summary, 0.99, scope), rateWithin(summary, 1, scope)], [null, null]);
});

test("services share an expression unless it would add up their metrics", () => {
  const member = (job, metric, ...others) => {
    const service = { job, families: new Set([metric, ...others]), requests: { metric, matchers: [] } };
    return { service, signal: SIGNALS.requests(service) };
  };
  const batches = batchesOf([member("a", "x"), member("b", "y"), member("c", "x", "y"), member("a", "z")]);
  assert.deepEqual(
    batches.map((batch) => batch.map(({ service }) => service.job)),
    [
      ["a", "b"],
      ["c", "a"],
    ],
  );
});

test("missing data is never healthy", () => {
  const healthy = {
    service: { errors: {} },
    targets: { up: 2, total: 2 },
    hadTargets: true,
    alerts: [],
    requests: [1, 1],
    errorRatio: [0, 0],
    latency: [],
  };
  for (const [change, state] of [
    [{}, "healthy"],
    [{ targets: { up: 0, total: 2 } }, "down"],
    [{ targets: { up: 1, total: 2 } }, "degraded"],
    [{ targets: undefined }, "no data"],
    [{ requests: [1, NaN] }, "no data"],
    [{ requests: [] }, "no rate yet"],
    [{ service: {} }, "errors unknown"],
    [{ uncounted: "errors_total" }, "errors unknown"],
    [{ uncounted: "errors_total", requests: [0] }, "errors unknown"],
    [{ uncounted: "errors_total", errorRatio: [0.9] }, "failing"],
    [{ service: undefined }, "not recognised"],
    [{ isIncomplete: true }, "unknown"],
    [{ isIncomplete: true, errorRatio: [0.5] }, "failing"],
    [{ errorRatio: [0.02] }, "degraded"],
    [{ alerts: [{ alertname: "A" }] }, "alert firing"],
    [{ alerts: [{ alertname: "A", severity: "warning" }] }, "warning"],
  ]) {
    assert.equal(stateOf({ ...healthy, ...change })[0], state, JSON.stringify(change));
  }
});

test("errors without counted requests are a total failure", () => {
  assert.deepEqual([ratioOf(2, 0), ratioOf(2, NaN), ratioOf(1, 4), ratioOf(NaN, 4), ratioOf(0, 0)], [1, 1, 0.25, 0, NaN]);
});

test("a mapping is suggested from names and label values", () => {
  const names = ["bytes_read_bytes_total", "cache_hits_total", "mail_jobs_total", "mail_failures_total", "mail_time_ms_sum"];
  assert.equal(
    mappingYaml(suggestMetrics(names)),
    "isobar:\n  services:\n    - requests: mail_jobs_total\n      errors: mail_failures_total\n      duration: mail_time_ms\n      unit: ms\n",
  );
  assert.deepEqual(suggestMetrics(["up", "process_cpu_seconds_total"]), {});
  const series = [{ path: "/error", how: "ok" }, { how: "timeout" }, { how: "failed" }];
  assert.equal(suggestErrorSelector(series), '{how=~"failed|timeout"}');
});
