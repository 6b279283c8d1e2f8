//! Collects the input of placement decisions: the replicas in the meta state, and the health and sizes that nodes report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{join, join_all};
use model::seam::ReplicaView;
use model::{NodeId, ReplicaId, ShardId};
use topology::moves::{Layout, NodeCapacity, ShardReplicas};
use topology::replicas::Site;
use topology::space::{NodeSpace, Space, headroom};

use crate::context::Context;
use crate::maintenance::retention_record;
use crate::messages::status::{DiskSpace, OwnStatus};
use crate::messages::{Request, Response};
use crate::meta::Cluster;
use crate::raft::target::Target;
use crate::shard::LocalShards;

/// The most replicas that move to one node at a time.
const AT_ONCE: usize = 2;
/// How long a node may take to report the sizes of its replicas.
const TIMEOUT: Duration = Duration::from_secs(2);

/// By shard: bytes on disk, and series in memory.
pub(crate) type Loads = BTreeMap<ShardId, (u64, u64)>;

/// What one node has reported.
struct NodeReport {
    status: OwnStatus,
    loads: Loads,
}

impl NodeReport {
    fn view(&self, replica: ReplicaId) -> ReplicaView {
        self.status.replicas.get(&replica.0).copied().unwrap_or_default()
    }
}

/// The layout according to the meta state alone, without sizes.
pub(crate) fn layout(cluster: &Cluster) -> Layout {
    let nodes = cluster.storing().map(|(node, member)| {
        let room = match () {
            () if cluster.lost.contains(&node) => NodeCapacity::Lost,
            () if cluster.drained.contains(&node) => NodeCapacity::Drained,
            () => NodeCapacity::Open,
        };
        (node, (Site { node, zone: member.zone.clone() }, room))
    });
    let mut layout = Layout {
        nodes: nodes.collect(),
        factor: cluster.settings.replication_factor(),
        at_once: AT_ONCE,
        ..Layout::default()
    };
    for (shard, of_shard) in &cluster.replicas {
        let leaving: BTreeSet<NodeId> =
            of_shard.values().filter(|placed| placed.leaving).map(|placed| placed.node).collect();
        // The one that was placed last is on its way.
        if let (false, Some((_, placed))) = (leaving.is_empty(), cluster.staying(*shard).last()) {
            *layout.arriving.entry(placed.node).or_default() += 1;
        }
        let on = cluster.staying(*shard).map(|(_, placed)| placed.node).collect();
        layout.shards.insert(*shard, ShardReplicas { on, leaving, ..ShardReplicas::default() });
    }
    layout.weigh(&BTreeMap::new());
    layout
}

/// The layout with the health and sizes that the nodes report now.
pub(crate) async fn survey(local: &LocalShards, cluster: &Cluster) -> (Layout, Loads) {
    // Timeouts of unreachable nodes would slow down reconciliation for as long as a shard waits.
    let mut reachable = local.context.reached();
    reachable.insert(local.context.node);
    let nodes = cluster.storing().map(|(node, _)| node).filter(|node| reachable.contains(node));
    let requests: Vec<_> = nodes.map(|node| request_report(local, node)).collect();
    let reports: BTreeMap<NodeId, NodeReport> = join_all(requests).await.into_iter().flatten().collect();

    let mut layout = layout(cluster);
    for (node, (_, capacity)) in &mut layout.nodes {
        if *capacity == NodeCapacity::Open && reports.get(node).is_none_or(|report| report.status.is_full()) {
            *capacity = NodeCapacity::Closed;
        }
    }

    let mut loads = Loads::new();
    for (shard, replicas) in &mut layout.shards {
        replicas.stuck = true;
        for (replica, placed) in &cluster.replicas[shard] {
            let Some(report) = reports.get(&placed.node) else { continue };
            let view = report.view(*replica);
            replicas.stuck &= !view.leads;

            // A replica that is still catching up is smaller than its shard.
            if let Some((bytes, series)) = report.loads.get(shard).filter(|_| view.ready && view.votes) {
                let load = loads.entry(*shard).or_default();
                *load = (load.0.max(*bytes), load.1.max(*series));
            }
        }
    }
    layout.weigh(&loads);

    let nodes = reports.iter().filter_map(|(node, report)| {
        Some((*node, node_space(&local.context, cluster, *node, report, &loads)?))
    });
    let shards = loads.iter().map(|(shard, (bytes, _))| (*shard, *bytes));
    let mut space = Space { nodes: nodes.collect(), shards: shards.collect() };
    // Under a suspended limit, a full node does not mean that the cluster is bounded by size.
    if retention_record::stored(&local.context).is_none_or(|(_, state)| !state.is_limit_suspended) {
        space.reduce_headroom_to_fullest_node();
    }
    layout.space = Some(space);

    (layout, loads)
}

async fn request_report(local: &LocalShards, node: NodeId) -> Option<(NodeId, NodeReport)> {
    let context = &local.context;
    let loads = async {
        if node == context.node {
            return loads_here(context).await;
        }
        match context.request(node, &Request::Loads, TIMEOUT.max(context.raft.times.answer)).await {
            Ok(Response::Loads(loads)) => loads,
            response => {
                tracing::debug!(
                    node = context.name_of(node),
                    ?response,
                    "failed to get the sizes of a node's replicas"
                );
                Vec::new()
            }
        }
    };

    let (status, loads) = join(local.status_of(node), loads).await;
    let loads = loads.into_iter().map(|(shard, bytes, series)| (shard, (bytes, series))).collect();
    Some((node, NodeReport { status: status?, loads }))
}

/// `None` if the size of the node's disk or of one of its replicas is unknown.
fn node_space(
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
        // A shard without a quorum has no ready replica, and does not grow.
        let own = report.loads.get(&shard).filter(|_| report.view(replica).votes);
        used += loads.get(&shard).max(own)?.0;
    }

    Some(NodeSpace {
        used,
        capacity: stored.saturating_add(disk.free),
        limit: size_limit(context, cluster, disk),
        headroom: headroom(cluster.settings.retention_or_default()),
    })
}

/// The size limit of a node with this disk. While a change is pending, the lower value counts.
pub(crate) fn size_limit(context: &Context, cluster: &Cluster, disk: DiskSpace) -> Option<u64> {
    let in_force = retention_record::stored(context).map(|(_, state)| state.limit.value);
    let limits = in_force.into_iter().chain([cluster.settings.size_limit()]);

    limits.filter_map(|limit| limit.bytes(disk.total)).min()
}

/// This node's disk, if its size is known.
pub(crate) fn disk_space(context: &Context) -> Option<DiskSpace> {
    #[cfg(test)]
    if let total @ 1.. = context.config.simulated_disk.load(std::sync::atomic::Ordering::Relaxed) {
        return Some(DiskSpace { total, free: total.saturating_sub(context.store.disk_bytes()) });
    }

    let total = context.guard.total();
    (total > 0).then(|| DiskSpace { total, free: context.guard.room() })
}

/// What this node's replicas cost it.
pub(crate) async fn loads_here(context: &Context) -> Vec<(ShardId, u64, u64)> {
    let shards = context.running_shards().into_iter().filter_map(|(id, group)| match group.target() {
        Target::Shard(shard) => Some((id, std::sync::Arc::clone(shard))),
        Target::Meta(_) => None,
    });
    let shards: Vec<_> = shards.collect();
    let weigh = move || {
        let loads = shards.iter().map(|(id, shard)| (*id, shard.load()));
        loads.map(|(id, (bytes, series))| (id, bytes, series)).collect()
    };
    context.raft.pool.run_blocking(weigh).await.unwrap_or_default()
}
