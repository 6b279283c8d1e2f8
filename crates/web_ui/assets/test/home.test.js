import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

// The region filter reads the URL when it loads.
globalThis.location = { search: "" };
const { checkAlerts, checkHealth, checkSlos, verdictOf, withGaps } = await import("../home/checks.js");
const { nextStep } = await import("../home/next_step.js");
const { mergeAlerts } = await import("../home/sources.js");

const verdict = (...levels) =>
  verdictOf(
    levels.map((level, position) => ({ title: `area ${position}`, status: level && { level } })),
    false,
  ).level;

test("the verdict is good only when every area was checked", () => {
  assert.equal(verdict("good", "neutral"), "good");
  assert.equal(verdict("good", undefined), "neutral");
  assert.equal(verdict("neutral", "neutral"), "neutral");
  assert.equal(verdict("good", "unknown"), "unknown");
  assert.equal(verdict("unknown", "warn", undefined), "warn");
  assert.equal(verdict("warn", "bad"), "bad");
});

test("incomplete data hides good news but not trouble", () => {
  assert.equal(withGaps({ level: "good" }, ["timeout"]).level, "unknown");
  assert.equal(withGaps({ level: "bad" }, ["timeout"]).level, "bad");
});

test("an alert counts once, and not while it is silenced", () => {
  const ofRules = ["Disk", "Watchdog"].map((alertname) => ({
    state: "firing",
    labels: { alertname, severity: alertname === "Disk" ? "critical" : "none" },
  }));
  const sent = (state) => [{ labels: { ...ofRules[0].labels, region: "eu" }, status: { state } }];
  const check = (alerts) => checkAlerts({ alerts, pending: 0, rules: 2, failingRules: 0 });
  assert.equal(check(mergeAlerts([], ofRules)).problem, "1 alert firing");
  assert.equal(check(mergeAlerts(sent("active"), ofRules)).problem, "1 alert firing");
  const silenced = check(mergeAlerts(sent("suppressed"), ofRules));
  assert.deepEqual([silenced.level, silenced.caveat], ["neutral", "Muted: 1 alert."]);
});

test("no firing alert is good news only if rules are evaluated", () => {
  const levelOf = (rules, failingRules) => checkAlerts({ alerts: [], pending: 0, rules, failingRules }).level;
  assert.deepEqual([levelOf(1, 0), levelOf(0, 0), levelOf(1, 1)], ["good", "neutral", "warn"]);
});

test("an SLO within its budget is in trouble while it pages", () => {
  const levelOf = (state, alerts = []) => checkSlos({ entries: [{ state, alerts, remaining: 0.9 }] }).level;
  assert.equal(levelOf("within budget"), "good");
  assert.equal(levelOf("within budget", [{ severity: "page", isFiring: true }]), "bad");
  assert.equal(levelOf("no data"), "bad");
});

test("an unreachable node is a problem of Isobar", () => {
  const members = [true, false].map((answers) => ({ name: "n", answers, drift: [] }));
  const cluster = { members, shards: [], notes: [], underReplicatedShards: 2 };
  const { level, headline } = checkHealth({ cluster, notices: [], regions: [] });
  assert.deepEqual([level, headline], ["bad", "2 problems"]);
});

test("the next step is not guessed from incomplete data", () => {
  const alerting = { alerts: [], rules: 0, canNotify: false, gaps: [] };
  const services = (...rows) => ({ rows, gaps: [] });
  assert.equal(nextStep(services({ isIsobar: true }), alerting), "scrape");
  assert.equal(nextStep({ rows: [], gaps: ["timeout"] }, alerting), undefined);
  assert.equal(nextStep(services({}), alerting), "instrument");
  assert.equal(nextStep(services({ service: {} }), alerting), "alert");
  assert.equal(nextStep(services({}), { ...alerting, rules: 1 }), "notify");
  assert.equal(nextStep(services({}), { ...alerting, rules: 1, canNotify: true }), undefined);
});
