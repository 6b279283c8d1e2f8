//! Measures how much memory a node uses for short-lived series, and how soon it releases the memory
//! after they go stale.
//!
//! Run with `cargo bench -p benches --bench memory [-- SERIES]`. The binary is `ISOBAR_BIN`, by
//! default `target/release/isobar`.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]
#![allow(
    clippy::disallowed_methods,
    reason = "a benchmark sleeps and reads its environment"
)]

use std::net::TcpListener;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use benches::generate::{Generator, Request, WorkloadShape};
use benches::process::Server;
use benches::send::send_write_requests;
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::http::{Client, percent_encode};

const STEPS: usize = 8;
const INTERVAL_MS: i64 = 15_000;
/// The interval between memory readings, and the maximum number of readings after the series go
/// stale.
const MEMORY_POLLS: (Duration, usize) = (Duration::from_secs(30), 40);

/// Returns the number of active series, queried from the node's own metrics.
fn query_active_series(node: &Server) -> Result<u64> {
    let path = format!(
        "/api/v1/query?query={}",
        percent_encode("isobar_storage_series")
    );
    let response: Value = serde_json::from_slice(&Client::new(&node.address).get(&path)?)?;
    let value = response["data"]["result"][0]["value"][1].as_str();
    Ok(value.context("the node does not scrape itself")?.parse()?)
}

fn run_benchmark(binary: &str, series_count: usize) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
    let args = [
        format!("--storage.tsdb.path={}", dir.path().join("data").display()),
        format!("--web.listen-address={address}"),
        "--cluster.listen-address=127.0.0.1:0".into(),
    ];
    let node = Server::start(binary, &args, &address, "/-/ready", &dir.path().join("log"))?;

    let report_memory = |when: &str| -> Result<u64> {
        let bytes = node.memory_bytes("VmRSS")?;
        println!(
            "| {when} | {} | {} |",
            query_active_series(&node)?,
            bytes >> 20
        );
        Ok(bytes)
    };

    println!("| {series_count} series | take samples | MiB |\n|---|---:|---:|");
    std::thread::sleep(MEMORY_POLLS.0);
    let baseline_bytes = report_memory("none yet")?;

    let span = STEPS as i64 * INTERVAL_MS;
    let shape = WorkloadShape {
        series: series_count,
        steps: STEPS,
        interval_ms: INTERVAL_MS,
        start_ms: SystemClock::new().now_ms() - span,
        batch_size: 2000,
        seed: 7,
    };
    let mut generator = Generator::new(&shape);
    let mut steps: Vec<Vec<Request>> = Vec::new();
    while let Some(step) = generator.next_scrape_requests() {
        steps.push(step);
    }

    send_write_requests(&address, "/api/v1/write", &steps, 4)?;
    std::thread::sleep(MEMORY_POLLS.0);
    let loaded_bytes = report_memory("with a few samples each")?;

    send_write_requests(
        &address,
        "/api/v1/write",
        &[generator.next_stale_marker_requests()],
        4,
    )?;
    for poll in 1..=MEMORY_POLLS.1 {
        std::thread::sleep(MEMORY_POLLS.0);
        let current_bytes = report_memory(&format!(
            "{:.1} min after their end",
            poll as f64 * MEMORY_POLLS.0.as_secs_f64() / 60.0
        ))?;
        if current_bytes.saturating_sub(baseline_bytes)
            < loaded_bytes.saturating_sub(baseline_bytes) / 4
        {
            break;
        }
    }

    node.stop()
}

fn main() -> Result<()> {
    let series_count = std::env::args()
        .skip(1)
        .find_map(|argument| argument.parse().ok())
        .unwrap_or(300_000);
    let binary = std::env::var("ISOBAR_BIN").unwrap_or_else(|_| {
        let default_path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/release/isobar");
        default_path.display().to_string()
    });
    run_benchmark(&binary, series_count)
}
