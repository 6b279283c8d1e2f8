import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { regions } from "../base.js";
import { describeHeldRules, endWaitIfConfirmed, loadHolds } from "../held.js";
import { mockApi } from "./mock_api.js";

const OUTAGE = "Isobar could not store samples from 2026-03-02T03:10:00Z until 2026-03-02T03:13:00Z";
const groupsHeldBy = (...reasons) => [{ rules: reasons.map((held) => ({ name: "A", held })) }];
const canEnd = async (...reasons) => (await loadHolds(groupsHeldBy(...reasons))).map((hold) => hold.canEnd);

test("held rules are summarised by reason", () => {
  const waiting = [..."ABCDEF"].map((name) => ({ name, held: "waiting" }));
  const groups = [{ rules: waiting }, { rules: [{ name: "G" }, { name: "H", held: "no quorum" }] }];
  assert.deepEqual(describeHeldRules(groups), ["6 rules held (A, B, C, D, E, …): waiting", "1 rule held (H): no quorum"]);
  assert.deepEqual(describeHeldRules([{ rules: [{ name: "G" }] }]), []);
});

test("only the wait after an outage that has ended can be ended", async () => {
  const time = "2026-03-02T03:14:15Z";
  const reasons = [
    [true, `${OUTAGE}; rules wait for senders until ${time}, or until ${time} at most while a backlog is arriving.`],
    [true, `${OUTAGE}; evaluations are skipped until ${time}.`],
    [true, `${OUTAGE}; no alert resolves until ${time}.`],
    [true, `This restored cluster had no samples until ${time}; no alert resolves until ${time}.`],
    [false, `Isobar could not store samples from ${time} until now; evaluations are skipped until ${time}.`],
    [false, `No node scraped targets from ${time} until now; the results of jobs without samples are held.`],
    [false, `The clock was set back; rules resume at ${time}.`],
  ];
  for (const [expected, reason] of reasons) assert.deepEqual(await canEnd(reason), [expected], reason);
});

test("the wait of another region cannot be ended", async (context) => {
  regions.names = ["eu", "us"];
  context.after(() => (regions.names = []));
  const own = `${OUTAGE}; rules wait for senders until 2026-03-02T03:14:15Z.`;
  const other = own.replace("03:10:00", "03:11:00");

  // The wait can advance between the two requests.
  const requests = mockApi({ rules: () => ({ groups: groupsHeldBy(own.replace("03:14:15", "03:14:16")) }) });
  assert.deepEqual(await canEnd(own, other), [true, false]);
  assert.equal(requests[0].params.get("own"), "true");

  mockApi({});
  assert.deepEqual(await canEnd(own), [false]);
});

test("the wait is ended only after a confirmation", async () => {
  const requests = mockApi({ rules_end_wait: () => null });
  globalThis.window = { confirm: () => false };
  assert.equal(await endWaitIfConfirmed(), false);
  assert.equal(requests.length, 0);

  globalThis.window = { confirm: () => true };
  assert.equal(await endWaitIfConfirmed(), true);
  assert.equal(requests[0].path, "rules_end_wait");

  mockApi({ rules_end_wait: () => assert.fail("no quorum") });
  await assert.rejects(endWaitIfConfirmed, /no quorum/);
});
