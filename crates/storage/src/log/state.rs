//! The WAL's in-memory state per Raft group: the vote, the committed and purged log indexes, and
//! the position of each log entry.
//!
//! Pure bookkeeping without files or threads, the same for appends and for replay. A `Lost` slot is
//! an entry that is known to have existed and is corrupt.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use super::record::TableRow;
use super::{GroupId, LogError, LogId, Vote};

/// The longest run of lost log entries that is tracked entry by entry. A longer gap is recorded
/// only by its end.
const MAX_LISTED_HOLE: u64 = 1 << 16;

/// The segment and offset of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordPosition {
    pub(crate) segment: u64,
    pub(crate) offset: u64,
}

/// The durability state of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryStatus {
    /// The log entry waits to be written and fsynced to the WAL, and is not durable yet.
    Queued,
    /// The entry is durable at this position in the WAL.
    Stored(RecordPosition),
    /// The log entry was fsynced to the WAL but is now corrupt.
    Lost,
}

/// The in-memory record of one log entry.
#[derive(Clone, Debug)]
pub(crate) struct EntrySlot {
    /// Identifies the append that wrote the entry, so that the flush of an overwritten entry does
    /// not update its replacement.
    pub(crate) append_id: u64,
    pub(crate) term: u64,
    pub(crate) tag: u8,
    pub(crate) len: u32,
    pub(crate) status: EntryStatus,
    /// The entry's content. Always present while the status is `Queued`.
    pub(crate) bytes: Option<Bytes>,
}

/// The in-memory log state of one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupLog {
    pub(crate) vote: Option<Vote>,
    pub(crate) purged: Option<LogId>,
    pub(crate) committed: Option<LogId>,
    /// Whether `committed` changed since it was last written to the WAL.
    pub(crate) committed_dirty: bool,
    /// The id of the Raft log entry just before the first retained one, if it is known.
    base: Option<LogId>,
    /// The Raft log index of the first retained entry, `slots[0]`.
    first_index: u64,
    pub(crate) slots: VecDeque<EntrySlot>,
    /// A description of the corruption if a WAL record of unknown content was lost, which makes all
    /// of the Raft group's log state untrustworthy.
    pub(crate) suspect_reason: Option<Arc<str>>,
    /// Describes the corruption that caused the loss of an entry.
    pub(crate) loss_reason: Option<Arc<str>>,
}

impl GroupLog {
    /// Returns the id of the last entry, or of the last purged one if no entry remains.
    pub(crate) fn last_log_id(&self) -> Option<LogId> {
        match self.slots.back() {
            Some(slot) => Some(LogId {
                term: slot.term,
                index: self.log_index_after_retained_entries() - 1,
            }),
            None => self.base,
        }
    }

    /// Returns the log index that follows the last retained entry.
    pub(crate) fn log_index_after_retained_entries(&self) -> u64 {
        self.first_index + self.slots.len() as u64
    }

    /// Returns the log index of the group's first retained entry.
    pub(crate) fn first_index(&self) -> u64 {
        self.first_index
    }

    /// Returns the highest index at which an append may start: one above the last entry. `None`
    /// means that any index is allowed.
    pub(crate) fn next_log_index(&self) -> Option<u64> {
        self.last_log_id().map(|last| last.index + 1)
    }

    pub(crate) fn log_entry_at(&self, index: u64) -> Option<&EntrySlot> {
        self.slots
            .get(usize::try_from(index.checked_sub(self.first_index)?).ok()?)
    }

    pub(crate) fn log_entry_at_mut(&mut self, index: u64) -> Option<&mut EntrySlot> {
        self.slots
            .get_mut(usize::try_from(index.checked_sub(self.first_index)?).ok()?)
    }

    /// Drops the group's log entries at and after index `from`.
    pub(crate) fn truncate(&mut self, from: u64) {
        let keep = from
            .saturating_sub(self.first_index)
            .min(self.slots.len() as u64);
        self.slots.truncate(keep as usize);
        if self.slots.is_empty() && self.base.is_some_and(|base| base.index >= from) {
            // The log is truncated at an index whose entry is missing or purged, so `base` (the id
            // of the entry before the retained ones) must move back to just before `from`. Missing
            // entries before `from` stay missing.
            self.base = match self.purged {
                Some(purged) if purged.index >= from => None,
                Some(purged) if purged.index + 1 == from => Some(purged),
                None if from == 0 => None,
                _ => Some(LogId {
                    term: 0,
                    index: from - 1,
                }),
            };
            self.first_index = from;
        }
        if self.committed.is_some_and(|c| c.index >= from) {
            self.committed = self.last_log_id();
            self.committed_dirty = true;
        }
    }

    /// Appends an entry after dropping all entries at and after its index. The caller must have
    /// ruled out a hole.
    pub(crate) fn append_log_entry(&mut self, index: u64, slot: EntrySlot) {
        if index < self.log_index_after_retained_entries() {
            self.truncate(index);
        }
        if self.slots.is_empty() {
            self.first_index = index;
        }
        self.slots.push_back(slot);
    }

    /// Appends an entry that was read from disk. Entries missing before it are marked as lost.
    pub(crate) fn append_recovered_log_entry(
        &mut self,
        index: u64,
        slot: EntrySlot,
        gap_reason: &Arc<str>,
    ) {
        if self.purged.is_some_and(|purged| index <= purged.index) {
            return;
        }
        if let Some(next) = self.next_log_index()
            && index > next
        {
            self.mark_entries_lost(next, index, gap_reason);
        }
        self.append_log_entry(index, slot);
    }

    /// Records that the Raft log entries `from..to` existed but are corrupt or missing in the WAL.
    pub(crate) fn mark_entries_lost(&mut self, from: u64, to: u64, reason: &Arc<str>) {
        self.loss_reason.get_or_insert_with(|| Arc::clone(reason));
        if to - from > MAX_LISTED_HOLE {
            self.slots.clear();
            self.first_index = to;
            self.base = Some(LogId {
                term: 0,
                index: to - 1,
            });
            return;
        }
        for index in from..to {
            let lost = EntrySlot {
                append_id: 0,
                term: 0,
                tag: 0,
                len: 0,
                status: EntryStatus::Lost,
                bytes: None,
            };
            self.append_log_entry(index, lost);
        }
    }

    /// Drops the group's log entries up to and including `upto`.
    pub(crate) fn purge(&mut self, upto: LogId) {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }

        self.purged = Some(upto);
        while self.first_index <= upto.index && self.slots.pop_front().is_some() {
            self.first_index += 1;
        }
        if self.slots.is_empty() && self.base.is_none_or(|base| base.index <= upto.index) {
            self.first_index = upto.index + 1;
            self.base = Some(upto);
        } else if !self.slots.is_empty() && self.first_index == upto.index + 1 {
            self.base = Some(upto);
        }

        if self.loss_reason.is_some() && self.first_lost_log_index().is_none() {
            self.loss_reason = None;
        }
    }

    /// Applies the Raft group's state as read from the WAL: its vote and its purged, committed and
    /// last log ids. Log entries that must exist according to these ids, but were not found, are
    /// marked as lost.
    pub(crate) fn apply_persisted_group_state(&mut self, row: &TableRow, gap_reason: &Arc<str>) {
        self.vote = row.vote;
        self.committed = row.committed;
        if let Some(purged) = row.purged {
            self.purge(purged);
        }

        match row.last {
            None => self.truncate(0),
            Some(last) => {
                self.truncate(last.index + 1);
                let is_missing_entries = self
                    .last_log_id()
                    .is_none_or(|current| current.index < last.index);
                if is_missing_entries && self.slots.is_empty() {
                    self.first_index = last.index + 1;
                    self.base = Some(last);
                    self.loss_reason
                        .get_or_insert_with(|| Arc::clone(gap_reason));
                } else if is_missing_entries {
                    let from = self.log_index_after_retained_entries();
                    self.mark_entries_lost(from, last.index + 1, gap_reason);
                }
            }
        }

        self.suspect_reason = None;
        if self.first_lost_log_index().is_none() {
            self.loss_reason = None;
        }
    }

    /// Returns the Raft group's state to persist in the WAL: its vote and its purged, committed and
    /// last log ids.
    pub(crate) fn to_persisted_group_state(&self) -> TableRow {
        TableRow {
            vote: self.vote,
            purged: self.purged,
            committed: self.committed,
            last: self.last_log_id(),
        }
    }

    /// Returns the index of the first entry that is missing or corrupt and not purged.
    pub(crate) fn first_lost_log_index(&self) -> Option<u64> {
        // The log entry before the first retained one (`base`) should be the last purged entry. If
        // it has a higher index, the entries in between are missing.
        let purged = self.purged.map(|purged| purged.index);
        if self
            .base
            .is_some_and(|base| purged.is_none_or(|purged| purged < base.index))
        {
            return Some(purged.map_or(0, |purged| purged + 1));
        }
        let position = self
            .slots
            .iter()
            .position(|slot| slot.status == EntryStatus::Lost)?;
        Some(self.first_index + position as u64)
    }

    /// Truncates the Raft group's log to its intact entries, so that it can be used again. Returns
    /// the first discarded index.
    pub(crate) fn truncate_log_to_intact_entries(&mut self) -> Option<u64> {
        let lost = self.first_lost_log_index();
        if let Some(lost) = lost {
            if lost < self.first_index {
                self.slots.clear();
                self.base = self.purged;
                self.first_index = lost;
            } else {
                self.truncate(lost);
            }
            if self.committed.is_some_and(|c| c.index >= lost) {
                self.committed = self.last_log_id();
            }
        }

        // If a WAL record of unknown content was lost, it may have held a newer vote. So discard a
        // vote whose term is earlier than that of the Raft group's log entries.
        let highest_term = self
            .slots
            .iter()
            .map(|slot| slot.term)
            .max()
            .max(self.purged.map(|p| p.term));
        if self.suspect_reason.is_some()
            && let Some(term) = highest_term
            && self.vote.is_none_or(|vote| vote.term < term)
        {
            self.vote = None;
        }

        self.suspect_reason = None;
        self.loss_reason = None;
        lost
    }

    /// Fails if any of the Raft group's WAL records is corrupt or missing.
    pub(crate) fn ensure_log_not_corrupt(&self, group: GroupId) -> Result<(), LogError> {
        if let Some(reason) = &self.suspect_reason {
            let at = "an unknown record".to_owned();
            return Err(LogError::Corrupt {
                group,
                at,
                what: Arc::clone(reason),
            });
        }
        if self.loss_reason.is_none() {
            return Ok(());
        }
        let Some(index) = self.first_lost_log_index() else {
            return Ok(());
        };
        let reason = self
            .loss_reason
            .clone()
            .unwrap_or_else(|| "entries are missing".into());
        Err(LogError::Corrupt {
            group,
            at: format!("entry {index}"),
            what: reason,
        })
    }
}
