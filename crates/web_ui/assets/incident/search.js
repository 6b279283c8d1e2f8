// @ts-check
// Chooses the period of an incident, and requests its changes.

import { api, clock } from "../base.js";
import { equalTo, matcherText, orAbsent } from "../services/selectors.js";
import { parseDuration } from "../time.js";

/**
 * The fields of `/api/v1/changes`, whose times are in seconds.
 * @typedef {Record<string, string>} Labels
 * @typedef {import("../entity.js").Entity} Entity
 * @typedef {"own" | "node" | "dependency" | "neighbour" | "elsewhere" | "foreign"} Relation
 * @typedef {object} Fact
 * @property {string} type
 * @property {string} name
 * @property {Entity} entity
 * @property {Relation} relation
 * @property {string} text
 * @property {number | null} time
 * @property {number | null} until
 * @property {boolean} isLasting
 * @property {boolean} isFailure
 * @typedef {object} Change
 * @property {Labels} labels
 * @property {string[]} where
 * @property {Entity} entity
 * @property {Relation} relation
 * @property {"value" | "rate" | "mean" | "p95" | "median"} measure
 * @property {"rose" | "fell" | "appeared" | "vanished"} change
 * @property {number | null} before
 * @property {number | null} after
 * @property {number} since
 * @property {number | null} until
 * @property {boolean} isComparedWithPeers
 * @property {boolean} isSignalInput
 * @property {boolean} repeatsSignal
 * @property {boolean} repeatsFact
 * @property {string} expr
 * @property {Change[]} similar
 * @property {number} omittedSimilar
 * @typedef {{time: number, type: "version" | "restart" | "reload" | "start" | "stop", labels: Labels, entity: Entity}} Event
 * @typedef {{operator: string, value: number}} Threshold
 * @typedef {object} Signal
 * @property {string} expr
 * @property {Labels} labels
 * @property {Threshold | null} threshold
 * @property {number | null} since
 * @property {{perSecond: number, reaches: {value: number, time: number} | null} | null} trend
 * @property {boolean} meetsCondition
 * @property {boolean} isDaily
 * @typedef {object} Searched
 * @property {string[]} match
 * @property {number} series
 * @property {number | null} firstSample
 * @property {boolean} isComplete
 * @property {{metric: string, shows: string}[]} missingSources
 * @typedef {object} Report
 * @property {number} start
 * @property {number} end
 * @property {number} baselineStart
 * @property {number} baselineEnd
 * @property {number} step
 * @property {Signal | null} signal
 * @property {Entity} subject
 * @property {Fact[]} facts
 * @property {Change[]} changes
 * @property {number} omittedChanges
 * @property {Change[]} daily
 * @property {Event[]} events
 * @property {Searched} searched
 */

/**
 * @typedef {{start: number, end: number}} Range In ms.
 * @typedef {Report & {warnings: string[], view: Range, isEverything: boolean, hasAlert: boolean}} Search `view` is what
 *   the charts show.
 */

const MINUTE = 60e3;
/** A cause precedes its alert by the range of the alert's expression, within these bounds, and some more. */
const RANGE_MS = { least: 5 * MINUTE, most: 120 * MINUTE };
const BEFORE_RANGE_MS = 5 * MINUTE;
const AFTER_ALERT_MS = 20 * MINUTE;
const DEFAULT_PERIOD_MS = 30 * MINUTE;
const EVERYTHING = '{__name__!=""}';

/** @param {import("../services/selectors.js").Matcher[]} matchers */
const selectorOf = (matchers) => (matchers.length ? `{${matchers.map(matcherText).join(",")}}` : "");

/** @param {string} expr */
function leadOf(expr = "") {
  const ranges = [...expr.matchAll(/\[(\w+)[\]:]/g)].map(([, text]) => parseDuration(text) ?? 0);
  return Math.min(Math.max(RANGE_MS.least, ...ranges), RANGE_MS.most) + BEFORE_RANGE_MS;
}

/**
 * @param {URLSearchParams} address
 * @param {Pick<import("./alert.js").Incident, "time" | "pendingMs" | "expr"> | undefined} incident
 * @param {number} now
 * @returns {Range}
 */
export function periodOf(address, incident, now) {
  const [start, end] = ["start", "end"].map((name) => Number(address.get(name)) * 1000);
  if (!incident?.time) return { start: start || (end || now) - DEFAULT_PERIOD_MS, end: end || now };
  return {
    start: start || incident.time - incident.pendingMs - leadOf(incident.expr),
    end: end || Math.min(now, incident.time + AFTER_ALERT_MS),
  };
}

/**
 * @param {URLSearchParams} address
 * @param {import("./alert.js").Incident | undefined} incident
 * @returns {Promise<Search>}
 */
export async function searchChanges(address, incident) {
  const query = incident ? (incident.expr ?? []) : address.getAll("expr");
  const labels = incident?.labels ?? {};
  // A global rule also reads the series of other global rules, which have no region.
  const series = equalTo(incident?.seriesLabels ?? {}).map((one) =>
    labels.__scope__ && one.name === "__region__" ? orAbsent(one) : one,
  );
  const filter = incident ? selectorOf(series) : (address.get("filter") ?? "");
  const match = address.has("all") ? EVERYTHING : "";
  const request = (/** @type {Range} */ { start, end }) => {
    const times = { start: Math.floor(start / 1000), end: Math.floor(end / 1000) };
    return api("changes", { query, filter, "match[]": match, ...times }, { post: true });
  };

  // The server's clock is known to a second.
  const period = periodOf(address, incident, Date.now() + clock.ahead + 1000);
  let response = await request(period);
  // The baseline of a new service is the first half of its life before the alert.
  const first = (response.data.searched.firstSample ?? 0) * 1000;
  const middle = (first + (incident?.time ?? period.end) - (incident?.pendingMs ?? 0)) / 2;
  if (!address.has("start") && first && middle > period.start && middle < period.end - 2000) {
    // A long period would have steps that are longer than this baseline.
    const end = address.has("end") ? period.end : Math.min(period.end, (incident?.time ?? period.end) + middle - first);
    response = await request({ start: middle, end });
  }

  /** @type {Report} */
  const report = response.data;
  const earliest = Math.min(report.start, ...report.changes.slice(0, 3).map(({ since }) => since));
  const start = Math.max(earliest - (report.end - report.start), report.baselineStart, report.searched.firstSample ?? 0);
  return {
    ...report,
    warnings: response.warnings ?? [],
    view: { start: Math.min(start, report.start) * 1000, end: report.end * 1000 },
    hasAlert: Boolean(incident?.time),
    isEverything: report.searched.match.includes(EVERYTHING),
  };
}
