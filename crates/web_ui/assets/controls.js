// The row above a result: range, end, resolution and how it is drawn. What is typed there and is not understood is said below
// it, and nothing is asked until it is mended.

import { el } from "./base.js";
import { MODES, stepOf } from "./link.js";
import { formatDuration, formatTime, parseDuration, parseTime, TIME_FORMS, zoneName } from "./time.js";

const DAY = 864e5;
const RANGES = [1e3, 1e4, 6e4, 3e5, 9e5, 18e5, 36e5, 72e5, 216e5, 432e5, DAY, 2 * DAY, 7 * DAY, 14 * DAY, 28 * DAY, 56 * DAY, 112 * DAY, 182 * DAY, 365 * DAY, 730 * DAY];
const STEPS = [1e4, 3e4, 6e4, 3e5, 9e5, 36e5];
const MODE_NAMES = { lines: "Lines", stacked: "Stacked", heatmap: "Heat map" };

const button = (title, text, onclick, more = {}) => el("button", { type: "button", title, "aria-label": title, onclick, ...more }, text);
const group = (...children) => el("span", { class: "group" }, children);

/** A name beside controls that have their own names: a real label would press the first button. */
const named = (name, ...children) => el("span", { class: "named" }, name, children);

/**
 * Controls for the options of a panel (of link.js); `change(some)` sets some of them and runs. `asBuckets` tells whether the
 * result can be drawn as a heat map.
 */
export function controls(options, change, asBuckets) {
  const said = el("div", { class: "said", role: "alert" });

  /** A field whose text `read` understands, or else it is said what it should be. */
  const field = (name, value, read, wanted, more) => {
    const input = el("input", { title: name, "aria-label": name, spellcheck: "false", ...more, onchange() {
      const next = read(input.value);
      const wrong = next === undefined;
      input.setAttribute("aria-invalid", String(wrong));
      said.textContent = "";
      if (wrong) said.append(el("span", {}, `${name}: “${input.value}” is not ${wanted}`));
      else change(next);
    } });
    input.value = value;
    return input;
  };

  const end = field(options.tab === "graph" ? "End time" : "Evaluation time", options.end === null ? "" : formatTime(options.end), (text) => {
    const time = parseTime(text);
    return Number.isNaN(time) ? undefined : { end: time };
  }, `a time. Times in ${zoneName()} look like this: ${TIME_FORMS}.`, { class: "long", placeholder: "now" });
  const move = (by) => () => change({ end: (options.end ?? Date.now()) + by });
  const time = named(options.tab === "graph" ? `End (${zoneName()})` : `Time (${zoneName()})`, group(
    button("Earlier", "‹", move(-options.range / 2)), end, button("Later", "›", move(options.range / 2)),
    button("Now", "⟳", () => change({ end: null }))));
  const check = (text, checked, set) => {
    const box = el("input", { type: "checkbox", onchange: () => change(set(box.checked)) });
    box.checked = checked;
    return el("label", {}, box, text);
  };
  const live = options.end === null ? check("refresh", options.live, (on) => ({ live: on })) : null;
  const instant = options.tab === "explain" && check("instant query", options.instant, (on) => ({ instant: on }));
  if (options.tab === "table" || (instant && options.instant)) return [el("div", { class: "controls" }, time, instant || live), said];

  const range = field("Range", formatDuration(options.range), (text) => {
    const length = parseDuration(text);
    return length ? { range: length } : undefined;
  }, "a duration such as 30m, 1h30m or 2w.", { class: "short" });
  const shorter = RANGES.findLast((one) => one < options.range);
  const longer = RANGES.find((one) => one > options.range);

  const step = field("Resolution", formatDuration(stepOf(options)), (text) => {
    const length = parseDuration(text);
    return length ? { step: length } : undefined;
  }, "a duration such as 15s.", { class: "short", hidden: options.step === null || STEPS.includes(options.step) });
  const option = (value, text, on) => el("option", { value, selected: on }, text);
  const choice = el("select", { title: "Resolution", "aria-label": "Resolution type", onchange() {
    step.hidden = choice.value !== "own";
    if (choice.value === "own") step.focus();
    else if (Number(choice.value)) change({ step: Number(choice.value) });
    else change({ step: null, density: choice.value });
  } },
  Object.entries({ low: "low", medium: "medium", high: "high" }).map(([value, text]) => option(value, text, options.step === null && options.density === value)),
  STEPS.map((one) => option(one, formatDuration(one), options.step === one)),
  option("own", "other …", !step.hidden));

  const modes = MODES.filter((mode) => mode !== "heatmap" || asBuckets || options.mode === mode);
  const draw = group(modes.map((mode) => el("button", { type: "button", "aria-pressed": String(mode === options.mode), onclick: () => change({ mode }) }, MODE_NAMES[mode])));
  return [el("div", { class: "controls" },
    named("Range", group(
      button("Shorter range", "−", () => change({ range: shorter }), { disabled: !shorter }), range,
      button("Longer range", "+", () => change({ range: longer }), { disabled: !longer }))),
    time,
    named("Resolution", choice, step),
    instant || [
      draw,
      check("from 0", options.yMin === 0, (on) => ({ yMin: on ? 0 : null })),
      check("exemplars", options.exemplars, (on) => ({ exemplars: on })),
      live,
    ]), said];
}
