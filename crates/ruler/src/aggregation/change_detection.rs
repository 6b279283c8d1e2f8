//! Detects changes in the input samples of a stream aggregation. Rereads the samples of the time
//! buckets in its checkpoint, a bounded amount per evaluation, and records changes in the
//! checkpoint.

use std::sync::Arc;

use model::seam::SeriesData;
use model::{Failure, TimeRange};

use super::checkpoint::{Checkpoint, RangeDigests, SampleDigest, TimeBucket};
use super::fold::{Inputs, intersect_time_ranges};
use super::store::{AggregationStore, ReadLength};

/// The fixed cost of one read, in samples, that is charged against the budget for rereading the
/// input samples of a stream aggregation.
const READ_COST: i64 = 1_000;

/// A repeating pass that rereads the input samples of a stream aggregation's time buckets, oldest
/// first.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The time up to which the current pass has reread the aggregation's input samples, or `None`
    /// between passes.
    cursor: Option<i64>,
    /// A partly read time bucket: its state when the read began, the time up to which it is read,
    /// and the digest of its samples so far.
    partial: Option<(TimeBucket, i64, SampleDigest)>,
    /// The number of input samples that may still be reread before the pass pauses.
    sample_budget: i64,
    stride: ReadLength,
}

impl Sweep {
    pub(super) fn has_no_reread_in_progress(&self) -> bool {
        self.cursor.is_none()
    }

    /// Allows the pass to reread `samples` more input samples. Unused budget does not accumulate.
    pub(super) fn refill_sample_reread_budget(&mut self, samples: i64) {
        self.sample_budget = self.sample_budget.min(0).saturating_add(samples);
    }

    /// Restarts the pass over the input samples from the beginning, with no limit on the samples
    /// read.
    pub(super) fn restart_rereading_inputs_without_sample_limit(&mut self) {
        (self.cursor, self.partial, self.sample_budget) = (None, None, i64::MAX);
    }

    /// Continues rereading the aggregation's input samples for the time buckets that end in
    /// `sweep_range`. Returns whether all of them have been reread.
    pub(super) async fn continue_rereading_input_samples(
        &mut self,
        store: &dyn AggregationStore,
        inputs: &Arc<Inputs>,
        checkpoint: &mut Checkpoint,
        (sweep_range, interval): (TimeRange, i64),
    ) -> Result<bool, Failure> {
        loop {
            let cursor = *self.cursor.get_or_insert(sweep_range.after);
            let is_due = |bucket: &&TimeBucket| {
                bucket.range.until > cursor && sweep_range.contains(bucket.range.until)
            };
            let due: Vec<&TimeBucket> = checkpoint.buckets.iter().filter(is_due).collect();
            let Some(first) = due.first().copied() else {
                self.cursor = None;
                return Ok(true);
            };
            if self.sample_budget <= 0 {
                return Ok(false);
            }

            let (after, so_far) = match self.partial.take() {
                Some((bucket, until, tally)) if bucket == *first => (until, tally),
                _ => (first.range.after, SampleDigest::default()),
            };
            let limit = after + self.stride.read_length_aligned_to_interval(interval);
            let whole = due
                .iter()
                .map(|bucket| bucket.range)
                .take_while(|range| range.until <= limit);
            let mut tallies = RangeDigests::new([first.range].into_iter().chain(whole.skip(1)));
            tallies.0[0].1 = so_far;
            let until = tallies
                .0
                .last()
                .map_or(limit, |(range, _)| range.until.min(limit));

            let read_range = TimeRange { after, until };
            let add = move |tallies: &mut RangeDigests, series: &SeriesData, period| {
                tallies.add_series(series, intersect_time_ranges(read_range, period))
            };
            let tallies = inputs
                .fold_aggregation_input_series(store, read_range, tallies, add)
                .await
                .inspect_err(|_| self.stride.shrink_read_length_after_failure(until - after))?;
            let samples = tallies.total_samples() - so_far.samples;
            self.stride
                .adapt_read_length_to_sample_count(until - after, samples);
            self.sample_budget -= READ_COST + samples.cast_signed();

            if until < first.range.until {
                self.partial = Some((first.clone(), until, tallies.0[0].1));
            } else {
                checkpoint.update_input_sample_checksums(&tallies.0);
                self.cursor = Some(until);
            }
        }
    }
}
