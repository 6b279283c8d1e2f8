// Formats numbers in the units that Grafana dashboards name.

import { roughly } from "../alert.js";
import { formatNumber } from "../series.js";
import { formatDuration, formatTime } from "../time.js";
import { formatDate } from "./dates.js";
import { optional } from "./reduce.js";

/** Without `decimals`, three significant digits. */
function fixed(value, decimals) {
  if (Number.isInteger(decimals)) return value.toFixed(Math.max(0, Math.min(decimals, 20)));
  return Math.abs(value) >= 100 ? value.toFixed(0) : String(Number(value.toPrecision(3)));
}

/** At most two parts of a duration. Seconds keep their fraction, which is much of a latency. */
const largestParts = (ms) => (ms < 6e4 ? `${fixed(ms / 1000)}s` : formatDuration(Math.floor(ms / 1000) * 1000).match(/\d+[a-z]+/g).slice(0, 2).join(" "));

/** Uses the largest of `steps` ([size, suffix], ascending) that a value reaches. The value is in the unit at `own`. */
function stepped(steps, own = 0) {
  const stepOf = (value) => {
    const [size, suffix] = value === 0 ? steps[own] : steps.findLast(([least]) => Math.abs(value) * steps[own][0] >= least) ?? steps[0];
    return [size / steps[own][0], suffix];
  };
  return { scale: (value) => stepOf(value)[0], format: (value, decimals) => fixed(value / stepOf(value)[0], decimals) + stepOf(value)[1] };
}

const powers = (base, suffixes, own) => stepped(suffixes.map((suffix, at) => [base ** at, suffix]), own);
const LARGE = ["", "k", "M", "G", "T", "P", "E"];
const binary = (unit, own) => powers(1024, LARGE.map((prefix) => ` ${prefix && prefix.toUpperCase() + "i"}${unit}`), own);
const METRIC = ["n", "µ", "m", ...LARGE];
const physical = (unit, own = "") => powers(1000, METRIC.map((prefix) => ` ${prefix}${unit}`), METRIC.indexOf(own));
const decimal = (unit, own = 0) => physical(unit, LARGE[own]);
const count = (unit) => powers(1000, ["", "K", "M", "B", "T"].map((prefix) => `${prefix} ${unit}`.trimEnd()));
const suffixed = (suffix, factor = 1) => ({ scale: () => 1 / factor, format: (value, decimals) => fixed(value * factor, decimals) + suffix });
const prefixed = (prefix, unit) => ({ ...unit, format: (value, decimals) => prefix + unit.format(value, decimals) });
const worded = (format) => ({ scale: () => 1, format });
const switched = (on, off) => worded((value) => (value ? on : off));
const duration = (ms) => worded((value) => (Math.abs(value * ms) < 1000 ? `${fixed(value * ms)} ms` : (value < 0 ? "-" : "") + largestParts(Math.abs(value * ms))));
const date = worded((ms) => formatTime(Math.floor(ms / 1000) * 1000));

const TIME = [[1, " ns"], [1e3, " µs"], [1e6, " ms"], [1e9, " s"], [6e10, " min"], [36e11, " h"], [864e11, " d"], [31536e12, " y"]];
/** Units that differ only in the step at which they begin. */
const family = (names, unitAt) => names.split(" ").map((name, own) => [name, unitAt(own)]);
const table = (make, symbols) => Object.entries(symbols).map(([name, symbol]) => [name, make(symbol)]);

const UNITS = new Map([
  ...family("ns µs ms s m h d", (own) => stepped(TIME, own)),
  ...family("bytes kbytes mbytes gbytes tbytes pbytes", (own) => binary("B", own)),
  ...family("decbytes deckbytes decmbytes decgbytes dectbytes decpbytes", (own) => decimal("B", own)),
  ...family("Bps KBs MBs GBs TBs", (own) => decimal("B/s", own)),
  ...family("bps Kbits Mbits Gbits Tbits", (own) => decimal("b/s", own)),
  ...family("binBps KiBs MiBs GiBs TiBs", (own) => binary("B/s", own)),
  ...family("binbps Kibits Mibits Gibits Tibits", (own) => binary("b/s", own)),
  ...family("dateTimeAsIso dateTimeAsUS dateTimeAsLocal dateTimeAsSystem dateTimeAsIsoNoDateIfToday dateTimeAsUSNoDateIfToday dateTimeAsLocalNoDateIfToday", () => date),
  ...family("dtdurations dthms dtdhms clocks", () => duration(1000)),
  ...table(count, { short: "", ops: "ops/s", reqps: "req/s", rps: "rd/s", wps: "wr/s", iops: "io/s", cps: "c/s", eps: "evt/s", mps: "msg/s", recps: "rec/s", rowsps: "rows/s", opm: "ops/min", reqpm: "req/min", cpm: "c/min", rpm: "rd/min", wpm: "wr/min", epm: "evt/min", mpm: "msg/min", recpm: "rec/min", rowspm: "rows/min" }),
  ...table(physical, { hertz: "Hz", watt: "W", watth: "Wh", volt: "V", amp: "A", joule: "J", voltamp: "VA", ohm: "Ω", rothz: "Hz", flops: "FLOPS", Hs: "H/s", lengthm: "m", sishort: "" }),
  ...table((scaled) => physical(...scaled), { mwatt: ["W", "m"], kwatt: ["W", "k"], megwatt: ["W", "M"], kwatth: ["Wh", "k"], mvolt: ["V", "m"], mamp: ["A", "m"], rotmhz: ["Hz", "M"], rotghz: ["Hz", "G"] }),
  ...table(suffixed, { none: "", percent: "%", celsius: "°C", fahrenheit: "°F", kelvin: " K", rotrpm: " rpm", dB: " dB", dBm: " dBm", humidity: "%H", ppm: " ppm", pressurehpa: " hPa", degree: "°" }),
  ...table((symbol) => prefixed(symbol, count("")), { currencyUSD: "$", currencyEUR: "€", currencyGBP: "£" }),
  ...Object.entries({
    percentunit: suffixed("%", 100), bits: binary("b"), decbits: physical("b"), pps: physical("p/s"), dtdurationms: duration(1), clockms: duration(1), timeticks: duration(10),
    string: worded(String), sci: worded((value, decimals) => value.toExponential(decimals >= 0 ? Math.min(decimals ?? 2, 20) : undefined)),
    bool: switched("True", "False"), bool_yes_no: switched("Yes", "No"), bool_on_off: switched("On", "Off"),
    locale: worded((value) => value.toLocaleString()),
    dateTimeFromNow: worded((ms) => (ms > Date.now() ? `in ${roughly(ms - Date.now())}` : `${roughly(Date.now() - ms)} ago`)),
  }),
]);

/** A pattern with an unknown token falls back to the full date. */
const patterned = (pattern) => worded((ms) => optional(() => formatDate(ms, pattern), () => {}) ?? date.format(ms));

const CUSTOM = new Map(Object.entries({
  suffix: (text) => suffixed(` ${text}`), prefix: (text) => prefixed(text, suffixed("")), count, time: patterned,
  currency: (text) => (text.includes(":") ? undefined : prefixed(text, count(""))),
  si: (text) => (text.length > 1 && METRIC.includes(text[0]) ? physical(text.slice(1), text[0]) : /^[fp]./.test(text) ? undefined : physical(text)),
}));

/** {format, scale, isUnknown}; `scale(value)` is the size of the unit in which that value is shown. An unknown unit is a suffix, as in Grafana. */
export function unitOf(name) {
  const [, kind, text] = /^(\w+):(.*)/.exec(name) ?? [];
  return UNITS.get(name || "none") ?? CUSTOM.get(kind)?.(text) ?? { ...suffixed(` ${name}`), isUnknown: true };
}

export const formatValue = (value, unit, decimals) => (Number.isFinite(value) ? unitOf(unit).format(value, decimals) : formatNumber(value));
