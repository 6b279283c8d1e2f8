//! A node whose control group limits its memory, as that of a pod with `resources.limits.memory` does.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::json;
use tests::limits::{Group, missing};
use tests::node::Node;
use tests::remote_write::{Series, body_v1};
use tests::tier;

/// Only detects a hang. Queries run at a low priority, and take ten times as long on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(600);
const MIB: f64 = (1 << 20) as f64;

fn request(node: &Node, tenant: &str, method: &str, path: &str, body: &[u8]) -> Result<String> {
    let (status, body) =
        node.client().with_patience(TIMEOUT).request(method, path, &[("X-Scope-OrgID", tenant)], body)?;
    let text = String::from_utf8_lossy(&body).into_owned();
    ensure!(status < 300, "{path}: {status} {text}");
    Ok(text)
}

/// Without a retry.
fn write(node: &Node, tenant: &str, series: &[Series]) -> Result<()> {
    let body = snap::raw::Encoder::new().compress_vec(&body_v1(series))?;
    request(node, tenant, "POST", "/api/v1/write", &body).map(drop)
}

/// The sum of the node's own series that begin with `prefix`.
fn metric(node: &Node, prefix: &str) -> Result<f64> {
    let (_, all) = node.get("/metrics")?;
    let value = |line: &str| Ok(line.rsplit(' ').next().context("a value")?.parse::<f64>()?);
    all.lines().filter(|line| line.starts_with(prefix)).map(value).sum()
}

#[test]
fn twenty_large_queries_in_one_gib_cost_another_tenant_nothing() -> Result<()> {
    if !tier("root", missing()) {
        return Ok(());
    }
    let (dir, group) = (tempfile::tempdir()?, Group::memory(1 << 30)?);
    // The results that wait for their clients are enough to exceed this limit, if they count.
    let flags = ["--tenancy.enabled", "--ingest.memory-limit=300MiB", "--query.timeout=10m"];
    let mut node = Node::launch(&dir.path().join("data"), &flags, &group.launch())?;
    node.wait_until_ready()?;
    let clock = SystemClock::new();
    let end = clock.now_ms() / 1000;
    let history = |pod: u32| {
        let series = Series::of(&[("__name__", "m"), ("pod", &pod.to_string())]);
        (0..=45).rev().fold(series, |series, age| series.float((end - age * 240) * 1000, 1.0))
    };
    write(&node, "reports", &(0..1000).map(history).collect::<Vec<_>>())?;
    write(&node, "shop", &(0..400).map(history).collect::<Vec<_>>())?;
    // It needs 35 MB, and may take them from the large queries.
    let rule = json!({"record": "r", "expr": "count(last_over_time(sort(m)[3h:1s]))"});
    let rules = json!({"name": "g", "interval": "3s", "rules": [rule]}).to_string();
    request(&node, "shop", "POST", "/config/v1/rules/n", rules.as_bytes())?;

    // Each result takes 173 MB, and its client does not read it.
    let path = format!("/api/v1/query_range?query=m&step=1&start={}&end={end}", end - 10_800);
    let start = |_| {
        let mut client = TcpStream::connect(&node.address)?;
        write!(client, "GET {path} HTTP/1.1\r\nHost: isobar\r\nX-Scope-OrgID: reports\r\n\r\n")?;
        client.set_nonblocking(true)?;
        Ok(client)
    };
    let mut clients: Vec<TcpStream> = (0..20).map(start).collect::<Result<_>>()?;

    // A client leaves once another has a response too, so the queries take turns while the budget stays full.
    let (mut responding, mut written, mut most_held) = (None, 0, 0.0f64);
    let began = clock.monotonic();
    while clients.len() > 14 || metric(&node, "prometheus_rule_evaluations_total")? < 3.0 {
        ensure!(clock.monotonic() - began < TIMEOUT, "{} queries have no response", clients.len());
        written += 1;
        let new = Series::of(&[("__name__", "orders"), ("id", &written.to_string())]);
        write(&node, "shop", &[new.float(clock.now_ms(), 1.0)])?;
        most_held = most_held.max(metric(&node, "isobar_query_memory_bytes")?);
        if let Some(at) = clients.iter().position(|client| client.peek(&mut [0; 12]).is_ok_and(|n| n == 12)) {
            let (mut client, mut status) = (clients.swap_remove(at), [0; 12]);
            client.read_exact(&mut status)?;
            assert_eq!(String::from_utf8_lossy(&status), "HTTP/1.1 200");
            drop(responding.replace(client));
        }
    }

    // The other tenant's own queries work too.
    let own = format!("/api/v1/query_range?query=count(sort(m))&step=1&start={}&end={end}", end - 10_800);
    assert!(request(&node, "shop", "GET", &own, &[])?.contains(r#""400""#));
    let count = request(&node, "shop", "GET", "/api/v1/query?query=count(orders)", &[])?;
    assert!(count.contains(&format!(r#""{written}""#)), "{written}: {count}");
    for failures in
        ["prometheus_rule_evaluation_failures_total", "prometheus_rule_group_iterations_missed_total"]
    {
        assert_eq!(metric(&node, failures)?, 0.0, "{failures}");
    }
    assert_eq!((group.killed()?, metric(&node, "isobar_tenant_limit_rejections_total")?), (0, 0.0));

    let yields = metric(&node, r#"isobar_query_memory_yields_total{tenant="reports""#)?;
    assert!(yields >= 10.0 && most_held > 250.0 * MIB, "no pressure: {yields} yields, {most_held} bytes");
    drop((clients, responding));
    node.eventually(TIMEOUT, "the memory is released", |node| {
        Ok((metric(node, "isobar_query_memory_bytes")? == 0.0).then_some(()))
    })
}
