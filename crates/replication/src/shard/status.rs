//! The status of a node's own replicas, for its metrics and its peers, and the status that peers report.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::join_all;
use model::seam::ReplicaView;
use model::{NodeId, ShardId};
use parking_lot::Mutex;

use crate::messages::status::OwnStatus;
use crate::messages::{Request, Response};
use crate::metrics::ShardLabel;
use crate::shard::{LocalShards, ShardState, placement, placement_report};

/// What this node knows of whom others reach, and of what they last said.
#[derive(Debug, Default)]
pub(crate) struct Connectivity {
    /// Whether others reach more of the cluster than this node.
    poorly_connected: AtomicBool,
    /// Pairs of nodes that do not reach each other, and in how many comparisons in a row some did not.
    broken: Mutex<(Vec<(NodeId, NodeId)>, u32)>,
    /// How far replicas of other nodes had applied when these last said so.
    applied: Mutex<BTreeMap<(NodeId, u64), u64>>,
    /// The shards whose replica each node has last reported as corrupt.
    corrupt: Mutex<BTreeMap<NodeId, Vec<ShardId>>>,
    /// Why this node is no member any more, once a peer has said so.
    pub(crate) removal: std::sync::OnceLock<String>,
}

impl Connectivity {
    /// Whether others reach more of the cluster than this node.
    pub(crate) fn is_poorly_connected(&self) -> bool {
        self.poorly_connected.load(Ordering::Relaxed)
    }

    /// Takes note of whether others do.
    pub(crate) fn set_poorly_connected(&self, poorly_connected: bool) {
        self.poorly_connected.store(poorly_connected, Ordering::Relaxed);
    }

    /// Takes note of which pairs of nodes do not reach each other.
    pub(crate) fn note_broken(&self, pairs: Vec<(NodeId, NodeId)>) {
        let mut broken = self.broken.lock();
        broken.1 = if pairs.is_empty() { 0 } else { broken.1.saturating_add(1) };
        broken.0 = pairs;
    }

    /// Pairs of nodes that have not reached each other for `comparisons` in a row.
    pub(crate) fn broken_for(&self, comparisons: u32) -> Vec<(NodeId, NodeId)> {
        let broken = self.broken.lock();
        if broken.1 >= comparisons { broken.0.clone() } else { Vec::new() }
    }

    /// Takes note of what a node says of its replicas.
    pub(crate) fn note_status(&self, node: NodeId, status: &OwnStatus) {
        self.corrupt.lock().insert(node, status.corrupt.iter().copied().collect());
        let mut applied = self.applied.lock();
        applied.retain(|(of, replica), _| *of != node || status.replicas.contains_key(replica));
        applied.extend(status.replicas.iter().map(|(replica, view)| ((node, *replica), view.applied)));
    }

    /// The shards whose replica another node has last reported as corrupt.
    pub(crate) fn corrupt_on(&self, node: NodeId) -> Vec<ShardId> {
        self.corrupt.lock().get(&node).cloned().unwrap_or_default()
    }

    /// The last entry that a replica was heard to have applied.
    pub(crate) fn last_applied(&self, node: NodeId, replica: u64) -> Option<u64> {
        self.applied.lock().get(&(node, replica)).copied()
    }
}

/// What this node sees of its own replicas.
pub(crate) fn own(local: &LocalShards) -> OwnStatus {
    let full = local.context.guard.is_full();
    // Nothing here takes entries any more.
    let down = local.context.failure().is_some();
    let groups = local.context.groups.read();
    let mut replicas: BTreeMap<u64, ReplicaView> = groups
        .values()
        .map(|group| {
            let (applied, committed) = group.progress();
            let (leads, ready) = (group.leading().is_some(), local.context.is_caught_up(group));
            let votes = group.membership().voter_ids().any(|id| id == group.id.0);
            // One that differs from its leader's is nothing to rely on.
            let quarantined = local.quarantine.contains(group.id.0);
            let failed =
                down || quarantined || local.differing.contains(group.id.0) || group.broken().is_some();
            let ready = ready && !failed;
            (group.id.0, ReplicaView { applied, committed, leads, ready, failed, quarantined, votes, full })
        })
        .collect();
    drop(groups);
    let cluster = local.context.cluster.load();
    for (shard, replica, _) in cluster.iter().flat_map(|cluster| cluster.replicas_on(local.context.node)) {
        if matches!(local.shards.read().get(&shard), Some(ShardState::Failed(_))) {
            let view = replicas.entry(replica.0).or_default();
            (view.failed, view.quarantined) = (true, local.quarantine.contains(replica.0));
        }
    }
    OwnStatus {
        replicas,
        reached: Some(local.context.fully_reached()),
        poorly_connected: local.connectivity.is_poorly_connected(),
        arriving: local.context.fetching.all(),
        disk: placement::disk_space(&local.context),
        corrupt: local.damages.all().into_iter().map(|(_, corrupt)| corrupt.shard).collect(),
    }
}

/// Brings the metrics of the cluster up to date.
pub(crate) fn measure(local: &LocalShards) {
    let context = &local.context;
    let Some(cluster) = context.cluster.load_full() else { return };
    let gauge = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
    let metrics = &context.metrics;
    metrics.members.set(gauge(cluster.members.len()));
    metrics.settings_drift.set(gauge(context.drift(&cluster, context.node, &context.own.lock()).len()));
    let stopped = local.restarts.shards();
    let (mut leads, mut leaderless, mut short) = (0, stopped.len(), 0);
    for (shard, group) in context.running_shards() {
        let (applied, committed) = group.progress();
        let label = ShardLabel { shard: shard.0 };
        metrics.lag.get_or_create(&label).set(i64::try_from(committed - applied).unwrap_or(i64::MAX));
        leaderless += usize::from(group.leader().is_none() && !stopped.contains(&shard));
        if let Some(term) = group.leading() {
            leads += 1;
            metrics.terms.get_or_create(&label).set(i64::try_from(term).unwrap_or(i64::MAX));
            let membership = group.membership();
            let good = membership
                .voter_ids()
                .filter(|id| *id == group.id.0 || group.is_current(*id) && group.answers(*id))
                .count();
            short += usize::from(good < cluster.settings.replication_factor());
        } else {
            metrics.terms.remove(&label);
        }
    }
    metrics.leads.set(gauge(leads));
    metrics.leaderless.set(gauge(leaderless));
    metrics.short.set(gauge(short));
    placement_report::measure(local, &cluster);
}

impl LocalShards {
    /// What a node sees of its replicas; `None` when it does not answer.
    pub(crate) async fn status_of(&self, node: NodeId) -> Option<OwnStatus> {
        if node == self.context.node {
            return Some(own(self));
        }
        let status = match self.context.request(node, &Request::Status, self.context.raft.times.answer).await
        {
            Ok(Response::Status(bytes)) => OwnStatus::decode(&bytes),
            Ok(Response::Removed(reason)) => {
                self.connectivity.removal.get_or_init(|| reason);
                None
            }
            Ok(_) => None,
            Err(failure) => {
                tracing::debug!(node = self.context.name_of(node), %failure, "failed to get the status of a node");
                None
            }
        };
        if let Some(status) = &status {
            self.connectivity.note_status(node, status);
        }
        status
    }

    /// What the nodes that answer see of their replicas.
    pub(crate) async fn statuses(&self) -> BTreeMap<NodeId, OwnStatus> {
        let cluster = self.context.cluster.load_full();
        let nodes = cluster.iter().flat_map(|cluster| cluster.members.keys().copied());
        let asked = nodes.map(|node| async move { (node, self.status_of(node).await) });
        let told = join_all(asked.collect::<Vec<_>>()).await;
        told.into_iter().filter_map(|(node, status)| Some((node, status?))).collect()
    }
}
