//! The status of a node's own replicas, for its metrics and its peers, and the status that peers
//! report.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::join_all;
use model::seam::ReplicaView;
use model::{NodeId, ShardId};
use parking_lot::Mutex;

use crate::messages::status::NodeStatus;
use crate::messages::{Request, Response};
use crate::meta::Cluster;
use crate::metrics::ShardLabel;
use crate::shard::{LocalShards, ShardState, placement, placement_report};

/// This node's view of the links between nodes, and of the status that its peers last reported.
#[derive(Debug, Default)]
pub(crate) struct Connectivity {
    /// Whether other nodes can reach more of the cluster than this node can.
    poorly_connected: AtomicBool,
    /// The pairs of nodes that cannot reach each other, and the number of consecutive checks that
    /// found any such pair.
    broken_links: Mutex<(Vec<(NodeId, NodeId)>, u32)>,
    /// The status that each other member last reported.
    statuses: Mutex<BTreeMap<NodeId, Arc<NodeStatus>>>,
    /// The reason why this node is no longer a member, once a peer has reported its removal.
    pub(crate) removal: std::sync::OnceLock<String>,
}

impl Connectivity {
    /// Whether other nodes can reach more of the cluster than this node can.
    pub(crate) fn is_poorly_connected(&self) -> bool {
        self.poorly_connected.load(Ordering::Relaxed)
    }

    pub(crate) fn set_poorly_connected(&self, poorly_connected: bool) {
        self.poorly_connected
            .store(poorly_connected, Ordering::Relaxed);
    }

    /// Records the pairs of nodes that the latest check found unable to reach each other.
    pub(crate) fn record_disconnected_node_pairs(&self, pairs: Vec<(NodeId, NodeId)>) {
        let mut broken = self.broken_links.lock();
        broken.1 = if pairs.is_empty() {
            0
        } else {
            broken.1.saturating_add(1)
        };
        broken.0 = pairs;
    }

    /// Returns the pairs of nodes that cannot reach each other, if at least `min_checks`
    /// consecutive checks found broken links.
    pub(crate) fn persistently_disconnected_node_pairs(
        &self,
        min_checks: u32,
    ) -> Vec<(NodeId, NodeId)> {
        let broken = self.broken_links.lock();
        if broken.1 >= min_checks {
            broken.0.clone()
        } else {
            Vec::new()
        }
    }

    /// Records the status that a node has reported, and forgets those of former members.
    fn record_peer_status(&self, cluster: &Cluster, node: NodeId, status: &NodeStatus) {
        let mut statuses = self.statuses.lock();
        if statuses.insert(node, Arc::new(status.clone())).is_none() {
            statuses.retain(|node, _| cluster.members.contains_key(node));
        }
    }

    pub(crate) fn last_statuses(&self) -> BTreeMap<NodeId, Arc<NodeStatus>> {
        self.statuses.lock().clone()
    }

    /// Returns the shards whose replica another node has last reported as corrupt.
    pub(crate) fn corrupt_shards_on_node(&self, node: NodeId) -> Vec<ShardId> {
        let statuses = self.statuses.lock();
        statuses.get(&node).map_or_else(Vec::new, |status| {
            status.corrupt_shards.iter().copied().collect()
        })
    }

    /// Returns the applied index that a node last reported for one of its replicas.
    pub(crate) fn last_reported_applied_index(&self, node: NodeId, replica: u64) -> Option<u64> {
        Some(
            self.statuses
                .lock()
                .get(&node)?
                .replicas
                .get(&replica)?
                .applied,
        )
    }
}

/// Returns the status of this node and its replicas.
pub(crate) fn local_node_status(local: &LocalShards) -> NodeStatus {
    let is_disk_full = local.context.disk_guard.is_full();
    // After a storage failure, no local replica accepts entries.
    let storage_failed = local.context.fatal_storage_error().is_some();

    let groups = local.context.groups.read();
    let mut replicas: BTreeMap<u64, ReplicaView> = groups
        .values()
        .map(|group| {
            let (applied, committed) = group.applied_and_commit_indexes();
            let is_leader = group.leader_term().is_some();
            let ready = local.context.is_caught_up(group);
            // During a change of the voters, the group still depends on the old ones.
            let membership = group.membership();
            let is_voter =
                (membership.get_joint_config().first()).is_some_and(|it| it.contains(&group.id.0));
            // A replica that has diverged from its leader counts as failed.
            let quarantined = local.quarantine.contains(group.id.0);
            let failed = storage_failed
                || quarantined
                || local.diverged.contains(group.id.0)
                || group.fatal_error().is_some();
            let ready = ready && !failed;
            (
                group.id.0,
                ReplicaView {
                    applied,
                    committed,
                    is_leader,
                    ready,
                    failed,
                    quarantined,
                    is_voter,
                    disk_full: is_disk_full,
                },
            )
        })
        .collect();
    drop(groups);

    let cluster = local.context.cluster.load();
    for (shard, replica, _) in cluster
        .iter()
        .flat_map(|cluster| cluster.replicas_on(local.context.node))
    {
        if matches!(local.shards.read().get(&shard), Some(ShardState::Failed(_))) {
            let view = replicas.entry(replica.0).or_default();
            (view.failed, view.quarantined) = (true, local.quarantine.contains(replica.0));
        }
    }

    NodeStatus {
        replicas,
        reachable_peers: Some(local.context.reachable_members_without_connect_failures()),
        poorly_connected: local.connectivity.is_poorly_connected(),
        incoming_snapshots: local.context.snapshot_transfers.progress_by_shard(),
        disk: placement::local_disk_space(&local.context),
        memory: local.context.memory.measure(),
        rejects_entries: local
            .context
            .disk_guard
            .rejects_replicated_entries(|| local.context.log.available_bytes()),
        corrupt_shards: local
            .corrupt
            .list_corrupt_replicas()
            .into_iter()
            .map(|(_, corrupt)| corrupt.shard)
            .collect(),
        cold_storage: local.context.cold.status.lock().clone(),
        split: crate::split::local_split_report(local),
        progress: Some(local.context.health().of(local.context.node)),
    }
}

/// Updates the metrics on members, leadership, replication lag and placement.
pub(crate) fn update_cluster_metrics(local: &LocalShards) {
    let context = &local.context;
    let Some(cluster) = context.cluster.load_full() else {
        return;
    };
    let gauge = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
    let metrics = &context.metrics;
    metrics.members.set(gauge(cluster.members.len()));
    metrics.settings_drift.set(gauge(
        context
            .settings_differing_from_cluster(
                &cluster,
                context.node,
                &context.published_settings.lock(),
            )
            .len(),
    ));

    let stopped = local.restarts.shards_with_stopped_local_replica();
    let mut led_shards = 0;
    let mut leaderless = stopped.len();
    let mut under_replicated = 0;
    for (shard, group) in context.running_shards() {
        let (applied, committed) = group.applied_and_commit_indexes();
        let label = ShardLabel { shard: shard.0 };
        metrics
            .lag
            .get_or_create(&label)
            .set(i64::try_from(committed - applied).unwrap_or(i64::MAX));

        leaderless += usize::from(group.known_leader().is_none() && !stopped.contains(&shard));
        if let Some(term) = group.leader_term() {
            led_shards += 1;
            metrics
                .terms
                .get_or_create(&label)
                .set(i64::try_from(term).unwrap_or(i64::MAX));
            let membership = group.membership();
            let healthy_voters = membership
                .voter_ids()
                .filter(|id| {
                    *id == group.id.0
                        || group.is_follower_caught_up(*id) && group.is_follower_responsive(*id)
                })
                .count();
            under_replicated += usize::from(healthy_voters < cluster.settings.replication_factor());
        } else {
            metrics.terms.remove(&label);
        }
    }

    metrics.led_shards.set(gauge(led_shards));
    metrics.leaderless_shards.set(gauge(leaderless));
    metrics.under_replicated_shards.set(gauge(under_replicated));
    placement_report::update_replica_placement_metrics(local, &cluster);
    crate::split::update_split_metrics(local, &cluster);
}

impl LocalShards {
    /// Returns the status that a node reports for its replicas, or `None` if it does not respond.
    pub(crate) async fn request_node_status(&self, node: NodeId) -> Option<NodeStatus> {
        if node == self.context.node {
            return Some(local_node_status(self));
        }

        let timeout = self.context.raft.timeouts.rpc_timeout;
        let status = match (self.context.send_request(node, &Request::Status, timeout)).await {
            Ok(Response::Removed(reason)) => {
                self.connectivity.removal.get_or_init(|| reason);
                None
            }
            Ok(response) => response.node_status(),
            Err(failure) => {
                tracing::debug!(node = self.context.node_name(node), error = %failure, "failed to get the status of a node");
                None
            }
        };

        if let (Some(status), Some(cluster)) = (&status, &*self.context.cluster.load()) {
            self.connectivity.record_peer_status(cluster, node, status);
            self.context.health().record(node, status.progress.clone());
        }
        status
    }

    /// Requests the status of all members, and returns it for those that respond.
    pub(crate) async fn request_all_node_statuses(&self) -> BTreeMap<NodeId, NodeStatus> {
        let cluster = self.context.cluster.load_full();
        let nodes = cluster
            .iter()
            .flat_map(|cluster| cluster.members.keys().copied());
        let requests =
            nodes.map(|node| async move { (node, self.request_node_status(node).await) });
        let responses = join_all(requests.collect::<Vec<_>>()).await;
        responses
            .into_iter()
            .filter_map(|(node, status)| Some((node, status?)))
            .collect()
    }
}
