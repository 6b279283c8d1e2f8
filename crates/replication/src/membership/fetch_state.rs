//! Fetches state for new replicas before they start, where this node still holds the state of replicas that it gave up.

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
    let adopting = Arc::clone(context);
    let adopted = context.raft.pool.run_blocking(move || adopt_prefetched(&adopting, shard, replica)).await;
    if let Err(failure) = adopted.and_then(|adopted| Ok(adopted?)) {
        tracing::warn!(shard = shard.0, %failure, "failed to use the state that was fetched for a repair");
    }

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

/// Fetches the state for the successor of a corrupt replica from one of the `sources`, reusing the intact local day files.
pub(super) async fn prefetch(context: &Context, shard: ShardId, sources: Vec<NodeId>) -> Result<(), String> {
    let dir = context.folder.repair_dir(shard);
    let name = format!("shard {shard}");

    let mut reason = format!("no other replica of {name} is intact");
    for source in sources {
        match catch_up::fetch(context, Subject::Shard(shard), &name, &dir, source).await {
            Ok(_) => return Ok(()),
            Err(failure) => reason = format!("failed to fetch its replacement: {failure}"),
        }
    }
    Err(reason)
}

/// Makes a new replica start from prefetched state, and deletes what an interrupted repair has left. Blocks.
fn adopt_prefetched(context: &Context, shard: ShardId, replica: ReplicaId) -> Result<(), ReplicationError> {
    let dir = context.folder.repair_dir(shard);
    let failed = |action| ReplicationError::io(dir.display().to_string(), action);
    if !dir.try_exists().map_err(failed("check existence"))? {
        return Ok(());
    }

    let prefetched = IncomingState::open(&dir, Subject::Shard(shard))?;
    let is_usable = prefetched.is_complete() && is_new(context, replica);
    let Some(position) = install::place_of(&prefetched)?.filter(|_| is_usable) else {
        return Ok(prefetched.remove()?);
    };

    let incoming = context.folder.incoming_dir(replica.0);
    std::fs::rename(&dir, &incoming).map_err(failed("rename"))?;
    std::fs::File::open(incoming.join("..")).and_then(|parent| parent.sync_all()).map_err(failed("sync"))?;
    install::give_up_below(&context.log, GroupId(replica.0), position)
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
