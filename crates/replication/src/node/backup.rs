//! The cluster as the source of a backup. Any node exports any group: from its own replica, or from
//! the leader's.

use std::sync::Arc;

use futures::StreamExt as _;
use model::seam::{BackupPlan, BackupSource, BoxFuture, PieceStream};
use model::{Failure, LogIndex, NodeId};
use storage::transfer::Piece;
use storage::{MetaWrite, SelectorTable, Subject};
use tokio::sync::mpsc;

use super::Replication;
use crate::context::Context;
use crate::data_dir::random_nonzero_id;
use crate::error::RETRY_AFTER;
use crate::maintenance::retention_rules::expand_retention_rules;
use crate::maintenance::retention_watermarks::selector_without_watermark_matchers;
use crate::meta::Cluster;
use crate::meta::restored::backup_owner_key;
use crate::raft::command::Command;
use crate::shard::{LocalShards, catch_up};

/// The capacity of the queue of snapshot blocks between the export of a shard and the backup that
/// reads them.
const SHARD_QUEUE_CAPACITY: usize = 4;
/// The capacity of the queue of snapshot blocks between the export of the meta group and the backup
/// that reads them. It is large because the meta group applies no log entries while it is exported,
/// so its export must not block.
const META_QUEUE_CAPACITY: usize = 1 << 16;

/// How a backup was started: manually or by the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupTrigger {
    /// The backup was started with the command `isobar tsdb backup`.
    Manual,
    /// The backup was started by the schedule configured in `isobar.backup`.
    Schedule,
}

impl BackupTrigger {
    /// Returns the name of the trigger as a label value.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Manual => "manual",
            Self::Schedule => "schedule",
        }
    }
}

impl Replication {
    /// Returns the coordination store key for `name`. It includes the cluster id, because a
    /// restored cluster inherits the coordination store but not the backups.
    fn backup_coordination_store_key(&self, name: &str) -> Result<Vec<u8>, Failure> {
        Ok(format!(
            "backup/{:016x}/{name}",
            self.parts.context.cluster_state()?.id
        )
        .into_bytes())
    }

    /// Returns when the cluster last completed a backup with this trigger, in ms.
    pub fn last_backup_time(&self, trigger: BackupTrigger) -> Result<Option<i64>, Failure> {
        let stored = self
            .coordinator()
            .get(&self.backup_coordination_store_key(trigger.as_str())?)?;
        Ok(stored.and_then(|bytes| Some(i64::from_le_bytes(bytes.try_into().ok()?))))
    }

    /// Returns the recorded destination of scheduled backups, to which the time of the last
    /// scheduled backup refers. Returns `None` if none is recorded.
    pub fn backup_destination(&self) -> Result<Option<String>, Failure> {
        let stored = self
            .coordinator()
            .get(&self.backup_coordination_store_key("destination")?)?;
        Ok(stored.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Records the destination of scheduled backups, with the time in ms of the last backup at that
    /// destination (0 if there is none).
    pub async fn record_backup_destination(
        &self,
        destination: &str,
        last_backup: i64,
    ) -> Result<(), Failure> {
        let writes = vec![
            (
                self.backup_coordination_store_key("destination")?,
                Some(destination.into()),
            ),
            (
                self.backup_coordination_store_key(BackupTrigger::Schedule.as_str())?,
                Some(last_backup.to_le_bytes().to_vec()),
            ),
        ];
        self.coordinator()
            .compare_and_set(Vec::new(), writes)
            .await
            .map(drop)
    }

    /// Returns the oldest timestamp that each retention rule keeps, followed by that of the default
    /// retention. Changes that still wait for the retention delay are included, because history
    /// that is imported now has to outlast them.
    pub fn oldest_timestamps_per_retention_rule(&self) -> SelectorTable {
        const DAY_MS: i64 = 86_400_000;
        let Ok(cluster) = self.parts.context.cluster_state() else {
            return SelectorTable::default();
        };
        let now = self.cluster_wall_clock().now_ms();
        let floor = |time: i64| {
            if time >= now {
                i64::MIN
            } else {
                (now - time) / DAY_MS * DAY_MS
            }
        };

        let default = cluster.settings.retention_ms().unwrap_or(0);
        let rules = expand_retention_rules(&self.parts.context.retention_rules.lock(), default);
        SelectorTable(
            rules
                .into_iter()
                .map(|(series, time)| (selector_without_watermark_matchers(&series), floor(time)))
                .collect(),
        )
    }

    /// Records the current time as the completion time of a backup.
    pub async fn record_backup(&self, trigger: BackupTrigger) -> Result<(), Failure> {
        let now = self.cluster_wall_clock().now_ms().to_le_bytes().to_vec();
        self.coordinator()
            .compare_and_set(
                Vec::new(),
                vec![(
                    self.backup_coordination_store_key(trigger.as_str())?,
                    Some(now),
                )],
            )
            .await
            .map(drop)
    }
}

impl BackupSource for Replication {
    fn fetch_cluster_identity_and_raft_groups(&self) -> BoxFuture<'_, Result<BackupPlan, Failure>> {
        Box::pin(async {
            let context = &self.parts.context;
            super::incomplete_restore::fail_if_restore_is_incomplete(context)?;
            let cluster = crate::split::cluster_state_with_current_map(&self.parts.local).await?;
            Ok(BackupPlan {
                cluster_id: get_or_create_cluster_id_for_backups(context, cluster.id).await?,
                groups: groups_to_back_up(&cluster),
            })
        })
    }

    fn export_raft_group_snapshot(
        &self,
        group: u64,
        known_hashes: Vec<u128>,
    ) -> BoxFuture<'_, Result<Box<dyn PieceStream>, Failure>> {
        Box::pin(async move {
            let exists = groups_to_back_up(&*self.parts.context.cluster_state()?).contains(&group);
            let subject = Subject::from_raft_group_number(group).filter(|_| exists);
            let subject = subject
                .ok_or_else(|| Failure::invalid(format!("the cluster has no group {group}")))?;

            let local = Arc::clone(&self.parts.local);
            let (node, index) = choose_node_to_export_raft_group(&local, subject).await?;
            let (sender, pieces) = mpsc::channel(if subject == Subject::Meta {
                META_QUEUE_CAPACITY
            } else {
                SHARD_QUEUE_CAPACITY
            });

            self.parts.context.raft.data_runtime.spawn(async move {
                if let Err(failure) = stream_raft_group_export(
                    &local,
                    node,
                    catch_up::encode_snapshot_request(subject, &known_hashes),
                    sender.clone(),
                )
                .await
                {
                    // Sending fails only if the consumer has dropped the stream, and is then
                    // ignored.
                    let _ = sender.send(Err(failure)).await;
                }
            });
            Ok(Box::new(ExportedPieces {
                pieces,
                min_index: index,
            }) as _)
        })
    }

    fn record_manual_backup(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.record_backup(BackupTrigger::Manual))
    }
}

/// Returns the groups to back up. The meta group is last, because its retention floor must not be
/// behind those of the shards.
fn groups_to_back_up(cluster: &Cluster) -> Vec<u64> {
    let subjects = cluster
        .map
        .all_shards()
        .into_iter()
        .map(Subject::Shard)
        .chain([Subject::Meta]);
    subjects.map(Subject::raft_group_number).collect()
}

/// Returns the id that distinguishes this cluster's backups from those of any other.
async fn get_or_create_cluster_id_for_backups(
    context: &Context,
    cluster_id: u64,
) -> Result<String, Failure> {
    let key = backup_owner_key(cluster_id);
    let Some(stored) = context.store.meta_table().get(&key)? else {
        return Ok(format!("{cluster_id:016x}"));
    };
    if !stored.is_empty() {
        return Ok(String::from_utf8_lossy(&stored).into_owned());
    }

    let id = format!("{:016x}", random_nonzero_id());
    let expect = vec![(key.clone(), Some(stored))];
    let writes = vec![MetaWrite::Put {
        key,
        value: id.clone().into_bytes(),
    }];
    if context
        .commit_meta_command(&Command {
            conditions: expect,
            writes,
        })
        .await?
    {
        return Ok(id);
    }
    Err(Failure::unavailable(
        "another backup is starting at the same time; try again",
        RETRY_AFTER,
    ))
}

/// Returns the node to export a group from, and the log index that its state must have reached.
async fn choose_node_to_export_raft_group(
    local: &Arc<LocalShards>,
    subject: Subject,
) -> Result<(NodeId, LogIndex), Failure> {
    let context = &local.context;
    let no_leader = || {
        Failure::unavailable(
            format!("group {} has no leader", subject.raft_group_number()),
            RETRY_AFTER,
        )
    };
    let Subject::Shard(shard) = subject else {
        // Commit an empty command to the meta group before exporting it: the leader that commits it
        // has applied every acknowledged write.
        context
            .commit_meta_command(&Command {
                conditions: Vec::new(),
                writes: Vec::new(),
            })
            .await?;
        return Ok((
            context
                .meta_group()?
                .known_leader()
                .ok_or_else(no_leader)?
                .1,
            context.store.meta_table().applied_index_and_raft_state().0,
        ));
    };

    let index = local.request_raft_read_index(shard).await?;
    match local.ready_replica(shard) {
        Some(handle)
            if handle
                .group
                .wait_applied(index, context.config.leader_wait)
                .await
                .is_ok() =>
        {
            Ok((context.node, index))
        }
        _ => Ok((
            *local
                .remote_replica_nodes(shard)
                .first()
                .ok_or_else(no_leader)?,
            index,
        )),
    }
}

async fn stream_raft_group_export(
    local: &LocalShards,
    from: NodeId,
    request: bytes::Bytes,
    sender: mpsc::Sender<Result<Vec<u8>, Failure>>,
) -> Result<(), Failure> {
    let context = &local.context;
    if from == context.node {
        let export = catch_up::serve_raft_snapshot_request(local, &request)?;
        return context
            .raft
            .pool
            .run_blocking(move || export(&mut |piece| sender.blocking_send(Ok(piece)).is_ok()))
            .await?;
    }

    let mut pieces = context
        .peers
        .fetch_snapshot(from, request, catch_up::PIECE_TIMEOUT)
        .await?;
    let stalled = |_| {
        Failure::unavailable(
            format!(
                "the export from node {} has stalled",
                context.node_name(from)
            ),
            RETRY_AFTER,
        )
    };
    while let Some(piece) = tokio::time::timeout(catch_up::PIECE_TIMEOUT, pieces.next())
        .await
        .map_err(stalled)?
        && sender.send(Ok(piece?.into())).await.is_ok()
    {}
    Ok(())
}

struct ExportedPieces {
    pieces: mpsc::Receiver<Result<Vec<u8>, Failure>>,
    min_index: LogIndex,
}

impl PieceStream for ExportedPieces {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>> {
        Box::pin(async {
            let piece = self.pieces.recv().await.transpose()?;
            if matches!(piece.as_deref().map(Piece::decode).transpose()?, Some(Piece::Begin(_, mark, _)) if mark < self.min_index)
            {
                return Err(Failure::unavailable(
                    format!("the replica has not applied entry {} yet", self.min_index),
                    RETRY_AFTER,
                ));
            }
            Ok(piece)
        })
    }
}
