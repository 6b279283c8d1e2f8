//! Compares `isobar tsdb import` with remote write. The same samples are loaded into a fresh node
//! as requests of 2,000 samples, and as a block written by Prometheus.
//!
//! The requests are encoded beforehand, whereas the importer's own CPU time counts.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::generate::{Generator, Request, WorkloadShape};
use benches::process::Server;
use benches::send::send_write_requests;
use serde_json::{Value, json};
use testkit::http::Client;

use crate::options::{Options, scratch_dir};

const ADDRESS: &str = "127.0.0.1:19470";
const CONNECTIONS: usize = 4;

fn start_server_process(binary: &str, dir: &Path, flags: &[&str]) -> Result<Server> {
    std::fs::create_dir_all(dir)?;
    let mut args = vec![
        "--config.file=/dev/null".to_owned(),
        format!("--storage.tsdb.path={}", dir.join("data").display()),
        format!("--web.listen-address={ADDRESS}"),
    ];
    args.extend(flags.iter().map(|flag| (*flag).to_owned()));
    Server::start(binary, &args, ADDRESS, "/-/ready", &dir.join("log"))
}

fn create_prometheus_snapshot(binary: &str, dir: &Path, steps: &[Vec<Request>]) -> Result<PathBuf> {
    let prometheus = start_server_process(
        binary,
        dir,
        &[
            "--web.enable-remote-write-receiver",
            "--web.enable-admin-api",
        ],
    )?;
    // Send in chunks so that the connections cannot drift an hour apart, or Prometheus would reject
    // the samples of the slower connection.
    for part in steps.chunks(40) {
        send_write_requests(ADDRESS, "/api/v1/write", part, CONNECTIONS)?;
    }

    let mut client = Client::new(ADDRESS).with_read_timeout(Duration::from_secs(600));
    let response: Value = serde_json::from_slice(
        &client
            .fetch_status_and_body("POST", "/api/v1/admin/tsdb/snapshot", &[], &[])?
            .1,
    )?;
    prometheus.kill()?;
    Ok(dir.join("data/snapshots").join(
        response["data"]["name"]
            .as_str()
            .context("the snapshot's name")?,
    ))
}

/// Runs the importer. Returns the samples per second of its write pass, the duration of the whole
/// command in seconds, and its peak memory in MiB.
fn measure_tsdb_import(binary: &str, dir: &Path, snapshot: &Path) -> Result<Value> {
    let started = std::time::Instant::now();
    let mut peak_kib = 0;
    let mut command = Command::new(binary);
    command
        .args(["tsdb", "import", "--server", ADDRESS])
        .arg(snapshot)
        .current_dir(dir);
    let mut child = command.stdout(Stdio::piped()).spawn()?;

    while child.try_wait()?.is_none() {
        // Ignore a read error, because the importer may have exited since the last check.
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
        let peak = status
            .split_once("VmHWM:")
            .and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
        peak_kib = peak.unwrap_or(peak_kib);
        std::thread::sleep(Duration::from_millis(20));
    }

    let seconds = started.elapsed().as_secs_f64();
    let output = child.wait_with_output()?;
    let text = String::from_utf8(output.stdout)?;
    ensure!(output.status.success(), "{text}");

    let rate = text
        .split_once(" samples/s")
        .and_then(|(before, _)| before.rsplit_once('('))
        .context("the rate")?
        .1;
    Ok(
        json!({"samples_per_second": rate.parse::<u64>()?, "seconds_with_verification": seconds, "importer_peak_mib": peak_kib / 1024u64}),
    )
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (shape, runs) = (&options.shape, options.runs);
    let (isobar, prometheus): (String, String) =
        (options.get("isobar")?, options.get("prometheus")?);
    let isobar = std::fs::canonicalize(isobar)?.display().to_string();

    let now = shape.start_ms + shape.steps as i64 * shape.interval_ms;
    let live = Generator::new(&WorkloadShape {
        start_ms: now,
        ..shape.clone()
    })
    .next_scrape_requests()
    .context("a step")?;
    let mut generator = Generator::new(&WorkloadShape {
        start_ms: shape.start_ms - 86_400_000,
        ..shape.clone()
    });
    let steps: Vec<_> = std::iter::from_fn(|| generator.next_scrape_requests()).collect();

    let dir = scratch_dir("import")?;
    let snapshot = create_prometheus_snapshot(&prometheus, &dir.join("prometheus"), &steps)?;

    let mut results = Vec::new();
    for _ in 0..runs {
        for (method, has_live) in [
            ("remote write", false),
            ("import", false),
            ("remote write", true),
            ("import", true),
        ] {
            let node = start_server_process(
                &isobar,
                &dir.join("node"),
                &["--cluster.listen-address=127.0.0.1:0"],
            )?;
            if has_live {
                send_write_requests(
                    ADDRESS,
                    "/api/v1/write",
                    std::slice::from_ref(&live),
                    CONNECTIONS,
                )?;
            }

            let mut result = if method == "import" {
                measure_tsdb_import(&isobar, &dir, &snapshot)?
            } else {
                let sent = send_write_requests(ADDRESS, "/api/v1/write", &steps, CONNECTIONS)?;
                json!({"samples_per_second": (sent.samples as f64 / sent.seconds) as u64})
            };

            result["node_cpu_seconds"] = node.cpu_seconds()?.into();
            let case = format!(
                "{method}, {}",
                if has_live {
                    "behind live samples"
                } else {
                    "empty node"
                }
            );
            println!("{case:<34} {result}");
            result["case"] = case.into();
            results.push(result);

            node.kill()?;
            std::fs::remove_dir_all(dir.join("node"))?;
        }
    }

    options.write_results(results)
}
