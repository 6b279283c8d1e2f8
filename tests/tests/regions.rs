//! Three regions behind one frontend: its results are bit for bit those of a single store with all data, and
//! an unreachable region is named (I9 to I11).

#[path = "regions/foreign.rs"]
mod foreign;
#[path = "regions/global_rules.rs"]
mod global_rules;
#[path = "regions/links.rs"]
mod links;
#[path = "regions/mistakes.rs"]
mod mistakes;
#[path = "regions/pairs.rs"]
mod pairs;
#[path = "regions/pushdown.rs"]
mod pushdown;
#[path = "regions/shapes.rs"]
mod shapes;
#[path = "regions/standalone.rs"]
mod standalone;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::http::{Client, encoded};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use tests::node::{Node, free_address};
use tests::peer::{Helper, of_package, prometheus, start_prometheus};
use tests::three;
use tests::tier;
use tests::wire::WriteRequest;

const PATIENCE: Duration = Duration::from_secs(60);

/// The name of a region, and how its nodes number their instances.
const REGIONS: [(&str, u64); 3] = [("ap", 0), ("eu", 100), ("us", 200)];

/// What is asked, with `REGION` for the label that says of which region a series is.
const EXPRESSIONS: [&str; 15] = [
    "sum by (job) (rate(req_total[1m]))",
    "sum by (REGION, path) (rate(req_total[1m]))",
    "count(mem)",
    "avg(mem) + stddev(mem)",
    "max by (job) (topk(3, mem))",
    "quantile(0.5, mem)",
    "mem * 2 + mem",
    "mem{REGION='eu', instance='i3'}",
    "count(mem{REGION!~'eu|ap'})",
    "sum by (REGION) (mem * on (instance, REGION) group_right () req_total)",
    "count(mem * on (REGION, instance, job) mem)",
    "max by (instance) (max_over_time(mem[2m]))",
    "count by (short) (label_replace(mem, 'short', '$1', 'REGION', '(.).*'))",
    "absent_over_time(mem{instance='i3'}[1m]) or vector(1)",
    "mem{REGION='nowhere'}",
];

/// Twenty instances of a region with a counter for each of two paths and a gauge, in steps of `unit`; `label`: with the
/// region's name stored.
fn body((region, first): (&str, u64), label: bool, now: i64, unit: f64) -> Vec<u8> {
    let mut request = WriteRequest::default();
    for instance in 0..20 {
        // Half of them have the same names in all regions.
        let name = format!("i{}", if instance < 10 { instance } else { first + instance });
        for (metric, path) in [("req_total", "/a"), ("req_total", "/b"), ("mem", "")] {
            let mut labels = vec![("__name__", metric), ("instance", name.as_str()), ("job", "api")];
            if !path.is_empty() {
                labels.push(("path", path));
            }
            if label {
                labels.push(("region", region));
            }
            labels.sort_unstable();
            let value = |at: u64| ((first + instance * 7 + path.len() as u64) % 13 * at) as f64 * unit;
            let samples: Vec<(i64, f64)> =
                (1..=30u64).map(|at| (now - 300_000 + 10_000 * at as i64, value(at))).collect();
            let exemplar = (metric == "mem" && instance == 3).then_some(&[("trace_id", "t")][..]);
            request = request.series(&labels, &samples, exemplar);
        }
    }
    request.body()
}

fn write(node: &Node, body: &[u8]) -> Result<()> {
    write_to(&node.address, body)
}

fn write_to(address: &str, body: &[u8]) -> Result<()> {
    let headers = [
        ("Content-Type", "application/x-protobuf"),
        ("Content-Encoding", "snappy"),
        ("X-Prometheus-Remote-Write-Version", "0.1.0"),
    ];
    let (status, answer) = Client::new(address).request("POST", "/api/v1/write", &headers, body)?;
    ensure!(status == 204, "{status}: {}", String::from_utf8_lossy(&answer));
    Ok(())
}

/// The series of an answer, sorted, with the region under one name.
fn sorted(data: &Value) -> Result<Vec<String>> {
    let result = data["result"].as_array().context("result")?;
    let mut all: Vec<String> =
        result.iter().map(|series| series.to_string().replace("\"__region__\"", "\"region\"")).collect();
    // The names sort differently beside the other labels.
    for one in &mut all {
        *one = serde_json::from_str::<Value>(one)?.to_string();
    }
    all.sort();
    Ok(all)
}

fn configure(folder: &Path, regions: &[String]) -> Result<String> {
    let file = folder.join("frontend.yml");
    let list: String = regions.iter().map(|region| format!("      - {region}\n")).collect();
    std::fs::write(&file, format!("isobar:\n  federation:\n    regions:\n{list}"))?;
    Ok(format!("--config.file={}", file.display()))
}

/// A node of its own below `folder` that scrapes nothing.
fn alone(folder: &Path, name: &str) -> Result<Node> {
    Node::start(&folder.join(name), &["--config.file=/dev/null"])
}

/// A region as the configuration lists it, with `more` keys.
fn listed(name: &str, address: &str, more: &str) -> String {
    format!("{{name: {name}, endpoints: ['http://{address}'], {more}}}")
}

/// A node below `folder` that answers for `regions`.
fn frontend(folder: &Path, name: &str, regions: &[String]) -> Result<Node> {
    Node::start(&folder.join(name), &[&configure(folder, regions)?])
}

/// The same without a cluster.
fn standalone_frontend(dir: &Path, regions: &[String], flags: &[&str]) -> Result<Node> {
    Node::start(&dir.join("unused"), &[&["--role=query", &configure(dir, regions)?], flags].concat())
}

/// A request with JSON in both directions; `tenant` may be empty.
fn call(node: &Node, tenant: &str, method: &str, path: &str, body: &Value) -> Result<(u16, Value)> {
    let headers = [("Content-Type", "application/json"), ("X-Scope-OrgID", tenant)];
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let (status, response) = node.client().request(
        method,
        path,
        &headers[..2 - usize::from(tenant.is_empty())],
        body.as_bytes(),
    )?;
    Ok((status, serde_json::from_slice(&response).unwrap_or_default()))
}

fn silence_of(pairs: &[(&str, &str)]) -> Value {
    let matchers: Value = pairs
        .iter()
        .map(|(name, value)| serde_json::json!({"name": name, "value": value, "isRegex": false}))
        .collect();
    serde_json::json!({"matchers": matchers, "startsAt": "2026-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z", "createdBy": "test", "comment": ""})
}

/// The value of a series on `/metrics`.
fn metric(node: &Node, series: &str) -> Result<f64> {
    let text = node.get("/metrics")?.1;
    Ok(text
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))
        .with_context(|| format!("no {series}"))?
        .parse()?)
}

/// The path of a query with its statistics.
fn asking(expression: &str) -> String {
    format!("/api/v1/query?stats=true&query={}", encoded(expression))
}

/// Fails unless `frontend` answers everything as `whole` does, which has all series with the region's name stored.
fn compare(whole: &Node, frontend: &Node, now: i64) -> Result<()> {
    let path = |expression: &str| format!("/api/v1/query?query={}&time={}", encoded(expression), now / 1_000);
    for expression in EXPRESSIONS {
        let stored = sorted(&whole.api(&path(&expression.replace("REGION", "region")))?)?;
        let data = frontend.api(&path(&expression.replace("REGION", "__region__")))?;
        ensure!(stored == sorted(&data)?, "{expression}: {stored:#?}\n!=\n{data:#}");
        let nothing = expression.contains("nowhere");
        ensure!(stored.is_empty() == nothing, "{expression} says something: {stored:?}");
    }
    Ok(())
}

#[test]
fn one_question_over_three_regions_has_the_answer_of_one_store() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let now = SystemClock::new().now_ms();
    let alone = |name: &str| alone(folder.path(), name);
    let (eu, us, whole) = (alone("eu")?, alone("us")?, alone("whole")?);
    // A region of three nodes, each with a part of the series.
    let flags = ["--cluster.replication-factor=1", "--cluster.shards=6"];
    let (ap, _) = three::start(folder.path(), &flags)?;
    for (node, region) in [&ap[1], &eu, &us].into_iter().zip(REGIONS) {
        write(node, &body(region, false, now, 0.1))?;
        write(&whole, &body(region, true, now, 0.1))?;
    }
    let config = configure(
        folder.path(),
        &[
            format!("{{name: ap, endpoints: ['http://127.0.0.1:1', 'http://{}']}}", ap[0].address),
            format!("{{name: eu, endpoints: ['http://{}'], required: false}}", eu.address),
            format!("{{name: us, endpoints: ['http://{}']}}", us.address),
        ],
    )?;
    let frontend = Node::start(&folder.path().join("frontend"), &[&config])?;

    let path = |expression: &str, more: &str| {
        format!("/api/v1/query?query={}&time={}&stats=all{more}", encoded(expression), now / 1_000)
    };
    compare(&whole, &frontend, now)?;
    // Groups travel, not series.
    let data = frontend.api(&path("sum by (job) (rate(req_total[1m]))", ""))?;
    let cost = &data["stats"]["isobar"];
    ensure!(cost["nodes"] == 3 && cost["movedSeries"] == 0, "{cost}");
    ensure!(cost["partialBytes"].as_u64().is_some_and(|bytes| bytes < 1_000), "{cost}");

    let regions = frontend.api("/api/v1/label/__region__/values")?;
    ensure!(regions == serde_json::json!(["ap", "eu", "us"]), "{regions}");
    let series = frontend.api(&format!("/api/v1/series?match[]={}", encoded("mem{instance='i3'}")))?;
    ensure!(series.as_array().is_some_and(|all| all.len() == 3), "{series}");

    // What is stored is read with the region's name too.
    let (_, exposed) = frontend.get(&format!("/federate?match[]={}", encoded("mem{instance='i3'}")))?;
    for (region, _) in REGIONS {
        ensure!(exposed.contains(&format!("__region__=\"{region}\"")), "{region}: {exposed}");
    }
    let about = format!("query=mem&start={}&end={}", now / 1_000 - 300, now / 1_000);
    let exemplars = frontend.api(&format!("/api/v1/query_exemplars?{about}"))?;
    ensure!(exemplars.as_array().is_some_and(|all| all.len() == 3), "{exemplars}");
    ensure!(exemplars[0]["seriesLabels"]["__region__"] == "ap", "{exemplars}");
    ensure!(exemplars[0]["exemplars"][0]["labels"]["trace_id"] == "t", "{exemplars}");

    // A region that need not be there is missed in a warning; one that must, in an error that names it, at once.
    eu.kill()?;
    let (status, answer) = frontend.get(&path("count(mem)", ""))?;
    let said: Value = serde_json::from_str(&answer)?;
    ensure!(status == 200 && said["data"]["result"][0]["value"][1] == "40", "{status} {answer}");
    ensure!(
        said["warnings"][0].as_str().is_some_and(|text| text.starts_with("region eu is not available")),
        "{answer}"
    );
    us.kill()?;
    let (status, answer) = frontend.get(&path("count(mem)", ""))?;
    ensure!(status == 503 && answer.contains("region us is not available"), "{status} {answer}");
    let (status, answer) = frontend.get(&path("count(mem)", "&partial_response=true"))?;
    let said: Value = serde_json::from_str(&answer)?;
    ensure!(status == 200 && said["data"]["result"][0]["value"][1] == "20", "{status} {answer}");
    ensure!(said["warnings"].as_array().is_some_and(|all| all.len() == 2), "{answer}");
    // What does not concern it is answered without it.
    let data = frontend.api(&path("count(mem{__region__='ap'})", ""))?;
    ensure!(data["result"][0]["value"][1] == "20", "{data}");
    let (status, answer) = frontend.get("/api/v1/label/__region__/values?partial_response=true")?;
    ensure!(status == 200 && answer.contains("\"data\":[\"ap\"]"), "{status} {answer}");
    Ok(())
}

#[test]
fn other_stores_are_regions_too() -> Result<()> {
    let programs =
        prometheus().and_then(|one| Ok((one, of_package("victoria-metrics", "victoria-metrics")?)));
    if !tier("peers", programs.as_ref().err().cloned()) {
        return Ok(());
    }
    let Ok((prometheus, program)) = programs else { return Ok(()) };
    let folder = tempfile::tempdir()?;
    let (_prometheus, at_prometheus) =
        start_prometheus(&prometheus, &folder.path().join("p"), "--log.level=info")?;
    let at_victoria = free_address()?;
    let victoria = Helper(
        Command::new(program)
            .arg(format!("-storageDataPath={}", folder.path().join("v").display()))
            .args([format!("-httpListenAddr={at_victoria}"), "-retentionPeriod=1y".to_owned()])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?,
    );
    let alone = |name: &str| alone(folder.path(), name);
    let (own, mut whole) = (alone("own")?, alone("whole")?);
    // VictoriaMetrics keeps fifteen digits of a number, so these have fewer.
    let now = SystemClock::new().now_ms() - 120_000;
    for (store, region) in [&own.address, &at_prometheus, &at_victoria].into_iter().zip(REGIONS) {
        let body = body(region, false, now, 1.0);
        whole.eventually(PATIENCE, "the store takes samples", |_| write_to(store, &body).map(Some))?;
        write(&whole, &self::body(region, true, now, 1.0))?;
    }
    let config = configure(
        folder.path(),
        &[
            format!("{{name: ap, endpoints: ['http://{}']}}", own.address),
            format!("{{name: eu, kind: prometheus, endpoints: ['http://{at_prometheus}']}}"),
            format!(
                "{{name: us, kind: victoriametrics, endpoints: ['http://{at_victoria}'], required: false}}"
            ),
        ],
    )?;
    let mut frontend = Node::start(&folder.path().join("frontend"), &[&config])?;
    let count = format!("/api/v1/query?query=count(mem)&time={}", now / 1_000);
    frontend.eventually(PATIENCE, "VictoriaMetrics shows what it has taken", |frontend| {
        Ok((frontend.api(&count)?["result"][0]["value"][1] == "60").then_some(()))
    })?;
    compare(&whole, &frontend, now)?;
    let about = format!("match[]=mem&start={}&end={}", now / 1_000 - 300, now / 1_000);
    for (path, wanted) in [
        ("label/__region__/values", serde_json::json!(["ap", "eu", "us"])),
        ("labels", serde_json::json!(["__name__", "__region__", "instance", "job"])),
        ("label/job/values", serde_json::json!(["api"])),
    ] {
        let found = frontend.api(&format!("/api/v1/{path}?{about}"))?;
        ensure!(found == wanted, "{path}: {found}");
    }
    let series = frontend.api(&format!("/api/v1/series?{about}"))?;
    ensure!(series.as_array().is_some_and(|all| all.len() == 60), "{series}");

    // What a store has no path for is not missed.
    for path in ["rules", "alerts", "targets", "scrape_pools", "federation/status"] {
        let (status, answer) = frontend.get(&format!("/api/v1/{path}"))?;
        ensure!(
            status == 200 && !answer.contains(r#""warnings":[""#) && !answer.contains("error"),
            "{path}: {answer}"
        );
    }

    // Who is not its tenant gets nothing of a store without tenants, however the question is put.
    let shared = Node::start(&folder.path().join("shared"), &[&config, "--tenancy.enabled"])?;
    let selector = encoded("mem{__region__='eu'}");
    for path in [
        format!("/api/v1/query?query={selector}&time={}", now / 1_000),
        format!("/api/v1/query_exemplars?query={selector}&start=0&end={}", now / 1_000),
        format!("/federate?match[]={selector}"),
    ] {
        let headers = [("X-Scope-OrgID", "other")];
        let (status, answer) = shared.client().request("GET", &path, &headers, &[])?;
        let answer = String::from_utf8_lossy(&answer);
        ensure!(status == 503 && answer.contains("has no tenants"), "{path}: {status} {answer}");
    }

    drop(victoria);
    let (status, answer) = frontend.get(&count)?;
    let said: Value = serde_json::from_str(&answer)?;
    ensure!(status == 200 && said["data"]["result"][0]["value"][1] == "40", "{status} {answer}");
    let warning = said["warnings"][0].as_str().unwrap_or_default();
    ensure!(warning.starts_with("region us is not available"), "{answer}");
    Ok(())
}
