//! The cost of scraping: Isobar, Prometheus and VictoriaMetrics scrape the same targets, one after
//! the other, as stores and as agents.
//!
//! A thousand targets respond like node exporters, with gzip on request. Each server scrapes them
//! every 15 s. After two warm-up intervals, CPU time is measured over four intervals. An agent
//! sends to an endpoint that returns 204. Prints a Markdown table.
//!
//! `--isobar-store` and `--isobar-agent` measure only one of the two
//! modes, and `--intervals` sets the number of measured intervals. `--targets 0` reports the cost
//! of an idle server.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use benches::process::Server;
use benches::targets::{ADDRESS, MockTargets, scrape_config};
use serde_json::{Value, json};

use crate::options::{Options, scratch_dir};

/// The scrape interval in seconds.
const INTERVAL_S: u64 = 15;
const WARMUP_INTERVALS: u64 = 2;

/// Starts a server of the given kind with the configuration file `config`, and waits until it is
/// ready.
fn start_benchmarked_server(kind: &str, binary: &str, dir: &Path, config: &str) -> Result<Server> {
    let data = dir.join("data").display().to_string();
    let address = "127.0.0.1:19195";
    let args: Vec<String> = match kind {
        "VictoriaMetrics" => vec![
            format!("-promscrape.config={config}"),
            format!("-storageDataPath={data}"),
            format!("-httpListenAddr={address}"),
        ],
        "vmagent" => vec![
            format!("-promscrape.config={config}"),
            format!("-remoteWrite.tmpDataPath={data}"),
            format!("-remoteWrite.url=http://{ADDRESS}/write"),
            format!("-httpListenAddr={address}"),
        ],
        _ => {
            let mode_flags: &[&str] = match kind {
                "Isobar" => &[
                    "--cluster.listen-address=127.0.0.1:0",
                    "--storage.tsdb.path",
                ],
                "Isobar, agent" | "Prometheus, agent" => &["--agent", "--storage.agent.path"],
                _ => &["--storage.tsdb.path"],
            };
            let flags = mode_flags.iter().map(|flag| match flag.ends_with(".path") {
                true => format!("{flag}={data}"),
                false => (*flag).to_owned(),
            });
            let common_flags = [
                format!("--config.file={config}"),
                format!("--web.listen-address={address}"),
                "--log.level=warn".to_owned(),
            ];
            flags.chain(common_flags).collect()
        }
    };

    let ready_path = if kind.starts_with('V') || kind.starts_with('v') {
        "/health"
    } else {
        "/-/ready"
    };
    Server::start(binary, &args, address, ready_path, &dir.join("server.log"))
}

#[allow(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "a benchmark reads the clock and waits"
)]
fn measure_scrape_cost(
    kind: &str,
    binary: &str,
    (targets, intervals): (usize, u64),
    mock: &MockTargets,
) -> Result<Value> {
    let dir = scratch_dir("scrape")?;

    let mut config = scrape_config(targets, INTERVAL_S)?;
    if kind.ends_with(", agent") {
        writeln!(config, "remote_write: [{{url: 'http://{ADDRESS}/write'}}]")?;
    }
    let file = dir.join("scrape.yml");
    std::fs::write(&file, config)?;

    let server = start_benchmarked_server(kind, binary, &dir, &file.display().to_string())?;
    std::thread::sleep(Duration::from_secs(WARMUP_INTERVALS * INTERVAL_S));

    let started = Instant::now();
    let cpu = server.cpu_seconds()?;
    let scrapes = mock.scrapes.load(Ordering::Relaxed);
    let remote_writes = mock.remote_writes.load(Ordering::Relaxed);
    let sent = mock.remote_write_bytes.load(Ordering::Relaxed);
    std::thread::sleep(Duration::from_secs(intervals * INTERVAL_S));
    let seconds = started.elapsed().as_secs_f64();
    let cpu = server.cpu_seconds()? - cpu;
    let scrapes = mock.scrapes.load(Ordering::Relaxed) - scrapes;
    let sent = mock.remote_write_bytes.load(Ordering::Relaxed) - sent;

    let expected = targets as u64 * intervals;
    ensure!(
        scrapes * 10 >= expected * 9,
        "{kind}: {scrapes} of {expected} scrapes; its output is in {}",
        dir.display()
    );
    let remote_write_ok = targets == 0
        || !kind.contains("agent")
        || mock.remote_writes.load(Ordering::Relaxed) > remote_writes;
    ensure!(
        remote_write_ok,
        "{kind} sends nothing; its output is in {}",
        dir.display()
    );

    let millions = (scrapes * mock.samples) as f64 / 1e6;
    eprintln!("{kind}: {cpu:.2} s of CPU for {millions:.2} million samples");
    let outcome = json!({
        "server": kind, "scrapes": scrapes, "cores": cpu / seconds, "per_million": cpu / millions, "rss": server.memory_bytes("VmRSS")?,
        "anonymous": server.memory_bytes("RssAnon")?, "sent_per_sample": sent as f64 / millions / 1e6,
    });

    server.stop()?;
    std::fs::remove_dir_all(&dir)?;
    Ok(outcome)
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (targets, intervals) = (options.get("targets")?, options.get("intervals")?);
    let flags = [
        "isobar",
        "isobar-store",
        "isobar-agent",
        "prometheus",
        "victoria",
        "vmagent",
    ];
    let mut servers = Vec::new();
    for (flag, binary) in options.servers(&flags)? {
        let kinds: &[&str] = match flag {
            "isobar" => &["Isobar", "Isobar, agent"],
            "isobar-store" => &["Isobar"],
            "isobar-agent" => &["Isobar, agent"],
            "prometheus" => &["Prometheus", "Prometheus, agent"],
            "victoria" => &["VictoriaMetrics"],
            _ => &["vmagent"],
        };
        servers.extend(kinds.iter().map(|kind| (*kind, binary.clone())));
    }

    let mock = MockTargets::start()?;
    let mut results = Vec::new();
    for run in 0..options.runs {
        for (kind, binary) in &servers {
            let mut result = measure_scrape_cost(kind, binary, (targets, intervals), &mock)?;
            result["run"] = json!(run);
            results.push(result);
        }
    }

    println!(
        "{targets} targets of {} samples every {INTERVAL_S} s\n\n| | CPU s per million samples | CPU, % of a core | resident memory, MiB | anonymous, MiB |\n|---|---:|---:|---:|---:|",
        mock.samples
    );
    for (kind, _) in &servers {
        let cell = |key: &str, scale: f64| {
            let runs = results.iter().filter(|result| result["server"] == *kind);
            let values = runs
                .map(|result| format!("{:.2}", result[key].as_f64().unwrap_or(f64::NAN) * scale));
            values.collect::<Vec<_>>().join(" / ")
        };
        println!(
            "| {kind} | {} | {} | {} | {} |",
            cell("per_million", 1.0),
            cell("cores", 100.0),
            cell("rss", 1.0 / f64::from(1 << 20)),
            cell("anonymous", 1.0 / f64::from(1 << 20))
        );
    }

    options.write_results(results)
}
