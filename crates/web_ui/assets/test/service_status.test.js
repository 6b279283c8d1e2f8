import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { classifyRequests } from "../services/status.js";

function accepts({ name, op, value }, labels) {
  const text = labels[name] ?? "";
  if (op === "=") return text === value;
  const pattern = value.replace(/^\(\?i\)/, "");
  return new RegExp(`^(?:${pattern})$`, pattern === value ? "" : "i").test(text) === (op === "=~");
}

/** What the selectors that are derived from `seen` make of each of `series`. */
function outcomes(metric, seen, series = seen) {
  const status = classifyRequests(metric, seen);
  if (!status) return null;
  return series
    .map((labels) => {
      const selects = (selectors = []) => selectors.some((matchers) => matchers.every((one) => accepts(one, labels)));
      return selects(status.failures) ? "error" : selects(status.unrated?.selectors) ? "unrated" : "ok";
    })
    .join(" ");
}
const labelled = (name, ...values) => values.map((value) => ({ [name]: value }));

test("gRPC codes are understood in the spelling of every library", () => {
  const codes = (...values) => outcomes("grpc_server_handled_total", labelled("grpc_code", ...values));
  assert.equal(codes("OK", "NotFound", "Internal", "DeadlineExceeded"), "ok ok error error");
  assert.equal(codes("OK", "NOT_FOUND", "CANCELLED", "INTERNAL", "DEADLINE_EXCEEDED"), "ok ok ok error error");
  assert.equal(codes("0", "5", "13"), "ok ok error");
  assert.equal(codes("OK", "kaput"), "ok unrated");
  assert.equal(codes("kaput"), null);
  assert.equal(outcomes("grpc_requests_total", labelled("code", "OK", "INTERNAL")), "ok error");
  assert.equal(outcomes("x_total", labelled("status", "ok", "internal", "2")), "ok unrated unrated");
});

test("codes and words can share a label", () => {
  assert.equal(outcomes("x_total", labelled("status", "200", "404", "5xx", "error")), "ok ok error error");
  assert.equal(outcomes("x_total", labelled("status", "200", "0")), "ok unrated");
});

test("an unknown word is neither a success nor a failure, and hides no failure", () => {
  assert.equal(outcomes("x_total", labelled("status", "success", "not_found", "error")), "ok unrated error");
  assert.equal(outcomes("x_total", labelled("status", "hit", "miss")), null);
});

test("each series is judged by the label that it has", () => {
  assert.equal(
    outcomes("x_total", [{ code: "200" }, { status: "5xx" }, { result: "failed" }, {}]),
    "ok error error unrated",
  );
  assert.equal(
    outcomes("x_total", [
      { status: "hit", result: "ok" },
      { status: "miss", result: "error" },
    ]),
    "ok error",
  );
});

test("labels that contradict each other leave a request unrated, unless the client is at fault", () => {
  const series = [
    { code: "200", status: "ok" },
    { code: "200", status: "error" },
    { code: "404", status: "error" },
  ];
  assert.equal(outcomes("x_total", series), "ok unrated ok");
});

test("a placeholder is not a type of error", () => {
  const series = [
    { status: "success", error_type: "none" },
    { status: "error", error_type: "Boom" },
  ];
  assert.equal(outcomes("x_total", series), "ok error");
  assert.equal(outcomes("x_total", labelled("error_type", "None", "n/a", "", "404", "Boom")), "ok ok ok ok error");
  assert.equal(outcomes("x_total", labelled("error_type", "nothing", "ValueError")), "unrated error");
  assert.equal(outcomes("x_total", labelled("error_type", "nothing")), null);
});

test("the selectors of a healthy service count its first failure", () => {
  assert.equal(outcomes("x_total", labelled("status", "success"), labelled("status", "boom")), "error");
  assert.equal(outcomes("x_total", labelled("error_type", "none"), labelled("error_type", "Boom")), "error");
  const otel = [{ error_type: "Boom" }, { http_response_status_code: "404", error_type: "NotFound" }];
  assert.equal(outcomes("x_count", labelled("http_response_status_code", "200"), otel), "error ok");
});
