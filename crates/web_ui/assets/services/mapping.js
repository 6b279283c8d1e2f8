// @ts-check
// The form in which a user names the metrics of a service, with a preview; and the list of saved mappings.

import { api, el, errorNote, note } from "../base.js";
import { card, cell, copyButton, table } from "../parts.js";
import { editWarnings, regionChoice } from "../region_choice.js";
import { labelName, quoted } from "../series.js";
import { storedButtons } from "../stored.js";
import { disabledWithout } from "../user.js";
import { familyOf } from "./names.js";
import { loadOverview } from "./overview.js";
import { jobScope } from "./queries.js";
import { equalTo, parseSelector } from "./selectors.js";
import { valuesOf } from "./status.js";
import { serviceTable } from "./table.js";

/**
 * @typedef {import("./conventions.js").Mapping} Mapping
 * @typedef {{range: {start: number, end: number}, scrapeInterval?: number}} View
 */

const ROLE = "dashboards";
const MAX_SERIES = 1000;
const MAX_PREVIEW_ROWS = 20;
/** A label with more values is no status. */
const MAX_STATUS_VALUES = 12;
const PREVIEW_DELAY_MS = 400;

/** @param {Mapping} mapping */
export function mappingYaml(mapping) {
  const scalar = (/** @type {string} */ text) => (/^[a-z]\w*_\w+$/i.test(text) ? text : quoted(text));
  const lines = Object.entries(mapping).flatMap(([key, value]) =>
    value?.length ? [`${key}: ${Array.isArray(value) ? `[${value.map(scalar).join(", ")}]` : scalar(value)}`] : [],
  );
  return `isobar:\n  services:\n    - ${lines.join("\n      ")}\n`;
}

/**
 * @param {string} job
 * @param {View} view
 * @returns {Promise<{counters: string[], others: string[], durations: string[]}>}
 */
async function loadMetricNames(job, { range }) {
  const within = { start: range.end / 1000 - 3600, end: range.end / 1000 };
  /** @type {{data: string[]}} */
  const { data } = await api("label/__name__/values", {
    "match[]": `{job=${quoted(job)}, __name__!~"|ALERTS.*|up|scrape_.*"}`,
    ...within,
  });
  const isCounter = (/** @type {string} */ name) => /_(total|count)$/.test(name);
  // Exporters often leave out `_total`, and a native histogram has no suffix.
  const others = data.filter((name) => !isCounter(name) && !/_(sum|bucket|created|info)$/.test(name));
  return { counters: data.filter(isCounter), others, durations: data.filter((name) => name.endsWith("_sum")).map(familyOf) };
}

/**
 * A selector for each value of the labels that could be a status.
 * @param {Mapping} mapping
 * @param {View} view
 */
async function loadErrorSelectors({ job, requests, duration }, { range }) {
  const selector = jobScope(job ?? "", "").select(requests ?? `${duration}_count`, "", []);
  const within = { start: range.end / 1000 - 3600, end: range.end / 1000 };
  /** @type {{data: Record<string, string>[]}} */
  const { data } = await api("series", { "match[]": selector, limit: MAX_SERIES, ...within });
  const labels = [...new Set(data.flatMap(Object.keys))].filter((name) => !["__name__", "job", "instance"].includes(name));
  return labels.flatMap((name) => {
    const values = valuesOf(data, name);
    return values.length > MAX_STATUS_VALUES ? [] : values.map((value) => `{${labelName(name)}=${quoted(value)}}`);
  });
}

/**
 * @param {Mapping} mapping
 * @param {View} view
 */
async function loadPreview(mapping, view) {
  const filter = equalTo({ job: mapping.job ?? "" });
  const { rows, failures } = await loadOverview(view, { withAlerts: false, mappings: [mapping], filter });
  if (failures.length) throw new Error(failures[0]);
  const own = rows.filter(({ service }) => service?.product.mapping);
  if (!own.length) throw new Error("No series of the last hour matches these choices.");
  return [
    serviceTable(own.slice(0, MAX_PREVIEW_ROWS)),
    own.length > MAX_PREVIEW_ROWS &&
      el("p", { class: "hint" }, `These are ${MAX_PREVIEW_ROWS} of ${own.length.toLocaleString()} rows.`),
    own[0].service?.errorsNote && note("info", own[0].service.errorsNote),
  ];
}

/** @param {string[]} values */
const optionsOf = (values) => values.map((value) => el("option", { value }, value));

/**
 * @param {Mapping} initial
 * @param {Awaited<ReturnType<typeof loadMetricNames>>} names
 */
function fieldsOf(initial, { counters, others, durations }) {
  /** @type {(name: "requests" | "duration" | "unit", choices: string[]) => HTMLSelectElement} */
  const select = (name, choices) =>
    Object.assign(el("select", { name }, optionsOf([...new Set([...choices, initial[name] ?? choices[0]])])), {
      value: initial[name] ?? choices[0],
    });
  /** @type {(name: string, value: string | null | undefined, placeholder: string) => HTMLInputElement} */
  const input = (name, value, placeholder) =>
    el("input", { name, value, placeholder, list: `mapping-${name}`, autocomplete: "off", spellcheck: "false" });
  return {
    Requests: select("requests", ["", ...counters, ...others]),
    Errors: input("errors", initial.errors, '{result="failed"}, or a counter'),
    Duration: select("duration", ["", ...durations, ...others.filter((name) => /seconds$|duration/.test(name))]),
    Unit: select("unit", ["s", "ms"]),
    Filter: input("filter", initial.filter, 'queue!="test"'),
    "Split by": input("split", initial.split?.join(", "), "labels, such as queue"),
  };
}

/**
 * The fields also take selectors without braces or quotes. Invalid text stays, so that the preview reports it.
 * @param {string} text
 */
function toPromQl(text) {
  try {
    const { metric = "", matchers } = parseSelector(text);
    const inside = matchers.map(({ name, op, value }) => labelName(name) + op + quoted(value));
    return inside.length ? `${metric}{${inside.join(", ")}}` : metric;
  } catch {
    return text;
  }
}

/**
 * @param {Mapping} initial With the job. If it has a name, it is replaced.
 * @param {View} view
 * @param {() => unknown} saved
 */
async function mappingForm({ name, ...initial }, view, saved) {
  const names = await loadMetricNames(initial.job ?? "", view);
  const fields = fieldsOf(initial, names);
  const [preview, snippet, status, errorChoices] = [
    el("div"),
    el("div"),
    el("div"),
    el("datalist", { id: "mapping-errors" }),
  ];
  let [updates, timer] = [0, 0];

  /** @returns {Mapping} */
  function chosen() {
    const values = Object.fromEntries(Object.values(fields).map((field) => [field.name, field.value.trim() || undefined]));
    const { errors, filter, split, unit, duration } = values;
    return {
      ...{ job: initial.job, ...values, saturation: initial.saturation },
      errors: errors && toPromQl(errors),
      filter: filter && toPromQl(filter),
      split: split?.split(/[\s,]+/).filter(Boolean),
      unit: duration && unit === "ms" ? unit : undefined,
    };
  }

  async function update() {
    const [own, mapping] = [++updates, chosen()];
    button.hidden = !mapping.requests && !mapping.duration;
    if (button.hidden) return [preview, snippet].forEach((node) => node.replaceChildren());
    const yaml = mappingYaml(mapping);
    snippet.replaceChildren(
      el(
        "details",
        {},
        el("summary", {}, "For the configuration file ", copyButton(yaml)),
        el("pre", { class: "text" }, yaml),
      ),
    );
    const load = Promise.all([loadPreview(mapping, view), loadErrorSelectors(mapping, view)]);
    const [content, selectors] = await load.catch((error) => [[note("warn", error.message)], []]);
    if (own !== updates) return;
    preview.replaceChildren(el("div", {}, content));
    errorChoices.replaceChildren(...optionsOf([...selectors, ...names.counters]));
  }

  async function save() {
    const mapping = chosen();
    const params = {
      name: name ?? `${mapping.job}: ${mapping.requests ?? mapping.duration}${mapping.filter ?? ""}`,
      mapping: JSON.stringify(mapping),
      regions: regions.value(),
    };
    await api("mappings", params, { method: "POST" }).then(
      ({ warnings }) =>
        warnings ? status.replaceChildren(note("info", "It is stored."), ...editWarnings(warnings)) : saved(),
      (error) => status.replaceChildren(errorNote(error)),
    );
  }

  function oninput() {
    clearTimeout(timer);
    timer = setTimeout(update, PREVIEW_DELAY_MS);
  }

  const regions = regionChoice();
  const button = el("button", { type: "button", class: "main", onclick: save, ...disabledWithout(ROLE) }, "Store mapping");
  const labels = Object.entries(fields).map(([title, field]) =>
    el("label", { class: field.name === "requests" ? "metric" : "" }, title, field),
  );
  update();
  return [
    el("div", { class: "alert-form", oninput }, labels, errorChoices),
    el("div", { class: "controls" }, button, regions.node),
    status,
    preview,
    snippet,
  ];
}

/**
 * @param {Mapping} initial
 * @param {View} view
 * @param {() => unknown} saved
 */
export async function mappingCard(initial, view, saved) {
  const manual = el("a", { href: "manual?page=operate/services.md#other-metric-names" }, "Help");
  const intro = el("p", { class: "soft" }, "Name the counter of this job's work, and what counts as an error. ", manual);
  const form = await mappingForm(initial, view, saved).catch(errorNote);
  return el(
    "section",
    { class: "card mapping" },
    el("h3", {}, initial.name ? `Edit ${initial.name}` : "Choose its metrics"),
    intro,
    form,
  );
}

/**
 * @param {Mapping[]} mappings
 * @param {() => unknown} changed
 */
export function savedMappingsCard(mappings, changed) {
  const rows = mappings.flatMap(({ name, job }) => {
    if (!name) return [];
    const range = [...new URLSearchParams(location.search)].filter(([key]) => key === "from" || key === "to");
    const formUrl = `services?${new URLSearchParams([...range, ["var-job", job ?? ""], ["edit", name]])}`;
    const buttons = storedButtons(
      { name, role: ROLE, formUrl, remove: () => api("mappings", { name }, { method: "DELETE" }) },
      changed,
    );
    return [[cell(el("b", {}, name)), el("td", { class: "buttons" }, buttons)]];
  });
  return rows.length ? card("Stored mappings", table(["Mapping", ""], rows)) : "";
}
