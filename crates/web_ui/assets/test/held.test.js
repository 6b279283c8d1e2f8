import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { describeHeldRules } from "../held.js";

test("held rules are summarised by reason", () => {
  const waiting = [..."ABCDEF"].map((name) => ({ name, held: "waiting" }));
  const groups = [{ rules: waiting }, { rules: [{ name: "G" }, { name: "H", held: "no quorum" }] }];
  assert.deepEqual(describeHeldRules(groups), ["6 rules held (A, B, C, D, E, …): waiting", "1 rule held (H): no quorum"]);
  assert.deepEqual(describeHeldRules([{ rules: [{ name: "G" }] }]), []);
});
