//! Fetches a Raft snapshot from a peer before a new replica starts, if this node's disk still holds
//! the data of an earlier replica of the same Raft group.

use std::sync::Arc;

use model::{NodeId, ReplicaId, ShardId};
use storage::log::GroupId;
use storage::{IncomingState, StorageError, Subject};

use super::CHECK_INTERVAL;
use crate::ReplicationError;
use crate::context::Context;
use crate::membership::Membership;
use crate::raft::install;
use crate::shard::catch_up;

/// Returns whether a replica has no log entries yet.
fn is_new_replica(context: &Context, replica: ReplicaId) -> bool {
    context
        .log
        .group_state(GroupId(replica.0))
        .is_ok_and(|state| state.last.is_none())
}

/// Fetches a snapshot for this node's new replica of the meta group if the node's disk still holds
/// the data of an earlier replica.
pub(super) async fn fetch_meta_snapshot_if_needed(
    membership: &Arc<Membership>,
    replica: ReplicaId,
) {
    let context = &membership.context;
    if is_new_replica(context, replica)
        && !context
            .store
            .meta_table()
            .applied_index_and_raft_state()
            .1
            .is_empty()
    {
        fetch_replica_snapshot_with_retry(membership, Subject::Meta, replica, "meta group", || {
            context.peers.peer_ids()
        })
        .await;
    }
}

/// Fetches a snapshot for a new shard replica if this node still has the state of an older replica.
/// Uses prefetched state if there is any.
pub(super) async fn fetch_shard_snapshot_if_needed(
    membership: &Arc<Membership>,
    shard: ShardId,
    replica: ReplicaId,
) {
    let context = &membership.context;
    let adopting = Arc::clone(context);
    let adopted = context
        .raft
        .pool
        .run_blocking(move || adopt_prefetched_snapshot(&adopting, shard, replica))
        .await;
    if let Err(failure) = adopted.and_then(|adopted| Ok(adopted?)) {
        tracing::warn!(shard = shard.0, error = %failure, "failed to use the state that was fetched for a repair");
    }

    if !is_new_replica(context, replica) {
        return;
    }
    let store = Arc::clone(&context.store);
    let opened = context
        .raft
        .pool
        .run_blocking(move || store.get_or_open_shard(shard, replica).map(|_| ()))
        .await;
    // Fetch a snapshot if the shard's data on disk belongs to an earlier replica, and also if it is
    // corrupt: a replica that has never run cannot have written it.
    if let Ok(Err(StorageError::Open { .. } | StorageError::Corrupt { .. })) = opened {
        fetch_replica_snapshot_with_retry(
            membership,
            Subject::Shard(shard),
            replica,
            &format!("shard {shard}"),
            || membership.local.remote_replica_nodes(shard),
        )
        .await;
    }
}

/// Fetches a snapshot of the shard from one of the `sources`, for the replica that will replace a
/// corrupt one. Reuses the intact local day files.
pub(super) async fn prefetch_snapshot_for_shard_repair(
    context: &Context,
    shard: ShardId,
    sources: Vec<NodeId>,
) -> Result<(), String> {
    let dir = context.data_dir.shard_repair_dir(shard);
    let name = format!("shard {shard}");

    let mut reason = format!("no other replica of {name} is intact");
    for source in sources {
        match catch_up::fetch_raft_snapshot_from_peer(
            context,
            Subject::Shard(shard),
            &name,
            &dir,
            source,
        )
        .await
        {
            Ok(_) => return Ok(()),
            Err(failure) => reason = format!("failed to fetch its replacement: {failure}"),
        }
    }
    Err(reason)
}

/// Makes a new replica start from the snapshot that was prefetched for a repair. Deletes that
/// snapshot if it is unusable, as after an interrupted repair. Blocks.
fn adopt_prefetched_snapshot(
    context: &Context,
    shard: ShardId,
    replica: ReplicaId,
) -> Result<(), ReplicationError> {
    let dir = context.data_dir.shard_repair_dir(shard);
    let io_error = |action| ReplicationError::io(dir.display().to_string(), action);
    if !dir.try_exists().map_err(io_error("check existence"))? {
        return Ok(());
    }

    let prefetched = IncomingState::open(&dir, Subject::Shard(shard))?;
    let is_usable = prefetched.is_complete() && is_new_replica(context, replica);
    let Some(position) = install::snapshot_log_id(&prefetched)?.filter(|_| is_usable) else {
        return Ok(prefetched.remove_staging_dir()?);
    };

    let incoming = context.data_dir.incoming_snapshot_dir(replica.0);
    std::fs::rename(&dir, &incoming).map_err(io_error("rename"))?;
    std::fs::File::open(incoming.join(".."))
        .and_then(|parent| parent.sync_all())
        .map_err(io_error("sync"))?;
    install::purge_log_for_snapshot(&context.log, GroupId(replica.0), position)
}

/// Fetches the state of a replica that is not running yet, retrying indefinitely. The replica
/// installs the state when it starts.
async fn fetch_replica_snapshot_with_retry(
    membership: &Arc<Membership>,
    subject: Subject,
    replica: ReplicaId,
    name: &str,
    sources: impl Fn() -> Vec<NodeId>,
) {
    while !membership.should_stop() && !membership.context.is_replica_removed(replica) {
        for node in sources() {
            match fetch_replica_snapshot_from_node(
                &membership.context,
                subject,
                replica,
                name,
                node,
            )
            .await
            {
                Ok(()) => return,
                Err(error) => tracing::info!(%error, "a replica being rebuilt has no state yet"),
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn fetch_replica_snapshot_from_node(
    context: &Arc<Context>,
    subject: Subject,
    replica: ReplicaId,
    name: &str,
    from: NodeId,
) -> Result<(), ReplicationError> {
    let group_error =
        |reason: &dyn std::fmt::Display| ReplicationError::raft_group_error(name, reason);
    let fetched = catch_up::fetch_raft_snapshot_from_peer(
        context,
        subject,
        name,
        &context.data_dir.incoming_snapshot_dir(replica.0),
        from,
    )
    .await;
    let position = install::snapshot_log_id(&fetched.map_err(|error| group_error(&error))?)?;
    let position = position.ok_or_else(|| group_error(&"the fetched state is empty"))?;

    // Purge the log up to the snapshot, which makes the replica install the fetched state at its
    // next start.
    let log = Arc::clone(&context.log);
    let result = context
        .raft
        .pool
        .run_blocking(move || install::purge_log_for_snapshot(&log, GroupId(replica.0), position))
        .await;
    result.map_err(|error| group_error(&error))?
}
