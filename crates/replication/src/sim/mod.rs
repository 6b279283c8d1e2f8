//! Deterministic simulation of whole clusters: real nodes over a network, disks and clocks with
//! seeded faults.
//!
//! A run uses one thread and simulated time: each node has its own runtime, whose clock advances
//! only when the simulation ticks. A seed therefore reproduces a run message by message.
//! docs/internals/faults.md lists the real and the simulated parts.
//!
//! Reading order: [`entropy`] (determinism), [`net`], [`node`], [`client`], [`lease`] and
//! [`tested_invariants`] (invariants), [`faults`], [`world`] (a run). Each run is a separate
//! process, which [`testkit::simulation`] starts.

mod client;
mod corruption;
mod entropy;
mod faults;
mod invariants;
mod lease;
mod net;
mod node;
mod replica_moves;
mod world;

use std::path::Path;

use testkit::simulation::{Run, Simulation, create_scratch_dir};

use faults::FaultKind;
use world::{RunOptions, World};

const SIMULATION: Simulation = Simulation {
    package: "replication",
    test: "sim::simulated_clusters_keep_their_promises",
    seeds: 100,
    simulate,
};

fn simulate(seed: u64, dir: &Path) -> Run {
    let mut world = World::new(RunOptions::from_seed(seed), dir);
    let result = match world.run_simulation() {
        Ok(counts) => Ok((counts.into_iter().map(|(name, n)| (name.to_owned(), n))).collect()),
        Err(error) => Err(format!("{error}\n    {:?}", RunOptions::from_seed(seed))),
    };
    let (hash, trace) = world.net.take_event_trace();
    Run {
        trace,
        hash,
        result,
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
    let Some(totals) = SIMULATION.run_seeds() else {
        return;
    };
    let count = |event: &str| totals.get(event).copied().unwrap_or(0);
    let required = FaultKind::ALL.iter().map(|kind| kind.name()).chain([
        "batches without space",
        "starts on a full disk",
        "lease handovers",
        "completed splits",
    ]);
    let missing = Vec::from_iter(required.filter(|event| count(event) == 0));
    assert!(
        missing.is_empty(),
        "events that never occurred: {missing:?}"
    );
    let acked = count("writes acknowledged");
    assert!(
        acked >= 50 * SIMULATION.seeds,
        "only {acked} writes were acknowledged"
    );
}
