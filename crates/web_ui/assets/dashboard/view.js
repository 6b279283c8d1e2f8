// Shows a dashboard. Its state is in the address, under Grafana's parameters: `from`, `to`, `refresh` and `var-NAME`.

import { api, el, errorNote, note, when } from "../base.js";
import { isUtc, parseDuration, parseTime, zoneName } from "../time.js";
import { annotationsOf, loadAnnotations } from "./annotations.js";
import { extended, inText } from "./interpolate.js";
import { layOut } from "./layout.js";
import { linkOf, panelView } from "./panel.js";
import { macros, rangeOf, stepFor } from "./range.js";
import { Unsupported } from "./reduce.js";
import { timeControls, variableControl } from "./toolbar.js";
import { loadVariables } from "./variables.js";

const MIN_REFRESH_MS = 5000;
/** The browser has six connections; a panel that scrolls past must not take them from those that stay. */
const SETTLE_MS = 80;

/** The panels on the page. Only the visible ones query. */
function panelGrid() {
  const node = el("div", { class: "dashboard" });
  const [panels, visible, opened] = [new Map(), new Set(), new Map()];
  let [view, shape] = [null, null];
  const observer = new IntersectionObserver((entries) => entries.forEach(({ target, isIntersecting }) => {
    visible[isIntersecting ? "add" : "delete"](target);
    setTimeout(() => visible.has(target) && panels.get(target)?.show(view), SETTLE_MS);
  }));

  function rowNode({ title, collapsed, fixed, cells }) {
    const grid = el("div", { class: "grid" }, cells.map(({ panel, fixed: own, x, y, w, h }) => {
      const one = panelView(panel, own, view.scope);
      one.node.style.setProperty("--area", `${y + 1} / ${x + 1} / span ${h} / span ${w}`);
      one.node.style.setProperty("--rows", h);
      panels.set(one.node, one);
      observer.observe(one.node);
      return one.node;
    }));
    if (title === undefined) return grid;
    const name = inText(title, new Map([...view.scope, ...fixed]));
    return el("details", { open: opened.get(name) ?? !collapsed, ontoggle: (event) => opened.set(name, event.target.open) }, el("summary", {}, name), grid);
  }

  return { node, show(rows, next) {
    view = next;
    const nextShape = JSON.stringify([rows.map(({ title }) => inText(title, view.scope)), rows]);
    if (nextShape === shape) return visible.forEach((target) => panels.get(target)?.show(view));
    shape = nextShape;
    observer.disconnect();
    panels.forEach((panel) => panel.cancel());
    panels.clear();
    visible.clear();
    node.replaceChildren(...rows.map(rowNode));
  } };
}

function dashboardLinks({ links }, scope) {
  return (links ?? []).flatMap(({ type, title, url, tags }) => {
    const href = type === "dashboards" ? `dashboards?${new URLSearchParams({ search: (tags ?? []).join(" ") })}` : linkOf(url, scope);
    return href ? el("a", { href, rel: "noreferrer" }, title || "Related dashboards") : [];
  });
}

/** The time settings of a dashboard that the viewer does not apply, where they would change what is queried. */
function ignoredTimeSettings({ timezone, weekStart, timepicker, panels, rows }, { from, to }) {
  const text = JSON.stringify([from, to, panels, rows]);
  const usesCalendar = /"(now|\d+[yQMwd])[-+\w]*\/[yQMwd]["+-]|:date:(?!iso|seconds)/.test(text);
  const isShownZone = !timezone || timezone === "browser" || (timezone.toLowerCase() === "utc" ? isUtc() : !isUtc() && timezone === Intl.DateTimeFormat().resolvedOptions().timeZone);
  return [
    usesCalendar && !isShownZone && `the time zone ${timezone}; days start in ${zoneName()}`,
    weekStart && weekStart !== "monday" && /\/w["+-]/.test(text) && `weeks that start on ${weekStart}; they start on Monday`,
    parseDuration(timepicker?.nowDelay ?? "") && `the delay of now by ${timepicker.nowDelay}`,
  ].filter(Boolean);
}

/** `generate(view)` gives the panels of a page that builds its own; `view.warn` shows a warning. */
export async function showDashboard(main, dashboard, generate) {
  const settings = { scrapeInterval: 6e4, ...(await api("status/ui")).data };
  const [times, variables, notes, grid] = [el("div", { class: "controls times" }), el("div", { class: "controls" }), el("div"), panelGrid()];
  // Below the panels, because they arrive later and would move them.
  const footnotes = el("div");
  const list = dashboard.templating?.list ?? [];
  const inputs = Object.fromEntries((dashboard.__inputs ?? []).filter(({ type }) => type === "constant").map(({ name, value }) => [name, value]));
  for (const variable of list.filter(({ type }) => type === "constant")) variable.query = inText(variable.query, extended([], inputs));
  const dataSources = (dashboard.__inputs ?? []).filter(({ type }) => type === "datasource")
    .map(({ name, pluginId }) => [name, { values: [name], variable: { type: "datasource", query: pluginId } }]);
  const annotations = annotationsOf(dashboard);
  const enabled = new Set(annotations.filter(({ enable }) => enable));
  let [updates, timer] = [0, null];

  function annotationControl(annotation) {
    const toggle = () => {
      if (!enabled.delete(annotation)) enabled.add(annotation);
      update();
    };
    return el("label", {}, el("input", { type: "checkbox", checked: enabled.has(annotation), onchange: toggle }), annotation.name);
  }

  function change(some, variable) {
    const params = new URLSearchParams(location.search);
    for (const [name, values] of Object.entries(some)) {
      params.delete(name);
      // A date would mean another time to a reader in another zone.
      for (const value of [values].flat()) params.append(name, (["from", "to"].includes(name) && value.includes?.(":") && parseTime(value)) || value);
    }
    if (`?${params}` !== location.search) history.pushState(null, "", `?${params}`);
    update(variable);
  }

  async function load(params, { from, to }, changed, warn) {
    const range = rangeOf(from, to);
    const builtIn = { ...macros(range, Math.max(stepFor(range, 1000), settings.scrapeInterval), settings.scrapeInterval), __url_time_range: new URLSearchParams({ from, to }) };
    const about = { __dashboard: dashboard.title, "__dashboard.uid": dashboard.uid ?? "", __timezone: isUtc() ? "utc" : Intl.DateTimeFormat().resolvedOptions().timeZone };
    for (const setting of ignoredTimeSettings(dashboard, { from, to })) warn(`Not supported: ${setting}.`);
    const scope = await loadVariables(list, extended(dataSources, { ...inputs, ...builtIn, ...about }), { range, params, changed });
    for (const { name, type } of list) {
      const { error, selected } = scope.get(name);
      if (error) warn(`Variable ${name}: ${error instanceof Unsupported ? "not supported: " : ""}${error.message}`);
      if (error || ["constant", "datasource"].includes(type)) continue;
      params.delete(`var-${name}`);
      selected.forEach((value) => params.append(`var-${name}`, value));
    }
    const view = {
      ...settings, range, warn, isRelative: from.startsWith("now"), isNow: to === "now",
      scope: extended(scope, { __all_variables: new URLSearchParams([...params].filter(([name]) => name.startsWith("var-"))) }),
      headers: { "X-Dashboard-Uid": encodeURIComponent(dashboard.uid ?? dashboard.title) },
      zoom: (start, end) => change({ from: Math.floor(start), to: Math.ceil(end) }),
    };
    view.annotations = loadAnnotations([...enabled], view);
    return [layOut(generate ? { panels: await generate(view) } : dashboard, view.scope, warn), view];
  }

  function refreshLater(interval) {
    const isBusy = () => document.hidden || main.querySelector(".menu[open], :popover-open, .controls :is(input, select):focus-visible, [aria-busy]") || !window.getSelection().isCollapsed;
    if (interval) timer = setTimeout(() => (isBusy() ? refreshLater(MIN_REFRESH_MS) : update()), Math.max(MIN_REFRESH_MS, interval));
  }

  async function update(changed) {
    clearTimeout(timer);
    const [own, params, warnings] = [++updates, new URLSearchParams(location.search), new Set()];
    const usual = { from: "now-6h", to: "now", ...dashboard.time, refresh: dashboard.refresh || "off" };
    const time = Object.fromEntries(["from", "to", "refresh"].map((name) => [name, String(params.get(name) || usual[name])]));
    times.replaceChildren(...timeControls(time, change));
    try {
      const [rows, view] = await load(params, time, changed, (text) => warnings.add(text));
      if (own !== updates) return;
      history.replaceState(null, "", `?${params}`);
      variables.replaceChildren(...list.flatMap(({ name }) => variableControl(view.scope.get(name), change)),
        ...annotations.filter(({ hide }) => !hide).map(annotationControl), ...dashboardLinks(dashboard, view.scope));
      notes.replaceChildren(...[...warnings].map((text) => note("warn", text)));
      grid.show(rows, view);
      view.annotations.then((loaded) => own === updates && footnotes.replaceChildren(...loaded.warnings.map((text) => note("warn", text))));
    } catch (error) {
      if (own !== updates) return;
      notes.replaceChildren(errorNote(error));
    }
    refreshLater(parseDuration(time.refresh));
  }

  main.classList.add("full");
  main.replaceChildren(el("div", { class: "toolbar" }, el("h2", {}, dashboard.title), variables, times), notes, grid.node, footnotes);
  document.title = `${dashboard.title} – Isobar`;
  addEventListener("popstate", () => update());
  when("zone", main, () => update());
  await update();
}
