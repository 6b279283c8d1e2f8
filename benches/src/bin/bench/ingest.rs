//! Measures what optional features add to the cost of ingestion: HA deduplication or relabelling.
//!
//! Each run measures every case on a fresh node.

use std::path::Path;

use anyhow::{Context as _, Result};
use benches::generate::{Generator, Request, WorkloadShape};
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::http::{Client, percent_encode};

use crate::options::{Options, scratch_dir};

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

pub(crate) fn run_ha(options: &Options) -> Result<()> {
    let single = generate_interleaved_write_requests(&options.shape, &[("environment", "a")]);
    let replicas = [("__replica__", "a"), ("__replica__", "b")];
    let pair = generate_interleaved_write_requests(&options.shape, &replicas);
    let ha = |is_enabled: bool| json!({"ha": {"enabled": is_enabled}});
    let cases = [
        ("one sender, off", ha(false), &*single),
        ("one sender, on", ha(true), &single),
        ("pair, off", ha(false), &pair),
        ("pair, on", ha(true), &pair),
    ];
    run_cases(options, &cases)
}

pub(crate) fn run_relabel(options: &Options) -> Result<()> {
    let steps = generate_interleaved_write_requests(&options.shape, &[("environment", "a")]);
    let cases = [
        ("no rules", json!({}), &*steps),
        ("11 rules", relabelling_settings("none"), &steps),
        ("half dropped", relabelling_settings("[0-4]"), &steps),
    ];
    run_cases(options, &cases)
}

/// A case has a name, the node's settings, and the requests of each step.
fn run_cases(options: &Options, cases: &[(&str, Value, &[Vec<Request>])]) -> Result<()> {
    let (isobar, dir): (String, _) = (options.get("isobar")?, scratch_dir("ingest")?);
    let mut results = Vec::new();
    for _ in 0..options.runs {
        for (case, settings, steps) in cases {
            let mut result = measure_ingest_cost(&isobar, &dir, settings, steps)?;
            println!("{case:<16} {result}");
            result["case"] = (*case).into();
            results.push(result);
        }
    }

    options.write_results(results)
}
