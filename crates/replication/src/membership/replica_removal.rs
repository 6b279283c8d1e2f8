//! Closes replicas that have left this node and deletes their data.
//!
//! A replica's record is removed from the meta state only after its group has dropped it, and ids
//! are never reused, so removal is final. The check runs on every state change, which also recovers
//! from a crash at any step. The removal is persisted on this node before any data is deleted:
//! otherwise a start from an older state would mistake the empty replica for a new one and let it
//! vote.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Failure, ReplicaId, ShardId};
use storage::log::GroupId;

use crate::membership::Membership;
use crate::metrics::ShardLabel;
use crate::shard::state_comparison;

/// Closes and deletes the replicas that have left this node, in the background, with at most one
/// task per shard.
pub(super) fn delete_replicas_moved_off_this_node(membership: &Arc<Membership>) {
    let context = &membership.context;
    let Some(cluster) = context.cluster.load_full() else {
        return;
    };
    let local_replicas = cluster.replicas_on(context.node);
    // This includes the shards that have been split.
    let elsewhere = (1..=cluster.map.newest_shard().0)
        .map(ShardId)
        .filter(|shard| local_replicas.iter().all(|(id, ..)| id != shard));
    // Consider stored data only of shards that are no longer placed on this node, because a new
    // replica of the same shard takes over the data of the removed one (see `fetch_state`). A
    // removed replica that is still open is always deleted.
    let stored =
        elsewhere.filter_map(|shard| Some((shard, context.store.local_replica_id(shard).ok()??)));
    let candidates: BTreeMap<ShardId, ReplicaId> = context
        .store
        .list_open_replicas()
        .into_iter()
        .chain(stored)
        .collect();

    for (shard, replica) in candidates
        .into_iter()
        .filter(|(_, replica)| cluster.is_replica_removed(*replica))
    {
        if !membership.leaving.lock().insert(shard) {
            continue;
        }
        let membership = Arc::clone(membership);
        context.raft.data_runtime.spawn(async move {
            if let Err(failure) = close_and_delete_replica(&membership, shard, replica).await {
                tracing::warn!(shard = shard.0, error = %failure, "failed to delete a replica that left this node");
            }
            membership.leaving.lock().remove(&shard);
            if let Some(cluster) = membership.context.cluster.load_full() {
                // Start any new replica, because the shard may have been placed on this node again
                // in the meantime.
                membership.start_replicas(&cluster);
            }
        });
    }

    // Drop the shards that no longer have a local replica, so that requests for them are forwarded
    // to other nodes.
    membership
        .local
        .shards
        .write()
        .retain(|shard, _| local_replicas.iter().any(|(id, ..)| id == shard));
}

async fn close_and_delete_replica(
    membership: &Arc<Membership>,
    shard: ShardId,
    replica: ReplicaId,
) -> Result<(), Failure> {
    let context = &membership.context;
    let local = &membership.local;
    local.shards.write().remove(&shard);
    let running = context.groups.read().get(&replica.0).cloned();
    if let Some(group) = running {
        let _guard = group.catch_up_lock().lock().await;
        context.groups.write().remove(&replica.0);
        group.stop_and_drain(&context.raft.pool).await;
    }

    let store = Arc::clone(&context.store);
    let name = context.local_node.name.clone();
    let removed = context.raft.pool.run_blocking(move || {
        store.meta_table().flush()?;
        store.remove_replica(
            shard,
            replica,
            &format!("shard {shard} has left node {name}: retry the request"),
        )
    });
    removed.await??;
    context
        .log
        .remove_group(GroupId(replica.0), Box::new(|_| {}))
        .map_err(|error| Failure::internal(error.to_string()))?;

    // Keep the shard's repair directory if a new replica replaces this one on this node, because
    // the new one starts from the shard data that was fetched into it.
    let has_successor = context.replica_nodes(shard).contains(&context.node);
    let repair_dir = (!has_successor).then(|| context.data_dir.shard_repair_dir(shard));
    for dir in repair_dir
        .into_iter()
        .chain([context.data_dir.incoming_snapshot_dir(replica.0)])
    {
        match std::fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(Failure::internal(format!(
                    "failed to remove {}: {error}",
                    dir.display()
                )));
            }
            _ => {}
        }
    }

    local
        .quarantine
        .remove_quarantine_record(replica.0)
        .map_err(|error| Failure::internal(error.to_string()))?;
    state_comparison::update_diverged_replica_metrics(local);
    let label = ShardLabel { shard: shard.0 };
    context.metrics.lag.remove(&label);
    context.metrics.terms.remove(&label);
    context.metrics.replicas_moved_away.inc();

    local.notify_group_state_change();
    tracing::info!(
        shard = shard.0,
        replica = replica.0,
        "a replica has left this node; deleted its data"
    );
    Ok(())
}
