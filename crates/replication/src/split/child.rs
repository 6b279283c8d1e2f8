//! The Raft state with which a child starts: a log that is purged up to a membership entry which no
//! leader has proposed, as in a restored cluster. Every node derives the same one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use model::seam::{Clock as _, SystemClock};
use model::{LogIndex, ReplicaId, ShardId};
use storage::log::{GroupId, LogId, Vote, Wal};
use storage::{ChildStart, Shard, Store};

use crate::ReplicationError;
use crate::context::Context;
use crate::meta::split::Split;
use crate::raft::encoding::AppliedMark;
use crate::raft::log_store::{to_raft_log_id, to_wal_log_id};
use crate::raft::target::Target;
use crate::raft::types::{Membership, Peer, StoredMembership};
use crate::shard::LocalShards;

/// The term of a child's first state. Each of its leaders has a later one.
pub(super) const FIRST_TERM: u64 = 1;
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether this node has neither state nor a log of a child's replica.
pub(crate) fn is_unbuilt(store: &Store, log: &Wal, child: ShardId, replica: ReplicaId) -> bool {
    let state = log.group_state(GroupId(replica.0));
    state.is_ok_and(|state| state.last.is_none())
        && matches!(store.local_replica_id(child), Ok(None))
}

/// Stores this node's `replicas` of the children of the frozen `parent`. Blocks.
pub(super) fn build_children(
    store: &Store,
    parent: &Shard,
    split: &Split,
    replicas: [ReplicaId; 2],
) -> Result<(), ReplicationError> {
    let failed = |reason: &dyn std::fmt::Display| {
        ReplicationError::raft_group_error(format!("shard {}", split.parent), reason)
    };
    let index = parent.first_log_index_of_children();
    let first = Some(to_raft_log_id(LogId {
        term: FIRST_TERM,
        index: index.ok_or_else(|| failed(&"it is not frozen"))?.0,
    }));
    let start = |position: usize| {
        let voters = split.voters.iter();
        let peers =
            BTreeMap::from_iter(voters.map(|(node, ids)| (ids[position].0, Peer { node: node.0 })));
        let membership = Membership::new(vec![peers.keys().copied().collect()], peers);
        let mark = AppliedMark {
            last: first,
            membership: StoredMembership::new(first, membership.map_err(|error| failed(&error))?),
        };
        Ok::<_, ReplicationError>(ChildStart {
            replica: replicas[position],
            mark: mark.encode(),
        })
    };
    match store.build_children(parent, &split.children, &[start(0)?, start(1)?])? {
        true => Ok(()),
        false => Err(failed(&"one of its children exists on this node already")),
    }
}

/// Builds the children from what a stopped node has of `parent`, for an offline recovery.
pub(crate) fn freeze_and_build_children(
    store: &Store,
    parent: &Shard,
    split: &Split,
    replicas: [ReplicaId; 2],
) -> Result<(), ReplicationError> {
    let (applied, mark) = parent.applied_raft_state();
    if mark.is_empty() {
        // The recovery reports the children as missing.
        return Ok(());
    }
    let entry = parent.build_split_entry(SystemClock::new().now_ms());
    if !entry.is_empty() {
        parent.apply_entry(LogIndex(applied.0 + 1), &entry, &mark)?;
    }
    build_children(store, parent, split, replicas)
}

/// Returns at once unless `replica` is to be built from a parent on this node. If the split is
/// finished first, the replica starts empty, and gets a snapshot.
pub(crate) async fn wait_until_replica_is_built(
    local: &LocalShards,
    shard: ShardId,
    replica: ReplicaId,
) {
    let context = &local.context;
    let is_waiting = || {
        let cluster = context.cluster.load_full()?;
        let replicas = (cluster.committed_split()?).replicas_to_build(&cluster, context.node)?;
        Some(
            replicas.contains(&replica) && is_unbuilt(&context.store, &context.log, shard, replica),
        )
    };
    let mut changed = local.changed.subscribe();
    while is_waiting() == Some(true) {
        tokio::select! {
            biased;
            _ = changed.changed() => {}
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
}

/// Creates the log of a replica that was built, but has never run. The state comes first, so that
/// a crash cannot leave a log without it. Blocks.
pub(crate) fn begin_log_of_built_replica(
    context: &Context,
    shard: &Arc<Shard>,
    replica: ReplicaId,
) -> Result<(), ReplicationError> {
    if shard.placement_key_range().is_none() {
        return Ok(());
    }
    let group = GroupId(replica.0);
    let stored = Target::Shard(Arc::clone(shard))
        .durable_applied_state()?
        .last;
    let first = (stored.as_ref().map(to_wal_log_id)).filter(|id| id.term == FIRST_TERM);
    // A corrupt log is reported when the group starts.
    let state = context
        .log
        .group_state(group)
        .ok()
        .filter(|it| it.last.is_none());
    let Some((first, state)) = first.zip(state) else {
        return Ok(());
    };

    // The flush of the build may have failed.
    context.store.flush(&[])?;
    if state.vote.is_none() {
        let vote = Vote {
            term: FIRST_TERM,
            voted_for: replica.0,
            committed: false,
        };
        // The purge reports a failure of this write.
        context.log.save_vote(group, vote, Box::new(|_| {}))?;
    }
    Ok(context.log.purge_blocking(group, first)?)
}
