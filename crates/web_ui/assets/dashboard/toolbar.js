// The controls of a dashboard: variables, time range and refresh. Each calls `change` with parameters of the address.

import { el } from "../base.js";
import { menu } from "../parts.js";
import { formatTime } from "../time.js";
import { ALL } from "./interpolate.js";

const RANGES = ["5m", "15m", "30m", "1h", "3h", "6h", "12h", "24h", "2d", "7d", "30d", "90d"];
const REFRESH = ["off", "5s", "10s", "30s", "1m", "5m"];
const MAX_OPTIONS = 200;

/** A list with a search field; a variable with several values applies them together. */
function optionMenu({ variable, options, selected, texts, isAll }, choose) {
  const all = [...(variable.includeAll ? [{ value: ALL, text: "All" }] : []), ...options];
  const chosen = new Set(isAll ? [] : selected);
  const list = el("div", { class: "options" });
  const fill = (wanted) => {
    const found = all.filter(({ text }) => text.toLowerCase().includes(wanted.toLowerCase()));
    list.replaceChildren(...found.slice(0, MAX_OPTIONS).map(({ value, text }) => el("div", {},
      variable.multi && value !== ALL && el("input", { type: "checkbox", "aria-label": text, checked: chosen.has(value), onchange: () => chosen.delete(value) || chosen.add(value) }),
      el("button", { type: "button", class: "plain", onclick: () => choose([value]) }, text))),
    found.length > MAX_OPTIONS ? el("p", { class: "hint" }, `Search for the other ${(found.length - MAX_OPTIONS).toLocaleString()}.`) : "");
  };
  fill("");
  return menu([el("span", { class: "soft" }, variable.label || variable.name, " "), isAll ? "All" : texts.join(" + ") || "None"],
    el("input", { type: "search", placeholder: "Search", "aria-label": "Search", oninput: (event) => fill(event.target.value) }), list,
    variable.multi && el("button", { type: "button", onclick: () => choose([...chosen]) }, "Apply"));
}

export function variableControl(resolved, change) {
  const { name, label, type, hide } = resolved.variable;
  if (hide === 2 || ["constant", "datasource", "adhoc"].includes(type)) return [];
  const choose = (values) => change({ [`var-${name}`]: values }, name);
  return type === "textbox" ? el("label", {}, label || name, el("input", { value: resolved.values[0], onchange: (event) => choose([event.target.value]) })) : optionMenu(resolved, choose);
}

export function timeControls({ from, to, refresh }, change) {
  const [start, end] = [from, to].map((text) => (/^\d{12,}$/.test(text) ? formatTime(Math.floor(text / 1000) * 1000) : text));
  const apply = () => change({ from: inputs[0].value.trim(), to: inputs[1].value.trim() });
  const inputs = [["From", start], ["To", end]].map(([label, value]) => el("input", { value, "aria-label": label, onkeydown: (event) => event.key === "Enter" && apply() }));
  return [
    menu(to === "now" && /^now-\w+$/.test(from) ? `Last ${from.slice(4)}` : `${start} to ${end}`,
      el("div", { class: "ranges" }, RANGES.map((range) => el("button", { type: "button", onclick: () => change({ from: `now-${range}`, to: "now" }) }, range))),
      inputs, el("button", { type: "button", onclick: apply }, "Apply")),
    el("span", { class: "group" }, el("button", { type: "button", onclick: () => change({}) }, "Refresh"),
      el("select", { "aria-label": "Refresh interval", onchange: (event) => change({ refresh: event.target.value }) },
        [...new Set([...REFRESH, refresh])].map((value) => el("option", { selected: value === refresh }, value)))),
  ];
}
