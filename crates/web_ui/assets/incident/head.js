// @ts-check
// The top of the incident page: the alert, the answer, and what to do next.

import { aboutNodes, moment, summaryOf } from "../alert.js";
import { el, note } from "../base.js";
import { splitLabels } from "../entity.js";
import { safeUrl } from "../markdown.js";
import { filterOf, matchersOf } from "../matchers.js";
import { pill } from "../parts.js";
import { badges } from "../series.js";
import { pick } from "../services/selectors.js";
import { openSilence, saySilenced } from "../silence.js";
import { withTenant } from "../tenant.js";
import { disabledWithout } from "../user.js";
import { incidentLink, labelsIn } from "./link.js";

/**
 * @typedef {import("./alert.js").Incident} Incident
 * @typedef {import("./search.js").Search} Search
 */

/** @type {Record<string, string>} */
const STATE_COLORS = { firing: "bad", pending: "warn", unknown: "warn", silenced: "info", inhibited: "info" };

/**
 * A link to the service of an alert. The search adds its time, and finds the job of what the alert is about.
 * @param {Record<string, string>} labels
 */
function serviceLink(labels) {
  const node = el("a", { class: "action" }, "Service");
  /** @param {Search} [search] */
  function update(search) {
    const job = search ? search.subject.job : labels.job;
    const params = new URLSearchParams({ "var-job": job ?? "" });
    // An alert's `cluster` may be an external label, which the service's series lack.
    const region = pick({ ...labels, ...labelsIn(new URLSearchParams(location.search)) }, ["__region__"]);
    const series = [...(search?.changes ?? []).filter(({ relation }) => relation === "own"), search?.signal];
    const own = series.find((one) => one?.labels.job === job) ?? search?.signal;
    const part = matchersOf({ ...region, ...pick(own?.labels ?? {}, splitLabels()) });
    if (part.length) params.set("labels", part.map(filterOf).join(","));
    if (search) Object.entries({ from: search.view.start, to: search.view.end }).forEach(([k, v]) => params.set(k, `${v}`));
    node.href = withTenant(`services?${params}`);
    node.hidden = !job;
  }
  update();
  return { node, update };
}

/**
 * The number of alerts in the notification that links here, and the labels that they share.
 * @param {Record<string, string>} labels Those of its alert. The link may lack long ones.
 */
function notifiedGroup(labels) {
  const address = new URLSearchParams(location.search);
  const differing = address.getAll("differ");
  const shared = Object.keys(labels).filter((name) => !differing.includes(name));
  return { count: Number(address.get("alerts")), matchers: matchersOf(pick(labels, shared)) };
}

/**
 * @param {ReturnType<typeof notifiedGroup>} group
 * @param {Incident} incident
 */
function relatedAlerts({ count, matchers }, { later }) {
  const list = `alerts?${new URLSearchParams(matchers.map((one) => ["filter", filterOf(one)]))}`;
  return [
    count > 1 && el("p", {}, "This is the latest of ", el("a", { href: list }, `${count} alerts`), " in the notification."),
    later?.time &&
      note("warn", el("a", { href: incidentLink(later.labels, later.time) }, `It began again at ${moment(later.time)}.`)),
  ].filter(Boolean);
}

/**
 * @param {Incident} incident
 * @param {HTMLElement} answer
 */
export function alertCard(incident, answer) {
  const { labels, state, time, isSent, problems, expr } = incident;
  const { alertname = "Alerts", ...rest } = labels;
  const { runbook_url: url, runbook = url, service_url: ownService, ...annotations } = incident.annotations;
  const [said, statePill, service] = [
    el("div"),
    el("span", {}, pill(STATE_COLORS[state] ?? "", state)),
    serviceLink(labels),
  ];
  if (ownService && !labels.job) annotations.service_url = ownService;
  if (runbook && !safeUrl(runbook)) annotations.runbook = runbook;
  const { description, ...folded } = annotations;
  const [summary, group] = [summaryOf(incident), notifiedGroup(labels)];
  /** @type {(text: string, matchers: any, isMain?: boolean) => HTMLElement} */
  const silenceButton = (text, matchers, isMain) => {
    // The note says what was silenced, so the state would be out of date.
    const done = saySilenced(said, async () => (statePill.hidden = said.querySelector("button") !== null));
    const onclick = () => openSilence(/** @type {any} */ ({ matchers }), done);
    return el("button", { type: "button", class: isMain ? "main" : "", onclick, ...disabledWithout("silence") }, text);
  };
  const node = el(
    "section",
    { class: "card" },
    problems.map((text) => note("warn", text)),
    said,
    el("div", { class: "head" }, el("h2", {}, alertname), statePill, time && el("span", { class: "soft" }, moment(time))),
    summary ? el("p", {}, summary) : badges(rest),
    expr ? null : note("info", "The alert's expression is unknown, so the changes are not ranked by it."),
    answer,
    description && description !== summary ? el("p", { class: "soft text" }, description) : null,
    el(
      "div",
      { class: "next" },
      isSent && silenceButton("Silence", matchersOf(labels), true),
      isSent && group.count > 1 && group.matchers.length > 0 && silenceButton(`Silence all ${group.count}`, group.matchers),
      runbook && safeUrl(runbook)
        ? el("a", { class: "action", href: safeUrl(runbook), rel: "noreferrer" }, "Runbook")
        : null,
      service.node,
    ),
    relatedAlerts(group, incident),
    el(
      "details",
      {},
      el("summary", {}, "Labels and annotations"),
      badges(rest),
      aboutNodes({ annotations: folded, generatorURL: incident.generatorURL }, summary, null),
    ),
  );
  return { node, linkToService: service.update };
}

/**
 * @param {boolean} hasSignal
 * @param {HTMLElement} answer
 */
export function rangeCard(hasSignal, answer) {
  const service = serviceLink({});
  const title = el("h2", {}, hasSignal ? "What changed with this signal?" : "What changed?");
  const node = el("section", { class: "card" }, title, answer, el("div", { class: "next" }, service.node));
  return { node, linkToService: service.update };
}
