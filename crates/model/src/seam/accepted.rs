//! The part of a write batch that storage has accepted.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use super::{BatchSeries, RejectReason, Rejection, WriteBatch};

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Item {
    Sample,
    Exemplar,
}

/// The rejections of a batch, by series index and timestamp.
#[derive(Default)]
struct Rejected {
    series: HashSet<u32>,
    counts: HashMap<(u32, i64, Item), usize>,
}

impl Rejected {
    fn new(rejections: &[Rejection]) -> Self {
        let mut rejected = Self::default();
        for &(series, timestamp, reason) in rejections {
            let (items, count) = match reason {
                _ if reason.applies_to_whole_series() => {
                    rejected.series.insert(series);
                    continue;
                }
                _ if reason.is_exemplar_reason() => (&[Item::Exemplar][..], 1),
                RejectReason::TooOld | RejectReason::TooFarAhead => {
                    (&[Item::Sample, Item::Exemplar][..], usize::MAX)
                }
                _ => (&[Item::Sample][..], 1),
            };
            for item in items {
                let total = rejected
                    .counts
                    .entry((series, timestamp, *item))
                    .or_default();
                *total = total.saturating_add(count);
            }
        }
        rejected
    }

    /// Returns the accepted ones of the items at `positions`. Of those with one timestamp, the
    /// first are accepted.
    fn accepted(
        &mut self,
        (series, item): (u32, Item),
        positions: &Range<u32>,
        timestamp_at: impl Fn(usize) -> i64,
    ) -> Vec<usize> {
        if self.series.contains(&series) {
            return Vec::new();
        }
        let mut is_rejected = |position: usize| {
            let count = self.counts.get_mut(&(series, timestamp_at(position), item));
            count
                .filter(|count| **count > 0)
                .map(|count| *count -= 1)
                .is_some()
        };
        let positions = positions.start as usize..positions.end as usize;
        let mut accepted: Vec<usize> = positions.rev().filter(|at| !is_rejected(*at)).collect();
        accepted.reverse();
        accepted
    }
}

/// Appends the items of `from` at `positions`, and returns where they are in `to`. An empty `from`
/// stands for unknown start timestamps.
fn copy_items<T: Clone>(from: &[T], positions: &[usize], to: &mut Vec<T>) -> Range<u32> {
    let start = to.len() as u32;
    to.extend(positions.iter().filter_map(|at| from.get(*at)).cloned());
    start..to.len() as u32
}

impl WriteBatch {
    /// Returns the batch without the samples and exemplars in `rejections`. All series keep their
    /// index, even if nothing is left of them.
    pub fn without_rejected(self, rejections: &[Rejection]) -> Self {
        if rejections.is_empty() {
            return self;
        }
        let mut rejected = Rejected::new(rejections);
        let mut out = self.without_series();
        let mut list = Vec::with_capacity(self.series.len());
        for (index, series) in (0..).zip(&self.series) {
            let (sample, exemplar) = ((index, Item::Sample), (index, Item::Exemplar));
            let histograms =
                rejected.accepted(sample, &series.histograms, |at| self.histograms[at].0);
            let floats =
                rejected.accepted(sample, &series.samples, |at| self.samples[at].timestamp);
            let exemplars = rejected.accepted(exemplar, &series.exemplars, |at| {
                self.exemplars[at].timestamp
            });
            copy_items(&self.starts, &floats, &mut out.starts);
            copy_items(
                &self.histogram_starts,
                &histograms,
                &mut out.histogram_starts,
            );
            list.push(BatchSeries {
                samples: copy_items(&self.samples, &floats, &mut out.samples),
                histograms: copy_items(&self.histograms, &histograms, &mut out.histograms),
                exemplars: copy_items(&self.exemplars, &exemplars, &mut out.exemplars),
                ..series.clone()
            });
        }
        (out.series, out.metadata) = (list.into(), self.metadata);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Labels, Sample, TenantId};

    #[test]
    fn only_accepted_samples_remain_with_their_start_timestamps() {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        let samples = [(1, 1.0), (2, 2.0), (2, 3.0), (4, 4.0)];
        for name in ["a", "b", "c"] {
            let samples = samples.map(|(timestamp, value)| Sample { timestamp, value });
            batch.push(&Labels::empty().with_label("__name__", name), samples, []);
        }
        batch.starts = (1..=12).collect();

        let batch = batch.without_rejected(&[
            (0, 1, RejectReason::TooOld),
            (0, 2, RejectReason::DuplicateTimestamp),
            (1, 1, RejectReason::SeriesLimit),
            (2, 4, RejectReason::OutOfOrderExemplar),
        ]);
        let ranges: Vec<_> = batch.series.iter().map(|s| s.samples.clone()).collect();
        assert_eq!(ranges, [0..2, 2..2, 2..6]);
        let values: Vec<f64> = batch.samples.iter().map(|sample| sample.value).collect();
        assert_eq!(values, [2.0, 4.0, 1.0, 2.0, 3.0, 4.0]);
        assert_eq!(batch.starts, [2, 4, 9, 10, 11, 12]);
    }
}
