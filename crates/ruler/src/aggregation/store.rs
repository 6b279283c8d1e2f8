//! The cluster interface that aggregations use, and the read helpers that build on it.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, SeriesData};
use model::{Failure, Labels, MatchOp, Matcher, TimeRange};
use parking_lot::Mutex;

use super::sum::{Point, samples_without_nan_or_infinity};
use super::{DAY, HOUR};
use crate::seam::SeriesVisitor;

/// The maximum number of series that one generated selector looks up.
const SERIES_PER_SELECTOR: usize = 250;
/// The maximum size of a generated regex in bytes. A label whose values exceed it is left out of
/// the selector.
const MAX_PATTERN_BYTES: usize = 32 << 10;
/// The number of input samples that one storage read of an aggregation should return.
const SAMPLES_PER_READ: u64 = 4_000_000;

/// How an aggregation's output samples are written to storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// The samples are appended to their series, and are also forwarded by remote write.
    Append,
    /// The samples are backfilled at past timestamps.
    Backfill,
    /// The samples replace all stored samples of their series in this time range.
    Replace(TimeRange),
}

/// Access to the series of one tenant and to the coordination store.
pub(super) trait AggregationStore: Send + Sync {
    /// Visits the raw samples in the range, selector by selector.
    fn scan_series(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        visit: SeriesVisitor,
    ) -> BoxFuture<'_, Result<(), Failure>>;

    /// Returns `false` if no matching series has a sample in the range.
    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>>;

    /// Writes samples. Returns the reason if some were rejected.
    fn write_samples(
        &self,
        series: Vec<(Labels, Vec<Point>)>,
        mode: WriteMode,
    ) -> BoxFuture<'_, Result<Option<String>, Failure>>;

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure>;

    fn list_entries_with_key_prefix(&self, prefix: &str)
    -> Result<Vec<(String, Vec<u8>)>, Failure>;

    /// Sets `key` to `new_value`. Fails unless its current value is `expected`.
    fn compare_and_set(
        &self,
        key: String,
        expected: Option<Vec<u8>>,
        new_value: Vec<u8>,
    ) -> BoxFuture<'_, Result<(), Failure>>;

    /// Returns the time since the evaluation began.
    fn time_since_evaluation_start(&self) -> Duration;
}

impl dyn AggregationStore + '_ {
    /// Folds the series of each selector into `accumulator`. `visit` also receives the index of the
    /// selector.
    pub(super) async fn fold_series<T: Send + 'static>(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        accumulator: T,
        visit: impl Fn(&mut T, usize, &SeriesData) + Send + 'static,
    ) -> Result<T, Failure> {
        if selectors.is_empty() || range.after >= range.until {
            return Ok(accumulator);
        }

        let result = Arc::new(Mutex::new(Some(accumulator)));
        let shared = Arc::clone(&result);
        let visitor = move |position, series: &SeriesData| {
            shared
                .lock()
                .iter_mut()
                .for_each(|accumulator| visit(accumulator, position, series))
        };
        self.scan_series(selectors, range, Box::new(visitor))
            .await?;
        let result = result.lock().take();
        result.ok_or_else(|| Failure::internal("the result of a scan is missing"))
    }

    /// Returns the result of `extract` for each of `series` that has samples in `range`.
    pub(super) async fn read_and_map_series<T: Send + 'static>(
        &self,
        mut series: Vec<Labels>,
        range: TimeRange,
        extract: fn(&SeriesData) -> Option<T>,
    ) -> Result<HashMap<Labels, T>, Failure> {
        if series.is_empty() {
            return Ok(HashMap::new());
        }

        let (selectors, wanted): (Vec<_>, HashSet<_>) = run_blocking(move || {
            (
                selectors_for_series(&mut series),
                series.into_iter().collect(),
            )
        })
        .await?;
        let keep = move |found: &mut HashMap<Labels, T>, _, series: &SeriesData| {
            if wanted.contains(&series.labels) {
                found.extend(extract(series).map(|value| (series.labels.clone(), value)));
            }
        };
        self.fold_series(selectors, range, HashMap::new(), keep)
            .await
    }

    /// Returns the newest finite sample in `range` for each of `series` that has one.
    pub(super) async fn newest_samples(
        &self,
        series: Vec<Labels>,
        range: TimeRange,
    ) -> Result<HashMap<Labels, Point>, Failure> {
        self.read_and_map_series(series, range, |series| {
            samples_without_nan_or_infinity(series, 0..series.timestamps.len()).next_back()
        })
        .await
    }

    /// Returns the start of the first day in `range` on which a matching series may have samples.
    pub(super) async fn first_day_with_samples(
        &self,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Option<i64>, Failure> {
        if range.after >= range.until || !self.may_have_samples(selectors.to_vec(), range).await? {
            return Ok(None);
        }

        let mut first = (range.after + 1).div_euclid(DAY);
        let mut last = range.until.div_euclid(DAY);
        while first < last {
            let middle = first.midpoint(last);
            let older = TimeRange {
                after: range.after,
                until: (middle + 1) * DAY - 1,
            };
            if self.may_have_samples(selectors.to_vec(), older).await? {
                last = middle;
            } else {
                first = middle + 1;
            }
        }
        Ok(Some(first * DAY))
    }
}

/// The length of the time range that an aggregation's next storage read covers, in ms. It adapts to
/// the density of the input samples.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadLength(i64);

impl Default for ReadLength {
    fn default() -> Self {
        Self(HOUR)
    }
}

impl ReadLength {
    /// Returns the read length as a positive multiple of `interval`, in ms.
    pub(super) fn read_length_aligned_to_interval(self, interval: i64) -> i64 {
        (self.0 / interval).max(1) * interval
    }

    /// Adjusts the time range of the next storage read, after a read of `length` ms that returned
    /// `samples` samples.
    pub(super) fn adapt_read_length_to_sample_count(&mut self, length: i64, samples: u64) {
        if samples > SAMPLES_PER_READ {
            self.0 = self.0.min(length) / 2;
        } else if samples < SAMPLES_PER_READ / 2 && length > self.0 / 2 {
            self.0 = (self.0.max(length) * 2).min(DAY);
        }
    }

    /// Shrinks the time range of the next storage read, after a read of `length` ms that failed or
    /// did not fit in memory.
    pub(super) fn shrink_read_length_after_failure(&mut self, length: i64) {
        self.0 = self.0.min(length) / 4;
    }
}

/// Runs `work` on a blocking thread. Work that grows with the inputs must not occupy the runtime's
/// threads, which also serve writes.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Failure::internal(error.to_string()))
}

/// Returns selectors that match all of `series`, and few other series.
pub(super) fn selectors_for_series(series: &mut [Labels]) -> Vec<Vec<Matcher>> {
    series.sort_unstable_by(|a, b| {
        (a.metric_name(), a.as_bytes()).cmp(&(b.metric_name(), b.as_bytes()))
    });
    let metrics = series.chunk_by(|a, b| a.metric_name() == b.metric_name());
    metrics
        .flat_map(|metric| metric.chunks(SERIES_PER_SELECTOR))
        .map(selector_matching_given_series)
        .collect()
}

fn selector_matching_given_series(series: &[Labels]) -> Vec<Matcher> {
    let mut by_name: BTreeMap<&str, (usize, BTreeSet<&str>)> = BTreeMap::new();
    for (name, value) in series.iter().flatten() {
        let (count, values) = by_name.entry(name).or_default();
        *count += 1;
        values.insert(value);
    }

    let common = by_name
        .into_iter()
        .filter(|(_, (count, _))| *count == series.len());
    let matchers = common.filter_map(|(name, (_, values))| {
        if values.len() == 1 {
            return Some(Matcher::equal(name, *values.first()?));
        }
        let pattern = values
            .into_iter()
            .map(regex::escape)
            .collect::<Vec<_>>()
            .join("|");
        Matcher::new(
            name,
            MatchOp::Regex,
            Some(pattern).filter(|pattern| pattern.len() <= MAX_PATTERN_BYTES)?,
        )
        .ok()
    });
    matchers.collect()
}
