//! Quarantine: a replica whose state differs from the quorum's stops serving and is rebuilt
//! (invariants I7 and I17).
//!
//! 1. The quarantine is recorded on disk, reads are blocked, and the leadership is transferred.
//! 2. The old state is saved, a snapshot is fetched from a healthy replica, and the replica
//!    restarts on it.
//! 3. The replica is compared with a quorum. If it is equal, the record is removed and it serves
//!    again; otherwise step 2 repeats.
//!
//! Its log and votes are correct and only the applied state is not, so it keeps voting and
//! following but is never elected. The log above the fetched state is kept, so no acknowledged
//! write loses a replica. The old state stays in `quarantine/` for inspection, in the transfer
//! format (`storage/src/transfer.rs`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::{Failure, NodeId, ReplicaId, ShardId};
use parking_lot::Mutex;
use storage::log::{GroupId, LogId};
use storage::{IncomingState, Shard, Subject};

use crate::ReplicationError;
use crate::context::Context;
use crate::raft::group::Group;
use crate::raft::install;
use crate::raft::target::Target;
use crate::shard::start::{serve_replica_when_caught_up, start_replica};
use crate::shard::{LocalShards, ShardState, catch_up, state_comparison};

/// The delay between two attempts to rebuild a quarantined replica.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a rebuilt replica may take to catch up before its state hash is compared with the
/// quorum's.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a leadership transfer may take.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of saved copies of diverged replicas' data, which are kept for inspection.
/// The oldest are deleted first.
const MAX_SAVED_STATES: usize = 3;

/// The persistent record of why a replica is in quarantine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QuarantineRecord {
    pub(crate) shard: ShardId,
    pub(crate) replica: u64,
    /// The log index at which the replica's state hash differed from the quorum's.
    pub(crate) index: u64,
    /// The diverged replica's state hash at the log index `index`.
    pub(crate) local_hash: u64,
    /// The hash of the shard's state that a quorum of replicas had at the Raft log index `index`.
    pub(crate) quorum_hash: u64,
    /// The replicas whose state had the quorum's hash.
    pub(crate) healthy: Vec<u64>,
    /// The time at which the divergence was detected, in Unix milliseconds.
    pub(crate) detected_ms: i64,
    /// Whether the quarantined replica's state has been replaced by a peer's snapshot, so that it
    /// only remains to compare its state hash with the quorum's.
    pub(crate) is_fetched: bool,
}

impl QuarantineRecord {
    /// Describes the quarantine for operators and clients.
    fn status_message(&self) -> String {
        format!(
            "the local replica of shard {} is in quarantine: at log entry {} its state {:016x} differed from the quorum's, \
             {:016x}; it is being fetched again from another node",
            self.shard, self.index, self.local_hash, self.quorum_hash
        )
    }

    fn encode(&self) -> String {
        let healthy: Vec<String> = self.healthy.iter().map(u64::to_string).collect();
        format!(
            "{} {} {} {:016x} {:016x} {} {} {}\n",
            self.shard.0,
            self.replica,
            self.index,
            self.local_hash,
            self.quorum_hash,
            healthy.join(","),
            self.detected_ms,
            self.is_fetched
        )
    }

    fn decode(text: &str) -> Option<Self> {
        let mut fields = text.strip_suffix('\n')?.split(' ');
        let record = Self {
            shard: ShardId(fields.next()?.parse().ok()?),
            replica: fields.next()?.parse().ok()?,
            index: fields.next()?.parse().ok()?,
            local_hash: u64::from_str_radix(fields.next()?, 16).ok()?,
            quorum_hash: u64::from_str_radix(fields.next()?, 16).ok()?,
            healthy: fields
                .next()?
                .split(',')
                .map(|id| id.parse().ok())
                .collect::<Option<_>>()?,
            detected_ms: fields.next()?.parse().ok()?,
            is_fetched: fields.next()?.parse().ok()?,
        };
        fields.next().is_none().then_some(record)
    }
}

/// The quarantined local replicas, by replica id. Each record is also stored in a file.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    dir: PathBuf,
    records: Mutex<BTreeMap<u64, QuarantineRecord>>,
}

impl Quarantine {
    /// Loads the quarantine records from `dir`, which need not exist.
    pub(crate) fn open(dir: PathBuf) -> Result<Self, ReplicationError> {
        let to_io_error = |operation| ReplicationError::io(dir.display().to_string(), operation);
        let mut records = BTreeMap::new();
        for name in sorted_file_names(&dir)
            .map_err(to_io_error("list"))?
            .into_iter()
            .filter(|name| name.starts_with("note-"))
        {
            let path = dir.join(&name);
            let text =
                std::fs::read_to_string(&path).map_err(to_io_error("read quarantine record"))?;
            let corrupt =
                || ReplicationError::Meta(format!("{} is corrupt; remove it", path.display()));
            let record = QuarantineRecord::decode(&text).ok_or_else(corrupt)?;
            records.insert(record.replica, record);
        }
        Ok(Self {
            dir,
            records: Mutex::new(records),
        })
    }

    pub(crate) fn contains(&self, replica: u64) -> bool {
        self.records.lock().contains_key(&replica)
    }

    pub(crate) fn len(&self) -> usize {
        self.records.lock().len()
    }

    /// Returns the reason why `replica` is quarantined, or `None` if it is not.
    pub(crate) fn quarantine_reason(&self, replica: u64) -> Option<String> {
        self.records
            .lock()
            .get(&replica)
            .map(QuarantineRecord::status_message)
    }

    /// Returns the reason why the first quarantined replica is out of service, or `None` if none is
    /// quarantined.
    pub(crate) fn first_quarantine_reason(&self) -> Option<String> {
        self.records
            .lock()
            .values()
            .next()
            .map(QuarantineRecord::status_message)
    }

    /// Whether this node's replica of the shard is quarantined.
    pub(crate) fn contains_shard(&self, shard: ShardId) -> bool {
        self.records
            .lock()
            .values()
            .any(|record| record.shard == shard)
    }

    /// Removes the quarantine record of a replica that has left this node and therefore needs no
    /// rebuild.
    pub(crate) fn remove_quarantine_record(&self, replica: u64) -> std::io::Result<()> {
        if self.records.lock().remove(&replica).is_none() {
            return Ok(());
        }
        match std::fs::remove_file(self.quarantine_record_path(replica)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn quarantine_record_path(&self, replica: u64) -> PathBuf {
        self.dir.join(format!("note-{replica:016x}"))
    }

    fn write_quarantine_record(&self, record: &QuarantineRecord) -> std::io::Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        durable_file::replace(
            &self.quarantine_record_path(record.replica),
            record.encode().as_bytes(),
        )
    }

    /// Returns the directory for the saved state of a diverged replica. The names sort by detection
    /// time.
    fn diverged_replica_copy_dir(&self, record: &QuarantineRecord) -> PathBuf {
        self.dir.join(format!(
            "state-{:015}-shard-{}-replica-{}",
            record.detected_ms, record.shard, record.replica
        ))
    }

    /// Records, in memory and on disk, whether a snapshot has replaced the replica's state.
    fn set_snapshot_fetched(&self, replica: u64, fetched: bool) -> std::io::Result<()> {
        let record = self.records.lock().get_mut(&replica).map(|record| {
            record.is_fetched = fetched;
            record.clone()
        });
        record.map_or(Ok(()), |record| self.write_quarantine_record(&record))
    }
}

/// Returns the sorted file names in a directory, or an empty list if the directory does not exist.
fn sorted_file_names(dir: &Path) -> std::io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<std::io::Result<Vec<_>>>()?;
    names.sort_unstable();
    Ok(names)
}

/// Takes a diverged replica out of service and rebuilds it in the background.
pub(crate) async fn quarantine_replica(
    local: &Arc<LocalShards>,
    group: &Arc<Group>,
    shard: &Arc<Shard>,
    record: QuarantineRecord,
) {
    let id = record.shard;
    let replica = record.replica;
    let reason = record.status_message();
    if local
        .quarantine
        .records
        .lock()
        .insert(replica, record.clone())
        .is_some()
    {
        return;
    }

    // From now on all reads from the quarantined replica fail, including those of running queries.
    shard.set_read_rejection_reason(Some(reason.clone()));
    local.context.metrics.quarantines.inc();
    state_comparison::update_diverged_replica_metrics(local);
    tracing::error!(shard = id.0, replica, index = record.index, %reason, "quarantining a replica");

    let task_record = record.clone();
    let task_local = Arc::clone(local);
    let written = local
        .context
        .raft
        .pool
        .run_blocking(move || task_local.quarantine.write_quarantine_record(&task_record))
        .await;
    if let Err(error) = written.and_then(|done| done.map_err(|e| Failure::internal(e.to_string())))
    {
        // Without a record on disk, the quarantine still lasts until the next restart; after that,
        // the divergence is detected again.
        tracing::error!(shard = id.0, %error, "failed to record the quarantine of a replica");
    }

    group.allow_elections(false);
    if let Some(to) = group.choose_successor(|replica| record.healthy.contains(&replica))
        && let Err(failure) = group.transfer_leadership(to, TRANSFER_TIMEOUT).await
    {
        // A failed transfer is harmless: the leadership ends anyway when the replica restarts.
        tracing::warn!(shard = id.0, error = %failure, "failed to transfer the leadership of a quarantined replica");
    }

    local.set_shard_state(id, ShardState::Failed(reason));
    let local = Arc::clone(local);
    local
        .context
        .raft
        .data_runtime
        .clone()
        .spawn(async move { rebuild_quarantined_replica(&local, id, ReplicaId(replica)).await });
}

/// Rebuilds a quarantined replica and returns it to service. Retries until that succeeds or the
/// node stops.
pub(crate) async fn rebuild_quarantined_replica(
    local: &Arc<LocalShards>,
    shard: ShardId,
    replica: ReplicaId,
) {
    let mut attempt = 0;
    while !local.context.stopping.load(Ordering::Relaxed) {
        match try_rebuild_quarantined_replica(local, shard, replica, attempt).await {
            Ok(()) => return,
            Err(error) => tracing::warn!(shard = shard.0, %error, "a replica stays in quarantine"),
        }
        attempt += 1;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn try_rebuild_quarantined_replica(
    local: &Arc<LocalShards>,
    id: ShardId,
    replica: ReplicaId,
    attempt: usize,
) -> Result<(), ReplicationError> {
    let name = format!("shard {id}");
    let to_group_error =
        |reason: &dyn std::fmt::Display| ReplicationError::raft_group_error(&name, reason);
    let record = local.quarantine.records.lock().get(&replica.0).cloned();
    let Some(record) = record else { return Ok(()) };

    let running = local.context.groups.read().get(&replica.0).cloned();
    let group = match running {
        Some(group) => group,
        // The replica is not running, because an earlier rebuild attempt stopped it and failed to
        // restart it.
        None => start_replica(local, id, replica, None).await?.0,
    };
    let Target::Shard(shard) = group.state_machine().clone() else {
        return Ok(());
    };

    let group = if record.is_fetched {
        group
    } else {
        save_diverged_replica_data_for_inspection(local, &shard, &record).await;
        let others = state_comparison::other_raft_group_members(&group);
        let from = pick_snapshot_source(&group, &others, &record, attempt)
            .ok_or_else(|| to_group_error(&"no healthy replica is known"))?;
        restart_replica_from_peer_snapshot(local, id, &group, from).await?
    };
    if !catch_up_and_compare_replica_state_with_quorum(&local.context, &group).await? {
        persist_quarantine_snapshot_fetched_flag(local, replica, false).await?;
        return Err(to_group_error(
            &"the fetched state also differs from the quorum's",
        ));
    }

    let path = local.quarantine.quarantine_record_path(replica.0);
    let dir = local.quarantine.dir.clone();
    let removed = local
        .context
        .raft
        .pool
        .run_blocking(move || match std::fs::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => std::fs::File::open(dir)?.sync_all(),
        });
    removed
        .await
        .map_err(|error| to_group_error(&error))?
        .map_err(|error| to_group_error(&error))?;

    local.quarantine.records.lock().remove(&replica.0);
    state_comparison::update_diverged_replica_metrics(local);
    shard.set_read_rejection_reason(None);
    group.allow_elections(true);
    tracing::info!(
        shard = id.0,
        "a replica matches the quorum again and leaves quarantine"
    );
    serve_replica_when_caught_up(local, id, group, shard).await
}

/// Fetches a snapshot from the node `from` and restarts the replica on it.
async fn restart_replica_from_peer_snapshot(
    local: &Arc<LocalShards>,
    id: ShardId,
    group: &Arc<Group>,
    from: NodeId,
) -> Result<Arc<Group>, ReplicationError> {
    let to_group_error =
        |reason: &dyn std::fmt::Display| ReplicationError::raft_group_error(&group.name, reason);
    let group_id = group.id;
    let dir = local.context.data_dir.incoming_snapshot_dir(group.id.0);
    let replica = ReplicaId(group_id.0);

    let _transfer_guard = group.catch_up_lock().lock().await;
    let fetched = catch_up::fetch_raft_snapshot_from_peer(
        &local.context,
        Subject::Shard(id),
        &group.name,
        &dir,
        from,
    )
    .await;
    let snapshot_log_id =
        install::snapshot_log_id(&fetched.map_err(|error| to_group_error(&error))?)?;
    let snapshot_log_id =
        snapshot_log_id.ok_or_else(|| to_group_error(&"the fetched state is empty"))?;
    if local.context.stopping.load(Ordering::Relaxed) {
        return Err(to_group_error(&"the node is stopping"));
    }

    local.context.groups.write().remove(&group_id.0);
    group.stop_and_drain(&local.context.raft.pool).await;
    let log = Arc::clone(&local.context.log);
    let purged = local
        .context
        .raft
        .pool
        .run_blocking(move || purge_raft_log_up_to_snapshot(&log, group_id, snapshot_log_id))
        .await;

    // Restart the replica even if purging its Raft log failed. If the log was purged up to the
    // fetched snapshot, the replica installs that snapshot when it starts.
    let (group, _) = start_replica(local, id, replica, None).await?;
    purged.map_err(|error| to_group_error(&error))??;
    persist_quarantine_snapshot_fetched_flag(local, replica, true).await?;
    Ok(group)
}

async fn persist_quarantine_snapshot_fetched_flag(
    local: &Arc<LocalShards>,
    replica: ReplicaId,
    fetched: bool,
) -> Result<(), ReplicationError> {
    let task_local = Arc::clone(local);
    let written = local
        .context
        .raft
        .pool
        .run_blocking(move || {
            task_local
                .quarantine
                .set_snapshot_fetched(replica.0, fetched)
        })
        .await;
    let to_group_error =
        |reason: &dyn std::fmt::Display| ReplicationError::raft_group_error("quarantine", reason);
    written
        .map_err(|error| to_group_error(&error))?
        .map_err(|error| to_group_error(&error))
}

async fn catch_up_and_compare_replica_state_with_quorum(
    context: &Context,
    group: &Group,
) -> Result<bool, ReplicationError> {
    let to_group_error =
        |reason: &dyn std::fmt::Display| ReplicationError::raft_group_error(&group.name, reason);
    let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, group.wait_caught_up()).await;
    caught_up
        .map_err(|_| to_group_error(&"it does not catch up"))?
        .map_err(|error| to_group_error(&error))?;
    state_comparison::is_replica_equal_to_quorum(context, group)
        .await
        .map_err(|error| to_group_error(&error))
}

/// Picks the node to fetch a snapshot from. Successive attempts cycle through the healthy replicas,
/// starting with the leader if it is one of them.
fn pick_snapshot_source(
    group: &Group,
    others: &BTreeMap<u64, NodeId>,
    record: &QuarantineRecord,
    attempt: usize,
) -> Option<NodeId> {
    let leader = group.known_leader().map(|(replica, _)| replica.0);
    let mut healthy: Vec<u64> = others
        .keys()
        .copied()
        .filter(|id| record.healthy.contains(id))
        .collect();
    healthy.sort_by_key(|id| Some(*id) != leader);
    let replica = healthy.get(attempt % healthy.len().max(1))?;
    others.get(replica).copied()
}

/// Purges the log up to the position of the snapshot that is about to be installed. Fails if the
/// log is already purged beyond it. Blocks.
fn purge_raft_log_up_to_snapshot(
    log: &storage::log::Wal,
    group: GroupId,
    snapshot_log_id: LogId,
) -> Result<(), ReplicationError> {
    if log
        .group_state(group)?
        .purged
        .is_some_and(|purged| purged.index > snapshot_log_id.index)
    {
        return Err(ReplicationError::raft_group_error(
            "the log",
            "it begins after the fetched state",
        ));
    }
    install::purge_log_for_snapshot(log, group, snapshot_log_id)
}

/// Saves the diverged state for inspection, unless it is saved already or the disk is full. Removes
/// all but the newest saved states.
async fn save_diverged_replica_data_for_inspection(
    local: &Arc<LocalShards>,
    shard: &Arc<Shard>,
    record: &QuarantineRecord,
) {
    let shard = Arc::clone(shard);
    let record = record.clone();
    let task_local = Arc::clone(local);
    let saved = local.context.raft.pool.run_blocking(move || {
        let quarantine = &task_local.quarantine;
        let dir = quarantine.diverged_replica_copy_dir(&record);
        let mut incoming = IncomingState::open(&dir, Subject::Shard(record.shard))?;
        if incoming.is_complete() {
            return Ok(());
        }

        incoming.restart_snapshot_transfer()?;
task_local.context.store.link_local_day_files_into_snapshot(record.shard, &mut incoming);
let mut failure = task_local.context.disk_guard.check_writable().err();
        let exported = failure.is_none().then(|| {
            shard.export_snapshot(&incoming.hashes_of_received_snapshot_data().into_iter().collect(), &mut |piece| {
                let staged = task_local.context.disk_guard.check_writable().and_then(|()| Ok(incoming.receive_snapshot_piece(&piece)?));
                failure = staged.err();
                failure.is_none()
            })
        });

        let io = |error: std::io::Error| Failure::internal(error.to_string());
        if let Some(failure) = failure.or(exported.and_then(Result::err).map(Failure::from)) {
            std::fs::remove_dir_all(&dir).map_err(io)?;
            return Err(failure);
        }
        tracing::info!(shard = record.shard.0, dir = %dir.display(), "saved the state of a quarantined replica");

        let file_names = sorted_file_names(&quarantine.dir).map_err(io)?;
        let mut states: Vec<_> = file_names.into_iter().filter(|name| name.starts_with("state-")).collect();
        states.retain(|name| quarantine.dir.join(name) != dir);
        for old in states.iter().rev().skip(MAX_SAVED_STATES - 1) {
            std::fs::remove_dir_all(quarantine.dir.join(old)).map_err(io)?;
        }
        Ok::<_, Failure>(())
    });

    if let Err(failure) = saved.await.and_then(|saved| saved) {
        tracing::warn!(error = %failure, "failed to save the state of a quarantined replica");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quarantine_records_survive_reopening() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("quarantine");
        assert_eq!(Quarantine::open(dir.clone()).unwrap().len(), 0);

        let record = QuarantineRecord {
            shard: ShardId(3),
            replica: 9,
            index: 100,
            local_hash: 1,
            quorum_hash: u64::MAX,
            healthy: vec![7, 8],
            detected_ms: 5,
            is_fetched: false,
        };
        let quarantine = Quarantine::open(dir.clone()).unwrap();
        quarantine.write_quarantine_record(&record).unwrap();

        let reopened = Quarantine::open(dir.clone()).unwrap();
        assert_eq!(
            reopened.records.lock().values().collect::<Vec<_>>(),
            [&record]
        );
        assert!(
            reopened.contains_shard(ShardId(3))
                && !reopened.contains_shard(ShardId(4))
                && reopened.contains(9)
        );

        reopened.set_snapshot_fetched(9, true).unwrap();
        assert!(Quarantine::open(dir.clone()).unwrap().records.lock()[&9].is_fetched);

        std::fs::write(quarantine.quarantine_record_path(9), "3 9").unwrap();
        assert!(
            Quarantine::open(dir)
                .unwrap_err()
                .to_string()
                .contains("is corrupt")
        );
    }
}
