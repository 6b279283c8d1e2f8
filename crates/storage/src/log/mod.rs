//! The WAL: one append-only, segmented log for all Raft groups of a node. There is no other
//! write-ahead log.
//!
//! One flusher thread collects the waiting records of all groups, writes them with one write and
//! one `fdatasync`, and then runs their callbacks, so `Ok` means durable. A failed write or fsync
//! is final: the failure is latched, and every later operation fails. Votes, truncations, purges
//! and commit marks are records too. Each segment begins with a table of every group's vote and its
//! purged, committed and last index, so deleting an old segment never deletes their only copy. A
//! segment is deleted when no group needs an entry in it.
//!
//! `scan.rs` distinguishes a torn tail from corruption; `record.rs` and `FORMAT.md` define the
//! bytes. This module is independent of Raft's rules: entries are opaque, and appending index i
//! drops everything at and after i.

use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::Bytes;
use model::seam::Clock;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;

pub use error::LogError;
pub use files::{DiskFiles, Fault, FaultyFiles, LogFile, LogFiles};
pub use salvage::SalvagedGroup;

use record::Kind;
use shared::{PendingRecord, Shared};
use state::{EntrySlot, EntryStatus};
use writer::Writer;

mod error;
pub mod files;
#[cfg(test)]
mod log_test;
mod metrics;
#[cfg(test)]
mod power_cut_test;
#[cfg(test)]
mod power_test;
mod record;
mod salvage;
mod scan;
mod shared;
mod state;
mod writer;

/// Identifies a Raft group in the log by the id of this node's replica of a shard or of the meta
/// group. Ids are never reused, so the data of a former replica cannot reappear.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupId(pub u64);

impl std::fmt::Display for GroupId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The term and index of an entry in its group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The entry's index in its group's Raft log.
    pub index: u64,
}

/// A replica's Raft vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// The Raft term in which the vote was cast.
    pub term: u64,
    /// The id of the replica that received the vote.
    pub voted_for: u64,
    /// Whether a quorum has granted the same vote.
    pub committed: bool,
}

/// One entry of a group's Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// The entry's term and index.
    pub id: LogId,
    /// A type tag for the payload, which the caller defines and the WAL does not interpret.
    pub tag: u8,
    /// The entry's payload, at most [`Wal::MAX_ENTRY`] bytes long.
    pub bytes: Bytes,
}

/// The state that the WAL keeps for a Raft group besides its log entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupState {
    /// The last Raft vote that the group saved.
    pub vote: Option<Vote>,
    /// The last purged entry. It and all earlier entries are removed.
    pub purged: Option<LogId>,
    /// The last entry that is known to be committed. It may lag behind the group's actual commit
    /// index.
    pub committed: Option<LogId>,
    /// The id of the group's last entry, or of the last purged entry if none remains.
    pub last: Option<LogId>,
    /// The index of the first retained entry, or of the next entry if there is none.
    pub first: u64,
}

/// The WAL segments that cannot be deleted because one group still needs its entries in them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentRetention {
    /// The Raft group whose entries keep the segments from being deleted.
    pub group: GroupId,
    /// The index of the group's first entry that is not purged.
    pub first: u64,
    /// The index of the group's last entry.
    pub last: u64,
    /// The log size in bytes from the segment of the group's first entry to the end. Purging the
    /// group frees at most this much.
    pub retained_bytes: u64,
}

/// A callback that runs once the records of one WAL operation are durable or have failed. It runs
/// on the flusher thread, so it must be quick and must not call back into the WAL.
pub type FlushCallback = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// Deliberate bugs in the WAL and its users, which tests enable to prove that the harness detects
/// them.
#[cfg(any(test, feature = "seeded_bugs"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeededBug {
    /// Seeded bug: log entries are acknowledged without fsync.
    UnsyncedAppend,
    /// Seeded bug: Raft votes are acknowledged without fsync.
    UnsyncedVote,
    /// Seeded bug: log entries are acknowledged before they are written at all.
    EarlyFlushed,
    /// Seeded bug: replay stops at a corrupt record, as if it were the torn tail of the WAL.
    CutAtDamage,
    /// Seeded bug: the WAL is purged up to the applied index, which a flush may not have persisted
    /// yet.
    EarlyPurge,
    /// Seeded bug: a replica that believes it is the leader serves linearizable reads without
    /// confirming its leadership.
    UnprovenReads,
    /// Seeded bug: a follower confirms the term of a leader although it has voted in a later one.
    ConfirmsOldTerm,
    /// Seeded bug: data that a query cannot read is treated as empty.
    PartialAnswers,
    /// Seeded bug: a replica skips log entries that are more than ten minutes ahead of its own
    /// clock.
    ClockInApply,
    /// Seeded bug: a storage write batch that fails for lack of space is written partially instead
    /// of atomically.
    HalfWrittenBatch,
    /// Seeded bug: a resent sample that is the newest of its series is not recognised and is
    /// appended a second time.
    RetryAppendsTwice,
    /// Seeded bug: a scraper can still write after another one has taken over its targets.
    UncheckedFence,
    /// Seeded bug: replicas move to nodes that lack the disk space for them.
    RepairIgnoresSizeLimit,
    /// Seeded bug: a replica moves to another zone while the nodes of its zone are busy with
    /// transfers.
    ThrottleOverridesZones,
    /// Seeded bug: the storage size limit is enforced at once on a restored node that exceeds it.
    RestoreEnforcesSizeLimit,
    /// Seeded bug: the child of a split shard also reads its sibling's series in their day files.
    MissingSplitFilter,
    /// Seeded bug: the children of a split shard do not inherit its fences against former scrapers.
    LostSplitFence,
}

#[cfg(feature = "seeded_bugs")]
impl SeededBug {
    /// All seeded bugs, with the names that select them.
    pub const ALL: [(&'static str, Self); 17] = [
        ("unsynced-append", Self::UnsyncedAppend),
        ("unsynced-vote", Self::UnsyncedVote),
        ("early-flushed", Self::EarlyFlushed),
        ("cut-at-damage", Self::CutAtDamage),
        ("early-purge", Self::EarlyPurge),
        ("unproven-reads", Self::UnprovenReads),
        ("confirms-old-term", Self::ConfirmsOldTerm),
        ("partial-answers", Self::PartialAnswers),
        ("clock-in-apply", Self::ClockInApply),
        ("half-written-batch", Self::HalfWrittenBatch),
        ("retry-appends-twice", Self::RetryAppendsTwice),
        ("unchecked-fence", Self::UncheckedFence),
        ("repair-ignores-size-limit", Self::RepairIgnoresSizeLimit),
        ("throttle-overrides-zones", Self::ThrottleOverridesZones),
        (
            "restore-enforces-size-limit",
            Self::RestoreEnforcesSizeLimit,
        ),
        ("missing-split-filter", Self::MissingSplitFilter),
        ("lost-split-fence", Self::LostSplitFence),
    ];

    /// Returns the seeded bug that is selected by `name`, or `None` if there is none.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .iter()
            .find(|(bug_name, _)| *bug_name == name)
            .map(|(_, bug)| *bug)
    }
}

/// The configuration of the WAL.
#[derive(Clone, Debug)]
pub struct LogConfig {
    /// The size of a segment in bytes, preallocated at creation. Default 64 MiB; at least 64 KiB.
    /// Cannot change while the log is open.
    pub segment_bytes: u64,
    /// The size in bytes of recent entries kept in memory for reads, besides the unflushed ones.
    /// Default 4 MiB.
    pub cache_bytes: usize,
    /// The maximum number of bytes written with one fsync. Default 8 MiB.
    pub batch_bytes: usize,
    /// A seeded bug to enable, to prove that tests detect it.
    #[cfg(any(test, feature = "seeded_bugs"))]
    pub seeded_bug: Option<SeededBug>,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            cache_bytes: 4 << 20,
            batch_bytes: 8 << 20,
            #[cfg(any(test, feature = "seeded_bugs"))]
            seeded_bug: None,
        }
    }
}

/// The write-ahead log of a node. See the module documentation.
pub struct Wal {
    shared: Arc<Shared>,
    flusher: Mutex<Flusher>,
}

/// The way in which queued WAL records are written to disk.
enum Flusher {
    /// A dedicated flusher thread writes the queued records.
    Thread(JoinHandle<()>),
    /// There is no flusher thread: queued records are written by calls to
    /// [`Wal::flush_next_batch`].
    Manual(Box<Writer>),
    /// The WAL's flusher thread has stopped, and no more records are written.
    Stopped,
}

impl std::fmt::Debug for Wal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "NodeLog({})", self.shared.files.display_name())
    }
}

impl Wal {
    /// The maximum size of an entry in bytes.
    pub const MAX_ENTRY: usize = record::MAX_BODY_LEN as usize;

    /// Returns whether `files` hold a log. They do from the first [`Wal::open`] on.
    pub fn exists(files: &dyn LogFiles) -> Result<bool, LogError> {
        Ok(scan::list_segments(files)?.1 > 0)
    }

    /// Opens or creates the log in `files`: replays all records, truncates a torn tail and fsyncs
    /// the rest. A corrupt group does not prevent opening; its calls fail with
    /// [`LogError::Corrupt`]. Fails on missing segments, newer formats and disk errors.
    pub fn open(
        files: Arc<dyn LogFiles>,
        config: LogConfig,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, LogError> {
        let (shared, writer) = writer::open_wal(files, config, clock, registry)?;
        let shared_for_thread = Arc::clone(&shared);
        let flusher = std::thread::Builder::new()
            .name("log-flusher".to_owned())
            .spawn(move || {
                crate::scheduling::request_short_time_slices();
                writer.run_flush_loop(&shared_for_thread);
            })
            .map_err(LogError::map_io_error(
                shared.files.display_name(),
                "start flusher",
            ))?;
        Ok(Arc::new(Self {
            shared,
            flusher: Mutex::new(Flusher::Thread(flusher)),
        }))
    }

    /// Like [`Wal::open`], but starts no thread. Queued records are written when a disk simulation
    /// calls [`Wal::flush_next_batch`].
    pub fn open_with_manual_flush(
        files: Arc<dyn LogFiles>,
        config: LogConfig,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Result<Arc<Self>, LogError> {
        let (shared, writer) = writer::open_wal(files, config, clock, registry)?;
        Ok(Arc::new(Self {
            shared,
            flusher: Mutex::new(Flusher::Manual(Box::new(writer))),
        }))
    }

    /// Returns whether records are waiting to be written.
    pub fn has_queued_records(&self) -> bool {
        !self.shared.state.lock().queue.is_empty()
    }

    /// Writes one batch of queued records and runs their callbacks. Only for a WAL opened with
    /// [`Wal::open_with_manual_flush`].
    pub fn flush_next_batch(&self) {
        self.flush_oldest_records(usize::MAX);
    }

    /// Returns how many records are waiting to be written.
    pub fn queued_record_count(&self) -> usize {
        self.shared.state.lock().queue.len()
    }

    /// Like [`Wal::flush_next_batch`], for at most `count` records. A slow fsync does not cover the
    /// records that arrive while it runs.
    pub fn flush_oldest_records(&self, count: usize) {
        let mut flusher = self.flusher.lock();
        if let Flusher::Manual(writer) = &mut *flusher
            && !writer.flush_next_batch(&self.shared, count)
        {
            *flusher = Flusher::Stopped;
        }
    }

    /// Waits for the flusher to stop. The caller must have marked the log as closing or abandoned.
    fn join_flusher(&self) {
        self.shared.wake_flusher();
        match std::mem::replace(&mut *self.flusher.lock(), Flusher::Stopped) {
            // A panic of the flusher thread is ignored here: it dropped the flush callbacks, which
            // already failed every waiting caller.
            Flusher::Thread(flusher) => drop(flusher.join()),
            Flusher::Manual(mut writer) => {
                while writer.flush_next_batch(&self.shared, usize::MAX) {}
            }
            Flusher::Stopped => {}
        }
    }

    /// Makes a corrupt log usable. Keeps the intact prefix of each group's entries, discards the
    /// rest, writes the result into new segments and copies the old ones to a `quarantine`
    /// directory. `durable` has the entry up to which each group's state is stored elsewhere: no
    /// entry up to it is needed, and the group continues at least from there.
    ///
    /// The log must not be open. Returns the losses; intact groups are not listed. `record_losses`
    /// gets them before any change, because afterwards the log shows no sign of them.
    pub fn salvage(
        files: &Arc<dyn LogFiles>,
        config: LogConfig,
        durable: &[(GroupId, LogId)],
        record_losses: &dyn Fn(&[SalvagedGroup]) -> std::io::Result<()>,
    ) -> Result<Vec<SalvagedGroup>, LogError> {
        salvage::salvage_wal(files, config, durable, record_losses)
    }

    /// Returns the Raft groups in the WAL, sorted by id, each with its state and its corruption
    /// error, if any.
    pub fn list_raft_groups(&self) -> Vec<(GroupId, GroupState, Option<LogError>)> {
        let state = self.shared.state.lock();
        let mut groups: Vec<_> = state
            .groups
            .iter()
            .map(|(id, group)| {
                (
                    *id,
                    summarize_raft_group_log_state(group),
                    group.ensure_log_not_corrupt(*id).err(),
                )
            })
            .collect();
        groups.sort_by_key(|(id, ..)| *id);
        groups
    }

    /// Returns the state of `group`, which is all `None` for an unknown group. Fails if the group
    /// is corrupt.
    pub fn group_state(&self, group: GroupId) -> Result<GroupState, LogError> {
        let state = self.shared.state.lock();
        let Some(group_log) = state.groups.get(&group) else {
            return Ok(GroupState::default());
        };
        group_log.ensure_log_not_corrupt(group)?;
        Ok(summarize_raft_group_log_state(group_log))
    }

    /// Appends consecutive entries of one group. The first index may be at most one above the last
    /// existing one, and all entries at and after it are dropped. The new entries are readable at
    /// once; `on_flushed` is called when they are durable.
    pub fn append(
        &self,
        group: GroupId,
        entries: Vec<LogEntry>,
        on_flushed: FlushCallback,
    ) -> Result<(), LogError> {
        self.enqueue_entries(group, entries, on_flushed)?;
        self.start_flushing_queued_records();
        Ok(())
    }

    /// Wakes the flusher to write the enqueued records.
    pub fn start_flushing_queued_records(&self) {
        self.shared.wake_flusher();
    }

    /// Returns the numbers of the oldest segment and of the current one.
    pub fn segment_numbers(&self) -> std::ops::RangeInclusive<u64> {
        let state = self.shared.state.lock();
        let numbers = || state.segments.keys().copied();
        numbers().next().unwrap_or(0)..=numbers().next_back().unwrap_or(0)
    }

    /// Makes the flusher end the current segment, so that it is deleted once its entries are purged.
    /// Nothing happens if the disk has no space for the next one.
    pub fn request_new_segment(&self) {
        self.shared.state.lock().wants_new_segment = true;
        self.shared.wake_flusher();
    }

    /// Like [`Wal::append`], but does not wake the flusher, so that entries of other groups can
    /// share the fsync. [`Wal::start_flushing_queued_records`] must be called soon.
    pub fn enqueue_entries(
        &self,
        group: GroupId,
        entries: Vec<LogEntry>,
        on_flushed: FlushCallback,
    ) -> Result<(), LogError> {
        let Some(first) = entries.first().map(|entry| entry.id.index) else {
            on_flushed(Ok(()));
            return Ok(());
        };

        for (position, entry) in entries.iter().enumerate() {
            let index = entry.id.index;
            let bytes = entry.bytes.len();
            if bytes > Self::MAX_ENTRY {
                return Err(LogError::TooLong {
                    group,
                    index,
                    bytes,
                    limit: Self::MAX_ENTRY,
                });
            }
            if index != first + position as u64 {
                return Err(LogError::Hole {
                    group,
                    index,
                    last: Some(first + position as u64 - 1),
                });
            }
        }

        let mut state = self.shared.lock_for_write()?;
        let group_log = state.groups.entry(group).or_default();
        group_log.ensure_log_not_corrupt(group)?;
        if let Some(next) = group_log.next_log_index()
            && first > next
        {
            return Err(LogError::Hole {
                group,
                index: first,
                last: next.checked_sub(1),
            });
        }

        let count = entries.len();
        let mut on_flushed = Some(on_flushed);
        for (position, entry) in entries.into_iter().enumerate() {
            let append_id = state.next_append_id();
            let slot = EntrySlot {
                append_id,
                term: entry.id.term,
                tag: entry.tag,
                len: entry.bytes.len() as u32,
                status: EntryStatus::Queued,
                bytes: Some(entry.bytes.clone()),
            };
            if let Some(group_log) = state.groups.get_mut(&group) {
                group_log.append_log_entry(entry.id.index, slot);
            }
            let on_flushed = if position + 1 == count {
                on_flushed.take()
            } else {
                None
            };
            state.enqueue_record(PendingRecord {
                kind: Kind::Entry,
                tag: entry.tag,
                group,
                id: entry.id,
                append_id,
                body: entry.bytes,
                on_flushed,
            });
        }
        Ok(())
    }

    /// Saves the Raft vote of `group`. The vote takes effect once `on_flushed` was called with
    /// `Ok`.
    pub fn save_vote(
        &self,
        group: GroupId,
        vote: Vote,
        on_flushed: FlushCallback,
    ) -> Result<(), LogError> {
        let mut state = self.shared.lock_for_write()?;
        let group_log = state.groups.entry(group).or_default();
        group_log.ensure_log_not_corrupt(group)?;
        group_log.vote = Some(vote);
        let id = LogId {
            term: vote.term,
            index: vote.voted_for,
        };
        state.enqueue_record(PendingRecord::without_body(
            Kind::Vote,
            u8::from(vote.committed),
            group,
            id,
            Some(on_flushed),
        ));
        self.shared.wake_flusher();
        Ok(())
    }

    /// Records that the entries up to `id` are committed. This is only written with the next batch,
    /// because losing it in a crash costs only time.
    pub fn save_commit_index(&self, group: GroupId, id: LogId) -> Result<(), LogError> {
        let mut state = self.shared.lock_for_write()?;
        let group_log = state.groups.entry(group).or_default();
        group_log.ensure_log_not_corrupt(group)?;
        group_log.committed = Some(id);
        group_log.committed_dirty = true;
        Ok(())
    }

    /// Drops the entries of `group` at and after index `from`.
    pub fn truncate(
        &self,
        group: GroupId,
        from: u64,
        on_flushed: FlushCallback,
    ) -> Result<(), LogError> {
        let mut state = self.shared.lock_for_write()?;
        let group_log = state.groups.entry(group).or_default();
        group_log.ensure_log_not_corrupt(group)?;
        group_log.truncate(from);
        let last = group_log.last_log_id();
        let id = LogId {
            term: last.map_or(0, |last| last.term),
            index: from,
        };
        state.enqueue_record(PendingRecord::without_body(
            Kind::Truncate,
            u8::from(last.is_none()),
            group,
            id,
            Some(on_flushed),
        ));
        self.shared.wake_flusher();
        Ok(())
    }

    /// Purges the entries up to and including `upto`, which the state machine holds durably. This
    /// also repairs a group whose corruption lies in that range, so it is allowed on corrupt
    /// groups.
    pub fn purge(
        &self,
        group: GroupId,
        upto: LogId,
        on_flushed: FlushCallback,
    ) -> Result<(), LogError> {
        let mut state = self.shared.lock_for_write()?;
        state.groups.entry(group).or_default().purge(upto);
        state.enqueue_record(PendingRecord::without_body(
            Kind::Purge,
            0,
            group,
            upto,
            Some(on_flushed),
        ));
        self.shared.wake_flusher();
        Ok(())
    }

    /// Removes a group that has left this node permanently.
    pub fn remove_group(&self, group: GroupId, on_flushed: FlushCallback) -> Result<(), LogError> {
        let mut state = self.shared.lock_for_write()?;
        state.groups.remove(&group);
        state.enqueue_record(PendingRecord::without_body(
            Kind::Forget,
            0,
            group,
            LogId::default(),
            Some(on_flushed),
        ));
        self.shared.wake_flusher();
        Ok(())
    }

    /// Calls `on_flushed` once everything enqueued before this call is durable. State derived from
    /// entries may be persisted elsewhere only after that; otherwise a crash leaves a state that is
    /// ahead of its log.
    pub fn notify_when_durable(&self, on_flushed: FlushCallback) -> Result<(), LogError> {
        let mut state = self.shared.state.lock();
        if let Some(failed) = &state.fatal_error {
            return Err(failed.clone());
        }

        if state.n_flushed == state.n_queued {
            drop(state);
            on_flushed(Ok(()));
        } else if state.closed {
            return Err(LogError::Closed);
        } else {
            let upto = state.n_queued;
            state.barriers.push((upto, on_flushed));
        }
        Ok(())
    }

    /// Blocks until everything enqueued so far is durable. See [`Wal::notify_when_durable`].
    pub fn wait_until_durable(&self) -> Result<(), LogError> {
        self.wait_for_flush(|on_flushed| self.notify_when_durable(on_flushed))
    }

    /// Reads the entries of `group` in `from..to` that fit into `max_bytes`, but at least one if
    /// `from` exists. Indexes past the last entry are ignored. Fails if `from` was purged or an
    /// entry in the range is corrupt.
    pub fn read_entries(
        &self,
        group: GroupId,
        from: u64,
        to: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, LogError> {
        self.shared.read_entries(group, from, to, max_bytes)
    }

    /// Verifies about `max_bytes` of the entries of `group` on disk, starting at index `from`.
    /// Returns the number of bytes verified and the index to continue from, which is `None` at the
    /// end. Fails if an entry is corrupt.
    pub fn verify_entries(
        &self,
        group: GroupId,
        from: u64,
        max_bytes: u64,
    ) -> Result<(u64, Option<u64>), LogError> {
        self.shared
            .verify_log_entries_on_disk(group, from, max_bytes)
    }

    /// Returns the term and index of entry `index` without reading it, or `None` if it is absent.
    pub fn log_id_at(&self, group: GroupId, index: u64) -> Option<LogId> {
        let state = self.shared.state.lock();
        let group_log = state.groups.get(&group)?;
        match group_log.log_entry_at(index) {
            Some(slot) if slot.status != EntryStatus::Lost => Some(LogId {
                term: slot.term,
                index,
            }),
            _ => group_log.purged.filter(|purged| purged.index == index),
        }
    }

    /// Whether the log has entry `id` on disk, or has purged exactly up to it.
    pub fn is_entry_durable(&self, group: GroupId, id: LogId) -> bool {
        let state = self.shared.state.lock();
        (state.groups.get(&group)).is_some_and(|log| match log.log_entry_at(id.index) {
            Some(slot) => slot.term == id.term && matches!(slot.status, EntryStatus::Stored(_)),
            None => log.purged == Some(id) && state.pending_removals == 0,
        })
    }

    /// Returns the number of completed fsyncs, and whether records are waiting for another one.
    pub fn sync_progress(&self) -> (u64, bool) {
        let state = self.shared.state.lock();
        let is_waiting = state.n_flushed < state.n_queued && state.fatal_error.is_none();
        let syncs = self.shared.syncs.load(std::sync::atomic::Ordering::Relaxed);
        (syncs, is_waiting)
    }

    /// Returns the size of all segments on disk in bytes, including preallocated space.
    pub fn disk_bytes(&self) -> u64 {
        self.shared.state.lock().disk_bytes
    }

    /// Returns the number of bytes that can be appended without allocating file system space. Near
    /// zero when the disk is full.
    pub fn available_bytes(&self) -> u64 {
        self.shared.state.lock().available_bytes
    }

    /// Returns how much of the log each group retains, largest first. The first groups are the ones
    /// to flush and purge when the log grows too long.
    pub fn segments_retained_per_raft_group(&self) -> Vec<SegmentRetention> {
        self.shared.retained_wal_by_raft_group()
    }

    /// Returns the seeded bug that is enabled for this log and its users.
    #[cfg(feature = "seeded_bugs")]
    pub fn seeded_bug(&self) -> Option<SeededBug> {
        self.shared.config.seeded_bug
    }

    /// Returns whether the deliberately seeded bug `ClockInApply` is enabled and this node's wall
    /// clock is over ten minutes behind `now_ms`, so that a log entry is to be skipped.
    #[cfg(feature = "seeded_bugs")]
    pub(crate) fn should_skip_entry_for_seeded_clock_bug(&self, now_ms: i64) -> bool {
        self.seeded_bug() == Some(SeededBug::ClockInApply)
            && self.shared.clock.now_ms() + 600_000 < now_ms
    }

    /// Returns the error that stopped the log permanently, if any.
    pub fn fatal_error(&self) -> Option<LogError> {
        self.shared.state.lock().fatal_error.clone()
    }

    /// Closes the WAL: writes the queued records and a table with the state of all groups, and
    /// stops the flusher. Later operations fail. Closing again has no effect.
    pub fn close(&self) -> Result<(), LogError> {
        self.shared.state.lock().closing = true;
        self.join_flusher();
        self.fatal_error().map_or(Ok(()), Err)
    }

    /// Stops without further writes, as a killed process would, so unwritten records are lost. For
    /// tests.
    pub fn stop_without_flushing(&self) {
        self.shared.state.lock().abandoned = true;
        self.join_flusher();
    }

    /// Starts the WAL operation `call` with a completion callback, and blocks until its records are
    /// durable or have failed.
    fn wait_for_flush(
        &self,
        call: impl FnOnce(FlushCallback) -> Result<(), LogError>,
    ) -> Result<(), LogError> {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        call(Box::new(move |result| {
            // Ignores a send error: the receiver exists as long as the caller is waiting for this
            // result.
            let _ = sender.send(result);
        }))?;
        while matches!(&*self.flusher.lock(), Flusher::Manual(_)) && self.has_queued_records() {
            self.flush_next_batch();
        }
        receiver.recv().unwrap_or(Err(LogError::Closed))
    }

    /// Like [`Wal::append`], but blocks until the entries are durable.
    pub fn append_blocking(&self, group: GroupId, entries: Vec<LogEntry>) -> Result<(), LogError> {
        self.wait_for_flush(|on_flushed| self.append(group, entries, on_flushed))
    }

    /// Like [`Wal::save_vote`], but blocks until the vote is durable.
    pub fn save_vote_blocking(&self, group: GroupId, vote: Vote) -> Result<(), LogError> {
        self.wait_for_flush(|on_flushed| self.save_vote(group, vote, on_flushed))
    }

    /// Like [`Wal::truncate`], but blocks until the truncation is durable.
    pub fn truncate_blocking(&self, group: GroupId, from: u64) -> Result<(), LogError> {
        self.wait_for_flush(|on_flushed| self.truncate(group, from, on_flushed))
    }

    /// Like [`Wal::purge`], but blocks until the purge is durable.
    pub fn purge_blocking(&self, group: GroupId, upto: LogId) -> Result<(), LogError> {
        self.wait_for_flush(|on_flushed| self.purge(group, upto, on_flushed))
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        // Writes the queued records if `close` was not called. Any error has already reached the
        // waiters.
        let _ = self.close();
    }
}

fn summarize_raft_group_log_state(group: &state::GroupLog) -> GroupState {
    GroupState {
        vote: group.vote,
        purged: group.purged,
        committed: group.committed,
        last: group.last_log_id(),
        first: group.first_index(),
    }
}

/// Returns the file name of segment `seq`.
fn wal_segment_file_name(seq: u64) -> String {
    format!("{seq:016x}.log")
}

/// Parses the segment number from a file name.
fn parse_segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log")?;
    (digits.len() == 16)
        .then(|| u64::from_str_radix(digits, 16).ok())
        .flatten()
}
