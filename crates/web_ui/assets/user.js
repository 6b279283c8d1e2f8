// @ts-check
// The authenticated user, so that pages do not offer changes that the server would reject.

import { tenant } from "./tenant.js";

/**
 * @typedef {object} User
 * @property {string} name
 * @property {Record<string, string[] | null> | null} roles The tenants of each role, or null for all tenants. It is
 *   itself null while unknown; the server then decides.
 * @property {string} [anonymous] Why a client without credentials is no administrator.
 * @property {{default: string, named: string | null}} [tenancy] `named` is the tenant that a proxy puts on all requests.
 */

/** @type {User} */
export const user = { name: "", roles: null };

/** Whether the server rejects the user's requests about the whole node. */
export const isRestricted = () => Array.isArray(user.roles?.read);

/**
 * The tenant of a page's requests; see `tenant`.
 * @param {string | null} requested By the page's address.
 * @param {boolean} readsUnion Whether the page can show several tenants at once.
 */
export function tenantToShow(requested, readsUnion) {
  const [{ tenancy }, readable] = [user, user.roles?.read];
  if (!tenancy || tenancy.named) return "";
  if (requested) return readsUnion ? requested : requested.split("|")[0];
  if (!readable) return "";
  return readable.includes(tenancy.default) ? tenancy.default : readable[0];
}

/**
 * Whether the user has `role` for what the page shows.
 * @param {string} role
 */
export function hasRole(role) {
  const tenants = user.roles ? user.roles[role] : null;
  if (!tenants) return tenants === null;
  // Without a tenant, pages show the alerts and queries of all tenants, and the other data of the default one.
  const shown = tenant.name || user.tenancy?.named || (!["silence", "admin"].includes(role) && user.tenancy?.default);
  return !user.tenancy || tenants.includes(shown || "");
}

/**
 * Why the user cannot use `role` here.
 * @param {string} role
 */
export function missingRole(role) {
  const tenants = user.roles?.[role];
  if (user.anonymous) {
    return `Requires the role ${role}: ${user.anonymous}. The operator can grant it with --web.anonymous-roles`;
  }
  return `Requires the role ${role}${tenants ? `, which you have after selecting the tenant ${tenants.join(" or ")}` : ""}`;
}

/**
 * Returns the attributes that disable a button if the user lacks `role`.
 * @param {string} role
 */
export const disabledWithout = (role) => (hasRole(role) ? {} : { disabled: true, title: missingRole(role) });
