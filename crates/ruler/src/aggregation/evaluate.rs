//! One evaluation of a stream aggregation: writes the outputs of new intervals, detects changed
//! input samples, recomputes their outputs, and continues the backfill. Progress is stored in a
//! checkpoint, so that another node can continue after a crash at any point.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use model::time::format_rfc3339;
use model::{Failure, TenantId, TimeRange};

use super::change_detection::Sweep;
use super::checkpoint::{Checkpoint, RangeDigests, SampleDigest, TimeBucket};
use super::first_sample::KnownSeries;
use super::fold::{AggregatedRange, Inputs, Partition};
use super::outputs::{ForeignSpans, OutputWriter, WriteOutcome, WritePurpose};
use super::store::{AggregationStore, ReadLength};
use super::{Aggregation, HOUR};

/// How long a new stream aggregation may spend aggregating already stored samples before it writes
/// the current intervals. Also the minimum time budget of one evaluation.
const TIME_SLICE: Duration = Duration::from_secs(10);
/// How many older input samples each evaluation of a stream aggregation rereads to detect changes,
/// per ms of the aggregation's interval. The budget also grows with the number of recent input
/// samples.
const SWEPT_PER_MS: i64 = 10;
/// The delay, in aggregation intervals, between two passes that reread old input samples to detect
/// changes. Samples are old once `settle`, the time allowed for late samples, has passed.
const AUDIT_DELAY_INTERVALS: i64 = 5;
/// When storage rejects the recomputed outputs of an aggregation, the retry delay is the length of
/// the recomputed time range divided by this number.
const RANGE_PER_BACKOFF: i64 = 20;

/// In-memory state that a node keeps between the evaluations of an aggregation. Losing it costs
/// only time.
#[derive(Debug, Default)]
pub(crate) struct AggregationCache {
    /// The end of the last new aggregation interval whose outputs this node finished writing.
    appended_until: Option<i64>,
    append_stride: ReadLength,
    pub(super) history_stride: ReadLength,
    pub(super) foreign_spans: ForeignSpans,
    unsettled_sweep: Sweep,
    /// Describes the current pass of rereading the input samples that may still change
    /// (`unsettled_sweep`): the cutoff time for late samples when the pass began, and how many
    /// evaluations it has lasted.
    cycle: (i64, i64),
    settled_sweep: Sweep,
    next_audit_at: i64,
    /// When to retry writing the recomputed outputs that storage rejected, and the reason for the
    /// rejection.
    rejected_revision: Option<(i64, String)>,
    was_catching_up: bool,
    /// The aggregation's input series as of the latest evaluated interval. `series_before_deletion`
    /// holds them as they were before some were deleted.
    last_series: Option<KnownSeries>,
    series_before_deletion: Option<KnownSeries>,
}

/// Statistics of one evaluation of a stream aggregation, including the work done before a failure.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) written_samples: usize,
    pub(super) revised_series: usize,
    /// The number of input samples that arrived too late.
    pub(super) late_samples: u64,
    pub(super) ignored_samples: u64,
    pub(super) skipped_first_values: u64,
    /// The reason why some of the aggregation's output samples were not stored.
    pub(super) output_error: Option<String>,
    pub(super) relabeled_names: BTreeSet<String>,
}

impl Report {
    fn record_output_write_stats(&mut self, written: &mut WriteOutcome) {
        self.written_samples += written.samples;
        self.revised_series += written.replaced_series;
        self.output_error = self.output_error.take().or_else(|| {
            written
                .rejection
                .clone()
                .or_else(|| written.conflict.clone())
        });
        self.relabeled_names.append(&mut written.relabeled_names);
    }

    pub(super) fn record_input_stats(&mut self, fold: &AggregatedRange) {
        self.ignored_samples += fold.ignored_samples;
        self.skipped_first_values += fold.skipped_first_values;
    }
}

/// Identifies the stream aggregation to evaluate.
#[derive(Clone, Copy)]
pub(super) struct EvaluationTarget<'a> {
    pub(super) spec: &'a Arc<Aggregation>,
    pub(super) tenant: &'a TenantId,
    /// See [`super::legacy::checkpoint_key`].
    pub(super) legacy_key: &'a str,
}

pub(super) struct Evaluation<'a> {
    pub(super) store: &'a dyn AggregationStore,
    pub(super) spec: &'a Arc<Aggregation>,
    pub(super) tenant: &'a TenantId,
    pub(super) inputs: Arc<Inputs>,
    pub(super) cache: &'a mut AggregationCache,
    pub(super) report: &'a mut Report,
    /// The end of the newest aggregation interval to evaluate, in ms.
    pub(super) time: i64,
    key: String,
    /// The aggregation's encoded progress checkpoint, as it is in the coordination store.
    stored_checkpoint: Option<Vec<u8>>,
    pub(super) checkpoint: Checkpoint,
}

/// Evaluates a stream aggregation for its intervals up to `time`, and returns the checkpoint that
/// records its progress.
pub(super) async fn evaluate_stream_aggregation(
    store: &dyn AggregationStore,
    target: EvaluationTarget<'_>,
    time: i64,
    cache: &mut AggregationCache,
    report: &mut Report,
) -> Result<Checkpoint, Failure> {
    let EvaluationTarget {
        spec,
        tenant,
        legacy_key,
    } = target;
    let key = spec.checkpoint_key(tenant);
    let stored = store.get(&key)?;
    let mut own_checkpoint = stored.as_deref().map(Checkpoint::decode).transpose()?;

    // If this aggregation is new or has not run recently, look for the checkpoints of others that
    // may have written the same output series meanwhile, for example because its configuration was
    // edited and then reverted.
    let mut predecessors = Vec::new();
    if own_checkpoint
        .as_ref()
        .is_none_or(|own_checkpoint| own_checkpoint.aggregated_until < time - spec.interval)
    {
        predecessors = spec.find_predecessor_checkpoints(store, tenant)?;
        let newest = predecessors
            .iter()
            .map(|other| other.aggregated_until)
            .max();
        predecessors.extend(
            own_checkpoint.take_if(|own_checkpoint| Some(own_checkpoint.aggregated_until) < newest),
        );
    }
    if own_checkpoint.is_none() && predecessors.is_empty() {
        predecessors.extend(
            store
                .get(legacy_key)?
                .map(|bytes| spec.convert_legacy_checkpoint(&bytes, time))
                .transpose()?,
        );
    }

    let is_new = own_checkpoint.is_none();
    let checkpoint =
        own_checkpoint.unwrap_or_else(|| spec.build_initial_checkpoint(&predecessors, time));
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
    evaluation
        .write_new_changed_and_backfilled_aggregates(is_new)
        .await?;
    Ok(evaluation.checkpoint)
}

impl Evaluation<'_> {
    async fn write_new_changed_and_backfilled_aggregates(
        &mut self,
        is_new: bool,
    ) -> Result<(), Failure> {
        let time_budget = TIME_SLICE.max(Duration::from_millis(
            self.spec.interval.unsigned_abs() * 3 / 4,
        ));
        if is_new {
            self.prevent_overwriting_preexisting_aggregation_output()
                .await?;
            self.save_aggregation_checkpoint().await?;
            self.continue_aggregation_backfill(TIME_SLICE).await?;
        }

        // The cumulative (`total`) output series of a new aggregation have no stored value to
        // continue from, so its earlier intervals are written first.
        let is_unwritten =
            self.checkpoint.predecessor_selectors.is_empty() && self.cache.appended_until.is_none();
        if is_unwritten
            && self
                .checkpoint
                .buckets
                .last()
                .is_some_and(|last| last.is_dirty)
        {
            self.recompute_outdated_aggregates().await?;
        }
        let recent_samples = self.write_new_aggregation_intervals(time_budget).await?;

        // A failure to recheck, recompute or backfill past aggregation intervals must block neither
        // the current intervals nor the other two of these steps.
        let outcomes = [
            self.detect_changes_in_older_input_samples(recent_samples)
                .await,
            self.recompute_outdated_aggregates().await,
            self.continue_aggregation_backfill(time_budget).await,
        ];
        self.checkpoint.merge_old_time_buckets();
        self.save_aggregation_checkpoint().await?;
        outcomes.into_iter().collect()
    }

    fn late_sample_cutoff(&self) -> i64 {
        self.time - self.spec.settle
    }

    pub(super) async fn save_aggregation_checkpoint(&mut self) -> Result<(), Failure> {
        let late = self
            .checkpoint
            .take_late_sample_count(self.late_sample_cutoff());
        let bytes = self.checkpoint.encode();
        if self.stored_checkpoint.as_ref() != Some(&bytes) {
            self.store
                .compare_and_set(
                    self.key.clone(),
                    self.stored_checkpoint.clone(),
                    bytes.clone(),
                )
                .await?;
            self.stored_checkpoint = Some(bytes);
        }
        self.report.late_samples += late;
        Ok(())
    }

    pub(super) async fn aggregate_input_series(
        &self,
        range: TimeRange,
        partition: Partition,
        buckets: Vec<TimeRange>,
    ) -> Result<Option<AggregatedRange>, Failure> {
        let read = |spec, range, buckets| {
            let known_series = self
                .cache
                .last_series
                .iter()
                .chain(&self.cache.series_before_deletion)
                .cloned()
                .collect();
            AggregatedRange::read_and_aggregate_inputs(
                self.store,
                (spec, &self.inputs),
                range,
                partition,
                RangeDigests::new(buckets),
                known_series,
            )
        };
        let Some(mut fold) = read(self.spec, range, buckets).await? else {
            return Ok(None);
        };

        let parts: Vec<_> = self.inputs.ranges_with_earlier_relabeling(range).collect();
        for (spec, part) in parts {
            let Some(part) = read(spec, part, Vec::new()).await? else {
                return Ok(None);
            };
            fold.relabeled_parts.push(part);
        }
        Ok(Some(fold))
    }

    pub(super) async fn write_aggregated_series(
        &mut self,
        fold: AggregatedRange,
        purpose: WritePurpose<'_>,
    ) -> Result<WriteOutcome, Failure> {
        let writer = OutputWriter {
            store: self.store,
            spec: self.spec,
            checkpoint: &self.checkpoint,
            purpose,
        };
        let mut written = writer.write_output_series(fold).await?;
        self.report.record_output_write_stats(&mut written);
        Ok(written)
    }

    /// Aggregates the input samples in the first part of `range`, whose length `stride` determines.
    /// The result includes checksums of the input samples for detecting later changes: first one
    /// per time range in `existing_buckets`, then those of the newly read time ranges.
    pub(super) async fn aggregate_next_time_subrange(
        &self,
        range: TimeRange,
        stride: &mut ReadLength,
        existing_buckets: &[TimeRange],
    ) -> Result<AggregatedRange, Failure> {
        loop {
            let length = stride
                .read_length_aligned_to_interval(self.spec.interval)
                .min(range.until - range.after);
            let part = TimeRange {
                after: range.after,
                until: range.after + length,
            };
            let buckets = [
                existing_buckets,
                &self.spec.split_into_time_bucket_ranges(part, self.time),
            ]
            .concat();
            match self
                .aggregate_input_series(part, Partition::ALL, buckets)
                .await
                .inspect_err(|_| stride.shrink_read_length_after_failure(length))?
            {
                Some(fold) => {
                    let new = fold.digests.0[existing_buckets.len()..].iter();
                    stride.adapt_read_length_to_sample_count(
                        length,
                        new.map(|(_, tally)| tally.samples).sum(),
                    );
                    return Ok(fold);
                }
                None => stride.shrink_read_length_after_failure(length),
            }
        }
    }

    /// Writes the aggregation's outputs for the intervals that are not aggregated yet. The same
    /// read detects changes in the input samples of recent intervals. Returns the number of samples
    /// in the last read.
    async fn write_new_aggregation_intervals(
        &mut self,
        time_budget: Duration,
    ) -> Result<i64, Failure> {
        let mut samples = 0;
        while self.checkpoint.aggregated_until < self.time {
            let range = TimeRange {
                after: self.checkpoint.aggregated_until,
                until: self.time,
            };
            if samples > 0 && self.store.time_since_evaluation_start() > time_budget {
                self.save_aggregation_checkpoint().await?;
                let until = format_rfc3339(range.after);
                return Err(Failure::internal(format!(
                    "catching up after an outage; the inputs are aggregated until {until}"
                )));
            }

            let recent = self
                .checkpoint
                .time_buckets_since(range.after - self.spec.lookback_ms());
            let existing_buckets: Vec<TimeRange> =
                recent.iter().map(|bucket| bucket.range).collect();
            let mut stride = self.cache.append_stride;
            let fold = self
                .aggregate_next_time_subrange(range, &mut stride, &existing_buckets)
                .await;
            self.cache.append_stride = stride;
            let mut fold = fold?;

            let series = Arc::new(std::mem::take(&mut fold.series));
            samples = fold.digests.total_samples().cast_signed() + 1;
            let mut old = fold.digests.0.clone();
            let until = fold.range.until;
            let is_unusable = fold.has_unusable_samples;
            let new = old.split_off(existing_buckets.len());
            self.report.record_input_stats(&fold);

            // Shortly after an aggregation was edited, stored outputs may be replaced: nodes reload
            // their configuration one after the other, so another node may have written them with
            // the old definition.
            let is_after_edit = self
                .checkpoint
                .predecessor_selectors
                .iter()
                .any(|(_, until)| self.time < until + HOUR);
            let was_interrupted = self.cache.appended_until.take() != Some(range.after);
            let written = self
                .write_aggregated_series(
                    fold,
                    WritePurpose::Append {
                        may_replace: was_interrupted || is_after_edit,
                    },
                )
                .await?;

            let frozen = self.checkpoint.frozen_until;
            self.checkpoint.update_input_sample_checksums(&old);
            let previous = self.cache.last_series.replace((until, series));
            if self.checkpoint.frozen_until > frozen {
                self.cache.series_before_deletion = previous;
            }

            self.checkpoint
                .insert_time_buckets(new.into_iter().map(|(range, tally)| {
                    let mut bucket = TimeBucket::new(range, tally);
                    bucket.is_dirty = written.rejection.is_some();
                    bucket.is_incomplete = written.conflict.is_some() || is_unusable;
                    bucket
                }));
            self.checkpoint.aggregated_until = until;
            self.cache.appended_until = Some(until);
            if until < self.time {
                self.save_aggregation_checkpoint().await?;
            }
        }
        Ok(samples)
    }

    /// Rereads the aggregation's input samples in a limited number of older time buckets, to detect
    /// changes.
    async fn detect_changes_in_older_input_samples(
        &mut self,
        recent_samples: i64,
    ) -> Result<(), Failure> {
        let interval = self.spec.interval;
        let bound = self.late_sample_cutoff();
        let cache = &mut *self.cache;
        let checkpoint = &mut self.checkpoint;
        let oldest_recent = checkpoint
            .time_buckets_since(self.time - interval - self.spec.lookback_ms())
            .first()
            .cloned();
        let recent_from = oldest_recent
            .as_ref()
            .map_or(self.time, |bucket| bucket.range.after);
        let border = checkpoint.settled_until.min(bound);

        cache
            .unsettled_sweep
            .refill_sample_reread_budget(recent_samples / 2 + SWEPT_PER_MS * interval);
        // If the oldest of the recently aggregated time ranges has received late samples, a sender
        // is delivering a backlog. That probably reaches further back, so reread the older input
        // samples without a limit.
        let is_catching_up = oldest_recent.is_some_and(|bucket| bucket.is_dirty);
        if is_catching_up && !cache.was_catching_up {
            cache
                .unsettled_sweep
                .restart_rereading_inputs_without_sample_limit();
        }
        cache.was_catching_up = is_catching_up;
        cache.cycle = if cache.unsettled_sweep.has_no_reread_in_progress() {
            (bound, 1)
        } else {
            (cache.cycle.0, cache.cycle.1 + 1)
        };

        let sweep_range = TimeRange {
            after: border,
            until: recent_from,
        };
        if cache
            .unsettled_sweep
            .continue_rereading_input_samples(
                self.store,
                &self.inputs,
                checkpoint,
                (sweep_range, interval),
            )
            .await?
        {
            // Only time in which the aggregation runs counts towards the wait for late samples
            // (`settle`), because after an outage senders have yet to deliver their backlog.
            let by_running_time = checkpoint.settled_until + 2 * interval * cache.cycle.1;
            let limit = match checkpoint.history_until {
                Some(_) => checkpoint.settled_until,
                None => checkpoint
                    .start_of_oldest_outdated_aggregates(bound)
                    .unwrap_or(checkpoint.aggregated_until),
            };
            checkpoint.settled_until = checkpoint
                .settled_until
                .max(by_running_time.min(cache.cycle.0).min(limit));
        }

        if checkpoint.history_until.is_some() || self.time < cache.next_audit_at {
            return Ok(());
        }

        if cache.settled_sweep.has_no_reread_in_progress() {
            // Look for input samples older than any that this aggregation has processed. They can
            // appear after an import, for example.
            let oldest = checkpoint
                .buckets
                .first()
                .map_or(checkpoint.aggregated_until, |bucket| bucket.range.after);
            if let Some(day) = self
                .store
                .first_day_with_samples(
                    self.inputs.current_selectors(),
                    TimeRange {
                        after: 0,
                        until: oldest,
                    },
                )
                .await?
            {
                let ranges = self.spec.split_into_time_bucket_ranges(
                    TimeRange {
                        after: self.spec.round_down_to_interval_boundary(day - 1),
                        until: oldest,
                    },
                    self.time,
                );
                checkpoint.insert_time_buckets(
                    ranges
                        .into_iter()
                        .map(|range| TimeBucket::new(range, SampleDigest::default())),
                );
                checkpoint.unread_until = oldest;
            }
        }

        cache
            .settled_sweep
            .refill_sample_reread_budget(recent_samples / 4 + SWEPT_PER_MS * interval);
        let sweep_range = TimeRange {
            after: i64::MIN,
            until: border,
        };
        if cache
            .settled_sweep
            .continue_rereading_input_samples(
                self.store,
                &self.inputs,
                checkpoint,
                (sweep_range, interval),
            )
            .await?
        {
            cache.next_audit_at = self.time + AUDIT_DELAY_INTERVALS * interval;
            checkpoint.unread_until = 0;
        }
        Ok(())
    }

    /// Recomputes the aggregation's outputs from the earliest time at which input samples have
    /// changed. A cumulative (`total`) output changes from then up to the present and must be
    /// replaced as a whole, so work that is too large for one read is split by output series, not
    /// by time.
    async fn recompute_outdated_aggregates(&mut self) -> Result<(), Failure> {
        let Some(after) = self
            .checkpoint
            .start_of_oldest_outdated_aggregates(self.late_sample_cutoff())
        else {
            return Ok(());
        };
        if let Some((_, reason)) = self
            .cache
            .rejected_revision
            .as_ref()
            .filter(|(retry_at, _)| self.time < *retry_at)
        {
            self.report
                .output_error
                .get_or_insert_with(|| reason.clone());
            return Ok(());
        }

        let range = TimeRange {
            after,
            until: self.checkpoint.aggregated_until,
        };
        let buckets: Vec<TimeRange> = self
            .checkpoint
            .time_buckets_since(after)
            .iter()
            .map(|bucket| bucket.range)
            .collect();

        let mut partitions = vec![Partition::ALL];
        let mut first_tallies = None;
        let mut rejection = None;
        let mut is_incomplete = false;
        while let Some(partition) = partitions.pop() {
            let Some(fold) = self
                .aggregate_input_series(range, partition, buckets.clone())
                .await?
            else {
                partitions.extend(partition.split_partition_in_two());
                continue;
            };
            self.checkpoint
                .update_input_sample_checksums(&fold.digests.0);
            first_tallies.get_or_insert_with(|| fold.digests.0.clone());
            // Save the aggregation's checkpoint before replacing its outputs. If the replacement is
            // interrupted after deleting the old outputs, the next evaluation must find in the
            // checkpoint which time ranges have changed.
            self.save_aggregation_checkpoint().await?;
            if self.checkpoint.frozen_until > after {
                return Ok(());
            }

            is_incomplete |= fold.has_unusable_samples;
            self.report.skipped_first_values += fold.skipped_first_values;
            let written = self
                .write_aggregated_series(fold, WritePurpose::Revise)
                .await?;
            is_incomplete |= written.conflict.is_some() || written.left_out_series;
            rejection = rejection.or(written.rejection);
        }

        let retry_at = self.time + (range.until - range.after) / RANGE_PER_BACKOFF;
        self.cache.rejected_revision = rejection.map(|reason| (retry_at, reason));
        if self.cache.rejected_revision.is_none() {
            let buckets = self
                .checkpoint
                .time_buckets_since(after)
                .iter_mut()
                .zip(first_tallies.unwrap_or_default());
            for (bucket, _) in buckets.filter(|(bucket, (_, tally))| bucket.digest == *tally) {
                bucket.is_incomplete |= is_incomplete && bucket.is_dirty;
                bucket.mark_inputs_aggregated();
            }
        }
        Ok(())
    }
}
