//! Backfills a stream aggregation from the input samples that predate it. Output samples that are
//! already stored for that time are kept.

use std::time::Duration;

use model::{Failure, TimeRange};

use super::checkpoint::{SampleDigest, TimeBucket};
use super::evaluate::Evaluation;
use super::fold::{AggregatedRange, Partition};
use super::outputs::{ForeignSpans, WritePurpose, has_stored_aggregation_output_samples};

impl Evaluation<'_> {
    /// Checks whether the aggregation's output series already have samples from before the
    /// aggregation existed. If so, all past intervals are aggregated as a backfill, which does not
    /// overwrite stored samples.
    pub(super) async fn prevent_overwriting_preexisting_aggregation_output(
        &mut self,
    ) -> Result<(), Failure> {
        let start = self.checkpoint.start;
        let aggregated_until = self.checkpoint.aggregated_until;
        if !self.checkpoint.predecessor_selectors.is_empty() || start == aggregated_until {
            return Ok(());
        }

        let last = TimeRange {
            after: aggregated_until - self.spec.interval,
            until: aggregated_until,
        };
        let Some(fold) = self
            .aggregate_input_series(last, Partition::ALL, Vec::new())
            .await?
        else {
            return Ok(());
        };
        if has_stored_aggregation_output_samples(
            self.store,
            self.spec,
            fold,
            TimeRange {
                after: start,
                until: aggregated_until,
            },
        )
        .await?
        {
            (
                self.checkpoint.start,
                self.checkpoint.settled_until,
                self.checkpoint.frozen_until,
            ) = (aggregated_until, aggregated_until, aggregated_until);
            self.checkpoint.buckets.clear();
        }
        Ok(())
    }

    /// Aggregates the input samples from before the aggregation existed, oldest first. Processes at
    /// least one time subrange, and continues until the evaluation has used up `time_budget`.
    pub(super) async fn continue_aggregation_backfill(
        &mut self,
        time_budget: Duration,
    ) -> Result<(), Failure> {
        if self.checkpoint.history_until.is_none()
            || !self
                .spec
                .are_input_aggregations_backfilled(self.store, self.tenant)?
        {
            return Ok(());
        }

        let start = self.checkpoint.start;
        let mut was_empty = self.checkpoint.history_until == Some(0);
        while let Some(backfilled_until) = self.checkpoint.history_until {
            let mut after = backfilled_until;
            if was_empty {
                let day = self
                    .store
                    .first_day_with_samples(
                        self.inputs.current_selectors(),
                        TimeRange {
                            after,
                            until: start,
                        },
                    )
                    .await?;
                after = day.map_or(start, |day| {
                    self.spec
                        .round_down_to_interval_boundary(day - 1)
                        .max(backfilled_until)
                });
                let skipped = TimeRange {
                    after: if backfilled_until == 0 {
                        after
                    } else {
                        backfilled_until
                    },
                    until: after,
                };
                let ranges = self.spec.split_into_time_bucket_ranges(skipped, self.time);
                self.checkpoint.insert_time_buckets(
                    ranges
                        .into_iter()
                        .map(|range| TimeBucket::new(range, SampleDigest::default())),
                );
                self.checkpoint.history_until = Some(after);
            }

            if after < start {
                let mut stride = self.cache.history_stride;
                let fold = self
                    .aggregate_next_time_subrange(
                        TimeRange {
                            after,
                            until: start,
                        },
                        &mut stride,
                        &[],
                    )
                    .await;
                self.cache.history_stride = stride;
                let fold = fold?;
                // The backfill may skip days without input samples only after a time subrange that
                // produced no output series. Otherwise a running `total` output may still need
                // samples in the next subrange.
                was_empty = fold.groups.is_empty();
                if !self.write_backfilled_aggregation_samples(fold).await? {
                    return Ok(());
                }
            }

            if self.checkpoint.history_until == Some(start) {
                self.checkpoint.history_until = None;
                self.cache.foreign_spans = ForeignSpans::new();
                // The samples of the aggregation's `total` output after `start` were computed
                // without the backfilled input samples, and must be recomputed.
                self.checkpoint
                    .time_buckets_since(start)
                    .iter_mut()
                    .take(1)
                    .for_each(|bucket| bucket.is_dirty = true);
            }

            self.checkpoint.merge_old_time_buckets();
            self.save_aggregation_checkpoint().await?;
            if self.store.time_since_evaluation_start() > time_budget {
                break;
            }
        }
        Ok(())
    }

    /// Writes the aggregated samples of one time subrange of the backfill. Returns whether storage
    /// accepted all of them.
    async fn write_backfilled_aggregation_samples(
        &mut self,
        fold: AggregatedRange,
    ) -> Result<bool, Failure> {
        let range = fold.range;
        let tallies = fold.digests.0.clone();
        let is_unusable = fold.has_unusable_samples;
        self.report.record_input_stats(&fold);
        let mut spans = std::mem::take(&mut self.cache.foreign_spans);
        let written = self
            .write_aggregated_series(fold, WritePurpose::History(&mut spans))
            .await;
        self.cache.foreign_spans = spans;
        let written = written?;
        if written.rejection.is_some() {
            return Ok(false);
        }

        let checkpoint = &mut self.checkpoint;
        if written.kept_foreign {
            checkpoint.frozen_until = checkpoint.frozen_until.max(checkpoint.start);
        }
        let inherited_gap_until = if written.kept_foreign {
            checkpoint.inherited_gap_until
        } else {
            i64::MIN
        };
        checkpoint.insert_time_buckets(tallies.into_iter().map(|(range, tally)| {
            let mut bucket = TimeBucket::new(range, tally);
            let lacks_inputs = written.left_out_series || range.after < inherited_gap_until;
            bucket.is_incomplete =
                tally.samples > 0 && (lacks_inputs || is_unusable || written.conflict.is_some());
            bucket
        }));
        checkpoint.history_until = Some(range.until);
        Ok(true)
    }
}
