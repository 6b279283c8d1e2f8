import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { describeConflict } from "../saved_dashboards.js";
import { mockApi } from "./mock_api.js";

test("a conflict names the dashboard that would be replaced", async () => {
  mockApi({ dashboards: () => [{ uid: 'a"\u200b', title: "Checkout" }] });
  const error = String.raw`a dashboard with the uid "a\"\u{200b}" exists already; set overwrite=true to replace it`;
  assert.match(await describeConflict(error), /^The dashboard “Checkout” exists already/);
});
