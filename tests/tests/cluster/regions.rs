//! Tests three regions behind one frontend. Query results must be bit for bit those of a single
//! store with all data, and the response must name any unreachable region (invariants I9 to I11 of
//! `docs/internals/faults.md`).

mod definitions;
mod foreign;
mod global_rules;
mod links;
mod mistakes;
mod pairs;
mod pushdown;
mod shapes;
mod standalone;

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::has_test_prerequisites;
use testkit::http::{Client, percent_encode};
use testkit::node::{Node, free_loopback_address};
use tests::launcher::Launcher;
use tests::peer::{
    ChildGuard, debian_package_binary, debian_prometheus_server_path, start_prometheus,
};
use tests::wire::WriteRequest;

/// The name of each region, and the offset of its instance numbers.
const REGIONS: [(&str, u64); 3] = [("ap", 0), ("eu", 100), ("us", 200)];

/// The queries to compare. `REGION` is a placeholder for the name of the region label.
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

/// Builds a write request for twenty instances of a region, each with a counter for two paths and a
/// gauge. Values are multiples of `unit`. With `with_region_label`, the series have a `region`
/// label.
fn build_remote_write_body_for_region(
    (region, instance_offset): (&str, u64),
    with_region_label: bool,
    now: i64,
    unit: f64,
) -> Vec<u8> {
    let mut request = WriteRequest::default();
    for instance in 0..20 {
        // Half of the instances have the same names in all regions.
        let name = format!(
            "i{}",
            if instance < 10 {
                instance
            } else {
                instance_offset + instance
            }
        );
        for (metric, path) in [("req_total", "/a"), ("req_total", "/b"), ("mem", "")] {
            let mut labels = vec![
                ("__name__", metric),
                ("instance", name.as_str()),
                ("job", "api"),
            ];
            if !path.is_empty() {
                labels.push(("path", path));
            }
            if with_region_label {
                labels.push(("region", region));
            }
            labels.sort_unstable();

            let value = |step: u64| {
                ((instance_offset + instance * 7 + path.len() as u64) % 13 * step) as f64 * unit
            };
            let samples: Vec<(i64, f64)> = (1..=30u64)
                .map(|step| (now - 300_000 + 10_000 * step as i64, value(step)))
                .collect();
            let exemplar = (metric == "mem" && instance == 3).then_some(&[("trace_id", "t")][..]);
            request = request.with_series(&labels, &samples, exemplar);
        }
    }
    request.compressed_body()
}

fn send_remote_write_to_node(node: &Node, body: &[u8]) -> Result<()> {
    send_remote_write_to_address(&node.address, body)
}

fn send_remote_write_to_address(address: &str, body: &[u8]) -> Result<()> {
    let headers = [
        ("Content-Type", "application/x-protobuf"),
        ("Content-Encoding", "snappy"),
        ("X-Prometheus-Remote-Write-Version", "0.1.0"),
    ];
    let (status, response) =
        Client::new(address).fetch_status_and_body("POST", "/api/v1/write", &headers, body)?;
    ensure!(
        status == 204,
        "{status}: {}",
        String::from_utf8_lossy(&response)
    );
    Ok(())
}

/// Returns the series of a query result, sorted and with `__region__` renamed to `region`.
fn normalize_query_result_for_comparison(data: &Value) -> Result<Vec<String>> {
    let result = data["result"].as_array().context("result")?;
    let mut normalized: Vec<String> = result
        .iter()
        .map(|series| series.to_string().replace("\"__region__\"", "\"region\""))
        .collect();
    // Re-serialize to sort the labels, because `__region__` and `region` sort to different
    // positions.
    for series in &mut normalized {
        *series = serde_json::from_str::<Value>(series)?.to_string();
    }
    normalized.sort();
    Ok(normalized)
}

fn write_frontend_config(dir: &Path, regions: &[String]) -> Result<String> {
    let file = dir.join("frontend.yml");
    let list: String = regions
        .iter()
        .map(|region| format!("      - {region}\n"))
        .collect();
    std::fs::write(
        &file,
        format!("isobar:\n  federation:\n    regions:\n{list}"),
    )?;
    Ok(format!("--config.file={}", file.display()))
}

/// Starts a single node under `dir` that scrapes nothing.
fn start_single_node(dir: &Path, name: &str) -> Result<Node> {
    Node::start(&dir.join(name), &["--config.file=/dev/null"])
}

/// Returns the configuration entry of a region, with `extra_keys` appended.
fn region_config_entry(name: &str, address: &str, extra_keys: &str) -> String {
    format!("{{name: {name}, endpoints: ['http://{address}'], {extra_keys}}}")
}

/// Starts a node under `dir` that is a frontend for `regions`.
fn start_frontend(dir: &Path, name: &str, regions: &[String]) -> Result<Node> {
    Node::start(&dir.join(name), &[&write_frontend_config(dir, regions)?])
}

/// Starts a frontend for `regions` that belongs to no cluster.
fn start_standalone_frontend(dir: &Path, regions: &[String], flags: &[&str]) -> Result<Node> {
    Node::start(
        &dir.join("unused"),
        &[
            &["--role=query", &write_frontend_config(dir, regions)?],
            flags,
        ]
        .concat(),
    )
}

/// Sends a JSON request and returns the status and the JSON response. An empty `tenant` sends no
/// tenant header.
fn request_json(
    node: &Node,
    tenant: &str,
    method: &str,
    path: &str,
    body: &Value,
) -> Result<(u16, Value)> {
    let headers = [
        ("Content-Type", "application/json"),
        ("X-Scope-OrgID", tenant),
    ];
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let (status, response) = node.client().fetch_status_and_body(
        method,
        path,
        &headers[..2 - usize::from(tenant.is_empty())],
        body.as_bytes(),
    )?;
    Ok((
        status,
        serde_json::from_slice(&response).unwrap_or_default(),
    ))
}

fn build_silence_json(pairs: &[(&str, &str)]) -> Value {
    let matchers: Value = pairs
        .iter()
        .map(|(name, value)| serde_json::json!({"name": name, "value": value, "isRegex": false}))
        .collect();
    serde_json::json!({"matchers": matchers, "startsAt": "2026-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z", "createdBy": "test", "comment": ""})
}

/// Returns the value of a series on the node's `/metrics`.
fn scrape_node_metric_value(node: &Node, series: &str) -> Result<f64> {
    let text = node.http_get("/metrics")?.1;
    Ok(text
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))
        .with_context(|| format!("no {series}"))?
        .parse()?)
}

/// Returns the path of an instant query that also requests statistics.
fn instant_query_path(expression: &str) -> String {
    format!(
        "/api/v1/query?stats=true&nocache=1&query={}",
        percent_encode(expression)
    )
}

/// Fails unless `frontend` returns the same results as `reference`, a single store of all series
/// with a `region` label.
fn ensure_frontend_results_match_reference(
    reference: &Node,
    frontend: &Node,
    now: i64,
) -> Result<()> {
    let path = |expression: &str| {
        format!(
            "/api/v1/query?query={}&time={}",
            percent_encode(expression),
            now / 1_000
        )
    };
    for expression in EXPRESSIONS {
        let stored = normalize_query_result_for_comparison(
            &reference.get_api_data(&path(&expression.replace("REGION", "region")))?,
        )?;
        let data = frontend.get_api_data(&path(&expression.replace("REGION", "__region__")))?;
        ensure!(
            stored == normalize_query_result_for_comparison(&data)?,
            "{expression}: {stored:#?}\n!=\n{data:#}"
        );
        let expect_empty = expression.contains("nowhere");
        ensure!(
            stored.is_empty() == expect_empty,
            "{expression} must be empty only for an unknown region: {stored:?}"
        );
    }
    Ok(())
}

#[test]
fn query_over_three_regions_matches_a_single_store_with_all_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let now = SystemClock::new().now_ms();
    let start_node = |name: &str| start_single_node(dir.path(), name);
    let eu = start_node("eu")?;
    let us = start_node("us")?;
    let reference = start_node("whole")?;
    // The region `ap` is a cluster of three nodes, each of which stores a part of the series.
    let flags = ["--cluster.replication-factor=1", "--cluster.shards=6"];
    let (ap, _) = Launcher::new(dir.path(), &flags).start()?;
    for (node, region) in [&ap[1], &eu, &us].into_iter().zip(REGIONS) {
        send_remote_write_to_node(
            node,
            &build_remote_write_body_for_region(region, false, now, 0.1),
        )?;
        send_remote_write_to_node(
            &reference,
            &build_remote_write_body_for_region(region, true, now, 0.1),
        )?;
    }

    let config = write_frontend_config(
        dir.path(),
        &[
            format!(
                "{{name: ap, endpoints: ['http://127.0.0.1:1', 'http://{}']}}",
                ap[0].address
            ),
            format!(
                "{{name: eu, endpoints: ['http://{}'], required: false}}",
                eu.address
            ),
            format!("{{name: us, endpoints: ['http://{}']}}", us.address),
        ],
    )?;
    let frontend = Node::start(&dir.path().join("frontend"), &[&config])?;

    let path = |expression: &str, extra_params: &str| {
        format!(
            "/api/v1/query?query={}&time={}&stats=all{extra_params}",
            percent_encode(expression),
            now / 1_000
        )
    };
    ensure_frontend_results_match_reference(&reference, &frontend, now)?;
    // The aggregation is pushed down: regions send aggregated groups, not raw series.
    let data = frontend.get_api_data(&path("sum by (job) (rate(req_total[1m]))", ""))?;
    let stats = &data["stats"]["isobar"];
    ensure!(stats["nodes"] == 3 && stats["movedSeries"] == 0, "{stats}");
    ensure!(
        stats["partialBytes"]
            .as_u64()
            .is_some_and(|bytes| bytes < 1_000),
        "{stats}"
    );

    let regions = frontend.get_api_data("/api/v1/label/__region__/values")?;
    ensure!(
        regions == serde_json::json!(["ap", "eu", "us"]),
        "{regions}"
    );
    let series = frontend.get_api_data(&format!(
        "/api/v1/series?match[]={}",
        percent_encode("mem{instance='i3'}")
    ))?;
    ensure!(
        series.as_array().is_some_and(|all| all.len() == 3),
        "{series}"
    );

    // Raw data from `/federate` and the exemplar API also has the region label.
    let (_, exposed) = frontend.http_get(&format!(
        "/federate?match[]={}",
        percent_encode("mem{instance='i3'}")
    ))?;
    for (region, _) in REGIONS {
        ensure!(
            exposed.contains(&format!("__region__=\"{region}\"")),
            "{region}: {exposed}"
        );
    }
    let params = format!("query=mem&start={}&end={}", now / 1_000 - 300, now / 1_000);
    let exemplars = frontend.get_api_data(&format!("/api/v1/query_exemplars?{params}"))?;
    ensure!(
        exemplars.as_array().is_some_and(|all| all.len() == 3),
        "{exemplars}"
    );
    ensure!(
        exemplars[0]["seriesLabels"]["__region__"] == "ap",
        "{exemplars}"
    );
    ensure!(
        exemplars[0]["exemplars"][0]["labels"]["trace_id"] == "t",
        "{exemplars}"
    );

    // An unavailable optional region causes a warning. An unavailable required region immediately
    // causes an error that names it.
    eu.kill()?;
    let (status, body) = frontend.http_get(&path("count(mem)", ""))?;
    let response: Value = serde_json::from_str(&body)?;
    ensure!(
        status == 200 && response["data"]["result"][0]["value"][1] == "40",
        "{status} {body}"
    );
    ensure!(
        response["warnings"][0]
            .as_str()
            .is_some_and(|text| text.starts_with("region eu is not available")),
        "{body}"
    );
    let server = format!("--server=http://{}", frontend.address);
    let mut command = Command::new(testkit::node::binary_path());
    let output = (command.args(["query", "instant", &server, "count(mem)"])).output()?;
    let printed = String::from_utf8(output.stderr)?;
    ensure!(printed.contains("region eu is not available"), "{printed}");

    us.kill()?;
    let (status, body) = frontend.http_get(&path("count(mem)", ""))?;
    ensure!(
        status == 503 && body.contains("region us is not available"),
        "{status} {body}"
    );
    let (status, body) = frontend.http_get(&path("count(mem)", "&partial_response=true"))?;
    let response: Value = serde_json::from_str(&body)?;
    ensure!(
        status == 200 && response["data"]["result"][0]["value"][1] == "20",
        "{status} {body}"
    );
    ensure!(
        response["warnings"]
            .as_array()
            .is_some_and(|all| all.len() == 2),
        "{body}"
    );

    // A query that selects no unavailable region succeeds.
    let data = frontend.get_api_data(&path("count(mem{__region__='ap'})", ""))?;
    ensure!(data["result"][0]["value"][1] == "20", "{data}");
    let (status, body) =
        frontend.http_get("/api/v1/label/__region__/values?partial_response=true")?;
    ensure!(
        status == 200 && body.contains("\"data\":[\"ap\"]"),
        "{status} {body}"
    );
    Ok(())
}

#[test]
fn prometheus_and_victoriametrics_can_be_regions() -> Result<()> {
    let binaries = debian_prometheus_server_path().and_then(|prometheus_binary| {
        Ok((
            prometheus_binary,
            debian_package_binary("victoria-metrics", "victoria-metrics")?,
        ))
    });
    if !has_test_prerequisites("peers", binaries.as_ref().err().cloned()) {
        return Ok(());
    }
    let Ok((prometheus, victoria_binary)) = binaries else {
        return Ok(());
    };

    let dir = tempfile::tempdir()?;
    let (_prometheus, prometheus_address) =
        start_prometheus(&prometheus, &dir.path().join("p"), "--log.level=info")?;
    let victoria_address = free_loopback_address()?;
    let victoria = ChildGuard(
        Command::new(victoria_binary)
            .arg(format!(
                "-storageDataPath={}",
                dir.path().join("v").display()
            ))
            .args([
                format!("-httpListenAddr={victoria_address}"),
                "-retentionPeriod=1y".to_owned(),
            ])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?,
    );

    let start_node = |name: &str| start_single_node(dir.path(), name);
    let isobar = start_node("own")?;
    let mut reference = start_node("whole")?;
    // VictoriaMetrics keeps only fifteen significant digits, so the test writes values with fewer.
    let now = SystemClock::new().now_ms() - 120_000;
    for (store, region) in [&isobar.address, &prometheus_address, &victoria_address]
        .into_iter()
        .zip(REGIONS)
    {
        let body = build_remote_write_body_for_region(region, false, now, 1.0);
        reference.wait_for_some("the store accepts samples", |_| {
            send_remote_write_to_address(store, &body).map(Some)
        })?;
        send_remote_write_to_node(
            &reference,
            &build_remote_write_body_for_region(region, true, now, 1.0),
        )?;
    }

    let config = write_frontend_config(
        dir.path(),
        &[
            format!("{{name: ap, endpoints: ['http://{}']}}", isobar.address),
            format!("{{name: eu, kind: prometheus, endpoints: ['http://{prometheus_address}']}}"),
            format!(
                "{{name: us, kind: victoriametrics, endpoints: ['http://{victoria_address}'], required: false}}"
            ),
        ],
    )?;
    let mut frontend = Node::start(&dir.path().join("frontend"), &[&config])?;
    let count_path = format!("/api/v1/query?query=count(mem)&time={}", now / 1_000);
    frontend.wait_for_some("the samples are visible in VictoriaMetrics", |frontend| {
        Ok((frontend.get_api_data(&count_path)?["result"][0]["value"][1] == "60").then_some(()))
    })?;
    ensure_frontend_results_match_reference(&reference, &frontend, now)?;

    let params = format!(
        "match[]=mem&start={}&end={}",
        now / 1_000 - 300,
        now / 1_000
    );
    for (path, expected) in [
        (
            "label/__region__/values",
            serde_json::json!(["ap", "eu", "us"]),
        ),
        (
            "labels",
            serde_json::json!(["__name__", "__region__", "instance", "job"]),
        ),
        ("label/job/values", serde_json::json!(["api"])),
    ] {
        let found = frontend.get_api_data(&format!("/api/v1/{path}?{params}"))?;
        ensure!(found == expected, "{path}: {found}");
    }
    let series = frontend.get_api_data(&format!("/api/v1/series?{params}"))?;
    ensure!(
        series.as_array().is_some_and(|all| all.len() == 60),
        "{series}"
    );

    // An API endpoint that a region's third-party store (Prometheus or VictoriaMetrics) does not
    // implement causes no warning or error.
    for path in [
        "rules",
        "alerts",
        "targets",
        "scrape_pools",
        "federation/status",
    ] {
        let (status, body) = frontend.http_get(&format!("/api/v1/{path}"))?;
        ensure!(
            status == 200 && !body.contains(r#""warnings":[""#) && !body.contains("error"),
            "{path}: {body}"
        );
    }

    // Another tenant of the frontend has no series in a store without tenants, at any API endpoint.
    let shared = Node::start(&dir.path().join("shared"), &[&config, "--tenancy.enabled"])?;
    let selector = percent_encode("mem{__region__='eu'}");
    for path in [
        format!("/api/v1/query?query={selector}&time={}", now / 1_000),
        format!(
            "/api/v1/query_exemplars?query={selector}&start=0&end={}",
            now / 1_000
        ),
        format!("/federate?match[]={selector}"),
    ] {
        let headers = [("X-Scope-OrgID", "other")];
        let (status, body) = shared
            .client()
            .fetch_status_and_body("GET", &path, &headers, &[])?;
        let body = String::from_utf8_lossy(&body);
        ensure!(
            status == 200 && !body.contains("mem"),
            "{path}: {status} {body}"
        );
    }

    drop(victoria);
    let (status, body) = frontend.http_get(&count_path)?;
    let response: Value = serde_json::from_str(&body)?;
    ensure!(
        status == 200 && response["data"]["result"][0]["value"][1] == "40",
        "{status} {body}"
    );
    let warning = response["warnings"][0].as_str().unwrap_or_default();
    ensure!(warning.starts_with("region us is not available"), "{body}");
    Ok(())
}
