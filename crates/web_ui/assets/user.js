// @ts-check
// The authenticated user, so that pages do not offer changes that the server would reject.

/**
 * `roles` has the tenants of each role, or null for all tenants. It is itself null while unknown; the server then decides.
 * @type {{name: string, roles: Record<string, string[] | null> | null}}
 */
export const user = { name: "", roles: null };

/**
 * Loads the user's name and roles, once per page.
 * @param {(path: string) => Promise<{data: typeof user}>} api
 */
export async function loadUser(api) {
  if (user.roles) return;
  // A node of an earlier version lacks the endpoint, and the page itself reports any other failure.
  const response = await api("status/user").catch(() => null);
  Object.assign(user, response?.data);
}

/** @param {string} role */
export const hasRole = (role) => !user.roles || role in user.roles;

/**
 * Returns the attributes that disable a button if the user lacks `role`.
 * @param {string} role
 */
export const disabledWithout = (role) => (hasRole(role) ? {} : { disabled: true, title: `Requires the role ${role}` });
