import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { requireRegion } from "../own_region.js";

test("a link to a region whose series are merged with others shows no data", async () => {
  const place = { names: ["eu", "eu-new"], merged: ["eu-new"] };
  await requireRegion(place, "eu");
  await assert.rejects(requireRegion(place, "eu-new"), /merges with others/);
});
