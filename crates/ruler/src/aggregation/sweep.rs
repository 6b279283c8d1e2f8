//! Reads the inputs of buckets again, a bounded amount per evaluation, so that the checkpoint learns of changes.

use std::sync::Arc;

use model::seam::SeriesData;
use model::{Failure, TimeRange};

use super::checkpoint::{Bucket, Checkpoint, Tallies, Tally};
use super::fold::{Inputs, intersection};
use super::store::{Store, Stride};

/// What a read costs apart from its samples, in samples.
const READ_COST: i64 = 1_000;

/// A cycle over the buckets of a zone, oldest first.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// The buckets up to this time are done in this cycle; `None` between cycles.
    cursor: Option<i64>,
    /// The part of a bucket that has been read: the bucket as it was, the end of the part, and its tally.
    partial: Option<(Bucket, i64, Tally)>,
    /// The samples that it may read before it pauses.
    credit: i64,
    stride: Stride,
}

impl Sweep {
    pub(super) fn is_between_cycles(&self) -> bool {
        self.cursor.is_none()
    }

    /// Unused credit does not add up.
    pub(super) fn grant(&mut self, samples: i64) {
        self.credit = self.credit.min(0).saturating_add(samples);
    }

    /// Begins a new cycle that does not pause.
    pub(super) fn hurry(&mut self) {
        (self.cursor, self.partial, self.credit) = (None, None, i64::MAX);
    }

    /// Continues with the buckets that end in `zone`, and returns whether the cycle is complete.
    pub(super) async fn run(
        &mut self,
        store: &dyn Store,
        inputs: &Arc<Inputs>,
        checkpoint: &mut Checkpoint,
        (zone, interval): (TimeRange, i64),
    ) -> Result<bool, Failure> {
        loop {
            let cursor = *self.cursor.get_or_insert(zone.after);
            let is_due = |bucket: &&Bucket| bucket.range.until > cursor && zone.contains(bucket.range.until);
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
            let limit = after + self.stride.length(interval);
            let whole = due.iter().map(|bucket| bucket.range).take_while(|range| range.until <= limit);
            let mut tallies = Tallies::new([first.range].into_iter().chain(whole.skip(1)));
            tallies.0[0].1 = so_far;
            let until = tallies.0.last().map_or(limit, |(range, _)| range.until.min(limit));

            let read = TimeRange { after, until };
            let add = move |tallies: &mut Tallies, series: &SeriesData, period| {
                tallies.add(series, intersection(read, period))
            };
            let tallies = inputs
                .fold(store, read, tallies, add)
                .await
                .inspect_err(|_| self.stride.shrink(until - after))?;
            let samples = tallies.samples() - so_far.samples;
            self.stride.adapt(until - after, samples);
            self.credit -= READ_COST + samples.cast_signed();

            if until < first.range.until {
                self.partial = Some((first.clone(), until, tallies.0[0].1));
            } else {
                checkpoint.observe(&tallies.0);
                self.cursor = Some(until);
            }
        }
    }
}
