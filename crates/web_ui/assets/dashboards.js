// The page at `dashboards`: the list, or with `uid` one dashboard.

import { api, el, note } from "./base.js";
import { classicDashboard } from "./dashboard/exports.js";
import { withResolvedReferences } from "./dashboard/references.js";
import { showDashboard } from "./dashboard/view.js";
import { card, cell, filter, pill, table } from "./parts.js";
import { savedDashboardButtons, uploadControl } from "./saved_dashboards.js";

export async function dashboardsPage(main) {
  const address = new URLSearchParams(location.search);
  const { data, warnings = [] } = await api("dashboards", { uid: address.get("uid") ?? "" });
  if (address.get("uid")) {
    const dashboard = withResolvedReferences(classicDashboard(data));
    return showDashboard(main, { ...dashboard, title: dashboard.title || address.get("uid") });
  }
  const upload = uploadControl();
  const rows = data.toSorted((a, b) => a.title.localeCompare(b.title)).map(({ uid, title, tags, source }) =>
    [cell(el("a", { href: `dashboards?${new URLSearchParams({ uid })}` }, title)), cell((tags ?? []).map((tag) => [pill("", tag), " "])), el("td", { class: "soft what" }, source),
      el("td", { class: "buttons" }, source === "saved" && savedDashboardButtons(uid, upload.status))]);
  const list = card("Dashboards", el("div", { class: "stack" }, table(["Title", "Tags", "Source", ""], rows)));
  const search = filter([list], address.get("search") ?? "");
  search.append(upload.controls);
  main.replaceChildren(...warnings.map((text) => note("warn", `Skipped ${text}`)), search, upload.status, list,
    el("p", { class: "hint" }, "Upload a dashboard that Grafana has exported, save the panels of the query page, or list files in ", el("code", {}, "isobar.dashboards"), "."));
}
