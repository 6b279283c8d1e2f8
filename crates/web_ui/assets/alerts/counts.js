// @ts-check
// Counts many alerts by name and by label. A click on a count shows only those alerts.

import { weight } from "../alert.js";
import { el } from "../base.js";
import { fieldsFirst } from "../label_order.js";
import { badges } from "../series.js";

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {{value: string, count: number, weight: number}} Count `weight` is that of its worst alert.
 * @typedef {{name: string, counts: Count[]}} Facet
 * @typedef {{opened: Set<string>, redraw: () => void, choose: (name: string, value: string) => void}} Actions
 */

const FEW_NAMES = 12;
const FEW_LABELS = 5;
const FEW_VALUES = 4;
const MAX_VALUES = 200;

/**
 * The labels that all alerts share, and the counts of the others. The name comes first, and then where the alerts are
 * from. The labels with the fewest values follow, because those show what the alerts have in common.
 * @param {{labels: Labels}[]} alerts
 * @returns {{common: Labels, facets: Facet[]}}
 */
export function countLabels(alerts) {
  const pairs = alerts.flatMap(({ labels }) => {
    const own = weight(/** @type {any} */ (labels));
    return Object.entries(labels).map(([name, value]) => ({ name, value, weight: own }));
  });
  const all = [...Map.groupBy(pairs, ({ name }) => name)].map(([name, ofName]) => {
    const counts = [...Map.groupBy(ofName, ({ value }) => value)].map(([value, same]) => ({
      value,
      count: same.length,
      weight: same.reduce((worst, pair) => Math.min(worst, pair.weight), Infinity),
    }));
    // One critical alert must not be lost behind the names of many warnings.
    counts.sort(
      (a, b) =>
        (name === "alertname" && a.weight - b.weight) ||
        b.count - a.count ||
        a.value.localeCompare(b.value, undefined, { numeric: true }),
    );
    return { name, counts, coverage: ofName.length };
  });
  const isCommon = (/** @type {Facet} */ { name, counts }) => name !== "alertname" && counts[0].count === alerts.length;
  const byPlace = fieldsFirst("region", "location", "cluster", "environment", "namespace");
  all.sort(
    (a, b) =>
      Number(b.name === "alertname") - Number(a.name === "alertname") ||
      byPlace(a.name, b.name) ||
      b.coverage / b.counts.length - a.coverage / a.counts.length ||
      a.name.localeCompare(b.name),
  );
  return {
    common: Object.fromEntries(all.filter(isCommon).map(({ name, counts }) => [name, counts[0].value])),
    facets: all.filter((facet) => !isCommon(facet)).map(({ name, counts }) => ({ name, counts })),
  };
}

/**
 * @param {string} key
 * @param {string} text
 * @param {Actions} actions
 */
function moreButton(key, text, { opened, redraw }) {
  const onclick = () => {
    opened.add(key);
    redraw();
  };
  return el("button", { type: "button", class: "plain soft", "data-key": key, onclick }, text);
}

/**
 * @param {Facet} facet
 * @param {Actions} actions
 */
function facetRow({ name, counts }, actions) {
  const [key, isName] = [`values of ${name}`, name === "alertname"];
  const isOpen = actions.opened.has(key);
  const shown = counts.slice(0, isOpen ? MAX_VALUES : isName ? FEW_NAMES : FEW_VALUES);
  const buttons = shown.map(({ value, count, weight: worst }) =>
    el(
      "button",
      {
        type: "button",
        class: `facet ${(isName && ["bad", "warn"][worst]) || ""}`,
        title: `Show only ${name}=${value}`,
        "data-key": `count ${name}=${value}`,
        onclick: () => actions.choose(name, value),
      },
      el("bdi", {}, value),
      el("b", {}, count.toLocaleString()),
    ),
  );
  const rest = `${(counts.length - shown.length).toLocaleString()} more`;
  const more = isOpen ? el("span", { class: "soft" }, `${rest}: search for them`) : moreButton(key, rest, actions);
  return [el("dt", {}, isName ? "Name" : name), el("dd", {}, buttons, shown.length < counts.length && more)];
}

/**
 * @param {string} title
 * @param {{labels: Labels}[]} alerts
 * @param {Actions} actions
 */
export function countsCard(title, alerts, actions) {
  const { common, facets } = countLabels(alerts);
  const shown = actions.opened.has("labels") ? facets : facets.slice(0, 1 + FEW_LABELS);
  return el(
    "section",
    { class: "card alert-counts" },
    el("h2", {}, title),
    el(
      "dl",
      {},
      shown.map((facet) => facetRow(facet, actions)),
      Object.keys(common).length > 0 && [el("dt", {}, "All have"), el("dd", {}, badges(common))],
    ),
    shown.length < facets.length && moreButton("labels", `Show all ${facets.length - 1} labels`, actions),
  );
}
