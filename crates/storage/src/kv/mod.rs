//! The underlying key-value store: ordered column families, atomic batches, and durability only by
//! explicit flush.
//!
//! [`RocksKv`] is the only code that uses RocksDB. [`MemoryKv`] is its in-memory counterpart for
//! tests, with injectable faults, and a durable and a visible copy to simulate power cuts.

mod files;
mod memory;
mod rocks;
mod versions;

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;

pub(crate) use files::DiskFiles;
pub use files::{Files, MemoryFiles};
pub use memory::{Faults, MemoryKv};
pub use rocks::{RocksConfig, RocksKv};
pub use versions::PageVersions;

use crate::StorageError;

/// The column families. A batch and a flush are atomic across families.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Family {
    /// The column family for the state of shards: Raft state, series, their slots (positions within
    /// a target), and open tiles (recent samples that are not in chunks yet).
    State,
    /// The column family for pages, which hold the encoded samples.
    Pages,
    /// The column family for the sealed label indexes of past days.
    Index,
    /// The column family for the key-value table of the meta group.
    Meta,
    /// Corrupt records that a salvage moved out of the other families.
    Quarantine,
}

impl Family {
    /// All column families.
    pub const ALL: [Self; 5] = [
        Self::State,
        Self::Pages,
        Self::Index,
        Self::Meta,
        Self::Quarantine,
    ];

    /// Returns the family's name on disk.
    pub fn name(self) -> &'static str {
        match self {
            Self::State => "state",
            Self::Pages => "pages",
            Self::Index => "index",
            Self::Meta => "meta",
            Self::Quarantine => "quarantine",
        }
    }
}

/// One change of a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets a key of a column family to a value.
    Put(Family, Vec<u8>, Vec<u8>),
    /// Removes a key from a column family.
    Delete(Family, Vec<u8>),
    /// Removes a range of keys from a column family. The first key is included and the second is
    /// excluded.
    DeleteRange(Family, Vec<u8>, Vec<u8>),
}

impl Change {
    /// Returns the column family that the change applies to.
    pub fn column_family(&self) -> Family {
        match self {
            Self::Put(family, ..) | Self::Delete(family, _) | Self::DeleteRange(family, ..) => {
                *family
            }
        }
    }
}

/// A batch of changes to the key-value store, which are applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// The changes in order. A later change to a key wins.
    pub changes: Vec<Change>,
}

impl Batch {
    /// Sets `key` of `family`.
    pub fn put(&mut self, family: Family, key: Vec<u8>, value: Vec<u8>) {
        self.changes.push(Change::Put(family, key, value));
    }

    /// Removes `key` of `family`.
    pub fn delete(&mut self, family: Family, key: Vec<u8>) {
        self.changes.push(Change::Delete(family, key));
    }

    /// Removes the keys of `family` from `from` (included) to `until` (excluded).
    pub fn delete_range(&mut self, family: Family, from: Vec<u8>, until: Vec<u8>) {
        self.changes.push(Change::DeleteRange(family, from, until));
    }
}

/// A key and its value.
pub type Record<'a> = (&'a [u8], &'a [u8]);

/// A cursor over the keys of one column family. It sees a snapshot of the store as of its creation.
///
/// Moving it reports nothing. The only way to learn where a move has led is to read the current
/// record, which returns the error of that move, so an error cannot pass for the end of the data.
pub trait Cursor: Send {
    /// Moves to the first key that is not below `key`.
    fn seek(&mut self, key: &[u8]);
    /// Moves to the next key. After an error or at the end, the cursor stays there.
    fn move_to_next_key(&mut self);
    /// Returns the current record, or `None` at the end of the column family.
    fn current_record(&self) -> Result<Option<Record<'_>>, StorageError>;

    /// Returns the current record if its key begins with `prefix`.
    fn current_record_with_prefix(
        &self,
        prefix: &[u8],
    ) -> Result<Option<Record<'_>>, StorageError> {
        Ok(self
            .current_record()?
            .filter(|(key, _)| key.starts_with(prefix)))
    }
}

/// An ordered key-value store.
pub trait Kv: Send + Sync + Debug {
    /// Returns the value of `key`.
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError>;
    /// Returns a cursor over `family` that is not positioned yet.
    fn open_cursor(&self, family: Family) -> Box<dyn Cursor + '_>;
    /// Returns a cursor for one-time bulk reads. It does not fill the cache, which is left to
    /// repeated reads.
    fn open_uncached_cursor(&self, family: Family) -> Box<dyn Cursor + '_> {
        self.open_cursor(family)
    }
    /// Evicts the keys of `family` from `from` to `until` (excluded) from caches, so that they are
    /// next read from the disk.
    fn evict_from_caches(
        &self,
        family: Family,
        from: &[u8],
        until: &[u8],
    ) -> Result<(), StorageError> {
        let _ = (family, from, until);
        Ok(())
    }
    /// Returns the store's day files.
    fn day_files(&self) -> Arc<dyn Files>;

    /// Returns the tracker of page writes, with which caches check that their pages are still
    /// current.
    fn storage_page_write_versions(&self) -> &PageVersions;
    /// Applies `batch` atomically. Its changes are visible at once, but durable only after
    /// [`Kv::flush`].
    fn write(&self, batch: Batch) -> Result<(), StorageError>;
    /// Makes everything that was written before this call durable.
    fn flush(&self) -> Result<(), StorageError>;
    /// Flushes, also using the disk space that flushes normally leave free. Meant for a flush after
    /// which files can be deleted.
    fn flush_using_reserved_disk_space(&self) -> Result<(), StorageError> {
        self.flush()
    }
    /// Permanently drops all keys of `family` from `from` to `until` (excluded), as whole files
    /// where possible. Only for keys that are no longer read.
    fn drop_range(&self, family: Family, from: &[u8], until: &[u8]) -> Result<(), StorageError>;
    /// Reclaims the disk space of removed or replaced keys of `family` from `from` to `until`
    /// (excluded). Takes as long as reading and writing the range. An error means that old files
    /// remain.
    fn compact_range(&self, family: Family, from: &[u8], until: &[u8]) -> Result<(), StorageError>;
    /// Returns the files on disk that are not part of the store: those that a compaction has
    /// replaced while a cursor reads them, and those that one is writing.
    fn list_replaced_files(&self) -> Result<Vec<std::path::PathBuf>, StorageError> {
        Ok(Vec::new())
    }
    /// Creates a copy of everything written so far in `dir`, which must not exist. The copy shares
    /// files with this store.
    fn create_checkpoint(&self, dir: &Path) -> Result<(), StorageError>;
    /// Returns the error that blocks all writes until the store is reopened. A full disk is not
    /// such an error.
    fn fatal_error(&self) -> Option<String>;
    /// Describes the first corrupt block that was found, if any. Other reads may still succeed, but
    /// only replacing the store removes the corruption.
    fn first_corruption(&self) -> Option<String>;
    /// Returns the counter of reads that found corruption. The store counts its own blocks, and its
    /// users add the records and files that they decode.
    fn corruption_counter(&self) -> &Counter;
    /// Returns the store's current memory use.
    fn memory_usage(&self) -> KvMemory;
    /// Returns the total size of the store's files in bytes.
    fn disk_bytes(&self) -> u64;
    /// Returns the approximate size on disk of the keys of `family` from `from` to `until`
    /// (excluded), in bytes.
    fn disk_bytes_in_range(&self, family: Family, from: &[u8], until: &[u8]) -> u64;
}

/// Sorts after the keys of all families.
pub(crate) const END_OF_KEYS: &[u8] = &[0xff; 16];

/// The memory use of a store in bytes. Each part is bounded, regardless of the amount of stored
/// data.
#[derive(Clone, Copy, Debug, Default)]
pub struct KvMemory {
    /// The size in bytes of written data that is not flushed to files yet.
    pub write_buffers: u64,
    /// The size in bytes of the read cache.
    pub cache: u64,
}

/// Calls `visit` for each key and value of `family` whose key begins with `prefix`, in ascending
/// order. Does not fill the cache.
pub fn for_each_key_with_prefix(
    kv: &dyn Kv,
    family: Family,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let mut cursor = kv.open_uncached_cursor(family);
    cursor.seek(prefix);
    while let Some((key, value)) = cursor.current_record_with_prefix(prefix)? {
        visit(key, value)?;
        cursor.move_to_next_key();
    }
    Ok(())
}

/// Returns the smallest key above all keys that begin with `prefix`, or `None` if there is none.
pub fn key_prefix_exclusive_upper_bound(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return Some(end);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_basic_kv_operations(kv: &dyn Kv) {
        let mut batch = Batch::default();
        for i in 0..10u8 {
            batch.put(Family::Pages, vec![1, i], vec![i]);
        }
        batch.put(Family::State, vec![7], vec![1]);
        batch.delete(Family::Pages, vec![1, 3]);
        batch.delete_range(Family::Pages, vec![1, 5], vec![1, 8]);
        kv.write(batch).unwrap();

        let mut seen = Vec::new();
        for_each_key_with_prefix(kv, Family::Pages, &[1], |k, _| {
            seen.push(k[1]);
            Ok(())
        })
        .unwrap();
        assert_eq!(seen, [0, 1, 2, 4, 8, 9]);
        assert_eq!(kv.get(Family::State, &[7]).unwrap(), Some(vec![1]));

        kv.flush().unwrap();
        kv.drop_range(Family::Pages, &[1, 0], &[1, 2]).unwrap();
        assert_eq!(kv.get(Family::Pages, &[1, 1]).unwrap(), None);
        assert_eq!(kv.get(Family::Pages, &[1, 2]).unwrap(), Some(vec![2]));
    }

    #[test]
    fn memory_and_rocksdb_stores_behave_alike() {
        assert_basic_kv_operations(&MemoryKv::new());
        let dir = tempfile::tempdir().unwrap();
        let kv = RocksKv::open(dir.path(), &RocksConfig::default()).unwrap();
        assert_basic_kv_operations(&kv);
        drop(kv);
        let kv = RocksKv::open(dir.path(), &RocksConfig::default()).unwrap();
        assert_eq!(kv.get(Family::State, &[7]).unwrap(), Some(vec![1]));
    }

    #[test]
    fn power_cut_loses_unflushed_writes() {
        let kv = MemoryKv::new();
        let put = |k: u8| Batch {
            changes: vec![Change::Put(Family::State, vec![k], vec![k])],
        };
        kv.write(put(1)).unwrap();
        kv.flush().unwrap();
        kv.write(put(2)).unwrap();

        kv.cut_power();
        assert_eq!(kv.get(Family::State, &[1]).unwrap(), Some(vec![1]));
        assert_eq!(kv.get(Family::State, &[2]).unwrap(), None);
    }

    #[test]
    fn prefix_end_is_the_exclusive_upper_bound() {
        assert_eq!(key_prefix_exclusive_upper_bound(&[1, 2]), Some(vec![1, 3]));
        assert_eq!(key_prefix_exclusive_upper_bound(&[1, 0xff]), Some(vec![2]));
        assert_eq!(key_prefix_exclusive_upper_bound(&[0xff]), None);
    }
}
