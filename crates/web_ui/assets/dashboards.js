// The page at `dashboards`: the list, or with `uid` one dashboard.

import { api, el, note } from "./base.js";
import { showDashboard } from "./dashboard/view.js";
import { card, cell, filter, pill, table } from "./parts.js";

export async function dashboardsPage(main) {
  const address = new URLSearchParams(location.search);
  const { data, warnings = [] } = await api("dashboards", { uid: address.get("uid") ?? "" });
  if (address.get("uid")) return showDashboard(main, { title: address.get("uid"), ...(data.dashboard ?? data) });
  const rows = data.toSorted((a, b) => a.title.localeCompare(b.title)).map(({ uid, title, tags, source }) =>
    [cell(el("a", { href: `dashboards?${new URLSearchParams({ uid })}` }, title)), cell((tags ?? []).map((tag) => [pill("", tag), " "])), el("td", { class: "soft what" }, source)]);
  const list = card("Dashboards", el("div", { class: "stack" }, table(["Title", "Tags", "Source"], rows)));
  main.replaceChildren(...warnings.map((text) => note("warn", `Skipped ${text}`)), filter([list], address.get("search") ?? ""), list,
    el("p", { class: "hint" }, "To add Grafana dashboards, list their JSON files in ", el("code", {}, "isobar.dashboards"), "."));
}
