// @ts-check
// The targets that an agent or another Prometheus scrapes. Isobar knows them only by the `up` that it receives.

import { api, el } from "./base.js";
import { pageOf } from "./link.js";
import { cell, pill, table } from "./parts.js";
import { inRegions } from "./region_filter.js";
import { badges, labelName, quoted, selectorOf } from "./series.js";

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {{scrapePool: string, scrapeUrl: string, labels: Labels, health: string}} Target As far as `up` shows it.
 */

const QUERY_TIMEOUT_MS = 5e3;

/**
 * Empty where queries fail, as on an agent, because the scraped targets are needed most during an outage.
 * @returns {Promise<Target[]>}
 */
export async function loadStoredTargets() {
  const region = /** @type {Record<string, unknown>} */ (inRegions())["region[]"];
  const query = selectorOf("up", ...(region ? [`__region__=${quoted(region)}`] : []));
  const signal = globalThis.AbortSignal.timeout(QUERY_TIMEOUT_MS);
  const response = await api("query", { query, partial_response: true }, { signal }).catch(() => undefined);
  /** @type {{metric: Labels, value?: [number, string]}[]} */
  const result = response?.data.result ?? [];
  return result.map(({ metric, value }) => ({
    scrapePool: metric.job ?? "",
    scrapeUrl: metric.instance ?? "",
    labels: Object.fromEntries(Object.entries(metric).filter(([name]) => name !== "__name__")),
    health: value?.[1] === "0" ? "down" : "up",
  }));
}

/**
 * @param {Target[]} stored
 * @param {{labels: Labels}[]} scraped
 */
export function notScraped(stored, scraped) {
  const keyOf = (/** @type {{labels: Labels}} */ { labels }) => JSON.stringify([labels.job, labels.instance]);
  const byKey = Map.groupBy(scraped, keyOf);
  return stored.filter((target) => {
    const region = target.labels.__region__;
    return !byKey.get(keyOf(target))?.some(({ labels }) => !region || (labels.__region__ ?? region) === region);
  });
}

/** @param {Target[]} targets */
export function pushedTable(targets) {
  const rows = targets.map(({ scrapeUrl, labels, health }) => {
    const up = selectorOf("up", ...Object.entries(labels).map(([name, value]) => `${labelName(name)}=${quoted(value)}`));
    const state = pill(health === "up" ? "good" : "bad", health);
    const others = Object.entries(labels).filter(([name]) => name !== "job" && name !== "instance");
    return [
      el("td", { class: "mono what" }, scrapeUrl),
      cell(el("a", { href: pageOf(up, { tab: "graph" }), title: "Graph of up" }, state)),
      el("td", { class: "what" }, badges(Object.fromEntries(others))),
    ];
  });
  return [
    table(["Target", "State", "Labels"], rows),
    el("p", { class: "hint" }, "Isobar does not scrape these targets. The sender of their samples has their scrape errors."),
  ];
}
