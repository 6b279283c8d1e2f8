// Times, durations and the zone that times are shown in. Links always hold UTC, as Prometheus's do.

import { store } from "./base.js";

const UNITS = [["y", 31536e6], ["w", 6048e5], ["d", 864e5], ["h", 36e5], ["m", 6e4], ["s", 1e3], ["ms", 1]];

/** `1h30m`, or plain seconds, in ms; null when it is neither. */
export function parseDuration(text) {
  const plain = text.trim();
  if (/^\d+(\.\d+)?$/.test(plain)) return Number(plain) * 1000;
  const match = /^((\d+)y)?((\d+)w)?((\d+)d)?((\d+)h)?((\d+)m)?((\d+)s)?((\d+)ms)?$/.exec(plain);
  if (!plain || !match) return null;
  return UNITS.reduce((sum, [, size], at) => sum + Number(match[2 * at + 2] ?? 0) * size, 0);
}

/** The shortest text of a duration in ms; years and weeks only where nothing is left over. */
export function formatDuration(ms) {
  let rest = Math.round(ms);
  let out = "";
  for (const [unit, size] of UNITS) {
    if ((unit === "w" || unit === "y") && rest % size !== 0) continue;
    const count = Math.floor(rest / size);
    if (count > 0) out += count + unit;
    rest -= count * size;
  }
  return out || "0s";
}

let utc = store.get("utc", true);

export const isUtc = () => utc;

export function setUtc(on) {
  utc = on;
  store.set("utc", on);
}

/** What the zone is called beside a time. */
export const zoneName = () => (utc ? "UTC" : "local time");

const pad = (n, width = 2) => String(n).padStart(width, "0");

/** Year, month, day, hour, minute, second and ms of a moment in the zone that is shown, or in UTC. */
export function partsOf(ms, inUtc = utc) {
  const t = new Date(ms);
  const names = ["FullYear", "Month", "Date", "Hours", "Minutes", "Seconds", "Milliseconds"];
  const [year, month, ...rest] = names.map((name) => t[(inUtc ? "getUTC" : "get") + name]());
  return [year, month + 1, ...rest];
}

/** A time as `2026-11-22 10:11:12`, with milliseconds where there are any. */
export function formatTime(ms, inUtc = utc) {
  const [year, month, day, hour, minute, second, rest] = partsOf(ms, inUtc);
  const clock = `${pad(hour)}:${pad(minute)}:${pad(second)}`;
  return `${pad(year, 4)}-${pad(month)}-${pad(day)} ${clock}${rest ? "." + pad(rest, 3) : ""}`;
}

const momentOf = (parts, inUtc) => (inUtc ? Date.UTC(...parts) : new Date(...parts).getTime());

/** What parseTime understands, for people. */
export const TIME_FORMS = "2026-11-22 10:11:12, 10:11 (today), 2026-11-22T10:11:12Z, Unix seconds, now-1h, or empty for now";

/** The moment that a text names, ms: null when it is empty or says now, NaN when it is not a time. */
export function parseTime(text, inUtc = utc) {
  const plain = text.trim();
  if (!plain || plain === "now") return null;
  if (/^\d{9,11}(\.\d+)?$/.test(plain)) return Number(plain) * 1000;
  if (/^\d{12,14}$/.test(plain)) return Number(plain);
  const back = /^(?:now)?\s*([+-])\s*(\w+)$/.exec(plain);
  if (back) return Date.now() + (parseDuration(back[2]) ?? NaN) * (back[1] === "-" ? -1 : 1);
  const today = /^\d\d?:\d\d(:\d\d)?$/.test(plain) ? formatTime(Date.now(), inUtc).slice(0, 11) + plain : plain;
  const form = /^(\d{4})-(\d\d?)-(\d\d?)(?:[ T](\d\d?):(\d\d)(?::(\d\d)(?:\.(\d+))?)?)?\s*(Z|UTC|[+-]\d\d:?\d\d)?$/i;
  const match = form.exec(today);
  if (!match) return NaN;
  const [year, month, day, hour, minute, second] = match.slice(1, 7).map((part) => Number(part ?? 0));
  const inMonth = new Date(Date.UTC(year, month - 1, day)).getUTCMonth() === month - 1;
  if (month < 1 || month > 12 || !inMonth || hour > 23 || minute > 59 || second > 59) return NaN;
  const parts = [year, month - 1, day, hour, minute, second, Math.trunc(Number("0." + (match[7] ?? 0)) * 1000)];
  const zone = match[8]?.toUpperCase();
  if (!zone) return momentOf(parts, inUtc);
  if (zone === "Z" || zone === "UTC") return momentOf(parts, true);
  const minutes = Number(zone.slice(1, 3)) * 60 + Number(zone.slice(-2));
  return momentOf(parts, true) - (zone[0] === "-" ? -1 : 1) * minutes * 6e4;
}

const STEPS = [
  1, 2, 5, 10, 20, 50, 100, 200, 500, 1e3, 2e3, 5e3, 1e4, 15e3, 3e4, 6e4, 12e4, 3e5, 6e5, 9e5, 18e5, 36e5, 72e5, 108e5,
  216e5, 432e5, 864e5, 1728e5, 6048e5, 12096e5, 2592e6, 7776e6, 31536e6,
];

/** Where an axis from `start` to `end` (ms) with room for `wanted` marks has them: [[ms, text]]. */
export function timeTicks(start, end, wanted) {
  const step = STEPS.find((s) => (end - start) / s <= wanted) ?? STEPS.at(-1);
  const shift = utc ? 0 : new Date(start).getTimezoneOffset() * 6e4;
  const ticks = [];
  for (let t = Math.ceil((start - shift) / step) * step + shift; t <= end; t += step) {
    const [year, month, day, hour, minute, second, rest] = partsOf(t);
    const date = `${pad(month)}-${pad(day)}`;
    let clock = `${pad(hour)}:${pad(minute)}`;
    if (step < 6e4) clock += `:${pad(second)}`;
    if (step < 1e3) clock += `.${pad(rest, 3)}`;
    if (step >= 864e5) ticks.push([t, end - start > 300 * 864e5 ? `${year}-${date}` : date]);
    else ticks.push([t, end - start > 864e5 ? `${date} ${clock}` : clock]);
  }
  return ticks;
}

/** How long ago a moment was, as text; Go's zero time is "never". */
export function ago(time) {
  const ms = Date.now() - new Date(time).getTime();
  if (new Date(time).getFullYear() < 1971) return "never";
  if (ms < 0) return "just now";
  return `${ms < 1e4 ? (ms / 1000).toFixed(1) + "s" : formatDuration(Math.floor(ms / 1000) * 1000)} ago`;
}
