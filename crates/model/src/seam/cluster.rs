//! Cluster status and administration: used by `api`, implemented by `replication`.

use std::collections::BTreeMap;

use super::BoxFuture;
use crate::{Failure, NodeId, ReplicaId, ShardId};

/// The state of a replica as reported by its own node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaView {
    /// The index of the last applied log entry.
    pub applied: u64,
    /// The index of the last log entry that the replica knows to be committed.
    pub committed: u64,
    /// Whether the replica is the leader.
    pub is_leader: bool,
    /// Whether the replica has caught up with its shard's Raft log.
    pub ready: bool,
    /// Whether the replica is unusable: it failed to start, has stopped, or has diverged from the
    /// others.
    pub failed: bool,
    /// Whether the replica diverged from a quorum and is being rebuilt.
    pub quarantined: bool,
    /// Whether the leader counts the replica's vote.
    pub is_voter: bool,
    /// Whether the node's disk is too full for the replica to accept writes as a leader.
    pub disk_full: bool,
}

/// A member of the cluster.
#[derive(Clone, Debug)]
pub struct MemberStatus {
    /// The id of the node.
    pub node: NodeId,
    /// The name of the node.
    pub name: String,
    /// The zone of the node; empty if it has none.
    pub zone: String,
    /// The address at which peers reach the node.
    pub address: String,
    /// Whether the node responded to the status request.
    pub is_reachable: bool,
    /// Whether the node is a voter of the meta group.
    pub meta_voter: bool,
    /// Whether the node leads the meta group.
    pub meta_leader: bool,
    /// The number of shard replicas on the node.
    pub replicas: usize,
    /// The number of shards that the node leads.
    pub led_shards: usize,
    /// Whether the node may hold shard replicas.
    pub is_storage_node: bool,
    /// Whether the node is drained: its replicas move to other nodes, and it gets no new ones.
    pub drained: bool,
    /// Whether the node's disk is too full for writes. Other nodes then take over leadership if
    /// they have space.
    pub disk_full: bool,
    /// Whether the node's disk or its applying of entries is too slow for it to work.
    pub is_stalled: bool,
    /// The settings in which the node's flags differ from the cluster's, as (key, node value,
    /// cluster value).
    pub drift: Vec<(String, String, String)>,
    /// The node's cold storage; `None` if it uses none or is unreachable.
    pub cold_storage: Option<ColdStorageStatus>,
}

/// The state of cold storage on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ColdStorageStatus {
    /// The number of the node's day files whose samples are in the bucket.
    pub files: u64,
    /// The size of those files in the bucket.
    pub bytes: u64,
    /// The number of day files that are due to move to or from the bucket.
    pub waiting_files: u64,
    /// The size of the disk cache.
    pub cache_bytes: u64,
    /// A sentence for each current problem.
    pub problems: Vec<String>,
}

/// A replica of a shard.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// The id of the replica.
    pub replica: ReplicaId,
    /// The node that holds the replica.
    pub node: NodeId,
    /// The state that the replica's node reports; `None` if the node is unreachable or has not
    /// started the replica yet.
    pub view: Option<ReplicaView>,
    /// The number of log entries by which the replica trails the highest known commit index.
    pub lag: u64,
    /// Whether the replica is being removed, because it is being replaced or is surplus.
    pub leaving: bool,
}

/// The status of a shard and its replicas.
#[derive(Clone, Debug)]
pub struct ShardStatus {
    /// The id of the shard.
    pub shard: ShardId,
    /// The node that leads the shard.
    pub leader: Option<NodeId>,
    /// The replicas of the shard.
    pub replicas: Vec<ReplicaStatus>,
    /// The number of required replicas that are absent, are not voters, or have not caught up.
    pub missing: usize,
}

fn unsupported_feature_error_future<T: Send + 'static>(
    feature: &str,
) -> BoxFuture<'static, Result<T, Failure>> {
    Box::pin(std::future::ready(Err(Failure::invalid(format!(
        "this node has no {feature}"
    )))))
}

/// The progress of a replica move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveStatus {
    /// The shard whose replica moves.
    pub shard: ShardId,
    /// The name of the source node; empty if a replica is added, or a lost one is rebuilt.
    pub from: String,
    /// The name of the target node; empty if a replica is only removed.
    pub to: String,
    /// The number of bytes of the replica transferred so far.
    pub bytes: u64,
    /// The estimated total size of the replica transfer in bytes; 0 if nothing remains to be
    /// transferred, or the transfer has not started.
    pub total: u64,
    /// The estimated time until the replica move completes, in seconds; `None` until there is an
    /// estimate.
    pub seconds_left: Option<u64>,
}

/// The cluster as one node sees it.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The cluster's name.
    pub name: String,
    /// The cluster's id.
    pub id: u64,
    /// The node that produced this status.
    pub node: NodeId,
    /// The condition that the node waits for before it can join a cluster. If this is set, the
    /// other fields are empty.
    pub waits_for: String,
    /// The status of each member.
    pub members: Vec<MemberStatus>,
    /// The status of each shard.
    pub shards: Vec<ShardStatus>,
    /// The replica moves in progress.
    pub moves: Vec<MoveStatus>,
    /// The human-readable progress of shard splits, or the reason why they wait; empty if none is
    /// due.
    pub splits: String,
    /// The version of the cluster-wide settings, starting at 1.
    pub settings_version: u64,
    /// The cluster-wide settings by key.
    pub settings: BTreeMap<String, String>,
    /// The human-readable progress of this node's scrub (its check of stored data for corruption);
    /// empty if it does not scrub.
    pub scrub: String,
}

/// A replica move that has been planned or started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    /// The shard whose replica moves.
    pub shard: ShardId,
    /// The name of the source node; empty if a replica is added.
    pub from: String,
    /// The name of the target node; empty if a replica is only removed.
    pub to: String,
    /// The estimated size of the replica in bytes.
    pub bytes: u64,
}

/// The result of a request to rebalance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rebalancing {
    /// The moves that were planned or started.
    pub moves: Vec<PlannedMove>,
    /// A sentence for each reason why the load stays uneven after all possible moves.
    pub obstacles: Vec<String>,
}

/// The interface for inspecting and administering the cluster.
pub trait ClusterView: Send + Sync {
    /// Returns the cluster status as this node sees it, including the responses that other nodes
    /// send within a second.
    fn cluster_status(&self) -> BoxFuture<'_, ClusterStatus>;

    /// Changes cluster-wide settings atomically. Returns `Ok` once the change is committed. Fails
    /// with [`crate::Code::Invalid`] on invalid keys or values.
    fn change_cluster_settings(
        &self,
        changes: Vec<(String, String)>,
    ) -> BoxFuture<'_, Result<(), Failure>>;

    /// Returns whether the cluster may keep fewer samples after these changes of its settings.
    fn may_settings_delete_samples(&self, changes: &[(String, String)]) -> Result<bool, Failure> {
        Ok(changes.iter().any(|(key, _)| key.starts_with("retention")))
    }

    /// Transfers the leadership of a shard to `node` (a name or id). Returns `Ok` once another node
    /// leads.
    fn transfer_leader(&self, shard: ShardId, node: String) -> BoxFuture<'_, Result<(), Failure>>;

    /// Removes `node` (a name or id), which must hold no shard replica. It can never rejoin under
    /// the same id.
    fn remove_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>>;

    /// Moves a replica of `shard` between two nodes (names or ids). Returns `Ok` once the move has
    /// started; it continues even if a node restarts.
    fn start_replica_move(
        &self,
        shard: ShardId,
        from: String,
        to: String,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let _ = (shard, from, to);
        unsupported_feature_error_future("shard replicas")
    }

    /// Drains a node, or lets it hold replicas again if `drained` is false. Returns `Ok` once the
    /// change is recorded; the replicas then move to other nodes. Fails with
    /// [`crate::Code::Invalid`] if too few nodes would remain for the replicas, or if fewer zones
    /// would remain and `fewer_zones` is not set.
    fn set_drained(
        &self,
        node: String,
        drained: bool,
        fewer_zones: bool,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        let _ = (node, drained, fewer_zones);
        unsupported_feature_error_future("nodes that can be drained")
    }

    /// Rebalances shard replicas over the nodes. With `dry_run`, only returns all moves needed to
    /// balance the load, in order. Otherwise returns the moves that start now, which is empty if
    /// none is left to start.
    fn rebalance_replicas(&self, dry_run: bool) -> BoxFuture<'_, Result<Rebalancing, Failure>> {
        let _ = dry_run;
        unsupported_feature_error_future("shard replicas")
    }

    /// Returns sentences on what runs out first, which failures can be repaired, and what to add.
    fn describe_capacity(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Returns notices for the operator, one sentence each, such as an expiring certificate, a
    /// removed node, or replicas that are rebuilt because the data directory was stale.
    fn admin_status_notices(&self) -> Vec<String> {
        Vec::new()
    }

    /// Allows a node that starts with an empty data directory under the name of `node` (a name or
    /// id) to replace it. The new node gets new ids and the replicas of the lost node, which can
    /// never rejoin. Fails with [`crate::Code::Invalid`] if the lost node still responds or holds
    /// the only replica of a shard.
    fn replace_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        let reason = format!("this node cannot replace {node:?}");
        Box::pin(std::future::ready(Err(Failure::invalid(reason))))
    }

    /// Stops keeping objects in cold storage for the snapshot `name`. Fails with
    /// [`crate::Code::Invalid`] if none are kept for it.
    fn release_snapshot(&self, name: String) -> BoxFuture<'_, Result<(), Failure>> {
        let _ = name;
        unsupported_feature_error_future("snapshots")
    }
}
