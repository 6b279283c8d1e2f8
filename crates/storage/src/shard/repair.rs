//! Replaces a corrupt day file with the identical file of another replica.

use std::collections::HashSet;
use std::sync::Arc;

use model::{Code, Failure};

use super::Shard;
use crate::StorageError;
use crate::day_file::{DayFile, FileId, format_day_as_date};
use crate::transfer::{IncomingState, PieceSink, send_day_file};

/// A day file that is corrupt, truncated or missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptDayFile {
    /// The day whose samples the corrupt file stores.
    pub day: i64,
    /// The id (size and content hash) that the intact file has.
    pub id: FileId,
    /// The first corruption found in the file.
    pub reason: String,
}

impl Shard {
    fn day_file_with_hash(&self, day: i64, hash: u128) -> Option<Arc<DayFile>> {
        self.days
            .get(day)
            .file
            .filter(|file| file.record.id.hash == hash)
    }

    /// Returns a description of the first corruption found in the shard's data other than its day
    /// files.
    pub fn first_corruption_outside_day_files(&self) -> Option<String> {
        self.files.corruption.lock().clone()
    }

    /// Returns the day files in use that are known to be corrupt, oldest first.
    pub fn corrupt_day_files(&self) -> Vec<CorruptDayFile> {
        let found = self.files.corrupt_files.lock().clone();
        let in_use = found.into_iter().filter_map(|((day, hash), reason)| {
            Some(CorruptDayFile {
                day,
                id: self.day_file_with_hash(day, hash)?.record.id,
                reason,
            })
        });
        in_use.collect()
    }

    /// Sends the file of `day` to `sink` in verified pieces. Fails if the shard has no file with
    /// the content `hash` for that day.
    pub fn export_day_file(
        &self,
        day: i64,
        hash: u128,
        sink: &mut PieceSink<'_>,
    ) -> Result<(), StorageError> {
        let Some(file) = self.day_file_with_hash(day, hash) else {
            let reason = format!(
                "shard {} has no file {hash:032x} for {}",
                self.id,
                format_day_as_date(day)
            );
            return Err(Failure::new(Code::NotFound, reason).into());
        };
        send_day_file(&file, &HashSet::new(), sink).map(|_| ())
    }

    /// Atomically replaces a corrupt file with the one that `incoming` has received and verified.
    pub fn repair_day_file(
        &self,
        corrupt: &CorruptDayFile,
        incoming: &IncomingState,
    ) -> Result<(), StorageError> {
        let _no_compaction = self.maintenance.lock();
        if let Some(file) = self.day_file_with_hash(corrupt.day, corrupt.id.hash) {
            self.files
                .files
                .import_by_hard_link(&incoming.staged_day_file_path(corrupt.id), &file.name)
                .map_err(|error| {
                    StorageError::from_io_error(format!("replace day file {}", file.name), &error)
                })?;
        }

        self.files
            .corrupt_files
            .lock()
            .remove(&(corrupt.day, corrupt.id.hash));
        Ok(())
    }
}
