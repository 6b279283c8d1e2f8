//! Compares the samples of a series with those that another scraper has taken of it.
//!
//! The two replicas of a pair scrape at different times. Storing both would double `count_over_time` and can make counters
//! seem to reset, so a sample is *covered*, and left out, if the other has one within its scrape interval.

use std::ops::AddAssign;

use model::STALE_NAN_BITS;
use model::seam::SeriesData;

use super::{Series, pick, positions, start_at, value_key};

/// Prometheus's default lookback.
pub const LOOKBACK_MS: i64 = 300_000;

/// How the samples of a source relate to the stored ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// Stored with the same value.
    pub identical: u64,
    /// Stored with another value.
    pub conflicting: u64,
    /// Not stored, and covered by another sender's samples.
    pub covered: u64,
    /// Not stored.
    pub missing: u64,
    /// Stored between the source's first and last sample, and not in the source.
    pub extra: u64,
    /// The timestamp of the first missing sample.
    pub first_missing: Option<i64>,
    /// The timestamp of the first stored sample that conflicts, covers or is extra.
    pub first_other: Option<i64>,
}

impl Comparison {
    fn note_other(&mut self, timestamp: i64) {
        self.first_other = earlier(self.first_other, Some(timestamp));
    }
}

fn earlier(a: Option<i64>, b: Option<i64>) -> Option<i64> {
    a.into_iter().chain(b).min()
}

impl AddAssign for Comparison {
    fn add_assign(&mut self, other: Self) {
        self.identical += other.identical;
        self.conflicting += other.conflicting;
        self.covered += other.covered;
        self.missing += other.missing;
        self.extra += other.extra;
        self.first_missing = earlier(self.first_missing, other.first_missing);
        self.first_other = earlier(self.first_other, other.first_other);
    }
}

/// The times around the samples of one scraper.
struct Coverage<'a> {
    stamps: &'a [i64],
    /// The scrape interval, or 0 if the samples are not those of a scraper.
    interval: u64,
}

fn median_interval(stamps: &[i64]) -> Option<u64> {
    let mut intervals: Vec<u64> = stamps.windows(2).map(|pair| pair[1].abs_diff(pair[0])).collect();
    let middle = intervals.len().checked_sub(1)? / 2;
    Some(*intervals.select_nth_unstable(middle).1)
}

impl<'a> Coverage<'a> {
    /// Samples further apart than the lookback count only if those of the `source` are too.
    fn of(stamps: &'a [i64], source: &[i64]) -> Self {
        let is_slow = |interval: &u64| *interval > LOOKBACK_MS.unsigned_abs();
        let interval = match median_interval(stamps) {
            _ if stamps.is_empty() => 0,
            Some(own) if !is_slow(&own) => own,
            own => median_interval(source).filter(is_slow).map_or(0, |slow| slow.min(own.unwrap_or(slow))),
        };
        Self { stamps, interval }
    }

    /// The timestamp of a sample that covers `timestamp`.
    fn covering(&self, timestamp: i64) -> Option<i64> {
        let next = self.stamps.partition_point(|other| *other < timestamp);
        let mut neighbours = self.stamps.iter().skip(next.saturating_sub(1)).take(2).copied();
        neighbours.find(|other| other.abs_diff(timestamp) < self.interval.max(1))
    }
}

/// Compares, and returns the positions of the missing samples instead of counting them.
fn classify(Series { range, data }: &Series, stored: &SeriesData) -> (Comparison, Vec<usize>) {
    let (mut result, mut absent, mut others) = (Comparison::default(), Vec::new(), Vec::new());
    let within = positions(stored, *range);
    let mut next = within.start;
    for (at, timestamp) in data.stamps.iter().enumerate() {
        while next < within.end && stored.stamps[next] < *timestamp {
            others.push(stored.stamps[next]);
            if at > 0 {
                result.extra += 1;
                result.note_other(stored.stamps[next]);
            }
            next += 1;
        }
        if next == within.end || stored.stamps[next] != *timestamp {
            absent.push(at);
            continue;
        }
        if value_key(data, at) == value_key(stored, next) && start_at(data, at) == start_at(stored, next) {
            result.identical += 1;
        } else {
            result.conflicting += 1;
            result.note_other(*timestamp);
        }
        next += 1;
    }
    others.extend_from_slice(&stored.stamps[next..within.end]);
    let coverage = Coverage::of(&others, &data.stamps);
    absent.retain(|at| {
        let Some(other) = coverage.covering(data.stamps[*at]) else { return true };
        result.covered += 1;
        result.note_other(other);
        false
    });
    (result, absent)
}

/// Removes the samples from `series` that are `stored`, conflict or are covered, and counts them.
pub fn remove_stored(series: &mut Series, stored: &SeriesData) -> Comparison {
    let (result, missing) = classify(series, stored);
    if missing.len() < series.data.stamps.len() {
        series.data = pick(&series.data, missing);
    }
    result
}

/// Compares `series` with the `stored` samples, which must reach [`LOOKBACK_MS`] beyond its range: storage drops a staleness
/// marker that arrives after a sample which follows it that closely, so such a marker counts as covered.
pub fn compare(series: &Series, stored: &SeriesData) -> Comparison {
    let (mut result, absent) = classify(series, stored);
    for at in absent {
        let timestamp = series.data.stamps[at];
        let following = stored.stamps.get(stored.stamps.partition_point(|other| *other <= timestamp));
        match following.filter(|next| **next <= timestamp.saturating_add(LOOKBACK_MS)) {
            Some(next) if value_key(&series.data, at) == STALE_NAN_BITS => {
                result.covered += 1;
                result.note_other(*next);
            }
            _ => {
                result.missing += 1;
                result.first_missing.get_or_insert(timestamp);
            }
        }
    }
    result
}
