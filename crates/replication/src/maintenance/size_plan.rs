//! Decides what `retention-size` deletes, and forecasts when it will. No clock, disk or network
//! access.
//!
//! A *class* is the set of series with the same retention. Space is freed in the class with the
//! shortest retention, oldest day first, and in the next class only when the shorter one has
//! nothing left to delete.

use std::collections::BTreeMap;

use super::retention_state::{DAY_MS, RetentionState, day_number};

/// How many days in advance a deletion by the size limit is forecast.
pub(super) const FORECAST_DAYS: i64 = 7;

/// The disk usage of one node.
#[derive(Debug, Default)]
pub(super) struct DiskUsage {
    /// The distinct retentions in ms, ascending. Each defines a class: the series with that
    /// retention.
    pub(super) classes: Vec<i64>,
    /// For each day, the bytes of each retention class, in the order of `classes`.
    pub(super) days: BTreeMap<i64, Vec<u64>>,
    /// The bytes of shard state that belong to no particular day.
    pub(super) other_bytes: u64,
}

/// A deletion that enforces the retention size limit. It removes the days before `until` from the
/// series whose retention period is at most `class` ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SizeCut {
    pub(super) class: i64,
    pub(super) until: i64,
}

/// Returns the bytes of `day` that have not expired, given the first retained day of each retention
/// class.
fn unexpired_bytes_of_day(first_days: &[i64], day: i64, bytes: &[u64]) -> u64 {
    first_days
        .iter()
        .zip(bytes)
        .filter(|(first, _)| day >= **first)
        .map(|(_, bytes)| bytes)
        .sum()
}

impl DiskUsage {
    /// Returns the oldest day that each retention class keeps at `now`.
    fn oldest_day_per_retention_class(&self, state: &RetentionState, now: i64) -> Vec<i64> {
        self.classes
            .iter()
            .map(|class| day_number(state.lowest_floor_for_retention_period(now, *class)))
            .collect()
    }

    /// Returns the next deletion that is needed to stay within `limit` bytes. Today and the newest
    /// day are always kept.
    pub(super) fn plan_next_size_limit_deletion(
        &self,
        state: &RetentionState,
        limit: u64,
    ) -> Option<SizeCut> {
        let first_days = self.oldest_day_per_retention_class(state, state.now);
        // The disk usage per retention period within a day is only an estimate, so a day in which
        // some series have expired is counted only after it has been rewritten and its size is
        // known.
        let settled = || {
            let days = self.days.iter();
            days.filter(|(day, bytes)| {
                unexpired_bytes_of_day(&first_days, **day, bytes) == bytes.iter().sum::<u64>()
            })
        };
        let mut used = self.other_bytes + settled().flat_map(|(_, bytes)| bytes).sum::<u64>();
        let first_kept = day_number(state.now).min(*self.days.last_key_value()?.0);

        self.classes
            .iter()
            .enumerate()
            .find_map(|(position, class)| {
                let mut cut = None;
                for (day, bytes) in
                    settled().filter(|(day, bytes)| **day < first_kept && bytes[position] > 0)
                {
                    if used <= limit {
                        break;
                    }
                    used -= bytes[position];
                    cut = Some(SizeCut {
                        class: *class,
                        until: day + 1,
                    });
                }
                cut
            })
    }

    /// Returns within how many days the data will exceed `limit`, if each day adds as much as the
    /// larger of today and yesterday. Returns `None` if that is beyond [`FORECAST_DAYS`].
    pub(super) fn days_until_size_limit_exceeded(
        &self,
        state: &RetentionState,
        limit: u64,
    ) -> Option<i64> {
        let today = day_number(state.now);
        let recent = self.days.range(today - 1..=today).map(|(_, bytes)| bytes);
        let daily = recent.max_by_key(|bytes| bytes.iter().sum::<u64>())?;

        (1..=FORECAST_DAYS).find(|ahead| {
            // Disk usage peaks at the end of a day, just before the oldest stored day expires.
            let first_days = self.oldest_day_per_retention_class(
                &state.with_aggregation_watermarks_advanced(*ahead),
                (today + ahead) * DAY_MS - 1,
            );
            let stored = self.days.range(..today).map(|(day, bytes)| (*day, bytes));
            let days = stored.chain((today..today + ahead).map(|day| (day, daily)));
            self.other_bytes
                + days
                    .map(|(day, bytes)| unexpired_bytes_of_day(&first_days, day, bytes))
                    .sum::<u64>()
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

    fn retention_state_with_long_period() -> RetentionState {
        let now = TODAY * DAY_MS + 1000;
        let requested = RequestedRetention {
            now,
            retention: LONG,
            limit: SizeLimit::None,
            is_within_limit: true,
            delay: 0,
        };
        RetentionState::new(&requested, None)
    }

    /// Returns a disk usage of one byte a day for 100 days in the long retention class, and 100
    /// bytes a day for the last `short_days` in the short one.
    fn disk_usage_with_two_retention_periods(short_days: i64) -> DiskUsage {
        let day = |age| (TODAY - age, vec![if age < short_days { 100 } else { 0 }, 1]);
        DiskUsage {
            classes: vec![SHORT, LONG],
            days: (0..100).map(day).collect(),
            other_bytes: 10,
        }
    }

    #[test]
    fn oldest_days_of_the_shortest_retention_are_deleted_first() {
        let cut = |limit| {
            disk_usage_with_two_retention_periods(5)
                .plan_next_size_limit_deletion(&retention_state_with_long_period(), limit)
        };
        assert_eq!(cut(610), None);
        assert_eq!(
            cut(609),
            Some(SizeCut {
                class: SHORT,
                until: TODAY - 3
            })
        );
        assert_eq!(
            cut(0),
            Some(SizeCut {
                class: SHORT,
                until: TODAY
            })
        );
        assert_eq!(
            disk_usage_with_two_retention_periods(1)
                .plan_next_size_limit_deletion(&retention_state_with_long_period(), 208),
            Some(SizeCut {
                class: LONG,
                until: TODAY - 97
            })
        );
        assert_eq!(
            disk_usage_with_two_retention_periods(1)
                .plan_next_size_limit_deletion(&retention_state_with_long_period(), 0),
            Some(SizeCut {
                class: LONG,
                until: TODAY
            })
        );
    }

    #[test]
    fn expired_samples_still_on_disk_cause_no_second_size_limit_deletion() {
        let mut state = retention_state_with_long_period();
        state.record_size_limit_deletion(SHORT, TODAY - 3);
        assert_eq!(
            RetentionState::decode(&state.encode()).as_ref(),
            Some(&state)
        );
        assert_eq!(
            disk_usage_with_two_retention_periods(5).plan_next_size_limit_deletion(&state, 510),
            None
        );
    }

    #[test]
    fn disk_usage_forecast_accounts_for_growth_and_expiry() {
        assert_eq!(
            disk_usage_with_two_retention_periods(5)
                .days_until_size_limit_exceeded(&retention_state_with_long_period(), 900),
            Some(4)
        );
        assert_eq!(
            disk_usage_with_two_retention_periods(5)
                .days_until_size_limit_exceeded(&retention_state_with_long_period(), 1300),
            None
        );
        assert_eq!(
            disk_usage_with_two_retention_periods(16)
                .days_until_size_limit_exceeded(&retention_state_with_long_period(), 1720),
            None,
            "as much expires as arrives"
        );
    }
}
