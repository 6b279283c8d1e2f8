//! Several shards' snapshots as one source.
//!
//! Series are disjoint across shards, so shards follow one another, unless the range spans two versions of the shard
//! map: then the same series may have samples in two shards, and those series are merged by labels.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use model::seam::{
    Projection, SelectRequest, SeriesData, SeriesExemplars, SeriesIter, SeriesSource, ShardWork, Terms,
};
use model::{Exemplar, Failure, Labels, MetricKind, MetricMetadata, StringSet, TenantId};

use super::lookup::series_bytes;
use crate::federation::replicas;

/// Label sets that take several times as long as it takes to start a thread.
const WORTH_THREADS: usize = 512;

/// The union of snapshots.
pub(crate) struct Union {
    shards: Vec<Arc<dyn SeriesSource>>,
    overlapping: bool,
    /// The shards are regions, which have only the series of global rules in common.
    pub(crate) of_regions: bool,
}

impl Union {
    /// The union of `shards`; `overlapping` says that a series may be in more than one of them.
    pub(crate) fn new(shards: Vec<Arc<dyn SeriesSource>>, overlapping: bool) -> Self {
        let overlapping = overlapping && shards.len() > 1;
        Self { shards, overlapping, of_regions: false }
    }

    /// Label sets that more than one shard has.
    fn shared(&self, request: &SelectRequest) -> Result<HashSet<Labels>, Failure> {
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
            request.budget.check()?;
        }
        Ok(shared)
    }
}

impl SeriesSource for Union {
    fn select<'a>(&'a self, request: &SelectRequest) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        self.select_projected(request, &Projection::default())
    }

    fn announces_waits(&self) -> bool {
        !self.overlapping && self.shards.iter().all(|shard| shard.announces_waits())
    }

    fn each_shard(&self, work: &ShardWork<'_>) -> bool {
        let splits = self.shards.len() > 1 && !self.overlapping;
        if splits {
            crate::scheduler::threads::each(&self.shards, |shard, more_threads| {
                work(shard.as_ref(), more_threads)
            });
        }
        splits
    }

    fn select_projected<'a>(
        &'a self,
        request: &SelectRequest,
        projection: &Projection,
    ) -> Result<Box<dyn SeriesIter + 'a>, Failure> {
        if let [only] = self.shards.as_slice() {
            return only.select_projected(request, projection);
        }
        let shared = if self.overlapping {
            self.shared(request)?
        } else if self.of_regions
            && let Some(global) = crate::federation::global_series::narrowed(request)
        {
            self.shared(&global)?
        } else {
            HashSet::new()
        };
        Ok(Box::new(UnionIter {
            rest: self.shards.iter(),
            request: request.clone(),
            // Series are merged by all their labels.
            projection: if shared.is_empty() { projection.clone() } else { Projection::default() },
            current: None,
            shared,
            are_replicas: self.overlapping && self.of_regions,
            held: HashMap::new(),
        }))
    }

    fn series(&self, request: &SelectRequest, limit: usize) -> Result<Vec<Labels>, Failure> {
        let answers: Vec<_> = self.shards.iter().map(|shard| (shard, OnceLock::new())).collect();
        let count = AtomicUsize::new(0);
        let read = |shard: &dyn SeriesSource| {
            let series = shard.series(request, limit)?;
            request.budget.charge(series_bytes(&series))?;
            Ok::<_, Failure>(series)
        };
        crate::scheduler::threads::each(&answers, |(shard, answer), more_threads| {
            let Ok(series) = answer.get_or_init(|| read(shard.as_ref())) else { return false };
            let so_far = count.fetch_add(series.len(), Ordering::Relaxed) + series.len();
            if so_far >= WORTH_THREADS {
                more_threads();
            }
            self.overlapping || limit == 0 || so_far < limit
        });
        let mut all: Vec<Labels> = Vec::with_capacity(count.into_inner());
        for answer in answers.into_iter().filter_map(|(_, answer)| answer.into_inner()) {
            all.append(&mut answer?);
        }
        // The caller is charged for what it keeps.
        request.budget.release(series_bytes(&all));
        if self.overlapping {
            all.sort_unstable();
            all.dedup();
        }
        cut(&mut all, limit);
        Ok(all)
    }

    fn label_names(&self, request: &SelectRequest, limit: usize) -> Result<Vec<String>, Failure> {
        Terms::Names.sorted(self, request, limit).map(|all| Vec::from(&all))
    }

    fn label_values(
        &self,
        request: &SelectRequest,
        name: &str,
        limit: usize,
    ) -> Result<Vec<String>, Failure> {
        Terms::ValuesOf(name).sorted(self, request, limit).map(|all| Vec::from(&all))
    }

    fn announce_terms(&self, request: &SelectRequest, terms: Terms<'_>) -> Result<(), Failure> {
        self.shards.iter().try_for_each(|shard| shard.announce_terms(request, terms))
    }

    fn add_terms(
        &self,
        request: &SelectRequest,
        terms: Terms<'_>,
        limit: usize,
        found: &mut StringSet,
    ) -> Result<(), Failure> {
        self.shards.iter().try_for_each(|shard| shard.add_terms(request, terms, limit, found))
    }

    fn digest(&self, request: &SelectRequest) -> Result<model::digest::Digest, Failure> {
        let mut all = model::digest::Digest::default();
        for shard in &self.shards {
            all.join(shard.digest(request)?);
        }
        Ok(all)
    }

    fn exemplars(&self, request: &SelectRequest) -> Result<Vec<SeriesExemplars>, Failure> {
        let mut all: BTreeMap<Labels, Vec<Exemplar>> = BTreeMap::new();
        for shard in &self.shards {
            for series in shard.exemplars(request)? {
                all.entry(series.labels).or_default().extend(series.exemplars);
            }
            request.budget.check()?;
        }
        let sorted = |(labels, mut exemplars): (Labels, Vec<Exemplar>)| {
            exemplars.sort_by_key(|e| e.timestamp);
            SeriesExemplars { labels, exemplars }
        };
        Ok(all.into_iter().map(sorted).collect())
    }

    fn metadata(&self, tenant: &TenantId, family: Option<&str>) -> Result<Vec<MetricMetadata>, Failure> {
        let mut all = Vec::new();
        for shard in &self.shards {
            all.append(&mut shard.metadata(tenant, family)?);
        }
        Ok(distinct_metadata(all))
    }
}

/// Sorted by family, without duplicates. Many clients read only a family's first entry, so entries with a type and a help text come
/// first, in their given order: storage lists the newest first.
pub(crate) fn distinct_metadata(mut all: Vec<MetricMetadata>) -> Vec<MetricMetadata> {
    let mut seen = HashSet::new();
    all.retain(|m| seen.insert((m.family.clone(), m.kind, m.help.clone(), m.unit.clone())));
    all.sort_by_cached_key(|m| (m.family.clone(), m.kind == MetricKind::Unknown, m.help.is_empty()));
    all
}

fn cut<T>(all: &mut Vec<T>, limit: usize) {
    if limit > 0 {
        all.truncate(limit);
    }
}

struct UnionIter<'a> {
    rest: std::slice::Iter<'a, Arc<dyn SeriesSource>>,
    request: SelectRequest,
    projection: Projection,
    current: Option<Box<dyn SeriesIter + 'a>>,
    /// Series that several shards have: they are held back and come, merged, at the end.
    shared: HashSet<Labels>,
    /// Whether those shards are regions that replicate each other, instead of holding parts of a series.
    are_replicas: bool,
    held: HashMap<Labels, SeriesData>,
}

impl SeriesIter for UnionIter<'_> {
    fn next_series(&mut self, out: &mut SeriesData) -> Result<bool, Failure> {
        loop {
            let Some(current) = &mut self.current else {
                let Some(shard) = self.rest.next() else { break };
                self.current = Some(shard.select_projected(&self.request, &self.projection)?);
                continue;
            };
            if !current.next_series(out)? {
                self.current = None;
                continue;
            }
            if self.shared.is_empty() || !self.shared.contains(&out.labels) {
                return Ok(true);
            }
            self.request.budget.charge(16 * out.stamps.len() as u64)?;
            match self.held.get_mut(&out.labels) {
                Some(held) if self.are_replicas => replicas::merge(held, std::mem::take(out)),
                Some(held) => held.join(out),
                None => {
                    self.held.insert(out.labels.clone(), std::mem::take(out));
                }
            }
        }
        out.clear();
        let Some(labels) = self.held.keys().next().cloned() else { return Ok(false) };
        if let Some(data) = self.held.remove(&labels) {
            self.request.budget.release(16 * data.stamps.len() as u64);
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

    fn labels(name: &str) -> Labels {
        Labels::from_pairs([("__name__", name)]).unwrap()
    }

    fn request() -> SelectRequest {
        SelectRequest {
            tenant: TenantId::anonymous(),
            matchers: vec![Matcher::new("__name__", model::MatchOp::Regex, ".+").unwrap()],
            range: TimeRange::ALL,
            budget: QueryBudget::unlimited(),
        }
    }

    fn two(overlapping: bool) -> Union {
        let mut first = MemorySource::new();
        first.push(&labels("a"), 1, 10.0);
        first.push(&labels("a"), 3, 30.0);
        first.push_histogram(&labels("a"), 4, Arc::new(Histogram::default()));
        let mut second = MemorySource::new();
        second.push_any(&labels("a"), 2, 20.0, None, 7);
        second.push(&labels("a"), 3, 99.0);
        second.push(&labels("b"), 1, 1.0);
        if !overlapping {
            second = MemorySource::new();
            second.push(&labels("b"), 1, 1.0);
        }
        Union::new(vec![Arc::new(first), Arc::new(second)], overlapping)
    }

    fn all(union: &Union) -> Vec<SeriesData> {
        let request = request();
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
    fn disjoint_shards_follow_one_another() {
        let union = two(false);
        let all = all(&union);
        assert_eq!(all.iter().map(|d| d.labels.metric_name().to_owned()).collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(union.series(&request(), 0).unwrap().len(), 2);
        assert_eq!(union.series(&request(), 1).unwrap().len(), 1);
        assert_eq!(union.label_values(&request(), "__name__", 0).unwrap(), ["a", "b"]);
        assert_eq!(union.label_names(&request(), 0).unwrap(), ["__name__"]);
    }

    #[test]
    fn exemplars_of_all_shards_come_by_labels_and_time() {
        let exemplar = |timestamp, value| Exemplar { labels: labels("trace"), value, timestamp };
        let (mut first, mut second) = (MemorySource::new(), MemorySource::new());
        first.push_exemplar(&labels("b"), exemplar(1, 1.0));
        second.push_exemplar(&labels("b"), exemplar(0, 2.0));
        second.push_exemplar(&labels("a"), exemplar(5, 3.0));
        let union = Union::new(vec![Arc::new(first), Arc::new(second)], true);
        let found = union.exemplars(&request()).unwrap();
        let shown: Vec<(&str, Vec<f64>)> = found
            .iter()
            .map(|s| (s.labels.metric_name(), s.exemplars.iter().map(|e| e.value).collect()))
            .collect();
        assert_eq!(shown, [("a", vec![3.0]), ("b", vec![2.0, 1.0])]);
    }

    #[test]
    fn a_series_of_two_map_versions_comes_once_with_the_samples_of_both() {
        let union = two(true);
        let all = all(&union);
        assert_eq!(all.len(), 2);
        assert_eq!(all[0].stamps, [1, 2, 3, 4]);
        assert_eq!(all[0].values[..3], [10.0, 20.0, 30.0]);
        assert_eq!(all[0].histograms.iter().map(|(at, _)| *at).collect::<Vec<_>>(), [3]);
        assert_eq!(all[0].starts, [0, 7, 0, 0]);
        assert_eq!(union.series(&request(), 0).unwrap().len(), 2);
    }
}
