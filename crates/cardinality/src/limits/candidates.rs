//! Finds the series of a batch that must be checked against the limits: new series, and inactive
//! series that the batch would reactivate.

use std::collections::BTreeSet;

use hashbrown::{HashMap, HashSet};
use model::limits::ACTIVE_MS;
use model::seam::{ShardBatch, ShardSeries, WriteOrigin};
use model::{Histogram, Labels, METRIC_NAME, SCRAPE_REPORT_NAMES, TenantId, is_stale};
use parking_lot::Mutex;
use roaring::RoaringTreemap;
use storage::Shard;

use super::failed_scrapes::scrape_key;
use super::origins::SeriesOrigins;
use super::reserves::Reserve;

/// A series that must be checked against the limits, because a batch would create or reactivate it.
#[derive(Debug)]
pub(super) struct Candidate {
    /// The position of the series in the batch.
    pub(super) position: usize,
    pub(super) labels: Labels,
    /// A grouping key shared by all series of one classic histogram or summary.
    pub(super) key: u64,
    pub(super) origin: WriteOrigin,
    /// The previous state of an inactive series that the batch would reactivate, or `None` for a
    /// new series.
    pub(super) reactivated: Option<ReactivatedSeries>,
}

/// An inactive series that is still in memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReactivatedSeries {
    pub(super) series_ref: u64,
    /// The timestamp of the series' newest sample.
    pub(super) last_ms: i64,
}

impl Candidate {
    pub(super) fn reserved_series_quota_category(&self) -> Option<Reserve> {
        Reserve::category_for_series(self.origin, self.labels.metric_name())
    }
}

/// The per-shard series state that every write of a tenant with limits reads. Unlike the shard's
/// series counts (`ShardAccount`), it is never locked during a request to the ledger that tracks
/// the tenants' usage.
#[derive(Debug, Default)]
pub(super) struct KnownSeries {
    /// The shard leader's Raft term at the last recount of the shard's active series.
    pub(super) term: u64,
    /// The refs of the series that were inactive at the last recount of the shard's active series.
    pub(super) inactive: RoaringTreemap,
    pub(super) origins: SeriesOrigins,
    /// The timestamps of recent scrapes that sent this shard no more than the report series (`up`,
    /// `scrape_*`), as failed scrapes do.
    pub(super) empty_scrapes: BTreeSet<i64>,
    /// The refs of the series named `up` that were active at the last recount.
    pub(super) up_series: RoaringTreemap,
    /// Those of `up_series` whose last value from a sender was 0.
    pub(super) down_targets: RoaringTreemap,
    /// The tenants that have used up the series quota reserved for the output of rules. Existing
    /// series that their rules write to keep counting against the tenant's regular limits.
    pub(super) full_reserves: HashSet<TenantId>,
}

/// A batch, with the refs of those of its series that already exist in the shard.
pub(super) struct ResolvedBatch<'a> {
    shard: &'a Shard,
    tenant: &'a TenantId,
    batch: &'a ShardBatch,
    refs: Vec<Option<u64>>,
}

impl<'a> ResolvedBatch<'a> {
    pub(super) fn new(shard: &'a Shard, tenant: &'a TenantId, batch: &'a ShardBatch) -> Self {
        let labelled = batch.series.iter().filter_map(|series| match series {
            ShardSeries::New { labels, .. } => Some(labels),
            ShardSeries::Known(_) => None,
        });
        let mut found = shard
            .lookup_series_refs(tenant, &labelled.collect::<Vec<_>>())
            .into_iter();
        let refs = batch.series.iter().map(|series| match series {
            ShardSeries::New { .. } => found.next().flatten(),
            ShardSeries::Known(reference) => Some(reference.0),
        });
        Self {
            shard,
            tenant,
            batch,
            refs: refs.collect(),
        }
    }

    /// Returns the write origin of the series at `position` in the batch. The scraper appends its
    /// own series (`up`, `scrape_*`) last, so an `up` series earlier in the batch was exposed by
    /// the target and counts as external.
    fn series_write_origin_at(&self, position: usize) -> WriteOrigin {
        match self.batch.origin {
            WriteOrigin::Scrape if position + SCRAPE_REPORT_NAMES.len() < self.refs.len() => {
                WriteOrigin::External
            }
            origin => origin,
        }
    }

    fn existing_series_positions_and_refs(&self) -> impl Iterator<Item = (usize, u64)> {
        self.refs
            .iter()
            .enumerate()
            .filter_map(|(position, reference)| Some((position, (*reference)?)))
    }

    /// Returns the largest histogram of the series at `position`.
    fn largest_histogram(&self, position: usize) -> Option<&Histogram> {
        let end = |position: usize| self.batch.ends.get(position).map_or(0, |it| it.1 as usize);
        let range = position.checked_sub(1).map_or(0, end)..end(position);
        let histograms = self.batch.histograms.get(range)?.iter().map(|it| &*it.1);
        histograms.max_by_key(|it| it.memory_bytes())
    }

    /// Returns the memory in bytes that a new series will need.
    pub(super) fn memory_need(&self, series: &Candidate) -> u64 {
        storage::memory_need_of_series(&series.labels, self.largest_histogram(series.position))
    }

    /// Returns the additional memory in bytes that the existing series will need.
    pub(super) fn memory_need_of_growth(&self) -> u64 {
        if self.batch.histograms.is_empty() {
            return 0;
        }
        let existing = self.existing_series_positions_and_refs();
        let samples =
            existing.filter_map(|(at, series)| Some((series, self.largest_histogram(at)?)));
        self.shard.memory_need_of_growth(samples)
    }

    /// Yields (timestamp, is staleness marker) for each sample of a series that is within the
    /// batch's accepted time range and not before `oldest`.
    fn sample_times_in_accepted_range(
        &self,
        position: usize,
        oldest: i64,
    ) -> impl Iterator<Item = (i64, bool)> {
        let ShardBatch {
            ends,
            samples,
            histograms,
            min_timestamp,
            max_timestamp,
            ..
        } = self.batch;
        let from = position
            .checked_sub(1)
            .and_then(|before| ends.get(before))
            .copied()
            .unwrap_or_default();
        let until = ends.get(position).copied().unwrap_or(from);
        let floats = samples
            .get(from.0 as usize..until.0 as usize)
            .unwrap_or_default()
            .iter();
        let histograms = histograms
            .get(from.1 as usize..until.1 as usize)
            .unwrap_or_default()
            .iter();
        let times = oldest.max(*min_timestamp)..=*max_timestamp;
        floats
            .map(|sample| (sample.timestamp, is_stale(sample.value)))
            .chain(histograms.map(|(timestamp, histogram)| (*timestamp, histogram.is_stale())))
            .filter(move |(timestamp, _)| times.contains(timestamp))
    }

    /// Returns the series that the batch would create, as two lists: those with values, and those
    /// with only staleness markers.
    pub(super) fn find_new_series(&self) -> (Vec<Candidate>, Vec<Candidate>) {
        let mut with_samples = Vec::new();
        let mut with_markers = Vec::new();
        if self.refs.iter().all(Option::is_some) {
            return (with_samples, with_markers);
        }

        let retention_floor = self.shard.retention_cutoff_by_series(self.tenant);
        for (position, (series, reference)) in self.batch.series.iter().zip(&self.refs).enumerate()
        {
            let (ShardSeries::New { labels, key }, None) = (series, reference) else {
                continue;
            };
            let Some(only_markers) = self
                .sample_times_in_accepted_range(position, retention_floor(labels))
                .map(|(_, is_marker)| is_marker)
                .reduce(|a, b| a && b)
            else {
                continue;
            };

            let origin = self.series_write_origin_at(position);
            // Store the staleness markers of an import even for new series without other samples,
            // because the import is later verified sample by sample.
            let is_lone_marker = only_markers && origin != WriteOrigin::Import;
            let list = if is_lone_marker {
                &mut with_markers
            } else {
                &mut with_samples
            };
            list.push(Candidate {
                position,
                labels: labels.clone(),
                key: *key,
                origin,
                reactivated: None,
            });
        }
        (with_samples, with_markers)
    }

    pub(super) fn record_empty_scrape(&self, known: &Mutex<KnownSeries>) {
        if let Some(mark) = self
            .batch
            .scrape
            .filter(|_| self.refs.len() <= SCRAPE_REPORT_NAMES.len())
        {
            known.lock().empty_scrapes.insert(mark.timestamp);
        }
    }

    /// Returns the keys of a sender's scrapes with which a target went down. Only these write
    /// staleness markers.
    pub(super) fn find_first_failed_scrapes(&self, known: &Mutex<KnownSeries>) -> Vec<u64> {
        let mut keys = Vec::new();
        if self.batch.origin != WriteOrigin::External {
            return keys;
        }

        let mut known = known.lock();
        let mut from = 0;
        for (reference, (until, _)) in self.refs.iter().zip(&self.batch.ends) {
            let range = from..*until as usize;
            from = range.end;
            let Some(up) = reference.filter(|series| known.up_series.contains(*series)) else {
                continue;
            };
            for sample in self.batch.samples.get(range).unwrap_or_default() {
                if sample.value != 0.0 {
                    known.down_targets.remove(up);
                } else if known.down_targets.insert(up) {
                    keys.push(scrape_key(self.tenant, sample.timestamp));
                }
            }
        }
        keys
    }

    /// Returns the series whose last sample in the batch is a staleness marker, if they are among
    /// the `candidates` or were written after `since` (ms) and have not ended. Omits those for whose
    /// marker's timestamp `keeps_room` holds.
    pub(super) fn find_ending_series(
        &self,
        candidates: &[&Candidate],
        since: i64,
        keeps_room: impl Fn(i64) -> bool,
    ) -> Vec<Labels> {
        let ShardBatch {
            samples,
            histograms,
            ..
        } = self.batch;
        if !samples.iter().any(|sample| is_stale(sample.value))
            && !histograms.iter().any(|(_, histogram)| histogram.is_stale())
        {
            return Vec::new();
        }

        // A sender may list a series once for each of its samples.
        let mut last_samples = HashMap::new();
        for (position, (series, reference)) in self.batch.series.iter().zip(&self.refs).enumerate()
        {
            let new_labels = match (series, reference) {
                (ShardSeries::New { labels, .. }, None) => Some(labels),
                _ => None,
            };
            let last = last_samples.entry((*reference, new_labels)).or_insert(None);
            *last = self
                .sample_times_in_accepted_range(position, i64::MIN)
                .max()
                .max(*last);
        }

        let candidates: HashSet<_> = candidates.iter().map(|series| &series.labels).collect();
        let inactive_since = |reference, since| {
            self.shard
                .labels_and_last_timestamp_of_inactive_series(self.tenant, &[reference], since)
                .pop()
                .flatten()
        };
        let ending = last_samples
            .into_iter()
            .filter_map(|((reference, new_labels), last)| {
                let (ended_at, _) =
                    last.filter(|(time, is_marker)| *is_marker && !keeps_room(*time))?;
                let Some(reference) = reference else {
                    return new_labels
                        .filter(|labels| candidates.contains(labels))
                        .cloned();
                };
                // No series was written after the end of time, so this finds any series.
                let (labels, last_ms) = inactive_since(reference, i64::MAX)?;
                let has_room =
                    candidates.contains(&labels) || inactive_since(reference, since).is_none();
                (has_room && ended_at > last_ms).then_some(labels)
            });
        ending.collect()
    }

    /// Records that the batch's existing series are written by a rule or by the scraper. Such
    /// series may have been created before this node became leader or before the tenant had limits.
    pub(super) fn record_series_write_origins(&self, known: &Mutex<KnownSeries>) {
        if !matches!(self.batch.origin, WriteOrigin::Rule | WriteOrigin::Scrape) {
            return;
        }
        let mut known = known.lock();
        if self.batch.origin == WriteOrigin::Rule && known.full_reserves.contains(self.tenant) {
            return;
        }

        for (position, reference) in self.existing_series_positions_and_refs() {
            let origin = self.series_write_origin_at(position);
            if origin != WriteOrigin::External {
                known.origins.set_series_origin(reference, origin);
            }
        }
    }

    /// Returns the inactive series that the batch would reactivate. Samples at or before `since`
    /// (milliseconds) do not keep a series active.
    pub(super) fn find_reactivated_series(
        &self,
        known: &Mutex<KnownSeries>,
        term: u64,
        since: i64,
    ) -> Vec<Candidate> {
        let (positions, refs): (Vec<usize>, Vec<u64>) = {
            let known = known.lock();
            self.existing_series_positions_and_refs()
                .filter(|(_, reference)| known.term != term || known.inactive.contains(*reference))
                .unzip()
        };

        let inactive =
            self.shard
                .labels_and_last_timestamp_of_inactive_series(self.tenant, &refs, since);
        let to_candidate =
            |((position, reference), series): ((usize, u64), Option<(Labels, i64)>)| {
                let (labels, last_ms) = series?;
                let (next_ms, _) = self
                    .sample_times_in_accepted_range(position, last_ms.saturating_add(1))
                    .find(|(_, is_marker)| !is_marker)?;

                // Delayed samples (from an outage or a lagging sender) that continue the series without
                // a gap show that it was never inactive.
                let has_ended = || {
                    self.shard
                        .labels_and_last_timestamp_of_inactive_series(
                            self.tenant,
                            &[reference],
                            i64::MIN,
                        )
                        .pop()
                        .flatten()
                        .is_some()
                };
                if next_ms.saturating_sub(last_ms) <= ACTIVE_MS && !has_ended() {
                    return None;
                }

                let key = labels
                    .filter_labels_by_name(|name| ![METRIC_NAME, "le", "quantile"].contains(&name))
                    .hash128() as u64;
                let returning = Some(ReactivatedSeries {
                    series_ref: reference,
                    last_ms,
                });
                Some(Candidate {
                    position,
                    labels,
                    key,
                    origin: self.series_write_origin_at(position),
                    reactivated: returning,
                })
            };

        positions
            .into_iter()
            .zip(refs)
            .zip(inactive)
            .filter_map(to_candidate)
            .collect()
    }
}
