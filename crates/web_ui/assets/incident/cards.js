// @ts-check
// The cards of the signal and of the ranked changes.

import { el } from "../base.js";
import { pageOf } from "../link.js";
import { counted } from "../parts.js";
import { badges } from "../series.js";
import { smallChart } from "./chart.js";
import { distinctChanges, placeOf, rolloutTimes, sentenceOf, signalSentence, unitOf, versionSentence } from "./words.js";

/**
 * @typedef {import("./search.js").Change} Change
 * @typedef {import("./search.js").Search} Search
 * @typedef {(start: number, end: number) => void} Select
 */

/** Each chart is a query, so the others load when they are opened. */
const SHOWN_AT_FIRST = 6;

/**
 * @param {string} expr
 * @param {Search} search
 * @param {string} text
 */
const queryLink = (expr, { view }, text = "Query") =>
  el("a", { href: pageOf(expr, { tab: "graph", end: view.end, range: view.end - view.start }), title: expr }, text);

/**
 * A section whose content is made when it is first opened.
 * @param {string} title
 * @param {() => unknown} content
 */
function folded(title, content) {
  const node = el("details", {}, el("summary", {}, title));
  node.addEventListener("toggle", () => node.append(el("div", {}, content())), { once: true });
  return node;
}

/**
 * @param {Search} search
 * @param {Select} select
 */
export function signalCard(search, select) {
  const { signal } = search;
  if (!signal) return null;
  const { expr, labels, threshold } = signal;
  const level = threshold ? { value: threshold.value, color: "bad" } : undefined;
  return el(
    "section",
    { class: "card explained" },
    el("div", { class: "head" }, el("h2", {}, "Signal"), queryLink(expr, search)),
    el("p", { class: "mono soft clip", title: expr }, expr),
    smallChart({ expr, labels, label: "The signal", unit: "short", level, search, select }),
    el(
      "p",
      { class: "hint" },
      signalSentence(
        signal,
        rolloutTimes(search).some((time) => time * 1000 >= search.view.start),
      ),
    ),
  );
}

/**
 * @param {Change} change
 * @param {Search} search
 * @param {Select} select
 */
function changeCard(change, search, select) {
  const { expr, labels, before, similar, omittedSimilar } = change;
  const level = before === null ? undefined : { value: before, color: "soft" };
  const similarItem = (/** @type {Change} */ one) =>
    el("li", {}, queryLink(one.expr, search, one.labels.__name__), badges(placeOf(one, search.subject)), sentenceOf(one));
  return el(
    "li",
    { class: "card change" },
    el("div", { class: "head" }, el("h3", { class: "mono" }, labels.__name__), queryLink(expr, search)),
    badges(placeOf(change, search.subject)),
    el("p", {}, sentenceOf(change), versionSentence(change, search)),
    smallChart({ expr, label: labels.__name__, unit: unitOf(change), level, search, select }),
    similar.length
      ? folded(counted(similar.length + omittedSimilar, "similar change"), () => el("ul", {}, similar.map(similarItem)))
      : null,
  );
}

/**
 * @param {Search} search
 * @param {Select} select
 * @returns {HTMLElement[]}
 */
export function changeCards(search, select) {
  const { daily, signal } = search;
  const changes = distinctChanges(search);
  const repeated = search.changes.filter((change) => !changes.includes(change));
  const list = (/** @type {Change[]} */ some) =>
    el(
      "ol",
      { class: "changes" },
      some.map((change) => changeCard(change, search, select)),
    );
  const [first, rest] = [changes.slice(0, SHOWN_AT_FIRST), changes.slice(SHOWN_AT_FIRST)];
  const ofEveryDay = folded(`${counted(daily.length, "change")} that also happened at this time on the previous days`, () =>
    list(daily),
  );
  ofEveryDay.open = daily.length > 0 && !changes.length;
  return [
    first.length && el("h2", {}, signal?.since ? "Changed at the same time" : "Changed in this period"),
    first.length && list(first),
    rest.length && folded(counted(rest.length, "weaker change"), () => list(rest)),
    repeated.length &&
      folded(`${counted(repeated.length, "change")} that the facts or the signal already show`, () => list(repeated)),
    daily.length && ofEveryDay,
  ].filter(Boolean);
}
