//! Starts this node's shard replicas and puts them into service once they have caught up.

use std::sync::Arc;

use model::{ReplicaId, ShardId};
use storage::Shard;
use storage::log::GroupId;

use crate::ReplicationError;
use crate::context::Context;
use crate::data_dir::salvaged::SALVAGED_REASON;
use crate::raft::group::{Group, InitialMembers};
use crate::raft::target::Target;
use crate::shard::write::ShardHandle;
use crate::shard::{LocalShards, ShardState, catch_up, quarantine};

/// Starts this node's replica of a shard and puts it into service, rebuilding it first if it is
/// quarantined. `initial_members` is passed to [`Group::start`].
pub(crate) async fn start_shard(
    local: &Arc<LocalShards>,
    shard: ShardId,
    replica: ReplicaId,
    initial_members: Option<InitialMembers>,
) -> Result<(), ReplicationError> {
    let (group, opened_shard) = start_replica(local, shard, replica, initial_members).await?;
    match local.quarantine.quarantine_reason(replica.0) {
        None => serve_replica_when_caught_up(local, shard, group, opened_shard).await,
        Some(reason) => {
            local.set_shard_state(shard, ShardState::Failed(reason));
            drop((group, opened_shard));
            quarantine::rebuild_quarantined_replica(local, shard, replica).await;
            Ok(())
        }
    }
}

/// Opens a replica and starts its Raft group, without serving reads or writes yet.
pub(crate) async fn start_replica(
    local: &Arc<LocalShards>,
    shard: ShardId,
    replica: ReplicaId,
    initial_members: Option<InitialMembers>,
) -> Result<(Arc<Group>, Arc<Shard>), ReplicationError> {
    let name = format!("shard {shard}");
    let to_group_error =
        |reason: &dyn std::fmt::Display| ReplicationError::raft_group_error(&name, reason);

    // Acquiring a replay permit cannot fail: the semaphore is never closed and lives as long as the
    // node.
    let permit = local
        .replay_permits
        .acquire()
        .await
        .map_err(|error| to_group_error(&error))?;
    if local.context.is_replica_removed(replica) {
        return Err(to_group_error(&"it has left this node"));
    }

    if (local.context.data_dir.salvaged_replicas()?).contains(&replica.0) {
        return Err(ReplicationError::Corrupt {
            group: name.clone(),
            reason: SALVAGED_REASON.to_owned(),
        });
    }

    let store = Arc::clone(&local.context.store);
    let context = Arc::clone(&local.context);
    let opened = local.context.raft.pool.run_blocking(move || {
        // First install a snapshot that was fetched but not installed before the last shutdown.
        catch_up::finish_interrupted_snapshot_install(
            &context,
            storage::Subject::Shard(shard),
            replica,
        )?;
        let opened = store.get_or_open_shard(shard, replica)?;
        crate::split::begin_log_of_built_replica(&context, &opened, replica)?;
        Ok::<_, ReplicationError>(opened)
    });
    let opened = opened.await.map_err(|error| to_group_error(&error))??;

    let target = Target::Shard(Arc::clone(&opened));
    let group = Group::start(
        &local.context.raft,
        name.clone(),
        GroupId(replica.0),
        target,
        initial_members,
    )
    .await?;
    if let Some(reason) = local.quarantine.quarantine_reason(replica.0) {
        group.allow_elections(false);
        opened.set_read_rejection_reason(Some(reason));
    }
    if !register_unless_removed(&local.context, &group) {
        discard_group(&local.context, &group).await?;
        return Err(to_group_error(&"it has left this node"));
    }
    drop(permit);
    Ok((group, opened))
}

/// Checks under the lock, so that a concurrent removal either finds the group or is seen here.
fn register_unless_removed(context: &Context, group: &Arc<Group>) -> bool {
    let mut groups = context.groups.write();
    let is_placed = !context.is_replica_removed(ReplicaId(group.id.0));
    if is_placed {
        groups.insert(group.id.0, Arc::clone(group));
    }
    is_placed
}

/// Stops the group of a replica that was removed while it started, and deletes its log.
async fn discard_group(context: &Context, group: &Group) -> Result<(), ReplicationError> {
    group.stop_and_drain(&context.raft.pool).await;
    // The removal must be durable before the replica's vote is deleted.
    let store = Arc::clone(&context.store);
    let flush = move || store.meta_table().flush();
    let flushed = context.raft.pool.run_blocking(flush).await;
    flushed.map_err(|error| ReplicationError::raft_group_error(&group.name, error))??;
    Ok(context.log.remove_group(group.id, Box::new(|_| {}))?)
}

/// Waits until a replica has caught up, then puts it into service.
pub(crate) async fn serve_replica_when_caught_up(
    local: &Arc<LocalShards>,
    shard: ShardId,
    group: Arc<Group>,
    opened_shard: Arc<Shard>,
) -> Result<(), ReplicationError> {
    // Wait for the catch-up without a timeout: the group may lack a quorum for an election, or have
    // history to fetch.
    let caught_up = group.wait_caught_up().await;
    caught_up.map_err(|error| ReplicationError::raft_group_error(group.name.clone(), error))?;

    let handle = ShardHandle::spawn_write_proposer(shard, group, opened_shard, local);
    local.set_shard_state(shard, ShardState::Ready(handle));
    Ok(())
}
