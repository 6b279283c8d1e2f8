//! Keeps the merging of replicas from creating counter resets.
//!
//! The counter of another replica may lag behind, or be a different one, as with a target on
//! localhost. A single lower value would make `rate` add the whole counter.

use model::histogram::ResetHint;
use model::seam::SeriesData;

use super::{histogram_at_sample_position, is_staleness_marker_at_position};

const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_count", "_sum", "_bucket"];

/// A sample of a counter: its timestamp, and the float value or the histogram's observation count.
pub type CounterSample = (i64, f64);

/// Returns the counter sample at `position`, or `None` if it is a staleness marker or the series is
/// not a counter.
fn counter_sample_at(data: &SeriesData, position: usize) -> Option<CounterSample> {
    let value = match histogram_at_sample_position(data, position) {
        _ if is_staleness_marker_at_position(data, position) => None,
        Some(histogram) => (histogram.reset_hint != ResetHint::Gauge).then_some(histogram.count),
        None => has_counter_metric_name_suffix(data).then_some(data.values[position]),
    };
    Some((data.timestamps[position], value?))
}

fn has_counter_metric_name_suffix(data: &SeriesData) -> bool {
    let name = data.labels.metric_name();
    COUNTER_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// Returns the samples of `data` without staleness markers. The result is empty if the series is
/// not a counter.
pub fn non_stale_counter_samples(data: &SeriesData) -> Vec<CounterSample> {
    if data.histograms.is_empty() && !has_counter_metric_name_suffix(data) {
        return Vec::new();
    }
    (0..data.timestamps.len())
        .filter_map(|at| counter_sample_at(data, at))
        .collect()
}

/// Returns the timestamps of the samples before and after each decrease of a counter.
pub fn find_counter_resets(data: &SeriesData) -> Vec<(i64, i64)> {
    let samples = non_stale_counter_samples(data);
    samples
        .windows(2)
        .filter(|pair| pair[1].1 < pair[0].1)
        .map(|pair| (pair[0].0, pair[1].0))
        .collect()
}

/// Decides which samples of a second HA replica can be inserted between those of the preferred
/// replica without causing a false counter reset.
pub(super) struct ResetGuard<'a> {
    preferred: Vec<CounterSample>,
    other: &'a SeriesData,
    other_replica_resets: Vec<(i64, i64)>,
    /// Whether any sample of the non-preferred HA replica would cause a false counter reset if it
    /// were inserted.
    has_mismatch: bool,
}

impl<'a> ResetGuard<'a> {
    pub(super) fn new(preferred: &SeriesData, other: &'a SeriesData) -> Self {
        let mut guard = Self {
            preferred: non_stale_counter_samples(preferred),
            other,
            other_replica_resets: find_counter_resets(other),
            has_mismatch: false,
        };
        guard.has_mismatch = non_stale_counter_samples(other)
            .into_iter()
            .any(|sample| guard.causes_false_counter_reset(sample));
        guard
    }

    /// Returns whether the non-preferred replica's sample at `position` can be added without
    /// risking a false counter reset. `interval` is the scrape interval in milliseconds.
    pub(super) fn can_insert_without_false_reset(&self, position: usize, interval: u64) -> bool {
        let Some(sample) = counter_sample_at(self.other, position).filter(|_| self.has_mismatch)
        else {
            return true;
        };
        match self.preferred_replica_samples_around(sample.0) {
            // The preferred replica has a sample on only one side of this one. Its sample on the
            // other side may lie just outside the range that was read, where it cannot be checked
            // for a reset, so accept only samples more than two scrape intervals from the known
            // one.
            [Some(neighbour), None] | [None, Some(neighbour)] => {
                neighbour.0.abs_diff(sample.0) > interval.saturating_mul(2)
            }
            _ => !self.causes_false_counter_reset(sample),
        }
    }

    fn preferred_replica_samples_around(&self, timestamp: i64) -> [Option<CounterSample>; 2] {
        let next = self
            .preferred
            .partition_point(|sample| sample.0 < timestamp);
        [
            self.preferred[..next].last().copied(),
            self.preferred.get(next).copied(),
        ]
    }

    /// Returns whether adding the sample would cause a counter reset that neither replica has.
    fn causes_false_counter_reset(&self, (timestamp, value): CounterSample) -> bool {
        let [Some(before), Some(after)] = self.preferred_replica_samples_around(timestamp) else {
            return false;
        };
        before.1 <= after.1
            && (value < before.1 || value > after.1)
            && !self
                .other_replica_resets
                .iter()
                .any(|(from, until)| *from < after.0 && *until > before.0)
    }
}
