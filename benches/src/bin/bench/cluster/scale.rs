//! Measures the costs that depend on the number of nodes and shards rather than on the data: those
//! of writes that touch every shard, of small queries, and of small rules.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::generate::{Generator, Request, WorkloadShape};
use benches::process::Server;
use benches::send::{send_write_requests, send_write_requests_paced};
use serde_json::{Value, json};
use testkit::http::{Client, percent_encode};

use super::{Testbed, format_cell, remove_dir, sleep, sum_metric_across_nodes, total_cpu_seconds};
use crate::options::scratch_dir;

/// The numbers of nodes and of shards that are measured.
const LAYOUTS: [(usize, u32); 4] = [(3, 8), (3, 32), (6, 32), (12, 32)];
/// The smallest series cache. A router misses it for every series of the default workload.
const SMALLEST_CACHE: &str = "--ingest.series-cache-size=1MiB";
/// The number of the sender's queues, each with its own connection.
const QUEUES: usize = 16;
/// The time between two requests: 50,000 samples a second.
const PACE: Duration = Duration::from_millis(40);
const QUERY_RUNS: usize = 300;
const RULE_GROUPS: usize = 4;
const RULES_PER_GROUP: usize = 40;
/// The time over which the cost of rules, and of an idle cluster, is measured.
const WINDOW: Duration = Duration::from_secs(10);
/// The time after the last write at which all shards hibernate.
const HIBERNATION_WAIT: Duration = Duration::from_secs(7);

/// The CPU seconds and the bytes between nodes that a cluster has used, and one of its counters.
#[derive(Clone, Copy)]
struct Usage {
    cpu_seconds: f64,
    peer_bytes: f64,
    count: f64,
}

/// Returns the result of `work`, and the cluster's usage and increase of `counter` during it.
fn measure_usage<T>(
    servers: &[Server],
    counter: &str,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Usage)> {
    let count = sum_metric_across_nodes(servers, counter)?;
    let peer_bytes = sum_metric_across_nodes(servers, "isobar_peer_sent_bytes_total")?;
    let cpu_seconds = total_cpu_seconds(servers)?;
    let result = work()?;
    let usage = Usage {
        cpu_seconds: total_cpu_seconds(servers)? - cpu_seconds,
        peer_bytes: sum_metric_across_nodes(servers, "isobar_peer_sent_bytes_total")? - peer_bytes,
        count: sum_metric_across_nodes(servers, counter)? - count,
    };
    Ok((result, usage))
}

fn measure_writes(servers: &[Server], steps: &[Vec<Request>]) -> Result<Value> {
    let (address, path) = (&servers[0].address, "/api/v1/write");
    let (creation, steps) = steps.split_at(2);
    send_write_requests(address, path, creation, 4)?;
    let (sent, usage) = measure_usage(servers, "isobar_replication_proposals_total", || {
        send_write_requests_paced(address, path, steps, QUEUES, PACE)
    })?;
    let samples = sent.samples as f64;
    Ok(json!({
        "cpu_s_per_million": usage.cpu_seconds / samples * 1e6,
        "samples_per_entry": samples / usage.count,
        "samples_per_request": samples / steps.iter().map(Vec::len).sum::<usize>() as f64,
        "peer_bytes_per_sample": usage.peer_bytes / samples,
        "p50_ms": sent.latency_quantile(0.5),
        "p99_ms": sent.latency_quantile(0.99),
        "retries": sent.retries,
    }))
}

/// Returns a selector for a few series of one target, which may be in any shard.
fn small_selector(target: usize) -> String {
    format!("container_memory_bytes{{instance=\"10.0.0.{target}:8080\"}}")
}

fn measure_queries(servers: &[Server]) -> Result<Value> {
    let path = format!("/api/v1/query?query={}", percent_encode(&small_selector(1)));
    let mut client = Client::new(&servers[0].address);
    let ((), usage) = measure_usage(servers, "isobar_replication_read_probes_total", || {
        (0..QUERY_RUNS).try_for_each(|_| client.get(&path).map(drop))
    })?;
    let runs = QUERY_RUNS as f64;
    Ok(json!({
        "cpu_ms": usage.cpu_seconds / runs * 1e3,
        "peer_bytes": usage.peer_bytes / runs,
        "probes": usage.count / runs,
    }))
}

/// Loads rules into `rule_file` and measures the cost of one, less that of the idle cluster.
fn measure_rules(servers: &[Server], rule_file: &Path) -> Result<Value> {
    let measure_window = || {
        let wait = || {
            sleep(WINDOW);
            Ok(())
        };
        measure_usage(servers, "prometheus_rule_evaluations_total", wait).map(|((), usage)| usage)
    };
    let idle = measure_window()?;

    let mut text = String::from("groups:\n");
    for group in 0..RULE_GROUPS {
        writeln!(text, "- name: group-{group}\n  interval: 2s\n  rules:")?;
        for rule in 0..RULES_PER_GROUP {
            writeln!(
                text,
                "  - alert: Memory{rule}\n    expr: '{} > 1e15'",
                small_selector(rule)
            )?;
        }
    }
    std::fs::write(rule_file, text)?;
    for server in servers {
        let (status, _) =
            Client::new(&server.address).fetch_status_and_body("POST", "/-/reload", &[], &[])?;
        ensure!(status == 200, "reloading the rules returned {status}");
    }
    sleep(WINDOW / 2);

    let busy = measure_window()?;
    ensure!(busy.count > 0.0, "no rule was evaluated");
    Ok(json!({
        "cpu_ms": (busy.cpu_seconds - idle.cpu_seconds) / busy.count * 1e3,
        "peer_bytes": (busy.peer_bytes - idle.peer_bytes) / busy.count,
    }))
}

/// Starts a cluster with an empty rule file, and returns what `measure` finds with the steps of
/// `shape`.
fn measure_new_cluster(
    isobar: &str,
    shape: &WorkloadShape,
    (nodes, shards): (usize, u32),
    extra_flags: &[&str],
    measure: impl FnOnce(&[Server], &[Vec<Request>], &Path) -> Result<Value>,
) -> Result<Value> {
    // The samples end at the current time for each cluster, so that instant queries find them.
    let shape = shape.ending_now()?;
    let mut generator = Generator::new(&shape).with_queues(QUEUES);
    let steps: Vec<_> = std::iter::from_fn(|| generator.next_scrape_requests()).collect();

    let dir = scratch_dir("scale")?;
    let (config_file, rule_file) = (dir.join("prometheus.yml"), dir.join("rules.yml"));
    std::fs::write(&config_file, "rule_files: [rules.yml]\n")?;
    std::fs::write(&rule_file, "groups: []\n")?;
    let testbed = Testbed {
        isobar,
        dir,
        config_file,
        shards,
        extra_flags,
    };

    let result = measure(&testbed.start_cluster(nodes, 3)?, &steps, &rule_file)?;
    remove_dir(&testbed.dir)?;
    Ok(result)
}

fn measure_layout(isobar: &str, shape: &WorkloadShape, nodes: usize, shards: u32) -> Result<Value> {
    let layout = (nodes, shards);
    let uncached = measure_new_cluster(
        isobar,
        shape,
        layout,
        &[SMALLEST_CACHE],
        |servers, steps, _| measure_writes(servers, steps),
    )?;
    measure_new_cluster(isobar, shape, layout, &[], |servers, steps, rule_file| {
        let writes = measure_writes(servers, steps)?;
        sleep(HIBERNATION_WAIT);
        let queries = measure_queries(servers)?;
        let rules = measure_rules(servers, rule_file)?;
        Ok(json!({
            "nodes": nodes, "shards": shards,
            "writes": writes, "uncached": uncached, "queries": queries, "rules": rules,
        }))
    })
}

/// Measures all layouts, prints a row of the table after each, and then the plan that follows.
pub(crate) fn run_scale_benchmarks(isobar: &str, shape: &WorkloadShape) -> Result<Value> {
    let columns = [
        (
            "write CPU s per million samples",
            "/writes/cpu_s_per_million",
        ),
        ("without a series cache", "/uncached/cpu_s_per_million"),
        ("samples per entry", "/writes/samples_per_entry"),
        ("peer bytes per sample", "/writes/peer_bytes_per_sample"),
        ("without a series cache", "/uncached/peer_bytes_per_sample"),
        ("p50 ms", "/writes/p50_ms"),
        ("p99 ms", "/writes/p99_ms"),
        ("CPU ms per query", "/queries/cpu_ms"),
        ("peer bytes per query", "/queries/peer_bytes"),
        ("CPU ms per rule", "/rules/cpu_ms"),
        ("peer bytes per rule", "/rules/peer_bytes"),
    ];
    println!(
        "| nodes | shards | {} |",
        columns.map(|(name, _)| name).join(" | ")
    );
    println!("|{}", "---:|".repeat(columns.len() + 2));

    let mut rows = Vec::new();
    for (nodes, shards) in LAYOUTS {
        let row = measure_layout(isobar, shape, nodes, shards)?;
        let cells =
            columns.map(|(_, pointer)| format_cell(row.pointer(pointer).unwrap_or(&Value::Null)));
        println!("| {nodes} | {shards} | {} |", cells.join(" | "));
        rows.push(row);
    }
    let largest = rows.last().context("no layout")?;
    println!("\n{}", super::plan::plan_for_a_billion_series(largest)?);
    Ok(Value::Array(rows))
}
