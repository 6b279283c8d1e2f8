//! Plans a batch with series of HA pairs: drops the samples that another replica has covered, and plans the rest as usual.
//!
//! If one sample has to wait for the active replica, the whole batch is refused and its router sends it again. The sender
//! has no response meanwhile, so its WAL is the buffer from which a failover continues. Dropped samples never reach the log.

use std::ops::Range;

use hashbrown::{HashMap, HashSet};
use model::seam::{Counts, HaPairStatus, HaReplica, ShardBatch, ShardSeries, ShardWriteError};
use model::{Labels, STALE_NAN_BITS, Sample, SeriesRef, ShardId, TenantId};
use xxhash_rust::xxh3::xxh3_64;

use super::ha_churn::{DeferredMarker, FirstSamples};
use super::ha_pair::{FAILOVER_MS, PairState};
use super::ha_series::{PairSeries, ReplicaHash, SeriesState, Verdict};
use super::lookup::SampleLookup;
use super::plan_order::{BatchOrder, Candidate};
use super::planner::{PendingBatch, PlanWork, Planner, Resolved};
use crate::entry::SlotId;

/// A pair that has not written for so long is forgotten, ms.
const FORGET_MS: i64 = 24 * 3_600_000;
/// A series may leave the head this soon after its end, ms. Its samples can then no longer be compared with a standby's.
const EVICTED_MS: i64 = 120_000;
/// Series whose schedule shows a new leader whether their sender was the active replica.
const SCHEDULE_VOTES: usize = 32;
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

/// The verdicts on a batch so far. Nothing of it is remembered unless the whole batch is planned.
struct Deduplication<'b> {
    batch: &'b ShardBatch,
    resolved: Vec<Resolved>,
    order: BatchOrder,
    series: HashMap<SlotId, PairSeries>,
    /// Series that the batch creates, by their position in it.
    created: Vec<(usize, SeriesState)>,
    /// For each float, then for each histogram.
    is_dropped: Vec<bool>,
    /// For each series: another replica writes it, so its exemplars are dropped too.
    is_foreign: Vec<bool>,
    /// Replica and timestamp of the scrapes that have a covered sample.
    covered: HashSet<(ReplicaHash, i64)>,
    filled: u64,
    too_late: u64,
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
        let mut dedup = Deduplication {
            batch,
            resolved: self.resolve(work.head, batch, tenant, work.head.find_tenant(tenant.as_str()))?,
            order: BatchOrder::new(work, batch, tenant),
            series: HashMap::with_capacity(batch.series.len()),
            created: Vec::new(),
            is_dropped: vec![false; batch.samples.len() + batch.histograms.len()],
            is_foreign: vec![false; batch.series.len()],
            covered: HashSet::new(),
            filled: 0,
            too_late: 0,
        };
        // All pairs are visited even if one has to wait, so that their waits overlap.
        let (mut first, mut is_decided) = (0, true);
        for run in batch.replicas.chunk_by(|a, b| a == b) {
            if let Some(replica) = &run[0] {
                let key = (tenant.clone(), replica.pair.clone());
                let mut pair = self.pairs.take(&key, self.incarnation, work.now_ms);
                is_decided &=
                    self.judge_run(work, &mut dedup, (replica, &mut pair), first..first + run.len(), look_up);
                self.pairs.pairs.insert(key, (self.incarnation, pair));
            }
            first += run.len();
        }
        if !is_decided {
            return Err(ShardWriteError::NotCovered);
        }

        let (kept, dropped) = dedup.remainder();
        work.is_filling = dedup.filled > 0;
        let planned = self.plan_batch(work, kept.as_ref().unwrap_or(batch), look_up);
        work.is_filling = false;
        let (mut pending, is_in_entry) = planned?;
        for (place, series) in dedup.series {
            self.pairs.set_series(place, series.state);
        }
        // In reverse: of a series that is listed several times, the first sample counts.
        for (at, state) in dedup.created.into_iter().rev() {
            if let Some(place) = pending.slots[at] {
                self.pairs.set_series(place, state);
            }
        }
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
        for DeferredMarker { timestamp, reference, newest, replica } in due {
            let Some(sid) = head.series.by_ref(reference) else { continue };
            let place = head.series.place(sid);
            let order = self.series_order(work, 0, Some(place), true);
            let mut series = PairSeries::new(self.pairs.series(place), &order, head, look_up);
            if series.newest == newest && !series.has_ended() {
                series.take_over(replica, timestamp, true);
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
                tracing::warn!(%tenant, ?error, "failed to store the staleness markers of an HA standby");
                self.pairs.forget_series();
                None
            }
        }
    }

    /// Judges adjacent series of one replica; false if a sample has to wait.
    fn judge_run(
        &mut self,
        work: &PlanWork<'_>,
        dedup: &mut Deduplication<'_>,
        (replica, pair): (&HaReplica, &mut PairState),
        run: Range<usize>,
        look_up: &mut SampleLookup<'_>,
    ) -> bool {
        let (batch, name) = (dedup.batch, replica.name.as_str());
        let times = dedup.order.times.clone();
        // Others are left for the plan to reject.
        let valid = |at| samples_of(batch, at).filter(|(_, timestamp, _)| times.contains(timestamp));
        if pair.active.is_none() {
            let votes = run.clone().filter_map(|at| {
                let (_, timestamp, _) = valid(at).next()?;
                self.pair_series(work, dedup, at, look_up)?.is_on_schedule(timestamp)
            });
            if votes.take(SCHEDULE_VOTES).map(|vote| if vote { 1 } else { -1 }).sum::<i32>() >= 0 {
                pair.activate(name, work.now_ms);
            }
        }
        let newest = run.clone().flat_map(valid).map(|(_, timestamp, _)| timestamp).max();
        pair.observe(name, newest.unwrap_or(i64::MIN), work.now_ms);

        let hash = (xxh3_64(name.as_bytes()) as ReplicaHash).max(1);
        let mut is_active = pair.is_active(name);
        // Live series come first, because they show which scrapes are covered.
        let (live, others): (Vec<_>, Vec<_>) = run.partition(|at| {
            dedup.resolved[*at].place().is_some_and(|place| !self.pairs.series(place).has_ended())
        });
        for at in live.into_iter().chain(others) {
            let Some(mut series) = self.pair_series(work, dedup, at, look_up) else {
                let evicted_before =
                    if is_active { i64::MIN } else { pair.watermark.saturating_sub(EVICTED_MS) };
                let mut samples = valid(at).peekable();
                if let ShardSeries::New { labels, .. } = &batch.series[at]
                    && let Some((number, ..)) = samples.next_if(|&(_, timestamp, _)| {
                        dedup.covered.contains(&(hash, timestamp))
                            && self.pairs.firsts.is_first(
                                (hash, &batch.tenant, labels),
                                timestamp,
                                work.now_ms,
                            )
                    })
                {
                    dedup.is_dropped[number] = true;
                }
                dedup.judge_unknown(at, (hash, is_active), samples, evicted_before);
                continue;
            };
            let resolved = dedup.resolved[at];
            for (number, timestamp, value) in valid(at) {
                if series.begins_again(timestamp)
                    && dedup.covered.contains(&(hash, timestamp))
                    && self.pairs.firsts.is_first(
                        (hash, resolved.place(), series.newest),
                        timestamp,
                        work.now_ms,
                    )
                {
                    dedup.is_dropped[number] = true;
                    continue;
                }
                match series.judge((hash, is_active), (timestamp, value), work.head, look_up) {
                    Verdict::Store => {}
                    Verdict::Fill if dedup.order.window.accepts(timestamp, series.newest) => {
                        dedup.filled += 1
                    }
                    Verdict::Fill => dedup.drop_too_late(number),
                    Verdict::Drop => {
                        dedup.is_dropped[number] = true;
                        if !is_active {
                            dedup.covered.insert((hash, timestamp));
                        }
                        if let Resolved::Known { reference, .. } = resolved
                            && value.is_marker()
                            && timestamp > series.newest
                            && !series.has_ended()
                        {
                            let (timestamp, newest) = (series.before_next_scrape(timestamp), series.newest);
                            pair.markers.insert(DeferredMarker {
                                timestamp,
                                reference,
                                newest,
                                replica: hash,
                            });
                        }
                    }
                    Verdict::Undecided => return false,
                    Verdict::Uncovered => {
                        // The active replica has moved on without this series.
                        let is_abandoned = series.has_ended() || timestamp + FAILOVER_MS <= pair.watermark;
                        if !is_active && !is_abandoned {
                            if !pair.stall(name, timestamp, work.now_ms) {
                                return false;
                            }
                            is_active = true;
                            report_failover(work, batch, replica, pair);
                        }
                        series.take_over(hash, timestamp, value.is_marker());
                    }
                }
            }
            dedup.is_foreign[at] = !series.is_written_by(hash);
            if let Some(place) = resolved.place() {
                dedup.series.insert(place, series);
            }
        }
        true
    }

    /// Series `at` of the batch, unless the shard does not have it.
    fn pair_series(
        &self,
        work: &PlanWork<'_>,
        dedup: &Deduplication<'_>,
        at: usize,
        look_up: &mut SampleLookup<'_>,
    ) -> Option<PairSeries> {
        let resolved = dedup.resolved.get(at)?;
        let place = resolved.place()?;
        Some(dedup.series.get(&place).copied().unwrap_or_else(|| {
            let order = self.series_order(work, at, Some(place), matches!(resolved, Resolved::Known { .. }));
            PairSeries::new(self.pairs.series(place), &order, work.head, look_up)
        }))
    }
}

impl Deduplication<'_> {
    /// Whoever sends a series first creates it, so that new series never wait.
    fn judge_unknown<'s>(
        &mut self,
        at: usize,
        (replica, is_active): (ReplicaHash, bool),
        samples: impl Iterator<Item = (usize, i64, Candidate<'s>)>,
        evicted_before: i64,
    ) {
        let mut first = None;
        for (number, timestamp, value) in samples {
            if timestamp < evicted_before {
                self.drop_too_late(number);
            } else {
                first.get_or_insert((timestamp, value.is_marker()));
            }
        }
        match first {
            Some((timestamp, is_marker)) => {
                self.created.push((at, SeriesState::created(replica, timestamp, is_marker)))
            }
            None => self.is_foreign[at] = !is_active,
        }
    }

    fn drop_too_late(&mut self, number: usize) {
        self.is_dropped[number] = true;
        self.too_late += 1;
    }

    /// The batch without what is dropped, unless that is nothing; and how much is.
    fn remainder(&self) -> (Option<ShardBatch>, Counts) {
        let batch = self.batch;
        let is_foreign = |series: &u32| self.is_foreign.get(*series as usize).is_some_and(|is| *is);
        if !self.is_dropped.contains(&true) && !batch.exemplars.iter().any(|(series, _)| is_foreign(series)) {
            return (None, Counts::default());
        }
        let (floats, histograms) = self.is_dropped.split_at(batch.samples.len());
        let mut end = (0, 0);
        let ends = (0..batch.series.len()).map(|at| {
            let (own_floats, own_histograms) = ranges_of(batch, at);
            let kept = |is_dropped: Option<&[bool]>| {
                is_dropped.unwrap_or_default().iter().filter(|is| !**is).count() as u32
            };
            end = (end.0 + kept(floats.get(own_floats)), end.1 + kept(histograms.get(own_histograms)));
            end
        });
        let kept = ShardBatch {
            ends: ends.collect(),
            samples: without(&batch.samples, floats),
            starts: without(&batch.starts, floats),
            histograms: without(&batch.histograms, histograms),
            histogram_starts: without(&batch.histogram_starts, histograms),
            exemplars: batch.exemplars.iter().filter(|(series, _)| !is_foreign(series)).cloned().collect(),
            ..batch.clone()
        };
        let dropped = Counts {
            samples: (batch.samples.len() - kept.samples.len()) as u64,
            histograms: (batch.histograms.len() - kept.histograms.len()) as u64,
            exemplars: (batch.exemplars.len() - kept.exemplars.len()) as u64,
        };
        (Some(kept), dropped)
    }
}

fn without<T: Clone>(all: &[T], is_dropped: &[bool]) -> Vec<T> {
    all.iter().zip(is_dropped).filter(|(_, is)| !**is).map(|(item, _)| item.clone()).collect()
}

/// Where the floats and the histograms of series `at` are.
fn ranges_of(batch: &ShardBatch, at: usize) -> (Range<usize>, Range<usize>) {
    let from = at.checked_sub(1).and_then(|before| batch.ends.get(before)).copied().unwrap_or((0, 0));
    let until = batch.ends.get(at).copied().unwrap_or(from);
    (from.0 as usize..until.0 as usize, from.1 as usize..until.1 as usize)
}

/// The samples of series `at`, each with its position in [`Deduplication::is_dropped`].
fn samples_of(batch: &ShardBatch, at: usize) -> impl Iterator<Item = (usize, i64, Candidate<'_>)> {
    let (floats, histograms) = ranges_of(batch, at);
    let floats = floats.filter_map(|number| {
        let sample = batch.samples.get(number)?;
        Some((number, sample.timestamp, Candidate::Float(sample.value.to_bits())))
    });
    floats.chain(histograms.filter_map(|number| {
        let (timestamp, histogram) = batch.histograms.get(number)?;
        Some((batch.samples.len() + number, *timestamp, Candidate::Histogram(histogram)))
    }))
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

fn report_failover(work: &PlanWork<'_>, batch: &ShardBatch, replica: &HaReplica, pair: &PairState) {
    work.metrics.ha_failovers.inc();
    tracing::info!(
        tenant = batch.tenant.as_ref().map(TenantId::as_str),
        pair = ?replica.pair,
        from = pair.last_failover.as_ref().and_then(|failover| failover.from.as_deref()),
        to = replica.name,
        "HA pair failed over in a shard: the active replica has stopped writing, or lags"
    );
}
