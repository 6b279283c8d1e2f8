//! The shortest scenario for each bug that random faults have found.

use std::sync::Arc;
use std::time::Duration;

use super::{CheckResult, RunOptions, World};
use crate::data_dir::MembershipState;
use crate::raft::command::Command;
use crate::sim::create_scratch_dir;
use crate::sim::node::ShutdownKind;

impl World {
    fn meta_index_on(&self, node: usize) -> u64 {
        let parts = self.nodes[node].running_node_components().unwrap();
        let table = parts.context.store.meta_table();
        table.applied_index_and_raft_state().0.0
    }

    fn commit_meta_entry_through(&mut self, node: usize) -> CheckResult {
        let committed = self.run_admin_command_on_node(node, |parts| async move {
            parts.context.commit_meta_command(&Command::default()).await
        })?;
        committed.map(drop).map_err(|error| error.to_string())
    }

    fn set_outbound_traffic_dropped(&self, node: usize, is_dropped: bool) {
        for other in (0..self.nodes.len()).filter(|it| *it != node) {
            self.net.set_link_partitioned(node, other, is_dropped);
            self.net.reset_connections(node, other);
        }
    }
}

#[test]
fn idle_shard_elects_a_leader_after_a_lost_transfer_request() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::with_three_nodes(), dir.path());
    world.bootstrap_cluster_with_flushed_samples()?;

    let (leader, group) = (world.nodes.iter())
        .find_map(|node| {
            let (_, group) = (node.running_node_components()?.context.running_shards()).pop()?;
            group.leader_term().map(|_| (node.index, group))
        })
        .unwrap();
    let successor = (group.membership().voter_ids()).find(|id| *id != group.id.0);
    let (term, transferring) = (group.current_term(), Arc::clone(&group));
    world.set_outbound_traffic_dropped(leader, true);
    let transferred = world.run_admin_command_on_node(leader, |_| async move {
        let timeout = Duration::from_millis(50);
        (transferring.transfer_leadership(successor.unwrap(), timeout)).await
    })?;
    assert!(transferred.is_err());
    world.set_outbound_traffic_dropped(leader, false);

    world.wait_until("an election is held", |_| group.current_term() > term)?;
    world.await_convergence_and_verify_samples()
}

#[test]
fn stored_state_is_never_ahead_of_a_slow_wal() -> CheckResult {
    for victim in 0..3 {
        let dir = create_scratch_dir();
        let mut world = World::new(RunOptions::with_three_nodes(), dir.path());
        world.bootstrap_cluster_with_flushed_samples()?;

        world.nodes[victim].sync_latency_ms = (60_000, 60_000);
        world.simulate_with_client_traffic(500)?;
        world.flush_and_purge_raft_logs(victim);
        world.simulate_with_client_traffic(100)?;
        world.nodes[victim].kill_or_cut_power(&world.net, ShutdownKind::Kill);

        world.heal_all_faults()?;
        world.await_convergence_and_verify_samples()?;
        world.ensure_no_corruption_reported()?;
    }
    Ok(())
}

#[test]
fn meta_group_continues_after_a_full_disk_without_a_restart() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::with_three_nodes(), dir.path());
    world.bootstrap_cluster_with_flushed_samples()?;

    let follows = |node: &usize| {
        let parts = world.nodes[*node].running_node_components().unwrap();
        parts.context.meta_group().unwrap().leader_term().is_none()
    };
    let [victim, other] = Vec::from_iter((0..3).filter(follows))[..] else {
        panic!("the meta group has one leader");
    };
    world.nodes[victim].set_disk_full(true);
    world.commit_meta_entry_through(other)?;
    world.advance_simulation_without_writes(2000)?;
    let index = world.meta_index_on(other);
    assert!(world.meta_index_on(victim) < index);

    world.nodes[victim].set_disk_full(false);
    world.wait_until("the entry is applied", |it| {
        it.meta_index_on(victim) >= index
    })?;
    world.await_convergence_and_verify_samples()
}

#[test]
fn node_that_stops_right_after_its_admission_fetches_the_cluster_state() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::with_joining_node(), dir.path());
    world.bootstrap_cluster()?;

    world.start_node(3)?;
    world.wait_until("the node is admitted", |world| {
        let context = &world.nodes[3].running_node_components().unwrap().context;
        let membership = context.data_dir.identity().membership;
        matches!(membership, MembershipState::Member { .. })
    })?;
    assert_eq!(world.meta_index_on(3), 0);
    world.nodes[3].kill_or_cut_power(&world.net, ShutdownKind::PowerCut);

    // Without the entries, it needs a snapshot, and so the address of its leader.
    (0..3).for_each(|node| world.flush_and_purge_raft_logs(node));
    world.advance_simulation_without_writes(1000)?;
    world.start_node(3)?;
    world.await_convergence_and_verify_samples()
}
