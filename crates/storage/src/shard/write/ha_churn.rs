//! Keeps an old series and the series that replaces it, as when a label of an info metric changes,
//! from being live together in the data of an HA pair.
//!
//! Half of the time the standby scrapes such a change first. That scrape duplicates one of the
//! active replica, so it must neither begin the new series ([`FirstSamples`]) nor end the old one.
//! But if the active replica fails before its own scrape, the standby's staleness marker is the
//! only one ([`DeferredMarkers`]). The marker of a scrape that may have failed is deferred too.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, Hash};

use hashbrown::{DefaultHashBuilder, HashMap};

use super::ha_scrapes::{MAX_INTERVAL_MS, ReplicaHash};

/// The maximum number of series in each of the two maps of [`FirstSamples`]. A full map takes about
/// 1 MiB.
const GENERATION_SIZE: usize = 50_000;

/// The timestamp of the first sample that a standby replica sent for each series that was new or
/// had ended.
#[derive(Debug, Default)]
pub(super) struct FirstSamples {
    hasher: DefaultHashBuilder,
    current: HashMap<u64, i64>,
    previous: HashMap<u64, i64>,
    rotated_ms: i64,
}

impl FirstSamples {
    /// Returns whether this is the first sample of `series`, or a retry of that sample. Returns
    /// false if there is no capacity left to record it, since the series' second sample could then
    /// not be recognised.
    pub(super) fn is_first_sample(&mut self, series: impl Hash, timestamp: i64, now_ms: i64) -> bool {
        let key = self.hasher.hash_one(series);
        if let Some(first) = self.current.get(&key).or_else(|| self.previous.get(&key)) {
            return *first == timestamp;
        }

        if self.current.len() >= GENERATION_SIZE {
            if now_ms.abs_diff(self.rotated_ms) < 2 * MAX_INTERVAL_MS.unsigned_abs() {
                return false;
            }
            (self.previous, self.rotated_ms) = (std::mem::take(&mut self.current), now_ms);
        }
        self.current.insert(key, timestamp);
        true
    }
}

/// A postponed staleness marker from an HA replica. It is stored later, unless another sample of
/// its series arrives first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DeferredMarker {
    /// The staleness marker is stored once the active HA replica's samples are well past this time,
    /// in ms.
    pub(super) due_ms: i64,
    pub(super) timestamp: i64,
    pub(super) reference: u64,
    /// Timestamp of the series' newest sample when the marker arrived.
    pub(super) newest: i64,
    pub(super) replica: ReplicaHash,
}

/// The deferred staleness markers of one HA pair, earliest due first.
#[derive(Debug, Default)]
pub(super) struct DeferredMarkers(BTreeSet<DeferredMarker>);

impl DeferredMarkers {
    pub(super) fn insert(&mut self, marker: DeferredMarker) {
        self.0.insert(marker);
    }

    /// Removes and returns the earliest deferred staleness marker, if it is due by `until`.
    pub(super) fn pop_due_staleness_marker(&mut self, until: i64) -> Option<DeferredMarker> {
        if self.0.first()?.due_ms <= until { self.0.pop_first() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_sample_is_not_mistaken_for_the_first_when_the_table_is_full() {
        let mut first_samples = FirstSamples::default();
        let now = 1 << 40;
        let mut count = |timestamp, now| {
            (0..3 * GENERATION_SIZE)
                .filter(|series| first_samples.is_first_sample(series, timestamp, now))
                .count()
        };
        assert_eq!((count(1, now), count(2, now + MAX_INTERVAL_MS)), (2 * GENERATION_SIZE, 0));
        assert!(first_samples.is_first_sample("later", 3, now + 2 * MAX_INTERVAL_MS));
    }
}
