// Time ranges in Grafana's notation, and the step of queries over them.

import { isUtc, parseDuration, parseTime } from "../time.js";

const PARTS = { y: "FullYear", M: "Month", w: "Date", d: "Date", h: "Hours", m: "Minutes", s: "Seconds" };
const ORDER = ["FullYear", "Month", "Date", "Hours", "Minutes", "Seconds", "Milliseconds"];

/** The time that `now-1d/d`, a timestamp or a date names, ms, or NaN. The end of a range is rounded up. */
export function timeOf(text, now, isEnd) {
  if (!/^now([+-]\d+[yMwdhms]|\/[yMwdhms])*$/.test(text)) return parseTime(String(text)) ?? now;
  const [time, zone] = [new Date(now), isUtc() ? "UTC" : ""];
  const get = (part) => time[`get${zone}${part}`]();
  const set = (part, value) => time[`set${zone}${part}`](value);
  const add = (unit, amount) => {
    // Elapsed time, because the local clock skips or repeats an hour when daylight saving time changes.
    if ("hms".includes(unit)) return time.setTime(time.getTime() + amount * parseDuration(`1${unit}`));
    const day = get("Date");
    set(PARTS[unit], get(PARTS[unit]) + amount * (unit === "w" ? 7 : 1));
    // Date overflows into the next month if the target month lacks this day; day 0 returns to its last day.
    if ("yM".includes(unit) && get("Date") !== day) set("Date", 0);
    return time.getTime();
  };
  for (const [, amount, unit] of text.matchAll(/([+-]\d+|\/)(.)/g)) {
    if (amount !== "/") {
      add(unit, Number(amount));
      continue;
    }
    if (unit === "w") add("d", -((get("Day") + 6) % 7));
    for (const part of ORDER.slice(ORDER.indexOf(PARTS[unit]) + 1)) set(part, part === "Date" ? 1 : 0);
    if (isEnd) time.setTime(add(unit, 1) - 1);
  }
  return time.getTime();
}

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
