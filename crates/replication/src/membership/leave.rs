//! Closes replicas that have left this node and deletes their data.
//!
//! A replica's record is removed from the meta state only after its group has dropped it, and ids are never reused, so
//! removal is final. The check runs on every state change, which also recovers from a crash at any step. The removal is
//! persisted on this node before any data is deleted: otherwise a start from an older state would mistake the empty replica
//! for a new one and let it vote.

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{Failure, ReplicaId, ShardId};
use storage::log::GroupId;

use crate::membership::Membership;
use crate::metrics::ShardLabel;
use crate::shard::compare;

/// Closes and deletes what left this node, each copy in the background, one at a time each.
pub(super) fn look(membership: &Arc<Membership>) {
    let context = &membership.context;
    let Some(cluster) = context.cluster.load_full() else { return };
    let here = cluster.replicas_on(context.node);
    let elsewhere =
        cluster.map.all_shards().into_iter().filter(|shard| here.iter().all(|(id, ..)| id != shard));
    // Where another copy has the place, that takes over what is stored (`bring`), unless this one is in use.
    let stored = elsewhere.filter_map(|shard| Some((shard, context.store.replica_of(shard).ok()??)));
    let gone: BTreeMap<ShardId, ReplicaId> =
        context.store.open_replicas().into_iter().chain(stored).collect();
    for (shard, replica) in gone.into_iter().filter(|(_, replica)| cluster.is_gone(*replica)) {
        if !membership.leaving.lock().insert(shard) {
            continue;
        }
        let membership = Arc::clone(membership);
        context.raft.data.spawn(async move {
            if let Err(failure) = close(&membership, shard, replica).await {
                tracing::warn!(shard = shard.0, %failure, "failed to delete a replica that left this node");
            }
            membership.leaving.lock().remove(&shard);
            if let Some(cluster) = membership.context.cluster.load_full() {
                // It may be placed here again.
                membership.start_replicas(&cluster);
            }
        });
    }
    // From here on this node asks others for them.
    membership.local.shards.write().retain(|shard, _| here.iter().any(|(id, ..)| id == shard));
}

async fn close(membership: &Arc<Membership>, shard: ShardId, replica: ReplicaId) -> Result<(), Failure> {
    let (context, local) = (&membership.context, &membership.local);
    local.shards.write().remove(&shard);
    let running = context.groups.read().get(&replica.0).cloned();
    if let Some(group) = running {
        let _one = group.catching_up().lock().await;
        context.groups.write().remove(&replica.0);
        group.end(&context.raft.pool).await;
    }
    let (store, name) = (Arc::clone(&context.store), context.me.name.clone());
    let removed = context.raft.pool.run_blocking(move || {
        store.meta().flush()?;
        store.remove(shard, replica, &format!("shard {shard} has left node {name}: retry the request"))
    });
    removed.await??;
    context
        .log
        .forget(GroupId(replica.0), Box::new(|_| {}))
        .map_err(|error| Failure::internal(error.to_string()))?;
    // A successor on this node starts from the state that was fetched for the repair.
    let has_successor = context.nodes_of(shard).contains(&context.node);
    let repair_dir = (!has_successor).then(|| context.folder.repair_dir(shard));
    for dir in repair_dir.into_iter().chain([context.folder.incoming_dir(replica.0)]) {
        match std::fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(Failure::internal(format!("failed to remove {}: {error}", dir.display())));
            }
            _ => {}
        }
    }
    local.quarantine.forget(replica.0).map_err(|error| Failure::internal(error.to_string()))?;
    compare::note_metrics(local);
    let label = ShardLabel { shard: shard.0 };
    context.metrics.lag.remove(&label);
    context.metrics.terms.remove(&label);
    context.metrics.left.inc();
    local.note_change();
    tracing::info!(shard = shard.0, replica = replica.0, "a replica has left this node; deleted its data");
    Ok(())
}
