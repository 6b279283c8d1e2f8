// The page at `notifications`: who was told what, when, and how that went.

import { moment } from "./alert.js";
import { api, el, note } from "./base.js";
import { live } from "./live.js";
import { cell, code, pill, table } from "./parts.js";
import { inRegions, setAddress } from "./region_filter.js";
import { badges } from "./series.js";

const AGAIN_MS = 10e3;
const MOST = 500;

export async function notificationsPage(main) {
  const address = new URLSearchParams(location.search);
  const search = el("input", { class: "wide", type: "search", placeholder: "Search: receiver, label, error", "aria-label": "Search", oninput: () => apply() });
  const failed = el("input", { type: "checkbox", onchange: () => apply() });
  search.value = address.get("search") ?? "";
  failed.checked = address.get("failed") === "true";
  const box = el("div", {});

  const rowsOf = (one) => {
    const row = [
      cell(el("b", {}, moment(one.time))),
      cell(one.receiver, el("div", { class: "soft" }, one.integration, one.region ? `, from ${one.region}` : null, one.insteadOf ? `, instead of ${one.insteadOf}` : null)),
      one.labels ? el("td", { class: "what" }, badges(one.labels)) : code(one.groupKey),
      cell(one.reason),
      cell([[one.firing, "firing"], [one.resolved, "resolved"]].filter(([count]) => count).map(([count, what]) => `${count.toLocaleString()} ${what}`).join(", ")),
      cell(one.error ? pill("bad", "failed") : pill("good", "delivered"), one.attempts > 1 ? el("span", { class: "soft" }, ` after ${one.attempts} attempts`) : null),
    ];
    return one.error ? [row, [el("td", { class: "said", colspan: 6 }, note("bad", one.error))]] : [row];
  };
  const load = async () => (await api("notification_log", { ...inRegions(), limit: MOST, search: search.value, failed: failed.checked || undefined })).data;
  const draw = (entries) => {
    if (!entries.length) return el("div", { class: "card empty" }, search.value || failed.checked ? "No notifications match." : "No notifications have been sent yet.");
    return [el("section", { class: "card stack" }, table(["Time", "Receiver", "Group", "Reason", "Alerts", "Result"], entries.flatMap(rowsOf))),
      ...(entries.length < MOST ? [] : [note("info", `Only the last ${MOST} are shown: search for the others.`)])];
  };
  function apply() {
    const next = new URLSearchParams();
    if (search.value) next.set("search", search.value);
    if (failed.checked) next.set("failed", "true");
    setAddress(next);
    page.look();
  }
  main.replaceChildren(el("div", { class: "controls" }, search, el("label", {}, failed, "Failed only")), box);
  const page = live(box, AGAIN_MS, load, draw);
  await page.first;
}
