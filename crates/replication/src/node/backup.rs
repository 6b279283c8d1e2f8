//! The cluster as the source of a backup. Any node exports any group: from its own replica, or from the leader's.

use std::sync::Arc;

use futures::StreamExt as _;
use model::seam::{BackupPlan, BackupSource, BoxFuture, PieceStream};
use model::{Failure, LogIndex, NodeId};
use storage::transfer::Piece;
use storage::{MetaWrite, SelectorTable, Subject};
use tokio::sync::mpsc;

use super::Replication;
use crate::context::Context;
use crate::data_dir::random;
use crate::error::RETRY;
use crate::maintenance::retention_holds::without_keys;
use crate::maintenance::retention_rules::with_default;
use crate::meta::Cluster;
use crate::meta::restored::backup_owner_key;
use crate::raft::command::Command;
use crate::shard::{LocalShards, catch_up};

/// Pieces of a shard that wait for the consumer.
const SHARD_QUEUE: usize = 4;
/// The meta group applies nothing while it is exported, so it must not wait for the consumer.
const META_QUEUE: usize = 1 << 16;

/// What started a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupTrigger {
    /// `isobar tsdb backup`.
    Manual,
    /// `isobar.backup`.
    Schedule,
}

impl BackupTrigger {
    /// Its value in a label.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Manual => "manual",
            Self::Schedule => "schedule",
        }
    }
}

impl Replication {
    /// With the cluster's id, because a restored cluster inherits the coordination store but not the backups.
    fn backup_key(&self, name: &str) -> Result<Vec<u8>, Failure> {
        Ok(format!("backup/{:016x}/{name}", self.parts.context.cluster()?.id).into_bytes())
    }

    /// When the cluster's last such backup was complete, ms.
    pub fn last_backup(&self, trigger: BackupTrigger) -> Result<Option<i64>, Failure> {
        let stored = self.duties().get(&self.backup_key(trigger.as_str())?)?;
        Ok(stored.and_then(|bytes| Some(i64::from_le_bytes(bytes.try_into().ok()?))))
    }

    /// The destination that the time of the last scheduled backup refers to. Earlier versions recorded none.
    pub fn backup_destination(&self) -> Result<Option<String>, Failure> {
        let stored = self.duties().get(&self.backup_key("destination")?)?;
        Ok(stored.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Records the destination of scheduled backups, with the time of the last one there (ms; 0 if there is none).
    pub async fn record_backup_destination(
        &self,
        destination: &str,
        last_backup: i64,
    ) -> Result<(), Failure> {
        let writes = vec![
            (self.backup_key("destination")?, Some(destination.into())),
            (self.backup_key(BackupTrigger::Schedule.as_str())?, Some(last_backup.to_le_bytes().to_vec())),
        ];
        self.duties().change(Vec::new(), writes).await.map(drop)
    }

    /// The oldest timestamp that each retention rule keeps, and then the default. Changes that wait for the retention delay
    /// count already: history that is imported now has to outlast them.
    pub fn requested_floors(&self) -> SelectorTable {
        const DAY_MS: i64 = 86_400_000;
        let Ok(cluster) = self.parts.context.cluster() else { return SelectorTable::default() };
        let now = self.agreed_clock().now_ms();
        let floor = |time: i64| if time >= now { i64::MIN } else { (now - time) / DAY_MS * DAY_MS };

        let default = cluster.settings.retention_ms().unwrap_or(0);
        let rules = with_default(&self.parts.context.retention_rules.lock(), default);
        SelectorTable(rules.into_iter().map(|(series, time)| (without_keys(&series), floor(time))).collect())
    }

    /// Records that a backup is complete now.
    pub async fn record_backup(&self, trigger: BackupTrigger) -> Result<(), Failure> {
        let now = self.agreed_clock().now_ms().to_le_bytes().to_vec();
        self.duties()
            .change(Vec::new(), vec![(self.backup_key(trigger.as_str())?, Some(now))])
            .await
            .map(drop)
    }
}

impl BackupSource for Replication {
    fn plan(&self) -> BoxFuture<'_, Result<BackupPlan, Failure>> {
        Box::pin(async {
            let context = &self.parts.context;
            let cluster = context.cluster()?;
            Ok(BackupPlan { cluster_id: owner_id(context, cluster.id).await?, groups: groups(&cluster) })
        })
    }

    fn export(&self, group: u64, known: Vec<u128>) -> BoxFuture<'_, Result<Box<dyn PieceStream>, Failure>> {
        Box::pin(async move {
            let exists = groups(&*self.parts.context.cluster()?).contains(&group);
            let subject = Subject::from_number(group).filter(|_| exists);
            let subject =
                subject.ok_or_else(|| Failure::invalid(format!("the cluster has no group {group}")))?;
            let local = Arc::clone(&self.parts.local);
            let (node, index) = find_replica(&local, subject).await?;
            let (sender, pieces) =
                mpsc::channel(if subject == Subject::Meta { META_QUEUE } else { SHARD_QUEUE });
            self.parts.context.raft.data.spawn(async move {
                if let Err(failure) =
                    send(&local, node, catch_up::ask_for(subject, &known), sender.clone()).await
                {
                    // The consumer may have left.
                    let _ = sender.send(Err(failure)).await;
                }
            });
            Ok(Box::new(ExportedPieces { pieces, index }) as _)
        })
    }

    fn record_manual_backup(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(self.record_backup(BackupTrigger::Manual))
    }
}

/// The meta group is last: its retention floor must not be behind those of the shards.
fn groups(cluster: &Cluster) -> Vec<u64> {
    let subjects = cluster.map.all_shards().into_iter().map(Subject::Shard).chain([Subject::Meta]);
    subjects.map(Subject::number).collect()
}

/// The id that tells this cluster's backups from those of any other.
async fn owner_id(context: &Context, cluster_id: u64) -> Result<String, Failure> {
    let key = backup_owner_key(cluster_id);
    let Some(stored) = context.store.meta().get(&key)? else { return Ok(format!("{cluster_id:016x}")) };
    if !stored.is_empty() {
        return Ok(String::from_utf8_lossy(&stored).into_owned());
    }

    let id = format!("{:016x}", random());
    let expect = vec![(key.clone(), Some(stored))];
    let writes = vec![MetaWrite::Put { key, value: id.clone().into_bytes() }];
    if context.command(&Command { expect, writes }).await? {
        return Ok(id);
    }
    Err(Failure::unavailable("another backup is starting at the same time; try again", RETRY))
}

/// The node to export a group from, and the log index that its state must have reached.
async fn find_replica(local: &Arc<LocalShards>, subject: Subject) -> Result<(NodeId, LogIndex), Failure> {
    let context = &local.context;
    let no_leader = || Failure::unavailable(format!("group {} has no leader", subject.number()), RETRY);
    let Subject::Shard(shard) = subject else {
        // The leader that commits this has applied everything that was acknowledged.
        context.command(&Command { expect: Vec::new(), writes: Vec::new() }).await?;
        return Ok((context.meta_group()?.leader().ok_or_else(no_leader)?.1, context.store.meta().mark().0));
    };
    let index = local.read_index(shard).await?;
    match local.ready_replica(shard) {
        Some(handle) if handle.group.wait_applied(index, context.config.leader_wait).await.is_ok() => {
            Ok((context.node, index))
        }
        _ => Ok((*local.others(shard).first().ok_or_else(no_leader)?, index)),
    }
}

async fn send(
    local: &LocalShards,
    from: NodeId,
    request: bytes::Bytes,
    sender: mpsc::Sender<Result<Vec<u8>, Failure>>,
) -> Result<(), Failure> {
    let context = &local.context;
    if from == context.node {
        let export = catch_up::pieces(local, &request)?;
        return context
            .raft
            .pool
            .run_blocking(move || export(&mut |piece| sender.blocking_send(Ok(piece)).is_ok()))
            .await?;
    }
    let mut pieces = context.peers.snapshot(from, request, catch_up::PIECE).await?;
    let stalled = |_| {
        Failure::unavailable(format!("the export from node {} has stalled", context.name_of(from)), RETRY)
    };
    while let Some(piece) = tokio::time::timeout(catch_up::PIECE, pieces.next()).await.map_err(stalled)?
        && sender.send(Ok(piece?.into())).await.is_ok()
    {}
    Ok(())
}

struct ExportedPieces {
    pieces: mpsc::Receiver<Result<Vec<u8>, Failure>>,
    index: LogIndex,
}

impl PieceStream for ExportedPieces {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, Failure>> {
        Box::pin(async {
            let piece = self.pieces.recv().await.transpose()?;
            if matches!(piece.as_deref().map(Piece::decode).transpose()?, Some(Piece::Begin(_, mark, _)) if mark < self.index)
            {
                return Err(Failure::unavailable(
                    format!("the replica has not applied entry {} yet", self.index),
                    RETRY,
                ));
            }
            Ok(piece)
        })
    }
}
