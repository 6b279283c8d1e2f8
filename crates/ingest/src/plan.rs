//! Splits a batch into parts, usually one per shard. Each series goes to the shard that owns its
//! placement key. Cached series are sent as refs, others with their labels.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use model::histogram;
use model::seam::{
    Counts, HaConfig, HaReplica, RejectReason, ShardBatch, ShardSeries, WriteBatch, WriteOrigin,
};
use model::{
    Epoch, Exemplar, Failure, Histogram, Labels, LabelsBuilder, Sample, SeriesRef, ShardId,
};
use topology::{ShardMap, metric_metadata_placement_key, placement_key};

use crate::cache::{CacheHit, CacheUpdate};
use crate::part::{Part, SeriesOrigin};
use crate::report::WriteOutcome;
use crate::scrape_plan::CachedScrapePlan;
use crate::text::format_batch_series;
use crate::{Ingest, Settings, validate};

/// The maximum number of characters in an exemplar's labels, counted as in Prometheus.
const MAX_EXEMPLAR_CHARS: usize = 128;

/// The maximum number of series in one batch to a shard; further series start a new batch. Without
/// this bound the cost would be quadratic in the number of series, because a shard splits a large
/// batch into several log entries and each entry lists all of the batch's existing series.
pub(crate) const MAX_PART_SERIES: usize = 1 << 15;
/// The number of samples at which a new batch to the same shard is started. Batches are bounded
/// because a retry resends a batch from its beginning.
const MAX_PART_SAMPLES: usize = 1 << 18;

impl Ingest {
    /// Splits `batch` into per-shard parts. Invalid data is counted in `outcome` and left out.
    pub(crate) fn split_by_shard(
        &self,
        batch: &WriteBatch,
        settings: &Settings,
        outcome: &mut WriteOutcome,
    ) -> Result<Vec<Part>, Failure> {
        let map = self.map.load_full();
        if let Some(parts) = self.split_scrape_with_cached_routing(batch, settings, &map) {
            return Ok(parts);
        }

        let context = self.fingerprinter.hash_batch_wide_fingerprint_inputs(
            &batch.tenant,
            batch.decode_labels,
            settings.settings_version_for_series_cache_keys(batch),
        );
        let fingerprint = |series: &model::seam::BatchSeries| {
            self.fingerprinter
                .compute_fingerprint(context, batch.raw_label_bytes(series))
        };
        let fingerprints: Vec<u128> = batch.series.iter().map(fingerprint).collect();
        let mut hits = Vec::with_capacity(fingerprints.len());
        let incarnations = {
            let mut cache = self.cache.lock();
            cache.advance_entry_aging_clock(self.clock.monotonic_time());
            let stats = cache.look_up_fingerprints(&fingerprints, map.epoch(), &mut hits);
            self.metrics.record_cache_lookups(&stats, &cache);
            map.all_shards()
                .into_iter()
                .map(|shard| (shard, cache.leader_incarnation_of_cached_series_refs(shard)))
                .collect()
        };

        let now = self.clock.now_ms();
        let mut planner = Planner::new(batch, settings, &map, now, incarnations);
        for (index, hit) in hits.into_iter().enumerate() {
            planner.validate_and_route_series(index as u32, hit, outcome);
        }
        if !planner.newly_dropped_series.is_empty() {
            let mut cache = self.cache.lock();
            for index in &planner.newly_dropped_series {
                cache.insert(&CacheUpdate::for_dropped_series(
                    fingerprints[*index as usize],
                ));
            }
        }
        for replica in planner.undeduplicated_replicas.drain(..) {
            self.unmerged
                .record_ha_replica_seen(&batch.tenant, replica, now);
        }
        planner.route_metric_metadata(&batch.metadata);

        if let Some(mark) = batch.scrape {
            let owners = map.all_shards();
            let touched =
                self.targets
                    .lock()
                    .shards_to_notify_of_scrape(&batch.tenant, mark.target, &owners);
            planner.mark_batches_as_complete_scrape(mark, &touched);
        }

        let parts = planner.into_shard_batches()?;
        if let Some(mark) = batch.scrape
            && let Some(scrape_plan) = CachedScrapePlan::new(batch, mark, settings, &map, &parts)
        {
            self.targets
                .lock()
                .cache_scrape_routing_plan(&batch.tenant, mark.target, scrape_plan);
        }
        Ok(parts)
    }

    /// Splits a scrape by shard with the cached routing plan of its target. Returns `None` unless
    /// the scrape has the same series as the previous one and the plan is still valid.
    fn split_scrape_with_cached_routing(
        &self,
        batch: &WriteBatch,
        settings: &Settings,
        map: &Arc<ShardMap>,
    ) -> Option<Vec<Part>> {
        let mark = batch.scrape?;
        let scrape_plan = self
            .targets
            .lock()
            .cached_scrape_routing_plan(&batch.tenant, mark.target)?;
        let parts =
            scrape_plan.split_scrape_by_shard(batch, mark, settings, map, self.clock.now_ms())?;
        {
            let cache = self.cache.lock();
            if parts.iter().any(|part| {
                cache.leader_incarnation_of_cached_series_refs(part.shard) != part.batch.incarnation
            }) {
                return None;
            }
        }
        self.metrics
            .count_predicted_series_lookups(batch.series.len());
        Some(parts)
    }

    /// Splits `part` again by the current shard map.
    pub(crate) fn reroute_shard_batch(
        &self,
        batch: &WriteBatch,
        settings: &Settings,
        part: &Part,
    ) -> Result<Vec<Part>, Failure> {
        let map = self.map.load_full();
        let now = self.clock.now_ms();
        let mut planner = Planner::new(batch, settings, &map, now, HashMap::new());

        let old = &part.batch;
        let mut start = (0, 0);
        // The exemplars are sorted by series index, so one pass assigns them to their series.
        let mut all_exemplars = old.exemplars.iter().peekable();
        for (index, (origin, series)) in part.origins.iter().zip(&old.series).enumerate() {
            let end = old
                .ends
                .get(index)
                .map_or((0, 0), |end| (end.0 as usize, end.1 as usize));
            let series_exemplars = std::iter::from_fn(|| {
                all_exemplars.next_if(|(series, _)| *series as usize == index)
            });
            let exemplars: Vec<Exemplar> = series_exemplars
                .map(|(_, exemplar)| exemplar.clone())
                .collect();
            let labels = match series {
                ShardSeries::New { labels, .. } => Some(labels.clone()),
                ShardSeries::Known(_) => None,
            };

            planner.route_series(SeriesToRoute {
                series_index: origin.series,
                placement_key: origin.key,
                cached: None,
                labels,
                samples: &old.samples[start.0..end.0],
                starts: old.starts.get(start.0..end.0).unwrap_or_default(),
                histograms: &old.histograms[start.1..end.1],
                histogram_starts: old.histogram_starts.get(start.1..end.1).unwrap_or_default(),
                exemplars: &exemplars,
                untracked: old.untracked.get(index).copied().unwrap_or(false),
                replica: old.replicas.get(index).cloned().flatten(),
            });
            start = end;
        }

        planner.route_metric_metadata(&old.metadata);
        // The children of the part's shard get no other part of the scrape, so theirs are complete.
        // That does not hold for the shards that replace those of a placeholder map.
        let keys = (part.map.keys_of_shard(part.shard)).filter(|_| old.epoch > Epoch(0));
        if let Some((mark, (first, last))) = old.scrape.zip(keys) {
            planner.mark_batches_as_complete_scrape(mark, &map.shards_in_key_range(first, last));
        }
        for builder in &mut planner.parts {
            builder.batch.is_relayed = old.is_relayed;
        }
        planner.into_shard_batches()
    }
}

/// Decodes the labels of series `index` of `batch`, which has passed validation before.
pub(crate) fn decode_accepted_labels(
    batch: &WriteBatch,
    settings: &Settings,
    index: u32,
) -> Result<Labels, Failure> {
    let series = batch.series.get(index as usize);
    let bytes = series
        .map(|series| batch.label_bytes(series))
        .unwrap_or_default();
    let invalid = |reason: String| Failure::internal(format!("invalid cached series: {reason}"));
    let labels = validate::decode_labels(&bytes, batch.decode_labels, &mut LabelsBuilder::new())
        .map_err(|rejection| invalid(rejection.text))?;
    settings
        .stored_labels(batch, labels)
        .map_err(|error| invalid(error.to_string()))?
        .ok_or_else(|| invalid("relabelling drops it".into()))
}

/// The labels under which a series is stored, and the HA replica that sent it.
type ValidSeries = (Labels, Option<Arc<HaReplica>>);

/// A series of a write batch with its samples, to be routed to a shard.
struct SeriesToRoute<'a> {
    series_index: u32,
    placement_key: u64,
    cached: Option<CachedSeries>,
    labels: Option<Labels>,
    samples: &'a [Sample],
    starts: &'a [i64],
    histograms: &'a [(i64, Arc<Histogram>)],
    histogram_starts: &'a [i64],
    exemplars: &'a [Exemplar],
    untracked: bool,
    replica: Option<Arc<HaReplica>>,
}

/// The shard and series ref of a series, as found in the series cache.
#[derive(Clone, Copy)]
struct CachedSeries {
    shard: ShardId,
    is_shard_current: bool,
    series_ref: Option<SeriesRef>,
    labels_hash: u128,
}

struct Planner<'a> {
    batch: &'a WriteBatch,
    settings: &'a Settings,
    /// The HA settings of the batch's tenant.
    ha: Cow<'a, HaConfig>,
    map: &'a Arc<ShardMap>,
    incarnations: HashMap<ShardId, u64>,
    timestamp_bounds: (i64, i64),
    /// The limit on the buckets of a histogram; 0 if there is none.
    max_buckets: u64,
    parts: Vec<PartBuilder>,
    /// The index in `parts` of the most recently used per-shard batch.
    last_part: usize,
    builder: LabelsBuilder,
    /// The HA replica of the last uncached series, which the next such series most likely shares.
    last_replica: Option<Arc<HaReplica>>,
    /// The replicas of Prometheus HA pairs that sent new series while deduplication is off.
    undeduplicated_replicas: Vec<HaReplica>,
    /// The indexes of the uncached series that relabelling dropped.
    newly_dropped_series: Vec<u32>,
    failure: Option<Failure>,
}

struct PartBuilder {
    shard: ShardId,
    batch: ShardBatch,
    origins: Vec<SeriesOrigin>,
}

impl<'a> Planner<'a> {
    fn new(
        batch: &'a WriteBatch,
        settings: &'a Settings,
        map: &'a Arc<ShardMap>,
        now: i64,
        incarnations: HashMap<ShardId, u64>,
    ) -> Self {
        Self {
            batch,
            settings,
            ha: settings.ha_config_for(&batch.tenant),
            map,
            incarnations,
            timestamp_bounds: settings.limits.timestamp_bounds(now),
            max_buckets: match batch.effective_write_origin() {
                WriteOrigin::External | WriteOrigin::Scrape => {
                    (settings.tenants.for_tenant(batch.tenant.as_str()))
                        .max_native_histogram_buckets
                }
                WriteOrigin::Rule | WriteOrigin::Import => 0,
            },
            parts: Vec::new(),
            last_part: 0,
            builder: LabelsBuilder::new(),
            last_replica: None,
            undeduplicated_replicas: Vec::new(),
            newly_dropped_series: Vec::new(),
            failure: None,
        }
    }

    /// Validates and routes series `index` of the batch.
    fn validate_and_route_series(
        &mut self,
        index: u32,
        hit: Option<CacheHit>,
        outcome: &mut WriteOutcome,
    ) {
        let batch = self.batch;
        let series = &batch.series[index as usize];
        let samples = subslice_or_empty_if_out_of_bounds(&batch.samples, &series.samples);
        let mut histograms =
            subslice_or_empty_if_out_of_bounds(&batch.histograms, &series.histograms);
        let mut histogram_starts =
            subslice_or_empty_if_out_of_bounds(&batch.histogram_starts, &series.histograms);
        let mut exemplars = subslice_or_empty_if_out_of_bounds(&batch.exemplars, &series.exemplars);
        let counts = Counts {
            samples: samples.len() as u64,
            histograms: histograms.len() as u64,
            exemplars: exemplars.len() as u64,
        };
        let sample_count = counts.samples + counts.histograms + counts.exemplars;
        // A scrape lists a series without samples so that the shard does not mark it stale.
        if sample_count == 0 && batch.scrape.is_none() {
            return;
        }

        let (placement_key, cached, labels, replica) = match hit {
            Some(hit) if hit.is_dropped_by_relabeling() => {
                outcome.dropped += counts;
                return;
            }
            Some(hit) => {
                let cached = CachedSeries {
                    shard: hit.shard,
                    is_shard_current: hit.is_shard_current,
                    series_ref: hit.series_ref,
                    labels_hash: hit.labels_hash,
                };
                (hit.key, Some(cached), None, hit.replica)
            }
            None => match self.relabel_and_validate_series(&batch.label_bytes(series)) {
                Ok(Some((labels, replica))) => {
                    let key = placement_key(&batch.tenant, &labels);
                    (key, None, Some(labels), replica)
                }
                Ok(None) => {
                    outcome.dropped += counts;
                    self.newly_dropped_series.push(index);
                    return;
                }
                Err(rejection) => {
                    let rejected = (index, 0, rejection.reason);
                    outcome.record_rejection(rejected, sample_count, || rejection.text);
                    return;
                }
            },
        };

        let (valid_histograms, valid_exemplars);
        if histograms.iter().any(|(_, h)| {
            histogram::needs_histogram_resolution_reduction(h, self.max_buckets)
                || histogram::find_histogram_validation_error(h).is_some()
        }) {
            valid_histograms =
                self.filter_valid_histograms(index, histograms, histogram_starts, outcome);
            (histograms, histogram_starts) = (&valid_histograms.0, &valid_histograms.1);
        }
        if !exemplars.is_empty() && !exemplars.iter().all(is_within_exemplar_limit) {
            valid_exemplars = self.filter_valid_exemplars(index, exemplars, outcome);
            exemplars = &valid_exemplars;
        }

        self.route_series(SeriesToRoute {
            series_index: index,
            placement_key,
            cached,
            labels,
            samples,
            starts: subslice_or_empty_if_out_of_bounds(&batch.starts, &series.samples),
            histograms,
            histogram_starts,
            exemplars,
            untracked: series.untracked,
            replica,
        });
    }

    /// Decodes, relabels and validates the label bytes of a series. Returns `None` if relabelling
    /// drops the series.
    fn relabel_and_validate_series(
        &mut self,
        bytes: &[u8],
    ) -> Result<Option<ValidSeries>, validate::Rejection> {
        let batch = self.batch;
        let mut labels = validate::decode_labels(bytes, batch.decode_labels, &mut self.builder)?;
        let replica = self.resolve_ha_replica(&labels);
        if replica.is_some() {
            labels = self.ha.without_replica_labels(&labels);
        }
        let relabelled = batch
            .relabel_series(labels)
            .map_err(|error| validate::invalid_labels_rejection(&error, &self.builder))?;
        let Some(labels) = relabelled else {
            return Ok(None);
        };

        validate::check_label_names(&labels)?;
        let limits = self.settings.tenants.for_tenant(batch.tenant.as_str());
        validate::check_label_limits(&labels, limits, batch.origin)?;
        Ok(Some((labels, replica)))
    }

    /// Returns the HA replica that sent a series, if the series is to be deduplicated. If
    /// deduplication is off, only records the replica.
    fn resolve_ha_replica(&mut self, labels: &Labels) -> Option<Arc<HaReplica>> {
        let replica = Settings::may_have_ha_replicas(self.batch)
            .then(|| self.ha.ha_replica_of_series(labels))??;
        if !self.ha.enabled {
            if self.undeduplicated_replicas.last() != Some(&replica) {
                self.undeduplicated_replicas.push(replica);
            }
            return None;
        }
        if self.last_replica.as_deref() != Some(&replica) {
            self.last_replica = Some(Arc::new(replica));
        }
        self.last_replica.clone()
    }

    /// Returns the valid histograms and their start timestamps. Histograms whose schema is too high
    /// to store, or that have too many buckets, are reduced in resolution.
    fn filter_valid_histograms(
        &self,
        index: u32,
        histograms: &[(i64, Arc<Histogram>)],
        starts: &[i64],
        outcome: &mut WriteOutcome,
    ) -> (Vec<(i64, Arc<Histogram>)>, Vec<i64>) {
        let mut valid = Vec::with_capacity(histograms.len());
        let mut valid_starts = Vec::with_capacity(starts.len());
        for (position, (timestamp, histogram)) in histograms.iter().enumerate() {
            let limit = self.max_buckets;
            let kept = match histogram::find_histogram_validation_error(histogram) {
                Some(problem) => Err(problem.to_owned()),
                None if histogram::needs_histogram_resolution_reduction(histogram, limit) => {
                    let reduced = histogram::reduce_histogram_for_storage(histogram, limit);
                    outcome.reduced_histograms += u64::from(reduced.is_some());
                    reduced.map(Arc::new).ok_or_else(|| {
                        format!(
                            "cannot be reduced to {limit} buckets (max_native_histogram_buckets)"
                        )
                    })
                }
                None => Ok(Arc::clone(histogram)),
            };
            match kept {
                Ok(kept) => valid.push((*timestamp, kept)),
                Err(problem) => {
                    let rejected = (index, *timestamp, RejectReason::InvalidHistogram);
                    outcome.record_rejection(rejected, 1, || {
                        let series = format_batch_series(self.batch, index);
                        format!("histogram at {timestamp} of {series} {problem}")
                    });
                    continue;
                }
            }
            valid_starts.extend(starts.get(position));
        }
        (valid, valid_starts)
    }

    fn filter_valid_exemplars(
        &self,
        index: u32,
        exemplars: &[Exemplar],
        outcome: &mut WriteOutcome,
    ) -> Vec<Exemplar> {
        let mut valid = Vec::with_capacity(exemplars.len());
        for exemplar in exemplars {
            if is_within_exemplar_limit(exemplar) {
                valid.push(exemplar.clone());
            } else {
                let rejected = (index, exemplar.timestamp, RejectReason::ExemplarLabels);
                outcome.record_rejection(rejected, 1, || {
                    let series = format_batch_series(self.batch, index);
                    format!("exemplar of {series} has labels of more than {MAX_EXEMPLAR_CHARS} characters")
                });
            }
        }
        valid
    }

    /// Adds a series to the batch for its shard.
    fn route_series(&mut self, item: SeriesToRoute<'_>) {
        let shard = match item.cached {
            Some(known) if known.is_shard_current => known.shard,
            _ => self.map.shard_for_key(item.placement_key),
        };
        let known = item
            .cached
            .filter(|known| known.shard == shard)
            .and_then(|known| Some((known.series_ref?, known.labels_hash)));
        let (series, labels_hash) = match (known, item.labels) {
            (Some((series_ref, labels_hash)), _) => (ShardSeries::Known(series_ref), labels_hash),
            (None, Some(labels)) => (
                ShardSeries::New {
                    labels,
                    key: item.placement_key,
                },
                0,
            ),
            (None, None) => {
                match decode_accepted_labels(self.batch, self.settings, item.series_index) {
                    Ok(labels) => (
                        ShardSeries::New {
                            labels,
                            key: item.placement_key,
                        },
                        0,
                    ),
                    Err(failure) => {
                        self.failure.get_or_insert(failure);
                        return;
                    }
                }
            }
        };

        let part = self.get_or_create_shard_batch(shard);
        let index = part.batch.series.len() as u32;
        if item.untracked || !part.batch.untracked.is_empty() {
            part.batch.untracked.resize(index as usize, false);
            part.batch.untracked.push(item.untracked);
        }
        if item.replica.is_some() || !part.batch.replicas.is_empty() {
            part.batch.replicas.resize(index as usize, None);
            part.batch.replicas.push(item.replica);
        }

        part.batch.series.push(series);
        part.batch.known_series_checksum ^= labels_hash;
        part.batch.samples.extend_from_slice(item.samples);
        part.batch.starts.extend_from_slice(item.starts);
        part.batch.histograms.extend_from_slice(item.histograms);
        part.batch
            .histogram_starts
            .extend_from_slice(item.histogram_starts);
        // Senders may order a histogram's exemplars by bucket, which must not make them late.
        let exemplars = &mut part.batch.exemplars;
        let first = exemplars.len();
        exemplars.extend(
            item.exemplars
                .iter()
                .map(|exemplar| (index, exemplar.clone())),
        );
        exemplars[first..].sort_by_key(|(_, exemplar)| exemplar.timestamp);
        part.batch.ends.push((
            part.batch.samples.len() as u32,
            part.batch.histograms.len() as u32,
        ));

        part.origins.push(SeriesOrigin {
            key: item.placement_key,
            series: item.series_index,
        });
    }

    fn get_or_create_shard_batch(&mut self, shard: ShardId) -> &mut PartBuilder {
        // A scrape is never split into several batches for one shard, because series missing from a
        // batch would get staleness markers.
        let is_scrape = self.batch.scrape.is_some();
        let has_capacity = |part: &ShardBatch| {
            part.series.len() < MAX_PART_SERIES
                && part.samples.len() + part.histograms.len() < MAX_PART_SAMPLES
        };
        let is_open =
            |part: &PartBuilder| part.shard == shard && (is_scrape || has_capacity(&part.batch));

        if !self.parts.get(self.last_part).is_some_and(is_open) {
            self.last_part = match self.parts.iter().rposition(is_open) {
                Some(index) => index,
                None => {
                    // Preallocate for an even distribution of the series over the shards.
                    let expected_series = self.batch.series.len() / self.map.key_ranges().len() + 1;
                    let expected_series = expected_series.min(MAX_PART_SERIES);
                    self.parts.push(PartBuilder {
                        shard,
                        batch: ShardBatch {
                            tenant: Some(self.batch.tenant.clone()),
                            epoch: self.map.epoch(),
                            series: Vec::with_capacity(expected_series),
                            ends: Vec::with_capacity(expected_series),
                            samples: Vec::with_capacity(expected_series),
                            min_timestamp: self.timestamp_bounds.0,
                            max_timestamp: self.timestamp_bounds.1,
                            token: self.batch.token,
                            is_delta: self.batch.is_delta,
                            origin: self.batch.effective_write_origin(),
                            ..ShardBatch::default()
                        },
                        origins: Vec::with_capacity(expected_series),
                    });
                    self.parts.len() - 1
                }
            };
        }
        &mut self.parts[self.last_part]
    }

    /// Routes each metadata entry to the shard that owns its metric family.
    fn route_metric_metadata(&mut self, entries: &[model::MetricMetadata]) {
        for entry in entries.iter().filter(|entry| !entry.family.is_empty()) {
            let key = metric_metadata_placement_key(&self.batch.tenant, &entry.family);
            let shard = self.map.shard_for_key(key);
            self.get_or_create_shard_batch(shard)
                .batch
                .metadata
                .push(entry.clone());
        }
    }

    /// Marks the batches as a complete scrape, so that their shards write staleness markers for
    /// missing series. First creates an empty batch for each shard in `touched` (the shards that may
    /// hold earlier series of the target) that has no batch yet.
    fn mark_batches_as_complete_scrape(
        &mut self,
        mark: model::seam::ScrapeMark,
        touched: &[ShardId],
    ) {
        for shard in touched {
            self.get_or_create_shard_batch(*shard);
        }
        for part in &mut self.parts {
            part.batch.scrape = Some(mark);
        }
    }

    fn into_shard_batches(self) -> Result<Vec<Part>, Failure> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }

        let incarnations = self.incarnations;
        let into_part = |mut builder: PartBuilder| {
            if builder
                .batch
                .series
                .iter()
                .any(|series| matches!(series, ShardSeries::Known(_)))
            {
                builder.batch.incarnation = incarnations.get(&builder.shard).copied().unwrap_or(0);
            }
            let shard = builder.shard;
            let origins = builder.origins.into();
            Part {
                shard,
                map: Arc::clone(self.map),
                batch: Arc::new(builder.batch),
                origins,
            }
        };
        Ok(self.parts.into_iter().map(into_part).collect())
    }
}

/// Returns `range` of `items`, or an empty slice if it is out of bounds.
#[inline]
fn subslice_or_empty_if_out_of_bounds<'s, T>(
    items: &'s [T],
    range: &std::ops::Range<u32>,
) -> &'s [T] {
    items
        .get(range.start as usize..range.end as usize)
        .unwrap_or_default()
}

/// Whether an exemplar's labels are within Prometheus's length limit.
fn is_within_exemplar_limit(exemplar: &Exemplar) -> bool {
    let chars: usize = exemplar
        .labels
        .iter()
        .map(|(name, value)| name.chars().count() + value.chars().count())
        .sum();
    chars <= MAX_EXEMPLAR_CHARS
}
