import "./browser.js";

import assert from "node:assert/strict";
import process from "node:process";
import { afterEach, test } from "node:test";

import { macros, rangeOf, stepFor, timeOf } from "../dashboard/range.js";
import { setUtc } from "../time.js";

// A zone with an offset and daylight saving time exposes any confusion of local time with UTC.
process.env.TZ = "Europe/Berlin";
afterEach(() => setUtc(true));

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const WEDNESDAY = "2026-05-13T10:20:30.400Z";

function assertTime(text, now, expected) {
  assert.equal(new Date(timeOf(text, Date.parse(now), false)).toISOString(), new Date(expected).toISOString(), text);
}

/** Asserts that `text`, used as both ends of a range, covers the period from `start` until just before `next`. */
function assertPeriod(text, now, start, next) {
  assert.deepEqual(rangeOf(text, text, Date.parse(now)), { start: Date.parse(start), end: Date.parse(next) - 1 }, text);
}

test("offsets are relative to now", () => {
  assertTime("now", WEDNESDAY, WEDNESDAY);
  assertTime("now-45s", WEDNESDAY, "2026-05-13T10:19:45.400Z");
  assertTime("now-90m", WEDNESDAY, "2026-05-13T08:50:30.400Z");
  assertTime("now+6h", WEDNESDAY, "2026-05-13T16:20:30.400Z");
  assertTime("now-14d", WEDNESDAY, "2026-04-29T10:20:30.400Z");
  assertTime("now-1w", WEDNESDAY, "2026-05-06T10:20:30.400Z");
  assertTime("now-6M", WEDNESDAY, "2025-11-13T10:20:30.400Z");
  assertTime("now-2y", WEDNESDAY, "2024-05-13T10:20:30.400Z");
});

test("the start of a range is rounded down and its end is rounded up", () => {
  assertPeriod("now/h", WEDNESDAY, "2026-05-13T10:00Z", "2026-05-13T11:00Z");
  assertPeriod("now-1d/d", WEDNESDAY, "2026-05-12", "2026-05-13");
  assertPeriod("now/M", WEDNESDAY, "2026-05-01", "2026-06-01");
  assertPeriod("now-Q/Q", WEDNESDAY, "2026-01-01", "2026-04-01");
  assertPeriod("now-1y/y", WEDNESDAY, "2025-01-01", "2026-01-01");
});

test("a week runs from Monday to Sunday", () => {
  for (const now of ["2026-05-11T00:00Z", WEDNESDAY, "2026-05-17T23:59Z"]) {
    assertPeriod("now/w", now, "2026-05-11", "2026-05-18");
  }
});

test("operations apply from left to right", () => {
  assertTime("now/d+9h", WEDNESDAY, "2026-05-13T09:00Z");
  assertTime("now+15h/d", WEDNESDAY, "2026-05-14");
});

test("month and year offsets stop at the last day of a shorter month", () => {
  assertTime("now-1M", "2026-03-31T12:00Z", "2026-02-28T12:00Z");
  assertTime("now+1M", "2026-01-30T12:00Z", "2026-02-28T12:00Z");
  assertTime("now-1y", "2028-02-29T12:00Z", "2027-02-28T12:00Z");
  assertPeriod("now-1M/M", "2026-05-31T12:00Z", "2026-04-01", "2026-05-01");
  assertPeriod("now-1M/M", "2026-10-31T12:00Z", "2026-09-01", "2026-10-01");
});

test("local days follow the calendar across a daylight saving change", () => {
  setUtc(false);
  assertPeriod("now/d", "2026-03-29T12:00+02:00", "2026-03-29T00:00+01:00", "2026-03-30T00:00+02:00");
  assertTime("now-1d", "2026-03-29T12:00+02:00", "2026-03-28T12:00+01:00");
});

test("hours and minutes are elapsed time across a daylight saving change", () => {
  setUtc(false);
  assertTime("now-1h", "2026-03-29T03:30+02:00", "2026-03-29T01:30+01:00");
  assertTime("now-5m", "2026-10-25T02:30+01:00", "2026-10-25T02:25+01:00");
});

test("absolute times are timestamps or dates in the selected zone", () => {
  assertTime("1767323045000", WEDNESDAY, "2026-01-02T03:04:05Z");
  assertTime("2026-01-02T03:04:05.678Z", WEDNESDAY, "2026-01-02T03:04:05.678Z");
  assertTime("2026-01-02 03:04", WEDNESDAY, "2026-01-02T03:04Z");
  setUtc(false);
  assertTime("2026-01-02 03:04", WEDNESDAY, "2026-01-02T03:04+01:00");
});

test("invalid, empty and reversed ranges are rejected", () => {
  for (const from of ["yesterday", "now-1x", "2026-02-30", "now", "now+1h"]) {
    assert.throws(() => rangeOf(from, "now", Date.parse(WEDNESDAY)), /is not a time range/, from);
  }
});

test("the step is the smallest round one within the point limit", () => {
  assert.equal(stepFor({ start: 0, end: HOUR }, 240), 15 * SECOND);
  assert.equal(stepFor({ start: 0, end: HOUR }, 239), 20 * SECOND);
  assert.equal(stepFor({ start: 0, end: 24 * HOUR }, 1000), 2 * MINUTE);
  assert.equal(stepFor({ start: 0, end: MINUTE }, 1000), SECOND);
});

test("built-in variables describe the range and the step", () => {
  assert.deepEqual(macros({ start: HOUR, end: 3 * HOUR }, 2 * MINUTE, 15 * SECOND), {
    __from: 3_600_000,
    __to: 10_800_000,
    __range: "7200s",
    __range_s: 7200,
    __range_ms: 7_200_000,
    __interval: "120s",
    __interval_ms: 120_000,
    __rate_interval: "135s",
    __rate_interval_ms: 135_000,
  });
});

test("the rate interval is at least four scrape intervals", () => {
  assert.equal(macros({ start: 0, end: HOUR }, 15 * SECOND, 15 * SECOND).__rate_interval, "60s");
});
