// Colours of series and of values. All are legible in both themes.

const DISTINCT = ["#3b82f6", "#f97316", "#10b981", "#a855f7", "#e0a800", "#06b6d4", "#ec4899", "#84b816"];
const PALETTE = [...DISTINCT, "#ef4444", "#6366f1", "#b4753c", "#7c8ba1", "#0f8b8d", "#f29bb2", "#7db4f5", "#8a8f1e", "#c04c8c", "#66cf9a", "#f5b070", "#b9a0f0"];
const HUES = new Map(Object.entries({ green: "145 58%", red: "356 76%", yellow: "45 90%", orange: "28 92%", blue: "216 85%", purple: "275 62%" }));
const SHADES = { "super-light": 20, light: 10, "semi-dark": -4, dark: -9 };
const SCALES = new Map(Object.entries({ GrYlRd: "green yellow red", RdYlGr: "red yellow green", BlYlRd: "blue yellow red", YlRd: "yellow red", BlPu: "blue purple", YlBl: "yellow blue" }));

/** The CSS colour for a colour of a dashboard; undefined for that of text. */
export function cssColor(name) {
  const [, shade, hue] = /^(?:(super-light|light|semi-dark|dark)-)?([a-z]+)$/.exec(name) ?? [];
  if (HUES.has(hue)) return `hsl(${HUES.get(hue)} ${({ green: 40, yellow: 45 }[hue] ?? 55) + (SHADES[shade] ?? 0)}%)`;
  return CSS.supports("color", name) ? name : undefined;
}

/** The colour at `share` (0 to 1) of a mode such as `continuous-GrYlRd` or `continuous-blues`. */
export function scaleColor(mode, share) {
  const name = mode.split("-")[1];
  const hue = HUES.has(name.slice(0, -1)) ? name.slice(0, -1) : "blue";
  const stops = (SCALES.get(name) ?? `super-light-${hue} dark-${hue}`).split(" ").map(cssColor);
  const place = share * (stops.length - 1);
  const at = Math.min(Math.floor(place), stops.length - 2);
  return `color-mix(in srgb, ${stops[at]}, ${stops[at + 1]} ${(place - at) * 100}%)`;
}

const assigned = new Map();

/** Thin lines whose hues are closer than this many degrees look alike, such as blue and cyan. */
const MIN_HUE_DISTANCE = 50;

function hueOf(color) {
  const [red, green, blue] = [1, 3, 5].map((at) => parseInt(color.slice(at, at + 2), 16));
  return (Math.atan2(Math.sqrt(3) * (green - blue), 2 * red - green - blue) * 180) / Math.PI;
}

const looksLike = (a, b) => 180 - Math.abs(Math.abs(hueOf(a) - hueOf(b)) - 180) < MIN_HUE_DISTANCE;

/** A colour for each name of a panel. A name keeps its colour in all panels and refreshes, unless two in one panel would look alike. */
export function seriesColors(names) {
  const [colors, used] = [new Map(), new Set()];
  for (const name of [...new Set(names)].sort().sort((a, b) => assigned.has(b) - assigned.has(a))) {
    const hash = [...name].reduce((sum, letter) => (sum * 31 + letter.codePointAt(0)) % 1000003, 0);
    const choices = [assigned.get(name), ...DISTINCT.slice(hash % DISTINCT.length), ...PALETTE];
    // With many series, similar colours cannot be avoided, and stable ones matter more.
    const unlike = names.length <= 4 ? choices.find((one) => one && ![...used].some((other) => looksLike(one, other))) : undefined;
    const color = unlike ?? choices.find((one) => one && !used.has(one)) ?? assigned.get(name) ?? PALETTE[hash % PALETTE.length];
    if (!assigned.has(name)) assigned.set(name, color);
    used.add(color);
    colors.set(name, color);
  }
  return colors;
}
