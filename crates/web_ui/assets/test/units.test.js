import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { formatValue, unitOf } from "../dashboard/units.js";

/** Each case is [unit, value, expected text, decimals]. */
function assertFormats(cases) {
  for (const [unit, value, expected, decimals] of cases) {
    assert.equal(formatValue(value, unit, decimals), expected, `${value} in ${unit}`);
  }
}

test("numbers have three significant digits unless decimals are set", () => {
  assertFormats([
    [undefined, 1.23456, "1.23"],
    ["none", 0.00123456, "0.00123"],
    ["none", 12345.6, "12346"],
    ["none", 1.5, "1.500", 3],
    ["none", 1.6, "2", 0],
    ["none", 1.23456, "1.23", null],
  ]);
});

test("the unit string does not round", () => {
  assertFormats([["string", 16.04, "16.04"]]);
});

test("IEC units scale by 1024 and SI units by 1000", () => {
  assertFormats([
    ["bytes", 1023, "1023 B"],
    ["bytes", 1024, "1 KiB"],
    ["bytes", 1.5 * 2 ** 30, "1.5 GiB"],
    ["bits", 2048, "2 Kib"],
    ["binBps", 2 ** 20, "1 MiB/s"],
    ["decbytes", 999, "999 B"],
    ["decbytes", 1000, "1 kB"],
    ["Bps", 2.5e6, "2.5 MB/s"],
    ["bps", 1e9, "1 Gb/s"],
  ]);
});

test("a unit with a prefix scales from that prefix", () => {
  assertFormats([
    ["kbytes", 1e7, "9.537 GiB", 3],
    ["deckbytes", 1e7, "10.000 GB", 3],
    ["mbytes", 512, "512 MiB"],
    ["Mbits", 1500, "1.5 Gb/s"],
    ["gbytes", 0, "0 GiB"],
  ]);
});

test("times use the largest unit that the value reaches", () => {
  assertFormats([
    ["ns", 1500, "1.5 µs"],
    ["ms", 1250, "1.25 s"],
    ["s", 0.00025, "250 µs"],
    ["s", 0.25, "250 ms"],
    ["s", 0, "0 s"],
    ["s", 59, "59 s"],
    ["s", 90, "1.5 min"],
    ["m", 90, "1.5 h"],
    ["h", 36, "1.5 d"],
    ["d", 730, "2 y"],
  ]);
});

test("negative values scale by their magnitude", () => {
  assertFormats([
    ["bytes", -2048, "-2 KiB"],
    ["s", -90, "-1.5 min"],
    ["dtdurations", -5400, "-1h 30m"],
  ]);
});

test("percent takes 0 to 100 and percentunit takes 0 to 1", () => {
  assertFormats([
    ["percent", 12.5, "12.5%"],
    ["percentunit", 0.125, "12.5%"],
    ["percentunit", 0.99951, "99.95%", 2],
  ]);
});

test("counts, currencies and physical units have their own prefixes", () => {
  assertFormats([
    ["short", 999, "999"],
    ["short", 1500, "1.5K"],
    ["reqps", 12, "12 req/s"],
    ["ops", 2.5e6, "2.5M ops/s"],
    ["currencyUSD", 1532.82, "$1.53K", 2],
    ["hertz", 2.4e9, "2.4 GHz"],
    ["volt", 0.005, "5 mV"],
    ["celsius", 1500, "1500°C"],
  ]);
});

test("durations show their two largest parts and dates take milliseconds", () => {
  assertFormats([
    ["dtdurations", 93784, "1d 2h"],
    ["dtdurationms", 250, "250 ms"],
    ["dateTimeAsIso", Date.parse("2026-03-04T05:06:07.890Z"), "2026-03-04 05:06:07"],
  ]);
});

test("dateTimeFromNow distinguishes the past from the future", (context) => {
  const now = Date.parse("2026-03-04T12:00:00Z");
  context.mock.method(Date, "now", () => now);
  assertFormats([
    ["dateTimeFromNow", now - 300_000, "5m ago"],
    ["dateTimeFromNow", now + 7_200_000, "in 2h"],
  ]);
});

test("boolean units treat every value but zero as true", () => {
  assertFormats([
    ["bool", 0, "False"],
    ["bool_yes_no", 2, "Yes"],
    ["bool_on_off", 1, "On"],
  ]);
});

test("values that are not finite have no unit", () => {
  assertFormats([
    ["bytes", NaN, "NaN"],
    ["s", Infinity, "+Inf"],
    ["percent", -Infinity, "-Inf"],
  ]);
});

test("custom units add a prefix, a suffix or a count", () => {
  assertFormats([
    ["suffix:pods", 1500, "1500 pods"],
    ["prefix:#", 7, "#7"],
    ["count:jobs", 1500, "1.5K jobs"],
    ["si:mF", 1500, "1.5 F"],
    ["currency:CHF", 12, "CHF12"],
    ["time:YYYY/MM", Date.parse("2026-03-04"), "2026/03"],
  ]);
  assert.ok(!unitOf("suffix:pods").isUnknown);
});

test("an unknown unit is shown as a suffix and reported", () => {
  assertFormats([["widgets", 3, "3 widgets"]]);
  assert.ok(unitOf("widgets").isUnknown);
  assert.ok(!unitOf("bytes").isUnknown);
});

test("scale returns the size of the displayed unit", () => {
  assert.equal(unitOf("bytes").scale(5000), 1024);
  assert.equal(unitOf("ms").scale(90_000), 60_000);
  assert.equal(unitOf("percentunit").scale(0.5), 0.01);
});

test("a small rate is not rounded to zero", () => {
  assertFormats([
    ["pps", 0.042, "42.0 mp/s", 1],
    ["Mbits", 0.002, "2 kb/s", 0],
  ]);
});

test("short durations keep their seconds and fractions", () => {
  assertFormats([
    ["clockms", 1900, "1.9s"],
    ["clocks", 119, "1m 59s"],
  ]);
});
