// @ts-check
// The control with which an author chooses the regions of a definition.

import { el, note } from "./base.js";

/** The regions with which this node shares definitions, and whether it stores any itself. The page sets both. */
export const sharing = { regions: /** @type {string[]} */ ([]), hasCluster: true };

const ALL = "all";

/**
 * Returns the control, which is empty unless definitions are shared, and its value for the parameter `regions`.
 * @param {string[]} [checked]
 */
export function regionChoice(checked = []) {
  const node = el("span", { class: "region-choice" });
  /** @type {(name: string) => HTMLElement} */
  const box = (name) =>
    el(
      "label",
      {},
      el("input", { type: "checkbox", value: name, checked: checked.includes(name) }),
      name === ALL ? "all regions" : name,
    );
  const fate = sharing.hasCluster ? "stays in this cluster" : "is rejected";
  const hint = el("span", { class: "soft" }, `With none, a shared one keeps its regions, and a new one ${fate}.`);
  if (sharing.regions.length) node.append("For ", ...[...new Set([ALL, ...sharing.regions, ...checked])].map(box), hint);

  function value() {
    const names = [...node.querySelectorAll("input:checked")].map((input) => input.value);
    return names.includes(ALL) ? ALL : names.join(",");
  }
  return { node, value };
}

/**
 * Shows the server's warnings about the regions where an edit is not in force.
 * @param {string[]} [warnings]
 */
export const editWarnings = (warnings = []) =>
  warnings.map((text) =>
    note("warn", `${text[0].toUpperCase()}${text.slice(1)}. `, el("a", { href: "definitions" }, "Shared definitions")),
  );
