//! Merges the samples that several blocks or replicas have of one series.
//!
//! Replicas scrape at different times, so one is preferred and another only fills its gaps. Gaps
//! are detected from the spacing of neighbouring samples, which works for any scrape interval, even
//! one that changes.

use model::TimeRange;
use model::seam::SeriesData;

use super::counters::ResetGuard;
use super::{
    copy_samples_at_positions, is_staleness_marker_at_position, sample_positions_in_time_range,
    sample_value_fingerprint,
};

/// The scrape interval in milliseconds that is assumed when each replica has a single sample.
const UNKNOWN_INTERVAL: u64 = 2 * 3_600_000;
/// For replicas that received the same writes, only samples within this many milliseconds are
/// duplicates.
const SAME_WRITE_INTERVAL: u64 = 1000;

/// Merges the samples of `other` into the series `data`. Returns the number of samples dropped
/// because `data` has a different value at their timestamp.
pub fn merge_overlapping_series(data: &mut SeriesData, other: &SeriesData) -> u64 {
    let conflicts = compare_values_at_shared_timestamps(data, other)
        .filter(|is_equal| !is_equal)
        .count();
    data.merge_samples(other);
    conflicts as u64
}

/// For each timestamp in both `a` and `b`, yields whether the values are equal.
fn compare_values_at_shared_timestamps(
    a: &SeriesData,
    b: &SeriesData,
) -> impl Iterator<Item = bool> {
    b.timestamps
        .iter()
        .enumerate()
        .filter_map(move |(in_b, timestamp)| {
            let in_a = a.timestamps.binary_search(timestamp).ok()?;
            Some(sample_value_fingerprint(a, in_a) == sample_value_fingerprint(b, in_b))
        })
}

/// Returns the samples of `preferred`, with its gaps filled from `other` except where that would
/// make a counter decrease. A staleness marker is kept only if the series ends on both replicas.
pub fn fill_gaps_from_other_replica(preferred: &SeriesData, other: &SeriesData) -> SeriesData {
    merge_replica_samples(preferred, other, true)
}

/// Fills the gaps of `preferred` from `other` like [`fill_gaps_from_other_replica`], for callers
/// that prevent false counter resets themselves.
pub fn fill_gaps_from_replica_without_counter_reset_check(
    preferred: &SeriesData,
    other: &SeriesData,
) -> SeriesData {
    merge_replica_samples(preferred, other, false)
}

fn merge_replica_samples(
    preferred: &SeriesData,
    other: &SeriesData,
    guards_counters: bool,
) -> SeriesData {
    // Detect replicas that received the same writes, as Thanos Receive replicas do. Their samples
    // need not be evenly spaced.
    let identical = compare_values_at_shared_timestamps(preferred, other)
        .filter(|is_equal| *is_equal)
        .count();
    let has_same_writes = 2 * identical > preferred.timestamps.len().min(other.timestamps.len());
    let max_interval = has_same_writes.then_some(SAME_WRITE_INTERVAL);

    let value_positions: Vec<usize> = (0..preferred.timestamps.len())
        .filter(|at| !is_staleness_marker_at_position(preferred, *at))
        .collect();
    let reset_guard =
        (guards_counters && !has_same_writes).then(|| ResetGuard::new(preferred, other));
    let fills_gap = |position: usize| {
        let timestamp = other.timestamps[position];
        let next =
            value_positions.partition_point(|value| preferred.timestamps[*value] < timestamp);
        let neighbours = [
            next.checked_sub(1).map(|before| value_positions[before]),
            value_positions.get(next).copied(),
        ];

        // Estimate the scrape interval from the other replica. The sample spacing of the preferred
        // replica is only a fallback: where its gaps were filled earlier, its samples are closer
        // together than its scrape interval.
        let mut interval = time_to_nearest_sample(other, position);
        if !has_evenly_spaced_samples_at(other, position) {
            let preferred_interval = neighbours
                .iter()
                .filter_map(|neighbour| time_to_nearest_sample(preferred, (*neighbour)?))
                .max();
            interval = [interval, preferred_interval, max_interval]
                .into_iter()
                .flatten()
                .min();
        }
        let interval = interval.unwrap_or(UNKNOWN_INTERVAL);

        let distances =
            neighbours.map(|neighbour| Some(preferred.timestamps[neighbour?].abs_diff(timestamp)));
        let is_in_gap = is_in_scrape_gap(distances, interval)
            || neighbours.contains(&None)
                && has_only_stale_markers_near(preferred, timestamp, interval);
        is_in_gap
            && reset_guard
                .as_ref()
                .is_none_or(|guard| guard.can_insert_without_false_reset(position, interval))
    };

    let kept = (0..preferred.timestamps.len()).filter(|at| {
        !is_staleness_marker_at_position(preferred, *at)
            || !has_non_stale_sample_after(other, preferred.timestamps[*at])
    });
    let added = (0..other.timestamps.len()).filter(|at| {
        match is_staleness_marker_at_position(other, *at) {
            true => !has_non_stale_sample_after(preferred, other.timestamps[*at]),
            false => fills_gap(*at),
        }
    });
    let mut merged = copy_samples_at_positions(preferred, kept);
    merged.merge_samples(&copy_samples_at_positions(other, added));

    let is_repeated_marker = |at: usize| {
        at > 0
            && is_staleness_marker_at_position(&merged, at)
            && is_staleness_marker_at_position(&merged, at - 1)
    };
    copy_samples_at_positions(
        &merged,
        (0..merged.timestamps.len()).filter(|at| !is_repeated_marker(*at)),
    )
}

/// Returns whether a timestamp lies in a gap of a series, given its `distances` to the previous and
/// the next sample and the scrape `interval`.
fn is_in_scrape_gap(distances: [Option<u64>; 2], interval: u64) -> bool {
    let half = interval / 2;
    match distances {
        [Some(before), Some(after)] => {
            before + after > interval.saturating_add(half) && before > half && after >= half
        }
        // At either end of the preferred replica's samples, a timestamp is in a gap only if it is a
        // full scrape interval away from the nearest one. If it is closer, that replica's sample
        // for the same scrape may be just outside the time range that was read.
        [Some(distance), None] | [None, Some(distance)] => distance >= interval,
        [None, None] => true,
    }
}

/// Whether `data` has a staleness marker, and no value, within half an `interval` of `timestamp`.
fn has_only_stale_markers_near(data: &SeriesData, timestamp: i64, interval: u64) -> bool {
    let half = interval / 2;
    let range = TimeRange {
        after: timestamp.saturating_sub_unsigned(half + 1),
        until: timestamp.saturating_add_unsigned(half) - 1,
    };
    let mut around = sample_positions_in_time_range(data, range);
    !around.is_empty() && around.all(|at| is_staleness_marker_at_position(data, at))
}

/// Returns whether the three samples of `data` around index `position` are evenly spaced, within 10
/// %.
fn has_evenly_spaced_samples_at(data: &SeriesData, position: usize) -> bool {
    let first = position
        .saturating_sub(1)
        .min(data.timestamps.len().saturating_sub(3));
    let [a, b, c, ..] = data.timestamps[first..] else {
        return false;
    };
    b.abs_diff(a).abs_diff(c.abs_diff(b)) <= b.abs_diff(a) / 10
}

/// Returns the time in milliseconds from the sample at `position` to its nearest neighbour.
fn time_to_nearest_sample(data: &SeriesData, position: usize) -> Option<u64> {
    let around =
        &data.timestamps[position.saturating_sub(1)..data.timestamps.len().min(position + 2)];
    around
        .windows(2)
        .map(|pair| pair[1].abs_diff(pair[0]))
        .min()
}

/// Returns whether `data` continues with a non-stale sample after `timestamp`. If the next sample
/// was not read, the previous one is used instead.
fn has_non_stale_sample_after(data: &SeriesData, timestamp: i64) -> bool {
    let Some(last) = data.timestamps.len().checked_sub(1) else {
        return false;
    };
    let position = data
        .timestamps
        .partition_point(|other| *other < timestamp)
        .min(last);
    !is_staleness_marker_at_position(data, position)
        && data.timestamps[position].abs_diff(timestamp)
            < time_to_nearest_sample(data, position).unwrap_or(1)
}
