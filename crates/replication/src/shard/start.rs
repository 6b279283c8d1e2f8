//! Starting this node's replicas of shards.

use std::sync::Arc;

use model::{ReplicaId, ShardId};
use storage::Shard;
use storage::log::GroupId;

use crate::ReplicationError;
use crate::raft::group::{Group, InitialMembers};
use crate::raft::target::Target;
use crate::shard::write::ShardHandle;
use crate::shard::{LocalShards, ShardState, catch_up, quarantine};

/// Starts this node's replica of a shard, after its turn, and has it serve; `founders` as in [`Group::start`].
pub(crate) async fn start_shard(
    local: &Arc<LocalShards>,
    shard: ShardId,
    replica: ReplicaId,
    founders: Option<InitialMembers>,
) -> Result<(), ReplicationError> {
    let (group, opened) = start_replica(local, shard, replica, founders).await?;
    match local.quarantine.reason(replica.0) {
        None => serve(local, shard, group, opened).await,
        Some(reason) => {
            local.set(shard, ShardState::Failed(reason));
            drop((group, opened));
            quarantine::cure(local, shard, replica).await;
            Ok(())
        }
    }
}

/// Starts a replica that serves nothing yet.
pub(crate) async fn start_replica(
    local: &Arc<LocalShards>,
    shard: ShardId,
    replica: ReplicaId,
    founders: Option<InitialMembers>,
) -> Result<(Arc<Group>, Arc<Shard>), ReplicationError> {
    let name = format!("shard {shard}");
    let failed = |reason: &dyn std::fmt::Display| ReplicationError::group(&name, reason);
    // Closed never: the semaphore lives as long as the node.
    let turn = local.turns.acquire().await.map_err(|error| failed(&error))?;
    if local.context.is_gone(replica) {
        return Err(failed(&"it has left this node"));
    }
    let (store, finishing) = (Arc::clone(&local.context.store), Arc::clone(&local.context));
    let opened = local.context.raft.pool.run_blocking(move || {
        // State that was fetched and not taken over before the last stop comes first.
        catch_up::finish(&finishing, storage::Subject::Shard(shard), replica)?;
        store.shard(shard, replica).map_err(ReplicationError::from)
    });
    let opened = opened.await.map_err(|error| failed(&error))??;
    let target = Target::Shard(Arc::clone(&opened));
    let group = Group::start(&local.context.raft, name.clone(), GroupId(replica.0), target, founders).await?;
    if let Some(reason) = local.quarantine.reason(replica.0) {
        group.raft().runtime_config().elect(false);
        opened.withhold(Some(reason));
    }
    local.context.groups.write().insert(replica.0, Arc::clone(&group));
    drop(turn);
    Ok((group, opened))
}

/// Has a replica serve, once it has caught up.
pub(crate) async fn serve(
    local: &Arc<LocalShards>,
    shard: ShardId,
    group: Arc<Group>,
    opened: Arc<Shard>,
) -> Result<(), ReplicationError> {
    // It takes as long as it takes: an election without a majority, or history to be fetched.
    let caught_up = group.wait_caught_up().await;
    caught_up.map_err(|error| ReplicationError::group(group.name.clone(), error))?;
    let (waiting, clock) = (Arc::clone(&local.waiting), Arc::clone(&local.context.clock));
    let data = &local.context.raft.data;
    let handle = ShardHandle::start(shard, group, opened, &local.context.config, waiting, clock, data);
    local.set(shard, ShardState::Ready(handle));
    Ok(())
}
