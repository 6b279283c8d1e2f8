//! One evaluation of an aggregation: appends the new intervals, detects changed inputs, revises
//! their outputs, and continues the history. The checkpoint is stored so that another node can
//! continue after a crash at any point.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use model::time::format_rfc3339;
use model::{Failure, TenantId, TimeRange};

use super::checkpoint::{Bucket, Checkpoint, Tallies, Tally};
use super::first_sample::KnownSeries;
use super::fold::{InputFold, Inputs, Partition};
use super::outputs::{ForeignSpans, OutputWriter, WriteOutcome, WritePurpose};
use super::store::{Store, Stride};
use super::sweep::Sweep;
use super::{Aggregation, HOUR};

/// How long a new aggregation works on its history before it writes current intervals. Also the
/// minimum time budget of an evaluation.
const TIME_SLICE: Duration = Duration::from_secs(10);
/// The base budget of each sweep, in samples per ms of the interval. A share of the recent samples
/// is added to it.
const SWEPT_PER_MS: i64 = 10;
/// The number of intervals between two sweeps over the settled buckets.
const AUDIT_DELAY_INTERVALS: i64 = 5;
/// A revision whose outputs were rejected is retried after the length of its range divided by this.
const RANGE_PER_BACKOFF: i64 = 20;

/// In-memory state that a node keeps between the evaluations of an aggregation. Losing it costs
/// only time.
#[derive(Debug, Default)]
pub(crate) struct AggregationCache {
    /// The end of the last append that this node completed.
    appended_until: Option<i64>,
    append_stride: Stride,
    pub(super) history_stride: Stride,
    pub(super) foreign_spans: ForeignSpans,
    unsettled_sweep: Sweep,
    /// The settle bound when the current cycle of `unsettled_sweep` began, and the number of
    /// evaluations since.
    cycle: (i64, i64),
    settled_sweep: Sweep,
    next_audit_at: i64,
    /// When to retry the revision whose outputs were rejected, and the reason for the rejection.
    rejected_revision: Option<(i64, String)>,
    was_catching_up: bool,
    /// The input series of the last append, and of the last append before inputs were deleted.
    last_series: Option<KnownSeries>,
    series_before_deletion: Option<KnownSeries>,
}

/// Statistics of an evaluation. They include the work that was done before a failure.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) written_samples: usize,
    pub(super) revised_series: usize,
    /// The number of input samples that arrived too late.
    pub(super) late_samples: u64,
    pub(super) ignored_samples: u64,
    pub(super) skipped_first_values: u64,
    /// The reason why some outputs were not stored.
    pub(super) output_error: Option<String>,
    pub(super) relabeled_names: BTreeSet<String>,
}

impl Report {
    fn record_write(&mut self, written: &mut WriteOutcome) {
        self.written_samples += written.samples;
        self.revised_series += written.replaced_series;
        self.output_error = self
            .output_error
            .take()
            .or_else(|| written.rejection.clone().or_else(|| written.conflict.clone()));
        self.relabeled_names.append(&mut written.relabeled_names);
    }

    pub(super) fn record_input_stats(&mut self, fold: &InputFold) {
        self.ignored_samples += fold.ignored_samples;
        self.skipped_first_values += fold.skipped_first_values;
    }
}

/// Identifies the aggregation to evaluate.
#[derive(Clone, Copy)]
pub(super) struct EvaluationTarget<'a> {
    pub(super) spec: &'a Arc<Aggregation>,
    pub(super) tenant: &'a TenantId,
    /// The key under which earlier versions stored the checkpoint.
    pub(super) legacy_key: &'a str,
}

pub(super) struct Evaluation<'a> {
    pub(super) store: &'a dyn Store,
    pub(super) spec: &'a Arc<Aggregation>,
    pub(super) tenant: &'a TenantId,
    pub(super) inputs: Arc<Inputs>,
    pub(super) cache: &'a mut AggregationCache,
    pub(super) report: &'a mut Report,
    /// The end of the newest interval.
    pub(super) time: i64,
    key: String,
    /// The encoded checkpoint as it is in the coordination store.
    stored_checkpoint: Option<Vec<u8>>,
    pub(super) checkpoint: Checkpoint,
}

/// Evaluates the intervals up to `time`, and returns the stored checkpoint.
pub(super) async fn evaluate_aggregation(
    store: &dyn Store,
    target: EvaluationTarget<'_>,
    time: i64,
    cache: &mut AggregationCache,
    report: &mut Report,
) -> Result<Checkpoint, Failure> {
    let EvaluationTarget { spec, tenant, legacy_key } = target;
    let key = spec.checkpoint_key(tenant);
    let stored = store.get(&key)?;
    let mut own_checkpoint = stored.as_deref().map(Checkpoint::decode).transpose()?;

    // Another aggregation may have written the same outputs in the meantime, for example before an
    // edit was reverted.
    let mut predecessors = Vec::new();
    if own_checkpoint
        .as_ref()
        .is_none_or(|own_checkpoint| own_checkpoint.aggregated_until < time - spec.interval)
    {
        predecessors = spec.find_predecessors(store, tenant)?;
        let newest = predecessors.iter().map(|other| other.aggregated_until).max();
        predecessors
            .extend(own_checkpoint.take_if(|own_checkpoint| Some(own_checkpoint.aggregated_until) < newest));
    }
    if own_checkpoint.is_none() && predecessors.is_empty() {
        predecessors
            .extend(store.get(legacy_key)?.map(|bytes| spec.legacy_predecessor(&bytes, time)).transpose()?);
    }

    let is_new = own_checkpoint.is_none();
    let checkpoint = own_checkpoint.unwrap_or_else(|| spec.first_checkpoint(&predecessors, time));
    if checkpoint.aggregated_until > time + spec.delay {
        let until = format_rfc3339(checkpoint.aggregated_until);
        return Err(Failure::internal(format!(
            "the inputs are already aggregated until {until}: a clock was ahead"
        )));
    }
    if is_new {
        *cache = AggregationCache::default();
    }

    let inputs = Inputs::new(spec, &checkpoint)?;
    let mut evaluation = Evaluation {
        store,
        spec,
        tenant,
        inputs,
        cache,
        report,
        time,
        key,
        stored_checkpoint: stored,
        checkpoint,
    };
    evaluation.run(is_new).await?;
    Ok(evaluation.checkpoint)
}

impl Evaluation<'_> {
    async fn run(&mut self, is_new: bool) -> Result<(), Failure> {
        let slice = TIME_SLICE.max(Duration::from_millis(self.spec.interval.unsigned_abs() * 3 / 4));
        if is_new {
            self.preserve_foreign_outputs().await?;
            self.save_checkpoint().await?;
            self.continue_history(TIME_SLICE).await?;
        }

        // The totals of a new aggregation have no stored value to continue from yet.
        let is_unwritten =
            self.checkpoint.predecessor_selectors.is_empty() && self.cache.appended_until.is_none();
        if is_unwritten && self.checkpoint.buckets.last().is_some_and(|last| last.is_dirty) {
            self.revise_outputs().await?;
        }
        let recent_samples = self.append_new_intervals(slice).await?;

        // A failure on past intervals must block neither the current intervals nor the other steps.
        let outcomes = [
            self.sweep_older_buckets(recent_samples).await,
            self.revise_outputs().await,
            self.continue_history(slice).await,
        ];
        self.checkpoint.compact_buckets();
        self.save_checkpoint().await?;
        outcomes.into_iter().collect()
    }

    fn settle_bound(&self) -> i64 {
        self.time - self.spec.settle
    }

    pub(super) async fn save_checkpoint(&mut self) -> Result<(), Failure> {
        let late = self.checkpoint.take_late_samples(self.settle_bound());
        let bytes = self.checkpoint.encode();
        if self.stored_checkpoint.as_ref() != Some(&bytes) {
            self.store
                .compare_and_set(self.key.clone(), self.stored_checkpoint.clone(), bytes.clone())
                .await?;
            self.stored_checkpoint = Some(bytes);
        }
        self.report.late_samples += late;
        Ok(())
    }

    pub(super) async fn fold_inputs(
        &self,
        range: TimeRange,
        partition: Partition,
        buckets: Vec<TimeRange>,
    ) -> Result<Option<InputFold>, Failure> {
        let read = |spec, range, buckets| {
            let known_series =
                self.cache.last_series.iter().chain(&self.cache.series_before_deletion).cloned().collect();
            InputFold::read(
                self.store,
                (spec, &self.inputs),
                range,
                partition,
                Tallies::new(buckets),
                known_series,
            )
        };
        let Some(mut fold) = read(self.spec, range, buckets).await? else { return Ok(None) };

        let parts: Vec<_> = self.inputs.relabeled_parts(range).collect();
        for (spec, part) in parts {
            let Some(part) = read(spec, part, Vec::new()).await? else { return Ok(None) };
            fold.relabeled_parts.push(part);
        }
        Ok(Some(fold))
    }

    pub(super) async fn write_outputs(
        &mut self,
        fold: InputFold,
        purpose: WritePurpose<'_>,
    ) -> Result<WriteOutcome, Failure> {
        let writer =
            OutputWriter { store: self.store, spec: self.spec, checkpoint: &self.checkpoint, purpose };
        let mut written = writer.write(fold).await?;
        self.report.record_write(&mut written);
        Ok(written)
    }

    /// Folds the next part of `range`, as much as `stride` allows. The result has tallies for
    /// `existing_buckets`, followed by those for the new buckets.
    pub(super) async fn fold_next_part(
        &self,
        range: TimeRange,
        stride: &mut Stride,
        existing_buckets: &[TimeRange],
    ) -> Result<InputFold, Failure> {
        loop {
            let length = stride.aligned_length(self.spec.interval).min(range.until - range.after);
            let part = TimeRange { after: range.after, until: range.after + length };
            let buckets = [existing_buckets, &self.spec.bucket_ranges(part, self.time)].concat();
            match self
                .fold_inputs(part, Partition::ALL, buckets)
                .await
                .inspect_err(|_| stride.shrink_after_failure(length))?
            {
                Some(fold) => {
                    let new = fold.tallies.0[existing_buckets.len()..].iter();
                    stride.adapt_to_read(length, new.map(|(_, tally)| tally.samples).sum());
                    return Ok(fold);
                }
                None => stride.shrink_after_failure(length),
            }
        }
    }

    /// Writes the intervals since the checkpoint, and rechecks the recent buckets with the same
    /// read. Returns the size of the last read in samples.
    async fn append_new_intervals(&mut self, time_budget: Duration) -> Result<i64, Failure> {
        let mut samples = 0;
        while self.checkpoint.aggregated_until < self.time {
            let range = TimeRange { after: self.checkpoint.aggregated_until, until: self.time };
            if samples > 0 && self.store.elapsed() > time_budget {
                self.save_checkpoint().await?;
                let until = format_rfc3339(range.after);
                return Err(Failure::internal(format!(
                    "catching up after an outage; the inputs are aggregated until {until}"
                )));
            }

            let recent = self.checkpoint.buckets_from(range.after - self.spec.lookback_ms());
            let existing_buckets: Vec<TimeRange> = recent.iter().map(|bucket| bucket.range).collect();
            let mut stride = self.cache.append_stride;
            let fold = self.fold_next_part(range, &mut stride, &existing_buckets).await;
            self.cache.append_stride = stride;
            let mut fold = fold?;

            let series = Arc::new(std::mem::take(&mut fold.series));
            samples = fold.tallies.total_samples().cast_signed() + 1;
            let mut old = fold.tallies.0.clone();
            let until = fold.range.until;
            let is_unusable = fold.has_unusable_samples;
            let new = old.split_off(existing_buckets.len());
            self.report.record_input_stats(&fold);

            // Nodes reload one after the other, so the version before an edit can run concurrently
            // for a while.
            let is_after_edit =
                self.checkpoint.predecessor_selectors.iter().any(|(_, until)| self.time < until + HOUR);
            let was_interrupted = self.cache.appended_until.take() != Some(range.after);
            let written = self
                .write_outputs(fold, WritePurpose::Append { may_replace: was_interrupted || is_after_edit })
                .await?;

            let frozen = self.checkpoint.frozen_until;
            self.checkpoint.update_tallies(&old);
            let previous = self.cache.last_series.replace((until, series));
            if self.checkpoint.frozen_until > frozen {
                self.cache.series_before_deletion = previous;
            }

            self.checkpoint.insert_buckets(new.into_iter().map(|(range, tally)| {
                let mut bucket = Bucket::new(range, tally);
                bucket.is_dirty = written.rejection.is_some();
                bucket.is_incomplete = written.conflict.is_some() || is_unusable;
                bucket
            }));
            self.checkpoint.aggregated_until = until;
            self.cache.appended_until = Some(until);
            if until < self.time {
                self.save_checkpoint().await?;
            }
        }
        Ok(samples)
    }

    /// Checks some of the buckets before the recent ones for changed inputs.
    async fn sweep_older_buckets(&mut self, recent_samples: i64) -> Result<(), Failure> {
        let interval = self.spec.interval;
        let bound = self.settle_bound();
        let cache = &mut *self.cache;
        let checkpoint = &mut self.checkpoint;
        let oldest_recent =
            checkpoint.buckets_from(self.time - interval - self.spec.lookback_ms()).first().cloned();
        let recent_from = oldest_recent.as_ref().map_or(self.time, |bucket| bucket.range.after);
        let border = checkpoint.settled_until.min(bound);

        cache.unsettled_sweep.grant_credit(recent_samples / 2 + SWEPT_PER_MS * interval);
        // If a sender's backlog has reached the recent buckets, it has changed older buckets too.
        let is_catching_up = oldest_recent.is_some_and(|bucket| bucket.is_dirty);
        if is_catching_up && !cache.was_catching_up {
            cache.unsettled_sweep.restart_unthrottled();
        }
        cache.was_catching_up = is_catching_up;
        cache.cycle = if cache.unsettled_sweep.is_between_cycles() {
            (bound, 1)
        } else {
            (cache.cycle.0, cache.cycle.1 + 1)
        };

        let sweep_range = TimeRange { after: border, until: recent_from };
        if cache
            .unsettled_sweep
            .continue_cycle(self.store, &self.inputs, checkpoint, (sweep_range, interval))
            .await?
        {
            // Only time in which the aggregation runs counts towards settling: after an outage,
            // senders have yet to deliver their backlog.
            let by_running_time = checkpoint.settled_until + 2 * interval * cache.cycle.1;
            let limit = match checkpoint.history_until {
                Some(_) => checkpoint.settled_until,
                None => checkpoint.revision_start(bound).unwrap_or(checkpoint.aggregated_until),
            };
            checkpoint.settled_until =
                checkpoint.settled_until.max(by_running_time.min(cache.cycle.0).min(limit));
        }

        if checkpoint.history_until.is_some() || self.time < cache.next_audit_at {
            return Ok(());
        }

        if cache.settled_sweep.is_between_cycles() {
            // Samples can appear before the oldest bucket, for example after an import.
            let oldest =
                checkpoint.buckets.first().map_or(checkpoint.aggregated_until, |bucket| bucket.range.after);
            if let Some(day) = self
                .store
                .first_day_with_samples(self.inputs.own_selectors(), TimeRange { after: 0, until: oldest })
                .await?
            {
                let ranges = self.spec.bucket_ranges(
                    TimeRange { after: self.spec.align_to_interval(day - 1), until: oldest },
                    self.time,
                );
                checkpoint
                    .insert_buckets(ranges.into_iter().map(|range| Bucket::new(range, Tally::default())));
                checkpoint.unread_until = oldest;
            }
        }

        cache.settled_sweep.grant_credit(recent_samples / 4 + SWEPT_PER_MS * interval);
        let sweep_range = TimeRange { after: i64::MIN, until: border };
        if cache
            .settled_sweep
            .continue_cycle(self.store, &self.inputs, checkpoint, (sweep_range, interval))
            .await?
        {
            cache.next_audit_at = self.time + AUDIT_DELAY_INTERVALS * interval;
            checkpoint.unread_until = 0;
        }
        Ok(())
    }

    /// Recomputes the outputs from the first bucket whose inputs have changed. A total changes up
    /// to the present and is replaced in one piece, so a range that is too large is split by output
    /// group, not by time.
    async fn revise_outputs(&mut self) -> Result<(), Failure> {
        let Some(after) = self.checkpoint.revision_start(self.settle_bound()) else { return Ok(()) };
        if let Some((_, reason)) =
            self.cache.rejected_revision.as_ref().filter(|(retry_at, _)| self.time < *retry_at)
        {
            self.report.output_error.get_or_insert_with(|| reason.clone());
            return Ok(());
        }

        let range = TimeRange { after, until: self.checkpoint.aggregated_until };
        let buckets: Vec<TimeRange> =
            self.checkpoint.buckets_from(after).iter().map(|bucket| bucket.range).collect();

        let mut partitions = vec![Partition::ALL];
        let mut first_tallies = None;
        let mut rejection = None;
        let mut is_incomplete = false;
        while let Some(partition) = partitions.pop() {
            let Some(fold) = self.fold_inputs(range, partition, buckets.clone()).await? else {
                partitions.extend(partition.split_in_two());
                continue;
            };
            self.checkpoint.update_tallies(&fold.tallies.0);
            first_tallies.get_or_insert_with(|| fold.tallies.0.clone());
            // Save first: if the revision is interrupted after a deletion, the next evaluation must
            // see the updated buckets.
            self.save_checkpoint().await?;
            if self.checkpoint.frozen_until > after {
                return Ok(());
            }

            is_incomplete |= fold.has_unusable_samples;
            let written = self.write_outputs(fold, WritePurpose::Revise).await?;
            is_incomplete |= written.conflict.is_some() || written.left_out_series;
            rejection = rejection.or(written.rejection);
        }

        let retry_at = self.time + (range.until - range.after) / RANGE_PER_BACKOFF;
        self.cache.rejected_revision = rejection.map(|reason| (retry_at, reason));
        if self.cache.rejected_revision.is_none() {
            let buckets =
                self.checkpoint.buckets_from(after).iter_mut().zip(first_tallies.unwrap_or_default());
            for (bucket, _) in buckets.filter(|(bucket, (_, tally))| bucket.tally == *tally) {
                bucket.is_incomplete |= is_incomplete && bucket.is_dirty;
                bucket.mark_aggregated();
            }
        }
        Ok(())
    }
}
