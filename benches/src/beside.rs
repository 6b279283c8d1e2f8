//! Measures how queries that use all cores affect write latency.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use serde_json::{Value, json};

use crate::generate::{Generator, WorkloadShape};
use crate::process::Server;
use crate::queries;
use crate::send::{SendStats, send_write_requests_paced};

/// The combined rate of all senders in the fixed-rate mode, in samples per second.
const PACED_SAMPLES_PER_S: f64 = 250_000.0;

/// The JSON key and report title of each way of sending writes: at a fixed rate, or as fast as the
/// server responds.
pub const SENDER_MODES: [(&str, &str); 2] = [
    ("paced", "250,000 samples/s"),
    ("busy", "senders without a pause"),
];

/// The JSON key and report title of each background load under which writes are measured. The
/// unloaded case appears twice, to show the random variation. The busy loops show how any CPU load
/// on the machine affects writes.
pub const BACKGROUND_LOADS: [(&str, &str); 6] = [
    ("alone", "alone"),
    ("beside_queries", "beside queries that compute"),
    ("beside_answers", "beside large answers"),
    ("alone_again", "alone once more"),
    ("beside_series", "beside lists of series"),
    ("beside_loops", "beside empty loops of another program"),
];

/// Measures the latency of additional writes to the first few series of the workload `shape`, for
/// each sender mode and background load.
///
/// Each round runs every load briefly, because a machine's speed drifts. Each round starts with a
/// different load, because flushes happen at regular intervals.
pub fn measure_write_latency(
    server: &Server,
    shape: &WorkloadShape,
    rounds: usize,
) -> Result<Value> {
    let start_ms = shape.start_ms + shape.steps as i64 * shape.interval_ms;
    let write_shape = WorkloadShape {
        series: 4 * shape.batch_size,
        steps: usize::MAX,
        interval_ms: 10,
        start_ms,
        ..shape.clone()
    };
    let mut generator = Generator::new(&write_shape);
    let [heavy, large, series] = queries::build_background_load_queries(shape);

    let mut measure_mode = |pace, load_steps: usize| -> Result<Value> {
        let mut totals = <[(SendStats, u64, f64); BACKGROUND_LOADS.len()]>::default();
        for round in 0..rounds {
            let steps: Vec<_> = std::iter::from_fn(|| generator.next_scrape_requests())
                .take(BACKGROUND_LOADS.len() * load_steps)
                .collect();
            for (load, steps) in (round..)
                .map(|load| load % BACKGROUND_LOADS.len())
                .zip(steps.chunks(load_steps))
            {
                let write =
                    || send_write_requests_paced(&server.address, "/api/v1/write", steps, 4, pace);
                let steal_s = read_steal_seconds()?;
                let (sent, query_count) = match BACKGROUND_LOADS[load].0 {
                    "beside_queries" => heavy.run_as_background_load(server, write)?,
                    "beside_answers" => large.run_as_background_load(server, write)?,
                    "beside_series" => series.run_as_background_load(server, write)?,
                    "beside_loops" => (run_with_busy_loops(write)?, 0),
                    _ => (write()?, 0),
                };

                totals[load].0.merge(sent);
                totals[load].1 += query_count;
                totals[load].2 += read_steal_seconds()? - steal_s;
            }
        }

        let mut baseline = totals[0].0.clone();
        baseline.merge(totals[3].0.clone());
        let to_stats = |(sent, query_count, steal_s): &(SendStats, u64, f64)| {
            json!({"requests": sent.latencies_ms.len(), "p50_ms": sent.latency_quantile(0.5), "p99_ms": sent.latency_quantile(0.99),
                "max_ms": sent.latency_quantile(1.0), "p99_rise_percent": (sent.latency_quantile(0.99) / baseline.latency_quantile(0.99) - 1.0) * 100.0,
                "queries_per_s": *query_count as f64 / sent.seconds, "steal_percent": steal_s / sent.seconds * 100.0})
        };
        Ok(BACKGROUND_LOADS
            .iter()
            .map(|(key, _)| *key)
            .zip(totals.iter().map(to_stats))
            .collect())
    };

    let pace = Duration::from_secs_f64(shape.batch_size as f64 / PACED_SAMPLES_PER_S);
    Ok(
        json!({SENDER_MODES[0].0: measure_mode(pace, 25)?, SENDER_MODES[1].0: measure_mode(Duration::ZERO, 50)?}),
    )
}

/// Returns the cumulative steal time in seconds, summed over all cores: how long the hypervisor has
/// kept this virtual machine waiting.
fn read_steal_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let hundredths: f64 = stat
        .split_whitespace()
        .nth(8)
        .context("/proc/stat has no steal time")?
        .parse()?;
    Ok(hundredths / 100.0)
}

/// Runs `work` alongside two busy threads per core. These have the same niceness as Isobar's query
/// threads, yield as often, and touch no memory.
#[allow(
    clippy::disallowed_methods,
    reason = "a benchmark needs the system clock"
)]
fn run_with_busy_loops(work: impl FnOnce() -> Result<SendStats>) -> Result<SendStats> {
    let threads = 2 * std::thread::available_parallelism()?.get();
    let done = AtomicBool::new(false);
    let spin = || -> Result<()> {
        rustix::process::nice(10)?;
        while !done.load(Ordering::Relaxed) {
            let started = std::time::Instant::now();
            while started.elapsed() < Duration::from_micros(200) {}
            std::thread::yield_now();
        }
        Ok(())
    };

    std::thread::scope(|scope| {
        let loops: Vec<_> = (0..threads).map(|_| scope.spawn(spin)).collect();
        let sent = work();
        done.store(true, Ordering::Relaxed);
        for handle in loops {
            handle.join().map_err(|_| anyhow!("a loop panicked"))??;
        }
        sent
    })
}
