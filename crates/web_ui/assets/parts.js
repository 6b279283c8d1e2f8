// What pages are put together from: cards, tables, pills.

import { copy, el } from "./base.js";

/** A card with a title, which may be text or nodes. */
export const card = (title, ...children) => el("section", { class: "card" }, el("h2", {}, title), children);

export const empty = (text) => el("div", { class: "empty" }, text);
/** Said in place of what is to come, when that takes longer than a moment. */
export const loading = () => el("div", { class: "empty late", role: "status" }, "Loading …");
export const list = (lines) => el("ul", {}, lines.map((line) => el("li", {}, line)));
export const pill = (kind, text) => el("span", { class: "pill " + kind }, text);
export const cell = (...children) => el("td", {}, children);
export const number = (value) => el("td", { class: "num" }, String(value));
export const code = (...children) => el("td", { class: "mono" }, children);

export function copyButton(text) {
  const button = el("button", { type: "button", class: "small", onclick: async () => {
    button.textContent = await copy(text).then(() => "Copied", (error) => `Not copied: ${error.message}`);
    setTimeout(() => (button.textContent = "Copy"), 2000);
  } }, "Copy");
  return button;
}

/** `1 rule`, `2 rules`. */
export const counted = (count, one) => `${count.toLocaleString()} ${one}${count === 1 ? "" : "s"}`;

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];

export function size(bytes) {
  const unit = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), UNITS.length - 1);
  return `${(bytes / 1024 ** unit).toLocaleString(undefined, { maximumFractionDigits: 1 })} ${UNITS[unit]}`;
}

/** A table; `heads` whose text begins with "#" are of numbers, empty ones of buttons. Rows are lists of cells. */
export function table(heads, rows) {
  const head = (text) => (text.startsWith("#") ? el("th", { class: "num" }, text.slice(1)) : el(text ? "th" : "td", {}, text));
  return el("div", { class: "scroll" }, el("table", {}, el("thead", {}, el("tr", {}, heads.map(head))), el("tbody", {}, rows.map((row) => el("tr", {}, row)))));
}

/** Names and values, without those that are empty. */
export function pairs(object) {
  const rows = Object.entries(object).filter(([, value]) => value !== "");
  return el("table", {}, el("tbody", {}, rows.map(([name, value]) => el("tr", {}, el("th", {}, name), code(String(value))))));
}

/** A field that hides the rows of `tables` that do not contain its text. */
export function filter(tables, value = "") {
  const apply = () => {
    const words = input.value.toLowerCase().split(/\s+/);
    for (const one of tables) for (const row of one.querySelectorAll("tbody tr")) row.hidden = !words.every((word) => row.textContent.toLowerCase().includes(word));
  };
  const input = el("input", { class: "wide", type: "search", value, placeholder: "Search", "aria-label": "Search", oninput: apply });
  apply();
  return el("div", { class: "controls" }, input);
}

/** A button that opens `children` below it, inside the window. */
export function menu(title, ...children) {
  const box = el("div", {}, children);
  return el("details", { class: "menu", ontoggle({ target }) {
    box.style.left = `${Math.min(0, document.body.clientWidth - 8 - target.getBoundingClientRect().left - box.offsetWidth)}px`;
    if (target.open && matchMedia("(hover: hover)").matches) box.querySelector("input[type=search]")?.focus();
  } }, el("summary", {}, title), box);
}

const closeMenus = (except) => document.querySelectorAll(".menu[open]").forEach((one) => (one.open = one.contains(except)));
addEventListener("click", ({ target }) => closeMenus(target));
addEventListener("keydown", ({ key }) => key === "Escape" && closeMenus(null));

const MOST = 1000;

/**
 * The first `few` of a long list, and a button below it that shows the rest: [shown, button or null]. `opened` remembers by `key`
 * which lists were opened, for when `redraw` draws them anew.
 */
export function some(all, few, key, opened, redraw) {
  const most = opened.has(key) ? MOST : few;
  // A button instead of a single row would hide it for nothing.
  if (all.length <= most + 1) return [all, null];
  const shown = all.slice(0, most);
  const count = all.length.toLocaleString();
  if (most === MOST) return [shown, el("p", { class: "hint" }, `Only ${MOST.toLocaleString()} of ${count} are shown: search for the others.`)];
  const open = () => {
    opened.add(key);
    redraw();
  };
  const text = all.length > MOST ? `Show ${MOST.toLocaleString()} of ${count}` : `Show all ${count}`;
  return [shown, el("button", { type: "button", class: "small more", "data-key": `more ${key}`, onclick: open }, text)];
}
