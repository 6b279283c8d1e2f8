// @ts-check
// Resolves the panels that refer to others: library panels, and panels that reuse the queries of another panel.

/** @typedef {Record<string, any>} Json */

/**
 * Replaces each panel, including those in collapsed rows.
 * @param {Json[]} panels
 * @param {(panel: Json) => Json} change
 * @returns {Json[]}
 */
const mapPanels = (panels, change) =>
  panels.map((panel) =>
    panel.type === "row" ? { ...panel, panels: mapPanels(panel.panels ?? [], change) } : change(panel),
  );

/** @param {Json} owner */
const usesOtherPanel = ({ datasource }) => (datasource?.uid ?? datasource) === "-- Dashboard --";

/**
 * A reference that cannot be resolved stays, and its panel says that it is not supported.
 * @param {Json} dashboard A dashboard in the classic model.
 * @returns {Json}
 */
export function withResolvedReferences(dashboard) {
  if (!dashboard.panels) return dashboard;
  // An export for another Grafana instance includes its library panels.
  const library = new Map(Object.values(dashboard.__elements ?? {}).map(({ uid, model }) => [uid, model]));
  const panels = mapPanels(dashboard.panels, (panel) => {
    const model = panel.libraryPanel && library.get(panel.libraryPanel.uid);
    return model ? { ...panel, ...model, id: panel.id, gridPos: panel.gridPos } : panel;
  });

  const byId = new Map(panels.flatMap((panel) => panel.panels ?? panel).map((panel) => [panel.id, panel]));
  /** @param {Json} panel */
  function withQueries(panel) {
    const [target, ...others] = panel.targets ?? [];
    if (!target || others.length || ![panel, target].some(usesOtherPanel)) return panel;
    const source = byId.get(target.panelId);
    // A repeated panel has other results in each repetition.
    if (!source || source.repeat || (target.topic ?? "series") !== "series") return panel;
    const { datasource, targets, interval, maxDataPoints, timeFrom, timeShift } = source;
    const transformations = [target.withTransforms && source.transformations, panel.transformations].flatMap(
      (one) => one || [],
    );
    return { ...panel, datasource, targets, interval, maxDataPoints, timeFrom, timeShift, transformations };
  }
  return { ...dashboard, panels: mapPanels(panels, withQueries) };
}
