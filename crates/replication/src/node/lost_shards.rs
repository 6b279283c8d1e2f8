//! Starts a shard that has lost all its replicas with its days in cold storage.
//!
//! The recovery marks the shard's new replica, which then waits. The `cold_storage` crate stages a
//! state for it, and records that in the mark. Until the replica has started, the collector's surveys
//! are incomplete and the manifest is not rewritten, so the bucket stays as it is. The mark lasts as
//! long, so that the recovery does not take the shard for lost again.

use std::path::PathBuf;
use std::sync::Arc;

use model::{Failure, LogIndex, ReplicaId, ShardId};
use storage::log::{GroupId, Vote};
use storage::{IncomingState, MetaTable, MetaWrite, StorageError, Subject};

use super::recover_offline::build_raft_state_with_voters;
use super::{Replication, snapshot_pins};
use crate::ReplicationError;
use crate::context::Context;
use crate::coordination::prefixed_coordination_store_key;
use crate::error::RETRY_AFTER;
use crate::meta::Cluster;
use crate::raft::command::Command;
use crate::raft::target::Target;

/// A replica on this node that waits for the cold days of its shard.
#[derive(Clone, Copy, Debug)]
pub struct LostShard {
    /// The shard.
    pub shard: ShardId,
    replica: ReplicaId,
}

/// The value of a mark once the state is staged. It is empty before.
const STAGED: &[u8] = b"staged";

fn mark_key(replica: ReplicaId) -> Vec<u8> {
    prefixed_coordination_store_key(format!("cold/lost-shards/{}", replica.0).as_bytes())
}

fn staging_dir(context: &Context, replica: ReplicaId) -> PathBuf {
    (context.data_dir.incoming_snapshot_dir(replica.0)).with_extension("cold")
}

pub(super) fn has_cold_objects(table: &MetaTable, cluster: &Cluster) -> Result<bool, StorageError> {
    let catalog = format!("cold/{:016x}/files/", cluster.id);
    let entries = table.scan_by_prefix(&prefixed_coordination_store_key(catalog.as_bytes()))?;
    Ok(!entries.is_empty())
}

/// Returns the marks for the next `count` replicas of `cluster`.
pub(super) fn mark_next_replicas(
    cluster: &Cluster,
    count: usize,
) -> impl Iterator<Item = MetaWrite> {
    (cluster.next_replica..)
        .take(count)
        .map(|replica| MetaWrite::Put {
            key: mark_key(ReplicaId(replica)),
            value: Vec::new(),
        })
}

pub(super) fn is_marked(context: &Context, replica: ReplicaId) -> Result<bool, StorageError> {
    Ok(context
        .store
        .meta_table()
        .get(&mark_key(replica))?
        .is_some())
}

fn needs_staging(context: &Context, replica: ReplicaId) -> Result<bool, StorageError> {
    let mark = context.store.meta_table().get(&mark_key(replica))?;
    Ok(mark.is_some_and(|mark| mark != STAGED))
}

async fn commit(context: &Context, write: MetaWrite) -> Result<(), Failure> {
    let command = Command {
        conditions: Vec::new(),
        writes: vec![write],
    };
    context.commit_meta_command(&command).await.map(drop)
}

fn has_never_run(context: &Context, replica: ReplicaId) -> bool {
    (context.log.group_state(GroupId(replica.0))).is_ok_and(|state| state.last.is_none())
}

/// Returns at once, unless a recovery has placed `replica` for a shard with cold days.
pub(crate) async fn wait_for_cold_days(context: &Arc<Context>, shard: ShardId, replica: ReplicaId) {
    while has_never_run(context, replica) && !context.is_replica_removed(replica) {
        let task_context = Arc::clone(context);
        let install = move || match needs_staging(&task_context, replica)? {
            true => Ok(false),
            false => install_staged_state(&task_context, shard, replica).map(|()| true),
        };
        let installed = context.raft.pool.run_blocking(install).await;
        match installed.and_then(|installed| Ok(installed?)) {
            Ok(true) => return,
            Ok(false) => {}
            Err(failure) => {
                tracing::error!(%shard, error = %failure, "failed to install the cold days of a lost shard; retrying")
            }
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// The log comes last, so that after a crash the state is installed again. Blocks.
fn install_staged_state(
    context: &Context,
    shard: ShardId,
    replica: ReplicaId,
) -> Result<(), ReplicationError> {
    let (dir, subject) = (staging_dir(context, replica), Subject::Shard(shard));
    if !(dir.try_exists()).map_err(ReplicationError::io(dir.display().to_string(), "read"))? {
        return Ok(());
    }
    let incoming = IncomingState::open(&dir, subject)?;
    if incoming.is_complete() {
        context
            .store
            .install_snapshot(subject, replica, &incoming)?;
        let opened = context.store.get_or_open_shard(shard, replica)?;
        let target = Target::Shard(Arc::clone(&opened));
        let (start, mark) = build_raft_state_with_voters(&target, [(replica, context.node)])?;
        opened.advance_applied_raft_state(LogIndex(start.index), &mark);
        context.store.flush(&[opened])?;

        let (group, vote) = (
            GroupId(replica.0),
            Vote {
                term: start.term,
                voted_for: replica.0,
                committed: false,
            },
        );
        // The purge reports a failure of this write.
        context.log.save_vote(group, vote, Box::new(|_| {}))?;
        context.log.purge_blocking(group, start)?;
    }
    Ok(incoming.remove_staging_dir()?)
}

impl Replication {
    /// Returns this node's replicas that wait for the cold days of their shard, and removes the marks of
    /// those that have started.
    pub async fn update_lost_shards(&self) -> Result<Vec<LostShard>, Failure> {
        let context = &self.parts.context;
        let cluster = context.cluster.load_full();
        let mut lost = Vec::new();
        let replicas = cluster.map(|it| it.replicas_on(context.node));
        for (shard, replica, _) in replicas.unwrap_or_default() {
            let ready = self.parts.local.ready_replica(shard);
            if ready.is_some_and(|it| it.group.id.0 == replica.0) && is_marked(context, replica)? {
                commit(
                    context,
                    MetaWrite::Delete {
                        key: mark_key(replica),
                    },
                )
                .await?;
            } else if has_never_run(context, replica) && needs_staging(context, replica)? {
                lost.push(LostShard { shard, replica });
            }
        }
        Ok(lost)
    }

    /// Opens the directory in which the first state of a lost shard is staged. Blocks.
    pub fn open_staging_area(&self, lost: LostShard) -> Result<IncomingState, StorageError> {
        let dir = staging_dir(&self.parts.context, lost.replica);
        IncomingState::open(&dir, Subject::Shard(lost.shard))
    }

    /// Starts a lost shard with what is staged, or else empty. The objects with the hashes `kept` may
    /// have samples that it lacks, so they stay in the bucket like those of a snapshot.
    pub async fn start_lost_shard(&self, lost: LostShard, kept: &[u128]) -> Result<(), Failure> {
        let context = &self.parts.context;
        if !kept.is_empty() {
            let name = format!("lost-shard-{}-{}", lost.shard, lost.replica.0);
            snapshot_pins::pin_hashes(context, &name, kept.iter().copied()).await?;
        }
        let (key, value) = (mark_key(lost.replica), STAGED.to_vec());
        commit(context, MetaWrite::Put { key, value }).await?;
        // Otherwise the state could be staged again while it is being installed.
        while needs_staging(context, lost.replica)? {
            tokio::time::sleep(RETRY_AFTER / 20).await;
        }
        Ok(())
    }
}
