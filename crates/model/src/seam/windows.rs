//! The evaluation windows of a selector, which let a source skip the samples that no step uses.

use crate::TimeRange;

/// Evaluation windows of equal width at regular steps. Each is open on the left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Windows {
    first: TimeRange,
    step: u64,
    count: u64,
    /// Whether only the first and last sample of each window, the number of its samples and the
    /// values around each decrease are used. A source may then report other samples in
    /// [`super::SeriesData::omitted`].
    pub is_increase: bool,
}

impl Windows {
    /// Creates windows of `width` ms that end at `first_end` and every `step` ms after it, up to
    /// `last_end`. Returns `None` if the arguments are inconsistent, as when a time has saturated.
    pub fn new((first_end, last_end): (i64, i64), step: i64, width: i64) -> Option<Self> {
        let span = u64::try_from(last_end.checked_sub(first_end)?).ok()?;
        let step = step.max(1).unsigned_abs();
        let first = TimeRange {
            after: first_end.checked_sub(width)?,
            until: first_end,
        };
        let is_consistent = span.is_multiple_of(step) && width > 0 && last_end < i64::MAX;
        is_consistent.then_some(Self {
            first,
            step,
            count: span / step + 1,
            is_increase: false,
        })
    }

    /// Whether there are gaps between consecutive windows.
    pub fn has_gaps(&self) -> bool {
        self.count > 1 && self.first.until.abs_diff(self.first.after) < self.step
    }

    /// Returns the first evaluation window that ends at `time` or later.
    pub fn first_window_ending_at_or_after(&self, time: i64) -> Option<TimeRange> {
        let shift = self.offset_to_next_window_boundary(self.first.until, time)?;
        Some(TimeRange {
            after: self.first.after + shift,
            until: self.first.until + shift,
        })
    }

    /// Whether any window overlaps the inclusive range `first..=last`.
    pub fn overlaps_range(&self, first: i64, last: i64) -> bool {
        self.first_window_ending_at_or_after(first)
            .is_some_and(|window| window.after < last)
    }

    /// Whether any evaluation window begins or ends between the timestamps `first` and `last`.
    pub fn has_window_boundary_between(&self, first: i64, last: i64) -> bool {
        let has_edge = |edge: i64| {
            self.offset_to_next_window_boundary(edge, first)
                .is_some_and(|shift| edge + shift < last)
        };
        has_edge(self.first.after) || has_edge(self.first.until)
    }

    /// Returns how far the timestamp `edge`, the start or end of the first evaluation window, must
    /// be shifted in whole steps to reach `time` or later. Returns `None` if that goes past the
    /// last window.
    fn offset_to_next_window_boundary(&self, edge: i64, time: i64) -> Option<i64> {
        let steps = if time <= edge {
            0
        } else {
            time.abs_diff(edge).div_ceil(self.step)
        };
        (steps < self.count).then(|| (steps * self.step).cast_signed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_overlap_and_boundary_checks_match_brute_force() {
        for width in [1, 3, 5, 12] {
            let windows = Windows::new((10, 20), 5, width).unwrap();
            let ranges = [10, 15, 20].map(|until| TimeRange {
                after: until - width,
                until,
            });
            assert_eq!(windows.has_gaps(), width < 5);
            for (first, last) in
                (-5..25).flat_map(|first| (first..25).map(move |last| (first, last)))
            {
                let inside = ranges
                    .map(|range| (first..=last).filter(|t| range.contains(*t)).count() as i64);
                assert_eq!(
                    windows.overlaps_range(first, last),
                    inside.iter().any(|n| *n > 0)
                );
                assert_eq!(
                    windows.has_window_boundary_between(first, last),
                    inside.iter().any(|n| *n > 0 && *n <= last - first)
                );
            }
        }
        assert_eq!(Windows::new((i64::MIN, 0), 1, 1), None);
        assert_eq!(Windows::new((0, 7), 5, 1), None);
    }
}
