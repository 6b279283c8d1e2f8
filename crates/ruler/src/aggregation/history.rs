//! The time before an entry existed. Outputs that are stored for it stay as they are.

use std::time::Duration;

use model::{Failure, TimeRange};

use super::checkpoint::{Bucket, Tally};
use super::evaluate::Evaluation;
use super::fold::{InputFold, Partition};
use super::outputs::{ForeignSpans, Purpose, has_stored};

impl Evaluation<'_> {
    /// Makes all of the past history if something unknown has written the outputs of a new entry, which must not replace them.
    pub(super) async fn yield_to_stored_outputs(&mut self) -> Result<(), Failure> {
        let (start, done) = (self.checkpoint.start, self.checkpoint.done);
        if !self.checkpoint.earlier.is_empty() || start == done {
            return Ok(());
        }
        let last = TimeRange { after: done - self.spec.interval, until: done };
        let Some(fold) = self.fold(last, Partition::ALL, Vec::new()).await? else { return Ok(()) };
        if has_stored(self.store, self.spec, fold, TimeRange { after: start, until: done }).await? {
            (self.checkpoint.start, self.checkpoint.settled, self.checkpoint.frozen) = (done, done, done);
            self.checkpoint.buckets.clear();
        }
        Ok(())
    }

    /// Aggregates the inputs from before the entry existed, oldest first: one part, and more until the evaluation has
    /// taken `slice`.
    pub(super) async fn continue_history(&mut self, slice: Duration) -> Result<(), Failure> {
        if self.checkpoint.history_until.is_none() || !self.spec.has_input_history(self.store, self.tenant)? {
            return Ok(());
        }
        let start = self.checkpoint.start;
        let mut was_empty = self.checkpoint.history_until == Some(0);
        while let Some(done) = self.checkpoint.history_until {
            let mut after = done;
            if was_empty {
                let day = self.store.first_day(self.inputs.own(), TimeRange { after, until: start }).await?;
                after = day.map_or(start, |day| self.spec.align(day - 1).max(done));
                let skipped = TimeRange { after: if done == 0 { after } else { done }, until: after };
                let ranges = self.spec.bucket_ranges(skipped, self.time);
                self.checkpoint.insert(ranges.into_iter().map(|range| Bucket::new(range, Tally::default())));
                self.checkpoint.history_until = Some(after);
            }

            if after < start {
                let mut stride = self.memory.history_stride;
                let fold = self.fold_next(TimeRange { after, until: start }, &mut stride, &[]).await;
                self.memory.history_stride = stride;
                let fold = fold?;
                // A total may still continue into the next part.
                was_empty = fold.groups.is_empty();
                if !self.write_history(fold).await? {
                    return Ok(());
                }
            }

            if self.checkpoint.history_until == Some(start) {
                self.checkpoint.history_until = None;
                self.memory.foreign_spans = ForeignSpans::new();
                // The totals since then have started without it.
                self.checkpoint
                    .buckets_from(start)
                    .iter_mut()
                    .take(1)
                    .for_each(|bucket| bucket.is_dirty = true);
            }
            self.checkpoint.compact();
            self.save().await?;
            if self.store.elapsed() > slice {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether storage has accepted all outputs.
    async fn write_history(&mut self, fold: InputFold) -> Result<bool, Failure> {
        let (range, tallies, is_unusable) = (fold.range, fold.tallies.0.clone(), fold.has_unusable_samples);
        self.report.count_inputs(&fold);
        let mut spans = std::mem::take(&mut self.memory.foreign_spans);
        let written = self.write(fold, Purpose::History(&mut spans)).await;
        self.memory.foreign_spans = spans;
        let written = written?;
        if written.rejection.is_some() {
            return Ok(false);
        }

        let checkpoint = &mut self.checkpoint;
        if written.kept_foreign {
            checkpoint.frozen = checkpoint.frozen.max(checkpoint.start);
        }
        let inherited_gap_until =
            if written.kept_foreign { checkpoint.inherited_gap_until } else { i64::MIN };
        checkpoint.insert(tallies.into_iter().map(|(range, tally)| {
            let mut bucket = Bucket::new(range, tally);
            let lacks_inputs = written.left_out_series || range.after < inherited_gap_until;
            bucket.is_incomplete =
                tally.samples > 0 && (lacks_inputs || is_unusable || written.conflict.is_some());
            bucket
        }));
        checkpoint.history_until = Some(range.until);
        Ok(true)
    }
}
