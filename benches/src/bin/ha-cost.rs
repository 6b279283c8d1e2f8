//! Measures the cost of HA deduplication, both for an HA pair and for a sender without a replica
//! label.
//!
//! Usage: `ha-cost --isobar BIN [--series N] [--steps N] [--runs N] [--out FILE]`. Each run
//! measures every case on a fresh node.

use std::path::Path;

use anyhow::{Context as _, Result};
use benches::generate::{Generator, Request, WorkloadShape};
use benches::http::{Client, percent_encode};
use benches::options::Options;
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::{Value, json};

const ADDRESS: &str = "127.0.0.1:19471";
const CONNECTIONS: usize = 4;

/// Generates the write requests of one sender per external label in `labels`, interleaved scrape by
/// scrape. Each sender scrapes one second after the previous one.
fn generate_interleaved_write_requests(
    shape: &WorkloadShape,
    labels: &[(&str, &str)],
) -> Vec<Vec<Request>> {
    let sender = |(offset, label): (i64, &(&str, &str))| {
        Generator::with_external_labels(
            &WorkloadShape {
                start_ms: shape.start_ms + offset * 1000,
                ..shape.clone()
            },
            &[*label],
        )
    };
    let mut senders: Vec<_> = (0..).zip(labels).map(sender).collect();
    (0..labels.len())
        .cycle()
        .map_while(|turn| senders[turn].next_scrape_requests())
        .collect()
}

fn measure_ingest_cost(
    binary: &str,
    dir: &Path,
    is_ha_enabled: bool,
    steps: &[Vec<Request>],
) -> Result<Value> {
    std::fs::create_dir_all(dir)?;
    std::fs::write(
        dir.join("isobar.yml"),
        json!({"isobar": {"ha": {"enabled": is_ha_enabled}}}).to_string(),
    )?;
    let args = [
        format!("--config.file={}", dir.join("isobar.yml").display()),
        format!("--storage.tsdb.path={}", dir.join("data").display()),
        format!("--web.listen-address={ADDRESS}"),
        "--cluster.listen-address=127.0.0.1:0".to_owned(),
    ];
    let node = Server::start(binary, &args, ADDRESS, "/-/ready", &dir.join("log"))?;

    let before = node.cpu_seconds()?;
    let sent = send_write_requests(ADDRESS, "/api/v1/write", steps, CONNECTIONS)?;
    node.wait_until_idle(1.0)?;
    let cpu = node.cpu_seconds()? - before;
    let memory = node.memory_bytes("RssAnon")?;

    let path = format!(
        "/api/v1/query?query={}",
        percent_encode("sum(count_over_time({cluster='bench'}[1d]))")
    );
    let stored: Value = serde_json::from_slice(
        &Client::new(ADDRESS)
            .fetch_status_and_body("GET", &path, &[], &[])?
            .1,
    )?;
    let stored: u64 = stored["data"]["result"][0]["value"][1]
        .as_str()
        .context("the stored samples")?
        .parse()?;

    node.kill()?;
    std::fs::remove_dir_all(dir)?;
    Ok(json!({
        "received": sent.samples, "stored": stored, "cpu_seconds": (cpu * 100.0).round() / 100.0,
        "anonymous_mib": memory >> 20,
    }))
}

#[allow(clippy::print_stdout, reason = "the report goes to standard output")]
fn main() -> Result<()> {
    let mut isobar = None;
    let Options { shape, runs, out } =
        Options::from_args(40, "benchmark-ha.json", |flag, value| {
            flag == "--isobar" && isobar.replace(value.to_owned()).is_none()
        })?;
    let isobar = isobar.context("--isobar is required")?;

    let single = generate_interleaved_write_requests(&shape, &[("environment", "a")]);
    let pair =
        generate_interleaved_write_requests(&shape, &[("__replica__", "a"), ("__replica__", "b")]);
    let dir = std::env::temp_dir().join(format!("isobar-bench-ha-{}", std::process::id()));

    let mut results = Vec::new();
    for _ in 0..runs {
        for (case, is_enabled, steps) in [
            ("one sender, off", false, &single),
            ("one sender, on", true, &single),
            ("pair, off", false, &pair),
            ("pair, on", true, &pair),
        ] {
            let mut result = measure_ingest_cost(&isobar, &dir, is_enabled, steps)?;
            println!("{case:<16} {result}");
            result["case"] = case.into();
            results.push(result);
        }
    }

    Ok(std::fs::write(
        out,
        serde_json::to_string_pretty(&results)?,
    )?)
}
