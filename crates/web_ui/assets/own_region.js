// @ts-check
// Which regions this node reaches, and which of them is its own cluster.

import { api, el, note, queryScope } from "./base.js";

/**
 * @typedef {object} Place
 * @property {string[]} names Empty on a node without regions.
 * @property {{name: string | null, isListed: boolean} | null} own Null on a process without a cluster.
 * @property {string[]} [merged] The regions whose series cannot be selected by their name.
 */

/** The name under which lists show a cluster that has none. */
const UNNAMED = "local";

/** @returns {Promise<Place>} */
export async function loadPlace() {
  const { data: names, own = null, merged } = await api("federation/regions");
  return { names, own, merged };
}

/**
 * Whether `region` is the node's own cluster. Without a region, that is so unless queries cover it among others.
 * @param {Place} place
 * @param {string | undefined} region
 */
export const isOwnRegion = ({ names, own }, region) =>
  region ? own !== null && region === (own.name ?? UNNAMED) : !names.length || (own !== null && !own.isListed);

/**
 * Throws unless the node can query `region`. Data of another one would look like good news.
 * @param {Place} place
 * @param {string} region
 */
export async function requireRegion({ names, merged }, region) {
  if (merged?.includes(region)) {
    throw new Error(
      `The link is about the region ${region}, whose series this node merges with others. Open it on a node there.`,
    );
  }
  if (names.includes(region)) return;
  // A nested federation has regions of its own.
  const { data: nested } = names.length ? await api("label/__region__/values", { partial_response: true }) : { data: [] };
  if (!nested.includes(region)) {
    throw new Error(`The link is about the region ${region}, which this node does not reach. Open it on a node there.`);
  }
}

/**
 * Makes the page's queries read only `region`.
 * @param {string} region
 */
export async function queryOnlyRegion(region) {
  const place = await loadPlace();
  queryScope.isLocal = isOwnRegion(place, region);
  if (queryScope.isLocal) return;
  await requireRegion(place, region);
  queryScope.region = region;
}

/** @typedef {(main: HTMLElement) => unknown} Page */

/**
 * An overview that shows the available regions, and names the others.
 * @param {Page} draw
 * @returns {Page}
 */
export const overAvailableRegions = (draw) => (main) => {
  queryScope.isPartial = true;
  return draw(main);
};

/**
 * A page about one cluster. It says so on a node with regions, and a standalone frontend shows only that.
 * @param {Page} draw
 * @returns {Page}
 */
export const ofOwnCluster = (draw) => async (main) => {
  const { names, own } = await loadPlace();
  const link = el("a", { href: "regions" }, "region");
  if (names.length && !own) {
    return main.replaceChildren(note("info", "This page does not cover regions. Open it on a node of a ", link, "."));
  }
  if (names.length > 1) main.before(note("info", "This page shows only this cluster, and no other ", link, "."));
  return draw(main);
};
