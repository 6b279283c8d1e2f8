//! Disaster recovery: on an operator's request, turns a node whose peers are lost into a cluster of
//! its own.
//!
//! The node treats its whole Raft log as committed and becomes the only member of a cluster with a
//! new id. A locally constructed membership entry makes it the only voter of each Raft group, as in
//! a snapshot ([`super::snapshot`]). It and the nodes of the old cluster reject each other, so the
//! two histories never mix. Data that only the others had is lost.
//!
//! Recovery works in place. A marker file prevents a node from starting in the directory until
//! recovery has run to its end.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use model::seam::SystemClock;
use model::{LogIndex, NodeId, ReplicaId, ShardId};
use prometheus_client::registry::Registry;
use storage::log::{GroupId, LogId, Vote, Wal};
use storage::{Store, StoreConfig};

use crate::data_dir::{DataDir, Identity, MembershipState, random_nonzero_id};
use crate::meta::members::NodeFacts;
use crate::meta::{self, Cluster};
use crate::raft::apply::{ApplyJob, ApplyPool};
use crate::raft::encoding::AppliedMark;
use crate::raft::log_store::{from_wal_entry, to_raft_log_id, to_wal_log_id};
use crate::raft::target::Target;
use crate::raft::types::{Membership, Peer, StoredMembership};
use crate::{Replication, ReplicationConfig, ReplicationError};

/// The number of bytes of the Raft log that recovery reads and applies in one batch.
const READ_BYTES: usize = 1 << 20;

impl Replication {
    /// Turns the stopped node in the data directory of `config` into a single-node cluster,
    /// regardless of the other nodes of its cluster. Returns sentences that describe what was done
    /// and which data may be missing. An interrupted recovery can be repeated.
    pub fn recover_as_single_node_cluster(
        config: &ReplicationConfig,
    ) -> Result<Vec<String>, ReplicationError> {
        let data_dir = DataDir::open_to_recover(&config.data_dir)?;
        let reject = |reason: &str| data_dir.data_dir_rejected_error(reason);
        let identity = data_dir.identity();
        let MembershipState::Member { meta_replica, .. } = identity.membership else {
            return Err(reject(
                "it belongs to no cluster; there is nothing to recover",
            ));
        };

        let mut registry = Registry::default();
        let log = Wal::open(
            data_dir.wal_files()?,
            config.log.clone(),
            Arc::new(SystemClock::new()),
            &mut registry,
        )?;
        let store_config = StoreConfig {
            log: Some(Arc::clone(&log)),
            ..config.store.clone()
        };
        let store = Store::open(&data_dir.database_dir(), store_config, &mut registry)?;

        let pool = ApplyPool::start(1)?;
        let meta = Target::Meta(Arc::clone(&store));
        apply_unapplied_raft_log_entries(&log, &pool, &meta, meta_replica, "the meta group")?;
        let cluster = meta::read_cluster_state(store.meta_table())?
            .ok_or_else(|| reject("it holds no cluster state: this node had only just joined"))?;
        let can_start = !data_dir.is_recovering()? && data_dir.salvaged_replicas()?.is_empty();
        if cluster.members.len() == 1 && can_start {
            return Err(reject(
                "its node is already the only member of its cluster: start it",
            ));
        }

        data_dir.set_recovering(true)?;
        let (mut report, survivors) = replay_raft_logs_of_local_shards(
            &data_dir,
            &identity,
            &cluster,
            &store,
            &log,
            &pool,
            meta_replica,
        )?;
        create_single_node_cluster(
            &identity,
            &cluster,
            &store,
            &log,
            survivors,
            meta_replica,
            &data_dir,
        )?;
        pool.stop();
        log.close()?;
        data_dir.retain_salvaged(|_| false)?;
        data_dir.set_recovering(false)?;

        let names = |keep: &dyn Fn(&NodeId) -> bool| {
            let kept = cluster.members.iter().filter(|(node, _)| keep(node));
            let mut names: Vec<&str> = kept.map(|(_, member)| member.name.as_str()).collect();
            names.sort_unstable();
            names.join(", ")
        };
        let own_name = names(&|node| *node == identity.node);
        let other_names = names(&|node| *node != identity.node);

        report.insert(
            0,
            format!(
                "node {own_name} is now a single-node cluster, with one replica of each shard; start it as before"
            ),
        );
        report.push(
            "the cluster has a new id, so give its backups a new directory or prefix".to_owned(),
        );
        if !other_names.is_empty() {
            report.push(format!(
                "data that only {other_names} had is missing: the newest samples, which this node had not received when it last ran"
            ));
            report.push(format!(
                "{other_names} can never rejoin with their data: to grow the cluster again, start nodes with empty data directories"
            ));
        }
        Ok(report)
    }
}

/// A shard of the recovered cluster, with its local replica if there is one.
struct RecoveredShard {
    shard: ShardId,
    /// The local replica. `None` if this node has none, in which case the shard starts empty.
    replica: Option<ReplicaId>,
}

/// Replays the whole Raft log of each local shard. Returns the lines of the recovery report for the
/// operator, and all shards with their surviving replicas.
fn replay_raft_logs_of_local_shards(
    data_dir: &DataDir,
    identity: &Identity,
    cluster: &Cluster,
    store: &Arc<Store>,
    log: &Arc<Wal>,
    pool: &ApplyPool,
    meta_replica: u64,
) -> Result<(Vec<String>, Vec<RecoveredShard>), ReplicationError> {
    let recorded_replica = cluster
        .members
        .get(&identity.node)
        .map(|member| member.meta_replica);
    if recorded_replica != Some(meta_replica) {
        return Err(data_dir.data_dir_rejected_error(
            "its replicas were being rebuilt because its data was stale: recover another node, or restore a snapshot",
        ));
    }

    let local_replicas: BTreeMap<ShardId, ReplicaId> = cluster
        .replicas_on(identity.node)
        .into_iter()
        .map(|(shard, replica, _)| (shard, replica))
        .collect();
    if let Some(split) = cluster.committed_split()
        && let Some(replica) = local_replicas.get(&split.parent)
        && let Some(children) = split.replicas_to_build(cluster, identity.node)
        && crate::split::is_unbuilt(store, log, split.children[0].id, children[0])
    {
        let parent = store.get_or_open_shard(split.parent, *replica)?;
        let (target, name) = (
            Target::Shard(Arc::clone(&parent)),
            format!("shard {}", split.parent),
        );
        apply_unapplied_raft_log_entries(log, pool, &target, replica.0, &name)?;
        crate::split::freeze_and_build_children(store, &parent, split, children)?;
    }

    let mut report = Vec::new();
    let mut survivors = Vec::new();
    for shard in cluster.map.all_shards() {
        let mut survivor = RecoveredShard {
            shard,
            replica: None,
        };
        if let Some(replica) = local_replicas.get(&shard) {
            let target = Target::Shard(store.get_or_open_shard(shard, *replica)?);
            let uncommitted = apply_unapplied_raft_log_entries(
                log,
                pool,
                &target,
                replica.0,
                &format!("shard {shard}"),
            )?;
            if target.last_applied_state()?.last.is_some() {
                survivor.replica = Some(*replica);
            }
            if uncommitted > 0 {
                report.push(format!(
                    "shard {shard}: the last {uncommitted} log entries may never have been acknowledged; they are kept"
                ));
            }
        }

        if survivor.replica.is_none() {
            report.push(format!(
                "shard {shard}: this node had NO REPLICA of it: all its data is missing, and it starts empty"
            ));
            if super::lost_shards::has_cold_objects(store.meta_table(), cluster)? {
                report.push(format!(
                    "shard {shard}: do not delete cold/{0:016x}/, which has its cold days. `isobar tsdb cold recover --cluster={0:016x}` \
                     makes a second cluster of them, from which you can import",
                    cluster.id
                ));
            }
        }
        survivors.push(survivor);
    }
    Ok((report, survivors))
}

/// Applies the log entries that `target` has not applied yet. Returns how many of them were not
/// known to be committed.
fn apply_unapplied_raft_log_entries(
    log: &Arc<Wal>,
    pool: &ApplyPool,
    target: &Target,
    replica: u64,
    name: &str,
) -> Result<u64, ReplicationError> {
    let failed = |reason: &dyn std::fmt::Display| ReplicationError::raft_group_error(name, reason);
    let state = log.group_state(GroupId(replica)).map_err(|error| {
        failed(&format!(
            "{error}; run `isobar tsdb salvage` on the directory, then try again"
        ))
    })?;

    let last = state.last.map_or(0, |last| last.index);
    let committed_index = state.committed.map_or(0, |committed| committed.index);
    let mut mark = target.last_applied_state()?;
    let first = mark.last.as_ref().map_or(0, |last| last.index() + 1);
    let mut next_index = first.max(state.first);
    if mark.last.is_some() && next_index > first && first <= last {
        return Err(failed(&format!(
            "its log begins at entry {next_index}, and its state ends before entry {first}"
        )));
    }

    while next_index <= last && state.last.is_some() {
        let read = log.read_entries(GroupId(replica), next_index, last + 1, READ_BYTES)?;
        let entries = read
            .into_iter()
            .map(|entry| Ok((from_wal_entry(entry)?, None)));
        let entries: VecDeque<_> = entries
            .collect::<std::io::Result<_>>()
            .map_err(|error| failed(&error))?;
        if entries.is_empty() {
            break;
        }

        next_index += entries.len() as u64;
        let (done, wait) = tokio::sync::oneshot::channel();
        pool.submit_apply_job(
            replica,
            ApplyJob {
                target: target.clone(),
                mark,
                entries,
                done,
            },
        );
        let applied = wait.blocking_recv().map_err(|error| failed(&error))?;
        mark = applied.map_err(|unapplied| failed(&unapplied.error))?;
    }

    Ok(last.saturating_sub(committed_index.max(first.saturating_sub(1))))
}

/// Makes this node the only member of a new cluster, and each of its replicas the only member of
/// its Raft group.
fn create_single_node_cluster(
    identity: &Identity,
    cluster: &Cluster,
    store: &Arc<Store>,
    log: &Arc<Wal>,
    survivors: Vec<RecoveredShard>,
    meta_replica: u64,
    data_dir: &DataDir,
) -> Result<(), ReplicationError> {
    let node = NodeId(random_nonzero_id());
    let cluster_id = random_nonzero_id();
    let mut next_replica = cluster.next_replica;
    let mut replicas = BTreeMap::new();
    let mut log_starts = Vec::new();
    let mut shards = Vec::new();
    for RecoveredShard { shard, replica } in survivors {
        let Some(replica) = replica else {
            replicas.insert(shard, ReplicaId(next_replica));
            next_replica += 1;
            continue;
        };

        replicas.insert(shard, replica);
        let handle = store.get_or_open_shard(shard, replica)?;
        let (log_id, mark) =
            build_raft_state_with_sole_voter(&Target::Shard(Arc::clone(&handle)), replica, node)?;
        handle.advance_applied_raft_state(LogIndex(log_id.index), &mark);
        log_starts.push((replica, log_id));
        shards.push(handle);
    }

    let (log_id, mark) = build_raft_state_with_sole_voter(
        &Target::Meta(Arc::clone(store)),
        ReplicaId(meta_replica),
        node,
    )?;
    log_starts.push((ReplicaId(meta_replica), log_id));
    let mut member = cluster
        .members
        .get(&identity.node)
        .cloned()
        .unwrap_or_default();
    member.facts = NodeFacts::default();
    let writes = meta::meta_writes_to_become_single_node(
        cluster,
        cluster_id,
        node,
        &member,
        &replicas,
        next_replica,
    );
    store
        .meta_table()
        .apply_writes(LogIndex(log_id.index), &writes, &mark)?;
    store.flush(&shards)?;

    for (replica, log_id) in &log_starts {
        let vote = Vote {
            term: log_id.term,
            voted_for: replica.0,
            committed: false,
        };
        log.save_vote(GroupId(replica.0), vote, Box::new(|_| {}))?;
        log.purge_blocking(GroupId(replica.0), *log_id)?;
    }

    let membership_state = MembershipState::Member {
        cluster_id,
        meta_replica,
    };
    data_dir.set_identity(Identity {
        node,
        membership: membership_state,
        ..identity.clone()
    })
}

/// Builds a Raft membership entry that makes `replica` the only voter and follows the last entry
/// applied to the state machine `target`. Returns its log id and the encoded [`AppliedMark`] (last
/// log id and membership) after applying it.
fn build_raft_state_with_sole_voter(
    target: &Target,
    replica: ReplicaId,
    node: NodeId,
) -> Result<(LogId, Vec<u8>), ReplicationError> {
    build_raft_state_with_voters(target, [(replica, node)])
}

/// Builds a Raft membership entry with these `voters` that follows the last entry applied to the
/// state machine `target`. Returns its log id and the encoded [`AppliedMark`] (last log id and
/// membership) after applying it.
pub(super) fn build_raft_state_with_voters(
    target: &Target,
    voters: impl IntoIterator<Item = (ReplicaId, NodeId)>,
) -> Result<(LogId, Vec<u8>), ReplicationError> {
    let peers: BTreeMap<u64, Peer> = voters
        .into_iter()
        .map(|(replica, node)| (replica.0, Peer { node: node.0 }))
        .collect();
    let last = target.last_applied_state()?.last;
    let last = last.ok_or_else(|| {
        ReplicationError::raft_group_error("a group", "it has applied nothing yet")
    })?;
    let log_id = LogId {
        index: last.index() + 1,
        ..to_wal_log_id(&last)
    };
    let membership = Membership::new(vec![peers.keys().copied().collect()], peers)
        .map_err(|error| ReplicationError::raft_group_error("a group", error))?;
    let membership = StoredMembership::new(Some(to_raft_log_id(log_id)), membership);
    Ok((
        log_id,
        AppliedMark {
            last: Some(to_raft_log_id(log_id)),
            membership,
        }
        .encode(),
    ))
}
