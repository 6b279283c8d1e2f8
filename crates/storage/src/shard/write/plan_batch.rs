//! Plans one batch: decides which of its parts go into the entry.

use std::ops::Range;

use model::seam::{Counts, ShardBatch, ShardReport, ShardSeries, ShardWriteError};
use model::{Epoch, MetricMetadata, SeriesRef, TenantId};

use super::lookup::SampleLookup;
use super::plan_order::{BatchOrder, Candidate};
use super::planner::{PendingBatch, PlanSample, PlanWork, Planner, Resolved};
use crate::entry::{BatchHead, MarkRecord, SlotId};

/// A batch, and what is planned of it so far.
pub(in crate::shard) struct BatchPlan<'b> {
    batch: &'b ShardBatch,
    tenant: &'b TenantId,
    tenant_number: Option<u32>,
    order: BatchOrder,
    /// What was there already.
    repeated: Counts,
    mark: Option<MarkRecord>,
    out: PendingBatch,
}

/// A series of a batch, as far as it is known.
struct ResolvedSeries {
    reference: Option<u64>,
    place: Option<SlotId>,
    /// Whether the applied state has it.
    is_applied: bool,
}

impl Planner {
    /// Plans a batch; true when something of it is in the entry.
    pub(in crate::shard) fn plan_batch(
        &mut self,
        work: &mut PlanWork<'_>,
        batch: &ShardBatch,
        look_up: &mut SampleLookup<'_>,
    ) -> Result<(PendingBatch, bool), ShardWriteError> {
        let head = work.head;
        if head.range.is_some() && batch.epoch.0 != head.epoch {
            return Err(ShardWriteError::WrongOwner { epoch: Epoch(head.epoch) });
        }
        let Some(tenant) = &batch.tenant else {
            return Ok((PendingBatch::default(), false));
        };
        if self.is_fenced(head, batch) {
            return Ok((PendingBatch::fenced(self.incarnation, batch), false));
        }
        let tenant_number = head.find_tenant(tenant.as_str());
        let resolved = self.resolve(head, batch, tenant, tenant_number)?;

        let order = BatchOrder::new(work, batch, tenant);
        let (oldest, newest) = order.times.clone().into_inner();
        self.check_can_decide(work, batch, &resolved, &order, look_up).map_err(ShardWriteError::Failed)?;
        let (refs, slots) = (vec![None; batch.series.len()], vec![None; batch.series.len()]);
        let report = ShardReport { incarnation: self.incarnation, refs, ..ShardReport::default() };
        let mark = batch.scrape.filter(|m| head.targets.is_newest(m.target, m.timestamp, work.now_ms));
        let mark =
            mark.map(|m| MarkRecord { target: m.target, timestamp: m.timestamp, ..MarkRecord::default() });
        let mut plan = BatchPlan {
            batch,
            tenant,
            tenant_number,
            order,
            repeated: Counts::default(),
            mark,
            out: PendingBatch { report, slots, ..PendingBatch::default() },
        };
        self.samples.clear();
        let has_floors = may_have_expired(batch, head.series_floors.highest(tenant));
        let mut from = (0usize, 0usize);
        for (at, resolved) in resolved.into_iter().enumerate() {
            let until = batch.ends.get(at).map_or(from, |end| (end.0 as usize, end.1 as usize));
            if has_floors {
                let labels = match &batch.series[at] {
                    ShardSeries::New { labels, .. } => labels.clone(),
                    ShardSeries::Known(reference) => {
                        head.series.by_ref(reference.0).map(|sid| head.labels(sid)).unwrap_or_default()
                    }
                };
                plan.order.times = oldest.max(head.series_floors.of(tenant, &labels))..=newest;
            }
            self.plan_series(work, &mut plan, (at, resolved), (from.0..until.0, from.1..until.1), look_up);
            from = until;
        }
        let BatchPlan { mut repeated, mark, mut out, order, .. } = plan;
        order.finish(work, batch, tenant);
        self.plan_exemplars(work, batch, (oldest, newest), tenant_number, &mut out, &mut repeated.exemplars);
        out.report.written = repeated;
        let mut samples = std::mem::take(&mut self.samples);
        work.extras.note_floats(samples.iter().map(|s| (s.source, s.slot)));
        self.push_rows(work, &mut samples);
        work.push_histograms();
        self.samples = samples;
        if let Some(mark) = &mark {
            self.expect_markers(work, mark.target, &out.slots);
        }

        let is_new = |item: &&MetricMetadata| !tenant_number.is_some_and(|t| head.metadata.contains(t, item));
        let metadata: Vec<_> = batch.metadata.iter().filter(is_new).cloned().collect();
        let is_empty = work.builder.rows.is_empty() && work.builder.records.is_empty();
        if is_empty && mark.is_none() && metadata.is_empty() {
            return Ok((out, false));
        }
        let rejected = out.report.rejected.iter().map(|(reason, count)| (*reason as u8, *count)).collect();
        let tenant = tenant.as_str().to_owned();
        let starts = Vec::new();
        work.builder.end_batch(&BatchHead { repeated, rejected, mark, metadata, tenant, starts });
        Ok((out, true))
    }

    /// Plans series `at` of the batch, whose floats and histograms are in these ranges of the batch's.
    fn plan_series(
        &mut self,
        work: &mut PlanWork<'_>,
        plan: &mut BatchPlan<'_>,
        (at, resolved): (usize, Resolved),
        (floats, histograms): (Range<usize>, Range<usize>),
        look_up: &mut SampleLookup<'_>,
    ) {
        let batch = plan.batch;
        let mut found = match resolved {
            Resolved::Known { reference, place } => {
                ResolvedSeries { reference: Some(reference), place: Some(place), is_applied: true }
            }
            Resolved::Pending { reference, place } => {
                ResolvedSeries { reference: Some(reference), place: Some(place), is_applied: false }
            }
            Resolved::Unknown => ResolvedSeries { reference: None, place: None, is_applied: false },
        };
        let samples = batch.samples.get(floats.clone()).unwrap_or_default();
        // Without samples it is listed for having been seen: they came in a batch before (`pieces.rs`).
        let mut left_out = samples.is_empty() && histograms.is_empty();
        // The same new series may be in the batch several times.
        let place = found.place.or_else(|| self.created(work, batch, at));
        let mut of_floats = self.series_order(work, at, place, found.is_applied);
        // Floats and histograms are two lists, each in its own order.
        let mut of_histograms = of_floats;
        for (number, sample) in (floats.start..).zip(samples) {
            let (timestamp, bits) = (sample.timestamp, sample.value.to_bits());
            let verdict = plan.order.judge(work, &mut of_floats, timestamp, Candidate::Float(bits), look_up);
            if !matches!(verdict, Ok(true)) {
                left_out = true;
                match verdict {
                    Err(reason) => plan.out.reject(at, timestamp, reason),
                    Ok(_) => plan.repeated.samples += 1,
                }
                continue;
            }
            let Some((source, slot)) = self.slot_of(work, plan, at, &mut found) else { continue };
            self.samples.push(PlanSample { source, slot, timestamp, bits });
            if let Some(start) = batch.starts.get(number) {
                work.extras.start((source, slot), timestamp, *start);
            }
        }
        for number in histograms {
            let Some((timestamp, histogram)) = batch.histograms.get(number) else { break };
            let candidate = Candidate::Histogram(histogram);
            let verdict = plan.order.judge(work, &mut of_histograms, *timestamp, candidate, look_up);
            if !matches!(verdict, Ok(true)) {
                left_out = true;
                match verdict {
                    Err(reason) => plan.out.reject(at, *timestamp, reason),
                    Ok(_) => plan.repeated.histograms += 1,
                }
                continue;
            }
            let Some(slot) = self.slot_of(work, plan, at, &mut found) else { break };
            let start = batch.histogram_starts.get(number).copied().unwrap_or(0);
            let is_fresh = !self.touched.contains_key(&slot.0) && !work.sources.contains(&slot.0);
            work.extras.histogram(slot, *timestamp, histogram, start, is_fresh);
        }
        if let (Resolved::Pending { .. }, Some(ShardSeries::New { labels, .. })) =
            (resolved, batch.series.get(at))
        {
            self.define_again(work, plan.tenant, labels);
        }
        if let Some(place) = found.place {
            self.planned.set(place, of_floats.newest.max(of_histograms.newest));
        }
        plan.out.report.refs[at] = found.reference.map(SeriesRef);
        plan.out.slots[at] = found.place;
        if let (Some(mark), Some(place)) = (&mut plan.mark, found.place) {
            if batch.untracked.get(at).copied().unwrap_or(false) {
                mark.untracked.push(place);
            } else if left_out {
                mark.present.push(place);
            }
        }
    }

    /// The slot of series `at`, which is created when nobody knows it yet.
    fn slot_of(
        &mut self,
        work: &mut PlanWork<'_>,
        plan: &BatchPlan<'_>,
        at: usize,
        found: &mut ResolvedSeries,
    ) -> Option<SlotId> {
        if found.place.is_none() {
            let ShardSeries::New { labels, key } = plan.batch.series.get(at)? else { return None };
            let (reference, place) = self.create(work, plan.tenant, plan.tenant_number, labels, *key);
            *found = ResolvedSeries { reference: Some(reference), place: Some(place), is_applied: false };
        }
        found.place
    }
}

/// Whether a batch has a sample before the highest floor of any series.
fn may_have_expired(batch: &ShardBatch, floor: i64) -> bool {
    let histograms = batch.histograms.iter().map(|(timestamp, _)| *timestamp);
    floor != i64::MIN
        && batch
            .samples
            .iter()
            .map(|sample| sample.timestamp)
            .chain(histograms)
            .any(|timestamp| timestamp < floor)
}
