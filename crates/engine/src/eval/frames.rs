//! Windows over plain floats: the loops that most queries spend their time in, one for each function.

use std::ops::Range;

use model::{Failure, StepGrid};
use promql::ast::Extended;
use promql::functions::RangeFn;

use super::meter::Meter;
use super::split::SplitSamples;
use crate::kahan;
use crate::plan::TimeShift;
use crate::window::Extrapolation;

/// How windows lie relative to the steps.
#[derive(Clone, Copy)]
pub(super) struct WindowSlide {
    pub(super) time: TimeShift,
    pub(super) range: i64,
    pub(super) extended: Extended,
    /// Samples before and after the range that the mode of the selector looks at, ms.
    pub(super) before: i64,
    pub(super) after: i64,
}

/// The windows of one call over plain floats: no histograms, no start timestamps, no extended ends.
///
/// The series of a target come one after the other and have the same timestamps, so what depends on these alone is kept.
#[derive(Default)]
pub(super) struct Frames {
    stamps: Vec<i64>,
    omitted: Vec<(i64, usize)>,
    /// By step: the positions of its samples.
    windows: Vec<Range<usize>>,
    /// By step, for rates; `None` where samples are too few.
    extrapolations: Vec<Option<Extrapolation>>,
    /// The sums of the values before each position.
    sums: Vec<f64>,
}

impl Frames {
    /// Bytes that it takes for so many steps.
    pub(super) fn bytes(steps: usize) -> u64 {
        (steps * (size_of::<Range<usize>>() + size_of::<Option<Extrapolation>>())) as u64
    }

    /// Writes the values of the steps that have one to `out`; false when `func` has no loop here. Function, grid and slide are the
    /// same in each call. Fails when the query is to stop.
    pub(super) fn fill(
        &mut self,
        func: RangeFn,
        (grid, slide): (StepGrid, WindowSlide),
        series: &SplitSamples,
        never_drops: bool,
        out: &mut [f64],
        mut meter: Meter<'_>,
    ) -> Result<bool, Failure> {
        if self.stamps != series.stamps || self.omitted != series.omitted {
            self.omitted.clone_from(&series.omitted);
            self.lay_out(func, grid, slide, &series.stamps);
        }
        let values = series.values.as_slice();
        match func {
            RangeFn::Rate | RangeFn::Increase | RangeFn::Delta => {
                let counter = func != RangeFn::Delta;
                for ((out, window), extrapolation) in
                    out.iter_mut().zip(&self.windows).zip(&self.extrapolations)
                {
                    if let Some(extrapolation) = extrapolation {
                        // Else its ends are enough.
                        if counter && !never_drops {
                            meter.add(window.len())?;
                        }
                        *out = extrapolation.apply(&values[window.clone()], counter, never_drops);
                    }
                }
            }
            RangeFn::SumOverTime | RangeFn::AvgOverTime if self.sum_exactly(values) => {
                let divisor =
                    |w: &Range<usize>| if func == RangeFn::SumOverTime { 1.0 } else { w.len() as f64 };
                self.each(out, |w| (self.sums[w.end] - self.sums[w.start]) / divisor(&w));
            }
            RangeFn::SumOverTime => self.scan(values, out, meter, kahan::sum)?,
            RangeFn::AvgOverTime => self.scan(values, out, meter, kahan::mean)?,
            RangeFn::MinOverTime => self.scan(values, out, meter, |w| fold(w, |v, best| v < best))?,
            RangeFn::MaxOverTime => self.scan(values, out, meter, |w| fold(w, |v, best| v > best))?,
            RangeFn::CountOverTime => self.each(out, |w| w.len() as f64),
            RangeFn::PresentOverTime => self.each(out, |_| 1.0),
            RangeFn::LastOverTime => self.each(out, |w| values[w.end - 1]),
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn lay_out(&mut self, func: RangeFn, grid: StepGrid, slide: WindowSlide, stamps: &[i64]) {
        stamps.clone_into(&mut self.stamps);
        self.windows.clear();
        self.extrapolations.clear();
        let extrapolates = matches!(func, RangeFn::Rate | RangeFn::Increase | RangeFn::Delta);
        let per = if func == RangeFn::Rate { slide.range as f64 / 1000.0 } else { 1.0 };
        let (mut from, mut to) = (0, 0);
        let (mut entering, mut leaving, mut omitted) =
            (self.omitted.iter().peekable(), self.omitted.iter().peekable(), 0);
        for step in 0..grid.count {
            let end = slide.time.apply(grid.at(step));
            let start = end.saturating_sub(slide.range);
            while to < stamps.len() && stamps[to] <= end {
                to += 1;
            }
            while from < to && stamps[from] <= start {
                from += 1;
            }
            self.windows.push(from..to);
            if extrapolates {
                while let Some((_, count)) = entering.next_if(|(time, _)| *time <= end) {
                    omitted += count;
                }
                while let Some((_, count)) = leaving.next_if(|(time, _)| *time <= start) {
                    omitted -= count;
                }
                self.extrapolations.push(Extrapolation::of(&stamps[from..to], omitted, start, end, per));
            }
        }
    }

    /// Makes `sums`, if no sum of `values` is ever rounded, as with bytes and counts: then the sum of a window is a difference of
    /// two of them, with the bits that compensated summation gives.
    fn sum_exactly(&mut self, values: &[f64]) -> bool {
        let largest = (1u64 << 53) / (values.len() as u64 + 1);
        let mut sum = 0;
        self.sums.resize(values.len() + 1, 0.0);
        values.iter().zip(&mut self.sums[1..]).all(|(value, so_far)| {
            let whole = *value as i64;
            sum = whole.wrapping_add(sum);
            *so_far = sum as f64;
            whole as f64 == *value && whole.unsigned_abs() <= largest
        })
    }

    /// Calls `f` for every window that is not empty.
    #[inline(always)]
    fn each(&self, out: &mut [f64], f: impl Fn(Range<usize>) -> f64) {
        for (out, window) in out.iter_mut().zip(&self.windows).filter(|(_, w)| w.start < w.end) {
            *out = f(window.clone());
        }
    }

    /// The same for an `f` that looks at all `values` of a window.
    #[inline(always)]
    fn scan(
        &self,
        values: &[f64],
        out: &mut [f64],
        mut meter: Meter<'_>,
        f: impl Fn(&[f64]) -> f64,
    ) -> Result<(), Failure> {
        for (out, window) in out.iter_mut().zip(&self.windows).filter(|(_, w)| w.start < w.end) {
            meter.add(window.len())?;
            *out = f(&values[window.clone()]);
        }
        Ok(())
    }
}

/// The value that `better` prefers; NaN gives way to anything.
#[inline(always)]
fn fold(values: &[f64], better: impl Fn(f64, f64) -> bool) -> f64 {
    let mut best = values[0];
    for value in values {
        if better(*value, best) || best.is_nan() {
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
        fn differences_of_sums_have_the_bits_of_compensated_sums(
            values in prop::collection::vec(prop_oneof![
                20 => (-9i64..9).prop_map(|whole| whole as f64),
                20 => (-1i64 << 49..1 << 49).prop_map(|whole| whole as f64),
                5 => Just(-0.0),
                1 => prop::sample::select(vec![0.1, 9e15, 1e300, f64::INFINITY]),
            ], 1..20),
        ) {
            let series = SplitSamples { stamps: (0..).take(values.len()).collect(), values, ..SplitSamples::default() };
            let grid = StepGrid { start: 0, step: 1, count: series.values.len() };
            let time = TimeShift { at: None, offset: 0 };
            let slide = WindowSlide { time, range: 5, extended: Extended::None, before: 0, after: 0 };
            let budget = QueryBudget::unlimited();
            for func in [RangeFn::SumOverTime, RangeFn::AvgOverTime] {
                let slowly = if func == RangeFn::SumOverTime { kahan::sum } else { kahan::mean };
                let mut out = vec![0.0; grid.count];
                let meter = Meter::new(&budget);
                prop_assert!(Frames::default().fill(func, (grid, slide), &series, false, &mut out, meter).unwrap());
                for (at, found) in out.iter().enumerate() {
                    prop_assert_eq!(found.to_bits(), slowly(&series.values[at.saturating_sub(4)..=at]).to_bits());
                }
            }
        }
    }
}
