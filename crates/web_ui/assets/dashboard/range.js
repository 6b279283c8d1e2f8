// Time ranges in Grafana's notation, and the step of queries over them.

import { parseDuration, parseTime } from "../time.js";
import { relativeTime } from "./dates.js";

/** The time that `now-1d/d`, a timestamp or a date names, ms, or NaN. The end of a range is rounded up. */
export const timeOf = (text, now, isEnd) => relativeTime(String(text), now, isEnd) ?? parseTime(String(text)) ?? now;

/** {start, end} in ms. */
export function rangeOf(from, to, now = Date.now()) {
  const [start, end] = [timeOf(from, now, false), timeOf(to, now, true)];
  if (!(start < end)) throw new Error(`“${from}” to “${to}” is not a time range; use a form such as now-6h, now/d or 2026-11-22 10:00`);
  return { start, end };
}

const STEPS = "1s 2s 5s 10s 15s 20s 30s 1m 2m 5m 10m 15m 20m 30m 1h 2h 3h 6h 12h 1d 1w 30d 1y".split(" ").map(parseDuration);

/** A round step that gives at most so many points. */
export const stepFor = ({ start, end }, points) => STEPS.find((step) => step * points >= end - start) ?? STEPS.at(-1);

/** The built-in variables of a range and a step. */
export function macros({ start, end }, step, scrapeInterval) {
  const [seconds, rate] = [(ms) => Math.ceil(ms / 1000), Math.max(step + scrapeInterval, 4 * scrapeInterval)];
  return {
    __from: start, __to: end, __range: `${seconds(end - start)}s`, __range_s: seconds(end - start), __range_ms: end - start,
    __interval: `${seconds(step)}s`, __interval_ms: step, __rate_interval: `${seconds(rate)}s`, __rate_interval_ms: rate,
  };
}
