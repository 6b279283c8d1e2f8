//! The stored state of an aggregation: its progress, and a summary of the inputs behind its
//! outputs.
//!
//! The summary is a list of time buckets, which get longer as they age. Each stores a checksum of
//! its input samples, so reading them again shows whether they have changed.

use model::seam::SeriesData;
use model::{Failure, TimeRange};
use serde_json::{Value, json};

use super::sum::{sample_indexes_in_time_range, sample_value_at};
use super::{Aggregation, DAY};

/// An aggregation checkpoint summarises its inputs in time buckets. A bucket must be at least this
/// many times as old as it is long.
const AGE_PER_LENGTH: i64 = 4;
/// The age up to which the time buckets that summarise an aggregation's input samples do not cross
/// day boundaries, because retention deletes whole days. Older buckets do not cross multiples of
/// this period.
const LONG_PERIOD: i64 = 32 * DAY;

/// The count and checksum of a set of samples, used to detect changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SampleDigest {
    /// The number of samples, excluding staleness markers.
    pub(super) samples: u64,
    /// A checksum of the samples' timestamps and values. It covers the values because they can be
    /// replaced if the input is another aggregation's output.
    checksum: u32,
}

impl SampleDigest {
    pub(super) fn merged_with(self, other: Self) -> Self {
        Self {
            samples: self.samples + other.samples,
            checksum: self.checksum.wrapping_add(other.checksum),
        }
    }
}

/// The count and checksum of the samples in each of several time ranges, in ascending order of
/// time.
#[derive(Clone, Debug)]
pub(super) struct RangeDigests(pub(super) Vec<(TimeRange, SampleDigest)>);

impl RangeDigests {
    pub(super) fn new(ranges: impl IntoIterator<Item = TimeRange>) -> Self {
        Self(
            ranges
                .into_iter()
                .map(|range| (range, SampleDigest::default()))
                .collect(),
        )
    }

    /// Adds the samples of `series` that lie in `within` to the digests of their time ranges.
    pub(super) fn add_series(&mut self, series: &SeriesData, within: TimeRange) {
        let mut position = 0;
        for row in sample_indexes_in_time_range(series, within) {
            let time = series.timestamps[row];
            while self
                .0
                .get(position)
                .is_some_and(|(range, _)| range.until < time)
            {
                position += 1;
            }
            let Some((_, tally)) = self
                .0
                .get_mut(position)
                .filter(|(range, _)| range.after < time)
            else {
                continue;
            };
            let value = sample_value_at(series, row);
            let bits = (value.value_or_count().to_bits() ^ time.cast_unsigned())
                .wrapping_mul(0x9e37_79b9_7f4a_7c15);
            *tally = tally.merged_with(SampleDigest {
                samples: u64::from(!value.is_stale_marker()),
                checksum: (bits >> 32) as u32,
            });
        }
    }

    pub(super) fn total_samples(&self) -> u64 {
        self.0.iter().map(|(_, tally)| tally.samples).sum()
    }
}

/// A time bucket of a checkpoint: a summary of the input samples in a range of whole aggregation
/// intervals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TimeBucket {
    pub(super) range: TimeRange,
    /// The count and checksum of the bucket's input samples when they were last read.
    pub(super) digest: SampleDigest,
    /// The number of the bucket's input samples that are not yet aggregated or reported as having
    /// arrived too late.
    unreported: u64,
    /// Whether the bucket's stored outputs may be out of date with its input samples.
    pub(super) is_dirty: bool,
    /// Whether some of the bucket's input samples are missing from the aggregation's output, and
    /// recomputing the output would not change that.
    pub(super) is_incomplete: bool,
}

impl TimeBucket {
    pub(super) fn new(range: TimeRange, digest: SampleDigest) -> Self {
        Self {
            range,
            digest,
            unreported: 0,
            is_dirty: false,
            is_incomplete: false,
        }
    }

    /// Returns whether some input samples of this time bucket are not reflected in the
    /// aggregation's stored output series, and therefore must not expire.
    pub(super) fn has_unaggregated_inputs(&self) -> bool {
        self.is_dirty || self.is_incomplete
    }

    pub(super) fn mark_inputs_aggregated(&mut self) {
        (self.is_dirty, self.unreported) = (false, 0);
    }
}

/// The persistent state of an aggregation. Times are in ms and aligned to interval ends.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Checkpoint {
    /// The aggregation's selectors and relabeling, stored so that an edited version of the
    /// aggregation can continue its outputs.
    pub(super) selectors: Vec<String>,
    pub(super) relabeling: Value,
    /// The selectors of the aggregation's earlier versions (predecessors), each with the time up to
    /// which that version ran.
    pub(super) predecessor_selectors: Vec<(String, i64)>,
    /// The relabelings of the aggregation's earlier versions that differ from the current one, each
    /// with the time up to which it applied, newest first.
    pub(super) predecessor_relabeling: Vec<(Value, i64)>,
    /// The time up to which the output series written by earlier configurations of this aggregation
    /// omit some input samples.
    pub(super) inherited_gap_until: i64,
    /// The time from which the stream aggregation processes input samples as they arrive. Earlier
    /// input samples are aggregated by a backfill.
    pub(super) start: i64,
    /// The time up to which the input samples from before the aggregation's start have been
    /// aggregated, or `None` once that backfill is complete.
    pub(super) history_until: Option<i64>,
    /// The end of the last interval that has outputs.
    pub(super) aggregated_until: i64,
    /// The time up to which the aggregation's outputs are final: newly arriving samples up to this
    /// time are not aggregated, unless its `settle` setting has been raised.
    pub(super) settled_until: i64,
    /// The aggregation's output samples up to this time cannot be recomputed, because some of their
    /// input samples are deleted or belonged to another aggregation.
    pub(super) frozen_until: i64,
    /// The time up to which the time buckets that summarise the aggregation's input samples are
    /// empty placeholders, because those samples have not been read yet.
    pub(super) unread_until: i64,
    /// The aggregation's staleness interval: how far back the counter increases in a time bucket
    /// can depend on earlier samples.
    pub(super) staleness_interval: i64,
    /// The time buckets that summarise the input samples, oldest first.
    pub(super) buckets: Vec<TimeBucket>,
}

impl Checkpoint {
    pub(super) fn encode(&self) -> Vec<u8> {
        let bucket = |bucket: &TimeBucket| {
            let TimeRange { after, until } = bucket.range;
            let SampleDigest { samples, checksum } = bucket.digest;
            let flags = u8::from(bucket.is_dirty) | u8::from(bucket.is_incomplete) << 1;
            json!([
                until,
                until - after,
                samples,
                checksum,
                bucket.unreported,
                flags
            ])
        };

        let record = json!({
            "selectors": self.selectors,
            "relabeling": self.relabeling,
            "earlier_relabeling": self.predecessor_relabeling,
            "earlier": self.predecessor_selectors,
            "inherited_gap_until": self.inherited_gap_until,
            "start": self.start,
            "history_until": self.history_until,
            "done": self.aggregated_until,
            "settled": self.settled_until,
            "frozen": self.frozen_until,
            "unread_until": self.unread_until,
            "staleness_interval": self.staleness_interval,
            "buckets": Vec::from_iter(self.buckets.iter().map(bucket)),
        });
        record.to_string().into_bytes()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        let read =
            || -> serde_json::Result<Self> {
                let record: Value = serde_json::from_slice(bytes)?;
                let field = |name: &str| record[name].clone();
                let buckets: Vec<(i64, i64, u64, u32, u64, u8)> =
                    serde_json::from_value(field("buckets"))?;
                let buckets = buckets.into_iter().map(
                    |(until, length, samples, checksum, unreported, flags)| TimeBucket {
                        range: TimeRange {
                            after: until - length,
                            until,
                        },
                        digest: SampleDigest { samples, checksum },
                        unreported,
                        is_dirty: flags & 1 != 0,
                        is_incomplete: flags & 2 != 0,
                    },
                );

                Ok(Self {
                    selectors: serde_json::from_value(field("selectors"))?,
                    relabeling: field("relabeling"),
                    predecessor_relabeling: serde_json::from_value::<Option<_>>(field(
                        "earlier_relabeling",
                    ))?
                    .unwrap_or_default(),
                    predecessor_selectors: serde_json::from_value(field("earlier"))?,
                    inherited_gap_until: serde_json::from_value(field("inherited_gap_until"))?,
                    start: serde_json::from_value(field("start"))?,
                    history_until: serde_json::from_value(field("history_until"))?,
                    aggregated_until: serde_json::from_value(field("done"))?,
                    settled_until: serde_json::from_value(field("settled"))?,
                    frozen_until: serde_json::from_value(field("frozen"))?,
                    unread_until: serde_json::from_value(field("unread_until"))?,
                    staleness_interval: serde_json::from_value(field("staleness_interval"))?,
                    buckets: buckets.collect(),
                })
            };
        read().map_err(|error| Failure::internal(format!("invalid checkpoint: {error}")))
    }

    pub(super) fn insert_time_buckets(&mut self, buckets: impl IntoIterator<Item = TimeBucket>) {
        self.buckets.extend(buckets);
        self.buckets.sort_by_key(|bucket| bucket.range.after);
    }

    /// Returns the time buckets that begin at or after `time`.
    pub(super) fn time_buckets_since(&mut self, time: i64) -> &mut [TimeBucket] {
        let first = self
            .buckets
            .partition_point(|bucket| bucket.range.after < time);
        &mut self.buckets[first..]
    }

    /// Updates the time buckets with freshly read counts and checksums of the aggregation's input
    /// samples. Marks changed buckets for recomputation, except those that lost samples, whose
    /// output samples are never recomputed again.
    pub(super) fn update_input_sample_checksums(&mut self, digests: &[(TimeRange, SampleDigest)]) {
        for (range, digest) in digests {
            let Some(bucket) = self
                .buckets
                .iter_mut()
                .find(|bucket| bucket.range == *range)
            else {
                continue;
            };
            if digest.samples < bucket.digest.samples {
                // Input samples were deleted. Never recompute the aggregates that depend on them,
                // which would remove their contribution.
                let dependent = (range.until + self.staleness_interval).min(self.settled_until);
                self.frozen_until = self.frozen_until.max(range.until).max(dependent);
                if digest.samples == 0 {
                    *bucket = TimeBucket::new(*range, *digest);
                }
            } else if *digest != bucket.digest {
                bucket.unreported += digest.samples - bucket.digest.samples;
                bucket.is_dirty = true;
            }
            bucket.digest = *digest;
        }
    }

    /// Returns whether the aggregation's outputs in a time bucket are still recomputed when its
    /// inputs change. `settle_bound` is the current time minus the `settle` setting.
    pub(super) fn can_recompute_aggregates_in_time_bucket(
        &self,
        bucket: &TimeBucket,
        settle_bound: i64,
    ) -> bool {
        let has_base = self.history_until.is_none() || bucket.range.after >= self.start;
        has_base
            && bucket.range.after >= self.frozen_until
            && bucket.range.until > self.settled_until.min(settle_bound)
    }

    /// Returns the time from which the aggregation's output samples must be recomputed because its
    /// input samples changed, if any.
    pub(super) fn start_of_oldest_outdated_aggregates(&self, settle_bound: i64) -> Option<i64> {
        let first = self.buckets.iter().find(|bucket| {
            bucket.is_dirty && self.can_recompute_aggregates_in_time_bucket(bucket, settle_bound)
        });
        first.map(|bucket| bucket.range.after)
    }

    /// Returns the number of input samples that have arrived too late to be aggregated since the
    /// last call.
    pub(super) fn take_late_sample_count(&mut self, settle_bound: i64) -> u64 {
        let is_final: Vec<bool> = self
            .buckets
            .iter()
            .map(|bucket| !self.can_recompute_aggregates_in_time_bucket(bucket, settle_bound))
            .collect();
        let buckets = self
            .buckets
            .iter_mut()
            .zip(is_final)
            .filter(|(_, is_final)| *is_final);
        buckets
            .map(|(bucket, _)| std::mem::take(&mut bucket.unreported))
            .sum()
    }

    /// Merges old time buckets, and drops the oldest ones once their input samples have been
    /// deleted.
    pub(super) fn merge_old_time_buckets(&mut self) {
        let aggregated_until = self.aggregated_until;
        let borders = [self.start, self.frozen_until];
        self.buckets.dedup_by(|newer, older| {
            let range = TimeRange {
                after: older.range.after,
                until: newer.range.until,
            };
            let age = aggregated_until - range.until;
            let period = if age > LONG_PERIOD { LONG_PERIOD } else { DAY };
            let is_merged = older.range.until == newer.range.after
                && !borders.contains(&older.range.until)
                && (older.is_dirty, older.is_incomplete) == (newer.is_dirty, newer.is_incomplete)
                && (range.until - range.after) * AGE_PER_LENGTH <= age
                && range.after.div_euclid(period) == (range.until - 1).div_euclid(period);
            if is_merged {
                older.range = range;
                older.digest = older.digest.merged_with(newer.digest);
                older.unreported += newer.unreported;
            }
            is_merged
        });

        if self.history_until.is_none() && self.unread_until == 0 {
            let is_gone = |bucket: &&TimeBucket| {
                bucket.digest.samples == 0 && bucket.range.until <= self.settled_until
            };
            let gone = self.buckets.iter().take_while(is_gone).count();
            self.buckets.drain(..gone);
        }
    }
}

impl Aggregation {
    /// Splits `range` into the ranges of time buckets, in ascending order. The older a bucket is at
    /// `now`, the longer it is.
    pub(super) fn split_into_time_bucket_ranges(
        &self,
        range: TimeRange,
        now: i64,
    ) -> Vec<TimeRange> {
        let mut ranges = Vec::new();
        let mut until = range.until;
        while until > range.after {
            let by_age =
                self.round_down_to_interval_boundary(until - (now - until) / AGE_PER_LENGTH);
            let midnight = self.round_down_to_interval_boundary((until - 1).div_euclid(DAY) * DAY);
            let after = by_age
                .max(midnight)
                .min(until - self.interval)
                .max(range.after);
            ranges.push(TimeRange { after, until });
            until = after;
        }
        ranges.reverse();
        ranges
    }
}
