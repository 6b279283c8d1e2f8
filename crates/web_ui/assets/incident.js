// @ts-check
// The page at `incident`: what changed around an alert, or in a selected range of a chart. Its state is in the URL.

import { el, errorNote, note, queryScope, regions, when } from "./base.js";
import { findAlert } from "./incident/alert.js";
import { changeCards, signalCard } from "./incident/cards.js";
import { factList, isClose, isLeading } from "./incident/facts.js";
import { alertCard, rangeCard } from "./incident/head.js";
import { labelsIn } from "./incident/link.js";
import { loadOtherAlerts, loadRedServices } from "./incident/others.js";
import { searchChanges } from "./incident/search.js";
import { timelineCard } from "./incident/timeline.js";
import { answerOf, distinctChanges, scopeNodes } from "./incident/words.js";
import { isOwnRegion, loadPlace, requireRegion } from "./own_region.js";
import { withTenant } from "./tenant.js";

/**
 * The same page with other parameters.
 * @param {Record<string, string | number>} changed
 */
function addressWith(changed) {
  const params = new URLSearchParams(location.search);
  for (const [name, value] of Object.entries(changed)) params.set(name, String(value));
  return `incident?${params}`;
}

/**
 * @param {number} start
 * @param {number} end
 */
const selectRange = (start, end) =>
  location.assign(withTenant(addressWith({ start: Math.floor(start / 1000), end: Math.ceil(end / 1000) })));

/**
 * Chooses the regions that the page reads. An alert of this cluster needs none of the others.
 * @param {Record<string, string>} labels Those of the alert. They lose `__region__` if it names this cluster.
 */
async function selectRegions(labels) {
  const [place, region] = [await loadPlace(), labels.__region__];
  queryScope.isLocal = Boolean(labels.alertname || region) && !labels.__scope__ && isOwnRegion(place, region);
  regions.names = queryScope.isLocal ? [] : place.names;
  if (queryScope.isLocal) {
    delete labels.__region__;
  } else if (region) {
    await requireRegion(place, region);
    queryScope.region = region;
  }
}

/** @param {HTMLElement} main */
export async function incidentPage(main) {
  const address = new URLSearchParams(location.search);
  const labels = labelsIn(address);
  const hasAlert = Object.keys(labels).length > 0;
  const time = Number(address.get("time")) * 1000;
  await selectRegions(labels);
  const incident = hasAlert ? await findAlert(labels, time) : undefined;

  // The alert can be silenced while the search runs, and if it fails.
  const answer = el("div", { class: "answer", role: "status" }, "Searching for what changed …");
  const head = incident ? alertCard(incident, answer) : rangeCard(address.has("expr"), answer);
  const results = el("div", { "aria-busy": "true" });
  main.replaceChildren(el("div", { class: "incident" }, head.node, results));
  if (incident) document.title = `${incident.labels.alertname ?? "Alerts"} – Isobar`;

  try {
    const search = await searchChanges(address, incident);
    /** @type {{services?: import("./incident/others.js").Services}} */
    const loaded = {};
    const drawAnswer = () => {
      const paragraphs = answerOf(search, loaded.services, addressWith).map((nodes) => el("div", {}, nodes));
      // What happened elsewhere must not precede the alert's own change.
      const hasLead = search.facts.some(
        (fact) => isLeading(fact, search) || (fact.relation === "neighbour" && fact.isFailure),
      );
      const isChangeFirst = !hasLead && distinctChanges(search).some(isClose);
      const lead = paragraphs.splice(0, Number(isChangeFirst));
      answer.replaceChildren(...lead, ...factList(search, loaded.services?.red ?? []), ...paragraphs);
    };
    drawAnswer();
    const [fired, end] = [incident?.time ?? 0, search.end * 1000];
    const loading = loadRedServices(search, fired > search.start * 1000 ? Math.min(fired, end) : end).catch((error) => ({
      red: [],
      gaps: [error.message],
    }));
    const others = await loadOtherAlerts(search).catch((/** @type {Error} */ error) => error);
    const draw = () => {
      drawAnswer();
      results.replaceChildren(
        ...search.warnings.map((text) => note("warn", `Incomplete: ${text}.`)),
        signalCard(search, selectRange) ?? "",
        ...changeCards(search, selectRange),
        timelineCard(search, others),
        el("p", { class: "hint" }, scopeNodes(search, addressWith)),
      );
    };
    draw();
    when("zone", results, draw);
    head.linkToService(search);
    loaded.services = await loading;
    drawAnswer();
  } catch (error) {
    answer.replaceChildren("The search failed, so it is unknown what changed.");
    results.replaceChildren(errorNote(error));
  }
  results.ariaBusy = null;
}
