// @ts-check
// The page at `services`: a table of all services, hosts, probes, queues and databases, and the details of the selected one.

import { el, note } from "./base.js";
import { loadAnnotations } from "./dashboard/annotations.js";
import { showDashboard } from "./dashboard/view.js";
import { reload } from "./drill_down.js";
import { labelsOf, splitLabels } from "./entity.js";
import { sampleIntervals } from "./sample_intervals.js";
import { breakdownCards } from "./services/breakdown.js";
import { checkPanels, rowAnnotations, servicePanels, targetPanels } from "./services/charts.js";
import { currentWindow } from "./services/interval.js";
import { mappingCard, savedMappingsCard } from "./services/mapping.js";
import { loadOverview } from "./services/overview.js";
import { explainEmptyPanels, partLink, partTrail, selectsPart, withFilteredTargets } from "./services/part.js";
import { serviceScope } from "./services/queries.js";
import { acceptsAll, equalTo, matcherText, parseFilter, pick } from "./services/selectors.js";
import { contraryCounter } from "./services/state.js";
import { serviceSummary } from "./services/summary.js";
import { jobName, rowName, serviceTable, serviceUrl, stateCounts } from "./services/table.js";
import { replaceParams } from "./tenant.js";

/**
 * @typedef {import("./services/state.js").Row} Row
 * @typedef {import("./services/overview.js").Overview} Overview
 * @typedef {import("./services/selectors.js").Matcher} Matcher
 * @typedef {object} Page
 * @property {(text: string) => void} warn
 * @property {Promise<unknown>} annotations
 * @property {Map<string, {values: string[]}>} scope
 * @typedef {Parameters<typeof loadOverview>[0] & Page} View
 */

const DASHBOARD = {
  title: "Services",
  time: { from: "now-1h" },
  refresh: "30s",
  templating: { list: [{ name: "filter", label: "Filter", type: "textbox" }] },
};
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
  const [jobs, params] = [selectedJobs(), new URLSearchParams(location.search)];
  if (!jobs.length) return rows.at(0);
  // On a node without regions, the rows lack the region that a link may name.
  const hasRegions = rows.some(({ labels }) => labels.__region__);
  const matchers = parseFilter(params.get("labels")).filter(({ name }) => hasRegions || name !== "__region__");
  const selected = rows.filter(({ job, labels }) => jobs.includes(job) && acceptsAll(matchers, labels));
  if (!selected.length) warn(`No data for the job ${jobs.map(jobName).join(", ")} in this time range.`);
  const agreement = (/** @type {Row} */ { labels, subject, service }) =>
    Number(service?.counter === params.get("metric")) +
    Number(subject?.product.id === params.get("product")) +
    Number(params.has("labels") && Object.keys(labels).length === matchers.length);
  return selected.toSorted((a, b) => agreement(b) - agreement(a)).at(0);
}

/**
 * What the form for a row's metrics begins with; undefined if it needs none.
 * @param {Row} row
 * @param {Overview["mappings"]} mappings
 * @param {boolean} isPart Whether the page shows one route or instance, which may lack metrics that the service has.
 */
function initialMapping(row, mappings, isPart) {
  const { job, labels, subject, service, state, uncounted } = row;
  const params = new URLSearchParams(location.search);
  const edited = mappings.find(({ name }) => name === params.get("edit"));
  if (edited || isPart) return edited;
  // Other applications of the job may use the same metric with other values.
  const stored = splitLabels().filter((name) => !labelsOf("region").includes(name));
  const matchers = [...equalTo(pick(labels, stored)), ...parseFilter(subject?.product.filter)];
  const filter = matchers.map(matcherText).join(", ");
  const contrary = contraryCounter(row);
  if (!subject) {
    return state === "not recognised" || contrary
      ? { job, filter, requests: params.get("metric") ?? contrary?.metric }
      : undefined;
  }
  if (!service || (service.errors && !uncounted) || service.product.errorsNote) return undefined;
  const { counter, duration, unit, product } = service;
  return {
    job,
    requests: counter,
    duration: duration?.metric,
    unit,
    filter,
    split: product.split,
    ...product.mapping,
  };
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
    const rows = overview.rows.filter((row) => {
      const { state, subject, service } = row;
      const text = [rowName(row), state, service?.counter, subject?.product.kind, subject?.product.name]
        .join(" ")
        .toLowerCase();
      return words.every((/** @type {string} */ word) => text.includes(word));
    });
    const [scrollTop, focused] = [body.firstChild?.scrollTop ?? 0, body.querySelector(":focus")?.dataset.key];
    const table = serviceTable(rows.slice(0, MAX_ROWS), { selected, urlOf: (row) => serviceUrl(row, location.search) });
    counts.replaceChildren(...stateCounts(overview.rows));
    body.replaceChildren(rows.length ? table : el("div", { class: "empty" }, "Nothing matches."));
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

/**
 * @param {Overview} overview
 * @param {Matcher[]} filter
 */
function overviewNotes({ rows, failures }, filter) {
  if (failures.length) return failures.map((text) => note("bad", `The state of services is unknown: ${text}`));
  if (rows.length) return [];
  if (filter.length) return [el("div", { class: "card empty" }, "Nothing matches the filter in this time range.")];
  const home = el("a", { href: "home" }, "home page");
  return [el("div", { class: "card empty" }, "No job has samples in this time range. The ", home, " shows how to add one.")];
}

/**
 * @param {Row} row
 * @param {View} view
 */
async function panelsOf(row, { range }) {
  const { job, service, interval } = row;
  if (!service) {
    const panels = checkPanels(row);
    return panels.length ? panels : targetPanels(row);
  }
  // The table measures long intervals, and `sampleIntervals` short ones.
  if (interval > MINUTE_MS) return servicePanels(service, `${Math.ceil(interval / 1000)}s`);
  const selector = serviceScope(service, "").select(service.counter, "", []);
  // Without the interval, the charts use a step that suits any sender.
  const intervals = await sampleIntervals(selector, range).catch(() => undefined);
  return servicePanels(service, intervals?.get(job));
}

/** @param {HTMLElement} main */
export function servicesPage(main) {
  const [notes, mapping, saved] = [el("div"), el("div"), el("div")];
  const summary = el("div", { class: "selected-service" });
  const breakdown = el("div", { class: "breakdown" });
  let [updates, shownUrl, scrollsToSummary] = [0, "", selectedJobs().length === 1];
  const onOpen = () => void (scrollsToSummary = true);

  const card = overviewCard((url) => {
    history.pushState(null, "", url);
    onOpen();
    reload();
  });

  function mappingsChanged() {
    const params = new URLSearchParams(location.search);
    params.delete("edit");
    replaceParams(params);
    shownUrl = "";
    reload();
  }

  /** @type {(row: Row | undefined, overview: Overview, view: View, filter: Matcher[], isCurrent: () => boolean) => void} */
  function showDetails(row, { rows, mappings }, view, filter, isCurrent) {
    const parts = filter.filter(selectsPart);
    const initial = row && initialMapping(row, mappings, parts.length > 0);
    const url = row ? serviceUrl(row) + Boolean(initial) + initial?.name + parts.map(matcherText) : "";
    // The form outlasts a refresh, so that it keeps what was typed.
    if (url !== shownUrl) {
      [mapping, breakdown].forEach((node) => node.replaceChildren());
      if (initial) {
        mappingCard(initial, view, mappingsChanged).then((node) => url === shownUrl && mapping.replaceChildren(node));
      }
    }
    shownUrl = url;
    saved.replaceChildren(savedMappingsCard(mappings, mappingsChanged));
    summary.replaceChildren(
      partTrail(filter, onOpen),
      row ? serviceSummary(row, rows.filter(({ job }) => job === row.job).length === 1, view.range.end) : "",
    );
    if (!row) return;
    /** @type {import("./services/breakdown.js").PartLink} */
    const linkTo = (label, value) => partLink({ row, filter, onOpen }, label, value);
    breakdownCards({ ...row, linkTo, range: view.range, window: currentWindow(row.interval) }).then(
      (cards) => isCurrent() && breakdown.replaceChildren(...cards),
    );
  }

  /** @param {View} view */
  async function generate(view) {
    const update = ++updates;
    const isCurrent = () => update === updates;
    const filter = parseFilter(view.scope.get("filter")?.values[0]);
    const overview = await loadOverview(view, { withAlerts: true, filter });
    if (!isCurrent()) return [];

    if (!card.node.isConnected) {
      main.querySelector(".toolbar")?.after(notes, card.node, summary, mapping);
      main.append(breakdown, saved);
    }
    const selected = selectedRow(overview.rows, overview.failures.length ? () => {} : view.warn);
    const row = selected && withFilteredTargets(selected, filter);
    notes.replaceChildren(...overview.warnings.map((text) => note("warn", text)), ...overviewNotes(overview, filter));
    card.show(overview, selected);
    showDetails(row, overview, view, filter, isCurrent);
    view.annotations = loadAnnotations(row ? rowAnnotations(row) : [], view);
    const panels = row ? explainEmptyPanels(await panelsOf(row, view), filter) : [];
    // The page is long enough only once the dashboard has added the panels.
    if (scrollsToSummary && row) setTimeout(() => summary.scrollIntoView());
    scrollsToSummary = false;
    return panels;
  }

  return showDashboard(main, DASHBOARD, generate);
}
