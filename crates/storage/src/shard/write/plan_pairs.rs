//! Plans a batch with series of HA pairs: drops the samples that another replica has covered, and plans the rest as usual.
//!
//! If one sample has to wait for the active replica, the whole batch is refused and its router sends it again. The sender
//! has no response meanwhile, so its WAL is the buffer from which a failover continues. Dropped samples never reach the log.
//! [`super::ha_judge`] decides which samples wait; those that come through a relay do not.

use hashbrown::HashMap;
use model::seam::{HaPairStatus, ShardBatch, ShardSeries, ShardWriteError};
use model::{Labels, STALE_NAN_BITS, Sample, SeriesRef, ShardId, TenantId};

use super::ha_batch::{PairBatch, SeriesKey, parts_by_pair};
use super::ha_churn::{DeferredMarker, FirstSamples};
use super::ha_judge::PairJudge;
use super::ha_pair::{FAILOVER_MS, PairState};
use super::ha_series::{PairSeries, SeriesState};
use super::lookup::SampleLookup;
use super::plan_order::{BatchOrder, Candidate};
use super::planner::{PendingBatch, PlanWork, Planner, Resolved};
use crate::entry::SlotId;

/// A pair that has not written for so long is forgotten, ms.
const FORGET_MS: i64 = 24 * 3_600_000;
/// Deferred markers that follow a batch beyond one for each of its series, so that they add little to its entry.
const EXTRA_MARKERS: usize = 100;
/// Shortest time between two log lines about dropped samples, ms.
const LOG_INTERVAL_MS: i64 = 60_000;

/// What a leader remembers of HA pairs.
#[derive(Debug, Default)]
pub(in crate::shard) struct Pairs {
    /// With the incarnation of the planner that used each last.
    pairs: HashMap<(TenantId, Labels), (u64, PairState)>,
    /// By source and slot.
    series: Vec<Vec<SeriesState>>,
    firsts: FirstSamples,
    /// When dropped samples were last logged.
    logged_ms: Option<i64>,
}

impl Pairs {
    /// Forgets what planned samples have changed, because they may not be applied.
    pub(in crate::shard) fn forget_series(&mut self) {
        self.series = Vec::new();
    }

    pub(in crate::shard) fn status(&self, shard: ShardId, now_ms: i64) -> Vec<HaPairStatus> {
        let pairs = self.pairs.iter().filter(|(_, (_, state))| is_recent(state, now_ms));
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

    /// Removes the state of a pair, to be put back after use.
    fn take(&mut self, key: &(TenantId, Labels), incarnation: u64, now_ms: i64) -> PairState {
        let Some((used_in, mut state)) = self.pairs.remove(key) else {
            if self.pairs.len().is_power_of_two() {
                self.pairs.retain(|_, (_, state)| is_recent(state, now_ms));
            }
            return PairState::new(now_ms);
        };
        if used_in != incarnation {
            state.begin_term(now_ms);
        }
        state
    }

    /// Keeps the states and the deferred markers of a batch that has been planned.
    fn remember(&mut self, tenant: &TenantId, batch: &PairBatch<'_>, planned: &PendingBatch) {
        for (entry, state) in batch.states() {
            if let Some(Some(place)) = planned.slots.get(entry) {
                self.set_series(*place, state);
            }
        }
        for (pair, entry, marker) in &batch.deferred {
            if let Some(Some(reference)) = planned.report.refs.get(*entry)
                && let Some((_, pair)) = self.pairs.get_mut(&(tenant.clone(), (*pair).clone()))
            {
                pair.markers.insert(DeferredMarker { reference: reference.0, ..*marker });
            }
        }
    }

    fn series(&self, (source, slot): SlotId) -> SeriesState {
        let slots = self.series.get(source as usize);
        slots.and_then(|slots| slots.get(slot as usize)).copied().unwrap_or_default()
    }

    fn set_series(&mut self, (source, slot): SlotId, state: SeriesState) {
        let (source, slot) = (source as usize, slot as usize);
        if self.series.len() <= source {
            self.series.resize_with(source + 1, Vec::new);
        }
        if self.series[source].len() <= slot {
            self.series[source].resize(slot + 1, SeriesState::default());
        }
        self.series[source][slot] = state;
    }
}

fn is_recent(state: &PairState, now_ms: i64) -> bool {
    now_ms.saturating_sub(state.last_seen_ms()) < FORGET_MS
}

impl Planner {
    /// As [`Planner::plan_batch`], for a batch with series of HA pairs.
    pub(in crate::shard) fn plan_pairs(
        &mut self,
        work: &mut PlanWork<'_>,
        batch: &ShardBatch,
        look_up: &mut SampleLookup<'_>,
    ) -> Result<(PendingBatch, bool), ShardWriteError> {
        let Some(tenant) = &batch.tenant else { return self.plan_batch(work, batch, look_up) };
        let resolved = self.resolve(work.head, batch, tenant, work.head.find_tenant(tenant.as_str()))?;
        let order = BatchOrder::new(work, batch, tenant);
        let mut dedup = PairBatch::new(batch, resolved, order, |at, resolved, key| {
            let (place, is_applied) = (resolved.place(), matches!(resolved, Resolved::Known { .. }));
            let state = place.map(|place| self.pairs.series(place)).unwrap_or_default();
            PairSeries::new((key, state), &self.series_order(work, at, place, is_applied), work.head, look_up)
        });
        // All pairs are visited even if one has to wait, so that their waits overlap.
        let mut is_decided = true;
        for parts in parts_by_pair(batch) {
            let key = (tenant.clone(), parts[0].replica.pair.clone());
            let mut pair = self.pairs.take(&key, self.incarnation, work.now_ms);
            let judge = PairJudge::new(work, &mut dedup, &mut pair, &mut self.pairs.firsts);
            is_decided &= judge.judge(&parts, look_up).is_ok();
            self.pairs.pairs.insert(key, (self.incarnation, pair));
        }
        if !is_decided {
            return Err(ShardWriteError::NotCovered);
        }

        let (kept, dropped) = dedup.remainder();
        work.is_filling = dedup.filled > 0;
        let planned = self.plan_batch(work, kept.as_ref().unwrap_or(batch), look_up);
        work.is_filling = false;
        let (mut pending, is_in_entry) = planned?;
        self.pairs.remember(tenant, &dedup, &pending);
        let metrics = work.metrics;
        metrics.ha_deduplicated.inc_by(dropped.samples + dropped.histograms - dedup.too_late);
        metrics.ha_filled.inc_by(dedup.filled);
        metrics.ha_too_late.inc_by(dedup.too_late);
        if dedup.too_late > 0 && self.pairs.logged_ms.is_none_or(|at| work.now_ms - at >= LOG_INTERVAL_MS) {
            self.pairs.logged_ms = Some(work.now_ms);
            report_too_late(batch, dedup.too_late);
        }
        pending.deduplicated = dropped;
        if !is_in_entry {
            pending.report.written += dropped;
        }
        Ok((pending, is_in_entry))
    }

    /// Plans the deferred markers of the pairs of `after` whose series the active replica has moved on without, as a batch
    /// of their own.
    pub(super) fn plan_deferred_markers(
        &mut self,
        work: &mut PlanWork<'_>,
        after: &ShardBatch,
        look_up: &mut SampleLookup<'_>,
    ) -> Option<PendingBatch> {
        let (head, tenant) = (work.head, after.tenant.as_ref()?);
        let mut due = Vec::new();
        for replica in after.replicas.chunk_by(|a, b| a == b).filter_map(|run| run[0].as_ref()) {
            let Some((_, pair)) = self.pairs.pairs.get_mut(&(tenant.clone(), replica.pair.clone())) else {
                continue;
            };
            let markers = std::iter::from_fn(|| pair.markers.pop(pair.watermark.saturating_sub(FAILOVER_MS)));
            due.extend(markers.take(after.series.len() + EXTRA_MARKERS - due.len()));
        }
        let mut batch = ShardBatch::default();
        for DeferredMarker { timestamp, reference, newest, replica, .. } in due {
            let Some(sid) = head.series.by_ref(reference) else { continue };
            let place = head.series.place(sid);
            let order = self.series_order(work, 0, Some(place), true);
            let known = (SeriesKey::Slot(place), self.pairs.series(place));
            let mut series = PairSeries::new(known, &order, head, look_up);
            if series.newest == newest && series.is_live() && !series.continues_after(timestamp) {
                series.take_over(replica, timestamp, Candidate::Float(STALE_NAN_BITS));
                self.pairs.set_series(place, series.state);
                batch.known_check ^= head.series.hash128(sid);
                batch.series.push(ShardSeries::Known(SeriesRef(reference)));
                batch.samples.push(Sample { timestamp, value: f64::from_bits(STALE_NAN_BITS) });
                batch.ends.push((batch.samples.len() as u32, 0));
            }
        }
        if batch.series.is_empty() {
            return None;
        }
        (batch.tenant, batch.epoch, batch.incarnation) =
            (Some(tenant.clone()), after.epoch, self.incarnation);
        (batch.min_timestamp, batch.max_timestamp) = (after.min_timestamp, after.max_timestamp);
        match self.plan_batch(work, &batch, look_up) {
            Ok((planned, is_in_entry)) => is_in_entry.then_some(planned),
            Err(error) => {
                tracing::warn!(%tenant, ?error, "failed to store the deferred staleness markers of an HA pair");
                self.pairs.forget_series();
                None
            }
        }
    }
}

fn report_too_late(batch: &ShardBatch, samples: u64) {
    tracing::warn!(
        tenant = batch.tenant.as_ref().map(TenantId::as_str),
        replica = ?batch.replicas.iter().flatten().next(),
        samples,
        "dropped samples of a lagging HA replica that are too old to fill a gap; \
         isobar_ha_too_late_samples_total counts all of them"
    );
}
