//! Presents the snapshots of several shards as one series source.
//!
//! Shards normally hold disjoint series and are read one after another. If the range spans two
//! versions of the shard map, the same series may have samples in two shards, and such series are
//! merged by labels.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use model::seam::{
    ChangesRequest, Division, Projection, QueryBudget, SampleChanges, SelectRequest, SeriesData,
    SeriesExemplars, SeriesIter, SeriesSource, ShardWork, Terms,
};
use model::{Exemplar, Failure, Labels, MetricKind, MetricMetadata, StringSet, TenantId};
use parking_lot::Mutex;

use super::lookup::estimate_label_sets_bytes;
use super::shard_parts;
use super::tenant_union::TenantUnionSource;
use crate::federation::replicas;
use crate::scheduler::threads;

/// The minimum number of label sets for which helper threads are started. Reading that many takes
/// several times as long as starting a thread.
const MIN_SERIES_FOR_THREADS: usize = 512;
/// The time range from which label lookups use helper threads. Each day has its own index.
const MIN_RANGE_FOR_THREADS_MS: i64 = 32 * 86_400_000;

/// A series source over the snapshots of several shards.
pub(crate) struct ShardUnion {
    shards: Vec<Arc<dyn SeriesSource>>,
    overlapping: bool,
    /// Whether each shard stands for a federated region. The only series that regions have in
    /// common are the results of global rules.
    pub(crate) spans_regions: bool,
}

impl ShardUnion {
    /// Creates the union of `shards` for the requests of `tenant`. If `overlapping` is set, a
    /// series may be in more than one of them.
    pub(crate) fn new(
        mut shards: Vec<Arc<dyn SeriesSource>>,
        overlapping: bool,
        tenant: &TenantId,
    ) -> Self {
        if tenant.is_union() {
            for shard in &mut shards {
                *shard = Arc::new(TenantUnionSource(Arc::clone(shard)));
            }
        }
        let overlapping = overlapping && shards.len() > 1;
        Self {
            shards,
            overlapping,
            spans_regions: false,
        }
    }

    /// Records the current versions of the shards in `budget`, if its query is going to be cached.
    /// Must be called before the shards are read.
    pub(crate) fn record_versions_in(self, budget: &QueryBudget) -> Self {
        if budget.records_versions() {
            for shard in &self.shards {
                budget.read_versions().record(shard.data_version());
            }
        }
        self
    }

    /// Returns the label sets that occur in more than one shard.
    fn find_series_in_multiple_shards(
        &self,
        request: &SelectRequest,
    ) -> Result<HashSet<Labels>, Failure> {
        let mut seen = HashSet::new();
        let mut shared = HashSet::new();
        for shard in &self.shards {
            for labels in shard.series(request, 0)? {
                if seen.contains(&labels) {
                    shared.insert(labels);
                } else {
                    seen.insert(labels);
                }
            }
            request.budget.check_cancellation_and_limits()?;
        }
        Ok(shared)
    }
}

impl SeriesSource for ShardUnion {
    fn supports_inline_reads(&self) -> bool {
        !self.overlapping
            && self
                .shards
                .iter()
                .all(|shard| shard.supports_inline_reads())
    }

    fn try_for_each_shard(&self, division: Division, work: &ShardWork<'_>) -> bool {
        let cores = threads::core_count();
        let threads_per_shard = cores.div_ceil(self.shards.len().max(1));
        match division {
            _ if self.overlapping || self.shards.is_empty() => return false,
            Division::BySeries if threads_per_shard > 1 => {
                shard_parts::for_each_part(&self.shards, threads_per_shard, work)
            }
            // The operands of such an expression can use more cores than the whole of it.
            _ if self.shards.len() == 1 || threads_per_shard >= 4 => return false,
            _ => threads::for_each_parallel(&self.shards, |shard, more_threads| {
                work(shard.as_ref(), more_threads)
            }),
        }
        true
    }

    fn select_with_projection<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        if let [only] = self.shards.as_slice() {
            return only.select_with_projection(request, projection);
        }

        let shared = if self.overlapping {
            self.find_series_in_multiple_shards(request)?
        } else if self.spans_regions
            && let Some(global) =
                crate::federation::global_series::restrict_to_global_rule_series(request)
        {
            self.find_series_in_multiple_shards(&global)?
        } else {
            HashSet::new()
        };

        Ok(Box::new(UnionIter {
            remaining_shards: self.shards.iter(),
            request: request.clone(),
            // Series that occur in several shards are merged by their full label sets, so if there
            // are any, every shard must return all labels.
            projection: if shared.is_empty() {
                projection.clone()
            } else {
                Projection::default()
            },
            current: None,
            shared,
            are_replicas: self.overlapping && self.spans_regions,
            buffered: HashMap::new(),
        }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        let results: Vec<_> = self
            .shards
            .iter()
            .map(|shard| (shard, OnceLock::new()))
            .collect();
        let count = AtomicUsize::new(0);
        let read = |shard: &dyn SeriesSource| {
            let series = shard.series(request, limit)?;
            request
                .budget
                .charge_memory(estimate_label_sets_bytes(&series))?;
            Ok::<_, Failure>(series)
        };

        threads::for_each_parallel(&results, |(shard, result), more_threads| {
            let Ok(series) = result.get_or_init(|| read(shard.as_ref())) else {
                return false;
            };
            let total = count.fetch_add(series.len(), Ordering::Relaxed) + series.len();
            if total >= MIN_SERIES_FOR_THREADS {
                more_threads();
            }
            self.overlapping || limit == 0 || total < limit
        });

        let mut merged: Vec<Labels> = Vec::with_capacity(count.into_inner());
        for result in results
            .into_iter()
            .filter_map(|(_, result)| result.into_inner())
        {
            merged.append(&mut result?);
        }
        // Release the label sets' memory from the query's budget here, because the caller charges
        // the budget again for those that it keeps.
        request
            .budget
            .release_memory(estimate_label_sets_bytes(&merged));
        if self.overlapping {
            merged.sort_unstable();
            merged.dedup();
        }
        truncate_to_limit(&mut merged, limit);
        Ok(merged)
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        Terms::Names
            .collect_sorted_label_names_or_values(self, request, limit)
            .map(|names| Vec::from(&names))
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        Terms::ValuesOf(name)
            .collect_sorted_label_names_or_values(self, request, limit)
            .map(|values| Vec::from(&values))
    }

    fn charge_label_lookup_to_budget(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
    ) -> Result<(), Failure> {
        self.shards
            .iter()
            .try_for_each(|shard| shard.charge_label_lookup_to_budget(request, terms))
    }

    fn collect_label_names_or_values_into(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
        limit: usize,
        found: &mut StringSet,
    ) -> Result<(), Failure> {
        let is_long =
            request.range.until.saturating_sub(request.range.after) >= MIN_RANGE_FOR_THREADS_MS;
        if !is_long || request.budget.is_on_shared_thread() {
            return self.shards.iter().try_for_each(|shard| {
                shard.collect_label_names_or_values_into(request, terms, limit, found)
            });
        }

        // A set passes from shard to shard, because each skips what has been found.
        let idle_sets = Mutex::new(vec![std::mem::take(found)]);
        let failure = OnceLock::new();
        threads::for_each_parallel(&self.shards, |shard, more_threads| {
            more_threads();
            let mut set = idle_sets.lock().pop().unwrap_or_default();
            if let Err(error) =
                shard.collect_label_names_or_values_into(request, terms, limit, &mut set)
            {
                failure.get_or_init(|| error);
            }
            idle_sets.lock().push(set);
            failure.get().is_none()
        });

        let mut sets = idle_sets.into_inner().into_iter();
        *found = sets.next().unwrap_or_default();
        sets.for_each(|set| found.extend(set.into_sorted(limit).iter()));
        failure.into_inner().map_or(Ok(()), Err)
    }

    fn compute_label_digest(
        &self,
        request: &SelectRequest,
    ) -> Result<model::digest::Digest, Failure> {
        let mut digest = model::digest::Digest::default();
        for shard in &self.shards {
            digest.merge(shard.compute_label_digest(request)?);
        }
        Ok(digest)
    }

    fn sample_changes(&self, request: &ChangesRequest<'_>) -> Result<SampleChanges, Failure> {
        let mut changes = SampleChanges::default();
        for shard in &self.shards {
            changes.merge(shard.sample_changes(request)?);
        }
        Ok(changes)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let mut by_series: BTreeMap<Labels, Vec<Exemplar>> = BTreeMap::new();
        for shard in &self.shards {
            for series in shard.exemplars(request)? {
                by_series
                    .entry(series.labels)
                    .or_default()
                    .extend(series.exemplars);
            }
            request.budget.check_cancellation_and_limits()?;
        }
        let sorted = |(labels, mut exemplars): (Labels, Vec<Exemplar>)| {
            exemplars.sort_by_key(|e| e.timestamp);
            SeriesExemplars { labels, exemplars }
        };
        Ok(by_series.into_iter().map(sorted).collect())
    }

    fn metadata(
        &self,
        tenant: &TenantId,
        family: Option<&str>,
    ) -> Result<Vec<MetricMetadata>, Failure> {
        let mut entries = Vec::new();
        for shard in &self.shards {
            entries.append(&mut shard.metadata(tenant, family)?);
        }
        Ok(distinct_metadata(entries))
    }
}

/// Sorts metadata by family and removes duplicates. Many clients read only a family's first entry,
/// so entries with a type and a help text come first, in their original order: storage lists the
/// newest first.
pub(crate) fn distinct_metadata(mut entries: Vec<MetricMetadata>) -> Vec<MetricMetadata> {
    let mut seen = HashSet::new();
    entries.retain(|m| seen.insert((m.family.clone(), m.kind, m.help.clone(), m.unit.clone())));
    entries.sort_by_cached_key(|m| {
        (
            m.family.clone(),
            m.kind == MetricKind::Unknown,
            m.help.is_empty(),
        )
    });
    entries
}

fn truncate_to_limit<T>(items: &mut Vec<T>, limit: usize) {
    if limit > 0 {
        items.truncate(limit);
    }
}

struct UnionIter<'a> {
    remaining_shards: std::slice::Iter<'a, Arc<dyn SeriesSource>>,
    request: SelectRequest,
    projection: Projection,
    current: Option<Box<dyn SeriesIter + 'a>>,
    /// The series that occur in several shards. They are buffered, merged and returned last.
    shared: HashSet<Labels>,
    /// Whether a series found in several shards consists of copies from regions that replicate each
    /// other, rather than of parts with different time ranges.
    are_replicas: bool,
    buffered: HashMap<Labels, SeriesData>,
}

impl SeriesIter for UnionIter<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        loop {
            let Some(current) = &mut self.current else {
                let Some(shard) = self.remaining_shards.next() else {
                    break;
                };
                self.current = Some(shard.select_with_projection(&self.request, &self.projection)?);
                continue;
            };
            if !current.next_series(out)? {
                self.current = None;
                continue;
            }
            if self.shared.is_empty() || !self.shared.contains(&out.labels) {
                return Ok(true);
            }

            self.request
                .budget
                .charge_memory(16 * out.timestamps.len() as u64)?;
            match self.buffered.get_mut(&out.labels) {
                Some(buffered) if self.are_replicas => {
                    replicas::merge_replica_samples(buffered, std::mem::take(out))
                }
                Some(buffered) => buffered.merge_samples(out),
                None => {
                    self.buffered
                        .insert(out.labels.clone(), std::mem::take(out));
                }
            }
        }

        out.clear();
        let Some(labels) = self.buffered.keys().next().cloned() else {
            return Ok(false);
        };
        if let Some(data) = self.buffered.remove(&labels) {
            self.request
                .budget
                .release_memory(16 * data.timestamps.len() as u64);
            *out = data;
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::seam::QueryBudget;
    use model::seam::fake::MemorySource;
    use model::{Histogram, Matcher, TimeRange};

    fn labels_with_only_metric_name(name: &str) -> Labels {
        Labels::from_pairs([("__name__", name)]).unwrap()
    }

    fn request_selecting_all_series() -> SelectRequest {
        SelectRequest {
            tenant: TenantId::anonymous(),
            matchers: vec![Matcher::new("__name__", model::MatchOp::Regex, ".+").unwrap()],
            range: TimeRange::ALL,
            budget: QueryBudget::unlimited(),
        }
    }

    fn build_union_of_two_test_shards(overlapping: bool) -> ShardUnion {
        let mut first = MemorySource::new();
        first.push(&labels_with_only_metric_name("a"), 1, 10.0);
        first.push(&labels_with_only_metric_name("a"), 3, 30.0);
        first.push_histogram(
            &labels_with_only_metric_name("a"),
            4,
            Arc::new(Histogram::default()),
        );
        let mut second = MemorySource::new();
        second.push_with_start(&labels_with_only_metric_name("a"), 2, 20.0, None, 7);
        second.push(&labels_with_only_metric_name("a"), 3, 99.0);
        second.push(&labels_with_only_metric_name("b"), 1, 1.0);
        if !overlapping {
            second = MemorySource::new();
            second.push(&labels_with_only_metric_name("b"), 1, 1.0);
        }
        ShardUnion::new(
            vec![Arc::new(first), Arc::new(second)],
            overlapping,
            &TenantId::anonymous(),
        )
    }

    fn collect_sorted_series_of_shard_union(union: &ShardUnion) -> Vec<SeriesData> {
        let request = request_selecting_all_series();
        let mut iter = union.select(&request).unwrap();
        let mut out = Vec::new();
        let mut data = SeriesData::default();
        while iter.next_series(&mut data).unwrap() {
            out.push(data.clone());
        }
        out.sort_by(|a, b| a.labels.cmp(&b.labels));
        out
    }

    #[test]
    fn union_of_disjoint_shards_returns_the_series_of_all_shards() {
        let union = build_union_of_two_test_shards(false);
        let series = collect_sorted_series_of_shard_union(&union);
        assert_eq!(
            series
                .iter()
                .map(|d| d.labels.metric_name().to_owned())
                .collect::<Vec<_>>(),
            ["a", "b"]
        );
        assert_eq!(
            union
                .series(&request_selecting_all_series(), 0)
                .unwrap()
                .len(),
            2
        );
        assert_eq!(
            union
                .series(&request_selecting_all_series(), 1)
                .unwrap()
                .len(),
            1
        );
        assert_eq!(
            union
                .label_values(&request_selecting_all_series(), "__name__", 0)
                .unwrap(),
            ["a", "b"]
        );
        assert_eq!(
            union
                .label_names(&request_selecting_all_series(), 0)
                .unwrap(),
            ["__name__"]
        );
    }

    #[test]
    fn exemplars_of_all_shards_are_sorted_by_labels_and_time() {
        let exemplar = |timestamp, value| Exemplar {
            labels: labels_with_only_metric_name("trace"),
            value,
            timestamp,
        };
        let mut first = MemorySource::new();
        let mut second = MemorySource::new();
        first.push_exemplar(&labels_with_only_metric_name("b"), exemplar(1, 1.0));
        second.push_exemplar(&labels_with_only_metric_name("b"), exemplar(0, 2.0));
        second.push_exemplar(&labels_with_only_metric_name("a"), exemplar(5, 3.0));

        let union = ShardUnion::new(
            vec![Arc::new(first), Arc::new(second)],
            true,
            &TenantId::anonymous(),
        );
        let found = union.exemplars(&request_selecting_all_series()).unwrap();
        let values: Vec<(&str, Vec<f64>)> = found
            .iter()
            .map(|s| {
                (
                    s.labels.metric_name(),
                    s.exemplars.iter().map(|e| e.value).collect(),
                )
            })
            .collect();
        assert_eq!(values, [("a", vec![3.0]), ("b", vec![2.0, 1.0])]);
    }

    #[test]
    fn series_spanning_two_shard_map_versions_is_merged() {
        let union = build_union_of_two_test_shards(true);
        let series = collect_sorted_series_of_shard_union(&union);
        assert_eq!(series.len(), 2);
        assert_eq!(series[0].timestamps, [1, 2, 3, 4]);
        assert_eq!(series[0].values[..3], [10.0, 20.0, 30.0]);
        assert_eq!(
            series[0]
                .histograms
                .iter()
                .map(|(index, _)| *index)
                .collect::<Vec<_>>(),
            [3]
        );
        assert_eq!(series[0].starts, [0, 7, 0, 0]);
        assert_eq!(
            union
                .series(&request_selecting_all_series(), 0)
                .unwrap()
                .len(),
            2
        );
    }
}
