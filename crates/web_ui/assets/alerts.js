// The page at `alerts`: what fires, in the groups in which people are told of it; and what may fire soon.

import { aboutNodes, alertCount, moment, roughly, summaryOf, weight } from "./alert.js";
import { otherTenantsNote } from "./alert_owners.js";
import { countsCard } from "./alerts/counts.js";
import { labelSelection } from "./alerts/selection.js";
import { whatChangedLink } from "./alerts/what_changed.js";
import { quorumIsLost } from "./banner.js";
import { alertmanager, api, el, note, regions } from "./base.js";
import { externalAlertmanagers, externalNote } from "./external.js";
import { endWaitButton, loadHolds } from "./held.js";
import { pageOf } from "./link.js";
import { live } from "./live.js";
import { alertTest, filterOf, matchersOf, parseMatchers } from "./matchers.js";
import { cell, pill, some, table } from "./parts.js";
import { inRegions, setAddress } from "./region_filter.js";
import { badges, formatNumber, numberOf } from "./series.js";
import { openSilence, saySilenced } from "./silence.js";
import { loadRoutes } from "./routes.js";
import { disabledWithout } from "./user.js";

const AGAIN_MS = 10e3;
/** Groups, and alerts of a group, that are shown at first. With more alerts than this, the page opens with counts. */
const FEW = 10;
/** The groups share so many rows at first, but each gets `MIN_ROWS`. */
const FIRST_ROWS = 20;
const MIN_ROWS = 3;
const JOURNAL = 1000;
const OF_API = ["filter", "receiver"];

const newest = (alerts) => Math.max(...alerts.map((alert) => Date.parse(alert.startsAt)));
const isMuted = ({ status }) => status.state === "suppressed";
const keyOf = (labels) => JSON.stringify(Object.entries(labels).sort());

/** What all of some objects have, and a function that leaves that out of one. */
function commonOf([first, ...others]) {
  const common = Object.fromEntries(Object.entries(first).filter(([name, value]) => others.every((one) => one[name] === value)));
  return [common, (one) => Object.fromEntries(Object.entries(one).filter(([name]) => !Object.hasOwn(common, name)))];
}

/** Groups as the API has them, those that go to several receivers once; worst first, then newest. */
function sorted(groups) {
  const merged = new Map();
  for (const { labels, receiver, alerts } of groups) {
    const key = keyOf(labels) + alerts.map(({ fingerprint }) => fingerprint).sort().join();
    const group = merged.get(key) ?? { key: keyOf(labels), labels, alerts, receivers: [] };
    if (receiver.name) group.receivers.push(receiver.name);
    merged.set(key, group);
  }
  const worst = ({ alerts }) => Math.min(...alerts.map(({ labels }) => weight(labels)));
  return [...merged.values()].sort((a, b) => worst(a) - worst(b) || newest(b.alerts) - newest(a.alerts));
}

/** Alerts of rules as the other API has them, in groups by name: for when nobody is told. */
function byName(alerts, ruleGroups) {
  const links = new Map(ruleGroups.flatMap(({ rules }) => rules).flatMap((rule) => (rule.alerts ?? []).map(({ labels }) => [keyOf(labels), new URL(pageOf(rule.query), location).href])));
  const groups = Map.groupBy(alerts, ({ labels }) => labels.alertname);
  return [...groups].map(([alertname, those]) => ({
    labels: { alertname },
    receiver: { name: "" },
    alerts: those.map((alert) => ({ ...alert, generatorURL: links.get(keyOf(alert.labels)), startsAt: alert.activeAt, fingerprint: JSON.stringify(alert.labels), status: { state: "active" } })),
  }));
}

/**
 * What the journal says last of each receiver and group: [{time, error}], one for each way in which the receiver is told; and of those who
 * were told in its place.
 */
const inPlaceOf = (name) => `in place of ${name}`;
function lastTold(journal) {
  const told = new Map();
  for (const entry of journal) {
    const key = (entry.insteadOf ? inPlaceOf(entry.insteadOf) : entry.receiver) + keyOf(entry.labels);
    const known = told.get(key) ?? [];
    if (!known.some(({ integration }) => integration === entry.integration)) told.set(key, [...known, entry]);
  }
  return told;
}

async function load(filters) {
  const [rules, receivers, journal, external, definitions, routes, otherTenants] = await Promise.all([
    api("alerts", inRegions()), alertmanager("receivers"), api("notification_log", { ...inRegions(), limit: JOURNAL }), externalAlertmanagers(),
    api("rules", { ...inRegions(), type: "alert", exclude_alerts: true }), loadRoutes({}), otherTenantsNote("alerts"),
  ]);
  const alerts = rules.data.alerts;
  const selected = alerts.filter(alertTest(filters.filter.join(",")));
  const tells = receivers.length > 0 || Boolean(routes?.isHidden) || regions.names.length > 0;
  const listed = tells ? await alertmanager("alerts/groups", { params: { ...inRegions(), ...filters } }) : [];
  const groups = listed.filter((group) => !group.external);
  // Other stores have no Alertmanager API.
  const grouped = new Set(groups.map(({ labels }) => labels.__region__));
  const addsRules = !tells || (regions.names.length > 0 && !filters.receiver.length);
  const ungrouped = selected.filter(({ state, labels }) => addsRules && state === "firing" && !grouped.has(labels.__region__));
  if (ungrouped.length) groups.push(...byName(ungrouped, (await api("rules", { ...inRegions(), type: "alert" })).data.groups));
  return {
    groups: sorted(groups),
    external,
    otherTenants,
    holds: await loadHolds(definitions.data.groups),
    pending: selected.filter(({ state }) => state === "pending"),
    ofRules: Map.groupBy(alerts, ({ labels }) => labels.alertname),
    tells,
    told: lastTold(journal.data),
  };
}

/** Why nobody is told of an alert. */
function mutedPills({ status: { silencedBy = [], inhibitedBy = [], mutedBy = [] } }) {
  return [
    silencedBy.length ? el("a", { class: "pill info", href: `silences?search=${encodeURIComponent(silencedBy[0])}` }, "silenced") : null,
    inhibitedBy.length ? pill("info", "inhibited by another alert") : null,
    mutedBy.length ? pill("info", `muted: ${mutedBy.join(", ")}`) : null,
  ];
}

/** Who is told of a group, and whether that went well last time. */
function toldNodes({ labels, receivers }, told) {
  return receivers.map((name) => {
    const last = told.get(name + keyOf(labels));
    const href = `notifications?search=${encodeURIComponent(name)}`;
    if (!last) return el("span", { class: "soft" }, `notifies ${name}`);
    const other = told.get(inPlaceOf(name) + keyOf(labels))?.find(({ error, time }) => !error && Date.parse(time) >= Date.parse(last[0].time));
    if (other) return el("a", { class: "pill warn", href }, `notified ${other.receiver} instead of ${name}`);
    if (last.some(({ error }) => error)) return el("a", { class: "pill bad", href }, `failed to notify ${name}`);
    return el("a", { class: "soft plain", href }, `notified ${name} at ${moment(last[0].time)}`);
  });
}

/** How bad an alert is as a pill, and its labels without that one. */
const SEVERITY = ["severity", "priority"];
function severityOf(labels) {
  const name = SEVERITY.find((one) => labels[one] !== undefined);
  const { [name]: text, ...others } = labels;
  return [text === undefined ? null : pill(["bad", "warn", ""][weight(labels)], text), others];
}

const sinceCell = (time) => cell(el("b", {}, roughly(Date.now() - new Date(time))), el("div", { class: "soft" }, moment(time)));

/** A sent alert also has the external labels. */
const isSameAlert = (ofRule, sent) => Object.entries(ofRule.labels).every(([name, value]) => sent.labels[name] === value);

/** Why an alert keeps its state, if it is held. */
function heldNode(alert, ofRules) {
  const reason = alert.held ?? ofRules.get(alert.labels.alertname)?.find((ofRule) => ofRule.held && isSameAlert(ofRule, alert))?.held;
  return reason ? el("div", { class: "soft" }, pill("warn", "held"), " ", reason) : null;
}

/** What an alert says; one that says nothing shows its value, where a rule of this server (`ofRules`) gives it. */
function says(alert, ofRules) {
  const summary = summaryOf(alert);
  if (summary) return summary;
  const found = ofRules.get(alert.labels.alertname)?.find((ofRule) => isSameAlert(ofRule, alert));
  return found ? `value ${formatNumber(numberOf(found.value))}` : "";
}

function groupCard(group, { told, ofRules }, { silence, opened, redraw, isChosen }, few) {
  const tells = group.receivers.length > 0;
  const { key, labels, alerts } = group;
  const [common, own] = commonOf(alerts.map((alert) => alert.labels));
  const { alertname, ...rest } = common;
  const [severity, others] = severityOf(rest);
  // What all say stands once, above them.
  const [said, ownSaid] = alerts.length > 1 ? commonOf(alerts.map(({ annotations, generatorURL }) => ({ ...annotations, generatorURL }))) : [{}, (all) => all];
  // What a group is told apart by is what a silence of all of it matches; the rest is offered.
  const matchers = matchersOf(common).map((matcher) => ({ ...matcher, off: Object.keys(labels).length > 0 && !Object.hasOwn(labels, matcher.name) && !isChosen(matcher.name) }));
  const about = ({ generatorURL, ...annotations }, alert) =>
    aboutNodes({ annotations, generatorURL }, summaryOf(alert), ofRules.has(alert.labels.alertname) ? alert.startsAt : null);
  const [shown, more] = some(alerts, few, key, opened, redraw);
  const rows = shown.map((alert) => [
    sinceCell(alert.startsAt),
    el("td", { class: "what" }, mutedPills(alert), el("div", {}, says(alert, ofRules)), heldNode(alert, ofRules), about(ownSaid({ ...alert.annotations, generatorURL: alert.generatorURL }), alert), badges(own(alert.labels))),
    el("td", { class: "buttons" }, whatChangedLink(alert, Date.parse(alert.startsAt)), !tells || alert.status.silencedBy?.length ? null : el("button", { type: "button", class: "small", "data-key": alert.fingerprint + key, onclick: () => silence(matchersOf(alert.labels)), ...disabledWithout("silence") }, "Silence")),
  ]);
  const all = tells && alerts.length > 1
    ? el("button", { type: "button", class: "small", "data-key": key, onclick: () => silence(matchers), ...disabledWithout("silence") }, `Silence all ${alerts.length.toLocaleString()}`)
    : null;
  return el("section", { class: "card alerts stack" },
    el("div", { class: "head" }, el("h2", {}, alertname ?? "Alerts", " ", severity), badges(others),
      tells ? el("span", { class: "told" }, toldNodes(group, told)) : null, all),
    about(said, alerts.at(-1)),
    table(["Since", "Alert", ""], rows), more);
}

function pendingCard(alerts, ofRules, { opened, redraw }) {
  const [shown, more] = some(alerts.toSorted((a, b) => weight(a.labels) - weight(b.labels)), FEW, "pending", opened, redraw);
  const rows = shown.map((alert) => {
    const { alertname, ...rest } = alert.labels;
    const [severity, labels] = severityOf(rest);
    return [sinceCell(alert.activeAt), el("td", { class: "what" }, el("b", {}, alertname), " ", severity, el("div", {}, says(alert, ofRules)), heldNode(alert, ofRules), aboutNodes(alert, summaryOf(alert)), badges(labels)),
      el("td", { class: "buttons" }, whatChangedLink(alert, Date.parse(alert.activeAt)))];
  });
  return el("section", { class: "card alerts stack" }, el("h2", {}, "Pending: these fire if their condition keeps holding"), table(["Since", "Alert", ""], rows), more);
}

export async function alertsPage(main) {
  const address = new URLSearchParams(location.search);
  const filters = Object.fromEntries(OF_API.map((name) => [name, address.getAll(name)]));
  // Alertmanager's links have one filter in braces; its API takes one matcher per parameter.
  filters.filter = filters.filter.flatMap((text) => parseMatchers(text)?.map(filterOf) ?? text);
  const narrowed = OF_API.flatMap((name) => filters[name].map((value) => `${name} ${value}`));
  const search = el("input", { class: "wide", type: "search", placeholder: "Search: words, or severity=critical", "aria-label": "Search", oninput: () => apply() });
  const muted = el("input", { type: "checkbox", onchange: () => apply() });
  const readControls = () => {
    const params = new URLSearchParams(location.search);
    search.value = params.get("search") ?? "";
    muted.checked = ["silenced", "inhibited", "muted"].some((name) => params.get(name) === "true");
  };
  readControls();
  const selection = labelSelection(() => {
    readControls();
    page.redraw();
  });
  const said = el("div", {});
  const box = el("div", {});
  const doing = {
    silence: (matchers) => openSilence({ matchers }, saySilenced(said, () => page.look())),
    opened: new Set(),
    redraw: () => page.redraw(),
    choose: selection.choose,
    isChosen: selection.has,
  };
  const title = document.title;

  const draw = (known) => {
    const { groups, pending, tells, ofRules, external, holds } = known;
    const tests = [selection.test(), alertTest(search.value)];
    const fits = (alert) => tests.every((test) => test(alert));
    const distinct = (wanted) => new Set(groups.flatMap(({ alerts }) => alerts.filter(wanted).map(({ fingerprint }) => fingerprint))).size;
    const [firing, mutedCount] = [distinct((alert) => !isMuted(alert)), distinct(isMuted)];
    document.title = firing ? `(${firing}) ${title}` : title;
    const fitting = groups.flatMap((group) => {
      const alerts = group.alerts.filter((alert) => fits(alert) && (muted.checked || !isMuted(alert))).sort((a, b) => Date.parse(b.startsAt) - Date.parse(a.startsAt));
      return alerts.length ? [{ ...group, alerts }] : [];
    });
    const [shown, moreGroups] = some(fitting, FEW, "groups", doing.opened, doing.redraw);
    const few = Math.max(MIN_ROWS, Math.min(FEW, Math.floor(FIRST_ROWS / shown.length)));
    const cards = shown.map((group) => groupCard(group, known, doing, few));
    const soon = pending.filter(fits);
    // An alert is in a group of each of its routes.
    const listed = [...new Map(fitting.flatMap(({ alerts }) => alerts.map((alert) => [alert.fingerprint, alert]))).values(), ...soon];
    const countsTitle = alertCount(listed.length) + (soon.length ? `, ${soon.length.toLocaleString()} of them pending` : "");
    const nothing = firing || narrowed.length ? "No alerts match." : quorumIsLost() ? "Unknown: rules are not evaluated without a quorum."
      : holds.length ? "No alerts are firing, but held rules may hide some."
      : regions.missing().length ? "No alerts are firing in the regions that responded." : "No alerts are firing.";
    return [
      known.otherTenants,
      externalNote(external),
      ...holds.map(({ text, canEnd }) => note("warn", text, " ", el("a", { href: "rules?problems=1" }, "Show rules"), " ", canEnd && endWaitButton(said, () => page.look()))),
      tells || external.length ? null : note("warn", "No notifications are sent by Isobar itself: the configuration has no ", el("code", {}, "isobar: {alertmanager_file: …}"), ". This node knows no external Alertmanager either."),
      el("p", { class: "figures-line" }, pill(firing ? "bad" : quorumIsLost() || holds.length || regions.missing().length ? "warn" : "good", `${firing.toLocaleString()} firing`), " ", pill("", `${mutedCount.toLocaleString()} muted`), " ", pill(pending.length ? "warn" : "", `${pending.length.toLocaleString()} pending`)),
      selection.trail(),
      listed.length > FEW ? countsCard(countsTitle, listed, doing) : null,
      ...(cards.length ? cards : [el("div", { class: "card empty" }, nothing)]),
      moreGroups && el("div", { class: "card more-groups" }, `${(fitting.length - shown.length).toLocaleString()} more groups are not shown. `, moreGroups),
      soon.length ? pendingCard(soon, ofRules, doing) : null,
    ].filter(Boolean);
  };

  function apply() {
    const next = new URLSearchParams();
    for (const name of OF_API) for (const value of filters[name]) next.append(name, value);
    if (search.value) next.set("search", search.value);
    if (muted.checked) next.set("silenced", "true");
    selection.keepIn(next);
    setAddress(next);
    page.redraw();
  }

  main.replaceChildren(said,
    narrowed.length ? note("info", `Only alerts of ${narrowed.join(", ")}. `, el("a", { href: "alerts" }, "Show all")) : "",
    el("div", { class: "controls" }, search, el("label", {}, muted, "Show muted")), box);
  const page = live(box, AGAIN_MS, () => load(filters), draw);
  await page.first;
}
