//! What the background work of a node's shards shares: whether day files may be written, and disk space.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;

use super::space::DiskSpace;
use crate::StorageError;
use crate::kv::{Family, Kv};

#[derive(Debug, Default)]
pub(crate) struct SharedCompaction {
    pub(crate) writes_day_files: AtomicBool,
    pub(crate) space: Arc<DiskSpace>,
    /// Covers the keys of deleted pages whose space was not reclaimed yet; with about their size.
    deleted: Mutex<Option<(Range<Vec<u8>>, u64)>>,
    reclaiming: Mutex<()>,
}

impl SharedCompaction {
    pub(super) fn note_deleted(&self, keys: Range<Vec<u8>>, bytes: u64) {
        let mut deleted = self.deleted.lock();
        *deleted = Some(match deleted.take() {
            Some((known, sum)) => (known.start.min(keys.start)..known.end.max(keys.end), sum + bytes),
            None => (keys, bytes),
        });
    }

    /// Reclaims the space of deleted pages if there are `min_bytes`. Doing so for each small day would rewrite the database's
    /// files that it shares with other days again and again.
    pub(crate) fn reclaim(&self, kv: &dyn Kv, min_bytes: u64) -> Result<(), StorageError> {
        let _one = self.reclaiming.lock();
        let Some((keys, bytes)) = self.deleted.lock().take_if(|(_, bytes)| *bytes >= min_bytes) else {
            return Ok(());
        };
        let compacted = [Family::Pages, Family::Index]
            .into_iter()
            .try_for_each(|family| kv.compact(family, &keys.start, &keys.end));
        compacted.inspect_err(|_| self.note_deleted(keys, bytes))
    }
}
