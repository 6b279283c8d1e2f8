//! Derives the phase of the splits from the meta state and the nodes' reports, for the scheduler and
//! for operators.

use std::collections::BTreeMap;

use model::{NodeId, ShardId, size};

use crate::context::Context;
use crate::messages::status::NodeStatus;
use crate::meta::Cluster;
use crate::meta::split::Split;

/// The reports of the nodes that have responded.
pub(super) type Statuses = BTreeMap<NodeId, NodeStatus>;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Phase<'a> {
    /// No split is due.
    Idle,
    /// A split is due, but cannot begin or be committed, for this reason.
    Waiting(String),
    /// One of these shards can be split.
    Due(Vec<ShardId>),
    /// The slowest replica has prepared this percentage.
    Preparing(&'a Split, u8),
    /// The split is committed, but a child has no quorum yet.
    Building(&'a Split),
    /// Both children have a quorum. The flag is set once all their replicas are ready.
    Serving(&'a Split, bool),
}

pub(super) fn current_phase<'a>(
    context: &Context,
    cluster: &'a Cluster,
    statuses: &Statuses,
) -> Phase<'a> {
    if let Some(split) = cluster.committed_split() {
        return phase_of_children(cluster, split, statuses);
    }
    if cluster.wanted_shard_count() == cluster.map.key_ranges().len() {
        return Phase::Idle;
    }
    if cluster.settings.maintenance_until() > context.clock.now_ms() {
        return Phase::Waiting("the cluster is in maintenance".to_owned());
    }

    let Some(split) = &cluster.split else {
        let mut shards = cluster.map.widest_splittable_shards();
        let reason = (shards.first()).and_then(|shard| find_obstacle(cluster, *shard, statuses));
        shards.retain(|shard| find_obstacle(cluster, *shard, statuses).is_none());
        return match reason {
            Some(reason) if shards.is_empty() => Phase::Waiting(reason),
            _ => Phase::Due(shards),
        };
    };
    if let Some(reason) = find_obstacle(cluster, split.parent, statuses) {
        return Phase::Waiting(reason);
    }
    let percent = |node| match statuses.get(&node).and_then(|it| it.split.prepared) {
        Some((parent, percent)) if parent == split.parent => percent,
        _ => 0,
    };
    let replicas = cluster.non_leaving_replicas(split.parent);
    let slowest = replicas.map(|(_, placed)| percent(placed.node)).min();
    Phase::Preparing(split, slowest.unwrap_or(0))
}

fn phase_of_children<'a>(cluster: &Cluster, split: &'a Split, statuses: &Statuses) -> Phase<'a> {
    let views = |child: ShardId| {
        (cluster.replicas.get(&child).into_iter().flatten())
            .map(|(replica, placed)| statuses.get(&placed.node)?.replicas.get(&replica.0))
    };
    // A leader counts only after a quorum has stored an entry on top of the parent's data.
    let has_quorum = |child| views(child).flatten().any(|view| view.is_leader);
    let is_ready = |child| views(child).all(|view| view.is_some_and(|view| view.ready));
    let children = split.children.map(|child| child.id);
    match children.into_iter().all(has_quorum) {
        true => Phase::Serving(split, children.into_iter().all(is_ready)),
        false => Phase::Building(split),
    }
}

/// Returns why `shard` cannot be split now. Each of its replicas must be able to build the children.
fn find_obstacle(cluster: &Cluster, shard: ShardId, statuses: &Statuses) -> Option<String> {
    let replicas = cluster.replicas.get(&shard);
    let replicas = replicas.filter(|it| it.len() >= cluster.settings.replication_factor());
    let Some(replicas) = replicas else {
        return Some(format!("shard {shard} lacks a replica"));
    };
    replicas.iter().find_map(|(replica, placed)| {
        let node = cluster.display_name(placed.node);
        let Some(status) = statuses.get(&placed.node) else {
            return Some(format!("node {node} does not respond"));
        };
        let view = status.replicas.get(&replica.0).copied().unwrap_or_default();
        if placed.leaving || cluster.drained.contains(&placed.node) {
            Some(format!("shard {shard} is moving away from node {node}"))
        } else if status.is_disk_full() {
            Some(format!("the disk of node {node} is full"))
        } else if status.disk.is_none() || status.memory.is_none() {
            Some(format!(
                "node {node} does not report its disk space and memory"
            ))
        } else if status.split.missing_bytes > 0 {
            let bytes =
                size::format_byte_size(status.split.missing_bytes.next_multiple_of(1 << 20));
            Some(format!("node {node} needs {bytes} more free disk space"))
        } else if status.split.missing_memory > 0 {
            let bytes =
                size::format_byte_size(status.split.missing_memory.next_multiple_of(1 << 20));
            Some(format!(
                "node {node} needs {bytes} more memory within --ingest.memory-limit"
            ))
        } else if status.split.has_failed {
            Some(format!(
                "node {node} failed to copy a shard; its log has the error"
            ))
        } else if !view.ready || !view.is_voter || status.corrupt_shards.contains(&shard) {
            Some(format!(
                "the replica of shard {shard} on node {node} is not healthy"
            ))
        } else {
            None
        }
    })
}

/// Describes the progress of the splits. Returns an empty text if nothing is left to do.
pub(crate) fn describe_splits(context: &Context, cluster: &Cluster, statuses: &Statuses) -> String {
    let name = |split: &Split| {
        let [low, high] = split.children.map(|child| child.id);
        format!("splitting shard {} into {low} and {high}", split.parent)
    };
    let step = match current_phase(context, cluster, statuses) {
        Phase::Idle => None,
        Phase::Waiting(reason) => Some(format!("waiting, because {reason}")),
        Phase::Due(_) => Some("starting the next split".to_owned()),
        Phase::Preparing(split, percent) => Some(format!("{}: {percent}% copied", name(split))),
        Phase::Building(split) => Some(format!("{}: their writes wait for a quorum", name(split))),
        Phase::Serving(split, _) => Some(format!("{}: starting their last replicas", name(split))),
    };
    let (count, wanted) = (cluster.map.key_ranges().len(), cluster.wanted_shard_count());
    let files: u64 = statuses.values().map(|it| it.split.untrimmed_files).sum();
    let trimming = (files > 0).then(|| {
        format!("{files} day files are left to trim; until then they do not count for retention-size, and their nodes are left out of rebalancing")
    });
    let step = step.map(|step| format!("{count} of {wanted} shards; {step}"));
    Vec::from_iter(step.into_iter().chain(trimming)).join("; ")
}

#[cfg(test)]
mod tests {
    use model::seam::ReplicaView;

    use super::*;
    use crate::memory::NodeMemory;
    use crate::messages::status::DiskSpace;
    use crate::meta::tests::build_test_cluster_state;

    #[test]
    fn split_waits_while_the_disk_space_or_memory_of_a_node_is_unknown() {
        let (cluster, shard) = (build_test_cluster_state(3, 3), ShardId(1));
        let view = ReplicaView {
            ready: true,
            is_voter: true,
            ..ReplicaView::default()
        };
        for (knows_disk, knows_memory) in [(true, true), (true, false), (false, true)] {
            let statuses = cluster.replicas[&shard].iter().map(|(replica, placed)| {
                let status = NodeStatus {
                    replicas: [(replica.0, view)].into(),
                    disk: knows_disk.then_some(DiskSpace {
                        total: 100,
                        free: 90,
                    }),
                    memory: NodeMemory::new(None).measure().filter(|_| knows_memory),
                    ..NodeStatus::default()
                };
                (placed.node, status)
            });
            let obstacle = find_obstacle(&cluster, shard, &statuses.collect());
            assert_eq!(
                obstacle.map(|it| it.ends_with("does not report its disk space and memory")),
                (!knows_disk || !knows_memory).then_some(true)
            );
        }
    }
}
