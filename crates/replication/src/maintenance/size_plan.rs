//! Decides what `retention-size` deletes, and forecasts when it will. No clock, disk or network access.
//!
//! A *class* is the set of series with the same retention. Space is taken from the class with the shortest retention, oldest
//! day first, and from the next one only when that has nothing left to give.

use std::collections::BTreeMap;

use super::retention_state::{DAY_MS, RetentionState, day_of};

/// How far ahead a deletion is announced.
pub(super) const FORECAST_DAYS: i64 = 7;

/// The disk usage of one node.
#[derive(Debug, Default)]
pub(super) struct DiskUsage {
    /// The retention of each class in ms, ascending.
    pub(super) classes: Vec<i64>,
    /// The bytes of each class, by day.
    pub(super) days: BTreeMap<i64, Vec<u64>>,
    /// Bytes that belong to no day.
    pub(super) other_bytes: u64,
}

/// Deletes the days before `until` of the series whose retention is at most `class`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SizeCut {
    pub(super) class: i64,
    pub(super) until: i64,
}

/// The bytes of `day` that have not expired.
fn unexpired_bytes(first_days: &[i64], day: i64, bytes: &[u64]) -> u64 {
    first_days.iter().zip(bytes).filter(|(first, _)| day >= **first).map(|(_, bytes)| bytes).sum()
}

impl DiskUsage {
    /// The oldest day that each class has at `now`.
    fn first_days(&self, state: &RetentionState, now: i64) -> Vec<i64> {
        self.classes.iter().map(|class| day_of(state.class_floor(now, *class))).collect()
    }

    /// The next deletion needed to stay within `limit`. Today and the newest day are always kept.
    pub(super) fn next_cut(&self, state: &RetentionState, limit: u64) -> Option<SizeCut> {
        let first_days = self.first_days(state, state.now);
        // The size of a class is an estimate. A day that waits for its rewrite counts only afterwards, when its size is known.
        let settled = || {
            let days = self.days.iter();
            days.filter(|(day, bytes)| {
                unexpired_bytes(&first_days, **day, bytes) == bytes.iter().sum::<u64>()
            })
        };
        let mut used = self.other_bytes + settled().flat_map(|(_, bytes)| bytes).sum::<u64>();
        let first_kept = day_of(state.now).min(*self.days.last_key_value()?.0);

        self.classes.iter().enumerate().find_map(|(position, class)| {
            let mut cut = None;
            for (day, bytes) in settled().filter(|(day, bytes)| **day < first_kept && bytes[position] > 0) {
                if used <= limit {
                    break;
                }
                used -= bytes[position];
                cut = Some(SizeCut { class: *class, until: day + 1 });
            }
            cut
        })
    }

    /// In how many days, at most, the data exceeds `limit` if each day brings as much as the larger of today and yesterday.
    pub(super) fn days_until_full(&self, state: &RetentionState, limit: u64) -> Option<i64> {
        let today = day_of(state.now);
        let recent = self.days.range(today - 1..=today).map(|(_, bytes)| bytes);
        let daily = recent.max_by_key(|bytes| bytes.iter().sum::<u64>())?;

        (1..=FORECAST_DAYS).find(|ahead| {
            // Usage peaks at the end of a day, just before the oldest one expires.
            let first_days = self.first_days(&state.assuming_progress(*ahead), (today + ahead) * DAY_MS - 1);
            let stored = self.days.range(..today).map(|(day, bytes)| (*day, bytes));
            let days = stored.chain((today..today + ahead).map(|day| (day, daily)));
            self.other_bytes + days.map(|(day, bytes)| unexpired_bytes(&first_days, day, bytes)).sum::<u64>()
                > limit
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::maintenance::retention_state::RequestedRetention;
    use crate::meta::settings::SizeLimit;

    const TODAY: i64 = 20_000;
    const SHORT: i64 = 15 * DAY_MS;
    const LONG: i64 = 730 * DAY_MS;

    fn state() -> RetentionState {
        let now = TODAY * DAY_MS + 1000;
        let requested =
            RequestedRetention { now, retention: LONG, limit: SizeLimit::None, fits: true, delay: 0 };
        RetentionState::new(&requested, None)
    }

    /// One byte a day of the long class for 100 days, and 100 bytes a day of the short one for the last `short_days`.
    fn usage(short_days: i64) -> DiskUsage {
        let day = |age| (TODAY - age, vec![if age < short_days { 100 } else { 0 }, 1]);
        DiskUsage { classes: vec![SHORT, LONG], days: (0..100).map(day).collect(), other_bytes: 10 }
    }

    #[test]
    fn the_shortest_retention_loses_its_oldest_days_first() {
        let cut = |limit| usage(5).next_cut(&state(), limit);
        assert_eq!(cut(610), None);
        assert_eq!(cut(609), Some(SizeCut { class: SHORT, until: TODAY - 3 }));
        assert_eq!(cut(0), Some(SizeCut { class: SHORT, until: TODAY }));
        assert_eq!(usage(1).next_cut(&state(), 208), Some(SizeCut { class: LONG, until: TODAY - 97 }));
        assert_eq!(usage(1).next_cut(&state(), 0), Some(SizeCut { class: LONG, until: TODAY }));
    }

    #[test]
    fn samples_that_wait_for_their_rewrite_cause_no_second_deletion() {
        let mut state = state();
        state.apply_size_cut(SHORT, TODAY - 3);
        assert_eq!(RetentionState::decode(&state.encode()).as_ref(), Some(&state));
        assert_eq!(usage(5).next_cut(&state, 510), None);
    }

    #[test]
    fn the_forecast_counts_growth_and_expiry() {
        assert_eq!(usage(5).days_until_full(&state(), 900), Some(4));
        assert_eq!(usage(5).days_until_full(&state(), 1300), None);
        assert_eq!(usage(16).days_until_full(&state(), 1720), None, "as much expires as arrives");
    }
}
