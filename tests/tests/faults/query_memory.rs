//! Queries on a node with a cgroup memory limit, like a pod with `resources.limits.memory`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::json;
use testkit::has_test_prerequisites;
use testkit::node::Node;
use tests::limits::{Cgroup, missing_cgroup_prerequisite};
use tests::remote_write::{Series, encode_remote_write_v1};

/// The timeout of every wait, which only serves to detect a hang. Queries run at a low priority and
/// take ten times as long on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(600);
const MIB: f64 = (1 << 20) as f64;

fn request_as_tenant(
    node: &Node,
    tenant: &str,
    method: &str,
    path: &str,
    body: &[u8],
) -> Result<String> {
    let (status, body) = node
        .client()
        .with_read_timeout(TIMEOUT)
        .fetch_status_and_body(method, path, &[("X-Scope-OrgID", tenant)], body)?;
    let text = String::from_utf8_lossy(&body).into_owned();
    ensure!(status < 300, "{path}: {status} {text}");
    Ok(text)
}

/// Sends one remote write request, without retrying.
fn write_series(node: &Node, tenant: &str, series: &[Series]) -> Result<()> {
    let body = snap::raw::Encoder::new().compress_vec(&encode_remote_write_v1(series))?;
    request_as_tenant(node, tenant, "POST", "/api/v1/write", &body).map(drop)
}

/// Returns the sum of the series on the node's `/metrics` that begin with `prefix`.
fn sum_metrics_with_prefix(node: &Node, prefix: &str) -> Result<f64> {
    let (_, exposition) = node.http_get("/metrics")?;
    let value = |line: &str| Ok(line.rsplit(' ').next().context("a value")?.parse::<f64>()?);
    exposition
        .lines()
        .filter(|line| line.starts_with(prefix))
        .map(value)
        .sum()
}

#[test]
fn twenty_large_queries_in_one_gib_do_not_affect_another_tenant() -> Result<()> {
    if !has_test_prerequisites("root", missing_cgroup_prerequisite()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let cgroup = Cgroup::with_memory_limit(1 << 30)?;
    // Unread query results would exceed the ingest memory limit if they counted towards it.
    let flags = [
        "--tenancy.enabled",
        "--ingest.memory-limit=300MiB",
        "--query.timeout=10m",
    ];
    let mut node = Node::builder(&dir.path().join("data"))
        .flags(&flags)
        .launch(&cgroup.launch_options())
        .start()?;

    let clock = SystemClock::new();
    let end = clock.now_ms() / 1000;
    let history = |pod: u32| {
        let series = Series::from_labels(&[("__name__", "m"), ("pod", &pod.to_string())]);
        (0..=45).rev().fold(series, |series, age| {
            series.with_float((end - age * 240) * 1000, 1.0)
        })
    };
    write_series(
        &node,
        "reports",
        &(0..1000).map(history).collect::<Vec<_>>(),
    )?;
    write_series(&node, "shop", &(0..400).map(history).collect::<Vec<_>>())?;

    // Evaluating this rule needs 35 MB of query memory, which it may reclaim from the large
    // queries.
    let rule = json!({"record": "r", "expr": "count(last_over_time(sort(m)[3h:1s]))"});
    let rules = json!({"name": "g", "interval": "3s", "rules": [rule]}).to_string();
    request_as_tenant(
        &node,
        "shop",
        "POST",
        "/config/v1/rules/n",
        rules.as_bytes(),
    )?;

    // Each query result takes 173 MB, and the client never reads the body.
    let path = format!(
        "/api/v1/query_range?nocache=1&query=m&step=1&start={}&end={end}",
        end - 10_800
    );
    let start_query = |_| {
        let mut client = TcpStream::connect(&node.address)?;
        write!(
            client,
            "GET {path} HTTP/1.1\r\nHost: isobar\r\nX-Scope-OrgID: reports\r\n\r\n"
        )?;
        client.set_nonblocking(true)?;
        Ok(client)
    };
    let mut clients: Vec<TcpStream> = (0..20).map(start_query).collect::<Result<_>>()?;

    // A client disconnects only once another client has a response too, so the queries take turns
    // while the query memory budget stays full.
    let mut responding = None;
    let mut written = 0;
    let mut peak_query_bytes = 0.0f64;
    let started_at = clock.monotonic_time();
    while clients.len() > 14
        || sum_metrics_with_prefix(&node, "prometheus_rule_evaluations_total")? < 3.0
    {
        ensure!(
            clock.monotonic_time() - started_at < TIMEOUT,
            "{} queries have no response",
            clients.len()
        );
        written += 1;
        let new_series =
            Series::from_labels(&[("__name__", "orders"), ("id", &written.to_string())]);
        write_series(&node, "shop", &[new_series.with_float(clock.now_ms(), 1.0)])?;

        peak_query_bytes =
            peak_query_bytes.max(sum_metrics_with_prefix(&node, "isobar_query_memory_bytes")?);
        if let Some(index) = clients
            .iter()
            .position(|client| client.peek(&mut [0; 12]).is_ok_and(|n| n == 12))
        {
            let mut client = clients.swap_remove(index);
            let mut status = [0; 12];
            client.read_exact(&mut status)?;
            assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 200");
            drop(responding.replace(client));
        }
    }

    // Queries of the tenant `shop` still succeed while the large queries use up the memory.
    let shop_query = format!(
        "/api/v1/query_range?nocache=1&query=count(sort(m))&step=1&start={}&end={end}",
        end - 10_800
    );
    assert!(request_as_tenant(&node, "shop", "GET", &shop_query, &[])?.contains(r#""400""#));
    let count = request_as_tenant(
        &node,
        "shop",
        "GET",
        "/api/v1/query?nocache=1&query=count(last_over_time(orders%5B1h%5D))",
        &[],
    )?;
    assert!(
        count.contains(&format!(r#""{written}""#)),
        "{written}: {count}"
    );
    for failures in [
        "prometheus_rule_evaluation_failures_total",
        "prometheus_rule_group_iterations_missed_total",
    ] {
        assert_eq!(sum_metrics_with_prefix(&node, failures)?, 0.0, "{failures}");
    }
    assert_eq!(
        (
            cgroup.oom_kills()?,
            sum_metrics_with_prefix(&node, "isobar_tenant_limit_rejections_total")?
        ),
        (0, 0.0)
    );

    let yields = sum_metrics_with_prefix(
        &node,
        r#"isobar_query_memory_yields_total{tenant="reports""#,
    )?;
    assert!(
        yields >= 10.0 && peak_query_bytes > 250.0 * MIB,
        "no pressure: {yields} yields, {peak_query_bytes} bytes"
    );
    drop((clients, responding));
    node.wait_for_some_within(TIMEOUT, "the memory is released", |node| {
        Ok((sum_metrics_with_prefix(node, "isobar_query_memory_bytes")? == 0.0).then_some(()))
    })
}
