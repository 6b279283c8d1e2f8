// @ts-check
// The charts of the incident page: one line, a dashed level to compare it with, the period, and new versions.

import { api, el, errorNote } from "../base.js";
import { scaleOf } from "../dashboard/axes.js";
import { formatValue } from "../dashboard/units.js";
import { frame } from "../frame.js";
import { numberOf } from "../series.js";
import { rolloutTimes } from "./words.js";

/**
 * @typedef {object} Drawing
 * @property {string} expr
 * @property {Record<string, string>} [labels] Those of the series to draw, if the expression has several.
 * @property {string} label
 * @property {string} unit
 * @property {{value: number, color: string}} [level]
 * @property {import("./search.js").Search} search
 * @property {(start: number, end: number) => void} select
 */

const POINTS = 150;

/**
 * @param {Drawing} drawing
 * @param {number} step In seconds.
 * @returns {Promise<[number, number][]>}
 */
async function loadPoints({ expr, labels = {}, search: { view } }, step) {
  const end = view.end / 1000;
  const start = end - Math.floor((end - view.start / 1000) / step) * step;
  const { data } = await api("query_range", { query: expr, start, end, step }, { post: true });
  /** @type {{metric: Record<string, string>, values?: [number, string][]}[]} */
  const result = data.result;
  const own = result.find(({ metric }) => Object.entries(labels).every(([name, value]) => metric[name] === value));
  return (own?.values ?? []).flatMap(([time, text]) => {
    const value = numberOf(text);
    return Number.isFinite(value) ? [[time * 1000, value]] : [];
  });
}

/**
 * @param {Drawing} drawing
 * @param {[number, number][]} points
 * @param {number} step In ms.
 */
function draw({ label, unit, level, search, select }, points, step) {
  const axis = [{ field: { config: { unit } }, custom: {}, bases: [], tops: points.map(([, value]) => value) }];
  let share = (/** @type {number} */ value) => value;

  /** @param {number} height */
  function marks(height) {
    const scale = scaleOf(axis, height, level ? [level.value] : []);
    share = scale.share;
    return scale.marks;
  }

  /**
   * @param {CanvasRenderingContext2D} c
   * @param {any} area
   */
  function paint(c, area) {
    /** @type {(color: string, dashes: number[], ...corners: number[][]) => void} */
    const line = (color, dashes, ...corners) => {
      c.strokeStyle = area.color(color);
      c.setLineDash(dashes);
      c.beginPath();
      for (const [x, y] of corners) c.lineTo(x, y);
      c.stroke();
    };
    const left = area.x(search.start * 1000);
    c.fillStyle = area.color("accent");
    c.globalAlpha = 0.07;
    c.fillRect(left, area.top, area.right - left, area.bottom - area.top);
    c.globalAlpha = 1;
    for (const time of rolloutTimes(search)) {
      const x = area.x(time * 1000);
      line("call", [2, 3], [x, area.top], [x, area.bottom]);
    }

    c.lineWidth = 1.5;
    if (level) line(level.color, [6, 6], ...[area.left, area.right].map((x) => [x, area.y(share(level.value))]));
    c.lineCap = "round";
    points.forEach(([time, value], position) => {
      const previous = position && time - points[position - 1][0] < 1.5 * step ? points[position - 1] : [time - 1, value];
      line("accent", [], [area.x(previous[0]), area.y(share(previous[1]))], [area.x(time), area.y(share(value))]);
    });
  }

  /**
   * @param {CanvasRenderingContext2D} _
   * @param {any} area
   * @param {{x: number} | null} pointer
   */
  function hover(_, area, pointer) {
    const point = pointer && points.find(([time]) => Math.abs(time - area.time(pointer.x)) <= step / 2);
    return point ? { time: point[0], rows: [el("b", {}, formatValue(point[1], unit))] } : null;
  }

  return frame({ label, ...search.view, zoom: select, inside: { marks, paint, hover } }).node;
}

/**
 * Returns an element at once, and fills it when the values have loaded.
 * @param {Drawing} drawing
 */
export function smallChart(drawing) {
  const { view } = drawing.search;
  const step = Math.max(1, Math.ceil((view.end - view.start) / 1000 / POINTS));
  const node = el("div", { class: "small-chart", "aria-busy": "true" });
  loadPoints(drawing, step)
    .then((points) => (points.length ? draw(drawing, points, step * 1000) : el("p", { class: "hint" }, "No values.")))
    .catch((error) => errorNote(error))
    .then((content) => {
      node.replaceChildren(content);
      node.ariaBusy = null;
    });
  return node;
}
