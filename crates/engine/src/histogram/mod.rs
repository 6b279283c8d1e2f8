//! Arithmetic on native histograms, as PromQL needs it: bucket bounds and iteration, addition and
//! subtraction with reconciled layouts, counter resets, trimming, text.
//!
//! The values are `model::Histogram`s with absolute float counts. The code does not assume that
//! spans and buckets are consistent: missing buckets end an iteration, and surplus ones are
//! ignored. Quantiles are in the crate's `quantile.rs`.

mod add;
mod buckets;
mod exact;
mod reset;
mod sum;
mod text;
mod trim;
mod zero;

pub(crate) use add::{AddOutcome, Incompatible, add_histogram, subtract_histogram};
pub(crate) use buckets::{
    Bucket, compact_histogram, copy_histogram_to_coarser_schema, fraction_of_bucket_below_value,
    histogram_buckets_in_ascending_order,
};
pub(crate) use exact::ExactHistogram;
pub(crate) use reset::{histograms_equal, is_counter_reset};
pub(crate) use sum::{HistogramMean, HistogramSum};
pub use text::format_histogram;
pub(crate) use trim::trim_histogram;

use model::Histogram;
use model::histogram::ResetHint;

/// Multiplies all counts and the sum by `factor`. A negative factor makes the histogram a gauge.
pub(crate) fn multiply_histogram(h: &mut Histogram, factor: f64) {
    h.integer = false;
    h.zero_count *= factor;
    h.count *= factor;
    h.sum *= factor;
    h.positive_buckets
        .iter_mut()
        .chain(&mut h.negative_buckets)
        .for_each(|b| *b *= factor);
    if factor < 0.0 {
        h.reset_hint = ResetHint::Gauge;
    }
}

/// Divides all counts and the sum by `divisor`. Division by zero removes all buckets; a negative
/// divisor makes the histogram a gauge.
pub(crate) fn divide_histogram(h: &mut Histogram, divisor: f64) {
    h.integer = false;
    h.zero_count /= divisor;
    h.count /= divisor;
    h.sum /= divisor;
    if divisor == 0.0 {
        h.positive_buckets.clear();
        h.negative_buckets.clear();
        h.positive_spans.clear();
        h.negative_spans.clear();
        return;
    }
    h.positive_buckets
        .iter_mut()
        .chain(&mut h.negative_buckets)
        .for_each(|b| *b /= divisor);
    if divisor < 0.0 {
        h.reset_hint = ResetHint::Gauge;
    }
}

/// Returns the custom bucket boundaries; empty for exponential buckets.
pub(crate) fn custom_bucket_bounds(h: &Histogram) -> &[f64] {
    h.custom_values.as_deref().unwrap_or(&[])
}
