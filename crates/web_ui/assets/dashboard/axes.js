// The geometry of a time series panel: stacks, and one scale for each unit and side.

import { niceStep } from "../frame.js";
import { reduce } from "./reduce.js";
import { unitOf } from "./units.js";

const isPercent = ({ custom }) => custom.stacking?.mode === "percent";

/** Adds `tops` and `bases` to each line ({field, times, custom}): where it is drawn, and what it is stacked on. */
function stack(lines) {
  const stacks = new Map();
  for (const line of lines) {
    const { transform, stacking } = line.custom;
    const values = transform === "constant" ? Array(line.times.length).fill(reduce(line.field.values, "firstNotNull")) : line.field.values;
    const signed = values.map((value) => (Number.isFinite(value) ? value * (transform === "negative-Y" ? -1 : 1) : null));
    const key = ["normal", "percent"].includes(stacking?.mode) ? `${stacking.mode} ${stacking.group ?? "A"} ${transform === "negative-Y" || reduce(signed, "sum") < 0}` : line;
    line.sums = stacks.get(key) ?? new Map();
    stacks.set(key, line.sums);
    line.bases = line.times.map((time) => line.sums.get(time) ?? 0);
    line.tops = signed.map((value, at) => (value === null ? null : line.bases[at] + value));
    line.tops.forEach((top, at) => top !== null && line.sums.set(line.times[at], top));
  }
  for (const line of lines.filter(isPercent)) {
    for (const part of ["tops", "bases"]) line[part] = line[part].map((value, at) => value && value / Math.abs(line.sums.get(line.times[at])));
  }
}

function logarithmic(values, { min, max }, unit, wanted) {
  const positive = values.filter((value) => value > 0);
  const low = Math.floor(Math.log10(min > 0 ? min : reduce(positive, "min") ?? 1));
  const high = Math.max(low + 1, Math.ceil(Math.log10(max ?? reduce(positive, "max") ?? 10)));
  const share = (value) => (value > 0 ? (Math.log10(value) - low) / (high - low) : 0);
  const ticks = Array.from({ length: high - low + 1 }, (_, at) => 10 ** (low + at)).filter((_, at) => at % Math.ceil((high - low) / wanted) === 0);
  return { share, marks: ticks.map((value) => [share(value), unit.format(value)]) };
}

function linear(values, { min, max }, unit, wanted) {
  let [low, high] = [min ?? reduce(values, "min") ?? 0, max ?? reduce(values, "max") ?? 1];
  if (high - low <= Math.abs(high) * 1e-9) [low, high] = [min ?? Math.min(0, high * 1.25), max ?? (Math.max(0, low * 1.25) || 1)];
  // Round in the unit that is shown: 2 GiB, not 1.86 GiB.
  const scale = unit.scale(Math.max(Math.abs(low), Math.abs(high)));
  const step = niceStep((high - low) / scale, wanted) * scale;
  [low, high] = [min ?? Math.floor(low / step + 1e-9) * step, max ?? Math.ceil(high / step - 1e-9) * step];
  const share = (value) => (value - low) / (high - low);
  const first = Math.ceil(low / step - 1e-9);
  const ticks = Array.from({ length: Math.floor(high / step + 1e-9) - first + 1 }, (_, at) => (first + at) * step);
  return { share, marks: ticks.map((value) => [share(value), unit.format(value, value ? Math.ceil(-Math.log10(step / unit.scale(value)) - 1e-9) : 0)]) };
}

/** The lines that share a scale, by the side of its axis. Scales without an axis have other keys. */
export function axesOf(lines, ignore) {
  const placement = ({ custom }) => (["right", "hidden"].includes(custom.axisPlacement) ? custom.axisPlacement : "left");
  const axes = new Map();
  for (const [key, members] of Map.groupBy(lines, (line) => `${placement(line)} ${isPercent(line) ? "percentunit" : line.field.config.unit}`)) {
    const side = placement(members[0]) === "hidden" ? key : [placement(members[0]), "right", "left"].find((one) => !axes.has(one));
    if (!side) ignore(`a third y axis (for “${members[0].field.name}”)`);
    stack(members);
    axes.set(side ?? key, members);
  }
  return axes;
}

/** {share(value), marks} for the lines of an axis; it also covers the values in `more`. */
export function scaleOf(lines, height, more) {
  const [{ field, custom }] = lines;
  const config = isPercent(lines[0]) ? { unit: "percentunit" } : field.config;
  const fromZero = lines.some((line) => line.custom.drawStyle === "bars" || line.bases.some(Boolean));
  const values = [...lines.flatMap(({ tops }) => tops), ...more, custom.axisSoftMin, custom.axisSoftMax, fromZero ? 0 : null].filter(Number.isFinite);
  const scale = custom.scaleDistribution?.type === "log" ? logarithmic : linear;
  return scale(custom.axisCenteredZero ? values.flatMap((value) => [value, -value]) : values, config, unitOf(config.unit), Math.max(2, height / 32));
}
