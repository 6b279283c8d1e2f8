// @ts-check
// The page at `definitions`: in which regions each shared definition is in force, and why not in others.

import { api, el, note } from "./base.js";
import { live } from "./live.js";
import { loadPlace } from "./own_region.js";
import { card, cell, code, counted, empty, pill, table } from "./parts.js";
import { editYaml, loadStoredRules, requestRuleGroup, storedButtons, storedGroup, storedSlo } from "./stored.js";
import { formatTime } from "./time.js";
import { disabledWithout } from "./user.js";

/**
 * @typedef {{state: string, reason: string}} Stated
 * @typedef {{tenant: string, kind: string, namespace: string, name: string, regions: string | string[] | null,
 *   author: string | null, editedAt: number | null}} Edited
 * @typedef {Edited & {placements: (Stated & {region: string})[]}} Definition
 * @typedef {Edited & {region: string, text?: string}} Lost
 * @typedef {{home: string | null, regions: (Stated & {name: string})[], definitions: Definition[], lost: Lost[]}} Status
 */

const AGAIN_MS = 10_000;
const MAX_ROWS = 500;
const EXAMPLE = "name: example\nrules:\n  - alert: TargetDown\n    expr: up == 0\n    for: 5m\n";

/** @type {Record<string, string>} */
const KINDS = {
  rule_group: "Rule group",
  slo: "SLO",
  dashboard: "Dashboard",
  mapping: "Mapping",
  alertmanager_config: "Alertmanager configuration",
};

/** @param {Stated} stated */
function statePill({ state, reason }, prefix = "") {
  const isGood = ["in_force", "home", "following"].includes(state);
  const kind = isGood && !reason ? "good" : isGood || state === "pending" ? "warn" : "bad";
  return pill(kind, prefix + state.replaceAll("_", " "));
}

/** @param {Edited} edited */
const identityCells = ({ kind, namespace, name, regions, author, editedAt }) => [
  cell(el("b", {}, name), " ", el("span", { class: "soft" }, namespace)),
  cell(KINDS[kind] ?? kind),
  cell([regions ?? "deleted"].flat().join(", ")),
  el("td", { class: "soft" }, editedAt ? formatTime(editedAt) : "", author ? ` by ${author}` : ""),
];

/**
 * @param {Definition} definition
 * @param {Record<string, string>} slos
 * @returns {import("./stored.js").Stored | undefined}
 */
function storedOf({ kind, namespace, name, regions }, slos) {
  const checked = [regions ?? []].flat();
  if (kind === "rule_group") return { ...storedGroup(namespace, { name, rules: [] }), checked };
  if (kind === "slo" && Object.hasOwn(slos, name)) return { ...storedSlo(name, slos[name]), checked };
  const path = { dashboard: "dashboards", mapping: "mappings" }[kind];
  const params = kind === "dashboard" ? { uid: name } : { name };
  return path ? { name, role: "dashboards", remove: () => api(path, params, { method: "DELETE" }) } : undefined;
}

/** @param {() => unknown} changed */
function newGroupButton(changed) {
  /** @type {(text: string, regions: string) => Promise<unknown>} */
  const store = (text, regions) => requestRuleGroup("POST", ["shared"], text, regions);
  const onclick = () => editYaml("a new rule group", { load: async () => EXAMPLE, store }, changed, ["all"]);
  return el("button", { type: "button", onclick, ...disabledWithout("rules") }, "New rule group");
}

/** @param {Lost[]} lost */
function lostCard(lost) {
  /** @type {(text?: string) => unknown} */
  const details = (text) => text && el("details", {}, el("summary", {}, "Text"), el("pre", { class: "text" }, text));
  const rows = lost.slice(0, MAX_ROWS).map((edit) => [...identityCells(edit), code(edit.region), cell(details(edit.text))]);
  return card(
    counted(lost.length, "lost edit"),
    el("p", { class: "soft" }, "An operator has appointed a home that lacked these edits. Repeat those that you need."),
    table(["Name", "Kind", "For", "Edited", "Lost in", ""], rows),
  );
}

/**
 * @param {{status: Status | null, slos: Record<string, string>, own?: string | null}} data
 * @param {() => unknown} changed
 */
function draw({ status, slos, own }, changed) {
  if (!status) return empty("This node shares no definitions. To do so, set isobar.federation.definitions.");
  const { home, regions, definitions, lost } = status;
  /** @type {(definition: Definition) => number} */
  const problems = ({ placements }) => placements.filter(({ reason }) => reason).length;
  const rows = definitions
    .toSorted((a, b) => Math.sign(problems(b)) - Math.sign(problems(a)))
    .slice(0, MAX_ROWS)
    .map((definition) => {
      const { placements } = definition;
      // Here, the buttons would change the local definition with that name.
      const hasClash = placements.some(({ region, state }) => region === own && state === "clash");
      const stored = !hasClash && storedOf(definition, slos);
      const states = placements.map((one) =>
        el(one.reason ? "div" : "span", {}, statePill(one, `${one.region}: `), ` ${one.reason}`),
      );
      return [
        ...identityCells(definition),
        cell(states),
        el("td", { class: "buttons" }, stored && storedButtons(stored, changed)),
      ];
    });
  const regionRows = regions.map((region) => [code(region.name), cell(statePill(region)), cell(region.reason)]);
  const list = rows.length ? table(["Name", "Kind", "For", "Edited", "State", ""], rows) : empty("Nothing is shared yet.");
  return [
    home
      ? card(
          counted(definitions.length, "shared definition"),
          el("div", { class: "controls" }, newGroupButton(changed)),
          list,
        )
      : note("bad", "The shared definitions are unknown, because no region has listed them."),
    definitions.length > MAX_ROWS ? note("info", `Only ${MAX_ROWS} are shown, those with problems first.`) : "",
    lost.length ? lostCard(lost) : "",
    card("Regions", table(["Region", "State", "Reason"], regionRows)),
    el("p", { class: "hint" }, "In a shell: ", el("code", {}, "isobar federation definitions")),
  ];
}

/** @param {HTMLElement} main */
export async function definitionsPage(main) {
  const own = (await loadPlace()).own?.name;
  async function load() {
    const { data: status } = await api("definitions", { lost_texts: true });
    const hasSlos = status?.definitions.some((/** @type {Definition} */ { kind }) => kind === "slo");
    return { status, own, slos: hasSlos ? (await loadStoredRules()).slos : {} };
  }
  /** @type {{first: Promise<unknown>, look: () => unknown}} */
  const page = live(main, AGAIN_MS, load, (/** @type {Parameters<typeof draw>[0]} */ data) => draw(data, () => page.look()));
  return page.first;
}
