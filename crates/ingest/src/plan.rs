//! A batch to parts, as a rule one a shard: each sample goes where its placement key lives at its timestamp.
//!
//! Series that the cache knows travel as refs, others with their labels. Mostly all samples of a series, and of a
//! batch, lie in one version of the shard map, and the shard is the one that the cache names; the rest of the code is
//! for when they do not.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use model::seam::{HaConfig, HaReplica, RejectReason, ShardBatch, ShardSeries, WriteBatch};
use model::{Exemplar, Failure, Histogram, Labels, LabelsBuilder, Sample, SeriesRef, ShardId, TimeRange};
use topology::{ShardMap, family_key, placement_key};

use crate::cache::CacheHit;
use crate::part::{Origin, Part};
use crate::report::WriteOutcome;
use crate::scrape_plan::CachedScrapePlan;
use crate::text::series_text;
use crate::{Ingest, Rules, histogram, validate};

/// Characters of an exemplar's labels, as upstream counts them.
const MAX_EXEMPLAR_CHARS: usize = 128;

/// Series of a part from which on the next part of its shard begins. A shard cuts a large part into several log entries, each
/// of which names all known series of the part: without this bound the cost of a request would grow with its square.
pub(crate) const MAX_PART_SERIES: usize = 1 << 15;
/// The same for samples: a part that has to wait is sent again from its beginning.
const MAX_PART_SAMPLES: usize = 1 << 18;

impl Ingest {
    /// The parts of `batch`. What breaks a rule is counted in `outcome` and left out.
    pub(crate) fn plan(
        &self,
        batch: &WriteBatch,
        rules: &Rules,
        outcome: &mut WriteOutcome,
    ) -> Result<Vec<Part>, Failure> {
        let map = self.map.load_full();
        if let Some(parts) = self.plan_again(batch, rules, &map) {
            return Ok(parts);
        }
        let context = self.fingerprints.context(&batch.tenant, batch.decode_labels, rules.version(batch));
        let print = |series: &model::seam::BatchSeries| self.fingerprints.of(context, batch.region(series));
        let fingerprints: Vec<u128> = batch.series.iter().map(print).collect();
        let mut hits = Vec::with_capacity(fingerprints.len());
        let incarnations = {
            let mut cache = self.cache.lock();
            cache.set_time(self.clock.monotonic());
            let tally = cache.look_up(&fingerprints, map.epoch(), &mut hits);
            self.metrics.looked_up(&tally, &cache);
            map.all_shards().into_iter().map(|shard| (shard, cache.incarnation(shard))).collect()
        };
        let now = self.clock.now_ms();
        let mut planner = Planner::new(batch, rules, &map, now, incarnations);
        for (at, hit) in hits.into_iter().enumerate() {
            planner.series(at as u32, hit, outcome);
        }
        for replica in planner.unmerged.drain(..) {
            self.unmerged.note(&batch.tenant, replica, now);
        }
        planner.metadata(&batch.metadata, now);
        if let Some(mark) = batch.scrape {
            let owners = map.shards(TimeRange::closed(mark.timestamp, mark.timestamp));
            let touched = self.targets.lock().shards(&batch.tenant, mark.target, &owners);
            planner.mark(mark, &owners, &touched);
        }
        let parts = planner.finish()?;
        if let Some(mark) = batch.scrape
            && let Some(known) = CachedScrapePlan::new(batch, mark, rules, &map, &parts)
        {
            self.targets.lock().know(&batch.tenant, mark.target, known);
        }
        Ok(parts)
    }

    /// The parts of a scrape that found the series of the one before.
    fn plan_again(&self, batch: &WriteBatch, rules: &Rules, map: &ShardMap) -> Option<Vec<Part>> {
        let mark = batch.scrape?;
        let known = self.targets.lock().known(&batch.tenant, mark.target)?;
        let parts = known.parts(batch, mark, rules, map, self.clock.now_ms())?;
        {
            let cache = self.cache.lock();
            if parts.iter().any(|part| cache.incarnation(part.shard) != part.batch.incarnation) {
                return None;
            }
        }
        self.metrics.recognised(batch.series.len());
        Some(parts)
    }

    /// The parts that `part` becomes under the map as it is now. Completeness of a scrape is not claimed again: what
    /// the new owner holds of the target may have come by the other part.
    pub(crate) fn replan(
        &self,
        batch: &WriteBatch,
        rules: &Rules,
        part: &Part,
    ) -> Result<Vec<Part>, Failure> {
        let map = self.map.load_full();
        let now = self.clock.now_ms();
        let mut planner = Planner::new(batch, rules, &map, now, HashMap::new());
        let old = &part.batch;
        let mut first = (0, 0);
        // They are in the order of their series.
        let mut all_exemplars = old.exemplars.iter().peekable();
        for (at, (origin, series)) in part.origins.iter().zip(&old.series).enumerate() {
            let end = old.ends.get(at).map_or((0, 0), |end| (end.0 as usize, end.1 as usize));
            let own = std::iter::from_fn(|| all_exemplars.next_if(|(series, _)| *series as usize == at));
            let exemplars: Vec<Exemplar> = own.map(|(_, exemplar)| exemplar.clone()).collect();
            let labels = match series {
                ShardSeries::New { labels, .. } => Some(labels.clone()),
                ShardSeries::Known(_) => None,
            };
            planner.place(Item {
                series: origin.series,
                key: origin.key,
                known: None,
                labels,
                samples: &old.samples[first.0..end.0],
                starts: old.starts.get(first.0..end.0).unwrap_or_default(),
                histograms: &old.histograms[first.1..end.1],
                histogram_starts: old.histogram_starts.get(first.1..end.1).unwrap_or_default(),
                exemplars: &exemplars,
                untracked: old.untracked.get(at).copied().unwrap_or(false),
                replica: old.replicas.get(at).cloned().flatten(),
            });
            first = end;
        }
        planner.metadata(&old.metadata, now);
        planner.finish()
    }
}

/// The labels of series `index` of `batch`, which was accepted before.
pub(crate) fn labels_again(batch: &WriteBatch, rules: &Rules, index: u32) -> Result<Labels, Failure> {
    let series = batch.series.get(index as usize);
    let bytes = series.map(|series| batch.label_bytes(series)).unwrap_or_default();
    validate::labels(&bytes, batch.decode_labels, &mut LabelsBuilder::new())
        .map(|labels| rules.stored_labels(batch, labels))
        .map_err(|rejection| Failure::internal(format!("invalid cached series: {}", rejection.text)))
}

/// A series with its samples, to be routed.
struct Item<'a> {
    series: u32,
    key: u64,
    known: Option<CachedSeries>,
    labels: Option<Labels>,
    samples: &'a [Sample],
    starts: &'a [i64],
    histograms: &'a [(i64, Arc<Histogram>)],
    histogram_starts: &'a [i64],
    exemplars: &'a [Exemplar],
    untracked: bool,
    replica: Option<Arc<HaReplica>>,
}

/// What the cache knows of a series.
#[derive(Clone, Copy)]
struct CachedSeries {
    shard: ShardId,
    version: Option<u16>,
    reference: Option<SeriesRef>,
    check: u128,
}

struct Planner<'a> {
    batch: &'a WriteBatch,
    rules: &'a Rules,
    /// Of the batch's tenant.
    ha: Cow<'a, HaConfig>,
    map: &'a ShardMap,
    incarnations: HashMap<ShardId, u64>,
    bounds: (i64, i64),
    /// The version of the map that holds in `range`.
    version: usize,
    range: TimeRange,
    parts: Vec<Building>,
    /// The part that was used last.
    last: usize,
    builder: LabelsBuilder,
    /// The replica of the last new series, which the next one most likely shares.
    replica: Option<Arc<HaReplica>>,
    /// Replicas that new series name while deduplication is off.
    unmerged: Vec<HaReplica>,
    failure: Option<Failure>,
}

struct Building {
    shard: ShardId,
    batch: ShardBatch,
    origins: Vec<Origin>,
}

impl<'a> Planner<'a> {
    fn new(
        batch: &'a WriteBatch,
        rules: &'a Rules,
        map: &'a ShardMap,
        now: i64,
        incarnations: HashMap<ShardId, u64>,
    ) -> Self {
        let (version, range) = map.version_at(now);
        Self {
            batch,
            rules,
            ha: rules.ha_of(&batch.tenant),
            map,
            incarnations,
            bounds: rules.limits.bounds(now),
            version,
            range,
            parts: Vec::new(),
            last: 0,
            builder: LabelsBuilder::new(),
            replica: None,
            unmerged: Vec::new(),
            failure: None,
        }
    }

    /// Validates and places series `index` of the batch.
    fn series(&mut self, index: u32, hit: Option<CacheHit>, outcome: &mut WriteOutcome) {
        let batch = self.batch;
        let series = &batch.series[index as usize];
        let samples = slice(&batch.samples, &series.samples);
        let mut histograms = slice(&batch.histograms, &series.histograms);
        let mut histogram_starts = slice(&batch.histogram_starts, &series.histograms);
        let mut exemplars = slice(&batch.exemplars, &series.exemplars);
        let n = samples.len() + histograms.len() + exemplars.len();
        if n == 0 {
            return;
        }
        let (good_histograms, good_exemplars);
        if histograms.iter().any(|(_, h)| histogram::is_too_fine(h) || histogram::problem(h).is_some()) {
            good_histograms = self.good_histograms(index, histograms, histogram_starts, outcome);
            (histograms, histogram_starts) = (&good_histograms.0, &good_histograms.1);
        }
        if !exemplars.is_empty() && !exemplars.iter().all(fits) {
            good_exemplars = self.good_exemplars(index, exemplars, outcome);
            exemplars = &good_exemplars;
        }
        let mut item = Item {
            series: index,
            key: 0,
            known: None,
            labels: None,
            samples,
            starts: slice(&batch.starts, &series.samples),
            histograms,
            histogram_starts,
            exemplars,
            untracked: series.untracked,
            replica: None,
        };
        match hit {
            Some(hit) => {
                let CacheHit { key, shard, version, reference, check, replica } = hit;
                (item.key, item.replica) = (key, replica);
                item.known = Some(CachedSeries { shard, version, reference, check });
            }
            None => match self.validate(&batch.label_bytes(series)) {
                Ok((labels, replica)) => {
                    item.key = placement_key(&batch.tenant, &labels);
                    (item.labels, item.replica) = (Some(labels), replica);
                }
                Err(rejection) => {
                    outcome.reject(rejection.reason, n as u64, || rejection.text);
                    return;
                }
            },
        }
        self.place(item);
    }

    /// The labels under which a series is stored, and the replica that sent it.
    fn validate(&mut self, bytes: &[u8]) -> Result<(Labels, Option<Arc<HaReplica>>), validate::Rejection> {
        let labels = validate::labels(bytes, self.batch.decode_labels, &mut self.builder)?;
        let replica = self.replica_of(&labels);
        let labels = if replica.is_some() { self.ha.without_replica(&labels) } else { labels };
        validate::within_limits(
            &labels,
            self.rules.tenants.of(self.batch.tenant.as_str()),
            self.batch.origin,
        )?;
        Ok((labels, replica))
    }

    /// The replica of an HA pair that sent a series, if it is to be deduplicated.
    fn replica_of(&mut self, labels: &Labels) -> Option<Arc<HaReplica>> {
        let replica = Rules::may_have_replicas(self.batch).then(|| self.ha.replica_of(labels))??;
        if !self.ha.enabled {
            if self.unmerged.last() != Some(&replica) {
                self.unmerged.push(replica);
            }
            return None;
        }
        if self.replica.as_deref() != Some(&replica) {
            self.replica = Some(Arc::new(replica));
        }
        self.replica.clone()
    }

    /// The histograms without problems, and their starts; those that are too fine in a coarser schema.
    fn good_histograms(
        &self,
        index: u32,
        all: &[(i64, Arc<Histogram>)],
        starts: &[i64],
        outcome: &mut WriteOutcome,
    ) -> (Vec<(i64, Arc<Histogram>)>, Vec<i64>) {
        let mut good = Vec::with_capacity(all.len());
        let mut good_starts = Vec::with_capacity(starts.len());
        for (at, (timestamp, histogram)) in all.iter().enumerate() {
            if let Some(problem) = histogram::problem(histogram) {
                outcome.reject(RejectReason::InvalidHistogram, 1, || {
                    format!("histogram at {timestamp} of {} {problem}", series_text(self.batch, index))
                });
                continue;
            }
            let kept = if histogram::is_too_fine(histogram) {
                Arc::new(histogram::coarsened(histogram))
            } else {
                Arc::clone(histogram)
            };
            good.push((*timestamp, kept));
            good_starts.extend(starts.get(at));
        }
        (good, good_starts)
    }

    fn good_exemplars(&self, index: u32, all: &[Exemplar], outcome: &mut WriteOutcome) -> Vec<Exemplar> {
        let mut good = Vec::with_capacity(all.len());
        for exemplar in all {
            if fits(exemplar) {
                good.push(exemplar.clone());
            } else {
                outcome.reject(RejectReason::ExemplarLabels, 1, || {
                    let series = series_text(self.batch, index);
                    format!("exemplar of {series} has labels of more than {MAX_EXEMPLAR_CHARS} characters")
                });
            }
        }
        good
    }

    /// Puts a series into the part of its shard, or its samples into the parts of several.
    fn place(&mut self, item: Item<'_>) {
        if self.in_one_version(&item) {
            self.push(item);
            return;
        }
        let stamps = item.samples.iter().map(|s| s.timestamp);
        let stamps = stamps.chain(item.histograms.iter().map(|(t, _)| *t));
        let mut versions: Vec<usize> = stamps
            .chain(item.exemplars.iter().map(|e| e.timestamp))
            .map(|t| self.map.version_at(t).0)
            .collect();
        versions.sort_unstable();
        versions.dedup();
        for version in versions {
            let here = |timestamp: i64| self.map.version_at(timestamp).0 == version;
            let kept: Vec<usize> =
                (0..item.samples.len()).filter(|at| here(item.samples[*at].timestamp)).collect();
            let samples: Vec<Sample> = kept.iter().map(|at| item.samples[*at]).collect();
            let starts: Vec<i64> = kept.iter().filter_map(|at| item.starts.get(*at).copied()).collect();
            let kept: Vec<usize> =
                (0..item.histograms.len()).filter(|at| here(item.histograms[*at].0)).collect();
            let histograms: Vec<_> = kept.iter().map(|at| item.histograms[*at].clone()).collect();
            let histogram_starts: Vec<i64> =
                kept.iter().filter_map(|at| item.histogram_starts.get(*at).copied()).collect();
            let exemplars: Vec<_> = item.exemplars.iter().filter(|e| here(e.timestamp)).cloned().collect();
            self.version = version;
            self.push(Item {
                labels: item.labels.clone(),
                replica: item.replica.clone(),
                samples: &samples,
                starts: &starts,
                histograms: &histograms,
                histogram_starts: &histogram_starts,
                exemplars: &exemplars,
                ..item
            });
        }
        // The next series begins with a look-up again.
        self.range = TimeRange { after: i64::MAX, until: i64::MIN };
    }

    /// Whether one version of the map holds for all of the item's timestamps; if so, it is the current one.
    fn in_one_version(&mut self, item: &Item<'_>) -> bool {
        let mut first = true;
        let mut ok = |planner: &mut Self, timestamp: i64| {
            if !planner.range.contains(timestamp) {
                let (version, range) = planner.map.version_at(timestamp);
                if !first && version != planner.version {
                    return false;
                }
                (planner.version, planner.range) = (version, range);
            }
            first = false;
            true
        };
        item.samples.iter().all(|sample| ok(self, sample.timestamp))
            && item.histograms.iter().all(|(timestamp, _)| ok(self, *timestamp))
            && item.exemplars.iter().all(|exemplar| ok(self, exemplar.timestamp))
    }

    /// Puts a series into the part of the shard that the current version names.
    fn push(&mut self, item: Item<'_>) {
        let version = self.version;
        let shard = match item.known {
            Some(known) if known.version.is_some_and(|v| usize::from(v) == version) => known.shard,
            _ => self.map.versions()[version].shard_of(item.key),
        };
        let known = item
            .known
            .filter(|known| known.shard == shard)
            .and_then(|known| Some((known.reference?, known.check)));
        let (series, check) = match (known, item.labels) {
            (Some((reference, check)), _) => (ShardSeries::Known(reference), check),
            (None, Some(labels)) => (ShardSeries::New { labels, key: item.key }, 0),
            (None, None) => match labels_again(self.batch, self.rules, item.series) {
                Ok(labels) => (ShardSeries::New { labels, key: item.key }, 0),
                Err(failure) => {
                    self.failure.get_or_insert(failure);
                    return;
                }
            },
        };
        let part = self.part(shard);
        let at = part.batch.series.len() as u32;
        if item.untracked || !part.batch.untracked.is_empty() {
            part.batch.untracked.resize(at as usize, false);
            part.batch.untracked.push(item.untracked);
        }
        if item.replica.is_some() || !part.batch.replicas.is_empty() {
            part.batch.replicas.resize(at as usize, None);
            part.batch.replicas.push(item.replica);
        }
        part.batch.series.push(series);
        part.batch.known_check ^= check;
        part.batch.samples.extend_from_slice(item.samples);
        part.batch.starts.extend_from_slice(item.starts);
        part.batch.histograms.extend_from_slice(item.histograms);
        part.batch.histogram_starts.extend_from_slice(item.histogram_starts);
        part.batch.exemplars.extend(item.exemplars.iter().map(|exemplar| (at, exemplar.clone())));
        part.batch.ends.push((part.batch.samples.len() as u32, part.batch.histograms.len() as u32));
        let version = u16::try_from(version).unwrap_or(u16::MAX);
        part.origins.push(Origin { key: item.key, series: item.series, version });
    }

    fn part(&mut self, shard: ShardId) -> &mut Building {
        // A scrape stays whole: what its part lacks gets staleness markers.
        let is_scrape = self.batch.scrape.is_some();
        let has_room = |part: &ShardBatch| {
            part.series.len() < MAX_PART_SERIES
                && part.samples.len() + part.histograms.len() < MAX_PART_SAMPLES
        };
        let is_open = |part: &Building| part.shard == shard && (is_scrape || has_room(&part.batch));
        if !self.parts.get(self.last).is_some_and(is_open) {
            self.last = match self.parts.iter().rposition(is_open) {
                Some(at) => at,
                None => {
                    // An even share is a good guess of what the part will hold.
                    let share =
                        self.batch.series.len() / self.map.versions()[self.version].ranges().len() + 1;
                    let share = share.min(MAX_PART_SERIES);
                    self.parts.push(Building {
                        shard,
                        batch: ShardBatch {
                            tenant: Some(self.batch.tenant.clone()),
                            epoch: self.map.epoch(),
                            series: Vec::with_capacity(share),
                            ends: Vec::with_capacity(share),
                            samples: Vec::with_capacity(share),
                            min_timestamp: self.bounds.0,
                            max_timestamp: self.bounds.1,
                            token: self.batch.token,
                            is_delta: self.batch.is_delta,
                            origin: self.batch.effective_origin(),
                            ..ShardBatch::default()
                        },
                        origins: Vec::with_capacity(share),
                    });
                    self.parts.len() - 1
                }
            };
        }
        &mut self.parts[self.last]
    }

    /// Metadata goes to the shard of its family, as the map is at `now`.
    fn metadata(&mut self, entries: &[model::MetricMetadata], now: i64) {
        for entry in entries.iter().filter(|entry| !entry.family.is_empty()) {
            let shard = self.map.route(family_key(&self.batch.tenant, &entry.family), now);
            self.part(shard).batch.metadata.push(entry.clone());
        }
    }

    /// Marks the parts of all shards that own the scrape's time, making empty ones for the `touched`.
    fn mark(&mut self, mark: model::seam::ScrapeMark, owners: &[ShardId], touched: &[ShardId]) {
        for shard in touched {
            self.part(*shard);
        }
        for part in self.parts.iter_mut().filter(|part| owners.contains(&part.shard)) {
            part.batch.scrape = Some(mark);
        }
    }

    fn finish(self) -> Result<Vec<Part>, Failure> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }
        let incarnations = self.incarnations;
        let done = |mut building: Building| {
            if building.batch.series.iter().any(|series| matches!(series, ShardSeries::Known(_))) {
                building.batch.incarnation = incarnations.get(&building.shard).copied().unwrap_or(0);
            }
            let (shard, origins) = (building.shard, building.origins.into());
            Part { shard, batch: Arc::new(building.batch), origins }
        };
        Ok(self.parts.into_iter().map(done).collect())
    }
}

/// The range of `all`; empty when it lies outside.
#[inline]
fn slice<'s, T>(all: &'s [T], range: &std::ops::Range<u32>) -> &'s [T] {
    all.get(range.start as usize..range.end as usize).unwrap_or_default()
}

/// Whether an exemplar's labels are as short as upstream wants them.
fn fits(exemplar: &Exemplar) -> bool {
    let chars: usize =
        exemplar.labels.iter().map(|(name, value)| name.chars().count() + value.chars().count()).sum();
    chars <= MAX_EXEMPLAR_CHARS
}
