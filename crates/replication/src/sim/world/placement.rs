//! Checks that placement respects zones, disk sizes and the size limit.

use std::collections::{BTreeMap, BTreeSet};

use model::{NodeId, ShardId};

use super::{CheckResult, RunOptions, World};
use crate::meta::Cluster;
use crate::sim::create_scratch_dir;
use crate::sim::node::{LARGE_DISK, ShutdownKind, SimNode};

/// Checks that each shard's replicas span at least as many zones as are available. A zone is
/// available if it has a node that was never lost or drained.
#[derive(Default)]
pub(super) struct ZoneChecker {
    /// The names of all nodes that were ever lost or drained. They are tracked by name because
    /// repair may have moved the replicas of a lost node to other zones just before its replacement
    /// joins.
    evicted: BTreeSet<String>,
}

impl ZoneChecker {
    pub(super) fn check_zone_spread(&mut self, cluster: &Cluster) -> CheckResult {
        let evicted = cluster
            .lost
            .union(&cluster.drained)
            .filter_map(|node| cluster.members.get(node));
        self.evicted
            .extend(evicted.map(|member| member.name.clone()));
        let usable = cluster
            .storage_members()
            .filter(|(_, member)| !self.evicted.contains(&member.name));
        let available: BTreeSet<_> = usable.map(|(_, member)| &member.zone).collect();

        for shard in cluster.replicas.keys() {
            let zones: BTreeSet<_> = cluster
                .non_leaving_replicas(*shard)
                .map(|(_, placed)| &cluster.members[&placed.node].zone)
                .collect();
            if zones.len() < available.len() {
                return Err(format!(
                    "zones: shard {shard} is in {zones:?}, although {available:?} are available; evicted are {:?}",
                    self.evicted
                ));
            }
        }
        Ok(())
    }
}

impl World {
    /// Returns the bytes that the fullest node stores, or will store when its moves end.
    fn fullest_node_bytes(&self) -> u64 {
        let mut sizes: BTreeMap<ShardId, u64> = BTreeMap::new();
        for (shard, handle) in self
            .nodes
            .iter()
            .filter_map(SimNode::running_node_components)
            .flat_map(|parts| parts.local.ready_shards())
        {
            let size = sizes.entry(shard).or_default();
            *size = handle.shard.resource_usage().0.max(*size);
        }

        let cluster = self.cluster_state_on(0);
        let used = |node: &NodeId| {
            cluster
                .replicas_on(*node)
                .iter()
                .map(|(shard, ..)| sizes[shard])
                .sum()
        };
        cluster.members.keys().map(used).max().unwrap_or(0)
    }

    fn limit_storage_by_disk_or_retention_size(
        &mut self,
        by_disk: bool,
        bytes: u64,
    ) -> CheckResult {
        if by_disk {
            self.nodes.iter().for_each(|node| node.set_disk_size(bytes));
            return Ok(());
        }
        self.change_cluster_setting("retention-size", &format!("{bytes}B"))
    }
}

#[test]
fn rebuilding_replicas_of_a_lost_zone_waits_for_disk_space() -> CheckResult {
    for by_disk in [false, true] {
        let dir = create_scratch_dir();
        let mut world = World::new(RunOptions::in_three_zones(9, 6), dir.path());
        world.bootstrap_cluster_with_flushed_samples()?;
        let limit = world.fullest_node_bytes() * 5 / 4;
        world.limit_storage_by_disk_or_retention_size(by_disk, limit)?;

        let zone = [2, 5, 8];
        zone.into_iter().for_each(|node| {
            world.nodes[node].kill_or_cut_power(&world.net, ShutdownKind::PowerCut)
        });
        world.wait_until("the zone is lost, and its shards wait for space", |world| {
            world.cluster_state_on(0).lost.len() == 3
                && world.has_cluster_status_message(0, "waiting for space")
        })?;
        for _ in 0..50 {
            world.advance_simulation_without_writes(100)?;
            assert!(
                world.fullest_node_bytes() <= limit,
                "a node stores {} of {limit} bytes",
                world.fullest_node_bytes()
            );
        }
        assert!(world.has_cluster_status_message(0, "waiting for space"));

        world.limit_storage_by_disk_or_retention_size(by_disk, LARGE_DISK)?;
        world.wait_until("repair ends", |world| {
            world.has_cluster_status_message(
                0,
                "shards 1, 2, 3, 4, 5, 6 have their quorum in one zone",
            ) && !world.has_cluster_status_message(0, "waiting for space")
        })?;

        zone.into_iter()
            .try_for_each(|node| world.start_node(node))?;
        world.wait_until("all shards span three zones", |world| {
            !world.has_cluster_status_message(0, "quorum in one zone")
        })?;
        world.await_convergence_and_verify_samples()?;
    }
    Ok(())
}

#[test]
fn draining_a_node_keeps_every_shard_in_three_zones() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::in_three_zones(6, 8), dir.path());
    world.bootstrap_cluster_with_flushed_samples()?;
    let node = world.nodes[1].node_id().expect("the node runs");
    assert!(
        world.cluster_state_on(0).replicas_on(node).len() > 2,
        "the node has more replicas than can move concurrently"
    );

    world.toggle_node_drain(0, 1);
    world.wait_until("the node is empty", |world| {
        world.cluster_state_on(0).replicas_on(node).is_empty()
    })?;
    world.await_convergence_and_verify_samples()
}

#[test]
fn cluster_at_size_limit_rejects_replacement_node_with_smaller_disk() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::in_three_zones(3, 2), dir.path());
    world.bootstrap_cluster_with_flushed_samples()?;
    let used = world.fullest_node_bytes();
    world.limit_storage_by_disk_or_retention_size(true, used * 10)?;
    world.change_cluster_setting("retention-size", "10%")?;

    world.nodes[2].kill_or_cut_power(&world.net, ShutdownKind::PowerCut);
    world.nodes[2].wipe_disk();
    world.nodes[2].set_disk_size(used * 5);
    world.start_node(2)?;
    world.wait_until("the replacement is rejected", |world| {
        world.nodes[2]
            .startup_progress()
            .is_some_and(|progress| progress.waiting_reason.contains("waiting for space"))
    })?;
    assert!((0..2).any(|node| world.has_cluster_status_message(node, "waiting for space")));

    world.nodes[2].set_disk_size(used * 10);
    world.await_convergence_and_verify_samples()
}

#[test]
fn replacement_node_waits_while_its_shards_exceed_the_size_limit() -> CheckResult {
    let dir = create_scratch_dir();
    let mut world = World::new(RunOptions::in_three_zones(6, 2), dir.path());
    world.bootstrap_cluster_with_flushed_samples()?;

    // Drain node 5, so that node 2, in the same zone, holds replicas of both shards, while each
    // node in the other zones holds one.
    let drained = world.nodes[5].node_id().expect("the node runs");
    world.toggle_node_drain(0, 5);
    world.wait_until("the node is empty", |world| {
        world.cluster_state_on(0).replicas_on(drained).is_empty()
    })?;
    world.await_convergence_and_verify_samples()?;
    let needed = world.fullest_node_bytes();

    world.nodes[2].kill_or_cut_power(&world.net, ShutdownKind::PowerCut);
    world.nodes[2].wipe_disk();
    world.change_cluster_setting("retention-size", &format!("{}B", needed * 9 / 10))?;
    world.start_node(2)?;
    world.wait_until("the replacement is rejected", |world| {
        world.nodes[2]
            .startup_progress()
            .is_some_and(|progress| progress.waiting_reason.contains("waiting for space"))
    })?;

    world.change_cluster_setting("retention-size", &format!("{LARGE_DISK}B"))?;
    world.await_convergence_and_verify_samples()?;
    let replacement = world.nodes[2].node_id().expect("the node runs");
    world.wait_until("the replacement has both shards", |world| {
        world.cluster_state_on(0).replicas_on(replacement).len() == 2
    })
}
