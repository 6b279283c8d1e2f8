//! Fast paths for range functions over plain floats, one loop per function. Most queries spend
//! their time here.

use std::ops::Range;

use model::{Failure, StepGrid};
use promql::ast::Extended;
use promql::functions::RangeFn;

use super::meter::Meter;
use super::split::{OmittedSamples, SplitSamples};
use crate::kahan;
use crate::plan::TimeShift;
use crate::window::Extrapolation;

/// The length of a range function's windows, and their position relative to the query's steps.
#[derive(Clone, Copy)]
pub(super) struct WindowSlide {
    pub(super) time: TimeShift,
    pub(super) range: i64,
    pub(super) extended: Extended,
    /// The extra time in ms that `anchored` and `smoothed` read before and after the range.
    pub(super) before: i64,
    pub(super) after: i64,
}

/// The windows of one range function call over plain floats: without histograms, start timestamps,
/// or the `anchored` and `smoothed` modifiers.
///
/// The series of a target arrive consecutively and share their timestamps, so results that depend
/// only on the timestamps are cached.
#[derive(Default)]
pub(super) struct FloatWindows {
    timestamps: Vec<i64>,
    omitted: Vec<(i64, usize)>,
    /// For each step, the index range of the samples in its window.
    windows: Vec<Range<usize>>,
    /// For each query step, the parameters that extrapolate `rate`, `increase` or `delta` to the
    /// edges of the window; `None` if the window has too few samples.
    extrapolations: Vec<Option<Extrapolation>>,
    /// For each sample index, the sum of the sample values before that index.
    prefix_sums: Vec<f64>,
}

impl FloatWindows {
    /// Returns the memory, in bytes, that the cached windows need for a query with `steps` steps.
    pub(super) fn memory_bytes(steps: usize) -> u64 {
        (steps * (size_of::<Range<usize>>() + size_of::<Option<Extrapolation>>())) as u64
    }

    /// Evaluates `func` over `series` and writes the result of each step to `out`, skipping steps
    /// without a result. Returns `false` if `func` has no fast path. Fails if the query budget
    /// stops the query.
    ///
    /// `func` and `slide` must be the same in every call, and `grid` for equal timestamps.
    pub(super) fn evaluate_range_function_fast_path(
        &mut self,
        func: RangeFn,
        (grid, slide): (StepGrid, WindowSlide),
        series: &SplitSamples,
        never_decreases: bool,
        out: &mut [f64],
        mut meter: Meter<'_>,
    ) -> Result<bool, Failure> {
        if self.timestamps != series.timestamps || self.omitted != series.omitted {
            self.omitted.clone_from(&series.omitted);
            self.compute_step_windows(func, grid, slide, &series.timestamps);
        }

        let values = series.values.as_slice();
        match func {
            RangeFn::Rate | RangeFn::Increase | RangeFn::Delta => {
                let is_counter = func != RangeFn::Delta;
                for ((out, window), extrapolation) in
                    out.iter_mut().zip(&self.windows).zip(&self.extrapolations)
                {
                    if let Some(extrapolation) = extrapolation {
                        // The window's samples are charged to the query budget only if all of them
                        // are scanned for counter resets. Otherwise a rate reads just the first and
                        // last sample.
                        if is_counter && !never_decreases {
                            meter.count_samples_and_check_budget(window.len())?;
                        }
                        *out = extrapolation.extrapolate_rate_or_delta(
                            &values[window.clone()],
                            is_counter,
                            never_decreases,
                        );
                    }
                }
            }
            RangeFn::SumOverTime | RangeFn::AvgOverTime
                if self.compute_exact_prefix_sums(values) =>
            {
                let divisor = |w: &Range<usize>| {
                    if func == RangeFn::SumOverTime {
                        1.0
                    } else {
                        w.len() as f64
                    }
                };
                self.map_window_index_ranges(out, |w| {
                    (self.prefix_sums[w.end] - self.prefix_sums[w.start]) / divisor(&w)
                });
            }
            RangeFn::SumOverTime => {
                self.map_window_values(values, out, meter, kahan::compensated_sum)?
            }
            RangeFn::AvgOverTime => {
                self.map_window_values(values, out, meter, kahan::compensated_mean)?
            }
            RangeFn::MinOverTime => self.map_window_values(values, out, meter, |w| {
                min_or_max_value(w, |v, best| v < best)
            })?,
            RangeFn::MaxOverTime => self.map_window_values(values, out, meter, |w| {
                min_or_max_value(w, |v, best| v > best)
            })?,
            RangeFn::CountOverTime => self.map_window_index_ranges(out, |w| w.len() as f64),
            RangeFn::PresentOverTime => self.map_window_index_ranges(out, |_| 1.0),
            RangeFn::LastOverTime => self.map_window_index_ranges(out, |w| values[w.end - 1]),
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn compute_step_windows(
        &mut self,
        func: RangeFn,
        grid: StepGrid,
        slide: WindowSlide,
        timestamps: &[i64],
    ) {
        timestamps.clone_into(&mut self.timestamps);
        self.windows.clear();
        self.extrapolations.clear();

        let extrapolates = matches!(func, RangeFn::Rate | RangeFn::Increase | RangeFn::Delta);
        let divisor = if func == RangeFn::Rate {
            slide.range as f64 / 1000.0
        } else {
            1.0
        };
        let mut from = 0;
        let mut to = 0;
        let mut omitted = OmittedSamples::new(&self.omitted);

        for step in 0..grid.count {
            let end = slide.time.evaluation_time_for_step(grid.time_at_step(step));
            let start = end.saturating_sub(slide.range);
            while to < timestamps.len() && timestamps[to] <= end {
                to += 1;
            }
            while from < to && timestamps[from] <= start {
                from += 1;
            }
            self.windows.push(from..to);
            if extrapolates {
                self.extrapolations
                    .push(Extrapolation::from_window_timestamps(
                        &timestamps[from..to],
                        omitted.count_in_window(start, end),
                        start,
                        end,
                        divisor,
                    ));
            }
        }
    }

    /// Computes the prefix sums of `values` and returns whether they are free of rounding, as they
    /// are for byte sizes and counts. The sum of a window is then the difference of two prefix
    /// sums, bit-identical to compensated summation.
    fn compute_exact_prefix_sums(&mut self, values: &[f64]) -> bool {
        let max_magnitude = (1u64 << 53) / (values.len() as u64 + 1);
        let mut sum = 0;
        self.prefix_sums.resize(values.len() + 1, 0.0);
        values
            .iter()
            .zip(&mut self.prefix_sums[1..])
            .all(|(value, prefix_sum)| {
                let integer = *value as i64;
                sum = integer.wrapping_add(sum);
                *prefix_sum = sum as f64;
                integer as f64 == *value && integer.unsigned_abs() <= max_magnitude
            })
    }

    /// Applies `f` to the sample index range of every non-empty window, and writes the results to
    /// `out`.
    #[inline(always)]
    fn map_window_index_ranges(&self, out: &mut [f64], f: impl Fn(Range<usize>) -> f64) {
        for (out, window) in out
            .iter_mut()
            .zip(&self.windows)
            .filter(|(_, w)| w.start < w.end)
        {
            *out = f(window.clone());
        }
    }

    /// Applies `f` to the sample values of every non-empty window, writes the results to `out`, and
    /// charges the work to the query budget.
    #[inline(always)]
    fn map_window_values(
        &self,
        values: &[f64],
        out: &mut [f64],
        mut meter: Meter<'_>,
        f: impl Fn(&[f64]) -> f64,
    ) -> Result<(), Failure> {
        for (out, window) in out
            .iter_mut()
            .zip(&self.windows)
            .filter(|(_, w)| w.start < w.end)
        {
            meter.count_samples_and_check_budget(window.len())?;
            *out = f(&values[window.clone()]);
        }
        Ok(())
    }
}

/// Returns the minimum or maximum of `values`, as defined by `is_better`. Any number is preferred
/// to NaN.
#[inline(always)]
fn min_or_max_value(values: &[f64], is_better: impl Fn(f64, f64) -> bool) -> f64 {
    const LANES: usize = 8;
    let (blocks, rest) = values.as_chunks::<LANES>();
    if !blocks.is_empty() && !values[0].is_nan() {
        // Independent lanes without a test for NaN, so that the compiler can vectorize the loop.
        let better = |best: f64, value: &f64| {
            if is_better(*value, best) {
                *value
            } else {
                best
            }
        };
        let mut lanes = [values[0]; LANES];
        for block in blocks {
            for (lane, value) in lanes.iter_mut().zip(block) {
                *lane = better(*lane, value);
            }
        }
        let best = lanes.iter().chain(rest).fold(values[0], better);
        // Of 0 and −0, the earlier one counts.
        return match best {
            0.0 => values.iter().copied().find(|v| *v == 0.0).unwrap_or(best),
            _ => best,
        };
    }

    let mut best = values[0];
    for value in values {
        if is_better(*value, best) || best.is_nan() {
            best = *value;
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use model::seam::QueryBudget;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn maximum_is_the_first_of_the_largest_numbers(
            values in prop::collection::vec(prop::sample::select(vec![-2.0, -1.0, -0.0, 0.0, -0.0, 1.0, f64::NAN]), 1..40),
            cap in prop::sample::select(vec![-1.0, 0.0, 1.0]),
        ) {
            let values: Vec<f64> = values.into_iter().map(|v| if v > cap { cap } else { v }).collect();
            let expected = values.iter().copied().reduce(|best, v| if v > best || best.is_nan() { v } else { best });
            prop_assert_eq!(min_or_max_value(&values, |v, best| v > best).to_bits(), expected.unwrap().to_bits());
        }

        #[test]
        fn prefix_sum_differences_are_bit_identical_to_compensated_sums(
            values in prop::collection::vec(prop_oneof![
                20 => (-9i64..9).prop_map(|whole| whole as f64),
                20 => (-1i64 << 49..1 << 49).prop_map(|whole| whole as f64),
                5 => Just(-0.0),
                1 => prop::sample::select(vec![0.1, 9e15, 1e300, f64::INFINITY]),
            ], 1..20),
        ) {
            let series = SplitSamples { timestamps: (0..).take(values.len()).collect(), values, ..SplitSamples::default() };
            let grid = StepGrid { start: 0, step: 1, count: series.values.len() };
            let time = TimeShift { at: None, offset: 0 };
            let slide = WindowSlide { time, range: 5, extended: Extended::None, before: 0, after: 0 };
            let budget = QueryBudget::unlimited();

            for func in [RangeFn::SumOverTime, RangeFn::AvgOverTime] {
                let reference = if func == RangeFn::SumOverTime { kahan::compensated_sum } else { kahan::compensated_mean };
                let mut out = vec![0.0; grid.count];
                let meter = Meter::new(&budget);
                prop_assert!(FloatWindows::default().evaluate_range_function_fast_path(func, (grid, slide), &series, false, &mut out, meter).unwrap());
                for (step, actual) in out.iter().enumerate() {
                    prop_assert_eq!(actual.to_bits(), reference(&series.values[step.saturating_sub(4)..=step]).to_bits());
                }
            }
        }
    }
}
