//! Orders a counter sample of one HA replica among the samples of another replica by its value.
//!
//! Timestamps cannot decide this, because clocks differ. Two samples in the wrong order look like a
//! reset, for which `rate` adds the whole counter.

use formats::import::{CounterSample, non_stale_counter_samples};
use model::seam::SeriesData;

/// The maximum clock skew between replicas, in ms.
const MAX_SKEW_MS: u64 = 60_000;
/// The minimum number of samples that must agree or disagree to decide whether two replicas scraped
/// the same counter. Fewer can agree by chance, or disagree because of one restart.
const MIN_COMPARED_SAMPLES: usize = 3;

/// Whether two replicas have scraped the same counter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CounterMatch {
    Same,
    /// The replicas scrape different counters under the same labels, as for a target on
    /// `localhost`.
    Different,
    /// The replicas' scrapes did not overlap for long enough to decide whether they scraped the
    /// same counter.
    Unknown,
}

/// The counter samples of one replica, without staleness markers; empty if the series is not a
/// counter.
///
/// An *insertion index* is a position between samples: index `n` is just before sample `n`.
pub(super) struct ReplicaCounter(Vec<CounterSample>);

impl ReplicaCounter {
    pub(super) fn from_series(data: &SeriesData) -> Self {
        Self(non_stale_counter_samples(data))
    }

    /// Whether, judging by counter values, the sample of `other` at `timestamp` was scraped before
    /// the preceding sample of this replica or after the following one.
    pub(super) fn is_out_of_order_by_counter_value(&self, other: &Self, timestamp: i64) -> bool {
        let (Err(insertion_index), Ok(position)) = (
            self.binary_search_by_timestamp(timestamp),
            other.binary_search_by_timestamp(timestamp),
        ) else {
            return false;
        };
        let [previous, next] = self
            .neighbouring_samples(insertion_index)
            .map(|sample| other.insertion_index_by_counter_value(sample?));
        previous.is_some_and(|insertion_index| position < insertion_index)
            || next.is_some_and(|insertion_index| position >= insertion_index)
            // Also check in the opposite direction: near an end of the range, only one of the
            // replicas may show a counter reset.
            || self.insertion_index_by_counter_value(other.0[position]).is_some_and(|by_value| by_value != insertion_index)
    }

    pub(super) fn compare_counter_with_replica(&self, other: &Self) -> CounterMatch {
        let mut agreeing = 0;
        let mut disagreeing = 0;
        for agrees in self
            .compare_each_sample_with_replica(other)
            .chain(other.compare_each_sample_with_replica(self))
        {
            agreeing += usize::from(agrees);
            disagreeing += usize::from(!agrees);
        }

        if agreeing.max(disagreeing) < MIN_COMPARED_SAMPLES {
            CounterMatch::Unknown
        } else if disagreeing > agreeing {
            CounterMatch::Different
        } else {
            CounterMatch::Same
        }
    }

    /// Yields, for each sample taken while both replicas were scraping, whether its value is
    /// consistent with the counter `other`. Samples inside a gap of `other` are skipped, because a
    /// restart could explain any value.
    fn compare_each_sample_with_replica(&self, other: &Self) -> impl Iterator<Item = bool> {
        self.0
            .iter()
            .enumerate()
            .filter_map(move |(index, &(timestamp, value))| {
                let [Some(before), Some(after)] =
                    other.neighbouring_samples(other.insertion_index_by_time(timestamp))
                else {
                    return None;
                };
                let is_only_sample_between = self.neighbouring_samples(index)[0]
                    .is_none_or(|previous| previous.0 <= before.0)
                    && self.0.get(index + 1).is_none_or(|next| next.0 > after.0);
                if !is_only_sample_between {
                    return None;
                }

                // A value between its two neighbours agrees even if they decrease, because some gauges
                // are named like counters.
                if (before.1.min(after.1)..=before.1.max(after.1)).contains(&value) {
                    return Some(true);
                }
                match other.insertion_index_by_counter_value((timestamp, value)) {
                    // Any counter value fits before the first or after the last sample, so a fit there
                    // is no evidence that both replicas scraped the same counter.
                    Some(insertion_index) => (1..other.0.len())
                        .contains(&insertion_index)
                        .then_some(true),
                    None => Some(false),
                }
            })
    }

    /// Returns the position among this replica's counter samples at which a sample of another HA
    /// replica can be inserted without causing a counter reset, or `None` if there is none within
    /// the maximum clock skew.
    fn insertion_index_by_counter_value(&self, (timestamp, value): CounterSample) -> Option<usize> {
        let by_time = self.insertion_index_by_time(timestamp);
        let first = self.insertion_index_by_time(timestamp.saturating_sub_unsigned(MAX_SKEW_MS));
        let last = self.insertion_index_by_time(timestamp.saturating_add_unsigned(MAX_SKEW_MS));

        let candidates = (first..=last).filter_map(|slot| {
            Some((
                self.counter_increase_added_by_insertion(slot, value)?,
                slot.abs_diff(by_time),
                slot,
            ))
        });
        let (_, _, slot) = candidates.min_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)))?;
        Some(slot)
    }

    /// Returns by how much inserting `value` at `insertion_index` would add to the counter's
    /// increase, or `None` if it would add a counter reset.
    fn counter_increase_added_by_insertion(
        &self,
        insertion_index: usize,
        value: f64,
    ) -> Option<f64> {
        let [before, after] = self
            .neighbouring_samples(insertion_index)
            .map(|sample| sample.map(|(_, value)| value));
        if let (Some(before), Some(after)) = (before, after)
            && before <= after
        {
            return (before..=after).contains(&value).then_some(0.0);
        }

        // At a counter reset or at either end of the samples, the value has to fit only one of its
        // neighbours.
        let rises = [
            before.map(|before| value - before),
            after.map(|after| after - value),
        ];
        rises
            .into_iter()
            .flatten()
            .filter(|rise| *rise >= 0.0)
            .reduce(f64::min)
    }

    fn binary_search_by_timestamp(&self, timestamp: i64) -> Result<usize, usize> {
        self.0.binary_search_by_key(&timestamp, |sample| sample.0)
    }

    fn insertion_index_by_time(&self, timestamp: i64) -> usize {
        self.0.partition_point(|sample| sample.0 < timestamp)
    }

    /// Returns the samples just before and just after `insertion_index`.
    fn neighbouring_samples(&self, insertion_index: usize) -> [Option<CounterSample>; 2] {
        [
            self.0[..insertion_index].last().copied(),
            self.0.get(insertion_index).copied(),
        ]
    }
}
