// The page at `top-queries`: the slowest and most frequent recent queries of the cluster.

import { api, el, note } from "./base.js";
import { formatValue } from "./dashboard/units.js";
import { pageOf } from "./link.js";
import { live } from "./live.js";
import { card, cell, copyButton, empty, some, table } from "./parts.js";
import { inked } from "./series.js";
import { formatDuration } from "./time.js";

const AGAIN_MS = 10e3;
const RANKINGS = { slowest: "Slowest", mostFrequent: "Most frequent", mostTime: "Most time in total" };
const FIGURES = {
  Range: (one) => (one.rangeSeconds ? formatDuration(one.rangeSeconds * 1000) : "instant"),
  Runs: (one) => one.count.toLocaleString(),
  Failed: (one) => one.failures.toLocaleString(),
  Slowest: (one) => formatValue(one.maxMicroseconds, "µs"),
  Total: (one) => formatValue(one.totalMicroseconds, "µs"),
  Samples: (one) => formatValue(one.maxSamples, "short"),
};

const rowOf = (one, onBlock) => [
  el("td", { class: "mono" }, el("a", { class: "plain clip", title: "Explain this query", href: pageOf(one.query, { tab: "explain", instant: !one.rangeSeconds, range: one.rangeSeconds * 1000 || 36e5 }) }, inked(one.query))),
  cell([one.user, one.address, one.tenant !== "anonymous" && `tenant ${one.tenant}`, one.dashboard && `dashboard ${one.dashboard}`].filter(Boolean).join(", "),
    el("div", { class: "soft clip", title: one.userAgent }, one.userAgent)),
  ...Object.entries(FIGURES).map(([caption, text]) => el("td", { class: "num", "data-caption": caption.toLowerCase() }, text(one))),
  cell(el("button", { type: "button", class: "small", title: "Show the configuration that blocks this query", onclick: () => onBlock(one) }, "Block …")),
];

export async function topQueriesPage(main) {
  const opened = new Set();
  let blockConfig = null;
  const showBlockConfig = (query) => {
    blockConfig = query.blockConfig;
    page.redraw();
    main.querySelector("pre")?.focus();
  };
  const draw = ({ data, warnings = [] }) => el("div", { class: "stack top" }, warnings.map((text) => note("warn", text)),
    blockConfig && card(["Block a query ", copyButton(blockConfig)],
      el("p", { class: "soft" }, "Merge this into the configuration file of every node and reload. Rules are never blocked."),
      el("pre", { class: "text", tabindex: 0 }, blockConfig)),
    Object.entries(RANKINGS).map(([key, title]) => {
      const [shown, more] = some(data[key], 8, key, opened, () => page.redraw());
      return card(title, shown.length ? table(["Query", "Client", ...Object.keys(FIGURES).map((caption) => `#${caption}`), "Action"], shown.map((one) => rowOf(one, showBlockConfig))) : empty("No queries yet."), more);
    }),
    el("p", { class: "hint" }, "Queries of the last 30 to 60 minutes. See also ", el("a", { href: "status" }, "active queries"), " and ", el("a", { href: "rules" }, "rules"), "."));
  const page = live(main, AGAIN_MS, () => api("status/top_queries", { all_tenants: true }), draw);
  await page.first;
}
