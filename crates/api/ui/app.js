// Starts the page that the address names. Plain DOM and modules, no build step; every address is relative to the page's own,
// so that any prefix works.

import { alertsPage } from "./alerts.js";
import { followBanners } from "./banner.js";
import { $, changed, el, errorNote, isDark, store, theme } from "./base.js";
import { cardinalityPage } from "./cardinality.js";
import { clusterPage } from "./cluster.js";
import { haPage } from "./ha.js";
import { notificationsPage } from "./notifications.js";
import { configPage, flagsPage, statusPage, storagePage } from "./pages.js";
import { loading } from "./parts.js";
import { graphPage } from "./query.js";
import { overRegions } from "./region_filter.js";
import { regionsPage } from "./regions.js";
import { rejectionsPage } from "./rejections.js";
import { rulesPage } from "./rules.js";
import { silencesPage } from "./silences.js";
import { discoveryPage, targetsPage } from "./targets.js";
import { isUtc, setUtc } from "./time.js";

/** All pages, in the order of the navigation: last part of the address, title, what draws it. The server has the same paths (ui.rs). */
const PAGES = [
  ["graph", "Query", graphPage],
  ["cluster", "Cluster", clusterPage],
  ["regions", "Regions", regionsPage],
  ["alerts", "Alerts", overRegions(alertsPage)],
  ["silences", "Silences", overRegions(silencesPage)],
  ["notifications", "Notifications", overRegions(notificationsPage)],
  ["rules", "Rules", overRegions(rulesPage)],
  ["targets", "Targets", overRegions(targetsPage)],
  ["service-discovery", "Discovery", discoveryPage],
  ["tsdb-status", "Storage", storagePage],
  ["cardinality", "Cardinality", cardinalityPage],
  ["rejections", "Rejections", rejectionsPage],
  ["ha-pairs", "HA pairs", haPage],
  ["config", "Configuration", configPage],
  ["flags", "Flags", flagsPage],
  ["status", "Status", statusPage],
];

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
  const params = new URLSearchParams(query);
  if (rest === "new") params.set("new", 1);
  else if (rest) params.set("search", rest.split("/")[0]);
  return `${page}?${params}`;
}

async function start() {
  const page = fromAlertmanager(location.hash);
  if (page) return location.replace(page);
  buttons();
  const here = location.pathname.split("/").at(-1);
  document.querySelector("nav").append(...PAGES.map(([path, title]) => el("a", { href: path, "aria-current": path === here ? "page" : undefined }, title)));
  // Where the window is small, the navigation scrolls.
  document.querySelector("nav [aria-current]")?.scrollIntoView({ block: "nearest", inline: "center" });
  const [, title, draw] = PAGES.find(([path]) => path === here);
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
