// @ts-check
// Puts the labels that say where a series or an alert is from before the others, for places that show only the first few.

import { labelsOf } from "./entity.js";

/**
 * Compares the names of labels: those of `fields` come first, in that order, and the others are equal.
 * @param {import("./entity.js").Field[]} fields
 * @returns {(a: string, b: string) => number}
 */
export function fieldsFirst(...fields) {
  try {
    const names = labelsOf(...fields).reverse();
    return (a, b) => names.indexOf(b) - names.indexOf(a);
  } catch {
    // The settings failed to load, and a page is still of use in another order.
    return () => 0;
  }
}

/**
 * The labels with the pod first. Kubernetes adds long ones, such as `id` and `image`, that sort before it.
 * @param {Record<string, string>} labels
 */
export function podFirst(labels) {
  const compare = fieldsFirst("pod", "namespace", "node");
  return Object.fromEntries(Object.entries(labels).sort(([a], [b]) => compare(a, b)));
}
