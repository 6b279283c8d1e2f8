//! Merges the samples that several blocks or replicas have of one series.
//!
//! Replicas scrape at different times, so one is preferred and another only fills its gaps. What counts as a gap follows from
//! the spacing of the neighbouring samples, so it holds for any scrape interval, and when the interval changes.

use model::TimeRange;
use model::seam::SeriesData;

use super::counters::ResetGuard;
use super::{is_stale_at, pick, positions, value_key};

/// Assumed when each replica has a single sample, ms.
const UNKNOWN_INTERVAL: u64 = 2 * 3_600_000;
/// Between replicas of the same writes, only samples that are this close are duplicates, ms.
const SAME_WRITE_INTERVAL: u64 = 1000;

/// Adds the samples of `other` to `data`. Returns how many are lost, because `data` has another value at their timestamp.
pub fn join_overlapping(data: &mut SeriesData, other: &SeriesData) -> u64 {
    let conflicts = shared_timestamps(data, other).filter(|is_equal| !is_equal).count();
    data.join(other);
    conflicts as u64
}

/// For each timestamp that both have, whether the values are equal.
fn shared_timestamps(a: &SeriesData, b: &SeriesData) -> impl Iterator<Item = bool> {
    b.stamps.iter().enumerate().filter_map(move |(in_b, timestamp)| {
        let in_a = a.stamps.binary_search(timestamp).ok()?;
        Some(value_key(a, in_a) == value_key(b, in_b))
    })
}

/// The samples of `preferred`, and those of `other` in its gaps unless they would make a counter fall. A staleness marker stays only if the series ends on both.
pub fn fill_gaps(preferred: &SeriesData, other: &SeriesData) -> SeriesData {
    fill(preferred, other, true)
}

/// Like [`fill_gaps`], for a caller that keeps counters from falling itself.
pub fn fill_gaps_unguarded(preferred: &SeriesData, other: &SeriesData) -> SeriesData {
    fill(preferred, other, false)
}

fn fill(preferred: &SeriesData, other: &SeriesData, guards_counters: bool) -> SeriesData {
    // The replicas of Thanos Receive hold the same writes, which need not be regular.
    let identical = shared_timestamps(preferred, other).filter(|is_equal| *is_equal).count();
    let has_same_writes = 2 * identical > preferred.stamps.len().min(other.stamps.len());
    let max_interval = has_same_writes.then_some(SAME_WRITE_INTERVAL);

    let values: Vec<usize> = (0..preferred.stamps.len()).filter(|at| !is_stale_at(preferred, *at)).collect();
    let reset_guard = (guards_counters && !has_same_writes).then(|| ResetGuard::new(preferred, other));
    let fills_gap = |at: usize| {
        let timestamp = other.stamps[at];
        let next = values.partition_point(|value| preferred.stamps[*value] < timestamp);
        let neighbours = [next.checked_sub(1).map(|before| values[before]), values.get(next).copied()];

        // Where `preferred` was filled before, its samples are closer than its interval, so it only serves as a fallback.
        let mut interval = spacing(other, at);
        if !is_regular_at(other, at) {
            let preferred_interval =
                neighbours.iter().filter_map(|neighbour| spacing(preferred, (*neighbour)?)).max();
            interval = [interval, preferred_interval, max_interval].into_iter().flatten().min();
        }
        let interval = interval.unwrap_or(UNKNOWN_INTERVAL);

        let distances = neighbours.map(|neighbour| Some(preferred.stamps[neighbour?].abs_diff(timestamp)));
        let is_in_gap = is_gap(distances, interval)
            || neighbours.contains(&None) && has_failed_around(preferred, timestamp, interval);
        is_in_gap && reset_guard.as_ref().is_none_or(|guard| guard.accepts(at, interval))
    };

    let kept = (0..preferred.stamps.len())
        .filter(|at| !is_stale_at(preferred, *at) || !continues(other, preferred.stamps[*at]));
    let added = (0..other.stamps.len()).filter(|at| match is_stale_at(other, *at) {
        true => !continues(preferred, other.stamps[*at]),
        false => fills_gap(*at),
    });
    let mut merged = pick(preferred, kept);
    merged.join(&pick(other, added));

    let is_repeated_marker = |at: usize| at > 0 && is_stale_at(&merged, at) && is_stale_at(&merged, at - 1);
    pick(&merged, (0..merged.stamps.len()).filter(|at| !is_repeated_marker(*at)))
}

/// Whether a sample is missing at a time with these distances to the previous and the next one.
fn is_gap(distances: [Option<u64>; 2], interval: u64) -> bool {
    let half = interval / 2;
    match distances {
        [Some(before), Some(after)] => {
            before + after > interval.saturating_add(half) && before > half && after >= half
        }
        // The counterpart of a closer sample may be just outside the range that was read.
        [Some(distance), None] | [None, Some(distance)] => distance >= interval,
        [None, None] => true,
    }
}

/// Whether `data` has a staleness marker, and no value, within half an `interval` of `timestamp`.
fn has_failed_around(data: &SeriesData, timestamp: i64, interval: u64) -> bool {
    let half = interval / 2;
    let range = TimeRange {
        after: timestamp.saturating_sub_unsigned(half + 1),
        until: timestamp.saturating_add_unsigned(half) - 1,
    };
    let mut around = positions(data, range);
    !around.is_empty() && around.all(|at| is_stale_at(data, at))
}

/// Whether the three samples around a position are evenly spaced.
fn is_regular_at(data: &SeriesData, at: usize) -> bool {
    let first = at.saturating_sub(1).min(data.stamps.len().saturating_sub(3));
    let [a, b, c, ..] = data.stamps[first..] else { return false };
    b.abs_diff(a).abs_diff(c.abs_diff(b)) <= b.abs_diff(a) / 10
}

/// The distance of a sample to its nearest neighbour.
fn spacing(data: &SeriesData, at: usize) -> Option<u64> {
    let around = &data.stamps[at.saturating_sub(1)..data.stamps.len().min(at + 2)];
    around.windows(2).map(|pair| pair[1].abs_diff(pair[0])).min()
}

/// Whether `data` goes on with a value after `timestamp`. If its next sample was not read, the previous one decides.
fn continues(data: &SeriesData, timestamp: i64) -> bool {
    let Some(last) = data.stamps.len().checked_sub(1) else { return false };
    let at = data.stamps.partition_point(|other| *other < timestamp).min(last);
    !is_stale_at(data, at) && data.stamps[at].abs_diff(timestamp) < spacing(data, at).unwrap_or(1)
}
