//! Selects the steps of a range query that cannot be taken from a cached result, and joins them
//! with those that can.

use std::collections::BTreeMap;
use std::ops::Range;

use engine::{Series, Value};
use model::{Labels, StepGrid, TimeRange};

/// The maximum number of separate evaluations for one query. Each looks up all its series.
const MAX_EVALUATIONS: usize = 3;

/// The steps of a query that must be evaluated.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FreshSteps {
    grid: StepGrid,
    /// Ascending ranges of indexes in `grid`, with reused steps between them.
    ranges: Vec<Range<usize>>,
}

impl FreshSteps {
    /// Returns the steps of `grid` that `cached` lacks or that a sample in `changes` may affect.
    /// The step at time 0 would read the samples in `windows`. Both grids must have the same step
    /// and phase. `margin` more steps are selected on each side.
    pub(crate) fn select(
        grid: StepGrid,
        cached: StepGrid,
        windows: &[TimeRange],
        changes: &[TimeRange],
        margin: usize,
    ) -> Self {
        let steps_up_to = |time: i128| {
            let count = (time - i128::from(grid.start)).div_euclid(grid.step.into()) + 1;
            count.clamp(0, grid.count as i128) as usize
        };
        let mut unordered = vec![
            0..steps_up_to(i128::from(cached.start) - 1),
            steps_up_to(cached.last_step_time().into())..grid.count,
        ];
        for change in changes {
            unordered.extend(windows.iter().map(|window| {
                steps_up_to(i128::from(change.after) - i128::from(window.until))
                    ..steps_up_to(i128::from(change.until) - i128::from(window.after) - 1)
            }));
        }

        let mut ranges = unordered;
        ranges.retain(|range| !range.is_empty());
        for range in &mut ranges {
            *range = range.start.saturating_sub(margin)..(range.end + margin).min(grid.count);
        }
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let is_joined = next.start <= kept.end;
            if is_joined {
                kept.end = kept.end.max(next.end);
            }
            is_joined
        });
        while ranges.len() > MAX_EVALUATIONS
            && let Some(closest) =
                (1..ranges.len()).min_by_key(|&next| ranges[next].start - ranges[next - 1].end)
        {
            ranges[closest - 1].end = ranges.remove(closest).end;
        }
        Self { grid, ranges }
    }

    /// Returns a selection of no steps of `grid`.
    pub(crate) fn none(grid: StepGrid) -> Self {
        Self {
            grid,
            ranges: Vec::new(),
        }
    }

    /// Adds the last step, if none is selected.
    pub(crate) fn ensure_not_empty(&mut self) {
        if self.ranges.is_empty() {
            self.ranges.push(self.grid.count - 1..self.grid.count);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the number of the query's steps that are taken from the cache.
    pub(crate) fn reused_count(&self) -> usize {
        self.grid.count - self.ranges.iter().map(Range::len).sum::<usize>()
    }

    /// Returns the grids that must be evaluated, in ascending order.
    pub(crate) fn grids(&self) -> impl Iterator<Item = StepGrid> + '_ {
        self.ranges.iter().map(|range| StepGrid {
            start: self.grid.time_at_step(range.start),
            step: self.grid.step,
            count: range.len(),
        })
    }

    /// Returns the times of the reused steps before each of [`Self::grids`], and after the last.
    pub(crate) fn reused_times(&self) -> Vec<TimeRange> {
        let mut after = self.grid.start.saturating_sub(1);
        let mut times = Vec::new();
        for grid in self.grids() {
            times.push(TimeRange {
                after,
                until: grid.start.saturating_sub(1),
            });
            after = grid.last_step_time();
        }
        times.push(TimeRange {
            after,
            until: self.grid.last_step_time(),
        });
        times
    }

    /// Returns the query's result, from the `cached` one and the results of [`Self::grids`].
    pub(crate) fn join_results(&self, cached: &Value, fresh: &[Value]) -> Value {
        let mut slices = Vec::new();
        for (position, times) in self.reused_times().into_iter().enumerate() {
            slices.push((cached, times));
            slices.extend(fresh.get(position).map(|value| (value, TimeRange::ALL)));
        }

        let mut by_labels: BTreeMap<&Labels, Vec<(&Series, TimeRange)>> = BTreeMap::new();
        for (value, times) in slices {
            if let Value::Matrix(matrix) = value
                && times.after < times.until
            {
                for series in matrix {
                    by_labels
                        .entry(&series.labels)
                        .or_default()
                        .push((series, times));
                }
            }
        }

        let joined = by_labels.into_iter().map(|(labels, parts)| Series {
            labels: labels.clone(),
            floats: concatenate_points(&parts, |series| &series.floats, |point| point.timestamp),
            histograms: concatenate_points(
                &parts,
                |series| &series.histograms,
                |point| point.timestamp,
            ),
        });
        Value::Matrix(
            joined
                .filter(|series| !series.floats.is_empty() || !series.histograms.is_empty())
                .collect(),
        )
    }
}

/// Concatenates the `points` that each series of `parts` has in its time range.
fn concatenate_points<P: Clone>(
    parts: &[(&Series, TimeRange)],
    points: fn(&Series) -> &[P],
    timestamp: fn(&P) -> i64,
) -> Vec<P> {
    let slices = parts.iter().map(|(series, times)| {
        let points = points(series);
        let count_up_to = |time: i64| points.partition_point(|point| timestamp(point) <= time);
        &points[count_up_to(times.after)..count_up_to(times.until)]
    });
    Vec::from_iter(slices).concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_the_steps_whose_window_has_a_change_are_selected() {
        let grid = StepGrid::for_range_query(-20, 100, 10);
        let cached = StepGrid::for_range_query(-10, 90, 10);
        let window = TimeRange {
            after: -25,
            until: -5,
        };
        for changed in -60..120 {
            let change = TimeRange::from_inclusive_bounds(changed, changed);
            let fresh = FreshSteps::select(grid, cached, &[window], &[change], 0);
            for time in (0..grid.count).map(|step| grid.time_at_step(step)) {
                let is_reused = fresh
                    .reused_times()
                    .iter()
                    .any(|times| times.contains(time));
                let is_cached = (-10..=90).contains(&time);
                assert_eq!(
                    is_reused,
                    is_cached && !window.contains(changed - time),
                    "{changed} {time}"
                );
            }
        }
        let fresh = FreshSteps::select(grid, cached, &[window], &[TimeRange::ALL], 0);
        assert_eq!(fresh.reused_count(), 0);
    }
}
