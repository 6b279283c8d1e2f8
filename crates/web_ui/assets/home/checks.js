// @ts-check
// Judges each area of the home page from what was loaded for it, and all areas together.

import { coldStorageProblems } from "../cold_storage.js";
import { counted } from "../parts.js";
import { alertLevel } from "../services/state.js";
import { rowName } from "../services/table.js";

/**
 * @typedef {import("../services/state.js").Level} Level
 * @typedef {object} Status
 * @property {Level} level
 * @property {string} headline
 * @property {string} detail
 * @property {string} [problem] A phrase for the verdict, if the level is bad or warn.
 * @property {string} [checked] What a good status covers, for the verdict.
 * @property {string} [caveat] A sentence for a good verdict, on what it does not cover.
 * @property {string} [unrated] A sentence on what could not be judged. With one, the verdict is not green.
 */

/** @type {Level[]} Worst first. */
export const LEVELS = ["bad", "warn", "unknown", "good", "neutral"];

/**
 * @param {Level[]} levels
 * @returns {Level}
 */
export const worstOf = (levels) => LEVELS.find((level) => levels.includes(level)) ?? "neutral";

/** @param {Level} level */
export const isTrouble = (level) => level === "bad" || level === "warn";

/** @param {(string | false | 0)[]} parts */
const phrases = (parts) => parts.filter(Boolean).join(", ");

/**
 * How many items are in each state, as text.
 * @param {{state: string}[]} items
 */
const stateSummary = (items) =>
  phrases([...Map.groupBy(items, ({ state }) => state)].map(([state, { length }]) => `${length} ${state}`));

/**
 * Trouble that was found counts even if the rest is unknown; its absence does not.
 * @param {Status} status
 * @param {string[]} gaps What could not be loaded.
 * @returns {Status}
 */
export const withGaps = (status, gaps) =>
  gaps.length && !isTrouble(status.level)
    ? { level: "unknown", headline: "Unknown", detail: "not all data was loaded" }
    : status;

/**
 * @param {import("./sources.js").Alerts} data
 * @returns {Status}
 */
export function checkAlerts({ alerts, pending, rules, failingRules }) {
  const firing = alerts.filter(({ isMuted, labels }) => !isMuted && isTrouble(alertLevel(labels)));
  const muted = alerts.filter(({ isMuted }) => isMuted).length;
  const informational = alerts.length - firing.length - muted;
  const detail = phrases([
    muted && `${muted} muted`,
    informational && `${informational} informational`,
    pending && `${pending} pending`,
    rules && counted(rules, "rule"),
  ]);
  if (firing.length) {
    const level = worstOf(firing.map(({ labels }) => alertLevel(labels)));
    return { level, headline: `${firing.length} firing`, detail, problem: `${counted(firing.length, "alert")} firing` };
  }
  if (failingRules) {
    const problem = `${counted(failingRules, "rule")} failing`;
    return { level: "warn", headline: `${counted(failingRules, "rule")} failing`, detail, problem };
  }
  if (!rules && !alerts.length) return { level: "neutral", headline: "No rules", detail: "nothing can fire" };
  if (!muted) return { level: "good", headline: "None firing", detail, checked: counted(rules, "alerting rule") };
  return { level: "neutral", headline: "None active", detail, caveat: `Muted: ${counted(muted, "alert")}.` };
}

/**
 * @param {import("../slo_state.js").Entry} entry
 * @returns {Level}
 */
export function sloLevel({ state, alerts, remaining = 1 }) {
  const firing = alerts.filter(({ isFiring }) => isFiring);
  if (["invalid", "no data", "budget spent"].includes(state) || firing.some(({ severity }) => severity === "page")) {
    return "bad";
  }
  if (firing.length || remaining < 0.25) return "warn";
  return state === "within budget" ? "good" : "neutral";
}

/**
 * @param {{entries: import("../slo_state.js").Entry[]}} data
 * @returns {Status}
 */
export function checkSlos({ entries }) {
  if (!entries.length) return { level: "neutral", headline: "None defined", detail: "" };
  const level = worstOf(entries.map(sloLevel));
  const count = entries.filter((entry) => isTrouble(sloLevel(entry))).length;
  const detail = `of ${counted(entries.length, "SLO")}`;
  if (count) return { level, headline: `${count} at risk`, detail, problem: `${counted(count, "SLO")} at risk` };
  const met = entries.filter((entry) => sloLevel(entry) === "good").length;
  return met
    ? { level, headline: `${met} on track`, detail, checked: counted(met, "SLO") }
    : { level, headline: "No events", detail: stateSummary(entries) };
}

/**
 * @param {{rows: import("../services/state.js").Row[]}} data
 * @returns {Status}
 */
export function checkServices({ rows: all }) {
  const rows = all.filter((row) => !row.isIsobar || isTrouble(row.level));
  const level = worstOf(rows.map((row) => row.level));
  const troubled = rows.filter((row) => isTrouble(row.level));
  const others = rows.filter((row) => row.level === "neutral");
  const count = others.filter(({ state }) => state !== "gone").length;
  const total = rows.length - others.length + count;
  const unrated = count ? `Not rated: ${count.toLocaleString()} of ${counted(total, "service")}` : undefined;
  if (troubled.length) {
    const named = troubled.length <= 2 && phrases(troubled.map((row) => `${rowName(row)}: ${row.state}`));
    const problem = named || `${troubled.length} services in trouble`;
    return { level, headline: `${troubled.length} in trouble`, detail: stateSummary(troubled), problem, unrated };
  }
  const healthy = rows.filter((row) => row.level === "good").length;
  const headline = healthy ? `${healthy} healthy` : rows.length ? "Not rated" : "None";
  return { level, headline, detail: stateSummary(others), unrated, checked: counted(healthy, "service") };
}

/**
 * @param {Pick<import("./sources.js").Targets, "total" | "down">} data
 * @returns {Status}
 */
export function checkTargets({ total, down }) {
  if (!total) return { level: "neutral", headline: "None", detail: "nothing is scraped" };
  const detail = `of ${counted(total, "target")}`;
  if (!down.length) {
    return {
      level: "good",
      headline: `${total.toLocaleString()} up`,
      detail: "none down",
      checked: counted(total, "target"),
    };
  }
  const count = down.length;
  return { level: "warn", headline: `${count.toLocaleString()} down`, detail, problem: `${counted(count, "target")} down` };
}

/**
 * The problems of Isobar itself, worst first.
 * @param {import("./sources.js").Health} health
 */
export function healthProblems({ notices, cluster, regions, ingestion }) {
  const problems = [...ingestion];
  const add = (/** @type {Level} */ level, /** @type {string} */ text) => problems.push({ level, text });

  const coldProblems = coldStorageProblems(cluster?.members ?? []);
  // The cluster status includes this node's notices about cold storage.
  const isRepeated = (/** @type {string} */ text) => coldProblems.length > 0 && text.startsWith("Cold storage: ");
  for (const text of [...notices.filter((notice) => !isRepeated(notice)), ...coldProblems]) {
    add(text.startsWith("Quorum lost") ? "bad" : "warn", text);
  }
  for (const { name, available, required } of regions) {
    if (!available) add(required ? "bad" : "warn", `Region ${name} is not available.`);
  }
  if (cluster) {
    const { waitsFor, members, shards, shardsWithoutLeader, underReplicatedShards, notes } = cluster;
    if (waitsFor) add("warn", `Not in a cluster yet: ${waitsFor}.`);
    if (shardsWithoutLeader) add("bad", `${counted(shardsWithoutLeader, "shard")} without a leader.`);
    for (const { name, answers: isReachable, diskFull, drift } of members) {
      if (!isReachable) add("bad", `Node ${name} is unreachable.`);
      if (diskFull) add("bad", `The disk of node ${name} is full.`);
      if (drift.length) add("warn", `The settings of node ${name} differ from those of the cluster.`);
    }
    const broken = shards
      .flatMap(({ replicas }) => replicas)
      .filter(({ state }) => state === "failed" || state === "quarantined");
    if (broken.length) add("bad", `${counted(broken.length, "replica")} failed or quarantined.`);
    if (underReplicatedShards) add("warn", `${counted(underReplicatedShards, "shard")} under-replicated.`);
    for (const text of notes) add("warn", text);
  }
  return problems.sort((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level));
}

/**
 * @param {import("./sources.js").Health} health
 * @returns {Status}
 */
export function checkHealth(health) {
  const { cluster, regions, isRestricted } = health;
  const problems = healthProblems(health);
  const detail = phrases([
    cluster?.members.length ? counted(cluster.members.length, "node") : 0,
    regions.length && counted(regions.length, "region"),
  ]);
  if (problems.length) {
    const headline = counted(problems.length, "problem");
    return { level: problems[0].level, headline, detail, problem: `${headline} in Isobar` };
  }
  if (isRestricted) return { level: "neutral", headline: "No notices", detail: "the cluster is hidden from your user" };
  return { level: "good", headline: "Healthy", detail, checked: "Isobar itself" };
}

/**
 * The overall state. It is good only if every area was loaded and has no trouble.
 * @param {{title: string, status: Status | undefined}[]} areas `status` is undefined while the area loads.
 * @param {boolean} isEmpty Whether there is no job but Isobar itself.
 * @returns {Status}
 */
export function verdictOf(areas, isEmpty) {
  const statuses = areas
    .flatMap(({ status }) => status ?? [])
    .sort((a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level));
  const level = worstOf(statuses.map((status) => status.level));
  const unknown = areas.filter(({ status }) => status?.level === "unknown").map(({ title }) => title);
  const unrated = statuses.flatMap((status) => status.unrated ?? []);
  const detail = [
    ...statuses.flatMap(({ problem }) => problem ?? []),
    ...unrated,
    ...(unknown.length ? [`Failed to check: ${unknown.join(", ")}`] : []),
  ].join(" · ");

  if (level === "bad") return { level, headline: "Something is wrong", detail };
  if (level === "warn") return { level, headline: "Something needs attention", detail };
  if (level === "unknown") return { level, headline: "The state is unknown", detail };
  if (statuses.length < areas.length) return { level: "neutral", headline: "Checking …", detail: "" };
  if (isEmpty) {
    return { level: "neutral", headline: "Nothing is monitored yet", detail: "Isobar has no metrics of your services." };
  }
  if (!areas.some(({ title, status }) => title !== "Isobar" && status?.level === "good")) {
    return {
      level: "neutral",
      headline: "Nothing to judge by",
      detail: "No target, service, SLO or alerting rule reports a state.",
    };
  }
  const caveats = statuses.flatMap(({ caveat }) => caveat ?? []);
  const covered = statuses.flatMap((status) => (status.level === "good" && status.checked) || []);
  const checked = `Checked ${new Intl.ListFormat("en-GB").format(covered)}.`;
  if (unrated.length) {
    return {
      level: "neutral",
      headline: "No trouble found",
      detail: [checked, `${detail}. Trouble there would not show.`, ...caveats].join(" "),
    };
  }
  return { level: "good", headline: "All checks pass", detail: [checked, ...caveats].join(" ") };
}
