//! Arithmetic on values that are floats or native histograms.

use std::sync::Arc;

use engine::histograms::{combine, divided, is_reset};
use model::histogram::ResetHint;
use model::seam::SeriesData;

use crate::sample::SampleValue::{self, Float, Histogram};

/// The samples of a series, without staleness markers.
pub(super) fn samples(series: &SeriesData) -> impl Iterator<Item = (i64, SampleValue)> {
    let mut histograms = series.histograms.iter().peekable();
    (0u32..).zip(series.stamps.iter().zip(&series.values)).filter_map(move |(row, (at, value))| {
        match histograms.next_if(|(of, _)| *of == row) {
            Some((_, histogram)) => (!histogram.is_stale()).then(|| (*at, Histogram(Arc::clone(histogram)))),
            None => (!model::is_stale(*value)).then_some((*at, Float(*value))),
        }
    })
}

impl SampleValue {
    /// Any other value would spoil a total for ever.
    pub(super) fn is_finite(&self) -> bool {
        match self {
            Float(value) => value.is_finite(),
            Histogram(histogram) => histogram.count.is_finite() && histogram.sum.is_finite(),
        }
    }

    /// `None` for a float and a histogram, or histograms with exponential and with custom buckets.
    pub(super) fn plus(&self, other: &Self) -> Option<Self> {
        match (self, other) {
            (Float(a), Float(b)) => Some(Float(a + b)),
            (Histogram(a), Histogram(b)) => Some(Histogram(Arc::new(combine(a, b, false).ok()?))),
            _ => None,
        }
    }

    /// The increase of a counter since `previous`, which after a reset is its whole value.
    pub(super) fn increase_since(&self, previous: &Self) -> Self {
        match (self, previous) {
            (Float(now), Float(before)) if now >= before => Float(now - before),
            (Histogram(now), Histogram(before)) if !is_reset(now, before) => combine(now, before, true)
                .map_or_else(|_| self.clone(), |increase| Histogram(Arc::new(increase))),
            _ => self.clone(),
        }
    }

    pub(super) fn is_below(&self, other: &Self) -> bool {
        match (self, other) {
            (Float(a), Float(b)) => a < b,
            (Histogram(a), Histogram(b)) => {
                a.has_custom_buckets() == b.has_custom_buckets() && a.count <= b.count && is_reset(a, b)
            }
            _ => false,
        }
    }

    pub(super) fn divided(&self, divisor: f64) -> Self {
        match self {
            Float(value) => Float(value / divisor),
            Histogram(histogram) => Histogram(Arc::new(divided(histogram, divisor))),
        }
    }

    pub(super) fn with_hint(mut self, hint: ResetHint) -> Self {
        if let Histogram(histogram) = &mut self {
            Arc::make_mut(histogram).reset_hint = hint;
        }
        self
    }
}

/// A sum, and the number of its terms.
#[derive(Debug, Default)]
pub(super) struct ValueSum {
    pub(super) value: Option<SampleValue>,
    pub(super) terms: u64,
}

impl ValueSum {
    /// A term of another type is left out; the caller has counted it.
    pub(super) fn add(&mut self, term: &SampleValue) {
        if let Some(sum) = self.value.as_ref().map_or_else(|| Some(term.clone()), |sum| sum.plus(term)) {
            (self.value, self.terms) = (Some(sum), self.terms + 1);
        }
    }

    pub(super) fn mean(&self) -> Option<SampleValue> {
        self.value.as_ref().map(|sum| sum.divided(self.terms as f64))
    }
}
