//! Divides a shard into two children with new ids, on one replica.
//!
//! 1. **Prepare**, while writes continue: pause maintenance, copy each page, index and series record
//!    to the child that owns its source, and link the day files for both (`day_file/inherited.rs`).
//! 2. **Freeze**: a log entry ends the parent's history.
//! 3. **Build**: flush, copy what is new and the other state records, and store both marks in one batch.
//!
//! Only the last batch makes the children exist, and the parent is never changed. After a crash the
//! copies are therefore discarded and made again. Replicas build their children independently; those
//! differ only as the parent's replicas did.

mod copy;

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use model::seam::ShardWriteError;
use model::{Failure, Labels, LogIndex, ReplicaId, ShardId, TenantId};

use super::Shard;
use super::compact::merge::MaintenanceState;
use super::keys::{self, StateKind};
use super::persist::{self, Mark, STATE_VERSION};
use super::transfer::remove_shard_data;
use crate::StorageError;
use crate::codec::encode_checksummed_record;
use crate::entry::Decision;
use crate::head::source::NO_SERIES;
use crate::kv::{Batch, Family, Kv};

/// The distance from the entry that froze the parent to the start of a child's log. Pages and
/// tombstones are ordered by log index, and the frozen parent still stamps what it flushes with the
/// index of its latest election.
const LOG_GAP: u64 = 1 << 20;

/// One of the two shards that replace a split one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChildShard {
    /// The id of the shard, which was never used before.
    pub id: ShardId,
    /// Its first and last placement key. The boundary between the children must divide no source.
    pub keys: (u64, u64),
}

/// The Raft state with which a child's replica starts, at [`Shard::first_log_index_of_children`].
#[derive(Clone, Debug)]
pub struct ChildStart {
    /// The id of the replica.
    pub replica: ReplicaId,
    /// The opaque replication state.
    pub mark: Vec<u8>,
}

/// The progress of copying a shard's stored data to its children.
#[derive(Debug)]
pub(in crate::shard) struct Preparation {
    children: [ChildShard; 2],
    /// For each source with known labels, the position of its owner in `children`.
    owners: HashMap<u32, usize>,
    /// The days that are not copied completely, newest first.
    days: Vec<i64>,
    /// The key at which the last of `days` continues, once its file and indexes are copied.
    next_page: Option<Vec<u8>>,
    /// How many of the shard's `newly_flushed_pages` are copied.
    flushed_pages: usize,
    /// Whether the series records are copied, except the shard's `series_left_for_split`.
    has_series: bool,
    /// The size of the pages that are copied, and the estimated size of all.
    bytes: (u64, u64),
}

fn preparation_key(child: ShardId) -> Vec<u8> {
    keys::shard_state_key_prefix(child, StateKind::Preparation)
}

fn is_prepared(kv: &dyn Kv, child: ShardId) -> Result<bool, StorageError> {
    Ok(kv.get(Family::State, &preparation_key(child))?.is_some())
}

/// Deletes the incomplete copies that a split has made for `child`, if there are any.
pub(crate) fn discard_prepared_child(kv: &dyn Kv, child: ShardId) -> Result<(), StorageError> {
    if is_prepared(kv, child)? {
        remove_shard_data(kv, child)?;
    }
    Ok(())
}

impl Shard {
    /// Builds, on the leader, the log entry that freezes the shard. It is empty if
    /// the shard is frozen.
    pub fn build_split_entry(&self, now_ms: i64) -> Vec<u8> {
        self.build_leader_decision_entry(now_ms, |head| {
            head.split_index.is_none().then_some(Decision::Split)
        })
    }

    /// Returns the index of the entry that froze the shard, once this replica has applied it. Its
    /// children may have newer data from then on.
    pub fn split_index(&self) -> Option<LogIndex> {
        Some(LogIndex(self.split_index.load(Ordering::SeqCst))).filter(|index| index.0 > 0)
    }

    /// Returns the index at which the logs of a frozen shard's children start.
    pub fn first_log_index_of_children(&self) -> Option<LogIndex> {
        self.split_index().map(|index| LogIndex(index.0 + LOG_GAP))
    }

    /// Returns the error for a write that must go to the children.
    pub fn split_write_error(&self) -> ShardWriteError {
        ShardWriteError::Failed(Failure::shard_was_split(self.id))
    }

    /// Returns the free disk space in bytes that a split needs: for a copy of all but the day files,
    /// and for trimming the largest of these in both children.
    pub fn estimate_split_bytes(&self) -> u64 {
        let files = self.days.day_files().into_iter();
        let largest = files.filter(|file| file.has_local_samples());
        let largest = largest.map(|file| file.record.id.size).max().unwrap_or(0);
        (self.resource_usage().0).saturating_sub(self.day_file_bytes()) + 4 * largest
    }

    /// Returns the number of local day files that still have series of another shard, except corrupt
    /// ones, which cannot be trimmed.
    pub fn count_untrimmed_day_files(&self) -> usize {
        let mut files = self.days.day_files();
        let corrupt = self.files.corrupt_files.lock();
        files.retain(|it| {
            it.needs_trimming() && !corrupt.contains_key(&(it.day, it.record.id.hash))
        });
        files.len()
    }

    /// Returns whether the size of `day` includes samples of another shard.
    pub fn is_day_untrimmed(&self, day: i64) -> bool {
        (self.days.get(day).file).is_some_and(|file| file.needs_trimming())
    }

    /// Returns the tenant and one series of the target that has more than half of the shard's active
    /// series, with the number of its series. No split divides a target.
    pub fn dominant_target(&self) -> Option<(TenantId, Labels, usize)> {
        let head = &self.state.read().head;
        let mut targets = HashMap::new();
        for source in head.sources.iter() {
            let active = source.slots.len().saturating_sub(source.n_evicted as usize);
            *targets.entry((source.tenant, source.key)).or_insert(0) += active;
        }
        let total = head.active_series_count();
        let (target, count) = targets.into_iter().find(|(_, count)| count * 2 > total)?;
        let sources = (head.sources.iter()).filter(|source| (source.tenant, source.key) == target);
        let mut series = sources.flat_map(|source| &source.slots).map(|it| it.series);
        let labels = head.series_labels(series.find(|sid| *sid != NO_SERIES)?);
        Some((head.tenants[target.0 as usize].clone(), labels, count))
    }

    /// Resumes maintenance after [`crate::Store::prepare_split`]. Blocks.
    pub fn cancel_split_preparation(&self) {
        let mut maintenance = self.maintenance.lock();
        maintenance.split = None;
        *self.series_left_for_split.lock() = None;
    }

    /// Returns whether the stored pages and day files must stay as they are.
    pub(in crate::shard) fn is_being_split(&self, maintenance: &MaintenanceState) -> bool {
        maintenance.split.is_some() || self.split_index().is_some()
    }

    pub(crate) fn prepare_split(
        &self,
        children: &[ChildShard; 2],
        max_bytes: u64,
    ) -> Result<u8, StorageError> {
        self.with_preparation(children, |preparation| {
            self.copy_stored_days(preparation, max_bytes)?;
            let (copied, total) = preparation.bytes;
            if !preparation.days.is_empty() {
                return Ok((copied * 100 / total.max(1)).min(99) as u8);
            }
            self.copy_series_records_once(preparation)?;
            self.copy_newly_flushed_pages(preparation)?;
            Ok(100)
        })
    }

    pub(crate) fn build_children(
        &self,
        children: &[ChildShard; 2],
        starts: &[ChildStart; 2],
    ) -> Result<(), StorageError> {
        self.with_preparation(children, |preparation| {
            let applied = self.applied_raft_state().0;
            let index = (self.first_log_index_of_children()).filter(|index| applied < *index);
            let index = index.ok_or_else(|| {
                Failure::internal(format!("shard {} is not frozen for a split", self.id))
            })?;
            self.flush()?;
            self.copy_stored_days(preparation, u64::MAX)?;
            self.copy_series_records_once(preparation)?;
            self.copy_newly_flushed_pages(preparation)?;
            self.copy_remaining_state_records(preparation)?;

            let mut batch = self.copy_day_records(preparation)?;
            let state = self.state.read();
            for (child, start) in children.iter().zip(starts) {
                let mark = Mark {
                    replica: start.replica.0,
                    has_applied: true,
                    index: index.0,
                    bytes: start.mark.clone(),
                };
                let range = Some(child.keys);
                let mark = persist::encode_raft_state_and_head_counters(&state.head, range, &mark);
                // The ids of the sibling's sources stay taken, because the day files have them.
                let retired = persist::encode_retired_source_ids(&state.head);
                for (kind, record) in [(StateKind::Mark, mark), (StateKind::Retired, retired)] {
                    let key = keys::shard_state_key_prefix(child.id, kind);
                    batch.put(Family::State, key, record);
                }
                batch.delete(Family::State, preparation_key(child.id));
            }
            drop(state);
            self.kv.write(batch)?;
            self.kv.flush()
        })
    }

    /// Runs `work` on the preparation of `children`, which begins if necessary. After a failure it
    /// begins again.
    fn with_preparation<T>(
        &self,
        children: &[ChildShard; 2],
        work: impl FnOnce(&mut Preparation) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let mut maintenance = self.maintenance.lock();
        let has_failed = self.state.read().apply_error.is_some();
        if has_failed || self.files.is_removed.load(Ordering::SeqCst) {
            let reason = format!("the replica of shard {} has failed or was removed", self.id);
            return Err(Failure::internal(reason).into());
        }
        let mut resumed = (maintenance.split.take()).filter(|it| it.children == *children);
        for child in children {
            if !is_prepared(&*self.kv, child.id)? {
                resumed = None;
            }
        }
        let mut preparation = match resumed {
            Some(preparation) => preparation,
            None => self.begin_preparation(children)?,
        };
        let result = work(&mut preparation)?;
        maintenance.pause_for_split(preparation);
        Ok(result)
    }

    fn begin_preparation(&self, children: &[ChildShard; 2]) -> Result<Preparation, StorageError> {
        let mut batch = Batch::default();
        for child in children {
            remove_shard_data(&*self.kv, child.id)?;
            let record = encode_checksummed_record(STATE_VERSION, &[]);
            batch.put(Family::State, preparation_key(child.id), record);
        }
        // The records must precede the links, which are durable at once.
        self.kv.write(batch)?;
        self.kv.flush()?;

        let days = Vec::from_iter(self.stored_days().into_iter().rev());
        let bytes: u64 = days.iter().map(|day| self.disk_bytes_of_day(*day)).sum();
        Ok(Preparation {
            children: *children,
            owners: HashMap::new(),
            days,
            next_page: None,
            flushed_pages: 0,
            has_series: false,
            bytes: (0, bytes.saturating_sub(self.day_file_bytes())),
        })
    }
}
