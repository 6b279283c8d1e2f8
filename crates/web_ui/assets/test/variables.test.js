import "./browser.js";

import assert from "node:assert/strict";
import { test } from "node:test";

import { extended, inOptions, inQuery, inText, inUrl } from "../dashboard/interpolate.js";
import { Unsupported } from "../dashboard/reduce.js";
import { loadVariables } from "../dashboard/variables.js";

const RANGE = { start: 3_600_000, end: 7_200_000 };
const HOSTS = { name: "host", type: "custom", query: "a.1,b.2,c.3", multi: true, includeAll: true };
const JOBS = { name: "job", type: "custom", query: "api,db" };

const load = (variables, search = "", changed = undefined) =>
  loadVariables(variables, new Map(), { range: RANGE, params: new URLSearchParams(search), changed });

async function selectedValues(variable, search) {
  const scope = await load([variable], search);
  return scope.get(variable.name).values;
}

/** Mocks the HTTP API with the data that `respond` returns for a request's parameters, and records the requests. */
function mockApi(context, respond) {
  const requests = [];
  context.mock.method(globalThis, "fetch", async (url, { body }) => {
    const [path, search] = url.split("?");
    const params = Object.fromEntries(new URLSearchParams(body ?? search));
    requests.push({ path, ...params });
    return globalThis.Response.json({ status: "success", data: respond(params) });
  });
  return requests;
}

/** The options of a query variable, as [text, value]. */
async function queryOptions(settings) {
  const scope = await load([{ name: "result", type: "query", ...settings }]);
  assert.ifError(scope.get("result").error);
  return scope.get("result").options.map(({ text, value }) => [text, value]);
}

test("all reference syntaxes are replaced and unknown names are kept", async () => {
  const scope = await load([JOBS]);
  assert.equal(inText("$job ${job}s [[job]] $jobs", scope), "api apis api $jobs");
  assert.equal(
    inQuery('label_replace(up, "$job", "$1", "a", "(.*)")', scope),
    'label_replace(up, "api", "$1", "a", "(.*)")',
  );
});

test("formats join several values", async () => {
  const scope = await load([HOSTS], "var-host=a.1&var-host=b.2");
  const formats = {
    csv: "a.1,b.2",
    pipe: "a.1|b.2",
    raw: "a.1,b.2",
    regex: "(a\\.1|b\\.2)",
    text: "a.1 + b.2",
    queryparam: "var-host=a.1&var-host=b.2",
  };
  for (const [format, expected] of Object.entries(formats)) {
    assert.equal(inText(`\${host:${format}}`, scope), expected, format);
  }
});

test("only multi-value variables become regular expressions in queries", async () => {
  const scope = await load([HOSTS, JOBS], "var-host=a.1&var-host=b.2&var-job=x.y");
  assert.equal(inQuery('up{host=~"$host",job="$job"}', scope), String.raw`up{host=~"(a\\.1|b\\.2)",job="x.y"}`);
});

test("All expands to every option unless it has a custom value", async () => {
  const scope = await load([HOSTS, { ...JOBS, includeAll: true, allValue: ".+" }], "var-host=All&var-job=$__all");
  assert.equal(inQuery('up{host=~"${host:pipe}",job=~"$job"}', scope), 'up{host=~"a.1|b.2|c.3",job=~".+"}');
  assert.equal(inText("$host", scope), "All");
});

test("a custom All value may name other variables, but does not expand itself", async () => {
  const pods = { name: "pod", type: "custom", query: "x", includeAll: true, allValue: "$job-[0-9]+|$host|$pod" };
  const scope = await load([pods, JOBS, HOSTS], "var-host=a.1");
  assert.equal(inQuery('up{pod=~"$pod"}', scope), String.raw`up{pod=~"api-[0-9]+|a\\.1|$pod"}`);
});

test("custom options and constants may name other variables", async () => {
  const scope = await load([
    { name: "queue", type: "custom", query: "$job-in,$job-out" },
    { name: "prefix", type: "constant", query: "${job}_" },
    JOBS,
  ]);
  assert.equal(inText("$queue $prefix", scope), "api-in api_");
});

test("options get the values of variables, not their texts", async () => {
  const scope = await load([{ name: "rows", type: "custom", query: "few : 5" }]);
  assert.deepEqual(inOptions([{ limitField: "$rows", keep: true }], scope), [{ limitField: "5", keep: true }]);
});

test("labels of a field have several spellings, and a missing one is empty", () => {
  const scope = extended(new Map(), { "__field.name": "up", "__field.labels.pod": "a" });
  const text = `\${__field.labels.pod} \${__field.labels["pod"]} \${__field.labels['pod']} \${__field.labels.zone}.`;
  assert.equal(inText(text, scope), "a a a .");
});

test("quotes and backslashes in a value are escaped inside a string", () => {
  const scope = extended(new Map(), { path: 'C:\\"x"' });
  assert.equal(inQuery('up{path="$path"}', scope), String.raw`up{path="C:\\\"x\""}`);
});

test("values in a link are encoded unless they are its base", () => {
  const scope = extended(new Map(), { base: "/d/nodes", filter: "a&b c" });
  assert.equal(inUrl("$base?filter=$filter", scope), "/d/nodes?filter=a%26b%20c");
});

test("times in queries can be formatted as dates", () => {
  const scope = extended(new Map(), { __to: Date.parse("2026-03-04T05:06:07Z") });
  assert.equal(inQuery("${__to:date}", scope), "2026-03-04T05:06:07.000Z");
  assert.equal(inQuery("${__to:date:seconds}", scope), "1772600767");
  assert.equal(inQuery("${__to:date:YYYY-MM}", scope), "2026-03");
  assert.equal(inText("${__to:date:ddd D MMMM [at] h:mm a}", scope), "Wed 4 March at 5:06 am");
  assert.throws(() => inQuery("${__to:date:Do}", scope), Unsupported);
});

test("an unsupported format fails the query", async () => {
  const scope = await load([JOBS]);
  assert.throws(() => inQuery("${job:lucene}", scope), Unsupported);
});

test("the URL takes precedence over the saved value, and that over the first option", async () => {
  const saved = { ...JOBS, current: { value: "db" } };
  assert.deepEqual(await selectedValues(saved, "var-job=api"), ["api"]);
  assert.deepEqual(await selectedValues(saved), ["db"]);
  assert.deepEqual(await selectedValues({ ...JOBS, current: { value: "deleted" } }), ["api"]);
});

test("a single-value variable takes the first value in the URL", async () => {
  assert.deepEqual(await selectedValues(JOBS, "var-job=db&var-job=api"), ["db"]);
});

test("custom options may have display texts and escaped commas", async () => {
  const scope = await load([{ name: "env", type: "custom", query: "Production : prod, a\\,b" }]);
  assert.deepEqual(scope.get("env").options, [
    { text: "Production", value: "prod" },
    { text: "a,b", value: "a,b" },
  ]);
  assert.equal(inQuery("$env", scope), "prod");
});

test("the URL overrides a text box but not a constant", async () => {
  assert.deepEqual(await selectedValues({ name: "x", type: "textbox", query: "default" }), ["default"]);
  assert.deepEqual(await selectedValues({ name: "x", type: "textbox", query: "default" }, "var-x=typed"), ["typed"]);
  assert.deepEqual(await selectedValues({ name: "x", type: "constant", query: "fixed" }, "var-x=typed"), ["fixed"]);
});

test("an automatic interval divides the range and respects its minimum", async () => {
  const interval = { name: "step", type: "interval", query: "1m,1h", auto: true, auto_count: 30 };
  assert.deepEqual(await selectedValues(interval), ["2m"]);
  assert.deepEqual(await selectedValues({ ...interval, auto_min: "5m" }), ["5m"]);
  assert.deepEqual(await selectedValues(interval, "var-step=1h"), ["1h"]);
});

test("label_values and label_names query the dashboard's time range", async (context) => {
  const requests = mockApi(context, () => ["x"]);
  assert.deepEqual(await queryOptions({ query: 'label_values(up{a="1",b="2"}, pod)' }), [["x", "x"]]);
  await queryOptions({ query: { query: "label_values(job)" } });
  await queryOptions({ query: "label_names()" });

  const range = { start: "3600", end: "7200" };
  assert.deepEqual(requests, [
    { path: "api/v1/label/pod/values", "match[]": 'up{a="1",b="2"}', ...range },
    { path: "api/v1/label/job/values", ...range },
    { path: "api/v1/labels", ...range },
  ]);
});

test("metrics lists the names that match a pattern", async (context) => {
  mockApi(context, () => ["node_load1", "up"]);
  assert.deepEqual(await queryOptions({ query: "metrics(load)" }), [["node_load1", "node_load1"]]);
});

test("query_result lists each series with its value and timestamp", async (context) => {
  mockApi(context, () => ({
    resultType: "vector",
    result: [{ metric: { __name__: "up", a: "1", b: "2" }, value: [7200, "1"] }],
  }));
  const expected = 'up{a="1",b="2"} 1 7200000';
  assert.deepEqual(await queryOptions({ query: "query_result(up)" }), [[expected, expected]]);
});

test("a regular expression filters options, extracts values and removes duplicates", async (context) => {
  mockApi(context, () => ["a:80", "a:443", "b:80", "none"]);
  const query = "label_values(instance)";
  assert.deepEqual(await queryOptions({ query, regex: "/(.*):/" }), [
    ["a", "a"],
    ["b", "b"],
  ]);
  assert.deepEqual(await queryOptions({ query, regex: "/(?<text>b):(?<value>.*)/" }), [["b", "80"]]);
});

test("a global regular expression finds text and value in different matches", async (context) => {
  mockApi(context, () => ['m{chip="c1",name="Core"}']);
  const query = "label_values(x)";
  assert.deepEqual(await queryOptions({ query, regex: '/name="(?<text>[^"]+)|chip="(?<value>[^"]+)/g' }), [["Core", "c1"]]);
  assert.deepEqual(await queryOptions({ query, regex: '/"(\\w+)"/g' }), [
    ["c1", "c1"],
    ["Core", "Core"],
  ]);
});

test("the sort order and static options decide the first option", async (context) => {
  mockApi(context, () => ["n9", "n10", "O1"]);
  const variable = { name: "node", type: "query", query: "label_values(node)" };
  const [alphabetical, caseInsensitive, natural] = [1, 5, 7];
  assert.deepEqual(await selectedValues({ ...variable, sort: alphabetical }), ["O1"]);
  assert.deepEqual(await selectedValues({ ...variable, sort: caseInsensitive }), ["n10"]);
  assert.deepEqual(await selectedValues({ ...variable, sort: natural }), ["n9"]);
  assert.deepEqual(await selectedValues({ ...variable, staticOptions: [{ text: "Any", value: ".*" }] }), [".*"]);
});

test("options are sorted only on request", async (context) => {
  mockApi(context, () => ["n9", "n10", "n1"]);
  const variable = { name: "node", type: "query", query: "label_values(node)", includeAll: true };
  const numericalAscending = 3;
  const numericalDescending = 4;
  assert.deepEqual(await selectedValues(variable), ["n9", "n10", "n1"]);
  assert.deepEqual(await selectedValues({ ...variable, sort: numericalAscending }), ["n1", "n9", "n10"]);
  assert.deepEqual(await selectedValues({ ...variable, sort: numericalDescending }), ["n10", "n9", "n1"]);
});

test("a value that is not an option is kept until a variable that it depends on changes", async (context) => {
  mockApi(context, (params) => (params["match[]"] === 'up{job="db"}' ? ["db-0"] : []));
  // The dependent variable comes first, so loading in the listed order would fail.
  const variables = [{ name: "pod", type: "query", query: 'label_values(up{job="$job"}, pod)' }, JOBS];
  const search = "var-job=db&var-pod=api-0";
  assert.deepEqual((await load(variables, search)).get("pod").values, ["api-0"]);
  assert.deepEqual((await load(variables, search, "job")).get("pod").values, ["db-0"]);
});

test("a variable that fails to load keeps its error and does not affect the others", async (context) => {
  context.mock.method(globalThis, "fetch", async () =>
    globalThis.Response.json({ status: "error", error: "timed out" }, { status: 503 }),
  );
  const scope = await load([
    { name: "pod", type: "query", query: "label_values(pod)" },
    { name: "filters", type: "adhoc" },
    { name: "logs", type: "query", datasource: { type: "loki" } },
    { name: "container", type: "query", query: 'label_values(up{pod="$pod"}, container)' },
    JOBS,
  ]);
  assert.equal(scope.get("pod").error.message, "timed out");
  assert.equal(scope.get("container").error.message, "the variable pod failed to load");
  assert.ok(scope.get("filters").error instanceof Unsupported);
  assert.ok(scope.get("logs").error instanceof Unsupported);
  assert.deepEqual(scope.get("job").values, ["api"]);
});

test("a result without labels has empty braces", async (context) => {
  mockApi(context, () => ({ resultType: "vector", result: [{ metric: {}, value: [7200, "12"] }] }));
  assert.deepEqual(await queryOptions({ query: "query_result(count(up))", regex: "/{} (.*) .*/" }), [["12", "12"]]);
});
