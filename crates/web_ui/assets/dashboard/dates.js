// @ts-check
// Grafana's date arithmetic and date patterns, in the time zone that the web UI shows.

import { isUtc } from "../time.js";
import { DateTime } from "../vendor/luxon/luxon.mjs";
import { Unsupported } from "./reduce.js";

/** @type {Record<string, string>} */
const UNITS = { y: "year", Q: "quarter", M: "month", w: "week", d: "day", h: "hour", m: "minute", s: "second" };

/** The comments of Luxon's build are no usable types. @type {any} */
const UntypedDateTime = DateTime;

/** @param {number} ms */
const dateTimeOf = (ms) => UntypedDateTime.fromMillis(ms, { zone: isUtc() ? "utc" : "system", locale: "en-US" });

/**
 * Evaluates an expression such as `now-1M/M`.
 * @param {string} text
 * @param {number} now
 * @param {boolean} roundUp Whether `/UNIT` selects the last millisecond of the period instead of the first.
 * @returns {number | null} Milliseconds, or null if the text is no such expression.
 */
export function relativeTime(text, now, roundUp) {
  if (!/^now(([+-]\d{0,9}|\/)[yQMwdhms])*$/.test(text)) return null;
  let time = dateTimeOf(now);
  for (const [, operator, amount, letter] of text.matchAll(/([+/-])(\d*)(.)/g)) {
    const unit = UNITS[letter];
    if (operator === "/") time = roundUp ? time.endOf(unit) : time.startOf(unit);
    else time = time.plus({ [unit]: Number(operator + (amount || 1)) });
  }
  return time.toMillis();
}

/** Grafana's patterns have the tokens of Moment.js. These are their equivalents in Luxon. */
const TOKENS = new Map([
  ..."M MM MMM MMMM W WW E H HH h hh m mm s ss SSS X x".split(" ").map((token) => /** @type {const} */ ([token, token])),
  ...Object.entries({ YYYY: "yyyy", YY: "yy", GGGG: "kkkk", Q: "q", D: "d", DD: "dd", DDD: "o", DDDD: "ooo" }),
  ...Object.entries({ ddd: "EEE", dddd: "EEEE", A: "a", a: "a", Z: "ZZ", ZZ: "ZZZ", T: "'T'" }),
]);

/**
 * Formats a time with a pattern such as `YYYY-MM-DD [at] HH:mm`. Throws `Unsupported` for an unknown token.
 * @param {number} ms
 * @param {string} pattern
 */
export function formatDate(ms, pattern) {
  const time = dateTimeOf(ms);
  return pattern.replace(/\[([^\]]*)\]|([A-Za-z])\2*/g, (token, literal) => {
    if (literal !== undefined) return literal;
    const equivalent = TOKENS.get(token);
    if (!equivalent) throw new Unsupported(`the date format “${pattern}”`);
    const text = time.toFormat(equivalent);
    return token === "a" ? text.toLowerCase() : text;
  });
}
