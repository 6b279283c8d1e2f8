//! Tests OTLP ingestion end to end: the Python SDK over HTTP and gRPC, and delta temporality in a
//! cluster.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use testkit::has_test_prerequisites;
use testkit::node::Node;
use tests::cluster::{fetch_status, shard_leaders};
use tests::launcher::Launcher;
use tests::peer::script_path;

/// Returns the path of a Python interpreter with the OpenTelemetry SDK, or the reason that none is
/// available.
fn find_python_with_opentelemetry_sdk() -> Result<PathBuf, String> {
    let output = Command::new(script_path("install/otel.sh"))
        .output()
        .map_err(|error| error.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout).into());
    }
    Err(text(&output.stderr)
        .lines()
        .last()
        .unwrap_or("scripts/install/otel.sh failed without output")
        .to_owned())
}

#[test]
fn opentelemetry_sdk_produces_the_same_series_with_every_protocol_and_temporality() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let python = find_python_with_opentelemetry_sdk();
    if !has_test_prerequisites("peers", python.as_ref().err().cloned()) {
        return Ok(());
    }
    let python = python.map_err(anyhow::Error::msg)?;

    let config = dir.path().join("prometheus.yml");
    std::fs::write(
        &config,
        "otlp:\n  promote_resource_attributes: [deployment.environment.name]\n",
    )?;
    let flag = format!("--config.file={}", config.display());
    let node = Node::start(&dir.path().join("data"), &[&flag])?;

    for (protocol, temporality) in [
        ("http", "cumulative"),
        ("http", "delta"),
        ("grpc", "cumulative"),
        ("grpc", "delta"),
    ] {
        let mut client = Command::new(&python);
        client.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("otlp/client.py"));
        let output = client
            .args([protocol, temporality, &format!("http://{}", node.address)])
            .output()?;
        let [printed, errors] =
            [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        ensure!(
            output.status.success() && printed.trim() == "exports SUCCESS SUCCESS",
            "{printed}{errors}"
        );

        let target = format!("job=\"shop/checkout\",instance=\"{protocol}-{temporality}\"");
        let labels = format!("{target},deployment_environment_name=\"test\"");
        for (expression, expected) in [
            (
                format!("orders_total{{{labels},http_response_status_code=\"200\"}}"),
                10.0,
            ),
            (format!("sum(orders_total{{{labels}}})"), 14.0),
            (format!("room_temperature_celsius{{{labels}}}"), 21.5),
            (format!("request_duration_seconds_count{{{labels}}}"), 8.0),
            (
                format!("request_duration_seconds_bucket{{{labels},le=\"5\"}}"),
                6.0,
            ),
            (
                format!("request_duration_seconds_bucket{{{labels},le=\"+Inf\"}}"),
                8.0,
            ),
            (
                format!("histogram_sum(payload_size_bytes{{{labels}}})"),
                400_300.0,
            ),
            (
                format!("3 * histogram_fraction(0, 1024, payload_size_bytes{{{labels}}})"),
                2.0,
            ),
            (format!("resets(payload_size_bytes{{{labels}}}[1h])"), 0.0),
            (
                format!("target_info{{{target},telemetry_sdk_language=\"python\"}}"),
                1.0,
            ),
        ] {
            let value = node
                .query_value(&expression, None)?
                .context(expression.clone())?;
            ensure!((value - expected).abs() < 1e-9, "{expression}: {value}");
        }
    }

    let metadata = node.get_api_data("/api/v1/metadata?metric=orders_total")?;
    assert_eq!(
        metadata["orders_total"],
        json!([{"type": "counter", "help": "Orders taken.", "unit": ""}])
    );
    ensure!(
        node.http_get("/metrics")?
            .1
            .contains("isobar_otlp_rejected_points_total 0\n")
    );
    Ok(())
}

/// Sends an OTLP delta of 5 for a counter and a histogram, and retries as an SDK does.
fn send_otlp_delta_metrics(node: &mut Node, timestamp: i64) -> Result<()> {
    let start = (timestamp - 1000) * 1_000_000;
    let time = timestamp * 1_000_000;
    let sum = json!({"startTimeUnixNano": start, "timeUnixNano": time, "asInt": 5});
    let histogram = json!({"startTimeUnixNano": start, "timeUnixNano": time, "count": 5, "sum": 5,
        "positive": {"offset": timestamp / 1000 % 7, "bucketCounts": [5]}});
    let body = json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": [
        {"name": "orders", "sum": {"aggregationTemporality": 1, "isMonotonic": true, "dataPoints": [sum]}},
        {"name": "sizes", "exponentialHistogram": {"aggregationTemporality": 1, "dataPoints": [histogram]}},
    ]}]}]});

    let headers = [("Content-Type", "application/json")];
    let response = node.wait_for_some("the delta is stored", |node| {
        let response = node.client().fetch_status_and_body(
            "POST",
            "/v1/metrics",
            &headers,
            body.to_string().as_bytes(),
        )?;
        Ok(Some(response).filter(|(status, _)| *status != 503))
    })?;
    ensure!(
        response == (200, b"{}".to_vec()),
        "{} {}",
        response.0,
        String::from_utf8_lossy(&response.1)
    );
    Ok(())
}

#[test]
fn otlp_deltas_add_up_through_any_node_after_retries_and_a_failover() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut endpoint = Node::start(&dir.path().join("endpoint"), &["--config.file=/dev/null"])?;
    let config = dir.path().join("prometheus.yml");
    let remote_write = json!({"url": format!("http://{}/api/v1/write", endpoint.address), "send_native_histograms": true,
        "queue_config": {"batch_send_deadline": "100ms"}});
    std::fs::write(&config, json!({"remote_write": [remote_write]}).to_string())?;
    let flags = [
        &*format!("--config.file={}", config.display()),
        "--cluster.shards=1",
    ];
    let (mut nodes, _) = Launcher::new(dir.path(), &flags).start()?;
    let now = nodes[0]
        .query_value("vector(time())", None)?
        .context("the time")? as i64;
    let timestamp_of = |step: usize| (now - 30 + step as i64) * 1000;

    // Skip the OTLP delta of step 4 here; it is sent after the failover. Every request is also sent
    // to a second node, as a duplicate.
    for step in (0..10).filter(|step| *step != 4) {
        send_otlp_delta_metrics(&mut nodes[step % 3], timestamp_of(step))?;
        send_otlp_delta_metrics(&mut nodes[(step + 1) % 3], timestamp_of(step))?;
    }

    let leader = nodes[0]
        .wait_for_some("the shard has a leader", shard_leaders)?
        .remove(0);
    let is_leader = |node: &Node| fetch_status(node).is_ok_and(|status| status["node"] == leader);
    nodes
        .remove(
            nodes
                .iter()
                .position(is_leader)
                .context("the leader's node")?,
        )
        .kill()?;
    for step in [9, 10, 4, 11, 4, 0] {
        send_otlp_delta_metrics(&mut nodes[step % 2], timestamp_of(step))?;
    }

    for node in nodes.iter_mut().chain([&mut endpoint]) {
        for total in ["orders_total", "histogram_count(sizes)"] {
            node.wait_for_some(total, |node| {
                Ok(node
                    .query_value(total, None)?
                    .filter(|total| *total == 60.0))
            })?;
        }
        assert_eq!(
            node.query_value("resets(orders_total[1h]) + resets(sizes[1h])", None)?,
            Some(0.0)
        );
    }
    Ok(())
}

#[test]
fn equal_otlp_deltas_from_twenty_workers_all_add_to_a_counter_that_starts_at_zero() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(dir.path(), &["--config.file=/dev/null"])?;
    let begin = (node
        .query_value("vector(time())", None)?
        .context("the time")? as i64
        - 30)
        * 1_000_000_000;

    // The workers' deltas for one interval fall into the same millisecond. They differ only in
    // nanoseconds, or only in a resource attribute.
    let export = |worker: i64, mut client: testkit::http::Client| -> Result<()> {
        let resource =
            json!({"attributes": [{"key": "process.pid", "value": {"intValue": worker / 2}}]});
        for round in [0, 2, 1, 2, 3, 4, 0] {
            let start = begin + round * 1_000_000_000 + worker % 2;
            let point = json!({"startTimeUnixNano": start, "timeUnixNano": start + 1_000_000_000, "asInt": 1});
            let sum =
                json!({"aggregationTemporality": 1, "isMonotonic": true, "dataPoints": [point]});
            let scopes = json!([{"metrics": [{"name": "jobs", "sum": sum}]}]);
            let body = json!({"resourceMetrics": [{"resource": resource, "scopeMetrics": scopes}]})
                .to_string();
            let headers = [("Content-Type", "application/json")];
            let response = loop {
                let response = client.fetch_status_and_body(
                    "POST",
                    "/v1/metrics",
                    &headers,
                    body.as_bytes(),
                )?;
                if response.0 != 503 {
                    break response;
                }
            };
            ensure!(
                response == (200, b"{}".to_vec()),
                "{}",
                String::from_utf8_lossy(&response.1)
            );
        }
        Ok(())
    };

    std::thread::scope(|scope| {
        let spawn = |worker| {
            let client = node.client();
            let export = &export;
            scope.spawn(move || export(worker, client))
        };
        let workers: Vec<_> = (0..20).map(spawn).collect();
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().expect("a worker panicked"))
    })?;

    for (expression, expected) in [
        ("jobs_total", 100.0),
        ("min_over_time(jobs_total[1h])", 0.0),
        ("resets(jobs_total[1h])", 0.0),
    ] {
        assert_eq!(
            node.query_value(expression, None)?,
            Some(expected),
            "{expression}"
        );
    }
    Ok(())
}

#[test]
fn equal_otlp_deltas_within_a_request_are_counted_but_a_retried_request_is_not() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(dir.path(), &["--config.file=/dev/null"])?;
    let begin = (node
        .query_value("vector(time())", None)?
        .context("the time")? as i64
        - 30)
        * 1_000_000_000;

    for round in [0, 0, 1, 1, 0] {
        let start = begin + round * 10_000_000_000;
        let point = |value: i64| json!({"startTimeUnixNano": start, "timeUnixNano": start + 10_000_000_000, "asInt": value});
        let points = [1, 2, 1, 3, 2, 1].map(point);
        let sum = json!({"aggregationTemporality": 1, "isMonotonic": true, "dataPoints": points});
        let scopes = json!([{"metrics": [{"name": "jobs", "sum": sum}]}]);
        let body = json!({"resourceMetrics": [{"scopeMetrics": scopes}]}).to_string();
        let headers = [("Content-Type", "application/json")];
        let response = node.client().fetch_status_and_body(
            "POST",
            "/v1/metrics",
            &headers,
            body.as_bytes(),
        )?;
        assert_eq!(response, (200, b"{}".to_vec()));
    }

    assert_eq!(node.query_value("jobs_total", None)?, Some(20.0));
    Ok(())
}
