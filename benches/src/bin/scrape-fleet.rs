//! Serves any number of mock scrape targets for `make demo-scrape`, and records which node scrapes
//! each target and when.
//!
//! While scrapers join and leave, it reports the number of targets per scraper every few seconds.
//! On SIGTERM it compares the stored samples with its records: no target may have two samples in
//! one interval, and none may miss more than two.
//!
//! Usage: `scrape-fleet TARGETS INTERVAL_S DIRECTORY HOST:PORT`: writes `targets.json` for
//! `file_sd_configs` into the directory, and queries the node at that address. The exit code is 1
//! if an interval has two samples, or if too many are missing.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testkit::http::{Client, percent_encode};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// The interval between two progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The number of consecutive intervals that a target may miss when its node dies.
const MAX_MISSED_INTERVALS: i64 = 2;

/// A recorded scrape. Its index in the list of scrapes is also the value of its sample.
#[derive(Clone, Copy)]
struct Scrape {
    at_ms: i64,
    target: usize,
    /// The process id (PID) of the node that made the scrape.
    scraper_pid: u32,
}

type Scrapes = Arc<Mutex<Vec<Scrape>>>;

#[allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
fn now_ms() -> i64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as i64)
}

/// Serves and records the scrapes of one connection until the scraper disconnects.
async fn serve_scrapes_on_connection(stream: TcpStream, scrapes: Scrapes) -> Result<()> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    while stream.read_line(&mut line).await? > 0 {
        let target = line
            .split(' ')
            .nth(1)
            .and_then(|path| path.strip_prefix("/t"))
            .context("a path")?;
        let target: usize = target.parse()?;
        let mut process = 0;
        loop {
            line.clear();
            stream.read_line(&mut line).await?;
            let Some((name, value)) = line.trim().split_once(':') else {
                break;
            };
            if name.eq_ignore_ascii_case("x-process") {
                process = value.split_whitespace().next().context("an id")?.parse()?;
            }
        }

        let number = {
            let mut scrapes = scrapes.lock().unwrap_or_else(PoisonError::into_inner);
            scrapes.push(Scrape {
                at_ms: now_ms(),
                target,
                scraper_pid: process,
            });
            scrapes.len() - 1
        };

        let body = format!("# TYPE fleet_scrape gauge\nfleet_scrape {number}\n");
        let head = format!(
            "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        stream.write_all((head + &body).as_bytes()).await?;
        line.clear();
    }
    Ok(())
}

/// Returns the value of `--node.name` on the command line of a process.
fn node_name_of_process(process: u32) -> Option<String> {
    let flags = std::fs::read(format!("/proc/{process}/cmdline")).ok()?;
    let mut flags = flags.split(|byte| *byte == 0).map(String::from_utf8_lossy);
    flags.find_map(|flag| Some(flag.strip_prefix("--node.name=")?.to_owned()))
}

/// Formats a line with the number of targets per node. Each target counts for the node that scraped
/// it last within the past scrape interval.
fn format_target_distribution(
    scrapes: &[Scrape],
    targets: usize,
    interval_ms: i64,
    names: &mut BTreeMap<u32, String>,
) -> String {
    let since = now_ms() - interval_ms;
    let mut last_scraper: BTreeMap<usize, u32> = BTreeMap::new();
    for scrape in scrapes
        .iter()
        .rev()
        .take_while(|scrape| scrape.at_ms >= since)
    {
        last_scraper
            .entry(scrape.target)
            .or_insert(scrape.scraper_pid);
    }

    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for process in last_scraper.values() {
        names.entry(*process).or_insert_with(|| {
            node_name_of_process(*process).unwrap_or_else(|| process.to_string())
        });
    }
    for process in last_scraper.values() {
        *counts.entry(&names[process]).or_default() += 1;
    }

    let mean = last_scraper.len() as f64 / counts.len().max(1) as f64;
    let max_to_mean = counts
        .values()
        .max()
        .map_or(0.0, |max_to_mean| *max_to_mean as f64 / mean);
    let per_node: Vec<String> = counts
        .iter()
        .map(|(name, count)| format!("{name} {count:>5}"))
        .collect();
    format!(
        "{:>6} of {targets} targets in {:.0} s: {}; the maximum is {max_to_mean:.2} times the mean",
        last_scraper.len(),
        interval_ms as f64 / 1e3,
        per_node.join("  ")
    )
}

/// Compares the stored samples with the recorded scrapes and prints the result. Fails on duplicates
/// or long gaps.
#[allow(clippy::print_stdout, reason = "the report goes to standard output")]
fn verify_stored_samples(
    address: &str,
    scrapes: &Scrapes,
    targets: usize,
    interval_ms: i64,
) -> Result<()> {
    let mut client = Client::new(address);
    let path = format!("/api/v1/query?query={}", percent_encode("fleet_scrape[2h]"));
    let (status, body) = client.fetch_status_and_body("GET", &path, &[], b"")?;
    ensure!(
        status == 200,
        "{status}: {}",
        String::from_utf8_lossy(&body)
    );
    let response: Value = serde_json::from_slice(&body)?;

    // Copy the recorded scrapes only after the query, so that every stored sample has its scrape in
    // the copy.
    let scrapes = scrapes
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone();
    let series = response["data"]["result"].as_array().context("a result")?;

    let mut samples = 0_usize;
    let mut duplicates = 0;
    let mut misattributed = 0;
    let mut gaps = BTreeMap::<i64, usize>::new();
    for target_series in series {
        let name = target_series["metric"]["instance"]
            .as_str()
            .context("an instance")?;
        let mut previous_interval = None;
        let mut first_timestamp = None;
        for pair in target_series["values"].as_array().context("samples")? {
            let timestamp = (pair[0].as_f64().context("a time")? * 1000.0).round() as i64;
            let number = pair[1].as_str().context("a value")?.parse::<f64>()? as usize;
            let is_from_target = scrapes
                .get(number)
                .is_some_and(|scrape| format!("t{}", scrape.target) == name);
            misattributed += usize::from(!is_from_target);

            // Find the target's scrape interval that the sample belongs to, allowing for slightly
            // late scrapes.
            let interval = (timestamp - *first_timestamp.get_or_insert(timestamp)
                + interval_ms / 8)
                .div_euclid(interval_ms);
            if let Some(previous_interval) = previous_interval.replace(interval) {
                duplicates += usize::from(interval == previous_interval);
                if interval - previous_interval > 1 {
                    *gaps.entry(interval - previous_interval - 1).or_default() += 1;
                }
            }
            samples += 1;
        }
    }

    println!(
        "{samples} samples of {} targets are stored, of {} scrapes",
        series.len(),
        scrapes.len()
    );
    println!(
        "intervals with two samples: {duplicates}; samples of another target: {misattributed}"
    );
    for (missed, times) in &gaps {
        println!("{missed} intervals missed in a row: {times} times");
    }
    if gaps.is_empty() {
        println!("no interval missed");
    }

    ensure!(
        series.len() == targets,
        "{} of {targets} targets are stored",
        series.len()
    );
    ensure!(
        duplicates == 0 && misattributed == 0,
        "a target was stored twice"
    );
    ensure!(
        gaps.keys().all(|missed| *missed <= MAX_MISSED_INTERVALS),
        "more than {MAX_MISSED_INTERVALS} intervals in a row are missing"
    );
    Ok(())
}

#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a standalone binary"
)]
#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [targets, interval, directory, address] = args.as_slice() else {
        anyhow::bail!("usage: scrape-fleet TARGETS INTERVAL_S DIRECTORY HOST:PORT");
    };
    let targets = targets.parse()?;
    let interval_ms = interval.parse::<i64>()? * 1000;

    // Use an address that nodes do not treat as local, because every node would scrape a local
    // target.
    let listener = TcpListener::bind("127.0.0.2:0").await?;
    let listen_address = listener.local_addr()?;
    let target_group = |n: usize| serde_json::json!({"targets": [listen_address.to_string()], "labels": {"instance": format!("t{n}"), "__metrics_path__": format!("/t{n}")}});
    let groups: Vec<Value> = (0..targets).map(target_group).collect();
    std::fs::write(
        std::path::Path::new(directory).join("targets.json"),
        serde_json::to_vec(&groups)?,
    )?;

    let scrapes = Scrapes::default();
    let recorded = Arc::clone(&scrapes);
    tokio::spawn(async move {
        loop {
            match listener.accept().await {
                // Detach the connection's task, which ends when the scraper disconnects.
                Ok((stream, _)) => drop(tokio::spawn(serve_scrapes_on_connection(
                    stream,
                    Arc::clone(&recorded),
                ))),
                // Accepting can fail temporarily, for example with too many open files. Existing
                // connections keep working, so log the error and retry.
                Err(error) => {
                    eprintln!("scrape-fleet: {error}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    });

    let mut stop = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let mut names = BTreeMap::new();
    while tokio::time::timeout(REPORT_INTERVAL, stop.recv())
        .await
        .is_err()
    {
        let line = format_target_distribution(
            &scrapes.lock().unwrap_or_else(PoisonError::into_inner),
            targets,
            interval_ms,
            &mut names,
        );
        println!("{line}");
    }

    tokio::task::spawn_blocking({
        let address = address.clone();
        move || verify_stored_samples(&address, &scrapes, targets, interval_ms)
    })
    .await?
}
