//! Measures what optional features add to the cost of ingestion: HA deduplication or relabelling.
//!
//! Usage: `ingest-cost --isobar BIN --feature ha|relabel [--series N] [--steps N] [--runs N]
//! [--out FILE]`. Each run measures every case on a fresh node.

use std::path::Path;

use anyhow::{Context as _, Result};
use benches::generate::{Generator, Request, WorkloadShape};
use benches::options::Options;
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::http::{Client, percent_encode};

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
    settings: &Value,
    steps: &[Vec<Request>],
) -> Result<Value> {
    std::fs::create_dir_all(dir)?;
    std::fs::write(
        dir.join("isobar.yml"),
        json!({"isobar": settings}).to_string(),
    )?;
    let args = [
        format!("--config.file={}", dir.join("isobar.yml").display()),
        format!("--storage.tsdb.path={}", dir.join("data").display()),
        format!("--web.listen-address={ADDRESS}"),
        "--cluster.listen-address=127.0.0.1:0".to_owned(),
    ];
    let node = Server::start(binary, &args, ADDRESS, "/-/ready", &dir.join("log"))?;

    let send_and_measure = |steps: &[Vec<Request>]| -> Result<(u64, f64)> {
        let before = node.cpu_seconds()?;
        let sent = send_write_requests(ADDRESS, "/api/v1/write", steps, CONNECTIONS)?;
        node.wait_until_idle(1.0)?;
        Ok((sent.samples, node.cpu_seconds()? - before))
    };
    let (first_samples, first_cpu) = send_and_measure(&steps[..1])?;
    let (later_samples, later_cpu) = send_and_measure(&steps[1..])?;
    let round = |seconds: f64| (seconds * 100.0).round() / 100.0;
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
        "received": first_samples + later_samples, "stored": stored,
        "cpu_seconds": round(first_cpu + later_cpu), "first_scrape_cpu_seconds": round(first_cpu),
        "anonymous_mib": memory >> 20,
    }))
}

/// Returns settings with ten rules that change every series, and one that drops the series whose
/// `instance` ends in a digit that `dropped_digits` matches.
fn relabelling_settings(dropped_digits: &str) -> Value {
    let copy_host = |number| json!({"source_labels": ["instance"], "regex": format!("(.*):.*|{number}"), "target_label": "environment"});
    let mut rules: Vec<Value> = (0..10).map(copy_host).collect();
    let regex = format!(".*{dropped_digits}:.*");
    rules.push(json!({"source_labels": ["instance"], "regex": regex, "action": "drop"}));
    json!({"tenancy": {"limits": {"metric_relabel_configs": rules}}})
}

#[allow(clippy::print_stdout, reason = "the report goes to standard output")]
fn main() -> Result<()> {
    let mut isobar = None;
    let mut feature = None;
    let Options { shape, runs, out } =
        Options::from_args(40, "benchmark-ingest-cost.json", |flag, value| match flag {
            "--isobar" => isobar.replace(value.to_owned()).is_none(),
            "--feature" => feature.replace(value.to_owned()).is_none(),
            _ => false,
        })?;
    let isobar = isobar.context("--isobar is required")?;

    let single = generate_interleaved_write_requests(&shape, &[("environment", "a")]);
    let pair;
    let ha = |is_enabled: bool| json!({"ha": {"enabled": is_enabled}});
    let cases = match feature.as_deref() {
        Some("ha") => {
            let replicas = [("__replica__", "a"), ("__replica__", "b")];
            pair = generate_interleaved_write_requests(&shape, &replicas);
            vec![
                ("one sender, off", ha(false), &single),
                ("one sender, on", ha(true), &single),
                ("pair, off", ha(false), &pair),
                ("pair, on", ha(true), &pair),
            ]
        }
        Some("relabel") => vec![
            ("no rules", json!({}), &single),
            ("11 rules", relabelling_settings("none"), &single),
            ("half dropped", relabelling_settings("[0-4]"), &single),
        ],
        _ => anyhow::bail!("--feature must be ha or relabel"),
    };
    let dir = std::env::temp_dir().join(format!("isobar-bench-ingest-{}", std::process::id()));

    let mut results = Vec::new();
    for _ in 0..runs {
        for (case, settings, steps) in &cases {
            let mut result = measure_ingest_cost(&isobar, &dir, settings, steps)?;
            println!("{case:<16} {result}");
            result["case"] = (*case).into();
            results.push(result);
        }
    }

    Ok(std::fs::write(
        out,
        serde_json::to_string_pretty(&results)?,
    )?)
}
