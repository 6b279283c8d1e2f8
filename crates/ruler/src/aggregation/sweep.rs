//! Rereads the inputs of buckets, a bounded amount per evaluation, to detect changes and record
//! them in the checkpoint.

use std::sync::Arc;

use model::seam::SeriesData;
use model::{Failure, TimeRange};

use super::checkpoint::{Bucket, Checkpoint, Tallies, Tally};
use super::fold::{Inputs, intersect_ranges};
use super::store::{Store, Stride};

/// The fixed cost of a read, expressed in samples.
const READ_COST: i64 = 1_000;

/// A repeating pass over the buckets of a time range, oldest first.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The time up to which buckets have been read in this cycle, or `None` between cycles.
    cursor: Option<i64>,
    /// A partly read bucket: its state when the read began, the time up to which it is read, and
    /// the tally so far.
    partial: Option<(Bucket, i64, Tally)>,
    /// The number of samples that the sweep may read before it pauses.
    credit: i64,
    stride: Stride,
}

impl Sweep {
    pub(super) fn is_between_cycles(&self) -> bool {
        self.cursor.is_none()
    }

    /// Allows the sweep to read `samples` more samples. Unused credit does not accumulate.
    pub(super) fn grant_credit(&mut self, samples: i64) {
        self.credit = self.credit.min(0).saturating_add(samples);
    }

    /// Starts a new cycle with unlimited credit.
    pub(super) fn restart_unthrottled(&mut self) {
        (self.cursor, self.partial, self.credit) = (None, None, i64::MAX);
    }

    /// Continues the cycle over the buckets that end in `sweep_range`. Returns whether the cycle is
    /// complete.
    pub(super) async fn continue_cycle(
        &mut self,
        store: &dyn Store,
        inputs: &Arc<Inputs>,
        checkpoint: &mut Checkpoint,
        (sweep_range, interval): (TimeRange, i64),
    ) -> Result<bool, Failure> {
        loop {
            let cursor = *self.cursor.get_or_insert(sweep_range.after);
            let is_due =
                |bucket: &&Bucket| bucket.range.until > cursor && sweep_range.contains(bucket.range.until);
            let due: Vec<&Bucket> = checkpoint.buckets.iter().filter(is_due).collect();
            let Some(first) = due.first().copied() else {
                self.cursor = None;
                return Ok(true);
            };
            if self.credit <= 0 {
                return Ok(false);
            }

            let (after, so_far) = match self.partial.take() {
                Some((bucket, until, tally)) if bucket == *first => (until, tally),
                _ => (first.range.after, Tally::default()),
            };
            let limit = after + self.stride.aligned_length(interval);
            let whole = due.iter().map(|bucket| bucket.range).take_while(|range| range.until <= limit);
            let mut tallies = Tallies::new([first.range].into_iter().chain(whole.skip(1)));
            tallies.0[0].1 = so_far;
            let until = tallies.0.last().map_or(limit, |(range, _)| range.until.min(limit));

            let read_range = TimeRange { after, until };
            let add = move |tallies: &mut Tallies, series: &SeriesData, period| {
                tallies.add_series(series, intersect_ranges(read_range, period))
            };
            let tallies = inputs
                .fold_series(store, read_range, tallies, add)
                .await
                .inspect_err(|_| self.stride.shrink_after_failure(until - after))?;
            let samples = tallies.total_samples() - so_far.samples;
            self.stride.adapt_to_read(until - after, samples);
            self.credit -= READ_COST + samples.cast_signed();

            if until < first.range.until {
                self.partial = Some((first.clone(), until, tallies.0[0].1));
            } else {
                checkpoint.update_tallies(&tallies.0);
                self.cursor = Some(until);
            }
        }
    }
}
