// @ts-check
// What a series belongs to. The server defines that, and lists the labels that say it in `status/ui`.

/**
 * @typedef {"region" | "tenant" | "location" | "cluster" | "environment" | "namespace" | "job" | "application" | "pod" | "node"} Field
 * @typedef {Partial<Record<Field | "workloadKind" | "workload", string>>} Entity As the HTTP API returns it.
 */

/** @type {Record<Field, string[]> | undefined} */
let spellings;

/** @param {Record<Field, string[]> | undefined} entityLabels The field of `status/ui`. */
export function setEntityLabels(entityLabels) {
  spellings = entityLabels;
}

/**
 * The names of the labels that give these fields, the preferred first.
 * @param {Field[]} fields
 */
export function labelsOf(...fields) {
  const known = spellings;
  if (!known) throw new Error("The settings of the server were not loaded. Reload the page.");
  return fields.flatMap((field) => known[field]);
}

/** The labels that divide a job into services. */
export const splitLabels = () => labelsOf("region", "location", "cluster", "namespace", "application", "environment");

/**
 * The value of a field, as far as the labels themselves have it.
 * @param {Record<string, string>} labels
 * @param {Field} field
 */
export const fieldOf = (labels, field) =>
  labelsOf(field)
    .map((name) => labels[name])
    .find(Boolean);
