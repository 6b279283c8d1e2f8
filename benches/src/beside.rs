//! The effect on write latency of queries that use all cores.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use serde_json::{Value, json};

use crate::generate::{Generator, Shape};
use crate::process::Server;
use crate::queries;
use crate::send::{Sent, send_paced};

/// What senders that keep a pace send.
const PACED_SAMPLES_PER_S: f64 = 250_000.0;

/// Keys and titles of the senders: those that keep a pace, and those that wait for answers only.
pub const SENDERS: [(&str, &str); 2] = [("paced", "250,000 samples/s"), ("busy", "senders without a pause")];

/// Keys and titles of what writes have beside them. Twice nothing, which shows what differences chance makes; and loops that
/// show what the machine does to writes whenever its cores are busy.
pub const LOADS: [(&str, &str); 6] = [
    ("alone", "alone"),
    ("beside_queries", "beside queries that compute"),
    ("beside_answers", "beside large answers"),
    ("alone_again", "alone once more"),
    ("beside_series", "beside lists of series"),
    ("beside_loops", "beside empty loops of another program"),
];

/// Latencies of further writes to the first series of `shape`, by senders and load. Each of the `turns` has all loads for a moment,
/// since a machine's speed drifts, and begins with another one, since flushes come at regular intervals.
pub fn writes(server: &Server, shape: &Shape, turns: usize) -> Result<Value> {
    let start_ms = shape.start_ms + shape.steps as i64 * shape.interval_ms;
    let more =
        Shape { series: 4 * shape.batch, steps: usize::MAX, interval_ms: 10, start_ms, ..shape.clone() };
    let mut generator = Generator::new(&more);
    let [heavy, large, series] = queries::loads(shape);
    let mut of_senders = |pace, load_steps: usize| -> Result<Value> {
        let mut all = <[(Sent, u64, f64); LOADS.len()]>::default();
        for turn in 0..turns {
            let steps: Vec<_> =
                std::iter::from_fn(|| generator.next_step()).take(LOADS.len() * load_steps).collect();
            for (at, steps) in (turn..).map(|at| at % LOADS.len()).zip(steps.chunks(load_steps)) {
                let write = || send_paced(&server.address, "/api/v1/write", steps, 4, pace);
                let stolen = stolen_seconds()?;
                let (sent, answers) = match LOADS[at].0 {
                    "beside_queries" => heavy.beside(server, write)?,
                    "beside_answers" => large.beside(server, write)?,
                    "beside_series" => series.beside(server, write)?,
                    "beside_loops" => (beside_loops(write)?, 0),
                    _ => (write()?, 0),
                };
                all[at].0.add(sent);
                all[at].1 += answers;
                all[at].2 += stolen_seconds()? - stolen;
            }
        }
        let mut alone = all[0].0.clone();
        alone.add(all[3].0.clone());
        let figures = |(sent, answers, stolen): &(Sent, u64, f64)| {
            json!({"requests": sent.latencies_ms.len(), "p50_ms": sent.latency(0.5), "p99_ms": sent.latency(0.99),
                "max_ms": sent.latency(1.0), "p99_rise_percent": (sent.latency(0.99) / alone.latency(0.99) - 1.0) * 100.0,
                "queries_per_s": *answers as f64 / sent.seconds, "steal_percent": stolen / sent.seconds * 100.0})
        };
        Ok(LOADS.iter().map(|(key, _)| *key).zip(all.iter().map(figures)).collect())
    };
    let pace = Duration::from_secs_f64(shape.batch as f64 / PACED_SAMPLES_PER_S);
    Ok(json!({SENDERS[0].0: of_senders(pace, 25)?, SENDERS[1].0: of_senders(Duration::ZERO, 50)?}))
}

/// For how long a virtual machine's host has kept its cores waiting so far, summed over them.
fn stolen_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let hundredths: f64 = stat.split_whitespace().nth(8).context("/proc/stat has no steal time")?.parse()?;
    Ok(hundredths / 100.0)
}

/// Does `work` while each core has two threads that are as nice as Isobar's queries, give way as often, and touch no memory.
#[allow(clippy::disallowed_methods, reason = "a measuring program needs the machine's clock")]
fn beside_loops(work: impl FnOnce() -> Result<Sent>) -> Result<Sent> {
    let (threads, done) = (2 * std::thread::available_parallelism()?.get(), AtomicBool::new(false));
    let spin = || -> Result<()> {
        rustix::process::nice(10)?;
        while !done.load(Ordering::Relaxed) {
            let begun = std::time::Instant::now();
            while begun.elapsed() < Duration::from_micros(200) {}
            std::thread::yield_now();
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let loops: Vec<_> = (0..threads).map(|_| scope.spawn(spin)).collect();
        let sent = work();
        done.store(true, Ordering::Relaxed);
        for one in loops {
            one.join().map_err(|_| anyhow!("a loop panicked"))??;
        }
        sent
    })
}
