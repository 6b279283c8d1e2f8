// @ts-check
// The notices of a panel. A panel can be too small for their text, so a click opens it above the page.

import { el } from "../base.js";

let count = 0;

/**
 * A button that shows as much of the texts as fits, and a popover with all of them.
 * @param {string[]} texts
 * @returns {HTMLElement[]}
 */
export function notice(texts) {
  if (!texts.length) return [];
  const id = `notice-${++count}`;
  const all = texts.join("\n");
  return [
    el("button", { type: "button", class: "notice", popovertarget: id, title: all, "aria-label": all }, el("span", {}, all)),
    el(
      "div",
      { id, popover: "auto", class: "notice-text" },
      texts.map((text) => el("p", {}, text)),
    ),
  ];
}
