//! Aggregates the history: the inputs from before an aggregation existed. Outputs that are already
//! stored for that time are kept.

use std::time::Duration;

use model::{Failure, TimeRange};

use super::checkpoint::{Bucket, Tally};
use super::evaluate::Evaluation;
use super::fold::{InputFold, Partition};
use super::outputs::{ForeignSpans, WritePurpose, has_stored_outputs};

impl Evaluation<'_> {
    /// Treats the whole past as history if an unknown writer has stored the outputs of a new
    /// aggregation, so that they are not replaced.
    pub(super) async fn preserve_foreign_outputs(&mut self) -> Result<(), Failure> {
        let start = self.checkpoint.start;
        let done = self.checkpoint.aggregated_until;
        if !self.checkpoint.predecessor_selectors.is_empty() || start == done {
            return Ok(());
        }

        let last = TimeRange { after: done - self.spec.interval, until: done };
        let Some(fold) = self.fold_inputs(last, Partition::ALL, Vec::new()).await? else { return Ok(()) };
        if has_stored_outputs(self.store, self.spec, fold, TimeRange { after: start, until: done }).await? {
            (self.checkpoint.start, self.checkpoint.settled_until, self.checkpoint.frozen_until) =
                (done, done, done);
            self.checkpoint.buckets.clear();
        }
        Ok(())
    }

    /// Aggregates the inputs from before the aggregation existed, oldest first. Processes at least
    /// one part, and continues until the evaluation has used up `time_budget`.
    pub(super) async fn continue_history(&mut self, time_budget: Duration) -> Result<(), Failure> {
        if self.checkpoint.history_until.is_none()
            || !self.spec.is_upstream_history_complete(self.store, self.tenant)?
        {
            return Ok(());
        }

        let start = self.checkpoint.start;
        let mut was_empty = self.checkpoint.history_until == Some(0);
        while let Some(done) = self.checkpoint.history_until {
            let mut after = done;
            if was_empty {
                let day = self
                    .store
                    .first_day_with_samples(self.inputs.own_selectors(), TimeRange { after, until: start })
                    .await?;
                after = day.map_or(start, |day| self.spec.align_to_interval(day - 1).max(done));
                let skipped = TimeRange { after: if done == 0 { after } else { done }, until: after };
                let ranges = self.spec.bucket_ranges(skipped, self.time);
                self.checkpoint
                    .insert_buckets(ranges.into_iter().map(|range| Bucket::new(range, Tally::default())));
                self.checkpoint.history_until = Some(after);
            }

            if after < start {
                let mut stride = self.cache.history_stride;
                let fold = self.fold_next_part(TimeRange { after, until: start }, &mut stride, &[]).await;
                self.cache.history_stride = stride;
                let fold = fold?;
                // A total may still continue into the next part.
                was_empty = fold.groups.is_empty();
                if !self.write_history(fold).await? {
                    return Ok(());
                }
            }

            if self.checkpoint.history_until == Some(start) {
                self.checkpoint.history_until = None;
                self.cache.foreign_spans = ForeignSpans::new();
                // The totals after `start` were computed without the history, and must be revised.
                self.checkpoint
                    .buckets_from(start)
                    .iter_mut()
                    .take(1)
                    .for_each(|bucket| bucket.is_dirty = true);
            }

            self.checkpoint.compact_buckets();
            self.save_checkpoint().await?;
            if self.store.elapsed() > time_budget {
                break;
            }
        }
        Ok(())
    }

    /// Writes the outputs of one part of the history. Returns whether storage accepted all of them.
    async fn write_history(&mut self, fold: InputFold) -> Result<bool, Failure> {
        let range = fold.range;
        let tallies = fold.tallies.0.clone();
        let is_unusable = fold.has_unusable_samples;
        self.report.record_input_stats(&fold);
        let mut spans = std::mem::take(&mut self.cache.foreign_spans);
        let written = self.write_outputs(fold, WritePurpose::History(&mut spans)).await;
        self.cache.foreign_spans = spans;
        let written = written?;
        if written.rejection.is_some() {
            return Ok(false);
        }

        let checkpoint = &mut self.checkpoint;
        if written.kept_foreign {
            checkpoint.frozen_until = checkpoint.frozen_until.max(checkpoint.start);
        }
        let inherited_gap_until =
            if written.kept_foreign { checkpoint.inherited_gap_until } else { i64::MIN };
        checkpoint.insert_buckets(tallies.into_iter().map(|(range, tally)| {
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
