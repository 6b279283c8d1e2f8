//! Plans the write of a batch with series from HA pairs of Prometheus servers: drops the samples
//! that duplicate the other server's, and plans the rest like any other write.
//!
//! If one sample has to wait for the active replica, the whole batch is rejected and its router
//! sends it again. The sender gets no response meanwhile, so its WAL is the buffer from which a
//! failover continues. Dropped samples never reach the log. [`super::ha_dedup`] decides which
//! samples wait; those that come through a relay do not.

use hashbrown::HashMap;
use model::seam::{HaPairStatus, ShardBatch, ShardSeries, ShardWriteError};
use model::{Labels, STALE_NAN_BITS, Sample, SeriesRef, ShardId, TenantId};

use super::ha_batch::{PairBatch, SeriesKey, group_batch_series_by_ha_pair};
use super::ha_churn::{DeferredMarker, FirstSamples};
use super::ha_dedup::PairDeduplicator;
use super::ha_pair::{FAILOVER_MS, PairState};
use super::ha_series::{PairSeries, SeriesState};
use super::lookup::SampleLookup;
use super::plan_order::{BatchOrder, SampleValue};
use super::planner::{PendingBatch, PlanContext, Planner, Resolved};
use crate::entry::SlotId;

/// The time without writes after which the state of an HA pair is dropped, in ms.
const PAIR_EXPIRY_MS: i64 = 24 * 3_600_000;
/// How many deferred staleness markers of HA pairs may be appended to a write batch, beyond one per
/// series in that batch. The limit keeps them from enlarging the batch's Raft log entry much.
const EXTRA_MARKERS: usize = 100;
/// The minimum time between two warnings about dropped samples of a lagging HA replica, in ms.
const LOG_INTERVAL_MS: i64 = 60_000;

/// The leader's deduplication state for all HA pairs of a shard.
#[derive(Debug, Default)]
pub(in crate::shard) struct Pairs {
    /// The deduplication state of each HA pair, with a number that identifies the period of shard
    /// leadership in which it was last used.
    pairs: HashMap<(TenantId, Labels), (u64, PairState)>,
    /// The HA deduplication state of each series, indexed by its source (target) and then by its
    /// slot within that source.
    series: Vec<Vec<SeriesState>>,
    first_samples: FirstSamples,
    /// When the last warning about dropped samples of a lagging HA replica was logged, in ms.
    logged_ms: Option<i64>,
}

impl Pairs {
    /// Drops the HA deduplication state of all series, because it reflects planned writes that may
    /// never be applied.
    pub(in crate::shard) fn clear_series_dedup_states(&mut self) {
        self.series = Vec::new();
    }

    pub(in crate::shard) fn ha_pair_statuses(
        &self,
        shard: ShardId,
        now_ms: i64,
    ) -> Vec<HaPairStatus> {
        let pairs = self
            .pairs
            .iter()
            .filter(|(_, (_, state))| has_ha_pair_written_recently(state, now_ms));
        pairs
            .map(|((tenant, pair), (_, state))| HaPairStatus {
                tenant: tenant.clone(),
                pair: pair.clone(),
                shard: Some(shard),
                active: state.active.clone(),
                replicas: state.replicas.clone(),
                last_failover: state.last_failover.clone(),
            })
            .collect()
    }

    /// Removes and returns the state of an HA pair, creating it if the pair is new. The caller puts
    /// it back after use.
    fn take_ha_pair_state(
        &mut self,
        key: &(TenantId, Labels),
        incarnation: u64,
        now_ms: i64,
    ) -> PairState {
        let Some((used_in, mut state)) = self.pairs.remove(key) else {
            if self.pairs.len().is_power_of_two() {
                self.pairs
                    .retain(|_, (_, state)| has_ha_pair_written_recently(state, now_ms));
            }
            return PairState::new(now_ms);
        };
        if used_in != incarnation {
            state.reset_active_replica(now_ms);
        }
        state
    }

    /// Stores the per-series HA deduplication states and the deferred staleness markers of a batch
    /// whose write has been planned.
    fn save_batch_dedup_state(
        &mut self,
        tenant: &TenantId,
        batch: &PairBatch<'_>,
        planned: &PendingBatch,
    ) {
        for (entry, state) in batch.series_deduplication_states() {
            if let Some(Some(slot_id)) = planned.slots.get(entry) {
                self.set_series_dedup_state(*slot_id, state);
            }
        }
        for (pair, entry, marker) in &batch.deferred_markers {
            if let Some(Some(reference)) = planned.report.refs.get(*entry)
                && let Some((_, pair)) = self.pairs.get_mut(&(tenant.clone(), (*pair).clone()))
            {
                pair.markers.insert(DeferredMarker {
                    reference: reference.0,
                    ..*marker
                });
            }
        }
    }

    fn series_dedup_state(&self, (source, slot): SlotId) -> SeriesState {
        let slots = self.series.get(source as usize);
        slots
            .and_then(|slots| slots.get(slot as usize))
            .copied()
            .unwrap_or_default()
    }

    fn set_series_dedup_state(&mut self, (source, slot): SlotId, state: SeriesState) {
        let source = source as usize;
        let slot = slot as usize;
        if self.series.len() <= source {
            self.series.resize_with(source + 1, Vec::new);
        }
        if self.series[source].len() <= slot {
            self.series[source].resize(slot + 1, SeriesState::default());
        }
        self.series[source][slot] = state;
    }
}

fn has_ha_pair_written_recently(state: &PairState, now_ms: i64) -> bool {
    now_ms.saturating_sub(state.last_seen_ms()) < PAIR_EXPIRY_MS
}

impl Planner {
    /// Deduplicates a batch with series of HA pairs, and plans the remaining samples with
    /// [`Planner::add_batch_to_planned_entry`].
    pub(in crate::shard) fn deduplicate_and_plan_ha_batch(
        &mut self,
        context: &mut PlanContext<'_>,
        batch: &ShardBatch,
        lookup: &mut SampleLookup<'_>,
    ) -> Result<(PendingBatch, bool), ShardWriteError> {
        let Some(tenant) = &batch.tenant else {
            return self.add_batch_to_planned_entry(context, batch, lookup);
        };
        let resolved = self.look_up_batch_series(
            context.head,
            batch,
            tenant,
            context.head.find_tenant(tenant.as_str()),
        )?;
        let order = BatchOrder::new(context, batch, tenant);
        let mut dedup = PairBatch::new(batch, resolved, order, |position, resolved, key| {
            let slot_id = resolved.slot_id();
            let is_applied = matches!(resolved, Resolved::Known { .. });
            let state = slot_id
                .map(|slot_id| self.pairs.series_dedup_state(slot_id))
                .unwrap_or_default();
            PairSeries::new(
                (key, state),
                &self.sample_ordering_state_for_series(context, position, slot_id, is_applied),
                context.head,
                lookup,
            )
        });

        // Process all HA pairs even if one has to wait for its active replica, so that their
        // failover timeouts run concurrently.
        let mut is_decided = true;
        for parts in group_batch_series_by_ha_pair(batch) {
            let key = (tenant.clone(), parts[0].replica.pair.clone());
            let mut pair = self
                .pairs
                .take_ha_pair_state(&key, self.incarnation, context.now_ms);
            let deduplicator = PairDeduplicator::new(
                context,
                &mut dedup,
                &mut pair,
                &mut self.pairs.first_samples,
            );
            is_decided &= deduplicator.deduplicate_samples(&parts, lookup).is_ok();
            self.pairs.pairs.insert(key, (self.incarnation, pair));
        }
        if !is_decided {
            return Err(ShardWriteError::NotCovered);
        }

        let (kept, dropped) = dedup.deduplicated_batch();
        context.is_filling_ha_gaps = dedup.gap_filling_samples > 0;
        let planned =
            self.add_batch_to_planned_entry(context, kept.as_ref().unwrap_or(batch), lookup);
        context.is_filling_ha_gaps = false;
        let (mut pending, is_in_entry) = planned?;
        self.pairs.save_batch_dedup_state(tenant, &dedup, &pending);

        let metrics = context.metrics;
        metrics
            .ha_deduplicated
            .inc_by(dropped.samples + dropped.histograms - dedup.too_late_samples);
        metrics.ha_filled.inc_by(dedup.gap_filling_samples);
        metrics.ha_too_late.inc_by(dedup.too_late_samples);
        if dedup.too_late_samples > 0
            && self
                .pairs
                .logged_ms
                .is_none_or(|at| context.now_ms - at >= LOG_INTERVAL_MS)
        {
            self.pairs.logged_ms = Some(context.now_ms);
            log_too_late_samples(batch, dedup.too_late_samples);
        }

        pending.deduplicated = dropped;
        if !is_in_entry {
            pending.report.written += dropped;
        }
        Ok((pending, is_in_entry))
    }

    /// Plans, as a separate batch, the deferred staleness markers that are due for the HA pairs in
    /// the `preceding` batch. A marker is written only if its series has received no further
    /// sample.
    pub(super) fn plan_deferred_staleness_markers(
        &mut self,
        context: &mut PlanContext<'_>,
        preceding: &ShardBatch,
        lookup: &mut SampleLookup<'_>,
    ) -> Option<PendingBatch> {
        let head = context.head;
        let tenant = preceding.tenant.as_ref()?;
        let mut due_markers = Vec::new();
        for replica in preceding
            .replicas
            .chunk_by(|a, b| a == b)
            .filter_map(|run| run[0].as_ref())
        {
            let Some((_, pair)) = self
                .pairs
                .pairs
                .get_mut(&(tenant.clone(), replica.pair.clone()))
            else {
                continue;
            };
            let markers = std::iter::from_fn(|| {
                pair.markers
                    .pop_due_staleness_marker(pair.watermark.saturating_sub(FAILOVER_MS))
            });
            due_markers
                .extend(markers.take(preceding.series.len() + EXTRA_MARKERS - due_markers.len()));
        }

        let mut batch = ShardBatch::default();
        for DeferredMarker {
            timestamp,
            reference,
            newest,
            replica,
            ..
        } in due_markers
        {
            let Some(sid) = head.series.find_active_by_ref(reference) else {
                continue;
            };
            let slot_id = head.series.series_location_in_head(sid);
            let order = self.sample_ordering_state_for_series(context, 0, Some(slot_id), true);
            let key_and_state = (
                SeriesKey::Slot(slot_id),
                self.pairs.series_dedup_state(slot_id),
            );
            let mut series = PairSeries::new(key_and_state, &order, head, lookup);
            if series.newest == newest
                && series.has_samples_and_is_not_stale()
                && !series.has_any_replica_scraped_after(timestamp)
            {
                series.switch_writing_ha_replica(
                    replica,
                    timestamp,
                    SampleValue::Float(STALE_NAN_BITS),
                );
                self.pairs.set_series_dedup_state(slot_id, series.state);
                batch.known_series_checksum ^= head.series.labels_hash128(sid);
                batch.series.push(ShardSeries::Known(SeriesRef(reference)));
                batch.samples.push(Sample {
                    timestamp,
                    value: f64::from_bits(STALE_NAN_BITS),
                });
                batch.ends.push((batch.samples.len() as u32, 0));
            }
        }
        if batch.series.is_empty() {
            return None;
        }

        (batch.tenant, batch.epoch, batch.incarnation) =
            (Some(tenant.clone()), preceding.epoch, self.incarnation);
        (batch.min_timestamp, batch.max_timestamp) =
            (preceding.min_timestamp, preceding.max_timestamp);
        match self.add_batch_to_planned_entry(context, &batch, lookup) {
            Ok((planned, is_in_entry)) => is_in_entry.then_some(planned),
            Err(error) => {
                tracing::warn!(%tenant, ?error, "failed to store the deferred staleness markers of an HA pair");
                self.pairs.clear_series_dedup_states();
                None
            }
        }
    }
}

fn log_too_late_samples(batch: &ShardBatch, samples: u64) {
    tracing::warn!(
        tenant = batch.tenant.as_ref().map(TenantId::as_str),
        replica = ?batch.replicas.iter().flatten().next(),
        samples,
        "dropped samples of a lagging HA replica that are too old to fill a gap; \
         isobar_ha_too_late_samples_total counts all of them"
    );
}
