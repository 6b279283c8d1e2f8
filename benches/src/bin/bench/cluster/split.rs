//! Measures a shard split: how long it pauses writes, with a short and a long history, and what
//! queries cost while both children read the same day files.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::generate::{Generator, HistoryGenerator, SERIES_PER_TARGET, WorkloadShape};
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::Wait;
use testkit::http::{Client, percent_encode};

use super::{
    Testbed, remove_dir, sleep, sum_metric_across_nodes, total_cpu_seconds, wait_until_all_idle,
};
use crate::options::scratch_dir;

/// The numbers of nodes, each with a replica, and of days of history.
const CASES: [(usize, usize); 3] = [(1, 7), (1, 400), (3, 7)];
const WRITE_PATH: &str = "/api/v1/write";
const DAY_S: i64 = 86_400;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WAIT: Wait = Wait::within(Duration::from_mins(10)).every(POLL_INTERVAL);
/// More steps than can be written before [`WAIT`] expires.
const MAX_STEPS: usize = 12_000;
const QUERY_RUNS: usize = 20;
const QUERIES: [(&str, &str); 2] = [
    ("one metric", "sum(rate(http_requests_total[1h]))"),
    (
        "one series",
        "avg_over_time(heap_bytes{instance=\"10.0.0.1:8080\"}[1h])",
    ),
];

/// Returns a cluster with one shard. With `cold`, all but its newest days go to cold storage.
fn new_testbed(isobar: &str, cold: bool) -> Result<Testbed<'_>> {
    let dir = scratch_dir("split")?;
    std::fs::create_dir_all(dir.join("bucket"))?;
    let bucket = json!({"type": "FILESYSTEM", "config": {"directory": dir.join("bucket")}});
    std::fs::write(dir.join("bucket.yml"), bucket.to_string())?;
    let mut config = json!({"storage": {"tsdb": {"retention": {"time": "10y"}}}});
    if cold {
        config["isobar"] =
            json!({"cold_storage": {"objstore_config_file": "bucket.yml", "after": "1d"}});
    }
    let config_file = dir.join("prometheus.yml");
    std::fs::write(&config_file, config.to_string())?;
    Ok(Testbed {
        isobar,
        dir,
        config_file,
        shards: 1,
        extra_flags: &[],
    })
}

/// Starts the nodes, with `history` in day files.
fn start_with_history(
    testbed: &Testbed<'_>,
    nodes: usize,
    history: &WorkloadShape,
) -> Result<Vec<Server>> {
    let servers = testbed.start_cluster(nodes, nodes)?;
    let requests = Vec::from_iter(HistoryGenerator::new(history).with_steps_per_request(288));
    send_write_requests(&servers[0].address, WRITE_PATH, &requests, 2)?;

    // Without a restart, the nodes would wait for further out-of-order samples.
    servers.into_iter().try_for_each(Server::stop)?;
    let servers = testbed.start_cluster(nodes, nodes)?;
    WAIT.until_true("the days are sealed", || {
        let days = sum_metric_across_nodes(&servers, "isobar_storage_days_in_pages")?;
        Ok(days <= 2.0 * nodes as f64)
    })?;
    wait_until_all_idle(&servers)?;
    Ok(servers)
}

/// Returns `days` of samples at five minutes, which end now.
fn history_shape(shape: &WorkloadShape, series: usize, days: usize) -> Result<WorkloadShape> {
    WorkloadShape {
        series,
        steps: days * 288,
        interval_ms: 300_000,
        ..shape.clone()
    }
    .ending_now()
}

/// Splits the only shard, and waits until the day files are trimmed.
fn split_shard(server: &Server) -> Result<()> {
    let mut client = Client::new(&server.address);
    let path = "/api/v1/cluster/settings?shards=2";
    let (status, _) = client.fetch_status_and_body("POST", path, &[], &[])?;
    ensure!(status < 300, "{path} returned {status}");
    WAIT.until_true("the split is complete", || {
        let status: Value = serde_json::from_slice(&client.get("/api/v1/cluster/status")?)?;
        Ok(status["data"]["splits"] == "" && status["data"]["shards"].get(1).is_some())
    })
}

/// Returns the longest time in seconds for a small write while a shard with the series of `shape`
/// is split.
fn measure_pause(isobar: &str, shape: &WorkloadShape, nodes: usize, days: usize) -> Result<f64> {
    let testbed = new_testbed(isobar, false)?;
    let history = history_shape(shape, 2 * SERIES_PER_TARGET, days)?;
    let servers = start_with_history(&testbed, nodes, &history)?;
    let address = &servers[0].address;
    let active = WorkloadShape {
        steps: 4,
        ..shape.clone()
    }
    .ending_now()?;
    let mut generator = Generator::with_external_labels(&active, &[("part", "active")]);
    while let Some(step) = generator.next_scrape_requests() {
        send_write_requests(address, WRITE_PATH, &[step], 4)?;
    }
    wait_until_all_idle(&servers)?;

    // Each request has several targets, and so reaches both children.
    let probe = WorkloadShape {
        series: 8 * SERIES_PER_TARGET,
        steps: MAX_STEPS,
        interval_ms: 1,
        ..shape.clone()
    };
    let mut probe = Generator::with_external_labels(&probe.ending_now()?, &[("part", "probe")]);
    let is_done = AtomicBool::new(false);
    let longest_ms = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut longest = 0.0;
            while !is_done.load(Ordering::Relaxed) {
                let step = probe.next_scrape_requests().context("the split hangs")?;
                let sent = send_write_requests(address, WRITE_PATH, &[step], 1)?;
                ensure!(sent.retries == 0, "a write failed during the split");
                longest = sent.latency_quantile(1.0).max(longest);
                sleep(POLL_INTERVAL);
            }
            Ok(longest)
        });
        let split = split_shard(&servers[0]);
        is_done.store(true, Ordering::Relaxed);
        split.and(writer.join().ok().context("the writer panicked")?)
    })?;
    drop(servers);
    remove_dir(&testbed.dir)?;
    Ok(longest_ms / 1e3)
}

/// Returns the CPU time in ms of each of [`QUERIES`] before and after a split. It reads cold days
/// from the cache, because local ones are trimmed too soon to be measured.
fn measure_query_cpu(isobar: &str, shape: &WorkloadShape) -> Result<[Vec<f64>; 2]> {
    let testbed = new_testbed(isobar, true)?;
    let history = history_shape(shape, 50 * SERIES_PER_TARGET, 10)?;
    let servers = start_with_history(&testbed, 1, &history)?;
    WAIT.until_true("the days are cold", || {
        Ok(sum_metric_across_nodes(&servers, "isobar_cold_storage_files")? >= 8.0)
    })?;

    let start = history.start_ms / 1000 + DAY_S / 2;
    let measure = |(_, query): &(&str, &str)| {
        let (query, end) = (percent_encode(query), start + 6 * DAY_S);
        let path = format!(
            "/api/v1/query_range?nocache=1&query={query}&start={start}&end={end}&step=3600"
        );
        let mut client = Client::new(&servers[0].address);
        let response: Value = serde_json::from_slice(&client.get(&path)?)?;
        ensure!(
            response["data"]["result"].get(0).is_some(),
            "{path}: {response}"
        );
        wait_until_all_idle(&servers)?;
        let (before, mut runs) = (total_cpu_seconds(&servers)?, 0);
        // The CPU time has a resolution of 10 ms.
        while total_cpu_seconds(&servers)? - before < 2.0 {
            (0..QUERY_RUNS).try_for_each(|_| client.get(&path).map(drop))?;
            runs += QUERY_RUNS;
        }
        Ok((total_cpu_seconds(&servers)? - before) / runs as f64 * 1e3)
    };
    let before = QUERIES.iter().map(measure).collect::<Result<_>>()?;
    split_shard(&servers[0])?;
    let after = QUERIES.iter().map(measure).collect::<Result<_>>()?;
    drop(servers);
    remove_dir(&testbed.dir)?;
    Ok([before, after])
}

pub(crate) fn run_split_benchmarks(isobar: &str, shape: &WorkloadShape) -> Result<Value> {
    println!("| replicas | days of history | longest write, s |\n|---:|---:|---:|");
    let mut pauses = Vec::new();
    for (nodes, days) in CASES {
        let seconds = measure_pause(isobar, shape, nodes, days)?;
        println!("| {nodes} | {days} | {seconds:.2} |");
        pauses.push(json!({"replicas": nodes, "days": days, "seconds": seconds}));
    }

    let [before, after] = measure_query_cpu(isobar, shape)?;
    println!("\n| query | CPU before, ms | untrimmed, ms | ratio |\n|---|---:|---:|---:|");
    for ((name, _), (before, after)) in QUERIES.iter().zip(before.iter().zip(&after)) {
        println!(
            "| {name} | {before:.2} | {after:.2} | {:.2} |",
            after / before
        );
    }
    Ok(json!({"pauses": pauses, "query_cpu_ms": {"before": before, "untrimmed": after}}))
}
