//! Background maintenance state shared by all shards of a node: disk space.

use std::ops::Range;
use std::sync::Arc;

use model::ShardId;
use parking_lot::Mutex;

use super::space::DiskSpace;
use crate::StorageError;
use crate::kv::{Family, Kv};
use crate::shard::day_key_ranges;
use crate::shard::days::Days;

#[derive(Debug, Default)]
pub(crate) struct SharedCompaction {
    #[cfg(test)]
    pub(crate) test_writes: crate::shard::legacy::TestWrites,
    pub(crate) space: Arc<DiskSpace>,
    /// A key range covering the deleted pages whose space is not reclaimed yet, and their
    /// approximate size in bytes.
    deleted: Mutex<Option<(Range<Vec<u8>>, u64)>>,
    reclaiming: Mutex<()>,
}

impl SharedCompaction {
    pub(super) fn record_key_range_of_deleted_pages(&self, keys: Range<Vec<u8>>, bytes: u64) {
        let mut deleted = self.deleted.lock();
        *deleted = Some(match deleted.take() {
            Some((range, sum)) => (
                range.start.min(keys.start)..range.end.max(keys.end),
                sum + bytes,
            ),
            None => (keys, bytes),
        });
    }

    /// Finds the deleted pages of a shard that still take disk space, which happens when the node
    /// stops between sealing a day and reclaiming them.
    pub(crate) fn record_deleted_pages_on_disk(&self, kv: &dyn Kv, shard: ShardId, days: &Days) {
        for (day, _) in days.stored.read().iter().filter(|(_, day)| !day.has_pages) {
            let [(family, from, until), _] = day_key_ranges(shard, *day);
            let bytes = kv.disk_bytes_in_range(family, &from, &until);
            if bytes > 0 {
                self.record_key_range_of_deleted_pages(from..until, bytes);
            }
        }
    }

    /// Reclaims the disk space of deleted pages once they amount to `min_bytes`. Reclaiming it for
    /// each small day would repeatedly rewrite the database files that the day shares with other
    /// days.
    pub(crate) fn reclaim_space_of_deleted_pages(
        &self,
        kv: &dyn Kv,
        min_bytes: u64,
    ) -> Result<(), StorageError> {
        let _guard = self.reclaiming.lock();
        let Some((keys, bytes)) = self
            .deleted
            .lock()
            .take_if(|(_, bytes)| *bytes >= min_bytes)
        else {
            return Ok(());
        };
        let compacted = [Family::Pages, Family::Index]
            .into_iter()
            .try_for_each(|family| kv.compact_range(family, &keys.start, &keys.end));
        compacted.inspect_err(|_| self.record_key_range_of_deleted_pages(keys, bytes))
    }
}
