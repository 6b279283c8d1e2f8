//! What an aggregation needs of the cluster, and the reads that build on that.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use model::seam::{BoxFuture, SeriesData};
use model::{Failure, Labels, MatchOp, Matcher, TimeRange};
use parking_lot::Mutex;

use super::sum::{Point, finite_samples};
use super::{DAY, HOUR};
use crate::seam::SeriesVisitor;

/// Series that one selector finds.
const BATCH: usize = 250;
/// A label whose values take more bytes does not narrow the selector.
const MAX_PATTERN: usize = 32 << 10;
/// The number of samples that one read should return.
const SAMPLES_PER_READ: u64 = 4_000_000;

/// How samples are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// They continue their series, and remote write forwards them.
    Append,
    /// They fill in the past.
    Backfill,
    /// They take the place of all that their series have in the range.
    Replace(TimeRange),
}

/// The series of one tenant, and the coordination store.
pub(super) trait Store: Send + Sync {
    /// Visits the raw samples in the range, selector by selector.
    fn scan(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        each: SeriesVisitor,
    ) -> BoxFuture<'_, Result<(), Failure>>;

    /// False if no series that matches has a sample in the range.
    fn may_have_samples(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'_, Result<bool, Failure>>;

    /// Returns why some samples were rejected.
    fn write(
        &self,
        series: Vec<(Labels, Vec<Point>)>,
        mode: WriteMode,
    ) -> BoxFuture<'_, Result<Option<String>, Failure>>;

    fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Failure>;

    fn list(&self, prefix: &str) -> Result<Vec<(String, Vec<u8>)>, Failure>;

    /// Fails unless the key had the value `before`.
    fn change(
        &self,
        key: String,
        before: Option<Vec<u8>>,
        after: Vec<u8>,
    ) -> BoxFuture<'_, Result<(), Failure>>;

    /// The time since the evaluation began.
    fn elapsed(&self) -> Duration;
}

impl dyn Store + '_ {
    /// Folds the series of each selector, which `each` gets with its position.
    pub(super) async fn fold<T: Send + 'static>(
        &self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        into: T,
        each: impl Fn(&mut T, usize, &SeriesData) + Send + 'static,
    ) -> Result<T, Failure> {
        if selectors.is_empty() || range.after >= range.until {
            return Ok(into);
        }
        let result = Arc::new(Mutex::new(Some(into)));
        let shared = Arc::clone(&result);
        let visit =
            move |at, series: &SeriesData| shared.lock().iter_mut().for_each(|into| each(into, at, series));
        self.scan(selectors, range, Box::new(visit)).await?;
        let result = result.lock().take();
        result.ok_or_else(|| Failure::internal("the result of a scan is missing"))
    }

    /// What `extract` returns for each of `series` that has samples in `range`.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        mut series: Vec<Labels>,
        range: TimeRange,
        extract: fn(&SeriesData) -> Option<T>,
    ) -> Result<HashMap<Labels, T>, Failure> {
        if series.is_empty() {
            return Ok(HashMap::new());
        }
        let (selectors, wanted): (Vec<_>, HashSet<_>) =
            off_runtime(move || (selectors_for(&mut series), series.into_iter().collect())).await?;
        let keep = move |found: &mut HashMap<Labels, T>, _, series: &SeriesData| {
            if wanted.contains(&series.labels) {
                found.extend(extract(series).map(|value| (series.labels.clone(), value)));
            }
        };
        self.fold(selectors, range, HashMap::new(), keep).await
    }

    /// The newest finite sample in `range` of each of `series` that has one.
    pub(super) async fn newest(
        &self,
        series: Vec<Labels>,
        range: TimeRange,
    ) -> Result<HashMap<Labels, Point>, Failure> {
        self.read(series, range, |series| finite_samples(series, 0..series.stamps.len()).next_back()).await
    }

    /// The beginning of the first day on which a series may have samples in `range`.
    pub(super) async fn first_day(
        &self,
        selectors: &[Vec<Matcher>],
        range: TimeRange,
    ) -> Result<Option<i64>, Failure> {
        if range.after >= range.until || !self.may_have_samples(selectors.to_vec(), range).await? {
            return Ok(None);
        }
        let (mut first, mut last) = ((range.after + 1).div_euclid(DAY), range.until.div_euclid(DAY));
        while first < last {
            let middle = first.midpoint(last);
            let older = TimeRange { after: range.after, until: (middle + 1) * DAY - 1 };
            if self.may_have_samples(selectors.to_vec(), older).await? {
                last = middle;
            } else {
                first = middle + 1;
            }
        }
        Ok(Some(first * DAY))
    }
}

/// The length of the next read, which follows the density of the inputs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stride(i64);

impl Default for Stride {
    fn default() -> Self {
        Self(HOUR)
    }
}

impl Stride {
    /// A positive multiple of `interval`, ms.
    pub(super) fn length(self, interval: i64) -> i64 {
        (self.0 / interval).max(1) * interval
    }

    /// Adapts to a read of `length` ms that returned `samples`.
    pub(super) fn adapt(&mut self, length: i64, samples: u64) {
        if samples > SAMPLES_PER_READ {
            self.0 = self.0.min(length) / 2;
        } else if samples < SAMPLES_PER_READ / 2 && length > self.0 / 2 {
            self.0 = (self.0.max(length) * 2).min(DAY);
        }
    }

    /// After a read of `length` ms that failed or did not fit in memory.
    pub(super) fn shrink(&mut self, length: i64) {
        self.0 = self.0.min(length) / 4;
    }
}

/// For work that grows with the inputs: the runtime's threads also serve writes.
pub(super) async fn off_runtime<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Failure::internal(error.to_string()))
}

/// Selectors that match all of `series`, and few others.
pub(super) fn selectors_for(series: &mut [Labels]) -> Vec<Vec<Matcher>> {
    series.sort_unstable_by(|a, b| (a.metric_name(), a.as_bytes()).cmp(&(b.metric_name(), b.as_bytes())));
    let metrics = series.chunk_by(|a, b| a.metric_name() == b.metric_name());
    metrics.flat_map(|metric| metric.chunks(BATCH)).map(selector).collect()
}

fn selector(series: &[Labels]) -> Vec<Matcher> {
    let mut by_name: BTreeMap<&str, (usize, BTreeSet<&str>)> = BTreeMap::new();
    for (name, value) in series.iter().flatten() {
        let (count, values) = by_name.entry(name).or_default();
        *count += 1;
        values.insert(value);
    }
    let common = by_name.into_iter().filter(|(_, (count, _))| *count == series.len());
    let matchers = common.filter_map(|(name, (_, values))| {
        if values.len() == 1 {
            return Some(Matcher::equal(name, *values.first()?));
        }
        let pattern = values.into_iter().map(regex::escape).collect::<Vec<_>>().join("|");
        Matcher::new(name, MatchOp::Regex, Some(pattern).filter(|pattern| pattern.len() <= MAX_PATTERN)?).ok()
    });
    matchers.collect()
}
