//! Deterministic simulation of whole clusters: real nodes over a network, disks and clocks with seeded faults.
//!
//! A run uses one thread and simulated time: each node has its own runtime, whose clock advances only when
//! the simulation ticks. A seed therefore reproduces a run message by message. docs/internals/faults.md lists
//! the real and the simulated parts.
//!
//! Reading order: [`entropy`] (determinism), [`net`], [`node`], [`client`], [`duty`] and [`check`] (invariants), [`faults`],
//! [`world`] (a run). Each run is a separate process; this file starts the runs, compares them and summarizes.

mod check;
mod client;
mod corruption;
mod entropy;
mod faults;
mod lease;
mod log;
mod moving;
mod net;
mod node;
mod versions;
mod world;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use faults::Kind;
use world::{Options, World};

/// Tells a process which seed to run, and where to write.
const SEED_OF_RUN: &str = "ISOBAR_SIM_RUN";
const FOLDER_OF_RUN: &str = "ISOBAR_SIM_FOLDER";

/// Seeds that once showed a defect; what each run does changes with the program, so they are no more than worth a look.
const ONCE_FAILED: [u64; 14] = [56, 172, 185, 197, 288, 292, 296, 298, 403, 497, 604, 798, 817, 1472];

/// What a run says at its end, in a file.
struct Outcome {
    trace_hash: String,
    failure: Option<String>,
    seen: BTreeMap<String, u64>,
}

/// Where files of runs are: in memory, if the system has such a place.
fn scratch() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    let made = if memory.is_dir() { tempfile::tempdir_in(memory) } else { tempfile::tempdir() };
    made.expect("a folder for runs")
}

/// One run, in this process.
fn run_here(seed: u64, folder: &Path) {
    entropy::close(seed);
    let options = Options::of(seed);
    let panics = std::sync::Arc::new(Mutex::new(Vec::new()));
    let noted = std::sync::Arc::clone(&panics);
    std::panic::set_hook(Box::new(move |info| noted.lock().push(info.to_string())));
    log::start(folder);
    let place = folder.join("data");
    // A thread whose hash keys were not drawn yet.
    let run = std::thread::spawn(move || {
        let mut world = World::new(options, &place);
        let result = world.run();
        let (hash, lines) = world.net.trace();
        (result, hash, lines)
    });
    let (result, hash, lines) =
        run.join().unwrap_or_else(|_| (Err("the simulation panicked".into()), 0, Vec::new()));
    let result = match panics.lock().first() {
        Some(panic) => Err(format!("panic: {panic}; {:?}", result.err())),
        None => result,
    };
    std::fs::write(folder.join("trace"), lines.join("\n")).expect("a trace file");
    let mut text = format!("trace {hash:016x}\n");
    match result {
        Ok(seen) => seen.iter().for_each(|(what, count)| text.push_str(&format!("seen {count} {what}\n"))),
        Err(what) => text.push_str(&format!("failure {}\n", what.replace('\n', " "))),
    }
    std::fs::write(folder.join("outcome"), text).expect("an outcome file");
}

/// One run, in a process of its own.
fn run_apart(seed: u64, folder: &Path) -> Outcome {
    std::fs::create_dir_all(folder).expect("a folder for the run");
    let output = Command::new(std::env::current_exe().expect("this program"))
        .args(["sim::simulated_clusters_keep_their_promises", "--exact", "--nocapture", "--test-threads=1"])
        .env(SEED_OF_RUN, seed.to_string())
        .env(FOLDER_OF_RUN, folder)
        .stdin(Stdio::null())
        .output()
        .expect("a process for the run");
    let text = std::fs::read_to_string(folder.join("outcome")).unwrap_or_default();
    let mut outcome = Outcome { trace_hash: String::new(), failure: None, seen: BTreeMap::new() };
    for line in text.lines() {
        match line.split_once(' ') {
            Some(("trace", hash)) => hash.clone_into(&mut outcome.trace_hash),
            Some(("failure", what)) => outcome.failure = Some(what.to_owned()),
            Some(("seen", rest)) => {
                if let Some((count, what)) = rest.split_once(' ') {
                    outcome.seen.insert(what.to_owned(), count.parse().expect("a count"));
                }
            }
            _ => {}
        }
    }
    if outcome.trace_hash.is_empty() {
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        outcome.failure = Some(format!("the process ended early: {} {said}", output.status));
    }
    outcome
}

/// What whoever runs the test asks for.
#[allow(clippy::disallowed_methods, reason = "the seeds to run are told to the test program from outside")]
fn setting(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn number(name: &str) -> Option<u64> {
    setting(name).map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is a number, not {text:?}")))
}

/// Runs seeds, as many at a time as there are cores; the outcomes by seed. Files of those that fail stay.
fn run_all(seeds: &[u64]) -> BTreeMap<u64, Outcome> {
    let (next, outcomes) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
    let scratch = scratch();
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)).copied() else { return };
                    let folder = scratch.path().join(seed.to_string());
                    let outcome = run_apart(seed, &folder);
                    if outcome.failure.is_some() {
                        keep(&folder, seed);
                    }
                    std::fs::remove_dir_all(&folder).expect("the folder of a run goes");
                    outcomes.lock().insert(seed, outcome);
                }
            });
        }
    });
    outcomes.into_inner()
}

/// Where the trace of a run that failed is kept.
fn kept(seed: u64) -> PathBuf {
    std::env::temp_dir().join(format!("isobar-sim-{seed}"))
}

fn keep(folder: &Path, seed: u64) {
    let kept = kept(seed);
    std::fs::create_dir_all(&kept).expect("a folder to keep");
    for name in ["trace", "outcome", "log"] {
        // Not every run has a log.
        let _ = std::fs::copy(folder.join(name), kept.join(name));
    }
}

#[test]
fn a_replica_that_differs_goes_into_quarantine_and_is_made_right() {
    for leader in [false, true] {
        let folder = scratch();
        let told = World::new(Options::calm(), folder.path()).let_one_differ(leader);
        assert_eq!(told, Ok(()), "the one that leads: {leader}");
    }
}

#[test]
fn an_old_disk_is_known_and_would_lose_what_was_acknowledged() {
    let run = |trusts| {
        let folder = scratch();
        World::new(Options::calm(), folder.path()).forget_with_the_witness_away(trusts)
    };
    assert_eq!(run(false), Ok(()));
    let lost = run(true).expect_err("what was acknowledged is lost where the disk is trusted");
    assert!(lost.contains("I1") || lost.contains("I8"), "{lost}");
}

#[test]
fn a_power_cut_at_any_step_of_a_move_neither_loses_nor_doubles() {
    std::thread::scope(|scope| {
        for victim in moving::Victim::ALL {
            scope.spawn(move || {
                for step in moving::Step::ALL {
                    let folder = scratch();
                    let moved =
                        World::new(Options::and_one(), folder.path()).crash_while_moving(step, victim);
                    assert_eq!(moved, Ok(()), "{victim:?} at {step:?}");
                }
            });
        }
    });
}

#[test]
fn copies_of_a_dead_node_come_back_by_themselves_unless_somebody_asked_for_quiet() {
    for quiet in [false, true] {
        let folder = scratch();
        assert_eq!(World::new(Options::and_one(), folder.path()).lose_a_node(quiet), Ok(()), "{quiet}");
    }
}

#[test]
fn what_one_copy_has_lost_comes_back_from_the_others() {
    std::thread::scope(|scope| {
        for part in corruption::LostPart::ALL {
            scope.spawn(move || {
                let folder = scratch();
                assert_eq!(World::new(Options::calm(), folder.path()).lose(part), Ok(()), "{part:?}");
            });
        }
    });
}

#[test]
fn nodes_of_two_versions_are_one_cluster_and_nothing_new_is_written_before_all_know_it() {
    let folder = scratch();
    assert_eq!(World::new(Options::calm(), folder.path()).upgrade(), Ok(()));
}

#[test]
fn an_only_copy_that_is_damaged_stays_as_it_is() {
    let folder = scratch();
    assert_eq!(World::new(Options::alone(), folder.path()).damage_the_only_copy(), Ok(()));
}

#[test]
fn leaders_come_to_rest_where_nodes_see_some_shards_each() {
    let folder = scratch();
    assert_eq!(World::new(Options::spread(), folder.path()).spread_leaders(), Ok(()));
}

#[test]
fn simulated_clusters_keep_their_promises() {
    if let (Some(seed), Some(folder)) = (number(SEED_OF_RUN), setting(FOLDER_OF_RUN)) {
        return run_here(seed, Path::new(&folder));
    }
    let one = number("ISOBAR_SIM_SEED");
    let (first, count) = match one {
        Some(seed) => (seed, 1),
        None => (number("ISOBAR_SIM_FIRST").unwrap_or(0), number("ISOBAR_SIM_SEEDS").unwrap_or(100)),
    };
    // A seed decides everything: the same one again gives the same trace.
    let again = scratch();
    let twins = [0, 1].map(|n| run_apart(first, &again.path().join(n.to_string())));
    if twins[0].trace_hash != twins[1].trace_hash {
        keep(&again.path().join("0"), first);
        panic!("two runs of seed {first} differ: {} and {}", twins[0].trace_hash, twins[1].trace_hash);
    }
    let mut seeds: Vec<u64> = (first..first + count).collect();
    if one.is_none() {
        seeds.extend(ONCE_FAILED.iter().filter(|seed| !(first..first + count).contains(*seed)));
    }
    let outcomes = run_all(&seeds);
    let mut total: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for outcome in outcomes.values() {
        for (what, times) in &outcome.seen {
            let (all, runs) = total.entry(what).or_default();
            *all += times;
            *runs += u64::from(*times > 0);
        }
    }
    println!("{} runs from seed {first}; what happened, and in how many of them:", outcomes.len());
    for (what, (all, runs)) in &total {
        println!("{all:>10} {runs:>6}  {what}");
    }
    let failed: Vec<(&u64, &Outcome)> =
        outcomes.iter().filter(|(_, outcome)| outcome.failure.is_some()).collect();
    for (seed, outcome) in &failed {
        println!(
            "seed {seed}: {}\n    {:?}\n    trace in {}; again: ISOBAR_SIM_SEED={seed} cargo test --workspace --lib -- sim::",
            outcome.failure.as_deref().unwrap_or_default(),
            Options::of(**seed),
            kept(**seed).display()
        );
    }
    assert!(failed.is_empty(), "{} of {} runs failed", failed.len(), outcomes.len());
    if one.is_none() && count >= 100 {
        let wanted = Kind::ALL.iter().map(|kind| kind.name());
        let wanted = wanted.chain(["batches without space", "starts on a full disk", "turns of a duty"]);
        let seen = |name: &str| total.get(name).is_some_and(|(all, _)| *all > 0);
        let never: Vec<&str> = wanted.filter(|name| !seen(name)).collect();
        assert!(never.is_empty(), "never happened: {never:?}");
        let acked = total.get("writes acknowledged").map_or(0, |(all, _)| *all);
        assert!(acked >= 50 * count, "only {acked} writes were acknowledged");
    }
}
