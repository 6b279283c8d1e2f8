//! A shard's records of data formats before 7.
//!
//! Most need no code of their own, because later formats only added kinds of records and optional
//! fields. `day_file/layout.rs` describes both layouts of day files.

use crate::head::Head;

/// The length of an exemplar's key that ends in a four-byte position in a ring buffer, as earlier
/// versions wrote it, instead of the exemplar's sequence number.
const EXEMPLAR_KEY_LEN: usize = 13;

/// Makes the next flush move the exemplar with the tenant and the number `id` away from `key`, if
/// that is an old one.
pub(super) fn migrate_exemplar_key(head: &mut Head, key: &[u8], id: (u32, u64)) {
    if key.len() == EXEMPLAR_KEY_LEN {
        head.changes.exemplars.push(id);
        head.changes.legacy_exemplar_keys.push(key.to_vec());
    }
}

#[cfg(test)]
pub(crate) use test_writes::TestWrites;

/// The writers of older formats, which give the tests of their readers an input.
#[cfg(test)]
mod test_writes {
    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicBool, Ordering};

    use crate::StorageError;
    use crate::day_file::FileLayout;
    use crate::kv::Batch;
    use crate::shard::Shard;
    use crate::shard::page_index::{BASE, IndexedSeries, PageIndexKey};

    /// What a shard writes in a unit test. By default, whole days stay in pages, as they do while
    /// their day file is postponed.
    #[derive(Debug, Default)]
    pub(crate) struct TestWrites {
        has_day_files: AtomicBool,
        lacks_series_times: AtomicBool,
    }

    impl TestWrites {
        pub(crate) fn has_day_files(&self) -> bool {
            self.has_day_files.load(Ordering::Relaxed)
        }

        pub(crate) fn set_day_files(&self, is_enabled: bool) {
            self.has_day_files.store(is_enabled, Ordering::Relaxed);
        }

        pub(crate) fn has_series_times(&self) -> bool {
            !self.lacks_series_times.load(Ordering::Relaxed)
        }

        pub(crate) fn set_series_times(&self, is_enabled: bool) {
            (self.lacks_series_times).store(!is_enabled, Ordering::Relaxed);
        }

        /// Returns the layout of day files, unless it is the current one.
        pub(crate) fn layout(&self) -> Option<FileLayout> {
            (!self.has_series_times()).then_some(FileLayout::WholeIndexes)
        }
    }

    impl Shard {
        /// Rewrites the whole index of a day's pages, as format 6 does instead of adding a segment.
        pub(in crate::shard) fn add_to_base_index(
            &self,
            key: PageIndexKey,
            mut series: Vec<IndexedSeries>,
            batch: &mut Batch,
        ) -> Result<(), StorageError> {
            let slot_of = |it: &IndexedSeries| (it.location.0, it.location.1);
            let added: BTreeSet<(u32, u32)> = series.iter().map(slot_of).collect();
            let previous = self.series_of_base_index(key)?.into_iter();
            series.extend(previous.filter(|it| !added.contains(&slot_of(it))));
            key.put_index(BASE, series, batch)
        }
    }
}
