//! One evaluation of an aggregation: appends the new intervals, looks for inputs that have changed, revises their outputs, and
//! continues the history. The checkpoint is stored so that a successor can continue after a crash at any point.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use model::time::format_rfc3339;
use model::{Failure, TenantId, TimeRange};

use super::checkpoint::{Bucket, Checkpoint, Tallies, Tally};
use super::first_sample::KnownSeries;
use super::fold::{InputFold, Inputs, Partition};
use super::outputs::{ForeignSpans, OutputWriter, Purpose, Written};
use super::store::{Store, Stride};
use super::sweep::Sweep;
use super::{Aggregation, HOUR};

/// How long a new entry works on its history before it writes the present, and the least that one evaluation may take.
const TIME_SLICE: Duration = Duration::from_secs(10);
/// The samples that each sweep reads per ms of the interval, besides its share of those that the present takes.
const SWEPT_PER_MS: i64 = 10;
/// The intervals between two cycles over the settled buckets.
const AUDIT_PAUSE: i64 = 5;
/// A revision whose outputs were rejected is repeated after this fraction of its range.
const RANGE_PER_BACKOFF: i64 = 20;

/// What a node remembers between the evaluations of an entry. Losing it costs only time.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// The end of the last append that was completed here.
    appended_until: Option<i64>,
    append_stride: Stride,
    pub(super) history_stride: Stride,
    pub(super) foreign_spans: ForeignSpans,
    unsettled: Sweep,
    /// The time of the evaluation that began the cycle of `unsettled`, and the evaluations since.
    cycle: (i64, i64),
    settled: Sweep,
    next_audit: i64,
    /// When to repeat the revision whose outputs were rejected, and the reason.
    rejected: Option<(i64, String)>,
    was_catching_up: bool,
    /// The input series of the last append, and of the last one before inputs were deleted.
    last_series: Option<KnownSeries>,
    before_deletion: Option<KnownSeries>,
}

/// What an evaluation did, also if it failed later.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) written_samples: usize,
    pub(super) revised_series: usize,
    /// Input samples that came too late.
    pub(super) late: u64,
    pub(super) ignored: u64,
    pub(super) skipped_first_values: u64,
    /// Why some outputs are not stored.
    pub(super) problem: Option<String>,
    pub(super) relabeled_names: BTreeSet<String>,
}

impl Report {
    fn add(&mut self, written: &mut Written) {
        self.written_samples += written.samples;
        self.revised_series += written.replaced_series;
        self.problem =
            self.problem.take().or_else(|| written.rejection.clone().or_else(|| written.conflict.clone()));
        self.relabeled_names.append(&mut written.relabeled_names);
    }

    pub(super) fn count_inputs(&mut self, fold: &InputFold) {
        self.ignored += fold.ignored;
        self.skipped_first_values += fold.skipped_first_values;
    }
}

/// Which entry is evaluated.
#[derive(Clone, Copy)]
pub(super) struct Entry<'a> {
    pub(super) spec: &'a Arc<Aggregation>,
    pub(super) tenant: &'a TenantId,
    /// Where earlier versions kept its checkpoint.
    pub(super) legacy_key: &'a str,
}

pub(super) struct Evaluation<'a> {
    pub(super) store: &'a dyn Store,
    pub(super) spec: &'a Arc<Aggregation>,
    pub(super) tenant: &'a TenantId,
    pub(super) inputs: Arc<Inputs>,
    pub(super) memory: &'a mut Memory,
    pub(super) report: &'a mut Report,
    /// The end of the newest interval.
    pub(super) time: i64,
    key: String,
    /// The checkpoint in the coordination store.
    stored: Option<Vec<u8>>,
    pub(super) checkpoint: Checkpoint,
}

/// Evaluates the intervals up to `time`, and returns the checkpoint that it has stored.
pub(super) async fn evaluate(
    store: &dyn Store,
    entry: Entry<'_>,
    time: i64,
    memory: &mut Memory,
    report: &mut Report,
) -> Result<Checkpoint, Failure> {
    let Entry { spec, tenant, legacy_key } = entry;
    let key = spec.checkpoint_key(tenant);
    let stored = store.get(&key)?;
    let mut own = stored.as_deref().map(Checkpoint::decode).transpose()?;

    // Another entry may have written its outputs in the meantime, as when an edit is reverted.
    let mut predecessors = Vec::new();
    if own.as_ref().is_none_or(|own| own.done < time - spec.interval) {
        predecessors = spec.predecessors(store, tenant)?;
        let newest = predecessors.iter().map(|other| other.done).max();
        predecessors.extend(own.take_if(|own| Some(own.done) < newest));
    }
    if own.is_none() && predecessors.is_empty() {
        predecessors
            .extend(store.get(legacy_key)?.map(|bytes| spec.legacy_predecessor(&bytes, time)).transpose()?);
    }
    let is_new = own.is_none();
    let checkpoint = own.unwrap_or_else(|| spec.first_checkpoint(&predecessors, time));
    if checkpoint.done > time + spec.delay {
        let until = format_rfc3339(checkpoint.done);
        return Err(Failure::internal(format!(
            "the inputs are already aggregated until {until}: a clock was ahead"
        )));
    }
    if is_new {
        *memory = Memory::default();
    }

    let inputs = Inputs::new(spec, &checkpoint)?;
    let mut evaluation =
        Evaluation { store, spec, tenant, inputs, memory, report, time, key, stored, checkpoint };
    evaluation.run(is_new).await?;
    Ok(evaluation.checkpoint)
}

impl Evaluation<'_> {
    async fn run(&mut self, is_new: bool) -> Result<(), Failure> {
        let slice = TIME_SLICE.max(Duration::from_millis(self.spec.interval.unsigned_abs() * 3 / 4));
        if is_new {
            self.yield_to_stored_outputs().await?;
            self.save().await?;
            self.continue_history(TIME_SLICE).await?;
        }
        // The totals of a new entry have nothing to continue yet.
        let is_unwritten = self.checkpoint.earlier.is_empty() && self.memory.appended_until.is_none();
        if is_unwritten && self.checkpoint.buckets.last().is_some_and(|last| last.is_dirty) {
            self.revise().await?;
        }
        let recent_samples = self.append(slice).await?;

        // A failure in the past must not hold up the present, nor the other steps.
        let outcomes =
            [self.sweep(recent_samples).await, self.revise().await, self.continue_history(slice).await];
        self.checkpoint.compact();
        self.save().await?;
        outcomes.into_iter().collect()
    }

    fn settle_bound(&self) -> i64 {
        self.time - self.spec.settle
    }

    pub(super) async fn save(&mut self) -> Result<(), Failure> {
        let late = self.checkpoint.take_late(self.settle_bound());
        let bytes = self.checkpoint.encode();
        if self.stored.as_ref() != Some(&bytes) {
            self.store.change(self.key.clone(), self.stored.clone(), bytes.clone()).await?;
            self.stored = Some(bytes);
        }
        self.report.late += late;
        Ok(())
    }

    pub(super) async fn fold(
        &self,
        range: TimeRange,
        partition: Partition,
        buckets: Vec<TimeRange>,
    ) -> Result<Option<InputFold>, Failure> {
        let read = |spec, range, buckets| {
            let known = self.memory.last_series.iter().chain(&self.memory.before_deletion).cloned().collect();
            InputFold::read(self.store, (spec, &self.inputs), range, partition, Tallies::new(buckets), known)
        };
        let Some(mut fold) = read(self.spec, range, buckets).await? else { return Ok(None) };
        let parts: Vec<_> = self.inputs.relabeled_parts(range).collect();
        for (spec, part) in parts {
            let Some(part) = read(spec, part, Vec::new()).await? else { return Ok(None) };
            fold.relabeled_parts.push(part);
        }
        Ok(Some(fold))
    }

    pub(super) async fn write(&mut self, fold: InputFold, purpose: Purpose<'_>) -> Result<Written, Failure> {
        let writer =
            OutputWriter { store: self.store, spec: self.spec, checkpoint: &self.checkpoint, purpose };
        let mut written = writer.write(fold).await?;
        self.report.add(&mut written);
        Ok(written)
    }

    /// Folds the next part of `range`, as much as `stride` allows, with tallies for its new buckets after those of `known`.
    pub(super) async fn fold_next(
        &self,
        range: TimeRange,
        stride: &mut Stride,
        known: &[TimeRange],
    ) -> Result<InputFold, Failure> {
        loop {
            let length = stride.length(self.spec.interval).min(range.until - range.after);
            let part = TimeRange { after: range.after, until: range.after + length };
            let buckets = [known, &self.spec.bucket_ranges(part, self.time)].concat();
            match self.fold(part, Partition::ALL, buckets).await.inspect_err(|_| stride.shrink(length))? {
                Some(fold) => {
                    let new = fold.tallies.0[known.len()..].iter();
                    stride.adapt(length, new.map(|(_, tally)| tally.samples).sum());
                    return Ok(fold);
                }
                None => stride.shrink(length),
            }
        }
    }

    /// Writes the intervals since the checkpoint. The read that this takes also covers the recent buckets; returns its size.
    async fn append(&mut self, slice: Duration) -> Result<i64, Failure> {
        let mut samples = 0;
        while self.checkpoint.done < self.time {
            let range = TimeRange { after: self.checkpoint.done, until: self.time };
            if samples > 0 && self.store.elapsed() > slice {
                self.save().await?;
                let until = format_rfc3339(range.after);
                return Err(Failure::internal(format!(
                    "catching up after an outage; the inputs are aggregated until {until}"
                )));
            }

            let recent = self.checkpoint.buckets_from(range.after - self.spec.lookback());
            let known: Vec<TimeRange> = recent.iter().map(|bucket| bucket.range).collect();
            let mut stride = self.memory.append_stride;
            let fold = self.fold_next(range, &mut stride, &known).await;
            self.memory.append_stride = stride;
            let mut fold = fold?;
            let series = Arc::new(std::mem::take(&mut fold.series));
            samples = fold.tallies.samples().cast_signed() + 1;
            let (mut old, until, is_unusable) =
                (fold.tallies.0.clone(), fold.range.until, fold.has_unusable_samples);
            let new = old.split_off(known.len());
            self.report.count_inputs(&fold);

            // Nodes reload one after the other, so the entry before an edit can run beside it for a while.
            let is_after_edit = self.checkpoint.earlier.iter().any(|(_, until)| self.time < until + HOUR);
            let was_interrupted = self.memory.appended_until.take() != Some(range.after);
            let written =
                self.write(fold, Purpose::Append { may_replace: was_interrupted || is_after_edit }).await?;

            let frozen = self.checkpoint.frozen;
            self.checkpoint.observe(&old);
            let previous = self.memory.last_series.replace((until, series));
            if self.checkpoint.frozen > frozen {
                self.memory.before_deletion = previous;
            }
            self.checkpoint.insert(new.into_iter().map(|(range, tally)| {
                let mut bucket = Bucket::new(range, tally);
                bucket.is_dirty = written.rejection.is_some();
                bucket.is_incomplete = written.conflict.is_some() || is_unusable;
                bucket
            }));
            self.checkpoint.done = until;
            self.memory.appended_until = Some(until);
            if until < self.time {
                self.save().await?;
            }
        }
        Ok(samples)
    }

    /// Checks some of the buckets that are older than the recent ones.
    async fn sweep(&mut self, recent_samples: i64) -> Result<(), Failure> {
        let (interval, bound) = (self.spec.interval, self.settle_bound());
        let (memory, checkpoint) = (&mut *self.memory, &mut self.checkpoint);
        let oldest_recent =
            checkpoint.buckets_from(self.time - interval - self.spec.lookback()).first().cloned();
        let recent_from = oldest_recent.as_ref().map_or(self.time, |bucket| bucket.range.after);
        let border = checkpoint.settled.min(bound);

        memory.unsettled.grant(recent_samples / 2 + SWEPT_PER_MS * interval);
        // A backlog that has reached the recent buckets began before them.
        let is_catching_up = oldest_recent.is_some_and(|bucket| bucket.is_dirty);
        if is_catching_up && !memory.was_catching_up {
            memory.unsettled.hurry();
        }
        memory.was_catching_up = is_catching_up;
        memory.cycle = if memory.unsettled.is_between_cycles() {
            (bound, 1)
        } else {
            (memory.cycle.0, memory.cycle.1 + 1)
        };
        let zone = TimeRange { after: border, until: recent_from };
        if memory.unsettled.run(self.store, &self.inputs, checkpoint, (zone, interval)).await? {
            // Only the time that the entry runs counts: after an outage, senders have yet to deliver their backlog.
            let by_running_time = checkpoint.settled + 2 * interval * memory.cycle.1;
            let limit = match checkpoint.history_until {
                Some(_) => checkpoint.settled,
                None => checkpoint.first_to_revise(bound).unwrap_or(checkpoint.done),
            };
            checkpoint.settled = checkpoint.settled.max(by_running_time.min(memory.cycle.0).min(limit));
        }

        if checkpoint.history_until.is_some() || self.time < memory.next_audit {
            return Ok(());
        }
        if memory.settled.is_between_cycles() {
            // Samples from before the oldest bucket, as after an import.
            let oldest = checkpoint.buckets.first().map_or(checkpoint.done, |bucket| bucket.range.after);
            if let Some(day) =
                self.store.first_day(self.inputs.own(), TimeRange { after: 0, until: oldest }).await?
            {
                let ranges = self
                    .spec
                    .bucket_ranges(TimeRange { after: self.spec.align(day - 1), until: oldest }, self.time);
                checkpoint.insert(ranges.into_iter().map(|range| Bucket::new(range, Tally::default())));
                checkpoint.unread_until = oldest;
            }
        }
        memory.settled.grant(recent_samples / 4 + SWEPT_PER_MS * interval);
        let zone = TimeRange { after: i64::MIN, until: border };
        if memory.settled.run(self.store, &self.inputs, checkpoint, (zone, interval)).await? {
            memory.next_audit = self.time + AUDIT_PAUSE * interval;
            checkpoint.unread_until = 0;
        }
        Ok(())
    }

    /// Computes the outputs again from the first bucket whose inputs have changed. A total changes up to the present, and is
    /// replaced in one piece; a range that is too large is therefore divided by output group, not by time.
    async fn revise(&mut self) -> Result<(), Failure> {
        let Some(after) = self.checkpoint.first_to_revise(self.settle_bound()) else { return Ok(()) };
        if let Some((_, reason)) = self.memory.rejected.as_ref().filter(|(retry_at, _)| self.time < *retry_at)
        {
            self.report.problem.get_or_insert_with(|| reason.clone());
            return Ok(());
        }
        let range = TimeRange { after, until: self.checkpoint.done };
        let buckets: Vec<TimeRange> =
            self.checkpoint.buckets_from(after).iter().map(|bucket| bucket.range).collect();

        let (mut partitions, mut first_tallies) = (vec![Partition::ALL], None);
        let (mut rejection, mut is_incomplete) = (None, false);
        while let Some(partition) = partitions.pop() {
            let Some(fold) = self.fold(range, partition, buckets.clone()).await? else {
                partitions.extend(partition.halves());
                continue;
            };
            self.checkpoint.observe(&fold.tallies.0);
            first_tallies.get_or_insert_with(|| fold.tallies.0.clone());
            // If this is interrupted after a deletion, the next evaluation must know.
            self.save().await?;
            if self.checkpoint.frozen > after {
                return Ok(());
            }
            is_incomplete |= fold.has_unusable_samples;
            let written = self.write(fold, Purpose::Revise).await?;
            is_incomplete |= written.conflict.is_some() || written.left_out_series;
            rejection = rejection.or(written.rejection);
        }

        let retry_at = self.time + (range.until - range.after) / RANGE_PER_BACKOFF;
        self.memory.rejected = rejection.map(|reason| (retry_at, reason));
        if self.memory.rejected.is_none() {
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
