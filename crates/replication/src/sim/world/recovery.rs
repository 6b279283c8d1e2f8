//! Simulation runs that lose nodes permanently, recover the cluster, and then start the lost nodes
//! again.

use super::{CheckResult, RunOptions, World};
use crate::RecoveryOptions;
use crate::node::recover_online::recover_lost_nodes;
use crate::sim::create_scratch_dir;
use crate::sim::node::ShutdownKind;

impl World {
    /// Cuts the power of the `lost` nodes, runs a recovery, and checks that no sample is missing
    /// afterwards. Returns the recovery report.
    pub(super) fn lose_nodes_and_recover(&mut self, lost: &[usize]) -> Result<String, String> {
        // A recovery breaks Raft's invariants on purpose, so skip the per-tick checks. The clients'
        // reads are still checked.
        self.skip_tick_checks = true;
        lost.iter().for_each(|node| {
            self.nodes[*node].kill_or_cut_power(&self.net, ShutdownKind::PowerCut)
        });
        self.simulate_with_client_traffic(7000)?;

        let survivor = (0..self.nodes.len())
            .find(|node| !lost.contains(node))
            .expect("a survivor");
        let options = RecoveryOptions {
            lost: lost.iter().map(|node| format!("n{node}")).collect(),
            accept_data_loss: true,
            allow_empty_shards: false,
        };
        let mut run_recovery = || -> Result<String, String> {
            let report = self.run_admin_command_on_node(survivor, |parts| {
                recover_lost_nodes(parts.membership.clone(), options.clone())
            })?;
            Ok(report.map_err(|failure| failure.to_string())?.join("\n"))
        };
        let report = run_recovery()?;
        assert!(
            run_recovery()?.starts_with("all shards have a quorum"),
            "a second recovery changes nothing"
        );
        self.wait_until("every write is acknowledged", |world| {
            world.history.unacknowledged.is_empty()
        })?;

        // Keep the node addresses unchanged, so that wiped nodes can find the cluster.
        self.is_bootstrapped = false;
        self.heal_all_faults()?;
        self.wait_until("the lost nodes report their removal", |world| {
            lost.iter()
                .all(|node| world.has_cluster_status_message(*node, "permanently removed"))
        })?;

        // Cut the power of all nodes, to check that the result of the recovery is durable.
        self.nodes
            .iter_mut()
            .for_each(|node| node.kill_or_cut_power(&self.net, ShutdownKind::PowerCut));
        lost.iter().for_each(|node| self.nodes[*node].wipe_disk());
        self.heal_all_faults()?;
        self.await_convergence_and_verify_samples()?;
        self.wait_until("every shard has three replicas", |world| {
            world
                .cluster_state_on(survivor)
                .replicas
                .values()
                .all(|replicas| replicas.len() == 3)
        })?;
        self.await_convergence_and_verify_samples()?;
        Ok(report)
    }
}

#[test]
fn recovery_succeeds_after_losing_any_two_of_six_nodes() -> CheckResult {
    let mut recovered_shards = 0;
    for lost in (0..6).flat_map(|first| (0..first).map(move |second| [first, second])) {
        let dir = create_scratch_dir();
        let mut world = World::new(RunOptions::in_three_zones(6, 2), dir.path());
        world.bootstrap_cluster_with_flushed_samples()?;

        let report = world
            .lose_nodes_and_recover(&lost)
            .map_err(|error| format!("{lost:?}: {error}"))?;
        recovered_shards += report.matches("continues from").count();
    }
    assert!(recovered_shards > 0, "no shard lost its quorum");
    Ok(())
}

#[test]
fn recovery_restores_a_meta_group_that_lost_its_quorum() -> CheckResult {
    // When two of the six nodes are drained, the meta group has only three voters, so losing two of
    // them loses its quorum.
    for (nodes, drained) in [(3, &[][..]), (6, &[3, 4])] {
        let dir = create_scratch_dir();
        let mut world = World::new(RunOptions::in_three_zones(nodes, 2), dir.path());
        world.bootstrap_cluster_with_flushed_samples()?;
        drained
            .iter()
            .for_each(|node| world.toggle_node_drain(0, *node));
        world.advance_simulation_without_writes(10_000)?;

        let report = world.lose_nodes_and_recover(&[0, 1])?;
        assert!(report.contains("the meta group continues"), "{report}");
    }
    Ok(())
}

#[test]
fn a_recovery_during_a_move_keeps_the_replica_that_was_leaving() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::with_joining_node(), dir.path());
    world.bootstrap_cluster_with_flushed_samples()?;
    world.toggle_node_drain(2, 2);
    world.wait_until("the move begins", |world| {
        world
            .cluster_state_on(2)
            .replicas
            .values()
            .flatten()
            .any(|(_, placed)| placed.leaving)
    })?;

    let report = world.lose_nodes_and_recover(&[0, 1])?;
    assert!(
        report.contains("shard 1 continues from node n2"),
        "{report}"
    );
    Ok(())
}

#[test]
fn partitioned_nodes_declared_lost_report_their_removal_after_reconnecting() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::with_three_nodes(), dir.path());
    world.bootstrap_cluster_with_flushed_samples()?;
    world.skip_tick_checks = true;
    for (from, to) in [(0, 2), (2, 0), (1, 2), (2, 1)] {
        world.net.set_link_partitioned(from, to, true);
    }
    world.advance_simulation_without_writes(3000)?;

    let options = RecoveryOptions {
        lost: vec!["n0".into(), "n1".into()],
        accept_data_loss: true,
        ..RecoveryOptions::default()
    };
    world
        .run_admin_command_on_node(2, |parts| {
            recover_lost_nodes(parts.membership.clone(), options)
        })?
        .expect("the recovery succeeds");
    world.net.heal_faults();
    world.wait_until("the lost nodes report their removal", |world| {
        (0..2).all(|node| world.has_cluster_status_message(node, "permanently removed"))
    })
}

#[test]
fn corrupt_meta_state_at_startup_makes_the_node_request_a_restart() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::with_three_nodes(), dir.path());
    world.bootstrap_cluster_with_flushed_samples()?;
    world.nodes[1].kill_or_cut_power(&world.net, ShutdownKind::Kill);
    world.nodes[1].corrupt_records(storage::kv::Family::Meta);

    world.start_node(1)?;
    world.wait_until("the node requests a restart", |world| {
        world.nodes[1]
            .running_node_components()
            .is_some_and(|parts| parts.context.restart_reason.borrow().is_some())
    })
}
