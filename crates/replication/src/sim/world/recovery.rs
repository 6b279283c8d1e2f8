//! Runs that lose nodes permanently, recover, and then start the lost nodes again.

use super::{CheckResult, Options, World};
use crate::RecoveryOptions;
use crate::node::recover_online::recover;
use crate::sim::node::ShutdownKind;
use crate::sim::scratch;

impl World {
    /// Loses nodes and checks that no sample is missing afterwards. Returns the report of the recovery.
    fn lose_and_recover(&mut self, lost: &[usize]) -> Result<String, String> {
        // A recovery breaks Raft's invariants on purpose. The checks of the clients' reads stay.
        self.astray = true;
        lost.iter().for_each(|node| self.nodes[*node].end(&self.net, ShutdownKind::PowerCut));
        self.let_pass(7000)?;

        let survivor = (0..self.nodes.len()).find(|node| !lost.contains(node)).expect("a survivor");
        let options = RecoveryOptions {
            lost: lost.iter().map(|node| format!("n{node}")).collect(),
            accept_data_loss: true,
            allow_empty_shards: false,
        };
        let mut run = || -> Result<String, String> {
            let report =
                self.execute(survivor, |parts| recover(parts.membership.clone(), options.clone()))?;
            Ok(report.map_err(|failure| failure.to_string())?.join("\n"))
        };
        let report = run()?;
        assert!(run()?.starts_with("all shards have a quorum"), "a second recovery changes nothing");
        self.wait("every write is acknowledged", |world| world.history.open.is_empty())?;

        // Keeps the addresses, so that empty nodes find the cluster.
        self.formed = false;
        self.heal()?;
        self.wait("the lost nodes know of their removal", |world| {
            lost.iter().all(|node| world.has_note(*node, "permanently removed"))
        })?;

        // The recovery must be durable too.
        self.nodes.iter_mut().for_each(|node| node.end(&self.net, ShutdownKind::PowerCut));
        lost.iter().for_each(|node| self.nodes[*node].wipe());
        self.heal()?;
        self.settle()?;
        self.wait("every shard has three replicas", |world| {
            world.cluster_on(survivor).replicas.values().all(|replicas| replicas.len() == 3)
        })?;
        self.settle()?;
        Ok(report)
    }
}

#[test]
fn any_two_of_six_nodes_can_be_lost() -> CheckResult {
    let mut recovered_shards = 0;
    for lost in (0..6).flat_map(|first| (0..first).map(move |second| [first, second])) {
        let dir = scratch();
        let mut world = World::new(Options::zoned(6, 2), dir.path());
        world.form_with_data()?;

        let report = world.lose_and_recover(&lost).map_err(|error| format!("{lost:?}: {error}"))?;
        recovered_shards += report.matches("continues from").count();
    }
    assert!(recovered_shards > 0, "no shard lost its quorum");
    Ok(())
}

#[test]
fn the_meta_group_is_recovered_too() -> CheckResult {
    // With two of six nodes drained, only three vote in the meta group.
    for (nodes, drained) in [(3, &[][..]), (6, &[3, 4])] {
        let dir = scratch();
        let mut world = World::new(Options::zoned(nodes, 2), dir.path());
        world.form_with_data()?;
        drained.iter().for_each(|node| world.drain(0, *node));
        world.idle(10_000)?;

        let report = world.lose_and_recover(&[0, 1])?;
        assert!(report.contains("the meta group continues"), "{report}");
    }
    Ok(())
}

#[test]
fn a_recovery_during_a_move_keeps_the_replica_that_was_leaving() -> CheckResult {
    let dir = scratch();
    let mut world = World::new(Options::and_one(), dir.path());
    world.form_with_data()?;
    world.drain(2, 2);
    world.wait("the move begins", |world| {
        world.cluster_on(2).replicas.values().flatten().any(|(_, placed)| placed.leaving)
    })?;

    let report = world.lose_and_recover(&[0, 1])?;
    assert!(report.contains("shard 1 continues from node n2"), "{report}");
    Ok(())
}

#[test]
fn lost_nodes_with_a_quorum_of_their_own_stop_once_they_reach_a_survivor() -> CheckResult {
    let dir = scratch();
    let mut world = World::new(Options::calm(), dir.path());
    world.form_with_data()?;
    world.astray = true;
    for (from, to) in [(0, 2), (2, 0), (1, 2), (2, 1)] {
        world.net.cut(from, to, true);
    }
    world.idle(3000)?;

    let options = RecoveryOptions {
        lost: vec!["n0".into(), "n1".into()],
        accept_data_loss: true,
        ..RecoveryOptions::default()
    };
    world.execute(2, |parts| recover(parts.membership.clone(), options))?.expect("a recovery");
    world.net.heal();
    world.wait("they know of their removal", |world| {
        (0..2).all(|node| world.has_note(node, "permanently removed"))
    })
}

#[test]
fn a_node_whose_cluster_state_is_corrupt_at_startup_restarts_without_its_database() -> CheckResult {
    let dir = scratch();
    let mut world = World::new(Options::calm(), dir.path());
    world.form_with_data()?;
    world.nodes[1].end(&world.net, ShutdownKind::Kill);
    world.nodes[1].flip_records(storage::kv::Family::Meta);

    world.start(1)?;
    world.wait("the node requests a restart", |world| {
        world.nodes[1].parts().is_some_and(|parts| parts.context.starts_again.borrow().is_some())
    })
}
