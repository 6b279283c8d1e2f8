//! Removes the remains of deleted and replaced records from the files that all shards share.

use std::path::PathBuf;

use super::Store;
use crate::StorageError;
use crate::kv::{END_OF_KEYS, Family};

/// The families with samples or the labels of series.
const FAMILIES: [Family; 3] = [Family::State, Family::Index, Family::Pages];

impl Store {
    /// Returns about how much free space [`Self::rewrite_database`] needs.
    pub fn bytes_to_rewrite_database(&self) -> u64 {
        let sizes = FAMILIES.map(|family| self.kv.disk_bytes_in_range(family, &[], END_OF_KEYS));
        sizes.into_iter().max().unwrap_or(0)
    }

    /// Rewrites the database's files without the records that were deleted or replaced. Blocks.
    pub fn rewrite_database(&self) -> Result<(), StorageError> {
        (FAMILIES.into_iter())
            .try_for_each(|family| self.kv.compact_range(family, &[], END_OF_KEYS))
    }

    /// Returns the files that earlier compactions have replaced, but that readers keep on disk.
    pub fn list_replaced_database_files(&self) -> Result<Vec<PathBuf>, StorageError> {
        self.kv.list_replaced_files()
    }

    /// Returns whether a salvage has set corrupt records aside.
    pub fn has_quarantined_records(&self) -> Result<bool, StorageError> {
        let mut cursor = self.kv.open_cursor(Family::Quarantine);
        cursor.seek(&[]);
        Ok(cursor.current_record()?.is_some())
    }

    /// Drops the cached parts of the cold files that no shard has any more.
    pub fn erase_unused_cold_cache(&self) {
        let shards = self.list_open_shards();
        let files = shards.iter().flat_map(|shard| shard.day_file_handles());
        let hashes = files.map(|file| file.0.record.id.hash).collect();
        (self.cold_access().cache).remove_ranges_of_other_files(&hashes);
    }
}
