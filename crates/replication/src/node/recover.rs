//! Disaster recovery: on an operator's request, turns a node whose peers are lost into a cluster of its own.
//!
//! The node treats its whole log as committed and becomes the only member of a cluster with a new id. An entry that was
//! never proposed makes it the only voter of each group, as in a snapshot ([`super::snapshot`]). It and the nodes of the old
//! cluster reject each other, so the two histories never mix. Data that only the others had is lost.
//!
//! Recovery works in place. A marker file prevents a node from starting in the directory until recovery has run to its end.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use model::seam::SystemClock;
use model::{LogIndex, NodeId, ReplicaId, ShardId};
use prometheus_client::registry::Registry;
use storage::log::{DiskFiles, GroupId, LogId, Vote, Wal};
use storage::{Store, StoreConfig};

use crate::data_dir::{DataDir, Identity, MembershipState, random};
use crate::meta::members::NodeFacts;
use crate::meta::{self, Cluster};
use crate::raft::apply::{ApplyPool, Job};
use crate::raft::encoding::AppliedMark;
use crate::raft::log_store::{from_stored, place, raft_id};
use crate::raft::target::Target;
use crate::raft::types::{Membership, Peer, StoredMembership};
use crate::{Replication, ReplicationConfig, ReplicationError};

/// Bytes of log that are applied in one go.
const READ_BYTES: usize = 1 << 20;

impl Replication {
    /// Makes the stopped node on the data folder of `config` a cluster of its own, whatever became of the other nodes of its
    /// cluster. Gives what was done and what may be missing, a sentence each. Can be done again when it was cut short.
    pub fn recover(config: &ReplicationConfig) -> Result<Vec<String>, ReplicationError> {
        let folder = DataDir::open_to_recover(&config.data_dir)?;
        let refused = |reason: &str| folder.refused(reason);
        let identity = folder.identity();
        let MembershipState::Member { meta_replica, .. } = identity.standing else {
            return Err(refused("it belongs to no cluster; there is nothing to recover"));
        };
        let mut registry = Registry::default();
        let dir = folder.log_dir();
        let files = DiskFiles::new(&dir).map_err(ReplicationError::io(dir.display().to_string(), "open"))?;
        let log =
            Wal::open(Arc::new(files), config.log.clone(), Arc::new(SystemClock::new()), &mut registry)?;
        let stored = StoreConfig { log: Some(Arc::clone(&log)), ..config.store.clone() };
        let store = Store::open(&folder.store_dir(), stored, &mut registry)?;
        let pool = ApplyPool::start(1)?;
        let meta = Target::Meta(Arc::clone(&store));
        replay(&log, &pool, &meta, meta_replica, "the meta group")?;
        let cluster = meta::read(store.meta())?
            .ok_or_else(|| refused("it holds no cluster state: this node had only just joined"))?;
        if cluster.members.len() == 1 && !folder.is_recovering()? {
            return Err(refused("its node is already the only member of its cluster: start it"));
        }
        folder.set_recovering(true)?;
        let (mut told, groups) = groups(&folder, &identity, &cluster, &store, &log, &pool, meta_replica)?;
        begin_anew(&identity, &cluster, &store, &log, groups, meta_replica, &folder)?;
        pool.stop();
        log.close()?;
        folder.set_recovering(false)?;
        let names = |keep: &dyn Fn(&NodeId) -> bool| {
            let kept = cluster.members.iter().filter(|(node, _)| keep(node));
            let mut names: Vec<&str> = kept.map(|(_, member)| member.name.as_str()).collect();
            names.sort_unstable();
            names.join(", ")
        };
        let (own, others) = (names(&|node| *node == identity.node), names(&|node| *node != identity.node));
        told.insert(
            0,
            format!(
                "node {own} is now a single-node cluster, with one replica of each shard; start it as before"
            ),
        );
        if !others.is_empty() {
            told.push(format!(
                "data that only {others} had is missing: the newest samples, which this node had not received when it last ran"
            ));
            told.push(format!(
                "{others} can never rejoin with their data: to grow the cluster again, start nodes with empty data directories"
            ));
        }
        Ok(told)
    }
}

/// A group to go on with: its state, and whether it is there at all.
struct Survivor {
    shard: ShardId,
    /// `None` = this node has no copy: it begins empty.
    replica: Option<ReplicaId>,
}

/// Applies everything that the log has of this node's shards; what is to be said of them.
fn groups(
    folder: &DataDir,
    identity: &Identity,
    cluster: &Cluster,
    store: &Arc<Store>,
    log: &Arc<Wal>,
    pool: &ApplyPool,
    meta_replica: u64,
) -> Result<(Vec<String>, Vec<Survivor>), ReplicationError> {
    let own = cluster.members.get(&identity.node).map(|member| member.meta_replica);
    if own != Some(meta_replica) {
        return Err(folder.refused(
            "its replicas were being rebuilt because its data was stale: recover another node, or restore a snapshot",
        ));
    }
    let here: BTreeMap<ShardId, ReplicaId> =
        cluster.replicas_on(identity.node).into_iter().map(|(shard, replica, _)| (shard, replica)).collect();
    let (mut told, mut survivors) = (Vec::new(), Vec::new());
    for shard in cluster.map.all_shards() {
        let mut survivor = Survivor { shard, replica: None };
        if let Some(replica) = here.get(&shard) {
            let target = Target::Shard(store.shard(shard, *replica)?);
            let open = replay(log, pool, &target, replica.0, &format!("shard {shard}"))?;
            if target.applied()?.last.is_some() {
                survivor.replica = Some(*replica);
            }
            if open > 0 {
                told.push(format!(
                    "shard {shard}: the last {open} log entries may never have been acknowledged; they are kept"
                ));
            }
        }
        if survivor.replica.is_none() {
            told.push(format!(
                "shard {shard}: this node had NO REPLICA of it: all its data is missing, and it starts empty"
            ));
        }
        survivors.push(survivor);
    }
    Ok((told, survivors))
}

/// Applies what the log has beyond the state of `target`; how many of these entries were not known to be committed.
fn replay(
    log: &Arc<Wal>,
    pool: &ApplyPool,
    target: &Target,
    replica: u64,
    name: &str,
) -> Result<u64, ReplicationError> {
    let failed = |reason: &dyn std::fmt::Display| ReplicationError::group(name, reason);
    let state = log.state(GroupId(replica)).map_err(|error| {
        failed(&format!("{error}; run `isobar tsdb salvage` on the directory, then try again"))
    })?;
    let last = state.last.map_or(0, |last| last.index);
    let known = state.committed.map_or(0, |committed| committed.index);
    let mut mark = target.applied()?;
    let first = mark.last.as_ref().map_or(0, |last| last.index() + 1);
    let mut at = first.max(state.first);
    if mark.last.is_some() && at > first && first <= last {
        return Err(failed(&format!(
            "its log begins at entry {at}, and its state ends before entry {first}"
        )));
    }
    while at <= last && state.last.is_some() {
        let read = log.read(GroupId(replica), at, last + 1, READ_BYTES)?;
        let entries = read.into_iter().map(|entry| Ok((from_stored(entry)?, None)));
        let entries: VecDeque<_> = entries.collect::<std::io::Result<_>>().map_err(|error| failed(&error))?;
        if entries.is_empty() {
            break;
        }
        at += entries.len() as u64;
        let (done, wait) = tokio::sync::oneshot::channel();
        pool.submit(replica, Job { target: target.clone(), mark, entries, done });
        let applied = wait.blocking_recv().map_err(|error| failed(&error))?;
        mark = applied.map_err(|unapplied| failed(&unapplied.error))?;
    }
    Ok(last.saturating_sub(known.max(first.saturating_sub(1))))
}

/// Makes this node the only member of a new cluster, and its replicas the only ones of their groups.
fn begin_anew(
    identity: &Identity,
    cluster: &Cluster,
    store: &Arc<Store>,
    log: &Arc<Wal>,
    survivors: Vec<Survivor>,
    meta_replica: u64,
    folder: &DataDir,
) -> Result<(), ReplicationError> {
    let (node, cluster_id) = (NodeId(random()), random());
    let mut next = cluster.next_replica;
    let (mut replicas, mut begun, mut shards) = (BTreeMap::new(), Vec::new(), Vec::new());
    for Survivor { shard, replica } in survivors {
        let Some(replica) = replica else {
            replicas.insert(shard, ReplicaId(next));
            next += 1;
            continue;
        };
        replicas.insert(shard, replica);
        let handle = store.shard(shard, replica)?;
        let (at, mark) = only_voter(&Target::Shard(Arc::clone(&handle)), replica, node)?;
        handle.set_mark(LogIndex(at.index), &mark);
        begun.push((replica, at));
        shards.push(handle);
    }
    let (at, mark) = only_voter(&Target::Meta(Arc::clone(store)), ReplicaId(meta_replica), node)?;
    begun.push((ReplicaId(meta_replica), at));
    let mut member = cluster.members.get(&identity.node).cloned().unwrap_or_default();
    member.facts = NodeFacts::default();
    let writes = meta::sole_member(cluster, cluster_id, node, &member, &replicas, next);
    store.meta().apply(LogIndex(at.index), &writes, &mark)?;
    store.flush(&shards)?;
    for (replica, at) in &begun {
        let vote = Vote { term: at.term, voted_for: replica.0, committed: false };
        log.save_vote(GroupId(replica.0), vote, Box::new(|_| {}))?;
        log.purge_wait(GroupId(replica.0), *at)?;
    }
    let standing = MembershipState::Member { cluster_id, meta_replica };
    folder.set_identity(Identity { node, standing, ..identity.clone() })
}

/// The entry after the last one of `target` that makes `replica` the only voter: its place, and the mark once it is applied.
fn only_voter(
    target: &Target,
    replica: ReplicaId,
    node: NodeId,
) -> Result<(LogId, Vec<u8>), ReplicationError> {
    with_voters(target, [(replica, node)])
}

/// The same for any number of voters.
pub(super) fn with_voters(
    target: &Target,
    voters: impl IntoIterator<Item = (ReplicaId, NodeId)>,
) -> Result<(LogId, Vec<u8>), ReplicationError> {
    let peers: BTreeMap<u64, Peer> =
        voters.into_iter().map(|(replica, node)| (replica.0, Peer { node: node.0 })).collect();
    let last = target.applied()?.last;
    let last = last.ok_or_else(|| ReplicationError::group("a group", "it has applied nothing yet"))?;
    let at = LogId { index: last.index() + 1, ..place(&last) };
    let membership = Membership::new(vec![peers.keys().copied().collect()], peers)
        .map_err(|error| ReplicationError::group("a group", error))?;
    let membership = StoredMembership::new(Some(raft_id(at)), membership);
    Ok((at, AppliedMark { last: Some(raft_id(at)), membership }.encode()))
}
