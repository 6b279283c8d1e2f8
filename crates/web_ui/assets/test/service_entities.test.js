import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { notScraped } from "../pushed_targets.js";
import { isServed, OTHER_METRICS, statusInName } from "../services/counters.js";
import { assignAlerts } from "../services/entities.js";
import { anchored } from "../services/names.js";
import { accepts } from "../services/selectors.js";
import { isStatusLabel, serverFaults } from "../services/status.js";
import { assignRates, worstCounter } from "../services/statuses.js";

const row = (job, labels = {}, isUp = true) => ({ job, labels, targets: [{ isUp }] });
const positionsOf = (assigned) => [...assigned.values()].flatMap(({ length }, position) => (length ? [position] : []));

test("an alert of an exporter belongs to the service that it describes, or else stays with the exporter", () => {
  const rows = [
    row("kube-state-metrics", { namespace: "monitoring" }),
    row("checkout", { namespace: "shop" }),
    row("checkout", { k8s_namespace_name: "staging" }),
  ];
  const rowsOf = (namespace, job) => {
    const alert = { labels: { job: "kube-state-metrics", namespace, instance: "exporter" }, entity: { namespace, job } };
    return positionsOf(assignAlerts([alert], rows));
  };
  assert.deepEqual(rowsOf("shop", "checkout"), [1]);
  assert.deepEqual(rowsOf("staging", "checkout"), [2]);
  assert.deepEqual(rowsOf("other", "checkout"), [0]);
  assert.deepEqual(rowsOf("shop", undefined), [0]);
});

test("an alert about a job spares its hosts only while another one is down", () => {
  const alert = { labels: { alertname: "TargetDown", job: "node" }, entity: { job: "node" } };
  const rowsOf = (isUp) =>
    positionsOf(assignAlerts([alert], [row("node", { instance: "a" }), row("node", { instance: "b" }, isUp)]));
  assert.deepEqual([rowsOf(false), rowsOf(true)], [[1], [0, 1]]);
});

test("failures belong to the rows with their labels, unless a mapping overrules them", () => {
  const rowsOf = (labels, rows) => positionsOf(assignRates([{ metric: "m", labels: { job: "a", ...labels } }], rows));
  const environments = [row("a", { env: "prod" }), row("a", { env: "test" })];
  assert.deepEqual([rowsOf({ env: "test" }, environments), rowsOf({}, environments)], [[1], [0, 1]]);
  assert.deepEqual(rowsOf({}, [row("a"), row("a", { envoy_cluster_name: "db" })]), [0]);
  const mapped = (mapping) => [{ ...row("a"), subject: { product: { mapping } } }];
  assert.deepEqual(rowsOf({}, mapped({ requests: "m", errors: '{code="500"}' })), []);
  assert.deepEqual(rowsOf({}, mapped({ requests: "other", errors: '{code="500"}' })), [0]);
  assert.deepEqual(rowsOf({ queue: "test" }, mapped({ requests: "other", filter: '{queue!="test"}' })), []);
});

test("a counter of failures is compared with the requests of the service", () => {
  const ratioOf = (metric) => worstCounter([{ metric, failed: 1, total: 1 }], 1000).ratio;
  assert.deepEqual(["api_errors_total", "dropwizard_calls_total"].map(ratioOf), [0.001, 1]);
});

test("not every code is a status", () => {
  assert.ok(["code", "statusCode", "http.response.status_code", "envoy_response_code_class"].every(isStatusLabel));
  assert.ok(!["zip_code", "exit_code", "country_code", "class"].some(isStatusLabel));
});

test("a status blames the server in any spelling, unless it belongs to something else", () => {
  for (const [metric, label, value, expected] of [
    ["connect_server_handled_total", "code", "unavailable", true],
    ["api_calls_total", "status", "500 Internal Server Error", true],
    ["api_calls_total", "status", "HTTP_503", true],
    ["api_calls_total", "outcome", "SERVER_ERROR", true],
    ["api_calls_total", "result", "INTERNAL", true],
    ["http_replies_total", "code", "561", true],
    ["api_calls_total", "status", "5000", false],
    ["api_calls_total", "status", "UNKNOWN", false],
    ["smtp_responses_total", "code", "550", false],
    ["payments_total", "result", "INTERNAL", false],
  ]) {
    assert.equal(accepts(serverFaults(label, metric), value), expected, `${metric} ${value}`);
    assert.ok(!expected || accepts(serverFaults(label), value), value);
  }
});

test("a word in a name rules out served requests only beside the word that it describes", () => {
  const kindOf = (metric) => (anchored(OTHER_METRICS).test(metric) ? "other" : isServed(metric, []) ? "served" : "open");
  const kinds = {
    other: [
      "http_client_requests_total",
      "grpc.client.attempt.duration",
      "envoy_cluster_upstream_rq_xx",
      "http_server_requests_active_seconds_count",
    ],
    served: ["active_directory_http_requests_total", "promhttp_requests_total"],
    open: [
      "client_portal_requests_total",
      "external_api_requests_total",
      "outbound_shipping_requests_total",
      "aws_api_calls_total",
    ],
  };
  for (const [kind, metrics] of Object.entries(kinds)) for (const one of metrics) assert.equal(kindOf(one), kind, one);
  assert.ok(isServed("api_calls_total", ["handler"]));
});

test("a number in a name is a status only beside a word that says so", () => {
  const metrics = ["jetty_5xx_responses_total", "app_status_503_total", "top_500_requests_total"];
  assert.deepEqual(metrics.map(statusInName), ["5xx", "503", ""]);
});

test("a target is pushed unless its own region scrapes it", () => {
  const target = (instance, region) => ({ labels: { job: "a", instance, __region__: region } });
  const stored = [target("x", "eu"), target("x", "us"), target("y", "eu")];
  assert.deepEqual(notScraped(stored, [target("x", "eu")]), stored.slice(1));
});
