import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { api, queryScope } from "../base.js";
import { sloWarnings } from "../new_alert/form.js";
import { jobStartWithin } from "../new_alert/job_start.js";
import { evaluatesRules, otherRegionProblem } from "../new_alert/locality.js";
import { loadPreview } from "../new_alert/preview.js";
import { loadRouting } from "../new_alert/receivers.js";
import { partsOf } from "../new_alert/subjects.js";
import { findTargets } from "../new_alert/target_down.js";
import { TEMPLATES } from "../new_alert/templates.js";
import { OPERATOR_ROUTES, routeAlert } from "../routes.js";
import { CATALOGUE } from "../services/catalogue.js";
import { equalTo } from "../services/selectors.js";
import { mockApi } from "./mock_api.js";

const route = (receiver, matched, matchers = [], routes = []) => ({ receiver, matched, matchers, routes });

/** Routes an alert to the receiver that its label `team` names, or else to `all`. */
function routeByTeam(params) {
  const team = params.getAll("label[]").find((pair) => pair.startsWith("team="));
  return route("all", !team, [], [route(team?.slice("team=".length), Boolean(team), ['team=~".+"'])]);
}

/** Each test has its own `alertname`, because routes are cached. */
function routing(alertname, { fired = [], current = [], presence, routes = routeByTeam }) {
  const named = (labels) => ({ alertname, ...labels });
  const requests = mockApi({
    routes,
    alertmanagers: () => ({ activeAlertmanagers: [] }),
    rules_preview: () => ({ alerts: current.map((labels) => ({ labels: named(labels) })) }),
  });
  const draft = { series: "up", presence, rulesThatFireFor: (group) => ({ group }) };
  return loadRouting(draft, named({}), fired.map(named)).then((result) => ({ ...result, requests }));
}

test("an alert that never fired is routed with the labels of its series", async () => {
  const { possible, warnings, requests } = await routing("A", { current: [{ team: "pay" }], presence: "up" });
  assert.deepEqual(possible, ["pay"]);
  assert.match(warnings.join(), /If no target is left.* notifies all/);
  assert.match(requests.find(({ path }) => path === "rules_preview").params.get("group"), /group by \(team, tenant\)/);
});

test("receivers are uncertain without series", async () => {
  const { possible, warnings } = await routing("B", {});
  assert.deepEqual(possible, ["all"]);
  assert.match(warnings.join(), /routes depend on team/);
});

test("every alert counts for the receivers, with a request for each route", async () => {
  const fired = [...Array.from({ length: 500 }, (_, pod) => ({ team: "pay", pod: `${pod}` })), { team: "db" }];
  const { past, possible, warnings, requests } = await routing("C", { fired, current: [{ team: "web" }, { team: "db" }] });
  assert.deepEqual([past, possible, warnings], [["pay", "db"], ["web"], []]);
  assert.equal(requests.filter(({ path }) => path === "routes").length, 4);
});

test("the limit on routed label sets is reported", async () => {
  const { warnings } = await routing("D", { fired: Array.from({ length: 200 }, (_, team) => ({ team: `t${team}` })) });
  assert.match(warnings.join(), /There may be more receivers/);
});

test("hidden routes are not missing routes", async () => {
  const hidden = await routing("E", { routes: () => ({ ...route("", true), isHidden: true }) });
  assert.deepEqual([hidden.isHidden, hidden.warnings], [true, []]);
  assert.deepEqual(await routeAlert({ alertname: "E" }), [OPERATOR_ROUTES]);
  assert.match((await routing("F", { routes: () => route("", true) })).warnings.join(), /Nobody would be notified/);
});

test("an alert from before a new job is omitted only if it has resolved", async () => {
  const alert = (resolvedAt) => ({ labels: {}, firedAt: new Date(0).toISOString(), resolvedAt });
  mockApi({
    rules_preview: () => ({ ruleLabels: [{}], alerts: [alert(new Date(2000).toISOString()), alert(null)] }),
    routes: () => null,
    alertmanagers: () => ({ activeAlertmanagers: [] }),
  });
  const firing = async (isNewJob) =>
    (await loadPreview({}, { start: 1000, end: 9000 }, isNewJob)).alerts.map(({ isFiring }) => isFiring);
  assert.deepEqual(await firing(true), [true]);
  assert.deepEqual(await firing(false), [true, false]);
});

test("a job is new only if it is known to have no earlier samples", async () => {
  const startWith = (query) => {
    mockApi({ query, query_range: () => ({ result: [{ metric: {}, values: [[6000, "1"]] }] }) });
    return jobStartWithin("up", { start: 3600e3, end: 7200e3 });
  };
  assert.equal(await startWith(() => ({ result: [] })), 5990e3);
  assert.equal(await startWith(() => ({ result: [{}] })), 3600e3);
  assert.equal(await startWith(() => assert.fail("beyond max_query_length")), 3600e3);
});

test("a job that began after the last full minute is new", async () => {
  const startWith = (atEnd) => {
    mockApi({
      query: (params) => ({ result: params.get("query") === "up" ? atEnd : [] }),
      query_range: () => ({ result: [] }),
    });
    return jobStartWithin("up", { start: 3600e3, end: 7200e3 });
  };
  assert.equal(await startWith([{}]), 7190e3);
  assert.equal(await startWith([]), 3600e3);
});

test("series that only another region has are rejected with its name", async () => {
  const problem = (alerts, result, job = "pay") => {
    mockApi({ rules_preview: () => ({ alerts }), query: () => ({ result }), "label/__region__/values": () => ["ap"] });
    return otherRegionProblem("up", job);
  };
  const inUs = [{ metric: { __region__: "us" } }];
  assert.equal(await problem([{}], inUs), undefined);
  assert.equal(await problem([], []), undefined);
  assert.match(await problem([], inUs), /“pay” are in region us/);
  assert.match(await problem([], [{ metric: {} }]), /in region ap/);
  assert.match(await problem([], [{ metric: {} }], ""), /in another region/);
});

test("a local page restricts its queries unless they opt out", async () => {
  const requests = mockApi({ query: () => null, "label/job/values": () => [] });
  queryScope.isLocal = true;
  await Promise.all([api("query"), api("label/job/values"), api("query", { own: undefined })]);
  queryScope.isLocal = false;
  const restricted = requests.map(({ params }) => params.has("own"));
  assert.deepEqual(restricted, [true, true, false]);
});

test("a frontend evaluates no rules", async () => {
  mockApi({ "status/buildinfo": () => ({ features: { ruler_config_api: "false" } }) });
  assert.equal(await evaluatesRules(), false);
});

function serviceIn(env) {
  const [matchers, requests] = [equalTo({ job: "j", env }), { metric: "r", matchers: [] }];
  const duration = { metric: "d", kind: "mean", quantiles: [] };
  const signals = { counter: "r", requests, errors: { ...requests, metric: "e" }, duration, filter: [] };
  return { id: env, job: "j", labels: { env }, matchers, targetMatchers: matchers, product: { id: "p" }, ...signals };
}
const topicOf = (part, more) => ({ job: "j", metric: "m", part, filter: [], targets: [], interval: 15e3, ...more });

test("every template spans four samples of a slow job", () => {
  const [part] = partsOf([serviceIn("a")], false);
  const signal = (id, interval) => TEMPLATES[id].signal(topicOf(part, { interval, check: CATALOGUE.node.checks[0] }));
  assert.match(signal("error-rate", 15e3), /\[5m\]/);
  assert.match(signal("error-rate", 180e3), /\[12m\]/);
  for (const id of Object.keys(TEMPLATES).filter((name) => name !== "custom")) {
    assert.match(signal(id, 600e3), /\[40m\]/, id);
  }
});

test("an alert keeps the labels of its services, and reports each pushed one that stops", () => {
  const [each, first] = partsOf([serviceIn("a"), serviceIn("b")], true);
  assert.match(TEMPLATES.latency.signal(topicOf(each)), /^sum by \(env\) \(rate\(d_sum\{job="j"\}/);
  assert.match(TEMPLATES.latency.signal(topicOf(first)), /^sum by \(env\) \(rate\(d_sum\{job="j", env="a"\}/);
  assert.equal(
    TEMPLATES["target-down"].signal(topicOf(each)),
    'group by (job, env) (m{job="j"}) or 0 * absent(m{job="j", env="a"}) or 0 * absent(m{job="j", env="b"})',
  );
});

function hostIn(env, instance) {
  const matchers = equalTo({ job: "j", env, instance });
  return { id: instance, job: "j", labels: { env, instance }, matchers, targetMatchers: matchers, product: CATALOGUE.node };
}

/** The rule and the warnings of "Target down" for the hosts `a.1` and `b`. */
async function hostsDown({ scraped = [], hasOthers = true, interval = 15e3 }) {
  const hosts = [hostIn("prod", "a.1"), hostIn("prod", "b")];
  const [each] = partsOf(hosts, true);
  mockApi({ query: () => ({ result: hasOthers ? [{}] : [] }) });
  const found = await findTargets("j", each, {
    seriesOf: async () => hosts.map(({ labels }) => ({ job: "j", ...labels })),
    scrapedTargets: async () => [{ job: "other", instance: "b" }, ...scraped.map((instance) => ({ job: "j", instance }))],
  });
  const [topic, template] = [topicOf(each, { ...found, interval }), TEMPLATES["target-down"]];
  return { expr: template.signal(topic), warnings: template.warnings(topic).join() };
}

test("the hosts that push are watched for samples that end, and those that Isobar scrapes are not", async () => {
  assert.match((await hostsDown({})).expr, /timestamp\(up\{job="j"\}\)/);
  assert.ok((await hostsDown({ scraped: ["a.1"] })).expr.includes('timestamp(up{job="j", instance!~"a\\\\.1"})'));
  assert.doesNotMatch((await hostsDown({ scraped: ["a.1", "b"], hasOthers: false })).expr, /timestamp/);
});

test("hosts that push rarely are watched too, with a warning about their removal", async () => {
  const rare = await hostsDown({ interval: 300e3 });
  assert.match(rare.expr, /timestamp/);
  assert.match(rare.warnings, /silence it before you remove one/);
  assert.equal((await hostsDown({})).warnings, "");
  assert.equal((await hostsDown({ scraped: ["a.1", "b"], hasOthers: false, interval: 300e3 })).warnings, "");
});

test("a job with too many parts to watch gets a warning", () => {
  const warningsFor = (length) => {
    const services = Array.from({ length }, (_, n) => serviceIn(`env${n}`));
    return TEMPLATES["target-down"].warnings(topicOf(partsOf(services, true)[0])).join();
  };
  assert.equal(warningsFor(200), "");
  assert.match(warningsFor(201), /over 200 parts/);
});

test("an SLO warns of a slow job", () => {
  assert.deepEqual(sloWarnings(60e3), []);
  assert.match(sloWarnings(180e3).join(), /a sample every 3m/);
});
