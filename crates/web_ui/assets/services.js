// @ts-check
// The page at `services`: a table of all jobs, and below it the details of the selected one.

import { el, note } from "./base.js";
import { loadAnnotations } from "./dashboard/annotations.js";
import { showDashboard } from "./dashboard/view.js";
import { breakdownCards } from "./services/breakdown.js";
import { jobAnnotations, servicePanels, targetPanels } from "./services/charts.js";
import { currentWindow } from "./services/interval.js";
import { mappingCard } from "./services/mapping.js";
import { jobScope } from "./services/queries.js";
import { loadOverview } from "./services/state.js";
import { serviceSummary } from "./services/summary.js";
import { jobName, serviceTable, serviceUrl, stateCounts } from "./services/table.js";
import { sampleIntervals } from "./signals.js";

/**
 * @typedef {import("./services/state.js").Row} Row
 * @typedef {import("./services/state.js").Overview} Overview
 * @typedef {Parameters<typeof loadOverview>[0] & {warn: (text: string) => void, annotations: Promise<unknown>}} View
 */

const MAX_ROWS = 1000;
const MINUTE_MS = 60e3;

/** The jobs that the URL names. Links from dashboards may name several, or all. */
const selectedJobs = () =>
  new URLSearchParams(location.search).getAll("var-job").filter((job) => job !== "$__all" && job !== "All");

/**
 * The worst row among those that the URL selects.
 * @param {Row[]} rows
 * @param {(text: string) => void} warn
 */
function selectedRow(rows, warn) {
  const [jobs, metric] = [selectedJobs(), new URLSearchParams(location.search).get("metric")];
  if (!jobs.length) return rows.at(0);
  const selected = rows.filter(({ job }) => jobs.includes(job));
  if (!selected.length) warn(`No data for the job ${jobs.map(jobName).join(", ")} in this time range.`);
  return selected.find(({ service }) => service?.counter === metric) ?? selected.at(0);
}

/**
 * The card with the table. Its search field and scroll position outlast a refresh.
 * @param {(url: string) => void} select
 */
function overviewCard(select) {
  const [counts, body, footer] = [el("div", { class: "state-counts" }), el("div"), el("p", { class: "hint" })];
  const search = el("input", { type: "search", placeholder: "Search", "aria-label": "Search", oninput: () => draw() });
  const node = el("section", { class: "card service-overview" }, el("div", { class: "head" }, counts, search), body, footer);
  /** @type {{overview: Overview, selected: Row | undefined} | undefined} */
  let shown;

  body.addEventListener("click", (/** @type {MouseEvent} */ event) => {
    const link = /** @type {Element} */ (event.target).closest("tbody tr")?.querySelector("a");
    if (!link || event.ctrlKey || event.metaKey || event.shiftKey || !window.getSelection()?.isCollapsed) return;
    event.preventDefault();
    select(link.href);
  });

  function draw() {
    if (!shown) return;
    const { overview, selected } = shown;
    const words = search.value.toLowerCase().split(/\s+/);
    const rows = overview.rows.filter(({ job, state, service }) =>
      words.every((/** @type {string} */ word) => `${job} ${state} ${service?.counter ?? ""}`.toLowerCase().includes(word)),
    );
    const [scrollTop, focused] = [body.firstChild?.scrollTop ?? 0, body.querySelector(":focus")?.dataset.key];
    const table = serviceTable(rows.slice(0, MAX_ROWS), { selected, urlOf: (row) => serviceUrl(row, location.search) });
    counts.replaceChildren(...stateCounts(overview.rows));
    body.replaceChildren(rows.length ? table : el("div", { class: "empty" }, "No jobs match."));
    table.scrollTop = scrollTop;
    if (focused) table.querySelector(`[data-key="${CSS.escape(focused)}"]`)?.focus({ preventScroll: true });
    footer.textContent =
      "Numbers cover the last 5m of the time range, or four samples if that is longer, and lines its last hour.";
    if (rows.length > MAX_ROWS) footer.append(` Search for the other ${(rows.length - MAX_ROWS).toLocaleString()} rows.`);
  }

  return {
    node,
    /** @type {(overview: Overview, selected: Row | undefined) => void} */
    show(overview, selected) {
      shown = { overview, selected };
      node.hidden = !overview.rows.length;
      draw();
    },
  };
}

/** @param {Overview} overview */
function overviewNotes({ rows, failures }) {
  if (failures.length) return failures.map((text) => note("bad", `The state of services is unknown: ${text}`));
  if (rows.length) return [];
  const home = el("a", { href: "home" }, "home page");
  return [el("div", { class: "card empty" }, "No job has samples in this time range. The ", home, " shows how to add one.")];
}

/**
 * @param {Row} row
 * @param {View} view
 */
async function panelsOf({ job, service, interval }, { range }) {
  if (!service) return targetPanels(job);
  // The table measures long intervals, and `sampleIntervals` short ones.
  if (interval > MINUTE_MS) return servicePanels(service, `${Math.ceil(interval / 1000)}s`);
  const selector = jobScope(job, "").select(service.counter, "", []);
  // Without the interval, the charts use a step that suits any sender.
  const intervals = await sampleIntervals(selector, range).catch(() => undefined);
  return servicePanels(service, intervals?.get(job));
}

/** @param {HTMLElement} main */
export function servicesPage(main) {
  const [notes, summary, mapping, breakdown] = [el("div"), el("div"), el("div"), el("div", { class: "breakdown" })];
  let [updates, shownUrl, scrollsToSummary] = [0, "", selectedJobs().length === 1];

  const card = overviewCard((url) => {
    history.pushState(null, "", url);
    scrollsToSummary = true;
    // The dashboard reads its state from the URL on this event.
    window.dispatchEvent(new window.PopStateEvent("popstate"));
  });

  /** @type {(row: Row | undefined, view: View, isCurrent: () => boolean) => void} */
  function showDetails(row, { range }, isCurrent) {
    const url = row ? serviceUrl(row) : "";
    if (url !== shownUrl) [mapping, breakdown].forEach((node) => node.replaceChildren());
    shownUrl = url;
    summary.replaceChildren(row ? serviceSummary(row) : "");
    if (!row) return;

    const { job, service, state, uncounted, interval } = row;
    const needsMapping = service ? !service.errors || uncounted : !["down", "no data", "gone", "unknown"].includes(state);
    if (needsMapping) mappingCard(job, service, range.end).then((node) => isCurrent() && mapping.replaceChildren(node));
    else mapping.replaceChildren();
    breakdownCards({ job, service, range, window: currentWindow(interval), uncounted }).then(
      (cards) => isCurrent() && breakdown.replaceChildren(...cards),
    );
  }

  /** @param {View} view */
  async function generate(view) {
    const update = ++updates;
    const isCurrent = () => update === updates;
    const overview = await loadOverview(view, { withAlerts: true });
    if (!isCurrent()) return [];

    if (!card.node.isConnected) {
      main.querySelector(".toolbar")?.after(notes, card.node, summary, mapping);
      main.append(breakdown);
    }
    const row = selectedRow(overview.rows, overview.failures.length ? () => {} : view.warn);
    overview.warnings.forEach((text) => view.warn(text));
    notes.replaceChildren(...overviewNotes(overview));
    card.show(overview, row);
    showDetails(row, view, isCurrent);
    view.annotations = loadAnnotations(row ? jobAnnotations(row) : [], view);
    const panels = row ? await panelsOf(row, view) : [];
    // The page is long enough only once the dashboard has added the panels.
    if (scrollsToSummary && row) setTimeout(() => summary.scrollIntoView());
    scrollsToSummary = false;
    return panels;
  }

  return showDashboard(main, { title: "Services", time: { from: "now-1h" }, refresh: "30s" }, generate);
}
