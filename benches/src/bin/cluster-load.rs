//! The load generator of `make demo-cluster`. It writes to and queries a cluster while nodes fail,
//! and prints a summary at the end.
//!
//! It writes a step of generated samples every half second and queries continuously. Like a load
//! balancer, it moves to the next node when one is not ready, rejects connections or breaks one. A
//! query fails if it returns an error, or counts fewer samples than were acknowledged before it
//! began. At the end, every acknowledged sample must be counted once.
//!
//! Usage: `cluster-load [--stop-file=FILE] SECONDS HOST:PORT...`. The load ends early once the file
//! exists. Exit code 1 when a query failed or a sample is missing.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use benches::generate::{Generator, WorkloadShape};
use serde_json::Value;
use testkit::http::{Client, percent_encode};

const STEP: Duration = Duration::from_millis(500);
const STOP_FLAG: &str = "--stop-file=";
const SERIES: usize = 1000;
/// How long a write is retried, across all nodes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Default)]
struct LoadStats {
    acked: AtomicU64,
    queries: AtomicU64,
    failed: AtomicU64,
    failovers: AtomicU64,
    longest_write_ms: AtomicU64,
    is_done: AtomicBool,
}

/// One HTTP client per node. Requests go to the current node until a failover selects the next.
struct NodeClients {
    clients: Vec<Client>,
    current: usize,
}

impl NodeClients {
    fn new(addresses: &[String], first: usize) -> Self {
        let client =
            |address: &String| Client::new(address).with_read_timeout(Duration::from_secs(15));
        Self {
            clients: addresses.iter().map(client).collect(),
            current: first % addresses.len(),
        }
    }

    fn fail_over_to_next_node(&mut self, stats: &LoadStats) {
        self.current = (self.current + 1) % self.clients.len();
        stats.failovers.fetch_add(1, Ordering::Relaxed);
    }
}

#[allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "a benchmark reads the clock, sleeps and prints"
)]
fn main() -> Result<()> {
    let mut args = std::env::args().skip(1).peekable();
    let stop_flag = args.next_if(|arg| arg.starts_with(STOP_FLAG));
    let stop_file = stop_flag.as_deref().map(|arg| &arg[STOP_FLAG.len()..]);
    let seconds: u64 = args
        .next()
        .context("usage: cluster-load [--stop-file=FILE] SECONDS HOST:PORT...")?
        .parse()?;
    let addresses: Vec<String> = args.collect();
    ensure!(
        !addresses.is_empty(),
        "usage: cluster-load [--stop-file=FILE] SECONDS HOST:PORT..."
    );

    let stats = LoadStats::default();
    std::thread::scope(|scope| -> Result<()> {
        let readers: Vec<_> = (0..2)
            .map(|number| {
                let addresses = &addresses;
                let stats = &stats;
                scope.spawn(move || {
                    let mut nodes = NodeClients::new(addresses, number + 1);
                    while !stats.is_done.load(Ordering::Relaxed) {
                        verify_acked_samples_are_queryable(&mut nodes, stats);
                        std::thread::sleep(Duration::from_millis(100));
                    }
                })
            })
            .collect();

        let write_result = generate_remote_write_load(&addresses, seconds, stop_file, &stats);
        stats.is_done.store(true, Ordering::Relaxed);
        for reader in readers {
            reader
                .join()
                .map_err(|_| anyhow::anyhow!("a reader panicked"))?;
        }
        write_result
    })?;

    let acked = stats.acked.load(Ordering::Relaxed);
    let mut nodes = NodeClients::new(&addresses, 0);
    let stored = query_sample_count(&mut nodes, &stats)?;
    let failed = stats.failed.load(Ordering::Relaxed);

    println!("samples acknowledged:      {acked}");
    println!(
        "samples lost:              {}",
        acked.saturating_sub(stored)
    );
    println!(
        "samples doubled:           {}",
        stored.saturating_sub(acked)
    );
    println!(
        "longest write:             {:.2} s",
        stats.longest_write_ms.load(Ordering::Relaxed) as f64 / 1e3
    );
    println!(
        "queries answered:          {}",
        stats.queries.load(Ordering::Relaxed)
    );
    println!("queries failed:            {failed}");
    println!(
        "requests sent to the next node: {}",
        stats.failovers.load(Ordering::Relaxed)
    );

    ensure!(
        failed == 0 && stored == acked,
        "a query failed, or samples were lost or duplicated"
    );
    Ok(())
}

/// Writes one scrape of generated samples every half second, retrying each request until it is
/// acknowledged.
#[allow(
    clippy::disallowed_methods,
    reason = "a benchmark reads the clock and sleeps"
)]
fn generate_remote_write_load(
    addresses: &[String],
    seconds: u64,
    stop_file: Option<&str>,
    stats: &LoadStats,
) -> Result<()> {
    let now_ms = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)?
        .as_millis() as i64;
    let steps = usize::try_from(seconds)? * 1000 / STEP.as_millis() as usize;
    let interval_ms = STEP.as_millis() as i64;
    let shape = WorkloadShape {
        series: SERIES,
        steps,
        interval_ms,
        start_ms: now_ms,
        batch_size: 500,
        seed: now_ms as u64,
    };
    let headers = [
        ("Content-Type", "application/x-protobuf"),
        ("Content-Encoding", "snappy"),
        ("X-Prometheus-Remote-Write-Version", "0.1.0"),
    ];

    let mut generator = Generator::new(&shape);
    let mut nodes = NodeClients::new(addresses, 0);
    let started = Instant::now();
    for number in 0u32.. {
        let Some(requests) = generator.next_scrape_requests() else {
            break;
        };
        for request in requests {
            let first_attempt = Instant::now();
            loop {
                let current = nodes.current;
                match nodes.clients[current].fetch_status_and_body(
                    "POST",
                    "/api/v1/write",
                    &headers,
                    &request.body,
                ) {
                    Ok((status, _)) if (200..300).contains(&status) => break,
                    Ok((status, body)) if (400..500).contains(&status) => {
                        bail!(
                            "a write was permanently rejected: {status} {}",
                            String::from_utf8_lossy(&body)
                        )
                    }
                    Ok(_) | Err(_) => nodes.fail_over_to_next_node(stats),
                }
                ensure!(
                    first_attempt.elapsed() < WRITE_TIMEOUT,
                    "a write was not acknowledged within {WRITE_TIMEOUT:?}"
                );
                std::thread::sleep(Duration::from_millis(20));
            }

            stats.acked.fetch_add(request.samples, Ordering::SeqCst);
            stats.longest_write_ms.fetch_max(
                first_attempt.elapsed().as_millis() as u64,
                Ordering::Relaxed,
            );
        }

        if stop_file.map(std::fs::exists).transpose()? == Some(true) {
            break;
        }
        let next_step_offset = STEP * (number + 1);
        std::thread::sleep(next_step_offset.saturating_sub(started.elapsed()));
    }
    Ok(())
}

/// Queries the sample count and checks that it covers all samples acknowledged before the query was
/// sent.
#[allow(clippy::print_stderr, reason = "a benchmark prints")]
fn verify_acked_samples_are_queryable(nodes: &mut NodeClients, stats: &LoadStats) {
    let acked = stats.acked.load(Ordering::SeqCst);
    let reason = match query_sample_count(nodes, stats) {
        Ok(found) if found >= acked => {
            stats.queries.fetch_add(1, Ordering::Relaxed);
            return;
        }
        Ok(found) => format!("{found} of {acked} samples"),
        Err(error) => format!("{error:#}"),
    };
    stats.failed.fetch_add(1, Ordering::Relaxed);
    eprintln!("a query failed at node {}: {reason}", nodes.current);
}

/// Queries the number of samples in the cluster, failing over to the next node while the current
/// one is unavailable.
fn query_sample_count(nodes: &mut NodeClients, stats: &LoadStats) -> Result<u64> {
    // The negative PromQL offset includes the newest samples, whose timestamps can be up to 100 ms
    // after their nominal scrape time.
    let expression = "sum(count_over_time({cluster=\"bench\"}[1h] offset -1m))";
    let path = format!("/api/v1/query?query={}", percent_encode(expression));

    let mut last_error = None;
    for _ in 0..nodes.clients.len() * 2 {
        let current = nodes.current;
        match nodes.clients[current].fetch_status_and_body("GET", &path, &[], &[]) {
            Ok((200, body)) => {
                let response: Value = serde_json::from_slice(&body)?;
                let value = &response["data"]["result"][0]["value"][1];
                return Ok(value.as_str().unwrap_or("0").parse::<f64>()? as u64);
            }
            // A node that is starting or stopping responds with a plain-text `Service Unavailable`,
            // whereas cluster errors are JSON.
            Ok((503, body)) if body.starts_with(b"Service Unavailable") => {
                last_error = Some(anyhow::anyhow!("not ready"));
                nodes.fail_over_to_next_node(stats);
            }
            Ok((status, body)) => bail!("{status}: {}", String::from_utf8_lossy(&body)),
            Err(error) => {
                last_error = Some(error);
                nodes.fail_over_to_next_node(stats);
            }
        }
    }
    Err(last_error.context("no node")?.context("no node responds"))
}
