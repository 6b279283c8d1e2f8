// The page at `graph`: one or more panels, as the address has them.

import { api, clock, el, note } from "./base.js";
import { fromLink, newPanel, toLink } from "./link.js";
import { queryOnlyRegion } from "./own_region.js";
import { panel } from "./panel.js";
import { saveQueriesControl } from "./saved_dashboards.js";
import { withTenant } from "./tenant.js";
import { formatDuration } from "./time.js";
import { isRestricted } from "./user.js";

const AWAY_MS = 30e3;

export async function graphPage(main) {
  const { panels: wanted, problems } = fromLink(location.search);
  const notes = el("div", {}, problems.map((text) => note("warn", text)));
  // The link of a local alert names the region in which its rule was evaluated.
  const region = new URLSearchParams(location.search).get("region");
  if (region) {
    await queryOnlyRegion(region);
    notes.append(note("info", `These queries read only the region ${region}. `, el("a", { href: `graph${toLink(wanted)}` }, "All regions")));
  }
  // Comes later than the panels, which stay where they are.
  const below = el("div", {});
  const box = el("div", {});
  const panels = [];

  const page = {
    /** Writes the panels into the address; what is only shown anew makes no step back. */
    changed(first) {
      const next = withTenant(toLink(panels.map(({ options }) => options)) + (region ? `&${new URLSearchParams({ region })}` : ""));
      if (next === location.search) return;
      if (first) history.replaceState(null, "", next);
      else history.pushState(null, "", next);
    },
    copy(one, expr) {
      add({ ...one.options, expr }, panels.indexOf(one) + 1).run();
    },
    remove(one) {
      panels.splice(panels.indexOf(one), 1);
      one.node.remove();
      if (panels.length) page.changed();
      else add(newPanel()).run();
      panels[0].focus();
    },
  };
  const add = (options, at = panels.length) => {
    const one = panel(options, page);
    box.insertBefore(one.node, panels[at]?.node ?? null);
    panels.splice(at, 0, one);
    return one;
  };

  const more = el("button", { type: "button", onclick: () => {
    const one = add(newPanel());
    one.run();
    one.focus();
  } }, "Add query");
  const save = saveQueriesControl(() => panels.map(({ options }) => options).filter(({ expr }) => expr));
  main.replaceChildren(notes, box, el("div", { class: "controls" }, more, save.controls), save.status, below);
  for (const options of wanted.length ? wanted : [newPanel()]) add(options);
  addEventListener("popstate", () => graphPage(main), { once: true });
  panels[0].focus();
  const settings = !isRestricted() && api("status/not_active").then(({ data }) => {
    if (!data.length) return;
    const title = `${data.length} ${data.length === 1 ? "setting of the configuration is" : "settings of the configuration are"} not active yet`;
    below.append(el("details", { class: "note warn" }, el("summary", {}, title), el("ul", {}, data.map((line) => el("li", {}, line)))));
  }, () => {});
  // Panels say themselves what went wrong.
  await Promise.all([settings, ...panels.map((one) => one.run("first"))]);
  if (Math.abs(clock.ahead) > AWAY_MS) {
    const [much, way] = [formatDuration(Math.abs(clock.ahead)), clock.ahead > 0 ? "behind" : "ahead of"];
    notes.append(note("warn", `The clock of this browser is ${much} ${way} the server's: "now" is the browser's. Set the end time manually, or fix the clock.`));
  }
}
