//! Day files that a restore in the background has yet to download. The shard has their records, so
//! a read of their days fails instead of returning fewer samples.

use std::sync::Arc;

use model::seam::QueryBudget;
use model::{Failure, ShardId, TimeRange};

use super::{DayFileHandle, Shard, day_file_key};
use crate::StorageError;
use crate::cold::ColdError;
use crate::day_file::{DayFile, FileId, FileRecord, format_day_as_date, restored_temp_file_name};
use crate::kv::{Batch, Family};
use crate::transfer::IncomingState;

/// What a replica needs, besides the bytes, to use a whole day file in place of a pending one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileVersion {
    /// The hash and size of the file.
    pub id: FileId,
    /// The log index up to which deletions are applied to it.
    pub sequence: u64,
    /// The shard that has handed it down, if it may have series of other shards.
    pub inherited: Option<ShardId>,
}

impl DayFileHandle {
    /// Describes the file with its samples.
    pub fn version(&self) -> FileVersion {
        FileVersion {
            id: self.whole_id(),
            sequence: self.0.record.sequence,
            inherited: self.0.record.inherited,
        }
    }
}

impl Shard {
    /// Returns the pending files, oldest first, each with the number of the group in whose directory
    /// the backup has it.
    pub fn pending_day_files(&self) -> Vec<(DayFileHandle, u64)> {
        if self.days.newest_pending_day().is_none() {
            return Vec::new();
        }
        let with_group = |file: Arc<DayFile>| {
            let group = file.record.pending?;
            Some((DayFileHandle(file), group))
        };
        (self.days.day_files().into_iter().filter_map(with_group)).collect()
    }

    /// Fails if a day in `range` is pending. The days that a rule needs are then downloaded first.
    pub(super) fn fail_if_days_are_pending(
        &self,
        range: TimeRange,
        budget: &QueryBudget,
    ) -> Result<(), Failure> {
        if self.days.newest_pending_day().is_none() {
            return Ok(());
        }
        let (_, mut files) = self.days_with_pages_and_day_files(range);
        files.retain(|file| file.is_pending());
        if budget.limits().is_rule {
            let days = files.iter().map(|file| file.day);
            self.files.cold.days_wanted_by_rules.lock().extend(days);
        }
        let [first, .., last] = &files[..] else {
            return files.iter().try_for_each(|file| file.fail_if_pending());
        };
        let [first, last] = [first, last].map(|file| format_day_as_date(file.day));
        let subject = format!("shard {}: the history from {first} to {last}", self.id);
        Err(Failure::still_being_restored(&subject))
    }

    /// Replaces a pending file by `version`, which `incoming` has received and verified: the file
    /// itself, or what another replica has made of it. Returns false if the day's file has changed, or
    /// must not change now. Blocks.
    pub fn complete_pending_file(
        &self,
        DayFileHandle(file): &DayFileHandle,
        version: FileVersion,
        incoming: &IncomingState,
    ) -> Result<bool, ColdError> {
        // The other replica may have rewritten the file with entries that this one has yet to apply.
        if version.sequence > self.applied_raft_state().0.0.max(file.record.sequence) {
            return Ok(false);
        }
        self.swap_day_file(file, &restored_temp_file_name(self.id), |name| {
            let path = incoming.staged_day_file_path(version.id);
            let linked = self.files.files.import_by_hard_link(&path, name);
            linked.map_err(|error| StorageError::from_io_error(format!("link {name}"), &error))?;
            Ok(FileRecord {
                id: version.id,
                sequence: version.sequence,
                cold: None,
                inherited: version.inherited,
                pending: None,
            })
        })
    }

    /// Drops a pending file that the backup has lost. Returns false as
    /// [`Shard::complete_pending_file`] does. Blocks.
    pub fn give_up_pending_file(
        &self,
        DayFileHandle(file): &DayFileHandle,
    ) -> Result<bool, StorageError> {
        let maintenance = self.maintenance.lock();
        let is_current = (self.days.get(file.day).file).is_some_and(|it| Arc::ptr_eq(&it, file));
        if !is_current || !file.is_pending() || self.is_being_split(&maintenance) {
            return Ok(false);
        }
        let mut batch = Batch::default();
        batch.delete(Family::Index, day_file_key(file.day, self.id));
        self.kv.write(batch)?;
        self.days.set_day_file(file.day, None);
        Ok(true)
    }
}
