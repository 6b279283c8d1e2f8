//! Prevents the deduplicated data of an HA pair from showing both an old series and its replacement
//! at the same time, as could happen when a label of an info metric changes.
//!
//! Half of the time the standby replica scrapes such a change first. Its scrape duplicates one by
//! the active replica, so it must neither begin the new series ([`FirstSamples`]) nor end the old
//! one. But if the active replica fails before it scrapes the change, only the standby sends a
//! staleness marker, so that marker is deferred instead of dropped ([`DeferredMarkers`]). The
//! marker of a scrape that may have failed is deferred too.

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
    /// Returns whether this is the first sample that an HA standby has sent for `series`, or a
    /// retry of that sample. Returns false if there is no room to remember it, since the series'
    /// second sample would otherwise be mistaken for the first.
    pub(super) fn is_first_sample(
        &mut self,
        series: impl Hash,
        timestamp: i64,
        now_ms: i64,
    ) -> bool {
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
    /// The timestamp of the series' newest sample at the time when the staleness marker arrived.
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
        if self.0.first()?.due_ms <= until {
            self.0.pop_first()
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_ha_first_sample_cache_does_not_mistake_a_second_sample_for_the_first() {
        let mut first_samples = FirstSamples::default();
        let now = 1 << 40;
        let mut count = |timestamp, now| {
            (0..3 * GENERATION_SIZE)
                .filter(|series| first_samples.is_first_sample(series, timestamp, now))
                .count()
        };
        assert_eq!(
            (count(1, now), count(2, now + MAX_INTERVAL_MS)),
            (2 * GENERATION_SIZE, 0)
        );
        assert!(first_samples.is_first_sample("later", 3, now + 2 * MAX_INTERVAL_MS));
    }
}
