//! Tracks when pages were last written, so that caches can check whether their content is still
//! current.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use super::{Batch, Change, Family};

/// The length of the prefix of a page key that identifies its day and shard.
const PREFIX_LEN: usize = 9;
/// The number of hash buckets (stripes) in which writes of storage pages are tracked, keyed by day
/// and shard. A write counts as a write to all days and shards in its bucket.
const STRIPES: usize = 1024;

/// A counter of writes of sample pages to the database ([`Family::Pages`]), and its value at the
/// last write to each day of each shard.
#[derive(Debug)]
pub struct PageVersions {
    clock: AtomicU64,
    stripes: Vec<Stripe>,
}

#[derive(Debug, Default)]
struct Stripe {
    writers: AtomicU64,
    last_write_version: AtomicU64,
}

/// A guard that marks a write of storage pages as in progress until it is dropped.
pub(super) struct WriteGuard<'v>(&'v PageVersions, Vec<usize>);

impl Default for PageVersions {
    fn default() -> Self {
        Self {
            clock: AtomicU64::new(0),
            stripes: (0..STRIPES).map(|_| Stripe::default()).collect(),
        }
    }
}

fn hash_stripe_of_page_key(key: &[u8]) -> usize {
    xxhash_rust::xxh3::xxh3_64(key.get(..PREFIX_LEN).unwrap_or(key)) as usize % STRIPES
}

impl PageVersions {
    /// Returns the current value of the counter of storage page writes. A database cursor created
    /// afterwards sees all writes up to that value.
    pub(crate) fn current_page_write_version(&self) -> u64 {
        self.clock.load(SeqCst)
    }

    /// Returns whether no storage page of the day and shard in `key` has been written since the
    /// write counter was at `version`, and none is being written.
    pub(crate) fn is_page_unchanged_since(&self, key: &[u8], version: u64) -> bool {
        let stripe = &self.stripes[hash_stripe_of_page_key(key)];
        stripe.writers.load(SeqCst) == 0 && stripe.last_write_version.load(SeqCst) <= version
    }

    /// Marks the storage pages that `batch` changes as being written, until the returned guard is
    /// dropped. Hold it while `batch` is written.
    pub(super) fn begin_page_batch_write(&self, batch: &Batch) -> WriteGuard<'_> {
        let mut stripes = Vec::new();
        for change in batch
            .changes
            .iter()
            .filter(|change| change.column_family() == Family::Pages)
        {
            match change {
                Change::Put(_, key, _) | Change::Delete(_, key) => {
                    stripes.push(hash_stripe_of_page_key(key))
                }
                Change::DeleteRange(..) => return self.begin_write_to_all_pages(),
            }
        }
        stripes.dedup();
        self.begin_writes_to_page_stripes(stripes)
    }

    /// Marks all storage pages as being written, until the returned guard is dropped. Hold it
    /// during an operation that may change any page.
    pub(super) fn begin_write_to_all_pages(&self) -> WriteGuard<'_> {
        self.begin_writes_to_page_stripes((0..STRIPES).collect())
    }

    fn begin_writes_to_page_stripes(&self, stripes: Vec<usize>) -> WriteGuard<'_> {
        for index in &stripes {
            self.stripes[*index].writers.fetch_add(1, SeqCst);
        }
        WriteGuard(self, stripes)
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let version = self.0.clock.fetch_add(1, SeqCst) + 1;
        for stripe in self.1.iter().map(|at| &self.0.stripes[*at]) {
            stripe.last_write_version.fetch_max(version, SeqCst);
            stripe.writers.fetch_sub(1, SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_write_invalidates_earlier_reads_of_the_same_day() {
        let versions = PageVersions::default();
        let mut batch = Batch::default();
        batch.put(Family::Pages, b"today....a".to_vec(), Vec::new());
        batch.put(Family::State, b"yesterday".to_vec(), Vec::new());

        let guard = versions.begin_page_batch_write(&batch);
        let during = versions.current_page_write_version();
        let unchanged = |version| {
            [b"today....b", b"yesterdayb"].map(|key| versions.is_page_unchanged_since(key, version))
        };
        assert_eq!(unchanged(during), [false, true]);

        drop(guard);
        let after = versions.current_page_write_version();
        assert_eq!(
            [during, after].map(unchanged),
            [[false, true], [true, true]]
        );

        batch.delete_range(Family::Pages, vec![0], vec![255]);
        drop(versions.begin_page_batch_write(&batch));
        assert_eq!(unchanged(after), [false, false]);
    }
}
