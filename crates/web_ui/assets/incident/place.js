// @ts-check
// Says where an entity is, as far as that is not the place of the alert.

/** @typedef {import("../entity.js").Entity} Entity */

/** Names are unique only within these. */
const SURROUNDINGS = /** @type {const} */ (["tenant", "region", "location", "cluster", "environment"]);

/**
 * Whether it is known to be in another region, tenant, cluster or environment than the subject.
 * @param {Entity} entity
 * @param {Entity} subject
 */
export const isForeign = (entity, subject) =>
  SURROUNDINGS.some((field) => entity[field] && subject[field] && entity[field] !== subject[field]);

/**
 * Such as "cluster us, namespace shop", or nothing in the subject's own namespace.
 * @param {Entity} entity
 * @param {Entity} subject
 */
export const placeText = (entity, subject) =>
  [...SURROUNDINGS, /** @type {const} */ ("namespace")]
    .filter((field) => entity[field] !== subject[field] && (entity[field] || field === "cluster"))
    .map((field) => (entity[field] ? `${field} ${entity[field]}` : "no cluster label"))
    .join(", ");

/** @param {Entity} entity */
export const nameOf = ({ workload, application, job, node }) => workload ?? application ?? job ?? node ?? "";

/**
 * A text that is equal for the pods of one workload, or else for the instances of one service.
 * @param {Entity} entity
 */
export const keyOfThing = (entity) => JSON.stringify([nameOf(entity), placeText(entity, {})]);
