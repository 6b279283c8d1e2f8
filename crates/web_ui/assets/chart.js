// Charts of floats: lines or stacked areas, and the legend that shows and hides them.

import { el, store } from "./base.js";
import { frame, niceStep } from "./frame.js";
import { questionAbout } from "./incident/offer.js";
import { podFirst } from "./label_order.js";
import { commonNote, formatNumber, formatTick, seriesNodes, shared } from "./series.js";

const COLORS = 12;
const NEAR = 8;

/** How the legend can be sorted: what of, name, title. */
const ORDERS = [["last", "Last", "Largest last value first"], ["max", "Max", "Largest value first"], ["", "Series", "Sort by labels"]];

const swatch = (color) => el("span", { class: `swatch c${color}` });

/** Puts series on top of each other: each point gets where its area begins and ends. */
function stack(series, hidden) {
  const sums = new Map();
  return series.map(({ points }, at) => (hidden.has(at) ? [] : points.map(([time, value]) => {
    const from = sums.get(time) ?? 0;
    const to = from + (Number.isFinite(value) ? value : 0);
    sums.set(time, to);
    return { time, value, from, to: Number.isFinite(value) ? to : NaN };
  })));
}

function boundsOf(lines, least, stacked) {
  let [low, high] = [Infinity, -Infinity];
  for (const { to } of lines.flat()) {
    if (to < low) low = to;
    if (to > high) high = to;
  }
  if (low > high) [low, high] = [0, 1];
  if (stacked) [low, high] = [Math.min(0, low), Math.max(0, high)];
  if (low === high) {
    const room = Math.abs(low) * 0.1 || 1;
    [low, high] = [low - room, high + room];
  }
  // Zero is worth showing when it is near.
  const nearZero = low >= 0 && low < (high - low) * 0.6;
  const room = (high - low) * 0.06;
  const bottom = least ?? (nearZero ? 0 : low - room);
  return [bottom, Math.max(high + room, bottom + Number.MIN_VALUE)];
}

/** The parts of a line that hang together: points further apart than `gap` do not. */
function* runs(line, gap) {
  let run = [];
  for (const point of line) {
    const whole = Number.isFinite(point.to);
    if (run.length && (!whole || point.time - run.at(-1).time > gap * 1.01)) {
      yield run;
      run = [];
    }
    if (whole) run.push(point);
  }
  if (run.length) yield run;
}

/** The point of a line that is nearest to a time. */
function nearest(line, time) {
  let [low, high] = [0, line.length - 1];
  while (low < high) {
    const middle = (low + high) >> 1;
    if (line[middle].time < time) low = middle + 1;
    else high = middle;
  }
  return low > 0 && time - line[low - 1].time < line[low].time - time ? line[low - 1] : line[low];
}

/**
 * A chart of `series` ([{metric, points: [[ms, value]]}]) from `start` to `end`, ms, with their legend. Points further apart
 * than `gap` ms are not joined. `least` is where the y axis begins, or null. `exemplars`: [{labels, time, value}]. `kept` is what
 * charts of the same series have in common: {hidden, colors}, a set and a map by series.
 */
export function chart({ series, start, end, gap, zoom, expr, stacked, least, exemplars, kept }) {
  const keys = series.map(({ metric }) => JSON.stringify(metric));
  for (const key of keys) if (!kept.colors.has(key)) kept.colors.set(key, kept.colors.size % COLORS);
  const colors = keys.map((key) => kept.colors.get(key));
  const hidden = new Set(keys.flatMap((key, at) => (kept.hidden.has(key) ? [at] : [])));
  if (hidden.size === series.length) hidden.clear();
  const { common, own } = shared(series.map(({ metric }) => metric));
  let strong = null;
  let lines = [];
  let [low, high] = [0, 1];

  const restack = () => {
    lines = stacked ? stack(series, hidden) : series.map(({ points }, at) => (hidden.has(at) ? [] : points.map(([time, value]) => ({ time, value, to: value }))));
    const finite = lines.map((line) => line.filter(({ to }) => Number.isFinite(to)));
    [low, high] = boundsOf([...finite, exemplars.map(({ value }) => ({ to: value }))], least, stacked);
  };

  const share = (value) => (value - low) / (high - low);
  const draw = (c, area, at, width) => {
    c.strokeStyle = c.fillStyle = area.color(`c${colors[at]}`);
    c.lineWidth = width;
    for (const run of runs(lines[at], gap)) {
      c.beginPath();
      if (run.length === 1) {
        c.arc(area.x(run[0].time), area.y(share(run[0].to)), width + 0.7, 0, 7);
        c.fill();
        continue;
      }
      for (const { time, to } of run) c.lineTo(area.x(time), area.y(share(to)));
      c.stroke();
      if (!stacked) continue;
      for (const { time, from } of run.toReversed()) c.lineTo(area.x(time), area.y(share(from)));
      c.globalAlpha *= 0.35;
      c.fill();
      c.globalAlpha /= 0.35;
    }
  };

  const inside = {
    marks(height) {
      const step = niceStep(high - low, Math.max(2, height / 55));
      const marks = [];
      for (let at = Math.ceil(low / step - 1e-9); at * step <= high + step * 1e-9 && marks.length < 100; at++) marks.push([share(at * step), formatTick(at * step, step)]);
      return marks;
    },
    paint(c, area) {
      series.forEach((_, at) => draw(c, area, at, 1.5));
      c.fillStyle = area.color("text");
      for (const { time, value } of exemplars) {
        const [x, y] = [area.x(time), area.y(share(value))];
        c.beginPath();
        for (const [dx, dy] of [[0, -4], [4, 0], [0, 4], [-4, 0]]) c.lineTo(x + dx, y + dy);
        c.fill();
      }
    },
    hover(c, area, pointer) {
      if (strong !== null) draw(c, area, strong, 2.4);
      if (!pointer) return null;
      const away = ({ time, to }) => Math.hypot(area.x(time) - pointer.x, area.y(share(to)) - pointer.y);
      const exemplar = exemplars.find(({ time, value }) => away({ time, to: value }) < 6);
      if (exemplar) {
        return { time: exemplar.time, rows: [el("div", {}, "Exemplar ", el("b", {}, formatNumber(exemplar.value))), el("div", { class: "mono" }, seriesNodes(exemplar.labels))] };
      }
      const time = area.time(pointer.x);
      const reach = Math.max(gap, (end - start) / 60);
      const found = lines.flatMap((line, at) => {
        const point = line.length ? nearest(line, time) : null;
        return point && Math.abs(point.time - time) <= reach ? [{ ...point, at, far: Number.isFinite(point.to) ? away(point) : Infinity }] : [];
      }).sort((a, b) => a.far - b.far);
      if (!found.length) return null;
      const [best] = found;
      const x = Math.round(area.x(best.time)) + 0.5;
      c.strokeStyle = area.color("soft");
      c.lineWidth = 1;
      c.beginPath();
      c.moveTo(x, area.top);
      c.lineTo(x, area.bottom);
      c.stroke();
      if (Number.isFinite(best.to)) {
        c.fillStyle = area.color(`c${colors[best.at]}`);
        c.beginPath();
        c.arc(x, area.y(share(best.to)), 4, 0, 7);
        c.fill();
      }
      const same = found.filter(({ time: one }) => one === best.time);
      const rows = same.slice(0, NEAR).map(({ at, value }) => el("div", { class: "row" }, swatch(colors[at]), el("b", {}, formatNumber(value)), el("span", { class: "mono clip" }, seriesNodes(podFirst(own[at])))));
      if (same.length > NEAR) rows.push(el("div", { class: "soft" }, `and ${same.length - NEAR} more`));
      return { time: best.time, rows };
    },
  };
  const question = () => questionAbout([expr], series.flatMap(({ metric }, at) => (hidden.size && !hidden.has(at) ? [metric] : [])));
  const { node, paint, over, dim } = frame({ label: `Chart of ${series.length} series`, start, end, zoom, inside, question });

  const all = el("button", { type: "button", class: "small", hidden: true, onclick: () => show(() => true) }, "Show all");
  const show = (wanted) => {
    const next = keys.map((_, at) => !wanted(at));
    next.forEach((hide, at) => {
      hidden[hide ? "add" : "delete"](at);
      kept.hidden[hide ? "add" : "delete"](keys[at]);
    });
    rows.forEach((row, at) => row.setAttribute("aria-pressed", String(!hidden.has(at))));
    all.hidden = hidden.size === 0;
    restack();
    paint();
  };
  const mark = (at) => () => {
    strong = hidden.has(at) ? null : at;
    dim(strong !== null);
    over();
  };
  const numbers = series.map(({ points }) => ({ last: points.at(-1)[1], max: points.reduce((most, [, value]) => (value > most ? value : most), -Infinity) }));
  const amount = (value) => el("span", { class: "amount" }, formatNumber(value));
  const rows = own.map((metric, at) => el("button", {
    type: "button",
    class: "row",
    "aria-pressed": "true",
    onpointerenter: mark(at),
    onpointerleave: mark(null),
    onclick(event) {
      const alone = hidden.size === series.length - 1 && !hidden.has(at);
      if (event.ctrlKey || event.metaKey) show((other) => (other === at ? hidden.has(at) : !hidden.has(other)));
      else show((other) => alone || other === at);
    },
  }, swatch(colors[at]), amount(numbers[at].last), amount(numbers[at].max), el("span", { class: "mono" }, seriesNodes(metric))));
  const list = el("div", { class: "rows", role: "group", "aria-label": "Series" }, rows);
  const heads = ORDERS.map(([by, text, title]) => el("button", { type: "button", title, onclick: () => arrange(by) }, text));
  // The order that was chosen last holds for the charts that come.
  const arrange = (by) => {
    store.set("legend", by);
    const value = ({ [by]: number }) => (Number.isNaN(number) ? -Infinity : number);
    const order = rows.map((_, at) => at);
    if (by) order.sort((a, b) => value(numbers[b]) - value(numbers[a]) || a - b);
    list.replaceChildren(...order.map((at) => rows[at]));
    heads.forEach((head, at) => head.setAttribute("aria-pressed", String(ORDERS[at][0] === by)));
  };
  arrange(store.get("legend", ""));
  show((at) => !hidden.has(at));
  const hint = series.length > 1 ? el("p", { class: "hint" }, "Click a series to isolate it, Ctrl+click to hide or show it. Drag over the chart to zoom in. ", all) : null;
  return el("div", {}, node, commonNote(common), el("div", { class: "legend" }, el("div", { class: "heads" }, heads), list), hint);
}
