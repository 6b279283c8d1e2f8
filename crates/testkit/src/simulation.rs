//! Runs the seeds of a deterministic simulation, each in a process of its own, and summarizes them.
//!
//! The test that calls [`Simulation::run_seeds`] starts itself once for each seed. Its binary must
//! invoke [`replace_getrandom`](crate::replace_getrandom). docs/internals/faults.md lists the environment
//! variables that select seeds.

mod entropy;
mod log;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use self::entropy::{next_seeded_byte, splitmix64_mix};
pub use self::log::set_log_context;

/// The environment variables that pass the seed and the directory to the process of a run.
const RUN_SEED_VAR: &str = "ISOBAR_SIM_RUN";
const RUN_DIR_VAR: &str = "ISOBAR_SIM_FOLDER";

/// How often each event occurred.
pub type EventCounts = BTreeMap<String, u64>;

/// What one seed has produced.
#[derive(Serialize, Deserialize)]
pub struct Run {
    /// What happened, for a person who looks into a failure.
    #[serde(skip)]
    pub trace: Vec<String>,
    /// A hash of all that must be equal in two runs of the seed.
    pub hash: u64,
    /// The events of the run, or the promise that it broke.
    pub result: Result<EventCounts, String>,
}

/// A simulation, and the seeds that it runs unless the environment selects others.
pub struct Simulation {
    /// The package of the test.
    pub package: &'static str,
    /// The full name of the test.
    pub test: &'static str,
    /// The number of seeds.
    pub seeds: u64,
    /// Seeds that once exposed a bug. A seed's run changes with the code, so they may no longer
    /// reproduce the same situation.
    pub regression_seeds: &'static [u64],
    /// Runs a seed, with a directory for its files.
    pub simulate: fn(u64, &Path) -> Run,
}

type Outcome = (u64, Result<EventCounts, String>);

impl Simulation {
    /// Runs the seeds, and panics if one fails or is not reproducible. Returns the events of all
    /// runs if at least the usual number of seeds ran, so that the caller can check its coverage.
    #[allow(clippy::print_stdout, reason = "this is the report of a test")]
    pub fn run_seeds(&self) -> Option<EventCounts> {
        if let Some((seed, dir)) = read_env_number(RUN_SEED_VAR).zip(read_env_var(RUN_DIR_VAR)) {
            self.run_in_this_process(seed, Path::new(&dir));
            return None;
        }

        let first = read_env_number("ISOBAR_SIM_FIRST").unwrap_or(0);
        let count = read_env_number("ISOBAR_SIM_SEEDS").unwrap_or(self.seeds);
        let single_seed = read_env_number("ISOBAR_SIM_SEED");
        let mut seeds = Vec::from_iter(first..first + count);
        seeds.extend(
            (self.regression_seeds.iter()).filter(|it| !(first..first + count).contains(it)),
        );
        let mut seeds = single_seed.map_or(seeds, |seed| vec![seed]);
        seeds.insert(0, seeds[0]);

        let mut outcomes = self.run_in_parallel(&seeds);
        let (repeated, _) = outcomes.remove(0);
        let seed = seeds.remove(0);
        let mut totals = BTreeMap::<String, (u64, u64)>::new();
        let mut failures = Vec::new();
        for (seed, (_, result)) in seeds.iter().zip(&outcomes) {
            for (event, count) in result.iter().flatten() {
                let (occurrences, runs) = totals.entry(event.clone()).or_default();
                *occurrences += count;
                *runs += u64::from(*count > 0);
            }
            failures.extend(result.as_ref().err().map(|error| (*seed, error)));
        }

        println!(
            "{} runs from seed {seed}; occurrences of each event, and the number of runs that had it:",
            seeds.len()
        );
        for (event, (occurrences, runs)) in &totals {
            println!("{occurrences:>10} {runs:>6}  {event}");
        }
        for (seed, error) in &failures {
            println!(
                "seed {seed}: {error}\n    trace in {}; to reproduce: ISOBAR_SIM_SEED={seed} cargo test -p {} {}",
                self.failure_dir(*seed).display(),
                self.package,
                self.test
            );
        }
        let (failed, runs) = (failures.len(), seeds.len());
        assert!(failed == 0, "{failed} of {runs} runs failed");
        assert!(repeated == outcomes[0].0, "two runs of seed {seed} differ");

        let totals = totals.into_iter().map(|(event, (count, _))| (event, count));
        (single_seed.is_none() && count >= self.seeds).then(|| totals.collect())
    }

    /// Returns the outcome of each seed. The files of failed runs are kept.
    fn run_in_parallel(&self, seeds: &[u64]) -> Vec<Outcome> {
        let (next, outcomes) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
        let run_next = || {
            let position = next.fetch_add(1, Ordering::Relaxed);
            let (seed, dir) = (*seeds.get(position)?, create_scratch_dir());
            let outcome = self.run_in_child_process(seed, dir.path());
            if outcome.1.is_err() {
                self.keep_files(seed, dir.path());
            }
            outcomes.lock().insert(position, outcome);
            Some(())
        };
        std::thread::scope(|scope| {
            for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
                scope.spawn(|| while run_next().is_some() {});
            }
        });
        outcomes.into_inner().into_values().collect()
    }

    fn run_in_child_process(&self, seed: u64, dir: &Path) -> Outcome {
        let output = Command::new(std::env::current_exe().expect("the path of the test binary"))
            .args([self.test, "--exact", "--nocapture", "--test-threads=1"])
            .env(RUN_SEED_VAR, seed.to_string())
            .env(RUN_DIR_VAR, dir)
            .stdin(Stdio::null())
            .output()
            .expect("a process for the run");
        match std::fs::read(dir.join("outcome")) {
            Ok(json) => {
                let run: Run =
                    serde_json::from_slice(&json).expect("the run has written its outcome");
                (run.hash, run.result)
            }
            Err(_) => {
                let stderr = String::from_utf8_lossy(&output.stderr);
                (
                    0,
                    Err(format!(
                        "the process ended early: {} {stderr}",
                        output.status
                    )),
                )
            }
        }
    }

    fn run_in_this_process(&self, seed: u64, dir: &Path) {
        entropy::seed_process_randomness(seed);
        let panics = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&panics);
        std::panic::set_hook(Box::new(move |info| recorded.lock().push(info.to_string())));
        log::init_logging(dir);

        // The `HashMap` keys of a new thread have not been generated yet, and so derive from the seed.
        let (simulate, data_dir) = (self.simulate, dir.join("data"));
        let thread = std::thread::Builder::new().stack_size(64 << 20);
        let thread = thread.spawn(move || simulate(seed, &data_dir));
        let mut run = thread.expect("a thread").join().unwrap_or_else(|_| Run {
            trace: Vec::new(),
            hash: 0,
            result: Err("the simulation panicked".to_owned()),
        });
        if let Some(panic) = panics.lock().first() {
            run.result = Err(format!("panic: {panic}; {:?}", run.result.err()));
        }

        std::fs::write(dir.join("trace"), run.trace.join("\n")).expect("a trace file");
        let outcome = serde_json::to_vec(&run).expect("an outcome is JSON");
        std::fs::write(dir.join("outcome"), outcome).expect("an outcome file");
    }

    fn failure_dir(&self, seed: u64) -> PathBuf {
        std::env::temp_dir().join(format!("isobar-sim-{}-{seed}", self.package))
    }

    fn keep_files(&self, seed: u64, dir: &Path) {
        let destination = self.failure_dir(seed);
        std::fs::create_dir_all(&destination).expect("a directory for the failed run");
        for name in ["trace", "log"] {
            // A run has a log only if logging is enabled, and no trace if it ended early.
            let _ = std::fs::copy(dir.join(name), destination.join(name));
        }
    }
}

/// Creates a temporary directory for the files of runs, in memory if the system has `/dev/shm`.
pub fn create_scratch_dir() -> tempfile::TempDir {
    let shm = Path::new("/dev/shm");
    let dir = if shm.is_dir() {
        tempfile::tempdir_in(shm)
    } else {
        tempfile::tempdir()
    };
    dir.expect("the scratch directory can be created")
}

/// Formats the time since the start of a run, in ms, as hours, minutes and seconds.
pub fn format_elapsed(ms: i64) -> String {
    let (sign, ms) = (if ms < 0 { "-" } else { "" }, ms.abs());
    let (hours, minutes, seconds) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1000 % 60);
    format!("{sign}{hours}:{minutes:02}:{seconds:02}.{}", ms / 100 % 10)
}

/// Returns a setting of the simulation from the environment.
#[allow(
    clippy::disallowed_methods,
    reason = "the test binary receives its seeds from the environment"
)]
pub fn read_env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn read_env_number(name: &str) -> Option<u64> {
    read_env_var(name).map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is a number, not {text:?}"))
    })
}
