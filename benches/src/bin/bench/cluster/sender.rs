//! Measures what receiving costs when a real Prometheus is the sender. Its requests arrive one at
//! a time and far below saturation, so they share little work.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use benches::process::Server;
use benches::targets::{MockTargets, scrape_config};
use serde_json::{Value, json};

use super::{Testbed, format_cell, remove_dir, sleep, sum_metric_across_nodes, total_cpu_seconds};
use crate::options::scratch_dir;

const TARGETS: usize = 600;
const INTERVAL_S: u64 = 5;
/// Covers the start of scraping and the creation of all series.
const WARMUP: Duration = Duration::from_secs(30);
const WINDOW: Duration = Duration::from_secs(60);
/// Prometheus's default for `max_samples_per_send`.
const DEFAULT_REQUEST_SAMPLES: usize = 2000;

/// A receiver's name, its numbers of nodes and replicas, and the number of samples in a request.
type Setup = (&'static str, Option<(usize, usize)>, usize);

/// The receivers that are compared with the sender's default settings.
pub(crate) const MAIN_SETUPS: &[Setup] = ALL_SETUPS.split_at(3).0;
pub(crate) const ALL_SETUPS: &[Setup] = &[
    ("Isobar, one node", Some((1, 1)), DEFAULT_REQUEST_SAMPLES),
    (
        "Isobar, three replicas",
        Some((3, 3)),
        DEFAULT_REQUEST_SAMPLES,
    ),
    ("VictoriaMetrics", None, DEFAULT_REQUEST_SAMPLES),
    (
        "Isobar, three nodes, one replica",
        Some((3, 1)),
        DEFAULT_REQUEST_SAMPLES,
    ),
    ("Isobar, three replicas", Some((3, 3)), 10_000),
    ("VictoriaMetrics", None, 10_000),
];

/// The binaries that the benchmark starts besides Isobar.
#[derive(Default)]
pub(crate) struct Peers {
    pub(crate) prometheus: String,
    pub(crate) victoria: String,
}

fn start_prometheus(
    binary: &str,
    receiver: &Server,
    request_samples: usize,
    dir: &Path,
) -> Result<Server> {
    let mut config = scrape_config(TARGETS, INTERVAL_S)?;
    let url = format!("http://{}/api/v1/write", receiver.address);
    let queue = json!({"max_samples_per_send": request_samples, "capacity": 5 * request_samples});
    writeln!(
        config,
        "remote_write: [{}]",
        json!({"url": url, "queue_config": queue})
    )?;
    let config_file = dir.join("sender.yml");
    std::fs::write(&config_file, config)?;

    let address = "127.0.0.1:19280";
    let args = [
        "--agent".to_owned(),
        format!("--config.file={}", config_file.display()),
        format!("--storage.agent.path={}", dir.join("sender").display()),
        format!("--web.listen-address={address}"),
    ];
    Server::start(binary, &args, address, "/-/ready", &dir.join("sender.log"))
}

fn start_victoria(binary: &str, dir: &Path) -> Result<Server> {
    let address = "127.0.0.1:19281";
    let args = [
        format!("-storageDataPath={}", dir.join("victoria").display()),
        format!("-httpListenAddr={address}"),
    ];
    Server::start(binary, &args, address, "/health", &dir.join("victoria.log"))
}

/// Returns the cost of the samples of `sender` for all `receivers` together.
fn measure_receivers(sender: Server, receivers: &[Server], mock: &MockTargets) -> Result<Value> {
    let sender = [sender];
    let read_counter =
        |name: &str| sum_metric_across_nodes(&sender, &format!("prometheus_remote_storage_{name}"));
    sleep(WARMUP);

    let samples = read_counter("samples_total")?;
    let requests = read_counter("sent_batch_duration_seconds_count")?;
    let request_seconds = read_counter("sent_batch_duration_seconds_sum")?;
    let cpu_seconds = total_cpu_seconds(receivers)?;
    sleep(WINDOW);
    let cpu_seconds = total_cpu_seconds(receivers)? - cpu_seconds;
    let samples = read_counter("samples_total")? - samples;
    let requests = read_counter("sent_batch_duration_seconds_count")? - requests;
    let request_seconds = read_counter("sent_batch_duration_seconds_sum")? - request_seconds;

    let scraped = (TARGETS as u64 * mock.samples * WINDOW.as_secs() / INTERVAL_S) as f64;
    ensure!(
        (0.9..1.1).contains(&(samples / scraped)),
        "Prometheus sent {samples} samples while it scraped about {scraped}"
    );
    let failed = read_counter("samples_failed_total")?;
    ensure!(failed == 0.0, "{failed} samples were rejected");

    let anonymous = receivers.iter().map(|node| node.memory_bytes("RssAnon"));
    let anonymous_bytes = anonymous.sum::<Result<u64>>()? as f64;
    Ok(json!({
        "cpu_s_per_million": cpu_seconds / samples * 1e6,
        "anonymous_mib_per_node": anonymous_bytes / receivers.len() as f64 / f64::from(1 << 20),
        "mean_latency_ms": request_seconds / requests * 1e3,
        "sender_shards": read_counter("shards")?,
    }))
}

/// Measures each receiver in turn, and prints a row of the table after each.
pub(crate) fn run_sender_benchmarks(
    isobar: &str,
    peers: &Peers,
    mock: &MockTargets,
    setups: &[Setup],
) -> Result<Value> {
    let columns = [
        ("CPU s per million samples", "cpu_s_per_million"),
        ("anonymous memory per node, MiB", "anonymous_mib_per_node"),
        ("mean latency, ms", "mean_latency_ms"),
        ("shards of the sender", "sender_shards"),
    ];
    let header = columns.map(|(name, _)| name).join(" | ");
    println!(
        "| receiver | samples per request | {header} |\n|---|---:|{}",
        "---:|".repeat(columns.len())
    );

    let mut rows = Vec::new();
    for &(name, layout, request_samples) in setups {
        let dir = scratch_dir("sender")?;
        std::fs::create_dir_all(&dir)?;
        let testbed = Testbed {
            isobar,
            dir,
            config_file: "/dev/null".into(),
            shards: 8,
            extra_flags: &[],
        };
        let receivers = match layout {
            Some((nodes, replicas)) => testbed.start_cluster(nodes, replicas)?,
            None => vec![start_victoria(&peers.victoria, &testbed.dir)?],
        };
        let sender = start_prometheus(
            &peers.prometheus,
            &receivers[0],
            request_samples,
            &testbed.dir,
        )?;
        let row = measure_receivers(sender, &receivers, mock)?;
        drop(receivers);
        remove_dir(&testbed.dir)?;

        let cells = columns.map(|(_, key)| format_cell(&row[key]));
        println!("| {name} | {request_samples} | {} |", cells.join(" | "));
        rows.push(json!({"receiver": name, "request_samples": request_samples, "cost": row}));
    }
    Ok(Value::Array(rows))
}
