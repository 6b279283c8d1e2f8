//! Deterministic simulation of whole clusters: real nodes over a network, disks and clocks with
//! seeded faults.
//!
//! A run uses one thread and simulated time: each node has its own runtime, whose clock advances
//! only when the simulation ticks. A seed therefore reproduces a run message by message.
//! docs/internals/faults.md lists the real and the simulated parts.
//!
//! Reading order: [`entropy`] (determinism), [`net`], [`node`], [`client`], [`lease`] and
//! [`tested_invariants`] (invariants), [`faults`], [`world`] (a run). Each run is a separate
//! process; this file starts the runs, compares them and summarizes.

mod client;
mod corruption;
mod entropy;
mod faults;
mod invariants;
mod lease;
mod log;
mod net;
mod node;
mod replica_moves;
mod rolling_upgrade;
mod world;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use faults::FaultKind;
use world::{RunOptions, World};

/// The environment variables that pass the seed and the output directory to the child process of a
/// run.
const RUN_SEED_VAR: &str = "ISOBAR_SIM_RUN";
const RUN_DIR_VAR: &str = "ISOBAR_SIM_FOLDER";

/// Simulation seeds that once exposed a bug. A seed's run changes with the code, so they may no
/// longer reproduce the same situation.
const REGRESSION_SEEDS: [u64; 14] = [
    56, 172, 185, 197, 288, 292, 296, 298, 403, 497, 604, 798, 817, 1472,
];

/// The result of one simulation run, which its child process writes to a file.
struct RunOutcome {
    trace_hash: String,
    failure: Option<String>,
    event_counts: BTreeMap<String, u64>,
}

/// Creates a temporary directory for the files of runs, in memory if the system has `/dev/shm`.
fn create_scratch_dir() -> tempfile::TempDir {
    let shm = Path::new("/dev/shm");
    let dir = if shm.is_dir() {
        tempfile::tempdir_in(shm)
    } else {
        tempfile::tempdir()
    };
    dir.expect("the scratch directory can be created")
}

/// Runs the cluster simulation with `seed` in this process, and writes its trace and outcome to
/// `dir`.
fn simulate_seed_in_this_process(seed: u64, dir: &Path) {
    entropy::seed_process_randomness(seed);
    let options = RunOptions::from_seed(seed);
    let panics = std::sync::Arc::new(Mutex::new(Vec::new()));
    let recorded_panics = std::sync::Arc::clone(&panics);
    std::panic::set_hook(Box::new(move |info| {
        recorded_panics.lock().push(info.to_string())
    }));
    log::init_logging(dir);

    let data_dir = dir.join("data");
    // Run the simulation on a new thread, whose `HashMap` keys have not been generated yet and so
    // derive from the seed.
    let run = std::thread::spawn(move || {
        let mut world = World::new(options, &data_dir);
        let result = world.run_simulation();
        let (hash, lines) = world.net.take_event_trace();
        (result, hash, lines)
    });
    let (result, hash, lines) = run
        .join()
        .unwrap_or_else(|_| (Err("the simulation panicked".into()), 0, Vec::new()));
    let result = match panics.lock().first() {
        Some(panic) => Err(format!("panic: {panic}; {:?}", result.err())),
        None => result,
    };

    std::fs::write(dir.join("trace"), lines.join("\n")).expect("a trace file");
    let mut text = format!("trace {hash:016x}\n");
    match result {
        Ok(event_counts) => event_counts
            .iter()
            .for_each(|(event, count)| text.push_str(&format!("seen {count} {event}\n"))),
        Err(error) => text.push_str(&format!("failure {}\n", error.replace('\n', " "))),
    }
    std::fs::write(dir.join("outcome"), text).expect("an outcome file");
}

/// Runs the cluster simulation with `seed` in a child process and reads its outcome.
fn simulate_seed_in_child_process(seed: u64, dir: &Path) -> RunOutcome {
    std::fs::create_dir_all(dir).expect("the directory of the run can be created");
    let output = Command::new(std::env::current_exe().expect("the path of the test binary"))
        .args([
            "sim::simulated_clusters_keep_their_promises",
            "--exact",
            "--nocapture",
            "--test-threads=1",
        ])
        .env(RUN_SEED_VAR, seed.to_string())
        .env(RUN_DIR_VAR, dir)
        .stdin(Stdio::null())
        .output()
        .expect("a process for the run");

    let text = std::fs::read_to_string(dir.join("outcome")).unwrap_or_default();
    let mut outcome = RunOutcome {
        trace_hash: String::new(),
        failure: None,
        event_counts: BTreeMap::new(),
    };
    for line in text.lines() {
        match line.split_once(' ') {
            Some(("trace", hash)) => hash.clone_into(&mut outcome.trace_hash),
            Some(("failure", error)) => outcome.failure = Some(error.to_owned()),
            Some(("seen", rest)) => {
                if let Some((count, event)) = rest.split_once(' ') {
                    outcome
                        .event_counts
                        .insert(event.to_owned(), count.parse().expect("a count"));
                }
            }
            _ => {}
        }
    }

    if outcome.trace_hash.is_empty() {
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        outcome.failure = Some(format!(
            "the process ended early: {} {stdout}",
            output.status
        ));
    }
    outcome
}

/// Returns a setting of the simulation from the environment.
#[allow(
    clippy::disallowed_methods,
    reason = "the test binary receives its seeds from the environment"
)]
fn read_env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn read_env_number(name: &str) -> Option<u64> {
    read_env_var(name).map(|text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name} is a number, not {text:?}"))
    })
}

/// Runs one cluster simulation per seed, in parallel with one per core, and returns the outcomes by
/// seed. The files of failed runs are kept.
fn simulate_seeds_in_parallel(seeds: &[u64]) -> BTreeMap<u64, RunOutcome> {
    let next = AtomicUsize::new(0);
    let outcomes = Mutex::new(BTreeMap::new());
    let scratch = create_scratch_dir();
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);

    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)).copied()
                    else {
                        return;
                    };
                    let dir = scratch.path().join(seed.to_string());
                    let outcome = simulate_seed_in_child_process(seed, &dir);
                    if outcome.failure.is_some() {
                        save_failed_simulation_files(&dir, seed);
                    }
                    std::fs::remove_dir_all(&dir).expect("the directory of the run can be removed");
                    outcomes.lock().insert(seed, outcome);
                }
            });
        }
    });
    outcomes.into_inner()
}

/// Returns the directory in which the trace of a failed run is kept.
fn failed_simulation_trace_dir(seed: u64) -> PathBuf {
    std::env::temp_dir().join(format!("isobar-sim-{seed}"))
}

fn save_failed_simulation_files(dir: &Path, seed: u64) {
    let destination = failed_simulation_trace_dir(seed);
    std::fs::create_dir_all(&destination).expect("the directory for a failed run can be created");
    for name in ["trace", "outcome", "log"] {
        // Ignore copy errors, because a run has a log file only if logging is enabled.
        let _ = std::fs::copy(dir.join(name), destination.join(name));
    }
}

#[test]
fn diverged_replica_is_quarantined_and_rebuilt() {
    for victim_is_leader in [false, true] {
        let dir = create_scratch_dir();
        let result = World::new(RunOptions::with_three_nodes(), dir.path())
            .check_diverged_replica_is_rebuilt(victim_is_leader);
        assert_eq!(
            result,
            Ok(()),
            "the diverged replica is the leader: {victim_is_leader}"
        );
    }
}

#[test]
fn stale_disk_is_detected_and_trusting_it_loses_acknowledged_writes() {
    let run = |trusts_disk| {
        let dir = create_scratch_dir();
        World::new(RunOptions::with_three_nodes(), dir.path())
            .check_restoring_stale_disk_loses_no_writes(trusts_disk)
    };
    assert_eq!(run(false), Ok(()));
    let lost = run(true).expect_err("trusting a stale disk loses acknowledged writes");
    assert!(lost.contains("I1") || lost.contains("I8"), "{lost}");
}

#[test]
fn power_cut_at_any_step_of_a_move_neither_loses_nor_duplicates_samples() {
    std::thread::scope(|scope| {
        for victim in replica_moves::Victim::ALL {
            scope.spawn(move || {
                for step in replica_moves::MoveStep::ALL {
                    let dir = create_scratch_dir();
                    let moved = World::new(RunOptions::with_joining_node(), dir.path())
                        .test_power_cut_during_replica_move(step, victim);
                    assert_eq!(moved, Ok(()), "{victim:?} at {step:?}");
                }
            });
        }
    });
}

#[test]
fn replicas_of_a_dead_node_are_rebuilt_except_during_maintenance() {
    for in_maintenance in [false, true] {
        let dir = create_scratch_dir();
        assert_eq!(
            World::new(RunOptions::with_joining_node(), dir.path())
                .test_replica_rebuild_after_node_loss(in_maintenance),
            Ok(()),
            "{in_maintenance}"
        );
    }
}

#[test]
fn data_lost_by_one_replica_is_restored_from_the_others() {
    std::thread::scope(|scope| {
        for part in corruption::LostPart::ALL {
            scope.spawn(move || {
                let dir = create_scratch_dir();
                assert_eq!(
                    World::new(RunOptions::with_three_nodes(), dir.path())
                        .inject_data_loss_and_verify_repair(part),
                    Ok(()),
                    "{part:?}"
                );
            });
        }
    });
}

#[test]
fn mixed_version_cluster_writes_new_formats_only_after_all_nodes_upgrade() {
    let dir = create_scratch_dir();
    assert_eq!(
        World::new(RunOptions::with_three_nodes(), dir.path()).run_rolling_upgrade(),
        Ok(())
    );
}

#[test]
fn corrupt_sole_replica_is_left_untouched() {
    let dir = create_scratch_dir();
    assert_eq!(
        World::new(RunOptions::with_single_node(), dir.path())
            .verify_corrupt_sole_replica_is_kept(),
        Ok(())
    );
}

#[test]
fn leader_balancing_converges_when_each_node_has_only_some_shards() {
    let dir = create_scratch_dir();
    assert_eq!(
        World::new(RunOptions::with_five_nodes_and_eight_shards(), dir.path())
            .check_leader_balancing(),
        Ok(())
    );
}

#[test]
fn responses_later_than_a_heartbeat_interval_do_not_stop_writes() {
    let dir = create_scratch_dir();
    assert_eq!(
        World::new(RunOptions::with_three_nodes(), dir.path())
            .check_late_responses_do_not_stop_writes(),
        Ok(())
    );
}

#[test]
fn a_node_that_responds_but_whose_wal_has_failed_loses_its_lease() {
    let dir = create_scratch_dir();
    assert_eq!(
        World::new(RunOptions::with_three_nodes(), dir.path()).check_failed_node_loses_its_lease(),
        Ok(())
    );
}

#[test]
fn replaced_leader_serves_no_read() {
    let dir = create_scratch_dir();
    assert_eq!(
        World::new(RunOptions::with_three_nodes(), dir.path())
            .check_replaced_leader_serves_no_read(),
        Ok(())
    );
}

#[test]
fn simulated_clusters_keep_their_promises() {
    if let (Some(seed), Some(dir)) = (read_env_number(RUN_SEED_VAR), read_env_var(RUN_DIR_VAR)) {
        return simulate_seed_in_this_process(seed, Path::new(&dir));
    }

    let single_seed = read_env_number("ISOBAR_SIM_SEED");
    let (first, count) = match single_seed {
        Some(seed) => (seed, 1),
        None => (
            read_env_number("ISOBAR_SIM_FIRST").unwrap_or(0),
            read_env_number("ISOBAR_SIM_SEEDS").unwrap_or(100),
        ),
    };

    // Check determinism: two runs of the same seed must produce the same trace.
    let repeat_dir = create_scratch_dir();
    let repeats = [0, 1]
        .map(|n| simulate_seed_in_child_process(first, &repeat_dir.path().join(n.to_string())));
    if repeats[0].trace_hash != repeats[1].trace_hash {
        save_failed_simulation_files(&repeat_dir.path().join("0"), first);
        panic!(
            "two runs of seed {first} differ: {} and {}",
            repeats[0].trace_hash, repeats[1].trace_hash
        );
    }

    let mut seeds: Vec<u64> = (first..first + count).collect();
    if single_seed.is_none() {
        seeds.extend(
            REGRESSION_SEEDS
                .iter()
                .filter(|seed| !(first..first + count).contains(*seed)),
        );
    }
    let outcomes = simulate_seeds_in_parallel(&seeds);

    let mut total: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for outcome in outcomes.values() {
        for (event, event_count) in &outcome.event_counts {
            let (occurrences, runs) = total.entry(event).or_default();
            *occurrences += event_count;
            *runs += u64::from(*event_count > 0);
        }
    }

    println!(
        "{} runs from seed {first}; occurrences of each event, and the number of runs that had it:",
        outcomes.len()
    );
    for (event, (occurrences, runs)) in &total {
        println!("{occurrences:>10} {runs:>6}  {event}");
    }

    let failed: Vec<(&u64, &RunOutcome)> = outcomes
        .iter()
        .filter(|(_, outcome)| outcome.failure.is_some())
        .collect();
    for (seed, outcome) in &failed {
        println!(
            "seed {seed}: {}\n    {:?}\n    trace in {}; to reproduce: ISOBAR_SIM_SEED={seed} cargo test -p replication simulated_clusters",
            outcome.failure.as_deref().unwrap_or_default(),
            RunOptions::from_seed(**seed),
            failed_simulation_trace_dir(**seed).display()
        );
    }
    assert!(
        failed.is_empty(),
        "{} of {} runs failed",
        failed.len(),
        outcomes.len()
    );

    if single_seed.is_none() && count >= 100 {
        let required_events = FaultKind::ALL.iter().map(|kind| kind.name());
        let required_events = required_events.chain([
            "batches without space",
            "starts on a full disk",
            "lease handovers",
            "completed splits",
        ]);
        let has_occurred = |name: &str| {
            total
                .get(name)
                .is_some_and(|(occurrences, _)| *occurrences > 0)
        };
        let missing_events: Vec<&str> =
            required_events.filter(|name| !has_occurred(name)).collect();
        assert!(
            missing_events.is_empty(),
            "events that never occurred: {missing_events:?}"
        );
        let acked = total
            .get("writes acknowledged")
            .map_or(0, |(occurrences, _)| *occurrences);
        assert!(acked >= 50 * count, "only {acked} writes were acknowledged");
    }
}
