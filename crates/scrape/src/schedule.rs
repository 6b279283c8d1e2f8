//! The scrape schedule: spreads targets over the interval by a stable hash, and keeps timestamps
//! regular.
//!
//! Source: upstream `Target.offset` and the alignment in `scrapeLoop.run`.

use std::time::Duration;

/// A timestamp is aligned to the scheduled time if it is at most this late (and at most 1 % of the
/// interval), so that samples stay evenly spaced and compress well.
const TOLERANCE_MS: i64 = 2;
/// The minimum number of distinct offsets in an interval. Targets with the same offset share thread
/// wake-ups and warm CPU caches, which account for most of the cost of a scrape.
const MIN_OFFSETS: i64 = 60;
/// The maximum distance between two adjacent scrape offsets within an interval, in milliseconds.
const MAX_STEP_MS: i64 = 250;
/// The longest wait for a clock that is behind a target's samples, in milliseconds. A scrape among
/// them would look like a counter reset, but a longer wait would hide a failure of the target.
pub(crate) const MAX_CLOCK_WAIT_MS: i64 = 60_000;

/// The scheduled scrape times of a target, in milliseconds. They are the same after a restart, and
/// on all nodes with the same seed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    interval: i64,
    phase: i64,
}

impl Schedule {
    pub(crate) fn new(interval: Duration, key: u64, seed: u64) -> Self {
        let interval = interval.as_millis().clamp(1, 1 << 60) as i64;
        let phase = (key ^ seed).cast_signed().rem_euclid(interval);
        Self {
            interval,
            phase: phase - phase % (interval / MIN_OFFSETS).clamp(1, MAX_STEP_MS),
        }
    }

    /// Returns the first scheduled scrape time that is not before `from`.
    pub(crate) fn first_scrape_at_or_after(self, from: i64) -> i64 {
        from + (self.phase - from).rem_euclid(self.interval)
    }

    /// Returns the scheduled time that a scrape at `now` belongs to: the previous one, or the next
    /// one if that is less than a sixteenth of the interval away, to allow for clock skew between
    /// nodes.
    pub(crate) fn scheduled_scrape_time_for(self, now: i64) -> i64 {
        self.first_scrape_at_or_after(now + self.interval / 16 + 1) - self.interval
    }

    /// Returns the time of the next scrape, after the one scheduled for `last` has ended at `now`.
    /// A missed scrape is made up immediately, unless the next one is near.
    pub(crate) fn next_scrape_time(self, last: i64, now: i64) -> i64 {
        let due = self.scheduled_scrape_time_for(now);
        if due == last || now - due > self.interval * 3 / 4 {
            due + self.interval
        } else {
            due.max(now)
        }
    }

    /// Returns whether a scrape at `now` must wait, because the clock was set back before
    /// `earliest`, the first scheduled time without a sample.
    pub(crate) fn must_wait_for(self, earliest: i64, now: i64) -> bool {
        self.scheduled_scrape_time_for(now) < earliest
            && earliest - now <= self.interval + MAX_CLOCK_WAIT_MS
    }

    /// Returns the sample timestamp of a scrape that starts at `now`.
    pub(crate) fn aligned_scrape_timestamp(self, now: i64) -> i64 {
        let due = self.scheduled_scrape_time_for(now);
        if (0..=TOLERANCE_MS.min(self.interval / 100)).contains(&(now - due)) {
            due
        } else {
            now
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const EVERY_16S: Schedule = Schedule {
        interval: 16_000,
        phase: 0,
    };

    #[test]
    fn targets_are_spread_evenly_over_stable_offsets() {
        let mut targets_by_offset: BTreeMap<i64, usize> = BTreeMap::new();
        for key in 0..6000u64 {
            let key = xxhash_rust::xxh3::xxh3_64(&key.to_le_bytes());
            let schedule = Schedule::new(Duration::from_secs(15), key, 7);
            let first = schedule.first_scrape_at_or_after(1_700_000_000_123);
            assert!((0..15_000).contains(&(first - 1_700_000_000_123)));
            assert_eq!(
                [first, first + 1].map(|from| schedule.first_scrape_at_or_after(from)),
                [first, first + 15_000]
            );
            *targets_by_offset.entry(first).or_default() += 1;
        }
        assert_eq!(targets_by_offset.len(), 60);
        assert!(
            targets_by_offset
                .values()
                .all(|targets| (60..140).contains(targets)),
            "{targets_by_offset:?}"
        );
    }

    #[test]
    fn time_between_two_scheduled_scrapes_maps_to_the_earlier_one() {
        let due = |now| EVERY_16S.scheduled_scrape_time_for(now);
        assert_eq!([0, 1, 5000, 14_990].map(due), [0; 4]);
        assert_eq!(
            [-990, -1].map(due),
            [0; 2],
            "a clock that is a little behind"
        );
        assert_eq!([15_010, 16_000].map(due), [16_000; 2]);
    }

    #[test]
    fn slow_scrape_never_repeats_a_scheduled_time() {
        let next = |now| EVERY_16S.next_scrape_time(0, now);
        assert_eq!(
            [-1, 5, 15_500, 17_000, 29_000, 31_990].map(next),
            [16_000, 16_000, 16_000, 17_000, 32_000, 32_000]
        );
        assert!(
            (0..50_000)
                .all(|now| next(now) >= now && EVERY_16S.scheduled_scrape_time_for(next(now)) > 0)
        );
        assert_eq!(
            next(-160_000),
            -160_000,
            "a clock that was set back is not waited for"
        );
    }

    #[test]
    fn clock_that_is_set_back_a_little_is_waited_for() {
        let must_wait = |now| EVERY_16S.must_wait_for(16_000, now);
        assert_eq!([14_000, -6_000, -60_000].map(must_wait), [true; 3]);
        assert_eq!([15_999, 16_000, 90_000, -60_001].map(must_wait), [false; 4]);
    }

    #[test]
    fn slightly_late_scrapes_get_the_scheduled_timestamp() {
        let timestamps =
            [0, 16_001, 32_002, 48_003, 63_999].map(|now| EVERY_16S.aligned_scrape_timestamp(now));
        assert_eq!(timestamps, [0, 16_000, 32_000, 48_003, 63_999]);
    }
}
