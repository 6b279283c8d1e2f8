//! Caches selections shared by expressions at the same evaluation time, because rules of a group
//! often select the same series.
//!
//! The cache sits between the union of the shards and each shard, and passes projections on. A rule
//! therefore reads no more than its query, and on as many threads.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use model::seam::{
    Projection, SelectRequest, SeriesData, SeriesExemplars, SeriesIter, SeriesSource,
};
use model::{Failure, Labels, Matcher, MetricMetadata, ShardId, TenantId, TimeRange};
use parking_lot::Mutex;

use crate::distributed::candidates::SelectorScope;

/// The size limit of the selection cache in bytes. The series of a selector that do not fit are
/// read from storage again.
const MAX_CACHE_BYTES: usize = 16 << 20;

/// A shard, the text of the matchers, and a time range.
type Key = (ShardId, String, TimeRange);

/// The series of a selector, as they were read with a projection.
type Selection = (Projection, Arc<[SeriesData]>);

/// Whether series that were read with `cached` have everything that `wanted` names.
fn includes(cached: &Projection, wanted: &Projection) -> bool {
    let has_labels = match (&cached.labels, &wanted.labels) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(cached), Some(wanted)) => wanted.iter().all(|name| cached.contains(name)),
    };
    has_labels
        && (wanted.newest || !cached.newest)
        && (cached.windows.is_none() || cached.windows == wanted.windows)
}

/// Caches the series that a selector returned, for reuse by the other expressions that are
/// evaluated in the same batch. All of them must read the same storage snapshots.
#[derive(Debug)]
pub(crate) struct SelectCache {
    tenant: TenantId,
    /// The matchers, as text, that occur in more than one selector of the batch. Only their series
    /// are cached.
    repeated: HashSet<String>,
    selections: Mutex<HashMap<Key, Vec<Selection>>>,
    bytes: AtomicUsize,
}

impl SelectCache {
    /// Creates a cache for the selectors that occur more than once in `scopes`.
    pub(crate) fn for_repeated_selectors<'n>(
        tenant: &TenantId,
        scopes: impl Iterator<Item = &'n SelectorScope<'n>>,
    ) -> Self {
        let mut seen = HashSet::new();
        let mut repeated = HashSet::new();
        for scope in scopes {
            let key = (cache_key_for_matchers(scope.matchers), scope.range);
            if seen.contains(&key) {
                repeated.insert(key.0);
            } else {
                seen.insert(key);
            }
        }
        Self {
            tenant: tenant.clone(),
            repeated,
            selections: Mutex::default(),
            bytes: AtomicUsize::new(0),
        }
    }

    /// Returns a source that reads the repeated selectors of `shard` through this cache.
    pub(crate) fn wrap(
        self: &Arc<Self>,
        shard: ShardId,
        source: Arc<dyn SeriesSource>,
    ) -> Arc<dyn SeriesSource> {
        if self.repeated.is_empty() {
            return source;
        }
        let cache = Arc::clone(self);
        Arc::new(CachingSource {
            shard,
            source,
            cache,
        })
    }
}

fn cache_key_for_matchers(matchers: &[Matcher]) -> String {
    let mut text = String::new();
    for matcher in matchers {
        // The result is ignored because writing to a `String` cannot fail.
        let _ = write!(text, "{matcher},");
    }
    text
}

/// Estimates the memory of a series in bytes.
fn estimate_series_bytes(data: &SeriesData) -> usize {
    let samples = 8 * (data.timestamps.len() + data.values.len() + data.starts.len())
        + 16 * data.omitted.len();
    let histograms: usize = data
        .histograms
        .iter()
        .map(|(_, h)| 256 + 8 * h.positive_buckets.len())
        .sum();
    size_of::<SeriesData>() + data.labels.as_bytes().len() + samples + histograms
}

/// A shard whose repeated selectors are served from a batch's cache.
struct CachingSource {
    shard: ShardId,
    source: Arc<dyn SeriesSource>,
    cache: Arc<SelectCache>,
}

impl SeriesSource for CachingSource {
    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        let part = self.select_in_parts(request, projection, 1)?.pop();
        part.ok_or_else(|| Failure::internal("a selection has no parts"))
    }

    fn select_in_parts<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
        max_parts: usize,
    ) -> Result<Vec<Box<dyn SeriesIter + 'a>>, Failure> {
        let cache = &*self.cache;
        let key = (
            self.shard,
            cache_key_for_matchers(&request.matchers),
            request.range,
        );
        // The members of a union of tenants have the same matchers, but other series.
        if !cache.repeated.contains(&key.1) || request.tenant != cache.tenant {
            return self.source.select_in_parts(request, projection, max_parts);
        }

        let cached = cache.selections.lock().get(&key).and_then(|selections| {
            let mut usable = selections
                .iter()
                .filter(|(cached, _)| includes(cached, projection));
            usable.next().map(|(_, series)| Arc::clone(series))
        });
        if let Some(series) = cached {
            return Ok(vec![Box::new(ReplayIter {
                series,
                next: 0,
                request: request.clone(),
            })]);
        }

        // A selection that is large enough for several threads is not worth copying.
        let mut parts = self
            .source
            .select_in_parts(request, projection, max_parts)?;
        if parts.len() == 1 {
            let source = parts.remove(0);
            parts.push(Box::new(CachingIter {
                source,
                cache,
                key: Some((key, projection.clone())),
                buffered: Vec::new(),
                bytes: 0,
            }));
        }
        Ok(parts)
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        self.source.series(request, limit)
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        self.source.label_names(request, limit)
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        self.source.label_values(request, name, limit)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        self.source.exemplars(request)
    }

    fn metadata(
        &self,
        tenant: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        self.source.metadata(tenant, family)
    }
}

/// An iterator that passes on the series of an underlying iterator, and caches them once all have
/// been read.
struct CachingIter<'a> {
    source: Box<dyn SeriesIter + 'a>,
    cache: &'a SelectCache,
    /// The key under which the selected series will be cached. `None` once they are cached, or turn
    /// out to be too large.
    key: Option<(Key, Projection)>,
    buffered: Vec<SeriesData>,
    /// The size of `buffered`, which already counts against the cache's limit.
    bytes: usize,
}

impl CachingIter<'_> {
    fn discard_buffered_series(&mut self) {
        self.key = None;
        self.buffered = Vec::new();
        self.cache
            .bytes
            .fetch_sub(std::mem::take(&mut self.bytes), Ordering::Relaxed);
    }
}

impl Drop for CachingIter<'_> {
    fn drop(&mut self) {
        // Release the series that were buffered for the cache, in case the consumer stopped before
        // the last one.
        self.discard_buffered_series();
    }
}

impl SeriesIter for CachingIter<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        if self.source.next_series(out)? {
            if self.key.is_some() {
                let series_bytes = estimate_series_bytes(out);
                self.bytes += series_bytes;
                if self.cache.bytes.fetch_add(series_bytes, Ordering::Relaxed) + series_bytes
                    > MAX_CACHE_BYTES
                {
                    self.discard_buffered_series();
                } else {
                    self.buffered.push(out.clone());
                }
            }
            return Ok(true);
        }

        if let Some((key, projection)) = self.key.take() {
            self.bytes = 0;
            let selection = (projection, std::mem::take(&mut self.buffered).into());
            let selections = &mut self.cache.selections.lock();
            selections.entry(key).or_default().push(selection);
        }
        Ok(false)
    }
}

/// An iterator over the cached series of a selector.
struct ReplayIter {
    series: Arc<[SeriesData]>,
    next: usize,
    request: SelectRequest,
}

impl SeriesIter for ReplayIter {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        self.request.budget.check_cancellation_and_limits()?;
        out.clear();
        let Some(data) = self.series.get(self.next) else {
            return Ok(false);
        };
        self.next += 1;
        out.labels = data.labels.clone();
        out.timestamps.extend_from_slice(&data.timestamps);
        out.values.extend_from_slice(&data.values);
        out.histograms.extend_from_slice(&data.histograms);
        out.starts.extend_from_slice(&data.starts);
        out.omitted.extend_from_slice(&data.omitted);
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::seam::QueryBudget;
    use model::seam::fake::MemorySource;

    /// A source that counts its `select` calls, and keeps the label names of the last.
    struct CountingSource(MemorySource, AtomicUsize, Mutex<Option<Arc<[String]>>>);

    impl SeriesSource for CountingSource {
        fn select_with_projection<'a>(
            &'a self,
            request: &SelectRequest,
            projection: &Projection,
        ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
            self.1.fetch_add(1, Ordering::Relaxed);
            *self.2.lock() = projection.labels.clone();
            self.0.select(request)
        }

        fn series(&self, _: &SelectRequest, _: usize) -> Result<Vec<Labels>, Failure> {
            Ok(Vec::new())
        }

        fn label_names(&self, _: &SelectRequest, _: usize) -> Result<Vec<String>, Failure> {
            Ok(Vec::new())
        }

        fn label_values(
            &self,
            _: &SelectRequest,
            _: &str,
            _: usize,
        ) -> Result<Vec<String>, Failure> {
            Ok(Vec::new())
        }

        fn exemplars(&self, _: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
            Ok(Vec::new())
        }

        fn metadata(&self, _: &TenantId, _: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
            Ok(Vec::new())
        }
    }

    fn new_select_counting_series_source(series: usize) -> Arc<CountingSource> {
        let mut source = MemorySource::new();
        for index in 0..series {
            let index = index.to_string();
            let labels = Labels::from_pairs([("__name__", "a"), ("at", index.as_str())]).unwrap();
            source.push(&labels, 1, 10.0);
            source.push(&labels, 2, 20.0);
        }
        Arc::new(CountingSource(
            source,
            AtomicUsize::new(0),
            Mutex::default(),
        ))
    }

    /// Reads up to `limit` series of the selector, and returns their number.
    fn count_selected_series(
        source: &dyn SeriesSource,
        matcher: &Matcher,
        until: i64,
        limit: usize,
    ) -> usize {
        let request = SelectRequest {
            tenant: TenantId::anonymous(),
            matchers: vec![matcher.clone()],
            range: TimeRange { after: 0, until },
            budget: QueryBudget::unlimited(),
        };

        let mut series = source.select(&request).unwrap();
        let mut data = SeriesData::default();
        let mut count = 0;
        while count < limit && series.next_series(&mut data).unwrap() {
            assert_eq!(data.timestamps, (1..=until.min(2)).collect::<Vec<_>>());
            assert_eq!(data.values.last(), Some(&(10.0 * until.min(2) as f64)));
            count += 1;
        }
        count
    }

    #[test]
    fn series_are_cached_only_for_selectors_repeated_in_a_query_batch() {
        let counting = new_select_counting_series_source(3);
        let a = [Matcher::equal("__name__", "a")];
        let b = [Matcher::equal("__name__", "b")];
        let range = TimeRange { after: 0, until: 2 };
        let scopes = [&a, &b, &a].map(|matchers| SelectorScope { matchers, range });
        let cache = Arc::new(SelectCache::for_repeated_selectors(
            &TenantId::anonymous(),
            scopes.iter(),
        ));
        let source = || cache.wrap(ShardId(0), counting.clone());
        let take_select_count = || counting.1.swap(0, Ordering::Relaxed);

        assert_eq!(count_selected_series(&*source(), &a[0], 2, 1), 1);
        assert_eq!(
            (
                count_selected_series(&*source(), &a[0], 2, 9),
                take_select_count()
            ),
            (3, 2),
            "a partially read selection is not cached"
        );
        assert_eq!(
            (
                count_selected_series(&*source(), &a[0], 2, 9),
                take_select_count()
            ),
            (3, 0)
        );
        assert_eq!(
            (
                count_selected_series(&*source(), &a[0], 1, 9),
                take_select_count()
            ),
            (3, 1),
            "another range"
        );
        assert_eq!(
            (
                count_selected_series(&*source(), &b[0], 2, 9),
                count_selected_series(&*source(), &b[0], 2, 9),
                take_select_count()
            ),
            (0, 0, 2)
        );
    }

    #[test]
    fn oversized_selection_is_not_cached() {
        let counting = new_select_counting_series_source(2);
        let a = [Matcher::equal("__name__", "a")];
        let range = TimeRange { after: 0, until: 2 };
        let cache = Arc::new(SelectCache::for_repeated_selectors(
            &TenantId::anonymous(),
            [
                SelectorScope {
                    matchers: &a,
                    range,
                },
                SelectorScope {
                    matchers: &a,
                    range,
                },
            ]
            .iter(),
        ));
        cache.bytes.store(MAX_CACHE_BYTES - 200, Ordering::Relaxed);
        let source = cache.wrap(ShardId(0), counting.clone());

        assert_eq!(
            (
                count_selected_series(&*source, &a[0], 2, 9),
                count_selected_series(&*source, &a[0], 2, 9)
            ),
            (2, 2)
        );
        assert_eq!(counting.1.load(Ordering::Relaxed), 2);
        assert_eq!(
            cache.bytes.load(Ordering::Relaxed),
            MAX_CACHE_BYTES - 200,
            "the buffered bytes are released"
        );
    }

    #[test]
    fn projection_reaches_the_shard_and_serves_only_requests_that_it_includes() {
        let counting = new_select_counting_series_source(2);
        let matchers = [Matcher::equal("__name__", "a")];
        let range = TimeRange { after: 0, until: 2 };
        let scopes = [&matchers; 2].map(|matchers| SelectorScope { matchers, range });
        let tenant = TenantId::anonymous();
        let cache = Arc::new(SelectCache::for_repeated_selectors(&tenant, scopes.iter()));
        let request = SelectRequest {
            tenant,
            matchers: matchers.to_vec(),
            range,
            budget: QueryBudget::unlimited(),
        };
        let reads_shard = |shard: u32, names: &[&str], newest: bool| {
            let labels = Some(names.iter().map(|name| (*name).to_owned()).collect());
            let projection = Projection {
                labels,
                newest,
                windows: None,
            };
            let source = cache.wrap(ShardId(shard), counting.clone());
            let mut series = source
                .select_with_projection(&request, &projection)
                .unwrap();
            while series.next_series(&mut SeriesData::default()).unwrap() {}
            let is_read = counting.1.swap(0, Ordering::Relaxed) == 1;
            assert!(!is_read || *counting.2.lock() == projection.labels);
            is_read
        };

        assert!(reads_shard(0, &["job", "pod"], true));
        assert!(!reads_shard(0, &["job"], true));
        assert!(reads_shard(1, &["job"], true), "another shard");
        assert!(reads_shard(0, &["job", "zone"], true), "another label");
        assert!(reads_shard(0, &["job"], false), "older samples");
        assert!(!reads_shard(0, &["job"], false));
    }
}
