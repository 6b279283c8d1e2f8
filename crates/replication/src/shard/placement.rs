//! Collects the input of placement decisions: the replicas in the meta state, and the health and
//! sizes that nodes report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join, join_all};
use model::seam::ReplicaView;
use model::{NodeId, ReplicaId, ShardId};
use topology::moves::{Layout, NodeCapacity, ShardReplicas};
use topology::replicas::Site;
use topology::space::{NodeSpace, Space, unused_disk_fraction_for_retention};

use crate::context::Context;
use crate::maintenance::retention_record;
use crate::memory::BYTES_PER_SERIES;
use crate::messages::status::{DiskSpace, NodeStatus};
use crate::messages::{Request, Response};
use crate::meta::Cluster;
use crate::raft::target::Target;
use crate::shard::LocalShards;

/// The maximum number of replicas that move to one node at a time.
const MAX_CONCURRENT_MOVES: usize = 2;
/// How long a node may take to report the sizes of its replicas.
const LOADS_TIMEOUT: Duration = Duration::from_secs(2);

/// The bytes on disk and the number of series in memory, by shard.
pub(crate) type Loads = BTreeMap<ShardId, (u64, u64)>;

/// The status and the replica sizes that one node has reported.
struct NodeReport {
    status: NodeStatus,
    loads: Loads,
}

impl NodeReport {
    fn reported_replica_status(&self, replica: ReplicaId) -> ReplicaView {
        self.status
            .replicas
            .get(&replica.0)
            .copied()
            .unwrap_or_default()
    }
}

/// Builds the layout of replicas on nodes from the meta group's state alone, without shard sizes.
pub(crate) fn replica_layout_from_cluster_state(cluster: &Cluster) -> Layout {
    let nodes = cluster.storage_members().map(|(node, member)| {
        let capacity = match () {
            () if cluster.lost.contains(&node) => NodeCapacity::Lost,
            () if cluster.drained.contains(&node) => NodeCapacity::Drained,
            () => NodeCapacity::Open,
        };
        (
            node,
            (
                Site {
                    node,
                    zone: member.zone.clone(),
                },
                capacity,
            ),
        )
    });
    let mut layout = Layout {
        nodes: nodes.collect(),
        replication_factor: cluster.settings.replication_factor(),
        max_incoming_transfers: MAX_CONCURRENT_MOVES,
        ..Layout::default()
    };

    for (shard, replicas) in &cluster.replicas {
        let leaving: BTreeSet<NodeId> = replicas
            .values()
            .filter(|placed| placed.leaving)
            .map(|placed| placed.node)
            .collect();
        // While a shard has a leaving replica, count its most recently placed replica as a transfer
        // in progress.
        if let (false, Some((_, placed))) = (
            leaving.is_empty(),
            cluster.non_leaving_replicas(*shard).last(),
        ) {
            *layout.incoming_transfers.entry(placed.node).or_default() += 1;
        }
        let staying_nodes = cluster
            .non_leaving_replicas(*shard)
            .map(|(_, placed)| placed.node)
            .collect();
        layout.shards.insert(
            *shard,
            ShardReplicas {
                nodes: staying_nodes,
                leaving,
                ..ShardReplicas::default()
            },
        );
    }

    layout.set_shard_weights(&BTreeMap::new());
    layout
}

/// Builds the layout of replicas on nodes, with the health and shard sizes that the reachable nodes
/// currently report.
pub(crate) async fn collect_replica_layout(
    local: &LocalShards,
    cluster: &Cluster,
) -> (Layout, Loads) {
    // Query only reachable nodes: timeouts would slow down reconciliation for as long as a shard
    // waits for a new replica.
    let mut reachable = local.context.reachable_members();
    reachable.insert(local.context.node);
    let nodes = cluster
        .storage_members()
        .map(|(node, _)| node)
        .filter(|node| reachable.contains(node));
    let requests: Vec<_> = nodes
        .map(|node| request_node_status_and_replica_sizes(local, node))
        .collect();
    let reports: BTreeMap<NodeId, NodeReport> =
        join_all(requests).await.into_iter().flatten().collect();

    let mut layout = replica_layout_from_cluster_state(cluster);
    for (node, (_, capacity)) in &mut layout.nodes {
        let Some(NodeReport { status, .. }) = reports.get(node) else {
            *capacity = NodeCapacity::Closed.max(*capacity);
            continue;
        };
        // Every replica fails with the node's WAL or database.
        if status
            .replicas
            .get(&cluster.members[node].meta_replica)
            .is_some_and(|it| it.failed)
            || status.progress.as_ref().is_some_and(|it| it.is_stalled)
        {
            *capacity = NodeCapacity::Closed.max(*capacity);
        }
        if status.is_disk_full() || status.memory.is_some_and(|it| it.is_full()) {
            *capacity = NodeCapacity::Full.max(*capacity);
        }
        if status.split.untrimmed_files > 0 {
            layout.trimming.insert(*node);
        }
    }

    let mut loads = Loads::new();
    for (shard, replicas) in &mut layout.shards {
        replicas.is_leaderless = true;
        for (replica, placed) in &cluster.replicas[shard] {
            let Some(report) = reports.get(&placed.node) else {
                replicas.impaired.insert(placed.node);
                continue;
            };
            let view = report.reported_replica_status(*replica);
            replicas.is_leaderless &= !view.is_leader;
            if !view.ready || report.status.corrupt_shards.contains(shard) {
                replicas.impaired.insert(placed.node);
            }

            // Use only the sizes of ready voters, because a replica that is still catching up
            // under-reports the shard's size.
            if let Some((bytes, series)) = report
                .loads
                .get(shard)
                .filter(|_| view.ready && view.is_voter)
            {
                let load = loads.entry(*shard).or_default();
                *load = (load.0.max(*bytes), load.1.max(*series));
            }
        }
    }
    layout.set_shard_weights(&loads);

    let nodes = reports.iter().filter_map(|(node, report)| {
        Some((
            *node,
            compute_node_disk_space(&local.context, cluster, *node, report, &loads)?,
        ))
    });
    let shards = loads.iter().map(|(shard, (bytes, _))| (*shard, *bytes));
    let mut space = Space {
        nodes: nodes.collect(),
        shards: shards.collect(),
    };
    // While the `retention-size` limit is suspended, a full node does not mean that the cluster's
    // retention is bounded by size.
    if retention_record::load_retention_record(&local.context)
        .is_none_or(|(_, state)| !state.is_limit_suspended)
    {
        space.allow_nodes_to_match_fullest_node();
    }
    layout.space = Some(space);
    layout.memory = Some(estimate_memory(cluster, &reports, &loads));
    layout.memory_requests = (reports.iter())
        .filter_map(|(node, report)| Some((*node, report.status.memory?.request?)))
        .collect();

    (layout, loads)
}

/// Estimates the memory of one replica of each shard, and that of each node once the replicas on
/// their way have arrived.
fn estimate_memory(
    cluster: &Cluster,
    reports: &BTreeMap<NodeId, NodeReport>,
    loads: &Loads,
) -> Space {
    let mut memory = Space::default();
    for (shard, (_, series)) in loads {
        let estimates = cluster.replicas[shard]
            .iter()
            .filter_map(|(replica, placed)| {
                let report = reports.get(&placed.node)?;
                let view = report.reported_replica_status(*replica);
                let usage = report
                    .status
                    .memory
                    .filter(|_| view.ready && view.is_voter)?;
                let all_series = report.loads.values().map(|(_, series)| *series);
                Some(usage.share_of_replica(report.loads.get(shard)?.1, all_series))
            });
        // Each estimate is too high.
        memory
            .shards
            .insert(*shard, estimates.min().unwrap_or(series * BYTES_PER_SERIES));
    }

    for (node, report) in reports {
        let arriving = cluster
            .replicas_on(*node)
            .into_iter()
            .map(|(shard, replica, _)| {
                let (view, estimate) = (
                    report.reported_replica_status(replica),
                    memory.shards.get(&shard),
                );
                match (view.ready, view.is_voter) {
                    (true, true) => Some(0),
                    // A shard without a quorum has no estimate, and does not grow.
                    (false, true) => Some(estimate.copied().unwrap_or(0)),
                    (_, false) => estimate.copied(),
                }
            });
        if let Some((usage, arriving)) = report.status.memory.zip(arriving.sum::<Option<u64>>()) {
            memory.nodes.insert(
                *node,
                NodeSpace::of_memory(usage.used + arriving, usage.limit),
            );
        }
    }
    memory
}

async fn request_node_status_and_replica_sizes(
    local: &LocalShards,
    node: NodeId,
) -> Option<(NodeId, NodeReport)> {
    let context = &local.context;
    let loads = async {
        if node == context.node {
            return measure_local_replica_sizes(context).await;
        }
        match context
            .send_request(
                node,
                &Request::Loads,
                LOADS_TIMEOUT.max(context.raft.timeouts.rpc_timeout),
            )
            .await
        {
            Ok(Response::Loads(loads)) => loads,
            response => {
                tracing::debug!(
                    node = context.node_name(node),
                    ?response,
                    "failed to get the sizes of a node's replicas"
                );
                Vec::new()
            }
        }
    };

    let (status, loads) = join(local.request_node_status(node), loads).await;
    let loads = loads
        .into_iter()
        .map(|(shard, bytes, series)| (shard, (bytes, series)))
        .collect();
    Some((
        node,
        NodeReport {
            status: status?,
            loads,
        },
    ))
}

/// Returns the used and available space of a node, or `None` if the size of its disk or of one of
/// its replicas is unknown.
fn compute_node_disk_space(
    context: &Context,
    cluster: &Cluster,
    node: NodeId,
    report: &NodeReport,
    loads: &Loads,
) -> Option<NodeSpace> {
    let disk = report.status.disk?;
    let stored: u64 = report.loads.values().map(|(bytes, _)| bytes).sum();

    let mut used = 0;
    for (shard, replica, _) in cluster.replicas_on(node) {
        // Also accept the size that this node's voting replica reports although it may not be
        // ready: a shard without a quorum has no ready replica, and does not grow.
        let local_load = report
            .loads
            .get(&shard)
            .filter(|_| report.reported_replica_status(replica).is_voter);
        used += loads.get(&shard).max(local_load)?.0;
    }

    Some(NodeSpace {
        used,
        capacity: stored.saturating_add(disk.free),
        limit: retention_size_limit_bytes(context, cluster, disk),
        headroom: unused_disk_fraction_for_retention(cluster.settings.retention_or_default()),
    })
}

/// Returns the size limit in bytes of a node with the given `disk`. While a change of the limit is
/// pending, the lower of the old and new values applies.
pub(crate) fn retention_size_limit_bytes(
    context: &Context,
    cluster: &Cluster,
    disk: DiskSpace,
) -> Option<u64> {
    let in_force =
        retention_record::load_retention_record(context).map(|(_, state)| state.limit.value);
    let limits = in_force.into_iter().chain([cluster.settings.size_limit()]);

    limits.filter_map(|limit| limit.to_bytes(disk.total)).min()
}

/// Returns the total and free space of this node's disk, if its size is known.
pub(crate) fn local_disk_space(context: &Context) -> Option<DiskSpace> {
    #[cfg(test)]
    if let total @ 1.. = context
        .config
        .simulated_disk
        .load(std::sync::atomic::Ordering::Relaxed)
    {
        return Some(DiskSpace {
            total,
            free: total.saturating_sub(context.store.disk_bytes()),
        });
    }

    let total = context.disk_guard.total_bytes();
    (total > 0).then(|| DiskSpace {
        total,
        free: context.disk_guard.usable_bytes(),
    })
}

/// Returns the shard id, the bytes on disk and the number of series in memory of each local
/// replica.
pub(crate) async fn measure_local_replica_sizes(context: &Context) -> Vec<(ShardId, u64, u64)> {
    let shards = context
        .running_shards()
        .into_iter()
        .filter_map(|(id, group)| match group.state_machine() {
            Target::Shard(shard) => Some((id, std::sync::Arc::clone(shard))),
            Target::Meta(_) => None,
        });
    let shards: Vec<_> = shards.collect();
    let measure_loads = move || {
        let loads = shards
            .iter()
            .map(|(id, shard)| (*id, shard.resource_usage()));
        loads
            .map(|(id, (bytes, series))| (id, bytes, series))
            .collect()
    };
    context
        .raft
        .pool
        .run_blocking(measure_loads)
        .await
        .unwrap_or_default()
}
