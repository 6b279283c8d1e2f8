//! The WAL state that callers and the flusher thread share: the groups, the write queue and the
//! entry cache. Entries are also read here.
//!
//! One lock protects all of it and is held only for bookkeeping. Files are read and written outside
//! the lock.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use model::seam::Clock;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::metrics::LogMetrics;
use super::record::{Kind, RECORD_HEADER_LEN, RecordHeader};
use super::state::{EntryStatus, GroupLog, RecordPosition};
use super::{
    FlushCallback, GroupId, LogConfig, LogEntry, LogError, LogFile, LogFiles, LogId,
    SegmentRetention, wal_segment_file_name,
};

/// The memory overhead of a cached entry in bytes.
const CACHE_ENTRY_OVERHEAD: usize = 64;

/// A WAL record that waits in the queue to be written.
pub(crate) struct PendingRecord {
    pub(crate) kind: Kind,
    pub(crate) tag: u8,
    pub(crate) group: GroupId,
    pub(crate) id: LogId,
    pub(crate) append_id: u64,
    pub(crate) body: Bytes,
    pub(crate) on_flushed: Option<FlushCallback>,
}

impl PendingRecord {
    /// Creates a record without a body.
    pub(crate) fn without_body(
        kind: Kind,
        tag: u8,
        group: GroupId,
        id: LogId,
        on_flushed: Option<FlushCallback>,
    ) -> Self {
        Self {
            kind,
            tag,
            group,
            id,
            append_id: 0,
            body: Bytes::new(),
            on_flushed,
        }
    }
}

/// The WAL state that the lock protects.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) groups: HashMap<GroupId, GroupLog>,
    pub(crate) queue: VecDeque<PendingRecord>,
    /// The number of WAL purges, truncations and Raft group removals that are queued or being
    /// written. While it is not zero, the in-memory state is ahead of the disk and no WAL segment
    /// may be deleted.
    pub(crate) pending_removals: usize,
    pub(crate) last_append_id: u64,
    /// The number of WAL records ever queued. The first `n_flushed` of them are durable.
    pub(crate) n_queued: u64,
    pub(crate) n_flushed: u64,
    /// The callbacks that wait until all earlier WAL records are durable, each with the value of
    /// `n_flushed` at which it runs.
    pub(crate) barriers: Vec<(u64, FlushCallback)>,
    /// The group, index and memory cost of each cached entry, oldest first.
    pub(crate) cached: VecDeque<(GroupId, u64, usize)>,
    pub(crate) cached_bytes: usize,
    pub(crate) segments: BTreeMap<u64, Arc<dyn LogFile>>,
    pub(crate) disk_bytes: u64,
    pub(crate) available_bytes: u64,
    pub(crate) fatal_error: Option<LogError>,
    /// Whether the flusher is to end the current segment early.
    pub(crate) wants_new_segment: bool,
    pub(crate) closing: bool,
    pub(crate) closed: bool,
    pub(crate) abandoned: bool,
}

impl State {
    pub(crate) fn next_append_id(&mut self) -> u64 {
        self.last_append_id += 1;
        self.last_append_id
    }

    pub(crate) fn enqueue_record(&mut self, record: PendingRecord) {
        if matches!(record.kind, Kind::Purge | Kind::Truncate | Kind::Forget) {
            self.pending_removals += 1;
        }
        self.n_queued += 1;
        self.queue.push_back(record);
    }

    /// Records that `records` more WAL records are durable, and returns the callbacks that were
    /// waiting for them.
    pub(crate) fn mark_records_durable(&mut self, records: usize) -> Vec<FlushCallback> {
        self.n_flushed += records as u64;
        let flushed = self.n_flushed;
        self.barriers
            .extract_if(.., |(upto, _)| *upto <= flushed)
            .map(|(_, waiter)| waiter)
            .collect()
    }

    /// Takes all queued records and barrier callbacks, for when no more data will be written.
    pub(crate) fn take_queued_records_and_barriers(
        &mut self,
    ) -> (Vec<PendingRecord>, Vec<FlushCallback>) {
        (
            self.queue.drain(..).collect(),
            self.barriers.drain(..).map(|(_, waiter)| waiter).collect(),
        )
    }

    /// Records that an entry is durable at `position`, and evicts old entries from the cache.
    pub(crate) fn mark_log_entry_stored(
        &mut self,
        record: &PendingRecord,
        position: RecordPosition,
        cache_bytes: usize,
    ) {
        let Some(slot) = self
            .groups
            .get_mut(&record.group)
            .and_then(|group| group.log_entry_at_mut(record.id.index))
        else {
            return;
        };
        if slot.append_id != record.append_id {
            return;
        }

        slot.status = EntryStatus::Stored(position);
        let cost = slot.len as usize + CACHE_ENTRY_OVERHEAD;
        self.cached.push_back((record.group, record.id.index, cost));
        self.cached_bytes += cost;

        // Purged log entries still count against the size of the entry cache until their turn to be
        // evicted. That only overestimates its size, so it never exceeds its limit.
        while self.cached_bytes > cache_bytes {
            let Some((group, index, cost)) = self.cached.pop_front() else {
                break;
            };
            self.cached_bytes -= cost;
            let slot = self
                .groups
                .get_mut(&group)
                .and_then(|group| group.log_entry_at_mut(index));
            if let Some(slot) = slot
                && matches!(slot.status, EntryStatus::Stored(_))
            {
                slot.bytes = None;
            }
        }
    }

    /// Returns the oldest segment that some group still needs.
    pub(crate) fn oldest_needed_wal_segment(&self) -> Option<u64> {
        let first_segment = |group: &GroupLog| {
            group.slots.iter().find_map(|slot| match slot.status {
                EntryStatus::Stored(position) => Some(position.segment),
                EntryStatus::Queued | EntryStatus::Lost => None,
            })
        };
        self.groups.values().filter_map(first_segment).min()
    }
}

/// The WAL state shared by the callers of the WAL and its flusher thread.
pub(crate) struct Shared {
    pub(crate) files: Arc<dyn LogFiles>,
    pub(crate) config: LogConfig,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: LogMetrics,
    pub(crate) state: Mutex<State>,
    pub(crate) work_available: Condvar,
    /// The number of fsyncs that have completed.
    pub(crate) syncs: AtomicU64,
}

impl Shared {
    /// Locks the state. Fails if the log no longer accepts records.
    pub(crate) fn lock_for_write(&self) -> Result<MutexGuard<'_, State>, LogError> {
        let state = self.state.lock();
        if let Some(error) = &state.fatal_error {
            return Err(error.clone());
        }
        if state.closing || state.closed || state.abandoned {
            return Err(LogError::Closed);
        }
        Ok(state)
    }

    pub(crate) fn count_sync(&self) {
        self.syncs.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn wake_flusher(&self) {
        self.work_available.notify_one();
    }

    pub(crate) fn read_entries(
        &self,
        group: GroupId,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, LogError> {
        enum Source {
            Memory(Bytes),
            File(Arc<dyn LogFile>, RecordPosition),
        }

        let mut to_read = Vec::new();
        {
            let state = self.state.lock();
            let Some(group_log) = state.groups.get(&group) else {
                return Ok(Vec::new());
            };
            let to = to.min(group_log.log_index_after_retained_entries());
            if from >= to {
                return Ok(Vec::new());
            }
            if from < group_log.first_index() {
                group_log.ensure_log_not_corrupt(group)?;
                return Err(LogError::EntryNotFound { group, index: from });
            }

            let mut bytes = 0;
            for index in from..to {
                let Some(slot) = group_log.log_entry_at(index) else {
                    break;
                };
                bytes += slot.len as usize;
                if bytes > max_bytes && !to_read.is_empty() {
                    break;
                }
                let source = match (&slot.bytes, slot.status) {
                    (Some(bytes), _) => Source::Memory(bytes.clone()),
                    (None, EntryStatus::Stored(position)) => {
                        match state.segments.get(&position.segment) {
                            Some(file) => Source::File(Arc::clone(file), position),
                            None => return Err(LogError::EntryNotFound { group, index }),
                        }
                    }
                    (None, EntryStatus::Lost | EntryStatus::Queued) => {
                        group_log.ensure_log_not_corrupt(group)?;
                        return Err(LogError::EntryNotFound { group, index });
                    }
                };
                to_read.push((
                    LogId {
                        term: slot.term,
                        index,
                    },
                    slot.tag,
                    slot.len,
                    source,
                ));
            }
        }

        let mut entries = Vec::with_capacity(to_read.len());
        for (id, tag, len, source) in to_read {
            let bytes = match source {
                Source::Memory(bytes) => {
                    self.metrics.cache_hits.inc();
                    bytes
                }
                Source::File(file, position) => {
                    self.metrics.cache_misses.inc();
                    self.read_entry(group, id, len, &*file, position)
                        .inspect_err(|error| self.mark_log_entry_lost(group, id.index, error))?
                }
            };
            entries.push(LogEntry { id, tag, bytes });
        }
        Ok(entries)
    }

    /// Marks a corrupt WAL entry as lost, so that the corruption is reported when its Raft group is
    /// next started.
    fn mark_log_entry_lost(&self, group: GroupId, index: u64, error: &LogError) {
        let LogError::Corrupt { what, .. } = error else {
            return;
        };
        let mut state = self.state.lock();
        let Some(group_log) = state.groups.get_mut(&group) else {
            return;
        };
        if let Some(slot) = group_log
            .log_entry_at_mut(index)
            .filter(|slot| matches!(slot.status, EntryStatus::Stored(_)))
        {
            slot.status = EntryStatus::Lost;
            group_log
                .loss_reason
                .get_or_insert_with(|| Arc::clone(what));
        }
    }

    /// Verifies about `max_bytes` of the entries of `group` from index `from` on by reading them
    /// from disk, even if they are cached. Returns the number of bytes verified and the index to
    /// continue from, which is `None` at the end.
    pub(crate) fn verify_log_entries_on_disk(
        &self,
        group: GroupId,
        from: u64,
        max_bytes: u64,
    ) -> Result<(u64, Option<u64>), LogError> {
        let mut to_read = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        {
            let state = self.state.lock();
            let Some(group_log) = state.groups.get(&group) else {
                return Ok((0, None));
            };
            for index in
                from.max(group_log.first_index())..group_log.log_index_after_retained_entries()
            {
                if bytes >= max_bytes {
                    next = Some(index);
                    break;
                }
                let Some(slot) = group_log.log_entry_at(index) else {
                    break;
                };
                let EntryStatus::Stored(position) = slot.status else {
                    continue;
                };
                let Some(file) = state.segments.get(&position.segment) else {
                    continue;
                };
                bytes += u64::from(slot.len);
                to_read.push((
                    LogId {
                        term: slot.term,
                        index,
                    },
                    slot.len,
                    Arc::clone(file),
                    position,
                ));
            }
        }

        for (id, len, file, position) in to_read {
            self.read_entry(group, id, len, &*file, position)?;
        }
        Ok((bytes, next))
    }

    fn read_entry(
        &self,
        group: GroupId,
        id: LogId,
        len: u32,
        file: &dyn LogFile,
        position: RecordPosition,
    ) -> Result<Bytes, LogError> {
        let name = wal_segment_file_name(position.segment);
        let size = super::record::wal_record_size_on_disk(len) as usize;
        let mut record = vec![0; size];
        file.read_at(position.offset, &mut record)
            .map_err(LogError::map_io_error(
                format!("{}/{name}", self.files.display_name()),
                "read",
            ))?;

        let is_valid = RecordHeader::decode(&record)
            .or_else(|| RecordHeader::decode_with_bit_repair(&record))
            .is_some_and(|header| {
                header.kind == Kind::Entry
                    && header.group == group
                    && header.index == id.index
                    && header.term == id.term
                    && header.body_len == len
                    && header.record_body_if_checksum_matches(&record).is_some()
            });
        if !is_valid {
            self.metrics.corrupt_records.inc();
            let what = format!(
                "{name} at {}: the record differs from the one that was written",
                position.offset
            )
            .into();
            return Err(LogError::Corrupt {
                group,
                at: format!("entry {}", id.index),
                what,
            });
        }

        Ok(Bytes::from(record).slice(RECORD_HEADER_LEN..RECORD_HEADER_LEN + len as usize))
    }

    pub(crate) fn retained_wal_by_raft_group(&self) -> Vec<SegmentRetention> {
        let state = self.state.lock();
        let Some(current) = state.segments.keys().next_back().copied() else {
            return Vec::new();
        };
        let mut retention: Vec<SegmentRetention> = state
            .groups
            .iter()
            .filter_map(|(id, group)| {
                let last = group.last_log_id()?.index;
                let first_segment = group.slots.iter().find_map(|slot| match slot.status {
                    EntryStatus::Stored(position) => Some(position.segment),
                    EntryStatus::Queued | EntryStatus::Lost => None,
                })?;
                let retained_bytes = (current - first_segment + 1) * self.config.segment_bytes;
                Some(SegmentRetention {
                    group: *id,
                    first: group.first_index(),
                    last,
                    retained_bytes,
                })
            })
            .collect();
        retention.sort_by_key(|h| (std::cmp::Reverse(h.retained_bytes), h.group));
        retention
    }
}
