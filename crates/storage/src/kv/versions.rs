//! Tracks when pages were last written, so that caches can check whether their content is still current.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use super::{Batch, Change, Family};

/// Bytes of a page's key that name its day and shard.
const PREFIX: usize = 9;
/// Prefixes that share a stripe count as written together.
const STRIPES: usize = 1024;

/// A logical clock of writes to [`Family::Pages`], and its reading at the last write of each shard's day.
#[derive(Debug)]
pub struct Versions {
    clock: AtomicU64,
    stripes: Vec<Stripe>,
}

#[derive(Debug, Default)]
struct Stripe {
    writers: AtomicU64,
    written: AtomicU64,
}

/// A write that is under way until this is dropped.
pub(super) struct WriteGuard<'v>(&'v Versions, Vec<usize>);

impl Default for Versions {
    fn default() -> Self {
        Self { clock: AtomicU64::new(0), stripes: (0..STRIPES).map(|_| Stripe::default()).collect() }
    }
}

fn stripe_of(key: &[u8]) -> usize {
    xxhash_rust::xxh3::xxh3_64(key.get(..PREFIX).unwrap_or(key)) as usize % STRIPES
}

impl Versions {
    /// The version now. A cursor that is made afterwards sees all writes up to it.
    pub(crate) fn now(&self) -> u64 {
        self.clock.load(SeqCst)
    }

    /// Whether nothing was written to the day and shard of `key` after `version`, and nothing is being written.
    pub(crate) fn is_unchanged(&self, key: &[u8], version: u64) -> bool {
        let stripe = &self.stripes[stripe_of(key)];
        stripe.writers.load(SeqCst) == 0 && stripe.written.load(SeqCst) <= version
    }

    /// To be held while `batch` is written.
    pub(super) fn writing(&self, batch: &Batch) -> WriteGuard<'_> {
        let mut stripes = Vec::new();
        for change in batch.changes.iter().filter(|change| change.family() == Family::Pages) {
            match change {
                Change::Put(_, key, _) | Change::Delete(_, key) => stripes.push(stripe_of(key)),
                Change::DeleteRange(..) => return self.writing_anything(),
            }
        }
        stripes.dedup();
        self.begin(stripes)
    }

    /// To be held while any page may change.
    pub(super) fn writing_anything(&self) -> WriteGuard<'_> {
        self.begin((0..STRIPES).collect())
    }

    fn begin(&self, stripes: Vec<usize>) -> WriteGuard<'_> {
        for at in &stripes {
            self.stripes[*at].writers.fetch_add(1, SeqCst);
        }
        WriteGuard(self, stripes)
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let version = self.0.clock.fetch_add(1, SeqCst) + 1;
        for stripe in self.1.iter().map(|at| &self.0.stripes[*at]) {
            stripe.written.fetch_max(version, SeqCst);
            stripe.writers.fetch_sub(1, SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_outdates_what_was_read_of_its_day_before_it_ended() {
        let versions = Versions::default();
        let mut batch = Batch::default();
        batch.put(Family::Pages, b"today....a".to_vec(), Vec::new());
        batch.put(Family::State, b"yesterday".to_vec(), Vec::new());
        let writing = versions.writing(&batch);
        let during = versions.now();
        let unchanged =
            |version| [b"today....b", b"yesterdayb"].map(|key| versions.is_unchanged(key, version));
        assert_eq!(unchanged(during), [false, true]);
        drop(writing);
        let after = versions.now();
        assert_eq!([during, after].map(unchanged), [[false, true], [true, true]]);
        batch.delete_range(Family::Pages, vec![0], vec![255]);
        drop(versions.writing(&batch));
        assert_eq!(unchanged(after), [false, false]);
    }
}
