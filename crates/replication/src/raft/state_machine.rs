//! openraft's state machine over a shard or the meta table: passes committed entries to the apply
//! threads.
//!
//! A Raft snapshot carries no data: it only names the last log entry whose effect is durable. It
//! lets openraft purge the log up to that entry, and makes a member that needs purged entries fetch
//! the state (`catch_up`). A fetched snapshot names the directory that holds it.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::entry::RaftEntry as _;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use storage::StorageError;
use storage::log::{GroupId, Wal};
use tokio::sync::watch;

use super::encoding::{AppliedMark, raft_term_of_log_id};
use crate::ReplicationError;
use crate::raft::apply::{ApplyFailure, ApplyJob, ApplyPool};
use crate::raft::install::FetchedSnapshot;
use crate::raft::log_store::{new_flush_callback, to_wal_log_id};
use crate::raft::target::Target;
use crate::raft::types::{RaftLogId, SnapshotMeta, StoredMembership, Types};

/// The maximum number of Raft log entries that one job on the apply threads applies.
const MAX_JOB_ENTRIES: usize = 64;
/// The delay between two attempts to apply entries on a full disk.
const DISK_FULL_BACKOFF: Duration = Duration::from_secs(1);

/// The openraft handle of a Raft group.
pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// The openraft state machine of one Raft group.
pub(crate) struct StateMachine {
    group_id: u64,
    target: Target,
    mark: AppliedMark,
    pool: Arc<ApplyPool>,
    log: Arc<Wal>,
    applied: watch::Sender<Option<RaftLogId>>,
}

impl std::fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Machine({}, {:?})", self.group_id, self.mark.last)
    }
}

impl StateMachine {
    /// Creates the state machine of group `group_id` over `target`, and a receiver that tracks its
    /// last applied entry.
    pub(crate) fn new(
        group_id: u64,
        target: Target,
        pool: Arc<ApplyPool>,
        log: Arc<Wal>,
    ) -> Result<(Self, watch::Receiver<Option<RaftLogId>>), StorageError> {
        let mark = target.last_applied_state()?;
        let (applied, watch) = watch::channel(mark.last);
        Ok((
            Self {
                group_id,
                target,
                mark,
                pool,
                log,
                applied,
            },
            watch,
        ))
    }
}

/// Logs that the disk is full and sleeps before a retry. Committed entries and fetched snapshots
/// are applied once there is space, so the group keeps running.
pub(crate) async fn wait_for_disk_space(group_id: u64, error: &(dyn std::error::Error + Sync)) {
    tracing::error!(group = group_id, %error, "the disk is full: nothing is applied until there is space");
    tokio::time::sleep(DISK_FULL_BACKOFF).await;
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = VirtualSnapshot;
    type SnapshotBuilder = VirtualSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembership), io::Error> {
        Ok((self.mark.last, self.mark.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let mut has_more = true;
        while has_more {
            let mut chunk = VecDeque::new();
            while chunk.len() < MAX_JOB_ENTRIES {
                match entries.next().await {
                    Some(entry) => chunk.push_back(entry?),
                    None => {
                        has_more = false;
                        break;
                    }
                }
            }

            // A fetched snapshot may be ahead of what openraft has applied, so entries can repeat.
            debug_assert!(
                matches!(self.target, Target::Meta(_))
                    || chunk.front().is_none_or(|(entry, _)| {
                        entry.log_id().index() <= self.mark.last.map_or(0, |it| it.index() + 1)
                    }),
                "group {}: entries after {:?} are skipped",
                self.group_id,
                self.mark.last
            );
            debug_assert!(
                (chunk.iter()).is_sorted_by(|(a, _), (b, _)| a.log_id() < b.log_id()),
                "group {}: entries are applied out of order",
                self.group_id
            );

            let is_durable = |(entry, _): &EntryResponder<Types>| {
                (self.log).is_entry_durable(GroupId(self.group_id), to_wal_log_id(&entry.log_id()))
            };
            if matches!(self.target, Target::Meta(_)) && !chunk.back().is_none_or(is_durable) {
                // Flushing any shard may also persist the meta table, which is in the same
                // database. The meta group's entries must therefore be durable in the WAL before
                // they are applied. Shards instead wait for the WAL when they are flushed.
                let (callback, logged) = new_flush_callback();
                self.log
                    .notify_when_durable(callback)
                    .map_err(io::Error::other)?;
                logged.await?;
            }

            while !chunk.is_empty() {
                let (done, wait) = tokio::sync::oneshot::channel();
                let entries = std::mem::take(&mut chunk);
                let job = ApplyJob {
                    target: self.target.clone(),
                    mark: self.mark.clone(),
                    entries,
                    done,
                };
                self.pool.submit_apply_job(self.group_id, job);
                match wait
                    .await
                    .map_err(|_| io::Error::other("the apply threads have stopped"))?
                {
                    Ok(mark) => self.mark = mark,
                    Err(ApplyFailure {
                        error,
                        remaining: Some((mark, remaining)),
                    }) => {
                        (self.mark, chunk) = (mark, remaining);
                        wait_for_disk_space(self.group_id, &error).await;
                    }
                    Err(ApplyFailure {
                        error,
                        remaining: None,
                    }) => return Err(error),
                }
                self.applied.send_replace(self.mark.last);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        VirtualSnapshotBuilder(self.target.clone())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: VirtualSnapshot,
    ) -> Result<(), io::Error> {
        if meta.last_log_id <= self.mark.last {
            return Ok(());
        }
        let Some(mut fetched) = data.0 else {
            let message = format!(
                "group {}: cannot install a snapshot without state",
                self.group_id
            );
            return Err(io::Error::other(message));
        };

        // Installing a snapshot reads and writes files and the database, so it runs on a blocking
        // thread.
        loop {
            let install = move || {
                let installed = fetched.install_snapshot();
                (fetched, installed)
            };
            let (snapshot, installed) = self
                .pool
                .run_blocking(install)
                .await
                .map_err(io::Error::other)?;
            match installed {
                Ok(()) => break,
                Err(ReplicationError::Storage(error)) if error.is_disk_full() => {
                    fetched = snapshot;
                    wait_for_disk_space(self.group_id, &error).await;
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }

        self.mark = self.target.last_applied_state().map_err(io::Error::other)?;
        self.applied.send_replace(self.mark.last);
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> Result<Option<openraft::type_config::alias::SnapshotOf<Types, VirtualSnapshot>>, io::Error>
    {
        let mark = self
            .target
            .durable_applied_state()
            .map_err(io::Error::other)?;
        Ok(mark
            .last
            .is_some()
            .then(|| raft_snapshot_without_data(mark)))
    }
}

/// A Raft snapshot that carries no data when sent, because the follower downloads the state
/// separately. On the follower, it then holds the downloaded state.
#[derive(Debug)]
pub(crate) struct VirtualSnapshot(pub(crate) Option<FetchedSnapshot>);

/// Builds data-less Raft snapshots that name only the state machine's last durable log entry and
/// membership.
pub(crate) struct VirtualSnapshotBuilder(Target);

impl RaftSnapshotBuilder<Types> for VirtualSnapshotBuilder {
    type SnapshotData = VirtualSnapshot;

    async fn build_snapshot(
        &mut self,
    ) -> Result<openraft::type_config::alias::SnapshotOf<Types, VirtualSnapshot>, io::Error> {
        let mark = self.0.durable_applied_state().map_err(io::Error::other)?;
        Ok(raft_snapshot_without_data(mark))
    }
}

fn raft_snapshot_without_data(
    mark: AppliedMark,
) -> openraft::type_config::alias::SnapshotOf<Types, VirtualSnapshot> {
    let meta = SnapshotMeta {
        last_log_id: mark.last,
        last_membership: mark.membership,
    };
    Snapshot {
        meta,
        snapshot: VirtualSnapshot(None),
    }
}

/// Returns the term of the last applied entry, or 0 if there is none.
pub(crate) fn last_applied_raft_term(applied: Option<&RaftLogId>) -> u64 {
    applied.map_or(0, raft_term_of_log_id)
}
