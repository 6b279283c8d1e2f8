import "./browser.js";

import assert from "node:assert/strict";
import { afterEach, test } from "node:test";

import { tenant, withTenant } from "../tenant.js";
import { hasRole, missingRole, tenantToShow, user } from "../user.js";

afterEach(() => Object.assign(tenant, { name: "" }));
const logIn = (roles, named = null) => Object.assign(user, { roles, tenancy: { default: "house", named } });

test("links within the web UI keep the tenant, and no others get it", () => {
  tenant.name = "a|b";
  assert.equal(withTenant("alerts"), "alerts?tenant=a%7Cb");
  assert.equal(withTenant("manual?page=a.md#top"), "manual?page=a.md&tenant=a%7Cb#top");
  for (const address of ["https://example.org/a?b", "//example.org", "#top", "rules?tenant=c"]) {
    assert.equal(withTenant(address), address);
  }
});

test("a page shows the tenant of its address, or else the one that the server would choose", () => {
  logIn({ read: ["pay", "shop"] });
  assert.deepEqual(
    [tenantToShow(null), tenantToShow("shop"), tenantToShow("pay|shop"), tenantToShow("pay|shop", true)],
    ["pay", "shop", "pay", "pay|shop"],
  );
  logIn({ read: ["bank", "house"] });
  assert.equal(tenantToShow(null), "house");
  logIn({ read: null });
  assert.equal(tenantToShow(null), "");
  logIn({ read: null }, "shop");
  assert.equal(tenantToShow("pay"), "");
});

test("a client without credentials learns why it lacks a role", () => {
  logIn({ read: null });
  user.anonymous = "the request has no credentials";
  assert.equal(hasRole("silence"), false);
  assert.match(missingRole("silence"), /role silence: the request has no credentials.*--web\.anonymous-roles/);
  delete user.anonymous;
});

test("a role counts only for the tenant that the page shows", () => {
  logIn({ read: null, silence: ["shop", "house"], dashboards: ["house"] });
  assert.deepEqual(["read", "silence", "dashboards", "rules"].map(hasRole), [true, false, true, false]);
  tenant.name = "shop";
  assert.deepEqual(["silence", "dashboards"].map(hasRole), [true, false]);
});
