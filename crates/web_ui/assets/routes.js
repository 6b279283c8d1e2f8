// @ts-check
// Predicts the receivers of an alert from the routing tree.

import { api } from "./base.js";

/**
 * @typedef {object} Route
 * @property {string} receiver Empty at the root if there are no routes to show.
 * @property {boolean} matched
 * @property {string[]} matchers
 * @property {Route[]} routes
 * @property {boolean} [isHidden] At the root: the user's tenant follows the operator's routes, which it cannot see.
 */

/** Takes the place of the receivers that are hidden from a tenant. */
export const OPERATOR_ROUTES = "the operator's routes";
const CACHED_MS = 60e3;

/** @type {Map<string, {time: number, root: Promise<Route | null>}>} */
const cache = new Map();

/**
 * The routing tree that applies to an alert, which its label `tenant` selects. Null where no notifications are sent.
 * @param {Record<string, string>} labels
 * @returns {Promise<Route | null>}
 */
export function loadRoutes(labels) {
  const pairs = Object.entries(labels).map(([name, value]) => `${name}=${value}`);
  const key = JSON.stringify(pairs);
  const cached = cache.get(key);
  if (cached && Date.now() - cached.time < CACHED_MS) return cached.root;

  const root = api("routes", { "label[]": pairs }).then(({ data }) => data);
  cache.set(key, { time: Date.now(), root });
  root.catch(() => cache.delete(key));
  return root;
}

/**
 * @param {Route} route
 * @returns {string[]}
 */
const matchedReceivers = (route) => [...(route.matched ? [route.receiver] : []), ...route.routes.flatMap(matchedReceivers)];

/**
 * The receivers that the routes of this cluster select for an alert.
 * @param {Record<string, string>} labels
 */
export async function routeAlert(labels) {
  const root = await loadRoutes(labels);
  if (root?.isHidden) return [OPERATOR_ROUTES];
  return root?.receiver ? matchedReceivers(root) : [];
}
