//! Finds where a sample of one replica belongs among those of another, by the value of the counter.
//!
//! Timestamps cannot decide this, because clocks differ. Two samples in the wrong order look like a
//! reset, for which `rate` adds the whole counter.

use formats::import::{CounterSample, counter_samples};
use model::seam::SeriesData;

/// The maximum clock skew between replicas, in ms.
const MAX_SKEW_MS: u64 = 60_000;
/// Fewer samples than this can agree by chance, or disagree because of one restart.
const MIN_EVIDENCE: usize = 3;

/// Whether two replicas have scraped the same counter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Relation {
    Same,
    /// The replicas scrape different counters under the same labels, as for a target on
    /// `localhost`.
    Different,
    /// The replicas' scrapes did not overlap for long enough to decide.
    Unknown,
}

/// The samples of one replica without staleness markers; none if the series is not a counter.
///
/// A *slot* is a position between samples: slot `n` is just before sample `n`.
pub(super) struct Counter(Vec<CounterSample>);

impl Counter {
    pub(super) fn from_series(data: &SeriesData) -> Self {
        Self(counter_samples(data))
    }

    /// Whether the sample of `other` at `timestamp` was scraped before the previous sample of this replica, or after the next.
    pub(super) fn is_out_of_order(&self, other: &Self, timestamp: i64) -> bool {
        let (Err(slot), Ok(position)) = (self.search_timestamp(timestamp), other.search_timestamp(timestamp))
        else {
            return false;
        };
        let [previous, next] = self.neighbouring_samples(slot).map(|sample| other.slot_by_value(sample?));
        previous.is_some_and(|slot| position < slot)
            || next.is_some_and(|slot| position >= slot)
            // Near an end of the range, only one of the replicas may show a restart.
            || self.slot_by_value(other.0[position]).is_some_and(|by_value| by_value != slot)
    }

    pub(super) fn relation_to(&self, other: &Self) -> Relation {
        let mut agreeing = 0;
        let mut disagreeing = 0;
        for agrees in self.sample_agreements(other).chain(other.sample_agreements(self)) {
            agreeing += usize::from(agrees);
            disagreeing += usize::from(!agrees);
        }

        if agreeing.max(disagreeing) < MIN_EVIDENCE {
            Relation::Unknown
        } else if disagreeing > agreeing {
            Relation::Different
        } else {
            Relation::Same
        }
    }

    /// Yields whether each sample is consistent with `other`, where both replicas were scraping.
    /// Inside a gap, a restart explains any value.
    fn sample_agreements(&self, other: &Self) -> impl Iterator<Item = bool> {
        self.0.iter().enumerate().filter_map(move |(index, &(timestamp, value))| {
            let [Some(before), Some(after)] = other.neighbouring_samples(other.slot_by_time(timestamp))
            else {
                return None;
            };
            let is_alone = self.neighbouring_samples(index)[0].is_none_or(|previous| previous.0 <= before.0)
                && self.0.get(index + 1).is_none_or(|next| next.0 > after.0);
            if !is_alone {
                return None;
            }

            // Some gauges have the name of a counter.
            if (before.1.min(after.1)..=before.1.max(after.1)).contains(&value) {
                return Some(true);
            }
            match other.slot_by_value((timestamp, value)) {
                // Any value fits at one of the ends.
                Some(slot) => (1..other.0.len()).contains(&slot).then_some(true),
                None => Some(false),
            }
        })
    }

    /// Returns the slot in which a sample of another replica adds no reset, or `None` if there is
    /// none within the maximum clock skew.
    fn slot_by_value(&self, (timestamp, value): CounterSample) -> Option<usize> {
        let by_time = self.slot_by_time(timestamp);
        let first = self.slot_by_time(timestamp.saturating_sub_unsigned(MAX_SKEW_MS));
        let last = self.slot_by_time(timestamp.saturating_add_unsigned(MAX_SKEW_MS));

        let candidates = (first..=last)
            .filter_map(|slot| Some((self.insertion_cost(slot, value)?, slot.abs_diff(by_time), slot)));
        let (_, _, slot) = candidates.min_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)))?;
        Some(slot)
    }

    /// Returns by how much `value` extends the run of rising values that it would join in `slot`,
    /// or `None` if it would add a reset.
    fn insertion_cost(&self, slot: usize, value: f64) -> Option<f64> {
        let [before, after] = self.neighbouring_samples(slot).map(|sample| sample.map(|(_, value)| value));
        if let (Some(before), Some(after)) = (before, after)
            && before <= after
        {
            return (before..=after).contains(&value).then_some(0.0);
        }

        // At a reset or at an end, only one side has to fit.
        let rises = [before.map(|before| value - before), after.map(|after| after - value)];
        rises.into_iter().flatten().filter(|rise| *rise >= 0.0).reduce(f64::min)
    }

    fn search_timestamp(&self, timestamp: i64) -> Result<usize, usize> {
        self.0.binary_search_by_key(&timestamp, |sample| sample.0)
    }

    fn slot_by_time(&self, timestamp: i64) -> usize {
        self.0.partition_point(|sample| sample.0 < timestamp)
    }

    /// Returns the samples before and after `slot`.
    fn neighbouring_samples(&self, slot: usize) -> [Option<CounterSample>; 2] {
        [self.0[..slot].last().copied(), self.0.get(slot).copied()]
    }
}
