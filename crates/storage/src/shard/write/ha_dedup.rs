//! Decides which samples of one HA pair in a batch are stored. They are processed in time order,
//! whichever replica sent them, so the result does not depend on how a relay composed the request.
//!
//! A sample is *covered* if another replica's stored sample makes it redundant. A standby's sample
//! that is newer than its series and not covered is handled as follows:
//!
//! | case | result |
//! |---|---|
//! | the active replica has ended the series or moved on without it | stored |
//! | the sample is overdue, and the active replica is not writing | stored, and the standby becomes active |
//! | the pair writes directly | held: the whole batch is sent again |
//! | the pair is behind a relay | dropped if the standby's next sample is soon enough, and stored otherwise |

use hashbrown::HashSet;
use model::TenantId;
use model::seam::HaReplica;

use super::ha_batch::{PairBatch, ReplicaPart, ReplicaSample, SeriesKey};
use super::ha_churn::{DeferredMarker, FirstSamples};
use super::ha_failed_scrapes::ScrapeOutcomes;
use super::ha_pair::{FAILOVER_MS, PairState};
use super::ha_scrapes::ReplicaHash;
use super::ha_series::Verdict;
use super::lookup::SampleLookup;
use super::planner::PlanContext;

/// How soon after its staleness marker a series may be evicted from the head, in ms. Its samples
/// can then no longer be compared with a standby replica's.
const MIN_EVICTION_DELAY_MS: i64 = 120_000;
/// The number of series whose scrape timestamps a new shard leader compares with the stored ones,
/// to decide whether their sender was the active replica of its HA pair.
const SCHEDULE_VOTES: usize = 32;

/// Signals that an HA replica's sample cannot be decided yet, so the whole batch must be retried
/// later.
pub(super) struct MustWait;

/// Decides which of the samples that one HA pair sent in a batch are stored.
pub(super) struct PairDeduplicator<'a, 'b> {
    context: &'a PlanContext<'a>,
    batch: &'a mut PairBatch<'b>,
    pair: &'a mut PairState,
    first_samples: &'a mut FirstSamples,
    /// A standby replica's samples before this timestamp may belong to series that were already
    /// evicted from the head.
    evicted_before: i64,
    /// The replica and timestamp of each standby scrape that had a sample dropped as a duplicate.
    covered_scrapes: HashSet<(ReplicaHash, i64)>,
}

impl<'a, 'b> PairDeduplicator<'a, 'b> {
    pub(super) fn new(
        context: &'a PlanContext<'a>,
        batch: &'a mut PairBatch<'b>,
        pair: &'a mut PairState,
        first_samples: &'a mut FirstSamples,
    ) -> Self {
        let evicted_before = pair.watermark.saturating_sub(MIN_EVICTION_DELAY_MS);
        Self {
            context,
            batch,
            pair,
            first_samples,
            evicted_before,
            covered_scrapes: HashSet::new(),
        }
    }

    /// Decides for each sample of `parts` (each HA replica's share of the batch) whether it is
    /// stored, and records that in the batch. All `parts` must belong to this HA pair.
    pub(super) fn deduplicate_samples(
        mut self,
        parts: &[ReplicaPart<'b>],
        lookup: &mut SampleLookup<'_>,
    ) -> Result<(), MustWait> {
        let mut samples = self.record_ha_writes_and_collect_samples(parts);
        // Within a scrape, first process the series that already have samples and are not stale,
        // because they show whether the scrape duplicates that of another HA replica.
        samples.sort_by_key(|sample| {
            let is_live = self.batch.series[sample.series]
                .series
                .has_samples_and_is_not_stale();
            (
                sample.timestamp,
                parts.len() > 1 && !self.pair.is_active_replica(&sample.replica.name),
                !is_live,
            )
        });

        for same_timestamp in samples.chunk_by(|a, b| a.timestamp == b.timestamp) {
            let mut scrapes = ScrapeOutcomes::new(same_timestamp);
            for sample in same_timestamp {
                self.deduplicate_sample(sample, &mut scrapes, lookup)?;
            }
        }

        for part in parts {
            let is_active = self.pair.is_active_replica(&part.replica.name);
            for entry in &part.entries {
                let Some(series) = self.batch.ha_series_at_batch_index(*entry) else {
                    continue;
                };
                let is_own = if series.is_empty() {
                    is_active
                } else {
                    series.is_written_by_ha_replica(part.hash)
                };
                self.batch.is_written_by_other[*entry] = !is_own;
            }
        }
        Ok(())
    }

    /// Records which HA replicas wrote in this batch, chooses an active replica if there is none,
    /// and returns the samples of all replicas.
    fn record_ha_writes_and_collect_samples(
        &mut self,
        parts: &[ReplicaPart<'b>],
    ) -> Vec<ReplicaSample<'b>> {
        let now_ms = self.context.now_ms;
        if self.batch.is_relayed {
            self.pair.record_shared_ha_proxy_detected(now_ms);
        }

        let mut by_replica: Vec<_> = parts
            .iter()
            .map(|part| (part.replica, self.batch.samples_sent_by_ha_replica(part)))
            .collect();
        // Order the HA replicas by their first sample: the one that scrapes first creates the
        // series of a new HA pair, so it should become the active replica.
        by_replica.sort_by_cached_key(|(_, samples)| {
            samples
                .iter()
                .map(|sample| sample.timestamp)
                .min()
                .unwrap_or(i64::MAX)
        });

        for (replica, samples) in &by_replica {
            if self.pair.active.is_none() && self.fits_stored_scrape_schedule(samples) {
                self.pair.set_active_replica(&replica.name, now_ms);
            }
            let newest = samples.iter().map(|sample| sample.timestamp).max();
            self.pair
                .record_ha_replica_write(&replica.name, newest.unwrap_or(i64::MIN), now_ms);
        }
        by_replica
            .into_iter()
            .flat_map(|(_, samples)| samples)
            .collect()
    }

    /// Returns whether the timestamps of most `samples` continue the scrape schedule of the stored
    /// samples, and so may come from the HA replica that wrote those.
    fn fits_stored_scrape_schedule(&self, samples: &[ReplicaSample<'_>]) -> bool {
        let votes = samples.iter().filter_map(|sample| {
            self.batch.series[sample.series]
                .series
                .fits_scrape_schedule(sample.timestamp)
        });
        votes
            .take(SCHEDULE_VOTES)
            .map(|vote| if vote { 1 } else { -1 })
            .sum::<i32>()
            >= 0
    }

    fn deduplicate_sample(
        &mut self,
        sample: &ReplicaSample<'b>,
        scrapes: &mut ScrapeOutcomes<'_, 'b>,
        lookup: &mut SampleLookup<'_>,
    ) -> Result<(), MustWait> {
        let head = self.context.head;
        let timestamp = sample.timestamp;
        let is_active = self.pair.is_active_replica(&sample.replica.name);
        if self.is_first_series_sample_in_duplicate_scrape(sample) {
            self.batch.drop_sample(sample);
            return Ok(());
        }

        let listed = &mut self.batch.series[sample.series];
        let is_new = matches!(listed.key, SeriesKey::New(_)) && listed.series.is_empty();
        if is_new && !is_active && timestamp < self.evicted_before {
            self.batch.drop_too_late_sample(sample);
            return Ok(());
        }

        let verdict = listed.series.deduplicate_ha_sample(
            (sample.hash, is_active),
            (timestamp, sample.value),
            head,
            lookup,
        );
        let newest = listed.series.newest;
        let interval = listed.series.scrape_interval_or_longest();
        match verdict {
            // A standby can take over every series without a failover, so check here whether one
            // is due.
            Verdict::Store
                if !is_active
                    && self
                        .pair
                        .is_active_replica_missing(interval, self.context.now_ms) =>
            {
                self.try_fail_over(sample);
            }
            Verdict::Store => {}
            Verdict::EndAt(end) => self.batch.set_staleness_marker_timestamp(sample, end),
            Verdict::Fill if self.batch.order.window.accepts_sample(timestamp, newest) => {
                self.batch.gap_filling_samples += 1
            }
            Verdict::Fill => self.batch.drop_too_late_sample(sample),
            Verdict::Drop => self.drop_duplicate_sample(sample, is_active),
            Verdict::Disputed => self.store_or_defer_staleness_marker(sample, scrapes),
            Verdict::Undecided => return Err(MustWait),
            Verdict::Uncovered if is_active => self.switch_series_to_sending_replica(sample),
            Verdict::Uncovered => return self.store_drop_or_hold_standby_sample(sample, scrapes),
        }
        Ok(())
    }

    /// Returns whether this is a standby replica's first sample of a new or restarted series, in a
    /// scrape whose other samples were dropped as duplicates.
    fn is_first_series_sample_in_duplicate_scrape(&mut self, sample: &ReplicaSample<'_>) -> bool {
        let listed = &self.batch.series[sample.series];
        let identity = (
            sample.hash,
            &self.batch.batch.tenant,
            listed.key,
            listed.series.newest,
        );
        (listed.series.is_empty()
            || listed
                .series
                .does_sample_restart_stale_series(sample.timestamp))
            && self
                .covered_scrapes
                .contains(&(sample.hash, sample.timestamp))
            && self
                .first_samples
                .is_first_sample(identity, sample.timestamp, self.context.now_ms)
    }

    /// Decides whether to store, drop or hold back a standby HA replica's sample that is newer than
    /// all stored samples of its series and duplicates none of them.
    fn store_drop_or_hold_standby_sample(
        &mut self,
        sample: &ReplicaSample<'b>,
        scrapes: &mut ScrapeOutcomes<'_, 'b>,
    ) -> Result<(), MustWait> {
        let series = &self.batch.series[sample.series].series;
        let is_abandoned = series.has_writing_replica_sent_staleness_marker();
        let can_skip = series.can_skip_standby_sample(sample.timestamp);
        let is_disputed = sample.value.is_staleness_marker()
            && series.has_any_replica_scraped_shortly_before(sample.timestamp);
        // The active replica has sent much newer samples, but none for this series.
        let is_left_behind = sample.timestamp + FAILOVER_MS <= self.pair.watermark;
        let may_take_over = is_abandoned || !is_left_behind && self.try_fail_over(sample);
        let is_relayed = self.pair.is_behind_shared_ha_proxy(self.context.now_ms);

        if !may_take_over && !is_relayed && !is_left_behind {
            return Err(MustWait);
        }
        if !may_take_over && is_relayed && can_skip {
            self.drop_duplicate_sample(sample, false);
        } else if is_disputed {
            self.store_or_defer_staleness_marker(sample, scrapes);
        } else {
            self.switch_series_to_sending_replica(sample);
        }
        Ok(())
    }

    /// Handles an HA replica's staleness marker for a series that another replica still scrapes:
    /// stores the marker if the scrape that produced it succeeded, and defers it otherwise.
    fn store_or_defer_staleness_marker(
        &mut self,
        marker: &ReplicaSample<'b>,
        scrapes: &mut ScrapeOutcomes<'_, 'b>,
    ) {
        if scrapes.has_scrape_succeeded(marker, self.batch, self.context.head) {
            return self.switch_series_to_sending_replica(marker);
        }
        let due_ms = self.batch.series[marker.series]
            .series
            .time_before_next_scrape(marker.timestamp);
        self.batch.drop_sample(marker);
        self.defer_staleness_marker(marker, due_ms, marker.timestamp);
    }

    /// Records that the active replica has sent no counterpart to a standby's `sample`. Returns
    /// whether this made the standby the active replica.
    fn try_fail_over(&mut self, sample: &ReplicaSample<'_>) -> bool {
        let has_failed_over = self.pair.fail_over_to_standby_if_overdue(
            &sample.replica.name,
            sample.timestamp,
            self.context.now_ms,
        );
        if has_failed_over {
            self.report_failover(sample.replica);
        }
        has_failed_over
    }

    fn switch_series_to_sending_replica(&mut self, sample: &ReplicaSample<'b>) {
        self.batch.series[sample.series]
            .series
            .switch_writing_ha_replica(sample.hash, sample.timestamp, sample.value);
    }

    fn drop_duplicate_sample(&mut self, sample: &ReplicaSample<'b>, is_active: bool) {
        self.batch.drop_sample(sample);
        if !is_active {
            self.covered_scrapes.insert((sample.hash, sample.timestamp));
        }
        let series = &self.batch.series[sample.series].series;
        if sample.value.is_staleness_marker()
            && sample.timestamp > series.newest
            && series.has_samples_and_is_not_stale()
        {
            // Defer the staleness marker to just before the standby HA replica's next scrape,
            // because a series that replaces this one begins with that scrape.
            let end = series.time_before_next_scrape(sample.timestamp);
            self.defer_staleness_marker(sample, end, end);
        }
    }

    fn defer_staleness_marker(&mut self, sample: &ReplicaSample<'b>, due_ms: i64, timestamp: i64) {
        let listed = &self.batch.series[sample.series];
        let entry = listed.entry;
        let newest = listed.series.newest;
        let marker = DeferredMarker {
            due_ms,
            timestamp,
            reference: 0,
            newest,
            replica: sample.hash,
        };
        self.batch
            .deferred_markers
            .push((&sample.replica.pair, entry, marker));
    }

    fn report_failover(&self, replica: &HaReplica) {
        self.context.metrics.ha_failovers.inc();
        tracing::info!(
            tenant = self.batch.batch.tenant.as_ref().map(TenantId::as_str),
            pair = ?replica.pair,
            from = self.pair.last_failover.as_ref().and_then(|failover| failover.from.as_deref()),
            to = replica.name,
            "HA pair failed over in a shard: the active replica has stopped writing, or lags"
        );
    }
}
