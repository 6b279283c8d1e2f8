//! The byte ranges that are being fetched, so that concurrent queries download each only once.

use std::collections::BTreeMap;
use std::ops::Range;

use parking_lot::{Condvar, Mutex};

use super::CANCEL_CHECK_INTERVAL;

/// The end of each claimed range, by the hash of its file and its start. No two overlap.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    ranges: Mutex<BTreeMap<(u128, u64), u64>>,
    released: Condvar,
}

/// The right to fetch a range, until it is dropped.
pub(crate) struct Claim<'a>(&'a Claims, (u128, u64));

impl Claims {
    /// Claims `range` of the file `hash`, unless another claim overlaps it.
    pub(crate) fn try_claim(&self, hash: u128, range: Range<u64>) -> Option<Claim<'_>> {
        let mut ranges = self.ranges.lock();
        let last = ranges.range((hash, 0)..(hash, range.end)).next_back();
        if last.is_some_and(|(_, end)| *end > range.start) {
            return None;
        }
        ranges.insert((hash, range.start), range.end);
        Some(Claim(self, (hash, range.start)))
    }

    /// Waits until all claims have ended, but only as long as a cancelled query may keep waiting.
    pub(crate) fn wait_for_release(&self) {
        (self.released).wait_for(&mut self.ranges.lock(), CANCEL_CHECK_INTERVAL);
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut ranges = self.0.ranges.lock();
        ranges.remove(&self.1);
        // Waking all for each of a year's ranges would make them plan again as often.
        if ranges.is_empty() {
            self.0.released.notify_all();
        }
    }
}
