// The pages of targets: what is scraped and how that goes, and what discovery found.

import { api, el, note } from "./base.js";
import { pageOf } from "./link.js";
import { live } from "./live.js";
import { card, cell, counted, number, pill, some, table } from "./parts.js";
import { loadStoredTargets, notScraped, pushedTable } from "./pushed_targets.js";
import { inRegions, setAddress } from "./region_filter.js";
import { stepsButton } from "./relabel.js";
import { badges, labelName, quoted, selectorOf, seriesNodes } from "./series.js";
import { ago } from "./time.js";

const AGAIN_MS = 10e3;
const MAX_ROWS = 1000;

/** How many targets of each of so many jobs are shown at first: some of all, so that the page stays quick. */
const fewOf = (jobs) => Math.max(5, Math.min(20, Math.floor(300 / jobs)));

const keyOf = ({ scrapePool, scrapeUrl, node, labels }) => `${labels?.__region__ ?? ""}\n${scrapePool}\n${scrapeUrl}\n${node ?? ""}`;
const isWell = (target) => target.health === "up" && !target.lastWarning;

/** Whether a target has all words of a search, in whatever the page shows of it. */
function fits(target, words) {
  if (!words.length) return true;
  const labels = Object.entries(target.labels ?? target.discoveredLabels).map(([name, value]) => `${name}="${value}"`);
  const text = [target.scrapePool, target.scrapeUrl, target.lastError, target.lastWarning, target.node && `node ${target.node}`, ...labels].join("\n").toLowerCase();
  return words.every((word) => text.includes(word));
}

/**
 * The controls of a list of targets, kept in the address as Prometheus has them: `search`, `pool`, `health`. Gives {node, wanted,
 * offer}: `wanted` is what is chosen, `offer` takes the names of the jobs; `show` is called when the choice has changed.
 */
function choices(withHealth, show) {
  const address = new URLSearchParams(location.search);
  const search = el("input", { class: "wide", type: "search", placeholder: "Search: job, address, label, error", "aria-label": "Search" });
  const pool = el("select", { "aria-label": "Job" });
  const unwell = el("input", { type: "checkbox" });
  search.value = address.get("search") ?? "";
  const health = address.getAll("health").filter(Boolean);
  unwell.checked = health.length > 0 && !health.includes("up");
  let chosen = address.get("pool") ?? "";
  const apply = () => {
    const next = new URLSearchParams();
    if (search.value) next.set("search", search.value);
    if (chosen) next.set("pool", chosen);
    if (unwell.checked) ["unknown", "down"].forEach((one) => next.append("health", one));
    setAddress(next);
    show();
  };
  search.addEventListener("input", apply);
  pool.addEventListener("change", () => {
    chosen = pool.value;
    apply();
  });
  unwell.addEventListener("change", apply);
  let offered = "";
  return {
    node: el("div", { class: "controls" }, search, pool, withHealth ? el("label", {}, unwell, "Unhealthy only") : null),
    wanted: () => ({ words: search.value.toLowerCase().split(/\s+/).filter(Boolean), pool: chosen, unwell: unwell.checked }),
    offer(names) {
      if (!names.includes(chosen)) chosen = "";
      if (offered === names.join("\n") && offered) return;
      offered = names.join("\n");
      pool.replaceChildren(el("option", { value: "" }, "All jobs"), ...names.map((name) => el("option", { value: name }, name)));
      pool.value = chosen;
    },
  };
}

/** The setting behind an error that has Prometheus's wording. */
function limitOf({ lastError, scrapeTimeout }) {
  if (lastError.endsWith("context deadline exceeded")) return ` (no complete response within the scrape_timeout of ${scrapeTimeout})`;
  return lastError === "sample limit exceeded" && " (the target exposes more samples than the job's sample_limit)";
}

/** The rows of a target; `shared` says that there are several nodes, so that it matters which one scrapes it. */
function targetRows(target, shared) {
  const health = { up: ["good", "up"], down: ["bad", "down"] }[target.health] ?? ["", "not scraped yet"];
  const { job, ...labels } = target.labels;
  const url = /^https?:\/\//i.test(target.globalUrl) ? el("a", { href: target.globalUrl, rel: "noreferrer", "data-key": keyOf(target) }, target.scrapeUrl) : target.scrapeUrl;
  const up = selectorOf("up", ...Object.entries(target.labels).map(([name, value]) => `${labelName(name)}=${quoted(value)}`));
  const row = [
    el("td", { class: "mono what" }, url),
    cell(el("a", { href: pageOf(up, { tab: "graph" }), title: "Graph of up" }, pill(...health)), target.lastWarning ? pill("warn", "lost samples") : null),
    ...(shared ? [el("td", { title: target.nodeReason }, target.node ?? "")] : []),
    el("td", { class: "what" }, badges(job === target.scrapePool ? labels : target.labels)),
    number(ago(target.lastScrape)),
    number(`${(target.lastScrapeDuration * 1000).toFixed(1)} ms`),
    number(target.scrapeInterval),
  ];
  const said = [target.lastError && note("bad", target.lastError, limitOf(target)), target.lastWarning && note("warn", target.lastWarning)].filter(Boolean);
  return said.length ? [row, [el("td", { class: "said", colspan: 6 + shared }, said)]] : [row];
}

/** Why a job has no targets, as far as the API tells. */
function emptyJob(pool, dropped, notActive) {
  const lines = notActive.filter((line) => line.includes(`job_name=${JSON.stringify(pool)}`)).map((line) => `${line} has no effect in this version.`);
  if (dropped) lines.push(`Relabeling dropped all ${dropped} discovered targets: see Discovery.`);
  if (!lines.length) lines.push("No targets discovered: there are no static_configs, or the files and services list no targets.");
  return card(`${pool} (no targets)`, lines.map((line) => note("warn", line)));
}

async function loadTargets() {
  const [{ data, warnings }, { data: { scrapePools } }, stored] = await Promise.all([api("targets", { ...inRegions(), state: "active" }), api("scrape_pools", inRegions()), loadStoredTargets()]);
  const found = Map.groupBy(data.activeTargets, ({ scrapePool }) => scrapePool);
  const byPool = new Map(scrapePools.map((pool) => [pool, found.get(pool) ?? []]));
  const without = [...byPool.values()].some((targets) => !targets.length);
  const [dropped, notActive] = without
    ? await Promise.all([api("targets", { ...inRegions(), state: "dropped" }).then((answer) => answer.data.droppedTargetCounts), api("status/not_active").then((answer) => answer.data)])
    : [{}, []];
  return { all: data.activeTargets, pushed: notScraped(stored, data.activeTargets), byPool, dropped, notActive, warnings: (warnings ?? []).filter((text) => !/^region \S+ is not available/.test(text)) };
}

/** How many targets there are in each state, worst first. */
function summaryOf(all, jobs) {
  const count = (those) => all.filter(those).length;
  const states = [
    [count((target) => target.health === "down"), "bad", "down"],
    [count((target) => target.lastWarning), "warn", "lost samples"],
    [count((target) => target.health === "unknown"), "", "not scraped yet"],
    [count((target) => target.health === "up"), "good", "up"],
  ];
  return el("p", {}, `${counted(jobs, "job")}, ${counted(all.length, "target")} `,
    states.map(([n, kind, what]) => (n ? [pill(kind, `${n.toLocaleString()} ${what}`), " "] : null)));
}

export async function targetsPage(main) {
  // What was ill since the page was opened stays on top: who mends a target sees it get well.
  const ill = new Set();
  const illFirst = (keyed) => (a, b) => ill.has(keyed(b)) - ill.has(keyed(a));
  const opened = new Set();

  const draw = ({ all, pushed, byPool, dropped, notActive, warnings }) => {
    const shared = all.some(({ node }) => node);
    const pushedByJob = Map.groupBy(pushed, ({ scrapePool }) => scrapePool);
    const jobs = [...new Set([...byPool.keys(), ...pushedByJob.keys()])];
    controls.offer(jobs);
    const { words, pool, unwell } = controls.wanted();
    for (const target of [...all, ...pushed]) if (target.health === "down" || target.lastWarning) ill.add(keyOf(target)).add(target.scrapePool);
    let room = MAX_ROWS;
    const groups = [...byPool, ...[...pushedByJob].map((group) => [...group, true])];
    const cards = groups.sort(illFirst(([name]) => name)).flatMap(([name, targets, isPushed]) => {
      if ((pool && name !== pool) || room <= 0) return [];
      if (!targets.length) return words.every((word) => name.toLowerCase().includes(word)) ? [emptyJob(name, dropped[name], notActive)] : [];
      const fitting = targets.filter((target) => !(unwell && isWell(target)) && fits(target, words)).sort(illFirst(keyOf));
      if (!fitting.length) return [];
      const [shown, more] = some(fitting, fewOf(groups.length), isPushed ? `\n${name}` : name, opened, () => page.redraw());
      room -= shown.length;
      const up = targets.filter((target) => target.health === "up").length;
      const title = [name || "(no job)", " ", pill(up === targets.length ? "good" : up ? "warn" : "bad", `${up.toLocaleString()} of ${targets.length.toLocaleString()} up`)];
      if (isPushed) return [card(title, pushedTable(shown), more)];
      return [card(title,
        table(["Target", "State", ...(shared ? ["Node"] : []), "Labels", "#Last scrape", "#Took", "#Every"], shown.flatMap((target) => targetRows(target, shared))), more)];
    });
    const nothing = jobs.length ? (unwell ? "No target is unhealthy." : "No targets match.") : "There are no targets: the configuration has no scrape_configs.";
    return [summaryOf([...all, ...pushed], jobs.length), ...warnings.map((text) => note("warn", text)), ...(cards.length ? cards : [el("div", { class: "card empty" }, nothing)]),
      ...(room > 0 ? [] : [note("info", "Not all jobs are shown: choose one, or search.")])];
  };

  const box = el("div", { class: "targets stack" });
  const controls = choices(true, () => page.redraw());
  main.replaceChildren(controls.node, box);
  const page = live(box, AGAIN_MS, loadTargets, draw);
  await page.first;
}

export async function discoveryPage(main) {
  const { data } = await api("targets", { own: true, state: "any" });
  const byPool = Map.groupBy([...data.activeTargets, ...data.droppedTargets], ({ scrapePool }) => scrapePool);
  const opened = new Set();
  const box = el("div", { class: "stack" });
  const draw = () => {
    const { words, pool } = controls.wanted();
    let room = MAX_ROWS;
    const cards = [...byPool].flatMap(([name, targets]) => {
      const fitting = pool && name !== pool ? [] : targets.filter((target) => fits(target, words));
      if (!fitting.length || room <= 0) return [];
      const [shown, more] = some(fitting, fewOf(byPool.size), name, opened, draw);
      room -= shown.length;
      const kept = targets.filter((target) => target.labels).length;
      const dropped = data.droppedTargetCounts?.[name] ?? targets.length - kept;
      const labels = (those) => el("td", { class: "mono what" }, seriesNodes(those));
      const rows = shown.map((target) => [labels(target.discoveredLabels), target.labels ? labels(target.labels) : cell(pill("warn", "dropped by relabeling")), el("td", { class: "buttons" }, stepsButton(target))]);
      return [card(`${name} (${kept.toLocaleString()} kept, ${dropped.toLocaleString()} dropped)`, table(["As discovered", "As scraped", ""], rows), more)];
    });
    const more = room > 0 ? [] : [note("info", "Not all jobs are shown: choose one, or search.")];
    box.replaceChildren(...(cards.length ? cards : [el("div", { class: "card empty" }, byPool.size ? "No targets match." : "No targets are discovered.")]), ...more);
  };
  const controls = choices(false, draw);
  controls.offer([...byPool.keys()]);
  main.replaceChildren(controls.node, box);
  draw();
}
