// What all drawings over time have in common: the canvas with its axes, the pointer, the box that tells what is under it, and
// choosing a range. What is drawn in the frame is somebody else's (chart.js, heat.js).
//
// uPlot comes as one file, so that no build step would stand against it; but it leaves stacking, tips and reading by keys to its
// users and has no heat maps. What it would take over is the axes and the lines.

import { el, when } from "./base.js";
import { offerChanges } from "./incident/offer.js";
import { formatTime, timeTicks, zoneName } from "./time.js";

/** The nearest of 1, 2, 5 and 10 times a power of ten that cuts `span` into at most `wanted` pieces. */
export function niceStep(span, wanted) {
  const raw = span / Math.max(1, wanted);
  const power = 10 ** Math.floor(Math.log10(raw));
  return [1, 2, 5, 10].map((f) => f * power).find((s) => s >= raw) ?? raw;
}

/** The live region that all charts share. It cannot be inside one, because screen readers skip the content of an image. */
let spoken;

/**
 * A drawing from `start` to `end` (ms). `inside` is what is drawn: `marks(height)` gives the lines of its y axis as [[share of
 * the height, text]], an optional `rightMarks()` those of a second axis, `paint(c, area)` draws, `hover(c, area, pointer)` draws what is under the pointer and tells of it as
 * {time, rows}, or null. `zoom(from, to)` is called when a range is chosen. With `question()`, which says what is drawn (incident/offer.js), a link then leads to what changed in it.
 *
 * Gives {node, paint, over, dim}: `paint` draws all anew, `over` only what lies above, `dim` makes what lies below pale.
 */
export function frame({ label, start, end, zoom, inside, question = /** @type {any} */ (null) }) {
  const [plot, above] = [el("canvas"), el("canvas")];
  const tip = el("div", { class: "tip", hidden: true });
  const cursor = el("div", { class: "cursor", hidden: true });
  const node = el("div", { class: "chart", role: "img", tabindex: 0, "aria-label": `${label}. Use the arrow keys to read values.` }, plot, above, cursor, tip);
  let area = null;
  let pointer = null;
  let drag = null;
  let isByKeys = false;

  const context = (canvas) => {
    const scale = window.devicePixelRatio || 1;
    const [width, height] = [node.clientWidth, node.clientHeight];
    canvas.width = Math.round(width * scale);
    canvas.height = Math.round(height * scale);
    const c = canvas.getContext("2d");
    c.scale(scale, scale);
    c.font = '12px system-ui, "DejaVu Sans", sans-serif';
    c.lineJoin = "round";
    return c;
  };

  const within = (c, work) => {
    c.save();
    c.beginPath();
    c.rect(area.left, area.top - 4, area.right - area.left, area.bottom - area.top + 8);
    c.clip();
    const result = work();
    c.restore();
    return result;
  };

  function axes(c) {
    const [width, height] = [node.clientWidth, node.clientHeight];
    const marks = inside.marks(height - 38);
    const rightMarks = inside.rightMarks?.() ?? [];
    const margin = (least, some) => Math.max(least, ...some.map(([, text]) => c.measureText(text).width + 12));
    const [left, right, top, bottom] = [margin(36, marks), width - margin(14, rightMarks), 10, height - 28];
    const style = getComputedStyle(node);
    area = {
      left, right, top, bottom,
      x: (ms) => left + ((ms - start) / (end - start || 1)) * (right - left),
      y: (share) => bottom - share * (bottom - top),
      time: (x) => start + ((x - left) / (right - left)) * (end - start),
      color: (name) => style.getPropertyValue("--" + name).trim(),
    };
    c.strokeStyle = area.color("grid");
    c.fillStyle = area.color("soft");
    const line = (...ends) => {
      c.beginPath();
      c.moveTo(ends[0], ends[1]);
      c.lineTo(ends[2], ends[3]);
      c.stroke();
    };
    c.textBaseline = "middle";
    c.textAlign = "right";
    for (const [share, text] of marks) {
      const y = Math.round(area.y(share)) + 0.5;
      line(left, y, right, y);
      c.fillText(text, left - 8, y);
    }
    c.textAlign = "left";
    for (const [share, text] of rightMarks) c.fillText(text, right + 8, area.y(share));
    c.textAlign = "center";
    c.textBaseline = "top";
    for (const [time, text] of timeTicks(start, end, Math.max(2, (right - left) / (end - start > 864e5 ? 110 : 80)))) {
      const x = Math.round(area.x(time)) + 0.5;
      line(x, top, x, bottom);
      const half = c.measureText(text).width / 2;
      if (x - half > 2 && x + half < width - 2) c.fillText(text, x, bottom + 8);
    }
  }

  function over() {
    if (!area) return;
    const c = context(above);
    const told = within(c, () => {
      const found = pointer && pointer.x >= area.left && pointer.x <= area.right ? inside.hover(c, area, pointer) : inside.hover(c, area, null);
      if (drag !== null && pointer) {
        c.fillStyle = area.color("accent");
        c.globalAlpha = 0.14;
        c.fillRect(Math.min(drag, pointer.x), area.top, Math.abs(pointer.x - drag), area.bottom - area.top);
      }
      return found;
    });
    if (told || !tip.hidden) node.closest(".dashboard")?.querySelectorAll(".chart").forEach((chart) => chart.dispatchEvent(new CustomEvent("cursor", { detail: told?.time })));
    tip.hidden = !told;
    if (told) tip.replaceChildren(el("div", { class: "soft" }, `${formatTime(told.time)} ${zoneName()}`), ...told.rows);
    if (isByKeys && spoken) spoken.textContent = told ? tip.innerText : pointer ? "No values" : "";
    isByKeys = false;
    if (!told) return;
    const x = area.x(told.time);
    const room = node.clientWidth - tip.offsetWidth - 4;
    tip.style.left = `${Math.max(4, x + 16 > room ? x - tip.offsetWidth - 16 : x + 16)}px`;
    tip.style.top = `${Math.max(0, Math.min(node.clientHeight - tip.offsetHeight, pointer.y - 20))}px`;
  }

  function paint() {
    if (!node.clientWidth || !node.clientHeight) return;
    const c = context(plot);
    axes(c);
    within(c, () => inside.paint(c, area));
    over();
  }

  /** Calls `work` once before the browser shows the next picture, however often it is asked for. */
  const once = (work) => {
    let queued = false;
    return () => {
      if (queued) return;
      queued = true;
      requestAnimationFrame(() => {
        queued = false;
        work();
      });
    };
  };
  const [paintSoon, overSoon] = [once(paint), once(over)];
  const at = (event) => {
    const box = node.getBoundingClientRect();
    return { x: event.clientX - box.left, y: event.clientY - box.top };
  };
  const listen = (names) => Object.entries(names).forEach(([name, listener]) => node.addEventListener(name, listener));
  listen({
    /** The charts of a dashboard share the time under the pointer. */
    cursor({ detail: time }) {
      cursor.hidden = !(area && time >= start && time <= end);
      cursor.style.left = `${area?.x(time)}px`;
    },
    pointermove(event) {
      pointer = at(event);
      overSoon();
    },
    pointerleave(event) {
      // A finger leaves with each tap; what it pointed at is read afterwards.
      if (event.pointerType === "touch") return;
      pointer = null;
      overSoon();
    },
    pointerdown(event) {
      if (event.button !== 0) return;
      pointer = at(event);
      drag = pointer.x;
      node.setPointerCapture(event.pointerId);
    },
    pointercancel() {
      drag = null;
      overSoon();
    },
    pointerup(event) {
      const [from, to] = [drag, at(event).x].sort((a, b) => a - b);
      const drawn = drag !== null && to - from > (event.pointerType === "touch" ? 24 : 6);
      drag = null;
      overSoon();
      if (!drawn) return;
      const range = { start: Math.max(start, area.time(from)), end: Math.min(end, area.time(to)) };
      if (question) offerChanges({ ...question(), ...range });
      zoom(range.start, range.end);
    },
    keydown(event) {
      const step = { ArrowLeft: [-1, 0], ArrowRight: [1, 0], ArrowUp: [0, -1], ArrowDown: [0, 1] }[event.key];
      if (event.key === "Escape") [drag, pointer] = [null, null];
      else if (!step || !area) return;
      else {
        const from = pointer ?? { x: area.right, y: (area.top + area.bottom) / 2 };
        const move = (value, by, low, high) => Math.max(low, Math.min(high, value + by * 12));
        pointer = { x: move(from.x, step[0], area.left, area.right), y: move(from.y, step[1], area.top, area.bottom) };
      }
      event.preventDefault();
      isByKeys = true;
      overSoon();
    },
    focus() {
      // A live region must be in the page before its text changes.
      spoken ??= el("div", { class: "spoken", role: "status" });
      (node.closest("dialog") ?? document.body).append(spoken);
    },
    blur() {
      spoken?.replaceChildren();
      pointer = null;
      overSoon();
    },
  });
  new ResizeObserver(paintSoon).observe(node);
  when("theme", node, paintSoon);
  const dim = (on) => plot.classList.toggle("dim", on);
  return { node, paint: paintSoon, over: overSoon, dim };
}
