//! Reads raw series: all that match, or the newest sample of given ones.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use model::seam::SeriesData;
use model::{Failure, Labels, MatchOp, Matcher, TenantId, TimeRange};
use parking_lot::Mutex;

use super::sum::samples;
use crate::sample::SampleValue;
use crate::seam::Queries;

/// Series that one selector finds.
const BATCH: usize = 250;
/// A label whose values take more bytes does not narrow the selector.
const MAX_PATTERN: usize = 32 << 10;

/// The series of one tenant.
#[derive(Clone, Copy)]
pub(super) struct SeriesReader<'a>(pub(super) &'a dyn Queries, pub(super) &'a TenantId);

impl SeriesReader<'_> {
    /// Folds the series of each selector, which `each` gets with its position.
    pub(super) async fn fold<T: Default + Send + 'static>(
        self,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
        into: T,
        each: impl Fn(&mut T, usize, &SeriesData) + Send + 'static,
    ) -> Result<T, Failure> {
        if selectors.is_empty() || range.after >= range.until {
            return Ok(into);
        }
        let result = Arc::new(Mutex::new(into));
        let shared = Arc::clone(&result);
        self.0
            .scan(self.1, selectors, range, Box::new(move |at, series| each(&mut shared.lock(), at, series)))
            .await?;
        Ok(std::mem::take(&mut result.lock()))
    }

    /// The newest finite sample in `range` of each of `series` that has one.
    pub(super) async fn newest(
        self,
        mut series: Vec<Labels>,
        range: TimeRange,
    ) -> Result<HashMap<Labels, (i64, SampleValue)>, Failure> {
        let (selectors, wanted): (Vec<_>, HashSet<_>) = off_runtime(move || {
            series.sort_unstable_by(|a, b| a.as_bytes().cmp(b.as_bytes()));
            let metrics = series.chunk_by(|a, b| a.metric_name() == b.metric_name());
            (
                metrics.flat_map(|metric| metric.chunks(BATCH)).map(selector).collect(),
                series.into_iter().collect(),
            )
        })
        .await?;
        let keep = move |found: &mut HashMap<_, _>, _, series: &SeriesData| {
            if wanted.contains(&series.labels) {
                found.extend(
                    samples(series)
                        .filter(|(_, value)| value.is_finite())
                        .last()
                        .map(|last| (series.labels.clone(), last)),
                );
            }
        };
        self.fold(selectors, range, HashMap::new(), keep).await
    }
}

/// For work that grows with the inputs: the runtime's threads also serve writes.
pub(super) async fn off_runtime<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Failure::internal(error.to_string()))
}

/// Matches all of `series`, and few others.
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
