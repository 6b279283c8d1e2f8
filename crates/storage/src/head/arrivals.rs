//! The times at which delayed samples arrived at the shard. They are needed because the timestamps
//! of imported samples do not show whether their series or their day is still being written.
//!
//! The arrival times are not persisted and do not affect how Raft log entries are applied: only the
//! leader's choice of series to evict and each replica's background work read them. After a restart
//! a series may be evicted, or a day sealed, once more than necessary.

use std::collections::BTreeMap;

use super::{Head, day_number_of_timestamp, is_far_future};
use crate::StoreConfig;

/// A sample that is older than this on arrival, in ms, counts as delayed. For other samples, the
/// timestamp approximates the arrival time.
const DELAYED_MS: i64 = 60_000;
/// The time in ms without delayed samples after which a day is assumed to receive no more writes.
/// For sealing, it is only the default of [`StoreConfig::seal_delay_ms`].
pub(crate) const QUIET_MS: i64 = 600_000;

/// For each day, the shard's clock when the last delayed sample with a timestamp in that day
/// arrived.
#[derive(Debug, Default)]
pub(crate) struct DayArrivals(BTreeMap<i64, i64>);

impl Head {
    /// Records `clock` as the arrival time of the series in `slots`, if their sample `timestamp` is
    /// more than [`DELAYED_MS`] older than `clock`.
    pub(crate) fn record_delayed_sample_arrival(
        &mut self,
        source: u32,
        slots: &[u32],
        timestamp: i64,
        clock: i64,
    ) {
        if timestamp >= clock.saturating_sub(DELAYED_MS) {
            return;
        }
        self.day_arrivals
            .0
            .insert(day_number_of_timestamp(timestamp), clock);
        let source = &mut self.sources[source];
        source.arrivals.resize(source.slots.len(), i64::MIN);
        for slot in slots {
            source.arrivals[*slot as usize] = clock;
        }
    }

    /// Returns whether, at `clock`, `day` has been over for the late window and has had no delayed
    /// sample for the seal delay.
    pub(crate) fn has_day_stopped_receiving_samples(
        &self,
        day: i64,
        config: &StoreConfig,
        clock: i64,
    ) -> bool {
        let arrived = self.day_arrivals.0.get(&day);
        day < day_number_of_timestamp(clock.saturating_sub(config.late_window_ms))
            && arrived.is_none_or(|at| clock.abs_diff(*at) >= config.seal_delay_ms.unsigned_abs())
    }

    /// Returns when the last delayed sample arrived for a day that has since stopped receiving any.
    pub(crate) fn last_arrival_in_complete_days(&self, config: &StoreConfig) -> Option<i64> {
        let arrivals = self.day_arrivals.0.iter();
        arrivals
            .filter(|(day, _)| self.has_day_stopped_receiving_samples(**day, config, self.clock))
            .map(|(_, at)| *at)
            .max()
    }

    /// Returns when a series was last written: the timestamp of its newest sample, or the arrival
    /// time of a delayed one.
    ///
    /// The arrival time no longer counts once an import has moved past the series. Otherwise the
    /// head would hold all series that ever existed in the months of history that are imported
    /// within the idle timeout.
    pub(crate) fn series_last_write_time(&self, source: u32, slot: usize) -> i64 {
        let source = &self.sources[source];
        let last = source.slots[slot].last_timestamp;
        match source.arrivals.get(slot) {
            Some(&arrived) if arrived > last && !is_far_future(arrived, self.clock) => {
                if self
                    .day_arrivals
                    .has_import_moved_past_day(day_number_of_timestamp(last), arrived)
                {
                    last
                } else {
                    arrived
                }
            }
            _ => last,
        }
    }
}

impl DayArrivals {
    pub(crate) fn days_with_delayed_samples(&self) -> impl Iterator<Item = i64> {
        self.0.keys().copied()
    }

    pub(crate) fn remove_days_before(&mut self, day: i64) {
        self.0 = self.0.split_off(&day);
    }

    /// Returns whether an import has moved on to later days, so that a series whose newest sample
    /// is in `day` and arrived at time `arrived` will not get more samples.
    fn has_import_moved_past_day(&self, day: i64, arrived: i64) -> bool {
        let last_nearby_arrival = self
            .0
            .range(day..=day + 1)
            .map(|(_, at)| *at)
            .fold(arrived, i64::max);
        self.0
            .range(day + 2..)
            .any(|(_, at)| *at >= last_nearby_arrival.saturating_add(QUIET_MS))
    }
}
