//! Fetches state for new replicas before they start, where this node still holds the state of replicas that it gave up.

use std::sync::Arc;

use model::{NodeId, ReplicaId, ShardId};
use storage::log::GroupId;
use storage::{StorageError, Subject};

use super::CHECK_INTERVAL;
use crate::ReplicationError;
use crate::context::Context;
use crate::membership::Membership;
use crate::raft::install;
use crate::shard::catch_up;

/// Whether a replica has no log of its own yet.
fn is_new(context: &Context, replica: ReplicaId) -> bool {
    context.log.state(GroupId(replica.0)).is_ok_and(|state| state.last.is_none())
}

/// Has a new replica of the meta group begin with state from another node, where this one still has that of an older replica.
pub(super) async fn bring_meta(membership: &Arc<Membership>, replica: ReplicaId) {
    let context = &membership.context;
    if is_new(context, replica) && !context.store.meta().mark().1.is_empty() {
        bring(membership, Subject::Meta, replica, "meta group", || context.peers.nodes()).await;
    }
}

/// The same for a shard.
pub(super) async fn bring_shard(membership: &Arc<Membership>, shard: ShardId, replica: ReplicaId) {
    let context = &membership.context;
    if !is_new(context, replica) {
        return;
    }
    let store = Arc::clone(&context.store);
    let opened = context.raft.pool.run_blocking(move || store.shard(shard, replica).map(|_| ())).await;
    // What is damaged is none of its own either.
    if let Ok(Err(StorageError::Open { .. } | StorageError::Corrupt { .. })) = opened {
        bring(membership, Subject::Shard(shard), replica, &format!("shard {shard}"), || {
            membership.local.others(shard)
        })
        .await;
    }
}

/// Fetches the state of a replica that does not run yet, for as long as it takes; it is taken over when that is started.
async fn bring(
    membership: &Arc<Membership>,
    subject: Subject,
    replica: ReplicaId,
    name: &str,
    sources: impl Fn() -> Vec<NodeId>,
) {
    while !membership.is_over() && !membership.context.is_gone(replica) {
        for node in sources() {
            match bring_from(&membership.context, subject, replica, name, node).await {
                Ok(()) => return,
                Err(error) => tracing::info!(%error, "a replica being rebuilt has no state yet"),
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn bring_from(
    context: &Arc<Context>,
    subject: Subject,
    replica: ReplicaId,
    name: &str,
    from: NodeId,
) -> Result<(), ReplicationError> {
    let failed = |reason: &dyn std::fmt::Display| ReplicationError::group(name, reason);
    let fetched =
        catch_up::fetch(context, subject, name, &context.folder.incoming_dir(replica.0), from).await;
    let at = install::place_of(&fetched.map_err(|error| failed(&error))?)?;
    let at = at.ok_or_else(|| failed(&"the fetched state is empty"))?;
    // From here on the next start of the replica takes it over.
    let log = Arc::clone(&context.log);
    let begun =
        context.raft.pool.run_blocking(move || install::give_up_below(&log, GroupId(replica.0), at)).await;
    begun.map_err(|error| failed(&error))?
}
