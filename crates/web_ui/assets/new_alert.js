// @ts-check
// The page at `new-alert`: builds an alert or an SLO from a template, and previews it on stored samples. Its state is in the URL.

import { api, el, errorNote, note, queryScope, when } from "./base.js";
import { openEdited } from "./new_alert/edited.js";
import { draftAlert, draftSlo, Form } from "./new_alert/form.js";
import { beforeFirstValue, historyChart, loadHistory, suggestThreshold } from "./new_alert/history_chart.js";
import { jobStartWithin } from "./new_alert/job_start.js";
import { evaluatesRules, otherRegionProblem } from "./new_alert/locality.js";
import { alertList, loadPreview, verdictOf } from "./new_alert/preview.js";
import { saveCard } from "./new_alert/save.js";
import { TEMPLATES } from "./new_alert/templates.js";
import { sharing } from "./region_choice.js";
import { quoted, selectorOf } from "./series.js";
import { findSubjects, isService, loadMappings } from "./services/discovery.js";
import { findShared } from "./services/history.js";
import { scrapeIntervalOf } from "./services/interval.js";
import { replaceParams } from "./tenant.js";
import { parseDuration } from "./time.js";

/** @typedef {import("./new_alert/form.js").Choices} Choices */

const HOUR = 36e5;
const SLO = "slo";
const PERIODS = new Map([
  ["7d", "the last week"],
  ["1h", "the last hour"],
  ["1d", "the last day"],
  ["30d", "the last 30 days"],
]);
/** @type {Record<string, string[]>} The fields whose options and defaults depend on another. */
const DEPENDENT_FIELDS = {
  job: ["part", "counter", "check", "metric", "le", "name"],
  part: ["le"],
  check: ["threshold", "for", "name"],
};
const TYPING_DELAY_MS = 600;

/** @returns {Promise<Choices>} */
async function loadChoices() {
  const end = Date.now();
  const recent = { start: (end - HOUR) / 1000, end: end / 1000 };
  const [jobs, settings] = await Promise.all([api("label/job/values", recent), api("status/ui")]);
  /** @type {ReturnType<Choices["scrapedTargets"]> | undefined} */
  let scraped;
  // A user who may not list them gets the rule for a pushed job, which covers more.
  const scrapedTargets = () =>
    (scraped ??= api("targets", { state: "active" }).then(
      ({ data }) => data.activeTargets.map((/** @type {{labels: object}} */ { labels }) => labels),
      () => [],
    ));
  /** @param {string} job */
  async function metricsOf(job) {
    const { data } = await api("label/__name__/values", { ...recent, "match[]": job && `{job=${quoted(job)}}` });
    return data;
  }
  /** @type {(path: string) => (metric: string, job: string) => Promise<any>} */
  const lookUp = (path) => async (metric, job) =>
    (await api(path, { ...recent, "match[]": selectorOf(metric, `job=${quoted(job)}`) })).data;
  const [seriesOf, labelsOf] = [lookUp("series"), lookUp("labels")];
  const subjects = await findSubjects({ end, mappings: await loadMappings(settings.data.services) });
  const shared = await findShared(subjects.filter(isService), {
    end,
    intervalOf: () => settings.data.scrapeInterval,
    warn() {},
  });
  return { jobs: jobs.data, scrapedTargets, subjects, shared, metricsOf, seriesOf, labelsOf, intervalOf: scrapeIntervalOf };
}

/**
 * @param {string} current
 * @param {URLSearchParams} params
 */
function templateTabs(current, params) {
  const all = [...Object.entries(TEMPLATES).map(([id, { title }]) => [id, title]), [SLO, "SLO"]];
  const kept = [...params].filter(([name, value]) => value && ["job", "expr", "history"].includes(name));
  return all.map(([id, title]) =>
    el(
      "a",
      { href: `new-alert?${new URLSearchParams([["template", id], ...kept])}`, "aria-current": id === current && "page" },
      title,
    ),
  );
}

/**
 * The series that a draft is about or, if its job lacks the metrics for one, those of the job.
 * @param {import("./new_alert/form.js").Draft | Error} draft
 * @param {string} job
 */
const selectorOfDraft = (draft, job) => (draft instanceof Error ? job && `{job=${quoted(job)}}` : draft.series);

/**
 * Loads the history and the preview of a draft, and returns a function that draws them.
 * @param {import("./new_alert/form.js").Draft} draft
 * @param {import("./new_alert/history_chart.js").Range} chosen
 * @param {string} period
 * @param {AbortSignal} signal
 */
async function loadResult(draft, chosen, period, signal) {
  const range = { ...chosen, start: draft.presence ? await jobStartWithin(draft.presence, chosen, signal) : chosen.start };
  const isNewJob = range.start > chosen.start;

  const load = (/** @type {typeof range} */ within) => loadHistory(draft.signal, draft.condition.comparison, within, signal);
  const [whole, preview] = await Promise.all([load(range), loadPreview(draft, range, isNewJob, signal)]);
  // A new installation has too few points at the step of the whole range.
  const first = beforeFirstValue(whole);
  const past = range.end - first < (range.end - range.start) / 4 ? await load({ start: first, end: range.end }) : whole;
  const hasValues = past.lines.length > 0;
  const hasSamples =
    hasValues || (!!draft.inputs && (await loadHistory(`count(${draft.inputs})`, ">", range, signal)).lines.length > 0);
  const warnings = new Set([...draft.warnings, ...preview.warnings, ...past.warnings]);
  return () =>
    el(
      "section",
      { class: "card" },
      verdictOf(preview, isNewJob ? "since the job's first sample" : `in ${period}`, hasSamples),
      [...warnings].map((text) => note("warn", text)),
      hasValues && historyChart(past, draft.condition, preview.alerts),
      alertList(preview, range),
    );
}

/** @param {HTMLElement} main */
export async function newAlertPage(main) {
  if (!sharing.hasCluster || !(await evaluatesRules())) {
    const text = "This process evaluates no rules. Open this page on a node of the cluster that stores the job's samples.";
    const link = el("a", { href: "definitions" }, "write a shared rule group");
    return main.replaceChildren(note("info", text, sharing.regions.length ? [" Or ", link, " here."] : ""));
  }
  const hasRegions = (await api("federation/regions")).data.length > 0;
  queryScope.isLocal = hasRegions;
  const choices = await loadChoices();
  const tabs = el("div", { class: "templates" });
  const fields = el("div", { class: "card alert-form", onchange: changeField, oninput: typeInField });
  const result = el("div", { class: "alert-preview" });
  const isSlo = new URLSearchParams(location.search).get("template") === SLO;
  const [warningFor, differences] = [await openEdited(isSlo), el("div")];
  const save = saveCard(isSlo ? "Store SLO" : "Store alert", () => storable);
  let [running, typing] = [new AbortController(), 0];
  /** @type {Promise<import("./new_alert/save.js").Storable | undefined>} What the current values of the fields give. */
  let storable = Promise.resolve(undefined);

  /** @param {{target: HTMLInputElement}} event */
  function changeField({ target }) {
    clearTimeout(typing);
    const params = new URLSearchParams(location.search);
    if (params.get(target.name) === target.value) return;
    DEPENDENT_FIELDS[target.name]?.forEach((name) => params.delete(name));
    params.set(target.name, target.value);
    replaceParams(params);
    update();
  }

  /** @param {{target: HTMLInputElement}} event */
  function typeInField({ target }) {
    clearTimeout(typing);
    typing = setTimeout(changeField, TYPING_DELAY_MS, { target });
  }

  /** @param {Form} form */
  function showFields(form) {
    // A field that has the focus stays, so that typing in it is not interrupted.
    const focused = document.activeElement?.closest(".alert-form label");
    const at = form.fields.findIndex((field) => field.className === focused?.className);
    if (!focused || at < 0) return fields.replaceChildren(...form.fields);
    [...fields.children].forEach((field) => field !== focused && field.remove());
    focused.before(...form.fields.slice(0, at));
    focused.after(...form.fields.slice(at + 1));
  }

  /**
   * @param {AbortSignal} signal
   * @param {(storable?: import("./new_alert/save.js").Storable) => void} setStorable
   */
  async function load(signal, setStorable) {
    const params = new URLSearchParams(location.search);
    const template = params.get("template") ?? (params.has("expr") ? "custom" : "target-down");
    tabs.replaceChildren(...templateTabs(template, params));
    if (template !== SLO && !Object.hasOwn(TEMPLATES, template)) throw new Error(`There is no template “${template}”.`);

    const form = new Form(params);
    const drafting = template === SLO ? draftSlo(form, choices) : draftAlert(form, template, choices);
    const draft = await drafting.catch((/** @type {Error} */ error) => error);
    const period = form.select("history", "Test on", [...PERIODS]);
    if (signal.aborted) return;
    showFields(form);
    const job = form.chosen.get("job") ?? "";
    const series = hasRegions && selectorOfDraft(draft, job);
    const problem = series && (await otherRegionProblem(series, job, signal));
    if (signal.aborted) return;
    if (problem) return result.replaceChildren(note("warn", problem));
    if (draft instanceof Error) {
      return result.replaceChildren("type" in draft ? errorNote(draft) : note("warn", draft.message));
    }

    const end = Math.floor(Date.now() / 1000) * 1000;
    const range = { start: end - (parseDuration(period) || HOUR), end };
    if ("needsThreshold" in draft && draft.needsThreshold) {
      const { comparison } = draft.condition;
      params.set(
        "threshold",
        String(suggestThreshold(await loadHistory(draft.signal, comparison, range, signal), comparison)),
      );
      if (signal.aborted) return;
      replaceParams(params);
      return update();
    }
    // It can be saved while its preview loads, or if that exceeds a limit.
    setStorable(draft.storable);
    const draw = await loadResult(draft, range, PERIODS.get(period) ?? `the last ${period}`, signal);
    if (signal.aborted) return;
    result.replaceChildren(draw());
    when("zone", result, () => result.replaceChildren(draw()));
  }

  /** @returns {Promise<void>} */
  async function update() {
    running.abort();
    running = new AbortController();
    const { signal } = running;
    result.ariaBusy = "true";
    when("zone", result, () => {});
    /** @type {Parameters<typeof load>[1]} */
    let resolve = () => {};
    const drafted = new Promise((done) => (resolve = done));
    storable = drafted.then((own) => (signal.aborted ? storable : own));
    storable.then((own) => signal.aborted || save.show(own));
    await load(signal, resolve).catch((error) => signal.aborted || result.replaceChildren(errorNote(error)));
    resolve(undefined);
    if (!signal.aborted) result.ariaBusy = null;
  }

  const scope = hasRegions ? el("p", { class: "hint" }, "The alert reads only this cluster, not the other regions.") : "";
  save.show(undefined);
  main.replaceChildren(differences, tabs, fields, scope, result, save.node);
  const first = update();
  storable.then((own) => differences.replaceChildren(warningFor(own?.text)));
  await first;
}
