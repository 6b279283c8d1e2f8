//! Compares the samples of a series with those that another scraper has taken of it.
//!
//! The replicas of an HA pair scrape at different times. Storing both would double
//! `count_over_time` and can cause false counter resets. A sample is therefore *covered*, and
//! skipped, if the other scraper has a sample within one scrape interval of it.

use std::ops::AddAssign;

use model::STALE_NAN_BITS;
use model::seam::SeriesData;

use super::{
    Series, copy_samples_at_positions, sample_positions_in_time_range, sample_value_fingerprint,
    start_timestamp_at_sample_position,
};

/// Prometheus's default lookback delta, in milliseconds.
pub const LOOKBACK_MS: i64 = 300_000;

/// The result of comparing the samples of an import source with the stored samples of the same
/// series.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// The number of samples in the import source that are already stored with the same value.
    pub identical: u64,
    /// The number of samples in the import source whose timestamp is already stored with a
    /// different value.
    pub conflicting: u64,
    /// The number of samples in the import source that are not stored, but for which another
    /// scraper has stored a sample within one scrape interval.
    pub covered: u64,
    /// The number of samples in the import source that are not stored and have no other scraper's
    /// sample in their place.
    pub missing: u64,
    /// The number of stored samples that the import source lacks, between its first and last
    /// sample.
    pub extra: u64,
    /// The timestamp of the first sample in the import source that is missing from storage.
    pub first_missing: Option<i64>,
    /// The timestamp of the first stored sample that did not come from the import source: one that
    /// conflicts with a sample of the source, takes its place, or is absent from the source.
    pub first_other: Option<i64>,
}

impl Comparison {
    fn record_sample_from_other_sender(&mut self, timestamp: i64) {
        self.first_other = min_timestamp(self.first_other, Some(timestamp));
    }
}

fn min_timestamp(a: Option<i64>, b: Option<i64>) -> Option<i64> {
    a.into_iter().chain(b).min()
}

impl AddAssign for Comparison {
    fn add_assign(&mut self, other: Self) {
        self.identical += other.identical;
        self.conflicting += other.conflicting;
        self.covered += other.covered;
        self.missing += other.missing;
        self.extra += other.extra;
        self.first_missing = min_timestamp(self.first_missing, other.first_missing);
        self.first_other = min_timestamp(self.first_other, other.first_other);
    }
}

/// The time intervals that one scraper's samples cover: each sample covers one scrape interval on
/// either side.
struct Coverage<'a> {
    timestamps: &'a [i64],
    /// The estimated scrape interval in milliseconds, or 0 if the samples do not come from periodic
    /// scrapes.
    interval: u64,
}

fn median_interval(timestamps: &[i64]) -> Option<u64> {
    let mut intervals: Vec<u64> = timestamps
        .windows(2)
        .map(|pair| pair[1].abs_diff(pair[0]))
        .collect();
    let middle = intervals.len().checked_sub(1)? / 2;
    Some(*intervals.select_nth_unstable(middle).1)
}

impl<'a> Coverage<'a> {
    /// Estimates the scrape interval of `timestamps`. An interval longer than the lookback delta is
    /// accepted only if the import source's timestamps (`source`) are also that far apart.
    fn new(timestamps: &'a [i64], source: &[i64]) -> Self {
        let is_slow = |interval: &u64| *interval > LOOKBACK_MS.unsigned_abs();
        let interval = match median_interval(timestamps) {
            _ if timestamps.is_empty() => 0,
            Some(median) if !is_slow(&median) => median,
            median => median_interval(source)
                .filter(is_slow)
                .map_or(0, |slow| slow.min(median.unwrap_or(slow))),
        };
        Self {
            timestamps,
            interval,
        }
    }

    /// Returns the timestamp of a sample that is less than one scrape interval away from
    /// `timestamp`, if any.
    fn find_sample_within_scrape_interval(&self, timestamp: i64) -> Option<i64> {
        let next = self.timestamps.partition_point(|other| *other < timestamp);
        let mut neighbours = self
            .timestamps
            .iter()
            .skip(next.saturating_sub(1))
            .take(2)
            .copied();
        neighbours.find(|other| other.abs_diff(timestamp) < self.interval.max(1))
    }
}

/// Compares the samples of an imported series with the `stored` ones. Returns the counts of each
/// outcome and, separately, the positions of the samples that are missing from storage.
fn classify_samples_against_stored(
    Series { range, data }: &Series,
    stored: &SeriesData,
) -> (Comparison, Vec<usize>) {
    let mut result = Comparison::default();
    let mut absent = Vec::new();
    let mut others = Vec::new();
    let stored_positions = sample_positions_in_time_range(stored, *range);
    let mut next = stored_positions.start;

    for (position, timestamp) in data.timestamps.iter().enumerate() {
        while next < stored_positions.end && stored.timestamps[next] < *timestamp {
            others.push(stored.timestamps[next]);
            if position > 0 {
                result.extra += 1;
                result.record_sample_from_other_sender(stored.timestamps[next]);
            }
            next += 1;
        }
        if next == stored_positions.end || stored.timestamps[next] != *timestamp {
            absent.push(position);
            continue;
        }
        if sample_value_fingerprint(data, position) == sample_value_fingerprint(stored, next)
            && start_timestamp_at_sample_position(data, position)
                == start_timestamp_at_sample_position(stored, next)
        {
            result.identical += 1;
        } else {
            result.conflicting += 1;
            result.record_sample_from_other_sender(*timestamp);
        }
        next += 1;
    }
    others.extend_from_slice(&stored.timestamps[next..stored_positions.end]);

    let coverage = Coverage::new(&others, &data.timestamps);
    absent.retain(|at| {
        let Some(other) = coverage.find_sample_within_scrape_interval(data.timestamps[*at]) else {
            return true;
        };
        result.covered += 1;
        result.record_sample_from_other_sender(other);
        false
    });
    (result, absent)
}

/// Removes the samples from `series` that are already `stored`, conflict with a stored sample, or
/// are covered by another scraper's samples. Returns the number of samples of each kind.
pub fn drop_already_stored_samples_from_import(
    series: &mut Series,
    stored: &SeriesData,
) -> Comparison {
    let (result, missing) = classify_samples_against_stored(series, stored);
    if missing.len() < series.data.timestamps.len() {
        series.data = copy_samples_at_positions(&series.data, missing);
    }
    result
}

/// Compares `series` with the `stored` samples, which must extend [`LOOKBACK_MS`] beyond its range.
/// Storage drops a staleness marker if it already has a later sample within that distance, so such
/// a marker counts as covered.
pub fn compare_import_with_stored_samples(series: &Series, stored: &SeriesData) -> Comparison {
    let (mut result, absent) = classify_samples_against_stored(series, stored);
    for position in absent {
        let timestamp = series.data.timestamps[position];
        let following = stored.timestamps.get(
            stored
                .timestamps
                .partition_point(|other| *other <= timestamp),
        );
        match following.filter(|next| **next <= timestamp.saturating_add(LOOKBACK_MS)) {
            Some(next) if sample_value_fingerprint(&series.data, position) == STALE_NAN_BITS => {
                result.covered += 1;
                result.record_sample_from_other_sender(*next);
            }
            _ => {
                result.missing += 1;
                result.first_missing.get_or_insert(timestamp);
            }
        }
    }
    result
}
