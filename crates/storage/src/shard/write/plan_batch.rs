//! Decides on the shard's leader which series, samples and metadata of a write batch go into the
//! next Raft log entry.

use std::ops::Range;

use model::seam::{Counts, ShardBatch, ShardReport, ShardSeries, ShardWriteError, WriteOrigin};
use model::{Epoch, MetricMetadata, SeriesRef, TenantId, is_stale};

use super::lookup::SampleLookup;
use super::plan_order::{BatchOrder, SampleValue};
use super::plan_zeros::{may_get_zero_samples, needs_zero_sample};
use super::planner::{PendingBatch, PlanContext, PlanSample, Planner, Resolved};
use crate::entry::{BatchHeader, ScrapeMarkRecord, SlotId};

/// A write batch, and the progress of adding it to the log entry being planned.
pub(in crate::shard) struct BatchPlan<'b> {
    batch: &'b ShardBatch,
    tenant: &'b TenantId,
    tenant_number: Option<u32>,
    order: BatchOrder,
    /// Whether new and reset counters get a zero at their start timestamp.
    adds_zeros: bool,
    /// The numbers of the batch's samples, histograms and exemplars that count as written without
    /// being added to the log entry, such as retries.
    repeated: Counts,
    mark: Option<ScrapeMarkRecord>,
    pending: PendingBatch,
}

/// The series ref and the slot (position in the head) of a series in a write batch, if they are
/// known yet.
struct ResolvedSeries {
    reference: Option<u64>,
    slot_id: Option<SlotId>,
    /// Whether the log entry that created the series has already been applied to the head.
    is_applied: bool,
}

impl Planner {
    /// Adds a write batch to the Raft log entry that the leader is building. Returns the batch's
    /// write report, which is pending until the entry is applied, and whether any of the batch's
    /// data is in the entry.
    pub(in crate::shard) fn add_batch_to_planned_entry(
        &mut self,
        context: &mut PlanContext<'_>,
        batch: &ShardBatch,
        lookup: &mut SampleLookup<'_>,
    ) -> Result<(PendingBatch, bool), ShardWriteError> {
        let head = context.head;
        if batch.epoch.0 < head.epoch {
            return Err(ShardWriteError::WrongOwner {
                epoch: Epoch(head.epoch),
            });
        }
        let Some(tenant) = &batch.tenant else {
            return Ok((PendingBatch::default(), false));
        };
        if self.is_from_former_target_owner(head, batch) {
            return Ok((
                PendingBatch::reject_batch_from_former_target_owner(self.incarnation, batch),
                false,
            ));
        }

        let tenant_number = head.find_tenant(tenant.as_str());
        let resolved = self.look_up_batch_series(head, batch, tenant, tenant_number)?;

        let order = BatchOrder::new(context, batch, tenant);
        let (oldest, newest) = order.accepted_times.clone().into_inner();
        self.reject_batch_as_retryable_if_it_must_wait(context, batch, &resolved, &order, lookup)
            .map_err(ShardWriteError::Failed)?;

        let refs = vec![None; batch.series.len()];
        let slots = vec![None; batch.series.len()];
        let report = ShardReport {
            incarnation: self.incarnation,
            refs,
            ..ShardReport::default()
        };
        let mark = batch.scrape.filter(|m| {
            head.targets
                .is_newest_scrape(m.target, m.timestamp, context.now_ms)
        });
        let mark = mark.map(|m| ScrapeMarkRecord {
            target: m.target,
            timestamp: m.timestamp,
            ..ScrapeMarkRecord::default()
        });
        let mut plan = BatchPlan {
            batch,
            tenant,
            tenant_number,
            order,
            adds_zeros: context.adds_zeros_at_start && may_get_zero_samples(batch),
            repeated: Counts::default(),
            mark,
            pending: PendingBatch {
                report,
                slots,
                ..PendingBatch::default()
            },
        };

        self.samples.clear();
        let has_floors =
            may_have_expired_samples(batch, head.series_floors.highest_retention_floor(tenant));
        let mut from = (0usize, 0usize);
        for (position, resolved) in resolved.into_iter().enumerate() {
            let until = batch
                .ends
                .get(position)
                .map_or(from, |end| (end.0 as usize, end.1 as usize));
            if has_floors {
                let labels = match &batch.series[position] {
                    ShardSeries::New { labels, .. } => labels.clone(),
                    ShardSeries::Known(reference) => head
                        .series
                        .find_active_by_ref(reference.0)
                        .map(|sid| head.series_labels(sid))
                        .unwrap_or_default(),
                };
                plan.order.accepted_times = oldest.max(
                    head.series_floors
                        .retention_floor_for_series(tenant, &labels),
                )..=newest;
            }
            self.add_series_samples_to_planned_log_entry(
                context,
                &mut plan,
                (position, resolved),
                (from.0..until.0, from.1..until.1),
                lookup,
            );
            from = until;
        }

        let BatchPlan {
            mut repeated,
            mark,
            mut pending,
            order,
            ..
        } = plan;
        let window_ms = order.window.length_ms;
        order.advance_out_of_order_window_and_report_anomalies(context, batch, tenant);
        self.add_new_exemplars_to_log_entry(
            context,
            batch,
            (oldest, newest, window_ms),
            tenant_number,
            &mut pending,
            &mut repeated.exemplars,
        );
        pending.report.written = repeated;

        let mut samples = std::mem::take(&mut self.samples);
        context
            .extras
            .record_series_with_float_samples(samples.iter().map(|s| (s.source, s.slot)));
        self.add_sample_rows_to_log_entry(context, &mut samples);
        context.add_histograms_to_log_entry();
        self.samples = samples;
        if let Some(mark) = &mark {
            self.record_target_may_get_staleness_markers(context, mark.target, &pending.slots);
        }

        let is_new = |item: &&MetricMetadata| {
            !tenant_number.is_some_and(|t| head.metadata.contains(t, item))
        };
        let metadata: Vec<_> = batch.metadata.iter().filter(is_new).cloned().collect();
        let is_empty = context.builder.rows.is_empty() && context.builder.records.is_empty();
        if is_empty && mark.is_none() && metadata.is_empty() {
            return Ok((pending, false));
        }

        let rejected = pending
            .report
            .rejected
            .iter()
            .map(|(reason, count)| (*reason as u8, *count))
            .collect();
        let tenant = tenant.as_str().to_owned();
        let starts = Vec::new();
        context.builder.finish_write_batch(&BatchHeader {
            already_applied: repeated,
            rejected,
            mark,
            metadata,
            tenant,
            starts,
        });
        Ok((pending, true))
    }

    /// Adds the samples of the batch's series at `position` to the log entry being planned.
    /// `floats` and `histograms` are the index ranges of its samples in the batch.
    fn add_series_samples_to_planned_log_entry(
        &mut self,
        context: &mut PlanContext<'_>,
        plan: &mut BatchPlan<'_>,
        (position, resolved): (usize, Resolved),
        (floats, histograms): (Range<usize>, Range<usize>),
        lookup: &mut SampleLookup<'_>,
    ) {
        let batch = plan.batch;
        let mut series = match resolved {
            Resolved::Known { reference, slot_id } => ResolvedSeries {
                reference: Some(reference),
                slot_id: Some(slot_id),
                is_applied: true,
            },
            Resolved::Pending { reference, slot_id } => ResolvedSeries {
                reference: Some(reference),
                slot_id: Some(slot_id),
                is_applied: false,
            },
            Resolved::Unknown => ResolvedSeries {
                reference: None,
                slot_id: None,
                is_applied: false,
            },
        };

        let samples = batch.samples.get(floats.clone()).unwrap_or_default();
        // The series that a rule ends is in the head unless it was deleted, and then it stays so.
        let is_live_rule = batch.origin == WriteOrigin::Rule && !batch.ignores_window;
        if is_live_rule
            && series.slot_id.is_none()
            && histograms.is_empty()
            && matches!(samples, [only] if is_stale(only.value))
        {
            plan.repeated.samples += 1;
            return;
        }
        // A large scrape is split into pieces (`batch_split.rs`). A series without samples had
        // them in an earlier batch, and is listed only so that it is not marked stale.
        let mut is_omitted = samples.is_empty() && histograms.is_empty();
        // A new series may be listed several times in the batch, so check whether the log entry
        // being built already creates it.
        let slot_id = series
            .slot_id
            .or_else(|| self.slot_of_series_created_in_log_entry(context, batch, position));
        let mut float_order =
            self.sample_ordering_state_for_series(context, position, slot_id, series.is_applied);
        // A batch lists floats and histograms separately, so the time order of each list is checked
        // on its own.
        let mut histogram_order = float_order;

        for (number, sample) in (floats.start..).zip(samples) {
            let timestamp = sample.timestamp;
            let bits = sample.value.to_bits();
            if plan.adds_zeros
                && let Some(&start) = batch.starts.get(number)
                && needs_zero_sample(start, timestamp, &plan.order, &float_order)
                && let Some(slot) =
                    self.get_or_create_series_slot(context, plan, position, &mut series)
            {
                self.add_zero_sample(context, slot, start, None, &mut plan.pending.zeros);
            }
            let verdict = plan.order.admit_sample(
                context,
                &mut float_order,
                timestamp,
                SampleValue::Float(bits),
                lookup,
            );
            if !matches!(verdict, Ok(true)) {
                is_omitted = true;
                match verdict {
                    Err(reason) => plan.pending.add_rejection(position, timestamp, reason),
                    Ok(_) => plan.repeated.samples += 1,
                }
                continue;
            }
            let Some((source, slot)) =
                self.get_or_create_series_slot(context, plan, position, &mut series)
            else {
                continue;
            };
            self.samples.push(PlanSample {
                source,
                slot,
                timestamp,
                bits,
            });
            if let Some(start) = batch.starts.get(number) {
                context
                    .extras
                    .add_start_timestamp((source, slot), timestamp, *start);
            }
        }

        for number in histograms {
            let Some((timestamp, histogram)) = batch.histograms.get(number) else {
                break;
            };
            let start = batch.histogram_starts.get(number).copied().unwrap_or(0);
            let has_zero = plan.adds_zeros
                && start > float_order.newest
                && needs_zero_sample(start, *timestamp, &plan.order, &histogram_order);
            if has_zero
                && let Some(slot) =
                    self.get_or_create_series_slot(context, plan, position, &mut series)
            {
                let zeros = &mut plan.pending.zeros;
                self.add_zero_sample(context, slot, start, Some(histogram), zeros);
            }
            let candidate = SampleValue::Histogram(histogram);
            let verdict = plan.order.admit_sample(
                context,
                &mut histogram_order,
                *timestamp,
                candidate,
                lookup,
            );
            if !matches!(verdict, Ok(true)) {
                is_omitted = true;
                match verdict {
                    Err(reason) => plan.pending.add_rejection(position, *timestamp, reason),
                    Ok(_) => plan.repeated.histograms += 1,
                }
                continue;
            }
            let Some(slot) = self.get_or_create_series_slot(context, plan, position, &mut series)
            else {
                break;
            };
            let is_applied_state_current =
                !self.touched_sources.contains_key(&slot.0) && !context.sources.contains(&slot.0);
            context.extras.add_histogram(
                slot,
                *timestamp,
                histogram,
                start,
                is_applied_state_current,
            );
        }

        if let (Resolved::Pending { .. }, Some(ShardSeries::New { labels, .. })) =
            (resolved, batch.series.get(position))
        {
            self.add_series_definition_to_log_entry(context, plan.tenant, labels);
        }
        if let Some(slot_id) = series.slot_id {
            self.planned_times
                .set_newest_timestamp(slot_id, float_order.newest.max(histogram_order.newest));
        }

        plan.pending.report.refs[position] = series.reference.map(SeriesRef);
        plan.pending.slots[position] = series.slot_id;
        if let (Some(mark), Some(slot_id)) = (&mut plan.mark, series.slot_id) {
            if batch.untracked.get(position).copied().unwrap_or(false) {
                mark.untracked.push(slot_id);
            } else if is_omitted {
                mark.present.push(slot_id);
            }
        }
    }

    /// Returns the slot (position in the head) of the batch's series at `position`, creating the
    /// series if it is new.
    fn get_or_create_series_slot(
        &mut self,
        context: &mut PlanContext<'_>,
        plan: &BatchPlan<'_>,
        position: usize,
        series: &mut ResolvedSeries,
    ) -> Option<SlotId> {
        if series.slot_id.is_none() {
            let ShardSeries::New { labels, key } = plan.batch.series.get(position)? else {
                return None;
            };
            let (reference, slot_id) =
                self.create_series(context, plan.tenant, plan.tenant_number, labels, *key);
            *series = ResolvedSeries {
                reference: Some(reference),
                slot_id: Some(slot_id),
                is_applied: false,
            };
        }
        series.slot_id
    }
}

/// Returns whether a batch has a sample before `floor`, the highest retention floor of any series.
fn may_have_expired_samples(batch: &ShardBatch, floor: i64) -> bool {
    let histograms = batch.histograms.iter().map(|(timestamp, _)| *timestamp);
    floor != i64::MIN
        && batch
            .samples
            .iter()
            .map(|sample| sample.timestamp)
            .chain(histograms)
            .any(|timestamp| timestamp < floor)
}
