//! Shares the head's label index between queries and the thread that applies writes, so that writes
//! do not wait for readers.
//!
//! A query may read for a long time (a regular expression tried on each value) and at low priority.
//! The index therefore has its own lock, which writes need only to add new series. While the lock
//! is held, new series go into a backlog, which the next reader inserts first. A holder of this
//! lock must not take the shard's lock.

use std::collections::BTreeMap;

use model::seam::QueryBudget;
use model::{Failure, Labels};
use parking_lot::{
    Mutex, RecursiveRwLock, RecursiveRwLockReadGuard, RecursiveRwLockWriteGuard, RwLock,
};
use roaring::RoaringBitmap;

use super::{MemIndex, SeriesIndex};

/// The number of series waiting to be indexed at which an insert waits for the index's readers.
/// Indexing this many series takes a few milliseconds.
const MAX_BACKLOG: usize = 4096;

#[derive(Debug, Default)]
pub(crate) struct SharedIndex {
    /// Readers pass a waiting writer, so that a lookup of labels never waits for a long query.
    index: RecursiveRwLock<MemIndex>,
    /// Held while a query or a writer waits for `index`, so that new queries cannot starve a writer.
    queue: RwLock<()>,
    /// The series waiting to be inserted, by ordinal. The backlog is emptied only while `index` is
    /// write-locked, so that every series is always either here or in `index`.
    backlog: Mutex<BTreeMap<u32, Labels>>,
}

impl SharedIndex {
    /// Adds the series `ordinal`, which must be new.
    pub(crate) fn insert(&self, ordinal: u32, labels: &Labels) {
        if let Some(index) = self.index.try_write() {
            return self
                .insert_backlog_into_index(index)
                .insert(ordinal, labels);
        }
        let mut backlog = self.backlog.lock();
        backlog.insert(ordinal, labels.clone());
        if backlog.len() >= MAX_BACKLOG {
            drop(backlog);
            drop(self.write_lock_index());
        }
    }

    /// Removes the series `ordinals` from the index. Blocks until current readers have finished.
    pub(crate) fn remove_all(&self, ordinals: &RoaringBitmap) {
        self.write_lock_index().remove_series_set(ordinals);
    }

    /// Read-locks the index, which then contains all series added so far. Waits for other readers
    /// if series are still waiting to be indexed.
    pub(crate) fn read_lock_index(&self) -> RecursiveRwLockReadGuard<'_, MemIndex> {
        if self.has_unindexed_series() {
            RecursiveRwLockWriteGuard::downgrade(self.write_lock_index())
        } else {
            let _queue = self.queue.read();
            self.index.read()
        }
    }

    /// Like [`Self::read_lock_index`], but first checks that the query's `budget` allows blocking.
    pub(crate) fn read_lock_index_with_query_budget(
        &self,
        budget: &QueryBudget,
    ) -> Result<RecursiveRwLockReadGuard<'_, MemIndex>, Failure> {
        if !self.has_unindexed_series()
            && let Some(_queue) = self.queue.try_read()
            && let Some(index) = self.index.try_read()
        {
            return Ok(index);
        }
        budget.fail_if_blocking_is_forbidden()?;
        Ok(self.read_lock_index())
    }

    /// Returns the labels of series `ordinal`, which are empty if it is absent. Never waits for
    /// readers.
    pub(crate) fn series_labels(&self, ordinal: u32) -> Labels {
        let backlogged = self.backlog.lock().get(&ordinal).cloned();
        backlogged
            .or_else(|| self.index.read().get_labels(ordinal).ok()?)
            .unwrap_or_default()
    }

    /// Appends the canonical bytes of the labels of series `ordinal`.
    pub(crate) fn append_label_bytes(&self, ordinal: u32, out: &mut Vec<u8>) {
        let backlogged = self.backlog.lock().get(&ordinal).cloned();
        match backlogged {
            Some(labels) => out.extend_from_slice(labels.as_bytes()),
            None => self.index.read().append_encoded_series_labels(ordinal, out),
        }
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let backlog_bytes: usize = self
            .backlog
            .lock()
            .values()
            .map(|labels| labels.as_bytes().len())
            .sum();
        backlog_bytes + self.index.read().memory_bytes()
    }

    fn has_unindexed_series(&self) -> bool {
        !self.backlog.lock().is_empty()
    }

    /// Write-locks the index and inserts the series that wait in the backlog. Waits for readers.
    pub(crate) fn write_lock_index(&self) -> RecursiveRwLockWriteGuard<'_, MemIndex> {
        let _queue = self.queue.write();
        self.insert_backlog_into_index(self.index.write())
    }

    fn insert_backlog_into_index<'i>(
        &self,
        mut index: RecursiveRwLockWriteGuard<'i, MemIndex>,
    ) -> RecursiveRwLockWriteGuard<'i, MemIndex> {
        let backlog = std::mem::take(&mut *self.backlog.lock());
        backlog
            .iter()
            .for_each(|(ordinal, labels)| index.insert(*ordinal, labels));
        index
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    fn test_labels_for_series_ordinal(ordinal: u32) -> Labels {
        Labels::from_pairs([("__name__", "up"), ("pod", &ordinal.to_string())]).unwrap()
    }

    /// Returns an index that contains series 0 and has series 1 in its backlog.
    fn shared_index_with_one_pending_series() -> SharedIndex {
        let shared = SharedIndex::default();
        shared.insert(0, &test_labels_for_series_ordinal(0));
        let reader = shared.read_lock_index();
        shared.insert(1, &test_labels_for_series_ordinal(1));
        assert_eq!(reader.len(), 1);
        drop(reader);
        shared
    }

    #[test]
    fn series_added_to_the_label_index_during_a_read_is_visible_to_later_readers() {
        let shared = shared_index_with_one_pending_series();
        let mut bytes = Vec::new();
        shared.append_label_bytes(1, &mut bytes);
        assert_eq!(
            (shared.series_labels(1), &bytes[..]),
            (
                test_labels_for_series_ordinal(1),
                test_labels_for_series_ordinal(1).as_bytes()
            )
        );
        assert_eq!(
            shared.read_lock_index().get_labels(1),
            Ok(Some(test_labels_for_series_ordinal(1)))
        );
        assert!(!shared.has_unindexed_series());

        let shared = shared_index_with_one_pending_series();
        shared.remove_all(&RoaringBitmap::from_iter([1]));
        assert_eq!(
            (shared.series_labels(1), shared.read_lock_index().len()),
            (Labels::empty(), 1)
        );
    }

    #[test]
    fn query_on_a_shared_thread_does_not_block_to_index_pending_series() {
        let shared = shared_index_with_one_pending_series();
        let budget = QueryBudget::unlimited();
        let len = || {
            shared
                .read_lock_index_with_query_budget(&budget)
                .map(|index| index.len())
                .ok()
        };
        assert_eq!(budget.try_run_on_shared_thread(10, len), None);
        assert_eq!(len(), Some(2));
        assert_eq!(budget.try_run_on_shared_thread(10, len), Some(Some(2)));
    }

    #[test]
    fn label_index_readers_miss_no_series_and_pending_inserts_are_bounded() {
        const N_SERIES: u32 = 3 * MAX_BACKLOG as u32;
        let shared = SharedIndex::default();
        let added = AtomicU32::new(0);
        let first_reader = shared.read_lock_index();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for ordinal in 0..N_SERIES {
                    shared.insert(ordinal, &test_labels_for_series_ordinal(ordinal));
                    added.store(ordinal + 1, Ordering::Release);
                    assert_eq!(
                        shared.series_labels(ordinal / 2),
                        test_labels_for_series_ordinal(ordinal / 2)
                    );
                }
            });

            while !shared.queue.is_locked_exclusive() && !writer.is_finished() {
                std::thread::yield_now();
            }
            assert_eq!(shared.backlog.lock().len(), MAX_BACKLOG);
            assert_eq!(shared.index.try_read().map(|index| index.len()), Some(0));

            drop(first_reader);
            while !writer.is_finished() {
                let before = added.load(Ordering::Acquire);
                assert!(shared.read_lock_index().len() >= before.into());
            }
        });
        assert_eq!(shared.read_lock_index().len(), u64::from(N_SERIES));
    }
}
