//! Cluster status and administration: used by `api`, implemented by `replication`.

use std::collections::BTreeMap;

use super::BoxFuture;
use crate::{Failure, NodeId, ReplicaId, ShardId};

/// A replica as its own node sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaView {
    /// The last entry that it applied.
    pub applied: u64,
    /// The last entry that it knows to be committed.
    pub committed: u64,
    /// Whether it leads.
    pub leads: bool,
    /// Whether it is caught up.
    pub ready: bool,
    /// Whether it cannot be relied on: it could not start, has stopped, or differs from others.
    pub failed: bool,
    /// Whether it differed from a majority and its state is fetched again.
    pub quarantined: bool,
    /// Whether its leader counts its vote.
    pub votes: bool,
    /// Whether its node's disk is too full for it to take writes as a leader.
    pub full: bool,
}

/// A member of the cluster.
#[derive(Clone, Debug)]
pub struct MemberStatus {
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Its zone, empty for none.
    pub zone: String,
    /// Where its peers reach it.
    pub address: String,
    /// Whether it answered.
    pub answers: bool,
    /// Whether it votes in the meta group.
    pub meta_voter: bool,
    /// Whether it leads the meta group.
    pub meta_leader: bool,
    /// Replicas of shards on it.
    pub replicas: usize,
    /// Shards that it leads.
    pub leads: usize,
    /// Whether it may have copies of shards.
    pub stores: bool,
    /// Whether it is to have no copies: those that it has move to others.
    pub drained: bool,
    /// Whether its disk is too full for writes: others lead, where they have space.
    pub disk_full: bool,
    /// Settings in which its flags differ from the cluster's: key, its value, the cluster's.
    pub drift: Vec<(String, String, String)>,
}

/// A replica of a shard.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    /// Its id.
    pub replica: ReplicaId,
    /// Where it is.
    pub node: NodeId,
    /// What its node says; `None` when that does not answer, or has not started it yet.
    pub view: Option<ReplicaView>,
    /// Entries that it is behind what is known to be committed anywhere.
    pub lag: u64,
    /// Whether it is on its way out: another one takes its place, or it is one too many.
    pub leaving: bool,
}

/// A shard.
#[derive(Clone, Debug)]
pub struct ShardStatus {
    /// The shard.
    pub shard: ShardId,
    /// Who leads it.
    pub leader: Option<NodeId>,
    /// Its replicas.
    pub replicas: Vec<ReplicaStatus>,
    /// Replicas that should be there, have a vote and be caught up, and are not.
    pub missing: usize,
}

fn unable<T: Send + 'static>(what: &str) -> BoxFuture<'static, Result<T, Failure>> {
    Box::pin(std::future::ready(Err(Failure::invalid(format!("this node has no {what}")))))
}

/// A copy of a shard on its way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveStatus {
    /// The shard.
    pub shard: ShardId,
    /// The name of the node that gives it up; empty for a copy more, also where one that is lost is made anew.
    pub from: String,
    /// The name of the node that gets it; empty for a copy less.
    pub to: String,
    /// Bytes that have come.
    pub bytes: u64,
    /// About how many there are in all; 0 = none have to come any more, or nobody has begun to send them.
    pub total: u64,
    /// About how long the rest takes, s, once that is known.
    pub seconds_left: Option<u64>,
}

/// The cluster as one node sees it.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The cluster's name.
    pub name: String,
    /// Its id.
    pub id: u64,
    /// The node that was asked.
    pub node: NodeId,
    /// What it waits for before it belongs to a cluster; then the rest is empty.
    pub waits_for: String,
    /// The members.
    pub members: Vec<MemberStatus>,
    /// The shards.
    pub shards: Vec<ShardStatus>,
    /// Copies on their way.
    pub moves: Vec<MoveStatus>,
    /// Version of the settings that must agree, counted from 1.
    pub settings_version: u64,
    /// Those settings by key.
    pub settings: BTreeMap<String, String>,
    /// How far the node that was asked has read through what it stores, for people; empty where it does not.
    pub scrub: String,
}

/// A copy of a shard that moves, or would.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedMove {
    /// The shard.
    pub shard: ShardId,
    /// The name of the node that has it; empty for a copy more.
    pub from: String,
    /// The name of the node that gets it; empty for a copy less.
    pub to: String,
    /// About how many bytes it has.
    pub bytes: u64,
}

/// The cluster, for those who show and change it.
pub trait ClusterView: Send + Sync {
    /// The cluster as this node sees it, with what the other nodes tell within a second.
    fn status(&self) -> BoxFuture<'_, ClusterStatus>;

    /// Changes settings that must agree, all together. `Ok` once that is committed; bad keys and values are
    /// [`crate::Code::Invalid`].
    fn change_settings(&self, changes: Vec<(String, String)>) -> BoxFuture<'_, Result<(), Failure>>;

    /// Has the leadership of a shard handed to a node, given by its name or id. `Ok` once another node leads.
    fn transfer_leader(&self, shard: ShardId, node: String) -> BoxFuture<'_, Result<(), Failure>>;

    /// Removes a node, given by its name or id, that has no replica of a shard: it can never come back under its id.
    fn remove_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>>;

    /// Has the copy of a shard move from one node to another, given by names or ids. `Ok` once that has begun: it goes on whoever
    /// stops.
    fn move_copy(&self, shard: ShardId, from: String, to: String) -> BoxFuture<'_, Result<(), Failure>> {
        let _ = (shard, from, to);
        unable("shard replicas")
    }

    /// Has a node have no copies from now on (`drained`), or have some again. `Ok` once that is noted; what it has moves to others.
    /// [`crate::Code::Invalid`] where too few nodes would be left for the copies, or fewer zones and not `fewer_zones`.
    fn drain(&self, node: String, drained: bool, fewer_zones: bool) -> BoxFuture<'_, Result<(), Failure>> {
        let _ = (node, drained, fewer_zones);
        unable("nodes that can be drained")
    }

    /// What would move until load is even (`dry_run`), in order; or what begins to move at once for that: empty when nothing is left
    /// to begin.
    fn rebalance(&self, dry_run: bool) -> BoxFuture<'_, Result<Vec<PlannedMove>, Failure>> {
        let _ = dry_run;
        unable("shard replicas")
    }

    /// What an operator should know beside the status, a sentence each: a certificate that runs out, a node that was
    /// removed, copies that are fetched anew because the data folder was an old copy. Empty when there is nothing to say.
    fn notes(&self) -> Vec<String> {
        Vec::new()
    }

    /// Lets a node that starts with an empty folder under the name of `node` (a name or id) take its place: new ids, and
    /// the copies of the one that is lost, which can never come back. [`crate::Code::Invalid`] while that one still
    /// answers, and where it has the only copy of a shard.
    fn replace_node(&self, node: String) -> BoxFuture<'_, Result<(), Failure>> {
        let reason = format!("this node cannot replace {node:?}");
        Box::pin(std::future::ready(Err(Failure::invalid(reason))))
    }
}
