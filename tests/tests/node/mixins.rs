//! The metrics that the dashboards and alerts of the Prometheus and Alertmanager mixins read.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use regex::Regex;
use testkit::node::Node;
use tests::sink::start_mock_server;

/// The selectors of the mixins that a node must have series for, one per line.
const SELECTORS: &str = include_str!("mixins.txt");

/// Names that the mixin reads as alternatives to exported ones: those of old versions of
/// Prometheus, and a native histogram.
const ALTERNATIVES: [&str; 6] = [
    "prometheus_remote_storage_sent_batch_duration_seconds",
    "prometheus_remote_storage_dropped_samples_total",
    "prometheus_remote_storage_failed_samples_total",
    "prometheus_remote_storage_pending_samples",
    "prometheus_remote_storage_retried_samples_total",
    "prometheus_remote_storage_succeeded_samples_total",
];

fn selectors() -> impl Iterator<Item = &'static str> {
    SELECTORS.lines().filter(|line| !line.starts_with('#'))
}

/// Starts a node in `dir`, with the files that [`reload`] refers to.
fn start_node(dir: &Path) -> Result<Node> {
    let receiver = start_mock_server(|_, _| (200, String::new()))?;
    std::fs::write(
        dir.join("alertmanager.yml"),
        format!(
            "route: {{receiver: all}}\n\
             receivers: [{{name: all, webhook_configs: [{{url: 'http://{receiver}'}}]}}]"
        ),
    )?;
    std::fs::write(
        dir.join("rules.yml"),
        "groups: [{name: g, rules: [{alert: A, expr: vector(1)}]}]",
    )?;
    std::fs::write(dir.join("prometheus.yml"), "")?;
    Node::start(&dir.join("data"), &["--web.enable-lifecycle"])
}

/// Makes the node scrape itself, evaluate an alerting rule and send notifications. `sections` and
/// `jobs` are added to its configuration.
fn reload(node: &Node, dir: &Path, sections: &str, jobs: &str) -> Result<()> {
    let address = &node.address;
    let config = format!(
        "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n\
         rule_files: [rules.yml]\n\
         isobar: {{alertmanager_file: alertmanager.yml}}\n\
         scrape_configs:\n\
         - {{job_name: isobar, static_configs: [{{targets: ['{address}']}}]}}\n\
         {jobs}\n{sections}"
    );
    std::fs::write(dir.join("prometheus.yml"), config)?;
    let (status, body) = node
        .client()
        .fetch_status_and_body("POST", "/-/reload", &[], &[])?;
    ensure!(status == 200, "{}", String::from_utf8_lossy(&body));
    Ok(())
}

fn wait_for_series(node: &mut Node, query: &str) -> Result<()> {
    node.wait_for_some(query, |node| {
        node.query_value(&format!("count({query})"), None)
    })?;
    Ok(())
}

#[test]
fn a_node_has_series_for_the_selectors_of_the_mixins() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = start_node(dir.path())?;
    let mock = start_mock_server(|_, _| (200, String::new()))?;
    reload(
        &node,
        dir.path(),
        &format!(
            "remote_write: [{{url: 'http://{mock}', queue_config: {{batch_send_deadline: 1s}}}}]\n\
             alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{mock}']}}]}}]}}"
        ),
        &format!("- {{job_name: shop, http_sd_configs: [{{url: 'http://{mock}'}}]}}"),
    )?;
    selectors().try_for_each(|selector| wait_for_series(&mut node, selector))
}

#[test]
fn every_metric_of_the_prometheus_mixin_is_tested_or_documented_as_missing() -> Result<()> {
    let text = include_str!("mixin_metrics.txt");
    let name = Regex::new("prometheus_[a-z_]+")?;
    let names = |text: &str| -> BTreeSet<String> {
        name.find_iter(text)
            .map(|found| found.as_str().to_owned())
            .collect()
    };

    let reference = include_str!("../../../docs/reference/metrics.md");
    let not_exported = reference
        .lines()
        .filter(|row| row.starts_with("| prometheus_"));
    let known: Vec<&str> = selectors()
        .chain(not_exported)
        .chain(ALTERNATIVES)
        .collect();
    let unknown = &names(text) - &names(&known.join("\n"));
    ensure!(unknown.is_empty() && names(text).len() > 40, "{unknown:#?}");
    Ok(())
}

#[test]
fn failing_discovery_and_an_unavailable_remote_write_endpoint_show_in_the_metrics() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = start_node(dir.path())?;
    // Prometheus's alert compares with the highest timestamp sent, so one request must succeed.
    let is_first = std::sync::atomic::AtomicBool::new(true);
    let endpoint = start_mock_server(move |_, _| {
        let is_first = is_first.swap(false, std::sync::atomic::Ordering::Relaxed);
        (if is_first { 200 } else { 503 }, String::new())
    })?;
    let discovery = start_mock_server(|_, _| (401, String::new()))?;
    reload(
        &node,
        dir.path(),
        &format!(
            "remote_write: [{{url: 'http://{endpoint}', queue_config: \
             {{batch_send_deadline: 100ms, max_shards: 1, capacity: 10, max_samples_per_send: 10}}}}]"
        ),
        &format!("- {{job_name: shop, http_sd_configs: [{{url: 'http://{discovery}'}}]}}"),
    )?;

    for query in [
        r#"prometheus_sd_refresh_failures_total{mechanism="http", config="shop"} > 0"#,
        "isobar_remote_queue_lag_seconds > 2",
        "prometheus_remote_storage_queue_highest_timestamp_seconds \
         - (prometheus_remote_storage_queue_highest_sent_timestamp_seconds > 0) > 2",
    ] {
        wait_for_series(&mut node, query)?;
    }

    reload(&node, dir.path(), "", "")?;
    ensure!(
        !node.http_get("/metrics")?.1.contains("\"shop\""),
        "a removed job has metrics"
    );
    Ok(())
}

#[test]
fn counters_of_an_alertmanager_continue_when_a_reload_changes_its_settings() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = start_node(dir.path())?;
    let alertmanager = start_mock_server(|_, _| (200, String::new()))?;
    let alerting = |timeout: &str| {
        format!(
            "alerting: {{alertmanagers: \
             [{{timeout: {timeout}, static_configs: [{{targets: ['{alertmanager}']}}]}}]}}"
        )
    };
    reload(&node, dir.path(), &alerting("10s"), "")?;
    wait_for_series(&mut node, "prometheus_notifications_sent_total > 0")?;

    reload(&node, dir.path(), &alerting("20s"), "")?;
    let reloaded = node
        .query_value("vector(time())", None)?
        .unwrap_or_default();
    wait_for_series(&mut node, &format!("timestamp(up) > {reloaded}"))?;
    ensure!(node.query_value("prometheus_notifications_sent_total", None)? >= Some(1.0));
    Ok(())
}
