// Starts the page that the address names. Plain DOM and modules, no build step; every address is relative to the page's own,
// so that any prefix works.

import { alertHistoryPage } from "./alert_history.js";
import { tenantOfAlerts, tenantOfIncident } from "./alert_owners.js";
import { alertsPage } from "./alerts.js";
import { followBanners } from "./banner.js";
import { $, api, changed, el, errorNote, isDark, store, theme } from "./base.js";
import { cardinalityPage } from "./cardinality.js";
import { clusterPage } from "./cluster.js";
import { dashboardsPage } from "./dashboards.js";
import { definitionsPage } from "./definitions.js";
import { setEntityLabels } from "./entity.js";
import { haPage } from "./ha.js";
import { homePage } from "./home.js";
import { incidentPage } from "./incident.js";
import { manualPage } from "./manual.js";
import { metricsPage } from "./metrics_browser.js";
import { newAlertPage } from "./new_alert.js";
import { notificationsPage } from "./notifications.js";
import { configPage, flagsPage, statusPage, storagePage } from "./pages.js";
import { loading, menu } from "./parts.js";
import { ofOwnCluster, overAvailableRegions } from "./own_region.js";
import { graphPage } from "./query.js";
import { sharing } from "./region_choice.js";
import { overRegions } from "./region_filter.js";
import { regionsPage } from "./regions.js";
import { rejectionsPage } from "./rejections.js";
import { routingPage } from "./routing.js";
import { rulesPage } from "./rules.js";
import { servicesPage } from "./services.js";
import { silencesPage } from "./silences.js";
import { slosPage } from "./slos.js";
import { discoveryPage, targetsPage } from "./targets.js";
import { tenant, withTenant } from "./tenant.js";
import { tenantSelector } from "./tenant_selector.js";
import { isUtc, setUtc } from "./time.js";
import { topQueriesPage } from "./top_queries.js";
import { isRestricted, tenantToShow, user } from "./user.js";

/** The pages by task: path, title, what draws it, and its documentation. The server has the same paths (ui.rs). */
const PAGES = {
  Monitor: [
    ["home", "Home", overAvailableRegions(homePage), "operate/web-ui.md#home-page"],
    ["dashboards", "Dashboards", dashboardsPage, "operate/dashboards.md"],
    ["services", "Services", overAvailableRegions(servicesPage), "operate/services.md"],
    ["slos", "SLOs", overAvailableRegions(slosPage), "operate/slos.md"],
  ],
  Explore: [
    ["graph", "Query", graphPage, "operate/web-ui.md#queries"],
    ["metrics-browser", "Metrics", metricsPage, "operate/services.md#metrics-browser"],
    ["cardinality", "Cardinality", ofOwnCluster(cardinalityPage), "operate/cardinality.md"],
    ["tsdb-status", "Storage", ofOwnCluster(storagePage), "operate/storage.md"],
    ["top-queries", "Top queries", topQueriesPage, "operate/web-ui.md#slow-queries"],
  ],
  Alerting: [
    ["alerts", "Alerts", overRegions(alertsPage), "operate/web-ui.md#find-an-alert"],
    ["alert-history", "History", overAvailableRegions(overRegions(alertHistoryPage)), "operate/web-ui.md#alert-history"],
    ["incident", "What changed", overAvailableRegions(incidentPage), "operate/incidents.md"],
    ["silences", "Silences", overRegions(silencesPage), "operate/web-ui.md#silence-an-alert"],
    ["notifications", "Notifications", overRegions(notificationsPage), "reference/alerting.md"],
    ["rules", "Rules", overRegions(rulesPage), "reference/rules.md"],
    ["new-alert", "New alert", newAlertPage, "operate/new-alert.md"],
    ["definitions", "Shared definitions", definitionsPage, "operate/shared-definitions.md"],
    ["routing", "Routing", ofOwnCluster(routingPage), "reference/alerting.md"],
  ],
  Ingestion: [
    ["targets", "Targets", overRegions(targetsPage), "operate/troubleshooting.md"],
    ["service-discovery", "Discovery", discoveryPage, "reference/configuration.md"],
    ["rejections", "Rejections", ofOwnCluster(rejectionsPage), "reference/remote-write.md#rejections"],
    ["ha-pairs", "HA pairs", ofOwnCluster(haPage), "operate/ha-pairs.md"],
  ],
  System: [
    ["cluster", "Cluster", clusterPage, "operate/high-availability.md"],
    ["regions", "Regions", regionsPage, "operate/regions.md"],
    ["status", "Status", statusPage, "operate/troubleshooting.md"],
    ["config", "Configuration", configPage, "reference/configuration.md"],
    ["flags", "Flags", flagsPage, "reference/flags.md"],
    ["manual", "Manual", manualPage, "README.md"],
  ],
};

/** Pages that are tabs of the first one, which alone is in the menus. */
const TABS = [["cardinality", "tsdb-status"], ["status", "config", "flags"]];
/** Pages that can show several tenants at once. */
const FOR_UNIONS = ["graph", "rules", "incident"];

/** Whether a page has anything to show to this user, with these `settings` of the node. */
function isOffered(path, { hasHaPairs = true, hasRegions = true }) {
  if (["cluster", "regions", "config", "flags"].includes(path) && isRestricted()) return false;
  return { "ha-pairs": hasHaPairs, regions: hasRegions, definitions: sharing.regions.length > 0 }[path] ?? true;
}

const links = (pages, current) => pages.map(([path, title]) => el("a", { href: path, "aria-current": path === current && "page" }, title));
const menuEntryOf = (path) => TABS.find((tabs) => tabs.includes(path))?.[0] ?? path;

/** A menu for each task, and beside them the pages of the current one. */
function navigation(here, settings) {
  const listed = (pages) => pages.filter(([path]) => path === menuEntryOf(path) && (path === here || isOffered(path, settings)));
  const isCurrent = (pages) => pages.some(([path]) => path === here);
  return [
    el("div", { class: "tasks" }, Object.entries(PAGES).map(([task, pages]) => menu(isCurrent(pages) ? el("b", {}, task) : task, links(listed(pages))))),
    el("div", { class: "siblings" }, links(listed(Object.values(PAGES).find(isCurrent)), menuEntryOf(here))),
  ];
}

function tabsOf(here, settings) {
  const tabs = Object.values(PAGES).flat().filter(([path]) => menuEntryOf(path) === menuEntryOf(here) && isOffered(path, settings));
  return tabs.length > 1 ? el("div", { class: "templates tabs" }, links(tabs, here)) : "";
}

/** Loads the user and the node's settings, and selects the tenant. Returns the settings. */
async function loadSession(here) {
  // The page itself reports a node that fails. Until the user is known, the server decides what is allowed.
  const [session, settings] = await Promise.all(["status/user", "status/ui"].map((path) => api(path).catch(() => null)));
  Object.assign(user, session?.data);
  Object.assign(sharing, settings?.data?.sharing);
  setEntityLabels(settings?.data?.entityLabels);
  const params = new URLSearchParams(location.search);
  const requested = params.get("tenant") ?? (await { alerts: tenantOfAlerts, silences: tenantOfAlerts, incident: tenantOfIncident }[here]?.(params)) ?? null;
  tenant.name = session ? tenantToShow(requested, FOR_UNIONS.includes(here)) : (params.get("tenant") ?? "");
  if (tenant.name && tenant.name !== params.get("tenant")) {
    params.set("tenant", tenant.name);
    history.replaceState(null, "", `?${params}${location.hash}`);
  }
  $("help").before(tenantSelector(FOR_UNIONS.includes(here)) ?? "");
  document.querySelector(".brand").href = withTenant("home");
  return settings?.data ?? {};
}

function buttons() {
  theme(store.get("dark", matchMedia("(prefers-color-scheme: dark)").matches));
  $("theme").addEventListener("click", () => {
    store.set("dark", !isDark());
    theme(!isDark());
  });
  const zone = $("zone");
  const name = () => (zone.textContent = isUtc() ? "UTC" : "Local time");
  name();
  zone.addEventListener("click", () => {
    setUtc(!isUtc());
    name();
    changed("zone");
  });
}

/** Where a link of Alertmanager's form leads, such as `#/alerts?receiver=team`: people have them in templates of messages. */
function fromAlertmanager(hash) {
  const [, page, rest, query] = /^#\/(alerts|silences)(?:\/([^?]*))?(?:\?(.*))?$/.exec(hash) ?? [];
  if (!page) return null;
  const params = new URLSearchParams([...new URLSearchParams(location.search), ...new URLSearchParams(query)]);
  if (rest === "new") params.set("new", 1);
  else if (rest) params.set("search", rest.split("/")[0]);
  return `${page}?${params}`;
}

async function start() {
  const page = fromAlertmanager(location.hash);
  if (page) return location.replace(page);
  buttons();
  const here = location.pathname.split("/").at(-1);
  const settings = await loadSession(here);
  document.querySelector("nav").append(...navigation(here, settings));
  $("main").before(tabsOf(here, settings));
  // Where the window is small, the navigation scrolls.
  document.querySelector("nav [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
  const [, title, draw, help] = Object.values(PAGES).flat().find(([path]) => path === here);
  $("help").href = withTenant(`manual?page=${help}`);
  document.querySelector("h1").append(title);
  document.title = here === "graph" ? "Isobar" : `${title} – Isobar`;
  followBanners();
  const main = $("main");
  main.replaceChildren(loading());
  try {
    await draw(main);
  } catch (error) {
    main.replaceChildren(errorNote(error));
  }
}

/** "/" leads to the field that a page begins with, as in many other places. */
function keys(event) {
  const typing = event.target.closest("input:not([type=checkbox]), textarea, select, dialog");
  const field = document.querySelector("main input[type=search], main textarea");
  if (event.key !== "/" || event.ctrlKey || event.altKey || event.metaKey || typing || !field) return;
  event.preventDefault();
  field.focus();
}

addEventListener("keydown", keys);
start();
