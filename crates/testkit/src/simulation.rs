//! Runs the seeds and scripts of a deterministic simulation, each in a process of its own, and
//! summarizes them.
//!
//! The test that calls [`Simulation::run_seeds`] starts itself once for each run. Its binary must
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

/// The environment variables that pass the case and the directory to the process of a run.
const RUN_CASE_VAR: &str = "ISOBAR_SIM_RUN";
const RUN_DIR_VAR: &str = "ISOBAR_SIM_FOLDER";

/// How often each event occurred.
pub type EventCounts = BTreeMap<String, u64>;

/// What one seed or script has produced.
#[derive(Serialize, Deserialize)]
pub struct Run {
    /// What happened, for a person who looks into a failure.
    #[serde(skip)]
    pub trace: Vec<String>,
    /// A hash of all that must be equal in two runs of the same case.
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
    /// Runs a seed, with a directory for its files.
    pub simulate: fn(u64, &Path) -> Run,
}

/// Scenarios that are written by hand. No seed changes them.
pub struct Scripts {
    /// The name of each script. None is a number.
    pub names: Vec<&'static str>,
    /// Runs the script with a name, with a directory for its files.
    pub simulate: fn(&str, &Path) -> Run,
}

type Outcome = (u64, Result<EventCounts, String>);

/// Returns the occurrences of each event, and the number of runs that had it.
fn sum_events(outcomes: &[Outcome]) -> BTreeMap<String, (u64, u64)> {
    let mut totals = BTreeMap::<String, (u64, u64)>::new();
    for (event, count) in outcomes.iter().flat_map(|(_, it)| it.iter().flatten()) {
        let (occurrences, runs) = totals.entry(event.clone()).or_default();
        *occurrences += count;
        *runs += u64::from(*count > 0);
    }
    totals
}

fn count_events(outcomes: &[Outcome]) -> EventCounts {
    let totals = sum_events(outcomes).into_iter();
    totals.map(|(event, (count, _))| (event, count)).collect()
}

impl Simulation {
    /// Runs the seeds, and panics if one fails or is not reproducible. Returns the events of all
    /// runs if at least the usual number of seeds ran, so that the caller can check its coverage.
    pub fn run_seeds(&self) -> Option<EventCounts> {
        let outcomes = self.run_selected_cases(None)?;
        (self.seed_count() >= self.seeds).then(|| count_events(&outcomes))
    }

    /// Like [`Simulation::run_seeds`], but also runs `scripts`. Returns the events of the scripts
    /// alone if all of them ran, so that the coverage does not depend on the seeds.
    pub fn run_scripts_and_seeds(&self, scripts: &Scripts) -> Option<EventCounts> {
        let outcomes = self.run_selected_cases(Some(scripts))?;
        Some(count_events(&outcomes[..scripts.names.len()]))
    }

    fn seed_count(&self) -> u64 {
        read_env_number("ISOBAR_SIM_SEEDS").unwrap_or(self.seeds)
    }

    /// Returns the outcomes of the scripts and then of the seeds, unless only some were selected.
    fn run_selected_cases(&self, scripts: Option<&Scripts>) -> Option<Vec<Outcome>> {
        if let Some((case, dir)) = read_env_var(RUN_CASE_VAR).zip(read_env_var(RUN_DIR_VAR)) {
            let seed = case.parse::<u64>().ok();
            let (simulate, simulate_script) = (self.simulate, scripts.map(|it| it.simulate));
            run_in_this_process(
                seed.unwrap_or(0),
                Path::new(&dir),
                None,
                move |dir| match seed {
                    Some(seed) => simulate(seed, dir),
                    None => simulate_script.expect("the simulation has scripts")(&case, dir),
                },
            );
            return None;
        }
        if let Some(cases) = read_env_var("ISOBAR_SIM_ONLY") {
            self.run_cases(&Vec::from_iter(cases.split(',').map(str::to_owned)));
            return None;
        }

        let seeds = crate::vary_seeds(0..self.seed_count());
        let names = scripts.iter().flat_map(|it| &it.names);
        let mut cases = Vec::from_iter(names.map(|name| (*name).to_owned()));
        cases.extend(seeds.map(|it| it.to_string()));
        Some(self.run_cases(&cases))
    }

    /// Runs `cases`, each of which is a seed or the name of a script. The first runs twice.
    #[allow(clippy::print_stdout, reason = "this is the report of a test")]
    fn run_cases(&self, cases: &[String]) -> Vec<Outcome> {
        let mut outcomes = self.run_in_parallel(&[&cases[..1], cases].concat());
        let (repeated, _) = outcomes.remove(0);

        println!(
            "{} runs with ISOBAR_SEED={}; occurrences of each event, and the number of runs that had it:",
            cases.len(),
            crate::seed_offset()
        );
        for (event, (occurrences, runs)) in sum_events(&outcomes) {
            println!("{occurrences:>10} {runs:>6}  {event}");
        }
        let mut failed = 0;
        for (case, (_, result)) in cases.iter().zip(&outcomes) {
            let Err(error) = result else { continue };
            failed += 1;
            println!(
                "run {case}: {error}\n    trace in {}; to reproduce: ISOBAR_SIM_ONLY={case} cargo test -p {} {}",
                failure_dir(self.package, case).display(),
                self.package,
                self.test
            );
        }
        assert!(failed == 0, "{failed} of {} runs failed", cases.len());
        assert!(repeated == outcomes[0].0, "two runs of {} differ", cases[0]);
        outcomes
    }

    /// Returns the outcome of each case. The files of failed runs are kept.
    fn run_in_parallel(&self, cases: &[String]) -> Vec<Outcome> {
        let (next, outcomes) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
        let run_next = || {
            let position = next.fetch_add(1, Ordering::Relaxed);
            let (case, dir) = (cases.get(position)?, create_scratch_dir());
            let outcome = run_in_child_process(self.test, case, dir.path());
            if outcome.1.is_err() {
                keep_files(dir.path(), &failure_dir(self.package, case));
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
}

/// Runs `simulate` once, in a process of its own whose seed is `ISOBAR_SEED`, and panics if it
/// fails. The calling test is started again for that, so it should do nothing else.
pub fn run_once(simulate: impl FnOnce(&Path) -> Run + Send + 'static) {
    if let Some(dir) = read_env_var(RUN_DIR_VAR) {
        return run_in_this_process(
            crate::seed_offset(),
            Path::new(&dir),
            Some("info"),
            simulate,
        );
    }
    let (thread, dir) = (std::thread::current(), create_scratch_dir());
    let test = thread.name().expect("a thread has the name of its test");
    if let (_, Err(error)) = run_in_child_process(test, "", dir.path()) {
        let files = failure_dir("test", test.rsplit("::").next().unwrap_or(test));
        keep_files(dir.path(), &files);
        panic!(
            "{error}\n    with ISOBAR_SEED={}; trace and log in {}",
            crate::seed_offset(),
            files.display()
        );
    }
}

fn run_in_child_process(test: &str, case: &str, dir: &Path) -> Outcome {
    let output = Command::new(std::env::current_exe().expect("the path of the test binary"))
        .args([test, "--exact", "--nocapture", "--test-threads=1"])
        .env(RUN_CASE_VAR, case)
        .env(RUN_DIR_VAR, dir)
        .stdin(Stdio::null())
        .output()
        .expect("a process for the run");
    match std::fs::read(dir.join("outcome")) {
        Ok(json) => {
            let run: Run = serde_json::from_slice(&json).expect("the run has written its outcome");
            (run.hash, run.result)
        }
        Err(_) => {
            let (status, stderr) = (output.status, String::from_utf8_lossy(&output.stderr));
            (
                0,
                Err(format!("the process ended early: {status} {stderr}")),
            )
        }
    }
}

fn run_in_this_process(
    seed: u64,
    dir: &Path,
    log_level: Option<&str>,
    simulate: impl FnOnce(&Path) -> Run + Send + 'static,
) {
    entropy::seed_process_randomness(seed);
    let panics = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&panics);
    std::panic::set_hook(Box::new(move |info| recorded.lock().push(info.to_string())));
    if let Some(level) = read_env_var("ISOBAR_SIM_LOG").as_deref().or(log_level) {
        log::init_logging(dir, level);
    }

    // The `HashMap` keys of a new thread have not been generated yet, and so derive from the seed.
    let data_dir = dir.join("data");
    let thread = std::thread::Builder::new().stack_size(64 << 20);
    let thread = thread.spawn(move || simulate(&data_dir));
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

/// Returns what the nodes of [`run_once`] have logged so far.
pub fn read_log() -> String {
    let dir = read_env_var(RUN_DIR_VAR).expect("this is the process of a run");
    std::fs::read_to_string(Path::new(&dir).join("log")).expect("the run has a log")
}

fn failure_dir(package: &str, case: &str) -> PathBuf {
    std::env::temp_dir().join(format!("isobar-sim-{package}-{case}"))
}

fn keep_files(dir: &Path, destination: &Path) {
    std::fs::create_dir_all(destination).expect("a directory for the failed run");
    for name in ["trace", "log"] {
        // A run has a log only if logging is enabled, and no trace if it ended early.
        let _ = std::fs::copy(dir.join(name), destination.join(name));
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

pub(crate) fn read_env_number(name: &str) -> Option<u64> {
    read_env_var(name).map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is a number, not {text:?}"))
    })
}
