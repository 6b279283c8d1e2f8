//! Arithmetic on values that are floats or native histograms.

use std::ops::Range;
use std::sync::Arc;

use engine::histograms::{
    add_or_subtract_histograms, divided_histogram, is_histogram_counter_reset_ignoring_hint,
};
use model::TimeRange;
use model::histogram::ResetHint;
use model::seam::SeriesData;

use crate::sample::SampleValue::{self, Float, Histogram};

/// A timestamp in ms and a value.
pub(super) type Point = (i64, SampleValue);

/// Returns the value of the sample at an index of a series. It may be a staleness marker.
pub(super) fn sample_value_at(series: &SeriesData, row: usize) -> SampleValue {
    match series
        .histograms
        .binary_search_by_key(&row, |(row, _)| *row as usize)
    {
        Ok(position) => Histogram(Arc::clone(&series.histograms[position].1)),
        Err(_) => Float(series.values[row]),
    }
}

/// Returns the finite samples at the given indexes of a series.
pub(super) fn samples_without_nan_or_infinity(
    series: &SeriesData,
    rows: Range<usize>,
) -> impl DoubleEndedIterator<Item = Point> {
    rows.map(|row| (series.timestamps[row], sample_value_at(series, row)))
        .filter(|(_, value)| value.is_finite())
}

/// Returns the indexes of a series' samples whose timestamps are in `range`.
pub(super) fn sample_indexes_in_time_range(series: &SeriesData, range: TimeRange) -> Range<usize> {
    let up_to = |time: i64| series.timestamps.partition_point(|at| *at <= time);
    up_to(range.after)..up_to(range.until.max(range.after))
}

/// Returns whether two sums differ by no more than the rounding error from the order of their
/// terms.
fn equal_within_rounding_error(a: f64, b: f64) -> bool {
    a == b || (a.fract() != 0.0 || b.fract() != 0.0) && (a - b).abs() <= 1e-13 * a.abs()
}

impl SampleValue {
    /// Returns whether the value is finite. NaN or infinity would corrupt a total permanently.
    pub(super) fn is_finite(&self) -> bool {
        match self {
            Float(value) => value.is_finite(),
            Histogram(histogram) => histogram.count.is_finite() && histogram.sum.is_finite(),
        }
    }

    /// Adds two values. Returns `None` for a float and a histogram, or for histograms with
    /// exponential and with custom buckets.
    pub(super) fn checked_add(&self, other: &Self) -> Option<Self> {
        match (self, other) {
            (Float(a), Float(b)) => Some(Float(a + b)),
            (Histogram(a), Histogram(b)) => Some(Histogram(Arc::new(
                add_or_subtract_histograms(a, b, false).ok()?,
            ))),
            _ => None,
        }
    }

    /// Returns the increase of a counter since `previous`. After a reset, that is the whole value.
    pub(super) fn increase_since(&self, previous: &Self) -> Self {
        match (self, previous) {
            (Float(now), Float(before)) if now >= before => Float(now - before),
            (Histogram(now), Histogram(before))
                if !is_histogram_counter_reset_ignoring_hint(now, before) =>
            {
                add_or_subtract_histograms(now, before, true)
                    .map_or_else(|_| self.clone(), |increase| Histogram(Arc::new(increase)))
            }
            _ => self.clone(),
        }
    }

    pub(super) fn is_stale_marker(&self) -> bool {
        match self {
            Float(value) => model::is_stale(*value),
            Histogram(histogram) => histogram.is_stale(),
        }
    }

    /// Returns whether the two values have compatible types, so that they can be added.
    pub(super) fn has_same_type(&self, other: &Self) -> bool {
        match (self, other) {
            (Float(_), Float(_)) => true,
            (Histogram(a), Histogram(b)) => a.has_custom_buckets() == b.has_custom_buckets(),
            _ => false,
        }
    }

    /// Returns whether the two values are both floats, or histograms with the same bucket bounds.
    fn has_same_layout(&self, other: &Self) -> bool {
        match (self, other) {
            (Float(_), Float(_)) => true,
            (Histogram(a), Histogram(b)) => {
                (a.schema, a.zero_threshold, &a.custom_values)
                    == (b.schema, b.zero_threshold, &b.custom_values)
            }
            _ => false,
        }
    }

    /// Returns a total after an `increase`. The total restarts, as after a counter reset, if it has
    /// another type or if its old buckets would blur those of the increase. PromQL sees a reset
    /// between custom buckets only if a count falls, so that restart waits until one does.
    pub(super) fn total_after(&self, increase: &Self) -> Self {
        let total = self.value_or_count();
        let would_hide_reset = matches!(self, Histogram(it) if it.has_custom_buckets())
            && total > 0.0
            && total <= increase.value_or_count();
        let sum = self.checked_add(increase);
        sum.filter(|sum| would_hide_reset || sum.has_same_layout(increase))
            .unwrap_or_else(|| increase.clone())
    }

    /// Returns the value of a float, or the observation count of a histogram.
    pub(super) fn value_or_count(&self) -> f64 {
        match self {
            Float(value) => *value,
            Histogram(histogram) => histogram.count,
        }
    }

    pub(super) fn is_close_to(&self, other: &Self) -> bool {
        match (self, other) {
            (Float(a), Float(b)) => equal_within_rounding_error(*a, *b),
            (Histogram(a), Histogram(b)) => {
                self.has_same_layout(other)
                    && equal_within_rounding_error(a.count, b.count)
                    && equal_within_rounding_error(a.sum, b.sum)
            }
            _ => false,
        }
    }

    pub(super) fn divided_by(&self, divisor: f64) -> Self {
        match self {
            Float(value) => Float(value / divisor),
            Histogram(histogram) => Histogram(Arc::new(divided_histogram(histogram, divisor))),
        }
    }

    pub(super) fn with_reset_hint(mut self, hint: ResetHint) -> Self {
        if let Histogram(histogram) = &mut self {
            Arc::make_mut(histogram).reset_hint = hint;
        }
        self
    }
}

/// A running sum of sample values (floats or histograms), and the number of values added.
#[derive(Clone, Debug, Default)]
pub(super) struct ValueSum {
    pub(super) value: Option<SampleValue>,
    pub(super) terms: u64,
}

impl ValueSum {
    /// Adds a value to the sum. A value of an incompatible type, such as a float in a sum of
    /// histograms, is skipped; the caller has already counted it as ignored.
    pub(super) fn add_value_to_sum(&mut self, term: &SampleValue) {
        if let Some(sum) = self
            .value
            .as_ref()
            .map_or_else(|| Some(term.clone()), |sum| sum.checked_add(term))
        {
            (self.value, self.terms) = (Some(sum), self.terms + 1);
        }
    }

    pub(super) fn mean(&self) -> Option<SampleValue> {
        self.value
            .as_ref()
            .map(|sum| sum.divided_by(self.terms as f64))
    }
}
