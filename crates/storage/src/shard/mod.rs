//! One shard's Raft state machine: the leader plans log entries and every replica applies them.
//! Also flushes, reads and background maintenance.
//!
//! | module | content |
//! |---|---|
//! | `write` | batches and decisions → log entries → the head → sealed pages |
//! | `read` | series selection, samples, label names and values |
//! | `compact` | compaction, day files, retention, eviction, checks for corruption |
//! | `persist`, `load`, `keys` | head ⇄ records of the database |
//! | `days`, `day_index`, `page_index` | partitions and their sealed indexes |
//! | `replacement` | new values for stored samples |
//! | `changes` | which sample times have changed, for the cache of query results |
//! | `split` | the two shards that replace this one |
//! | `transfer` | snapshot export and import |

mod changes;
mod compact;
mod day_index;
mod days;
mod expired;
mod inspect;
mod inventory;
mod keys;
pub(crate) mod legacy;
mod load;
pub(crate) mod memory_need;
mod origins;
pub(crate) mod page_index;
mod pending;
mod persist;
mod read;
mod repair;
mod replacement;
mod split;
#[cfg(test)]
mod tests;
mod transfer;
mod write;

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;

use model::seam::{HaPairStatus, RejectReason, SeriesSource, ShardBatch, ShardReport};
use model::{Epoch, Failure, LogIndex, ReplicaId, ShardId};
use parking_lot::{Mutex, RwLock};

use crate::day_file::ShardFiles;
use crate::head::exemplar_budget::ExemplarBudget;
use crate::head::source::TileScratch;
use crate::kv::{Family, Kv};
use crate::metrics::Metrics;
use crate::out_of_order::OutOfOrderPolicy;
use crate::store::SharedResources;
use crate::{StorageError, StoreConfig};
use days::Days;
use page_index::IndexCacheKeys;
use persist::{FlushImage, Mark};
use read::spans::Spans;
use write::lookup::SampleLookup;
use write::outcome::{ApplyError, ApplyScratch};
use write::planner::Planner;

pub use compact::cold_files::DayFileHandle;
pub use compact::scrub::{CheckedUpTo, Digest, DigestBuilder};
pub(crate) use compact::shared::SharedCompaction;
#[doc(hidden)]
pub use inspect::TableContents;
pub use inventory::{ColdFile, ColdInventory};
pub(crate) use keys::{
    PageKey, StateRecordKind, classify_shard_state_key, day_file_key, parse_day_file_key,
};
pub(crate) use load::scrape_source_id_of_series_record;
pub use pending::FileVersion;
pub(crate) use persist::STATE_VERSION;
pub(crate) use read::page_cache::PageCache;
pub use repair::CorruptDayFile;
pub(crate) use split::discard_prepared_child;
pub use split::{ChildShard, ChildStart};
pub(crate) use transfer::{
    day_key_ranges, remove_shard_data, replace_shard_records_with_snapshot, stored_replica_id,
};

/// The Raft log entry that a shard's leader has built for a set of write batches, and the outcome
/// for each batch.
#[derive(Debug, Default)]
pub struct Plan {
    /// The encoded Raft log entry, or empty if no write batch has anything to commit.
    pub entry: Vec<u8>,
    /// For each write batch, in order: whether it is in the log entry, has nothing to commit, or is
    /// rejected.
    pub verdicts: Vec<PlannedBatch>,
}

/// What became of one write batch when the shard's leader built a log entry ([`Plan`]).
#[derive(Debug)]
pub enum PlannedBatch {
    /// The write batch is part of the log entry. Its write report will be at this index in the
    /// result of [`Shard::apply_entry`].
    InEntry(usize),
    /// The batch needs no log entry, because each of its samples is already stored or was rejected.
    NothingToCommit(ShardReport),
    /// The shard's leader rejected the entire write batch with this error.
    Rejected(model::seam::ShardWriteError),
}

/// The amount of unflushed data in a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlushStats {
    /// The approximate memory in bytes that flushing the shard frees: completed storage pages,
    /// out-of-order samples, and inactive series that can leave memory only once they are on disk.
    pub sealed_bytes: u64,
    /// The number of log entries applied since the last flush.
    pub entries: u64,
    /// The total size in bytes of the log entries applied since the last flush.
    pub entry_bytes: u64,
    /// The number of active series. A flush writes the in-memory samples of each one that has
    /// received new samples.
    pub series: u64,
    /// Whether the shard should be flushed soon, either because a completed day cannot be written
    /// to its day file before the flush, or because the buffer for out-of-order samples is filling
    /// up.
    pub is_urgent: bool,
}

/// The work done by one step of background maintenance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaintenanceProgress {
    /// The size in bytes of the pages that the maintenance step read.
    pub read_bytes: u64,
    /// The size in bytes of the pages that the maintenance step wrote.
    pub written_bytes: u64,
    /// Whether work remains, so that the caller should run another step soon.
    pub has_more: bool,
}

/// The result of removing deleted samples from disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CleanupStats {
    /// The number of pages and day files that were rewritten without the deleted samples.
    pub pages: u64,
    /// The bytes saved by rewriting pages and day files without the deleted samples, measured
    /// before the database compacts its files.
    pub freed_bytes: u64,
    /// The number of tombstones dropped because none of their samples remain.
    pub deletions: u64,
    /// The number of pages that may still hold deleted samples, for example because they are
    /// corrupt.
    pub skipped_pages: u64,
    /// The number of cold day files with deleted samples, which must be downloaded first.
    pub cold_files: u64,
}

/// One shard on this node.
#[derive(Debug)]
pub struct Shard {
    id: ShardId,
    kv: Arc<dyn Kv>,
    config: StoreConfig,
    metrics: Metrics,
    /// The limit on exemplars, which all shards of the node share.
    exemplars: Arc<ExemplarBudget>,
    page_cache: Arc<PageCache>,
    out_of_order: Arc<OutOfOrderPolicy>,
    compaction: Arc<SharedCompaction>,
    oldest_samples: read::status::OldestSamples,
    state: RwLock<State>,
    /// Updated while `state` is locked for writing, so a version never precedes its samples.
    changes: Mutex<changes::ChangeHistory>,
    planner: Mutex<Planner>,
    days: Days,
    index_cache_keys: IndexCacheKeys,
    files: Arc<ShardFiles>,
    /// The days for which the database's compaction failed after a deletion, so that its files may
    /// still contain the deleted samples.
    uncompacted_days: Mutex<BTreeSet<i64>>,
    /// A lock that is held during a flush, so that no series is removed from memory meanwhile.
    flush_lock: Mutex<()>,
    /// A lock that is held for reading while queries select series, and for writing while series
    /// are removed from memory and their ids are freed for reuse.
    selection_lock: RwLock<()>,
    /// Scratch buffers for encoding full blocks of in-memory samples (tiles) into storage pages.
    /// The mutex is held during that encoding.
    sealing: Mutex<TileScratch>,
    /// The thread that encodes closed tiles (in-memory sample blocks) into storage pages, so that
    /// the write that closes them does not have to wait.
    sealer: OnceLock<Thread>,
    /// The state of background maintenance between steps. Locked while a step runs.
    maintenance: Mutex<compact::merge::MaintenanceState>,
    /// The keys of the storage pages that were flushed since background maintenance of the shard
    /// last ran.
    newly_flushed_pages: Mutex<Vec<PageKey>>,
    /// The keys of the series records that a split has yet to copy, once it has copied the others.
    series_left_for_split: Mutex<Option<Vec<Vec<u8>>>>,
    durable: Mutex<(u64, Vec<u8>)>,
    /// The head's `split_index`, or 0. Every read checks it, without waiting for `state`.
    split_index: AtomicU64,
}

/// The part of a shard that applying log entries modifies.
#[derive(Debug)]
struct State {
    head: crate::head::Head,
    mark: Mark,
    /// The time ranges that the shard's storage pages cover. Installing a snapshot replaces them
    /// together with the rest of the state, while a running read keeps those that it started with.
    spans: Arc<Spans>,
    /// The number and total size in bytes of the log entries applied since the last flush began.
    entries: u64,
    entry_bytes: u64,
    apply_scratch: ApplyScratch,
    /// The ids of the series that the last flush wrote to disk as evicted from memory, although the
    /// log entry that finalizes their eviction had not been applied yet.
    /// Each comes with the shard's time by which it was evicted.
    unfinalized_evictions: Vec<(u32, i64)>,
    /// The first error from applying an entry. Once it is set, no further entries are applied.
    apply_error: Option<String>,
    /// If set, reads fail with this reason.
    read_block_reason: Option<String>,
    /// The log indexes and state hashes of the most recently applied entries.
    recent_hashes: VecDeque<(u64, u64)>,
    replacements: Arc<replacement::PendingReplacements>,
}

/// The retry delay returned while reads are blocked. Another replica can serve them.
const BLOCKED_READ_RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(1);

/// The number of series that long operations process before they release the shard's lock.
const SERIES_PER_LOCK: usize = 2048;
/// The approximate memory of one series, in bytes.
const SERIES_BYTES: u64 = 1 << 10;
/// The number of recent entries whose state hashes are kept for comparing replicas.
const MAX_RECENT_HASHES: usize = 1024;

/// A shard flush whose changes are written to the database but not durable yet.
/// [`PendingFlush::finish`] completes it.
pub(crate) struct PendingFlush<'a> {
    _guard: parking_lot::MutexGuard<'a, ()>,
    shard: &'a Shard,
    image: FlushImage,
    entries: (u64, u64),
}

impl Shard {
    pub(crate) fn open(
        id: ShardId,
        replica: ReplicaId,
        kv: Arc<dyn Kv>,
        shared: SharedResources,
    ) -> Result<Self, StorageError> {
        let SharedResources {
            config,
            metrics,
            exemplars,
            page_cache,
            day_cache,
            cold,
            out_of_order,
            compaction,
        } = shared;
        let files = ShardFiles::new(
            id,
            kv.day_files(),
            day_cache,
            cold,
            metrics.corruptions.clone(),
        );
        let (head, mark) = load::load_head(&*kv, id, replica, &exemplars).inspect_err(|e| {
            if matches!(e, StorageError::Corrupt { .. }) {
                metrics.corruptions.inc();
            }
        })?;

        let days = Days::load(&*kv, &files)?;
        compaction.record_deleted_pages_on_disk(&*kv, id, &days);
        days.record_shard_loaded_at_log_index(
            mark.index,
            &head
                .sources
                .iter()
                .flat_map(|s| s.tile.iter().flat_map(|t| t.days_with_samples()))
                .collect(),
        );
        metrics.series.inc_by(head.active_series_count() as i64);

        // After a restart it is unknown whether the deleted samples were already compacted out of
        // the database files, so every day with a tombstone counts as uncompacted.
        let has_tombstone = |day: &i64| {
            head.tombstones.iter().any(|t| {
                read::selection::ranges_overlap(t.range, read::selection::time_range_of_day(*day))
            })
        };
        let uncompacted: BTreeSet<i64> = days
            .stored
            .read()
            .keys()
            .copied()
            .filter(has_tombstone)
            .collect();
        files.set_owned_series(&head);
        #[cfg(feature = "seeded_bugs")]
        if config.seeded_bug() == Some(crate::log::SeededBug::MissingSplitFilter) {
            files.set_owned_series(&crate::head::Head::new(Arc::clone(&exemplars)));
        }
        let split_index = AtomicU64::new(head.split_index.unwrap_or(0));
        let durable = (mark.index, mark.bytes.clone());

        let state = State::new(head, mark, &days);
        Ok(Self {
            id,
            kv,
            config,
            metrics,
            exemplars,
            page_cache,
            out_of_order,
            oldest_samples: read::status::OldestSamples::default(),
            state: RwLock::new(state),
            changes: Mutex::default(),
            planner: Mutex::default(),
            days,
            index_cache_keys: IndexCacheKeys::default(),
            files,
            compaction,
            uncompacted_days: Mutex::new(uncompacted),
            flush_lock: Mutex::new(()),
            selection_lock: RwLock::new(()),
            sealing: Mutex::default(),
            sealer: OnceLock::new(),
            maintenance: Mutex::default(),
            newly_flushed_pages: Mutex::default(),
            series_left_for_split: Mutex::default(),
            durable: Mutex::new(durable),
            split_index,
        })
    }

    /// Returns the id of this shard in the cluster.
    pub fn id(&self) -> ShardId {
        self.id
    }

    /// Prepares the shard for a new Raft leader term: discards the log entries that were built but
    /// not applied, and issues series refs under `incarnation` from now on. The incarnation must be
    /// non-zero and new for this shard; the Raft term qualifies. The leader calls this once per
    /// term, after the term's first entry is applied and before it builds an entry for any write.
    pub fn begin_term(&self, incarnation: u64) {
        self.planner.lock().reset_for_new_leader_term(incarnation);
    }

    /// Plans one log entry for all `batches`, on the leader. Successive plans need not wait for
    /// earlier ones to be applied, but must be proposed in order; a plan that is never proposed is
    /// harmless. `now_ms` is written into the entry, and replicas use it as the current time.
    pub fn plan_raft_write_entry(&self, batches: &[Arc<ShardBatch>], now_ms: i64) -> Plan {
        let mut planner = self.planner.lock();
        #[cfg(feature = "seeded_bugs")]
        {
            planner.ignores_stored = self.is_seeded_double_append_bug_enabled();
            planner.ignores_fences =
                self.config.seeded_bug() == Some(crate::log::SeededBug::UncheckedFence);
        }

        let state = self.state.read();
        let head = &state.head;
        if head.split_index.is_some() {
            let reject = |_| PlannedBatch::Rejected(self.split_write_error());
            return Plan {
                entry: Vec::new(),
                verdicts: batches.iter().map(reject).collect(),
            };
        }
        let mut lookup = SampleLookup::new(self, head, &state.spans);
        let shared = (&*self.out_of_order, &self.metrics);
        planner.plan_log_entry_for_batches(head, batches, now_ms, &self.config, shared, &mut lookup)
    }

    /// Returns the status of the HA pairs that wrote while this replica was the leader.
    pub(crate) fn ha_pair_statuses(&self, now_ms: i64) -> Vec<HaPairStatus> {
        self.planner.lock().pairs.ha_pair_statuses(self.id, now_ms)
    }

    /// Returns whether `RetryAppendsTwice`, a bug that tests inject on purpose, is enabled.
    #[cfg(feature = "seeded_bugs")]
    fn is_seeded_double_append_bug_enabled(&self) -> bool {
        self.config.seeded_bug() == Some(crate::log::SeededBug::RetryAppendsTwice)
    }

    /// Returns the shard map epoch and the range of placement keys (which assign series to shards)
    /// that the shard's own Raft log has set, or `None` if it has not set them yet.
    pub fn placement_key_range(&self) -> Option<(Epoch, u64, u64)> {
        let state = self.state.read();
        state
            .head
            .range
            .map(|(first, last)| (Epoch(state.head.epoch), first, last))
    }

    /// Applies the entry at `index`, as a pure function of the state and the entry. `mark` is
    /// opaque replication state (last log id, membership) that is stored with the shard.
    ///
    /// Returns a report for each batch in the entry; reports contain refs only if this replica
    /// planned the entry. An index that is already applied is skipped and yields no reports. An
    /// error is fatal: the replica must stop.
    pub fn apply_entry(
        &self,
        index: LogIndex,
        entry: &[u8],
        mark: &[u8],
    ) -> Result<Vec<ShardReport>, StorageError> {
        // Find the series that retention has expired before taking the shard's write lock, because
        // the search reads the label indexes of past days from storage.
        let expired = crate::entry::decode_retention_deletion_end_time(entry)
            .map(|until| self.expired_series_refs(until))
            .transpose()?;

        let mut guard = self.state.write();
        let state = &mut *guard;
        state.apply_scratch.expired_refs = expired.unwrap_or_default();
        if state.mark.has_applied && index.0 <= state.mark.index {
            return Ok(Vec::new());
        }

        let diverged = |message: String| StorageError::Diverged {
            shard: self.id.0,
            index: index.0,
            message,
        };
        if let Some(message) = &state.apply_error {
            return Err(diverged(format!("an entry before it failed: {message}")));
        }
        #[cfg(feature = "seeded_bugs")]
        if let (Some(log), Ok((head, _))) =
            (&self.config.log, crate::entry::decode_log_entry(entry))
            && log.should_skip_entry_for_seeded_clock_bug(head.now_ms)
        {
            state.set_applied_raft_state(index, mark);
            return Ok(Vec::new());
        }
        #[cfg(feature = "seeded_bugs")]
        {
            state.apply_scratch.rows.appends_twice = self.is_seeded_double_append_bug_enabled();
        }

        let active_before = state.head.active_series_count();
        let has_seal_backlog = !state.head.closed_queue.is_empty();
        let visibility_before = (
            state.head.tombstones.len(),
            state.head.floor,
            Arc::clone(&state.head.series_floors),
        );
        let applied = match write::apply::apply_log_entry(
            &mut state.head,
            index.0,
            entry,
            &mut state.apply_scratch,
        ) {
            Ok(applied) => applied,
            Err(error) => {
                state.apply_error = Some(error.to_string());
                return Err(match error {
                    ApplyError::Decode(crate::entry::DecodeError::Version(found)) => {
                        StorageError::Version {
                            place: format!("log entry {index} of shard {}", self.id),
                            found: u32::from(found),
                            known: u32::from(crate::entry::ENTRY_VERSION),
                        }
                    }
                    ApplyError::Decode(e) => StorageError::corrupt(
                        format!("log entry {index} of shard {}", self.id),
                        e.to_string(),
                    ),
                    ApplyError::Inconsistent(message) => diverged(message),
                });
            }
        };

        if let Some(last_ref) = crate::entry::decode_last_deleted_series_ref(entry) {
            state
                .replacements
                .update_pending_sample_replacements(last_ref);
        }
        self.changes
            .lock()
            .record_entry(&mut state.apply_scratch.changes, &state.head);
        state.set_applied_raft_state(index, mark);
        state.entries += 1;
        state.entry_bytes += entry.len() as u64;
        if let Some(index) = state.head.split_index {
            self.split_index.store(index, Ordering::SeqCst);
        }
        let active_after = state.head.active_series_count();
        let closed_size = (!state.head.closed_queue.is_empty()).then_some(state.head.closed_size);

        self.days.mark_days_unsealed(&applied.days);
        self.record_days_changed_by_log_entry(
            &state.head,
            &applied.days,
            visibility_before,
            index.0,
        );
        drop(guard);
        if let Some(size) = closed_size {
            self.hand_over_closed_tiles(size, has_seal_backlog);
        }

        let metrics = &self.metrics;
        metrics.entries.inc();
        metrics.staleness_markers.inc_by(applied.staleness_markers);
        metrics
            .out_of_order_samples
            .inc_by(applied.out_of_order_samples);
        metrics
            .series
            .inc_by(active_after as i64 - active_before as i64);
        metrics
            .series_created
            .inc_by(active_after.saturating_sub(active_before) as u64);
        for batch in &applied.batches {
            metrics.samples.inc_by(batch.written.samples);
            metrics.histograms.inc_by(batch.written.histograms);
            metrics.exemplars.inc_by(batch.written.exemplars);
            let duplicates = batch
                .rejected
                .iter()
                .filter(|(.., reason)| *reason == RejectReason::DuplicateTimestamp);
            metrics.duplicates.inc_by(duplicates.count() as u64);
        }

        if !applied.is_write {
            return Ok(Vec::new());
        }
        let reports = self.planner.lock().complete_write_reports_after_apply(
            applied.header.incarnation,
            applied.header.plan,
            &applied.batches,
        );
        Ok(reports.unwrap_or_else(|| {
            applied
                .batches
                .iter()
                .map(write::outcome::BatchOutcome::to_write_report)
                .collect()
        }))
    }

    /// Advances the applied index and stores the Raft state `mark` for a log entry that does not
    /// affect the state machine (a blank or membership entry).
    pub fn advance_applied_raft_state(&self, index: LogIndex, mark: &[u8]) {
        let mut state = self.state.write();
        if !state.mark.has_applied || index.0 > state.mark.index {
            state.set_applied_raft_state(index, mark);
            state.entries += 1;
        }
    }

    /// Returns the last applied log index whose effect survives a crash without the WAL, and the
    /// Raft state (mark) stored with it. The log may be purged up to that index. The mark is empty
    /// if nothing was ever flushed.
    pub fn durable_raft_state(&self) -> (LogIndex, Vec<u8>) {
        let durable = self.durable.lock();
        (LogIndex(durable.0), durable.1.clone())
    }

    /// Returns the index of the last applied log entry and the Raft state (mark) stored with it.
    /// The mark is empty if nothing was ever applied.
    pub fn applied_raft_state(&self) -> (LogIndex, Vec<u8>) {
        let state = self.state.read();
        (LogIndex(state.mark.index), state.mark.bytes.clone())
    }

    /// Returns how much data the shard has not flushed to disk yet.
    pub fn unflushed_data_stats(&self) -> FlushStats {
        let state = self.state.read();
        let changes = &state.head.changes;
        let evicted_bytes = if state.head.evicted_at.is_none() {
            changes.n_evicted as u64 * SERIES_BYTES
        } else {
            0
        };
        FlushStats {
            sealed_bytes: changes.sealed_bytes
                + changes.out_of_order_samples as u64 * 32
                + evicted_bytes,
            entries: state.entries,
            entry_bytes: state.entry_bytes,
            series: state.head.active_series_count() as u64,
            is_urgent: changes.completes_day
                || changes.out_of_order_samples > self.config.max_out_of_order_samples / 2,
        }
    }

    /// Returns a time that changes whenever the seal delay of a day ends. That day is sealed only
    /// after the next flush.
    pub fn last_arrival_in_complete_days(&self) -> Option<i64> {
        let head = &self.state.read().head;
        head.last_arrival_in_complete_days(&self.config)
    }

    /// Makes everything applied so far durable in one atomic database batch, and returns the
    /// durable index. Concurrent flushes wait for each other; applies and reads continue meanwhile.
    /// A failed flush loses nothing and can be retried.
    pub fn flush(&self) -> Result<LogIndex, StorageError> {
        if let Some(pending) = self.begin_flush()? {
            let flushed = self.kv.flush();
            pending.finish(flushed)?;
        }
        Ok(self.durable_raft_state().0)
    }

    /// Starts a flush by writing the shard's in-memory changes to the database, without making them
    /// durable. Returns `None` if nothing changed.
    pub(crate) fn begin_flush(&self) -> Result<Option<PendingFlush<'_>>, StorageError> {
        let guard = self.flush_lock.lock();
        if self.state.read().entries == 0 {
            return Ok(None);
        }

        let mut state = self.encode_closed_tiles_and_lock_shard();
        let mark = state.mark.clone();
        let entries = (
            std::mem::take(&mut state.entries),
            std::mem::take(&mut state.entry_bytes),
        );
        let image = FlushImage::take_unflushed_changes_from_head(&mut state.head, mark);
        drop(state);

        let mut pending = PendingFlush {
            _guard: guard,
            shard: self,
            image,
            entries,
        };
        if let Some(log) = &self.config.log
            && let Err(error) = log.wait_until_durable()
        {
            let message = error.to_string();
            let log_error = || StorageError::Io {
                what: "flush".into(),
                message: message.clone(),
                full: false,
            };
            pending.finish(Err(log_error())).ok();
            return Err(log_error());
        }

        #[cfg(not(test))]
        let with_times = true;
        #[cfg(test)]
        let with_times = self.compaction.test_writes.has_series_times();
        let mut batch = pending.image.build_flush_write_batch(self.id, with_times);
        for series in pending.image.series.chunks(SERIES_PER_LOCK) {
            persist::add_series_records_to_database_batch(
                &self.state.read().head,
                self.id,
                series,
                &mut batch,
            );
        }

        // Register the time spans and days of the new pages before the pages become readable, so
        // that no reader skips one.
        let spans = self.stored_page_time_spans();
        pending
            .image
            .page_keys
            .iter()
            .for_each(|key| spans.record_page_time_span(key));
        for day in self.days.record_pages_added_to_days(&pending.image.days) {
            let key = keys::day_index_key(day, self.id, days::SEAL_TENANT, days::PART_REVIVED);
            batch.put(
                Family::Index,
                key,
                crate::codec::encode_checksummed_record(1, b"revived"),
            );
        }

        match self.kv.write(batch) {
            Ok(()) => Ok(Some(pending)),
            Err(error) => {
                let message = error.to_string();
                let full = error.is_disk_full();
                pending.finish(Err(error))?;
                Err(StorageError::Io {
                    what: "flush".into(),
                    message,
                    full,
                })
            }
        }
    }

    /// Counts and records a corruption, and returns it as an error.
    fn report_corruption(&self, subject: &str, message: String) -> StorageError {
        self.files.report_corruption(subject, message)
    }

    /// Returns the time ranges that the shard's storage pages cover. They are not replaced while
    /// the `flush_lock` or the `maintenance` lock is held.
    fn stored_page_time_spans(&self) -> Arc<Spans> {
        Arc::clone(&self.state.read().spans)
    }

    /// Returns a reader for querying the shard's series. It sees everything applied before this
    /// call.
    pub fn series_reader(self: &Arc<Self>) -> Arc<dyn SeriesSource> {
        Arc::new(read::select::Reader(Arc::clone(self)))
    }

    /// Returns the applied index and a rolling hash over all applied entries and their outcomes.
    /// The hash is equal on all replicas at the same index.
    pub fn state_hash(&self) -> (LogIndex, u64) {
        let state = self.state.read();
        (LogIndex(state.mark.index), state.head.hash)
    }

    /// Makes reads fail with `reason`, including reads in progress, or allows them again if it is
    /// `None`. Installing a snapshot from another node also allows reads again.
    pub fn set_read_rejection_reason(&self, reason: Option<String>) {
        let mut state = self.state.write();
        if reason.is_some() {
            // Results that were read so far may be wrong.
            *self.changes.lock() = changes::ChangeHistory::default();
        }
        state.read_block_reason = reason;
    }

    /// Locks the state for a read. Fails while reads are blocked.
    fn lock_state_unless_reads_blocked(
        &self,
    ) -> Result<parking_lot::RwLockReadGuard<'_, State>, Failure> {
        let state = self.state.read();
        match &state.read_block_reason {
            None => Ok(state),
            Some(reason) => Err(Failure::unavailable(
                reason.clone(),
                BLOCKED_READ_RETRY_DELAY,
            )),
        }
    }

    /// Returns the state hash at `index`, if that is the index at which the state was loaded or one
    /// of the last thousand entries applied since.
    pub fn state_hash_at_log_index(&self, index: LogIndex) -> Option<u64> {
        let state = self.state.read();
        let position = state
            .recent_hashes
            .binary_search_by_key(&index.0, |(index, _)| *index)
            .ok()?;
        state.recent_hashes.get(position).map(|(_, hash)| *hash)
    }

    /// Returns the approximate memory of this shard's head, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.state.read().head.memory_bytes()
    }
}

impl State {
    fn new(head: crate::head::Head, mark: Mark, days: &Days) -> Self {
        let recent_hashes = if mark.has_applied {
            VecDeque::from([(mark.index, head.hash)])
        } else {
            VecDeque::new()
        };
        Self {
            head,
            mark,
            spans: Arc::new(Spans::new(days.stored.read().keys().copied())),
            entries: 0,
            entry_bytes: 0,
            apply_scratch: ApplyScratch::default(),
            unfinalized_evictions: Vec::new(),
            apply_error: None,
            read_block_reason: None,
            recent_hashes,
            replacements: Arc::default(),
        }
    }

    fn set_applied_raft_state(&mut self, index: LogIndex, mark: &[u8]) {
        self.mark.has_applied = true;
        self.mark.index = index.0;
        self.mark.bytes.clear();
        self.mark.bytes.extend_from_slice(mark);
        if self.recent_hashes.len() == MAX_RECENT_HASHES {
            self.recent_hashes.pop_front();
        }
        self.recent_hashes.push_back((index.0, self.head.hash));
    }
}

impl PendingFlush<'_> {
    /// Completes the flush. `flushed` is the result of making the batch durable.
    pub(crate) fn finish(self, flushed: Result<(), StorageError>) -> Result<(), StorageError> {
        let Self {
            _guard,
            shard,
            mut image,
            entries,
        } = self;
        let mut state = shard.state.write();
        match flushed {
            Ok(()) => {
                shard.metrics.flushes.inc();
                shard.metrics.flushed_bytes.inc_by(image.page_bytes);
                let flushed = (image.mark.index, image.mark.bytes.clone());
                let (previous, _) = std::mem::replace(&mut *shard.durable.lock(), flushed);
                debug_assert!(
                    (previous..=state.mark.index).contains(&image.mark.index),
                    "shard {}: entry {} is flushed after {previous}, with {} applied",
                    shard.id,
                    image.mark.index,
                    state.mark.index
                );
                image.remove_flushed_data(&mut state.head);
                image.update_unfinalized_evictions(&mut state.unfinalized_evictions);
                drop(state);
                shard
                    .newly_flushed_pages
                    .lock()
                    .append(&mut image.page_keys);
                if let Some(keys) = &mut *shard.series_left_for_split.lock() {
                    keys.extend(image.series.iter().map(|it| it.record_key(shard.id)));
                }
                Ok(())
            }
            Err(error) => {
                shard.metrics.flush_failures.inc();
                image.restore_unflushed_changes_to_head(&mut state.head);
                state.entries += entries.0;
                state.entry_bytes += entries.1;
                Err(error)
            }
        }
    }
}
