// @ts-check
// The facts of an incident, one line for each workload, node or service.

import { moment } from "../alert.js";
import { el } from "../base.js";
import { counted } from "../parts.js";
import { rowName, serviceUrl } from "../services/table.js";
import { keyOfThing, placeText } from "./place.js";

/**
 * @typedef {import("./search.js").Fact} Fact
 * @typedef {import("./search.js").Search} Search
 */

/** With the alert above them, so many lines fit on the screen of a phone. */
const SHOWN_AT_FIRST = 4;

/**
 * Whether it is about the alert's workload, its nodes or its dependencies.
 * @param {{relation: string}} factOrChange
 */
export const isClose = ({ relation }) => ["own", "node", "dependency"].includes(relation);

/**
 * Whether a fact is close to the alert, and of its period.
 * @param {Fact} fact
 * @param {Search} search
 */
export const isLeading = (fact, { start }) => isClose(fact) && (fact.isLasting || (fact.time ?? Infinity) >= start);

/**
 * What happened and when, without the name.
 * @param {Fact} fact
 */
export function factText({ text, time, until, isLasting }) {
  const [start, end] = [time, until].map((seconds) => seconds && moment(seconds * 1000));
  const beginning = isLasting ? (end ? "from" : "since") : "at";
  return [text, start && `${beginning} ${start}`, end && `until ${end}`].filter(Boolean).join(" ");
}

/**
 * The name of what a fact is about, with its place and its relation to the alert.
 * @param {Fact} fact
 * @param {Search} search
 */
export function factSubject({ name, entity, relation, type }, { subject }) {
  const isNamespace = !entity.workload && !entity.job && !entity.node;
  const place = placeText(isNamespace ? { ...entity, namespace: "" } : entity, subject);
  const role = entity.node ? "node" : relation === "dependency" && !isNamespace && "dependency";
  const isUnrelated = relation === "elsewhere" && Object.keys(subject).length > 0;
  const details = [isUnrelated && "elsewhere", role, place].filter(Boolean).join(", ");
  return [el("b", {}, name), details && el("span", { class: "soft" }, ` (${details})`), type === "rollout" ? " " : ": "];
}

/**
 * @param {import("./others.js").RedService} red
 * @param {Search} search
 */
function redLine({ row, time, isNew }, { view }) {
  const link = el("a", { href: serviceUrl(row, `from=${Math.floor(view.start)}&to=${Math.ceil(view.end)}`) }, rowName(row));
  return el(
    "li",
    {},
    el("b", {}, link),
    ` ${isNew ? "is new, and red at" : "turned red before"} ${moment(time)}: ${row.reason}`,
  );
}

/**
 * The facts about the alert's workload, its nodes and its dependencies come first.
 * @param {Search} search
 * @param {import("./others.js").RedService[]} red
 */
export function factList(search, red) {
  const groups = [...Map.groupBy(search.facts, ({ entity }) => keyOfThing(entity)).values()];
  const leads = (/** @type {Fact[]} */ facts) => facts.some((fact) => isLeading(fact, search));
  const isRed = (/** @type {Fact[]} */ [{ entity }]) => red.some(({ row }) => row.job === entity.job);
  const lineOf = (/** @type {Fact[]} */ facts) =>
    el("li", {}, factSubject(facts[0], search), facts.map(factText).join("; "));
  const others = groups.filter((facts) => !leads(facts));
  // Facts say more about a service than that it is red, so they take its place.
  const hasFacts = (/** @type {import("./others.js").RedService} */ { row }) =>
    groups.some((facts) => facts[0].entity.job === row.job && facts.some(({ isFailure }) => isFailure));
  const isUrgent = (/** @type {Fact[]} */ facts) => isRed(facts) || facts.some(({ isFailure }) => isFailure);
  const lines = [
    ...[...groups.filter(leads), ...others.filter(isUrgent)].map(lineOf),
    ...red.filter((one) => !hasFacts(one)).map((one) => redLine(one, search)),
    ...others.filter((facts) => !isUrgent(facts)).map(lineOf),
  ];
  const [first, rest] = [lines.slice(0, SHOWN_AT_FIRST), lines.slice(SHOWN_AT_FIRST)];
  const list = (/** @type {HTMLElement[]} */ items) => el("ul", { class: "facts" }, items);
  return [
    first.length > 0 && list(first),
    rest.length > 0 && el("details", {}, el("summary", {}, counted(rest.length, "more line")), list(rest)),
  ].filter((node) => node !== false);
}
