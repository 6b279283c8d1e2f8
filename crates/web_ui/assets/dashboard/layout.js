// Arranges the panels of a dashboard in rows on a grid of 24 columns, and repeats them by variables.

import { panelsOfRows } from "./legacy.js";

const COLUMNS = 24;
const MAX_REPEATS = 100;

const inOrder = (panels) => panels.map((panel) => ({ ...panel, gridPos: { x: 0, y: 0, w: 12, h: 8, ...panel.gridPos } }))
  .sort(({ gridPos: a }, { gridPos: b }) => a.y - b.y || a.x - b.x);

/** For each repetition, the variables that it fixes: a list of [name, variable]. */
function repetitions({ repeat }, scope, warn) {
  // The row of a V2 dashboard repeats by the variables of all rows and tabs around it.
  if (Array.isArray(repeat)) {
    const all = repeat.reduce((outer, name) => outer.flatMap((fixed) => repetitions({ repeat: name }, scope, warn).map((own) => [...fixed, ...own])).slice(0, MAX_REPEATS + 1), [[]]);
    if (all.length > MAX_REPEATS) warn(`Only the first ${MAX_REPEATS} combinations of ${repeat.join(" and ")} are shown.`);
    return all.slice(0, MAX_REPEATS);
  }
  const variable = scope.get(repeat);
  if (!variable?.texts?.length) return [[]];
  if (variable.values.length > MAX_REPEATS) warn(`Only the first ${MAX_REPEATS} of ${variable.values.length} values of ${repeat} are shown.`);
  return variable.values.slice(0, MAX_REPEATS).map((value, at) => [[repeat, { values: [value], texts: [variable.texts[at]], isMulti: variable.isMulti, variable: variable.variable }]]);
}

/** As in Grafana, each panel moves up as far as it can. */
function placed(panels, scope, ofRow, warn) {
  const bottoms = Array(COLUMNS).fill(0);
  return inOrder(panels).flatMap((panel) => repetitions(panel, new Map([...scope, ...ofRow]), warn).map((own, at, all) => {
    let { x, w } = panel.gridPos;
    if (all.length > 1 && panel.repeatDirection !== "v") {
      const perRow = Math.min(all.length, panel.maxPerRow || 4);
      w = Math.floor(COLUMNS / perRow);
      x = (at % perRow) * w;
    }
    w = Math.max(1, Math.min(Math.round(w), COLUMNS));
    x = Math.max(0, Math.min(Math.round(x), COLUMNS - w));
    const [y, h] = [Math.max(...bottoms.slice(x, x + w)), Math.max(1, Math.round(panel.gridPos.h))];
    bottoms.fill(y + h, x, x + w);
    return { panel, fixed: [...ofRow, ...own], x, y, w, h };
  }));
}

/** [{title, collapsed, fixed, cells: [{panel, fixed, x, y, w, h}]}]; the panels above the first row have no title. */
export function layOut(dashboard, scope, warn) {
  const rows = [{ panels: [] }];
  const panels = dashboard.panels?.length ? dashboard.panels : panelsOfRows(dashboard.rows ?? []);
  // Old versions of Grafana saved the repetitions too.
  const originals = (all) => (all ?? []).filter((panel) => !panel.repeatPanelId);
  for (const panel of inOrder(originals(panels))) {
    if (panel.type === "row") rows.push({ ...panel, panels: originals(panel.panels) });
    else rows.at(-1).panels.push(panel);
  }
  return rows.filter((row) => row.panels.length).flatMap((row) =>
    repetitions(row, scope, warn).map((fixed) => ({ title: row.title, collapsed: row.collapsed, fixed, cells: placed(row.panels, scope, fixed, warn) })));
}
