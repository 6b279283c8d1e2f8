//! Native histograms: one type for integer and float ones, exponential and custom buckets.
//!
//! Bucket counts are absolute (not deltas) and stored as floats; `integer` records that they were
//! integers when written (exact up to 2^53). The histogram arithmetic that PromQL needs is in
//! `engine`.

mod bounds;
mod validate;

use std::sync::Arc;

pub use bounds::exponential_bucket_upper_bound;
pub use validate::{
    find_histogram_validation_error, needs_histogram_resolution_reduction,
    reduce_histogram_for_storage,
};

/// The schema number of histograms with custom bucket boundaries.
pub const CUSTOM_BUCKETS_SCHEMA: i8 = -53;

/// Whether a counter reset occurred between the previous histogram of the series and this one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ResetHint {
    /// It is unknown whether the counter was reset; the counts of the two histograms must be
    /// compared.
    #[default]
    Unknown = 0,
    /// This is the first histogram after a counter reset.
    Reset = 1,
    /// There was no counter reset since the previous histogram.
    NotReset = 2,
    /// The histogram is a gauge histogram, to which counter resets do not apply.
    Gauge = 3,
}

/// A run of consecutive buckets of a native histogram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Span {
    /// The gap in buckets to the end of the previous span; for the first span, the index of its
    /// first bucket.
    pub offset: i32,
    /// The number of consecutive buckets in the span.
    pub length: u32,
}

/// A native histogram sample with integer or float counts, and exponential or custom buckets.
#[derive(Clone, Debug, Default)]
pub struct Histogram {
    /// Whether the histogram's counts were integers when it was written.
    pub integer: bool,
    /// Whether a counter reset precedes this histogram, or whether it is a gauge histogram.
    pub reset_hint: ResetHint,
    /// The bucket schema: a resolution from −4 to 8, or [`CUSTOM_BUCKETS_SCHEMA`].
    pub schema: i8,
    /// Width of the zero bucket.
    pub zero_threshold: f64,
    /// The number of observations in the zero bucket.
    pub zero_count: f64,
    /// Count of all observations.
    pub count: f64,
    /// The sum of all observations. If it is the staleness NaN, the histogram is a staleness
    /// marker.
    pub sum: f64,
    /// Layout of the positive buckets.
    pub positive_spans: Vec<Span>,
    /// Absolute counts of the positive buckets, in span order.
    pub positive_buckets: Vec<f64>,
    /// Layout of the negative buckets.
    pub negative_spans: Vec<Span>,
    /// Absolute counts of the negative buckets, in span order.
    pub negative_buckets: Vec<f64>,
    /// Upper boundaries of custom buckets, ascending, without +Inf; empty for exponential schemas.
    pub custom_values: Option<Arc<[f64]>>,
}

impl Histogram {
    /// Whether this histogram is a staleness marker.
    pub fn is_stale(&self) -> bool {
        crate::is_stale(self.sum)
    }

    /// Returns a histogram that is a staleness marker.
    pub fn stale_marker() -> Self {
        Self {
            sum: crate::stale_nan(),
            ..Self::default()
        }
    }

    /// Whether the buckets have custom boundaries.
    pub fn has_custom_buckets(&self) -> bool {
        self.schema == CUSTOM_BUCKETS_SCHEMA
    }

    /// Returns the counter reset hint as Prometheus's TSDB derives it: `NotReset` if this histogram
    /// continues the `previous` sample, `Gauge` for a gauge, and otherwise `Unknown`. Senders'
    /// hints are not trusted, because a sender cannot know which samples were stored in between;
    /// but `Reset` never becomes `NotReset`.
    pub fn derive_counter_reset_hint(&self, previous: Option<&Self>) -> ResetHint {
        let is_continuation = |previous: &Self| {
            previous.reset_hint != ResetHint::Gauge
                && self.reset_hint != ResetHint::Reset
                && !previous.is_stale()
                && self.is_continuation_of(previous)
        };
        match self.reset_hint {
            ResetHint::Gauge => ResetHint::Gauge,
            hint if self.is_stale() => hint,
            _ if previous.is_some_and(is_continuation) => ResetHint::NotReset,
            _ => ResetHint::Unknown,
        }
    }

    /// Whether this histogram can follow `previous` without a counter reset: kind, resolution, zero
    /// bucket and boundaries are equal, no count is lower, and no populated bucket is missing.
    /// Under these conditions Prometheus appends to the same chunk (`tsdb/chunkenc`, `appendable`)
    /// and thus reports no reset.
    pub fn is_continuation_of(&self, previous: &Self) -> bool {
        let bounds = |h: &Self| h.custom_values.clone().unwrap_or_default();
        self.integer == previous.integer
            && self.schema == previous.schema
            && self.zero_threshold.to_bits() == previous.zero_threshold.to_bits()
            && (!self.has_custom_buckets() || bounds(self) == bounds(previous))
            && self.count >= previous.count
            && self.zero_count >= previous.zero_count
            && has_no_decreased_bucket(
                (&self.positive_spans, &self.positive_buckets),
                (&previous.positive_spans, &previous.positive_buckets),
            )
            && has_no_decreased_bucket(
                (&self.negative_spans, &self.negative_buckets),
                (&previous.negative_spans, &previous.negative_buckets),
            )
    }

    /// Whether both histograms are bitwise equal, ignoring counter reset hints, which only relate a
    /// sample to its neighbours. A gauge never equals a counter.
    pub fn is_same_sample(&self, other: &Self) -> bool {
        let is_gauge = |h: &Self| h.reset_hint == ResetHint::Gauge;
        is_gauge(self) == is_gauge(other)
            && (self.reset_hint == other.reset_hint && self.is_bitwise_equal(other)
                || Self {
                    reset_hint: other.reset_hint,
                    ..self.clone()
                }
                .is_bitwise_equal(other))
    }

    /// Returns the approximate memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + (self.positive_spans.len() + self.negative_spans.len()) * size_of::<Span>()
            + (self.positive_buckets.len() + self.negative_buckets.len()) * 8
            + self
                .custom_values
                .as_deref()
                .map_or(0, |bounds| bounds.len() * 8)
    }

    /// Whether all fields are bitwise equal, including NaN payloads and −0.
    pub fn is_bitwise_equal(&self, other: &Self) -> bool {
        let bits_equal = |a: &[f64], b: &[f64]| {
            a.len() == b.len() && a.iter().zip(b).all(|(x, y)| x.to_bits() == y.to_bits())
        };
        self.integer == other.integer
            && self.reset_hint == other.reset_hint
            && self.schema == other.schema
            && bits_equal(
                &[self.zero_threshold, self.zero_count, self.count, self.sum],
                &[
                    other.zero_threshold,
                    other.zero_count,
                    other.count,
                    other.sum,
                ],
            )
            && self.positive_spans == other.positive_spans
            && self.negative_spans == other.negative_spans
            && bits_equal(&self.positive_buckets, &other.positive_buckets)
            && bits_equal(&self.negative_buckets, &other.negative_buckets)
            && bits_equal(
                self.custom_values.as_deref().unwrap_or(&[]),
                other.custom_values.as_deref().unwrap_or(&[]),
            )
    }
}

/// Whether each populated bucket of `previous` is also in `current`, with at least the same count.
fn has_no_decreased_bucket(current: (&[Span], &[f64]), previous: (&[Span], &[f64])) -> bool {
    if current.0 == previous.0 && current.1.len() == previous.1.len() {
        return current
            .1
            .iter()
            .zip(previous.1)
            .all(|(current, previous)| current >= previous);
    }
    let mut current = indexed_buckets(current).peekable();
    indexed_buckets(previous)
        .filter(|(_, count)| *count != 0.0)
        .all(|(index, count)| {
            while current.next_if(|(at, _)| *at < index).is_some() {}
            current
                .next_if(|(at, _)| *at == index)
                .is_some_and(|(_, current_count)| current_count >= count)
        })
}

/// Returns the positive or negative buckets as (index, count) pairs in ascending order.
fn indexed_buckets<'a>(
    (spans, buckets): (&'a [Span], &'a [f64]),
) -> impl Iterator<Item = (i64, f64)> + 'a {
    let mut next = 0i64;
    spans
        .iter()
        .flat_map(move |span| {
            let first = next + i64::from(span.offset);
            next = first + i64::from(span.length);
            first..next
        })
        .zip(buckets.iter().copied())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_bucket_histogram() -> Histogram {
        Histogram {
            count: 6.0,
            zero_count: 1.0,
            positive_spans: vec![Span {
                offset: 1,
                length: 2,
            }],
            positive_buckets: vec![2.0, 3.0],
            ..Histogram::default()
        }
    }

    #[track_caller]
    fn assert_continues_without_reset(change: impl FnOnce(&mut Histogram), expected: bool) {
        let mut next = two_bucket_histogram();
        change(&mut next);
        assert_eq!(
            next.is_continuation_of(&two_bucket_histogram()),
            expected,
            "{next:?}"
        );
    }

    #[test]
    fn decreased_count_or_changed_layout_is_a_counter_reset() {
        assert_continues_without_reset(|_| {}, true);
        assert_continues_without_reset(|h| h.count = 7.0, true);
        assert_continues_without_reset(|h| h.count = 5.0, false);
        assert_continues_without_reset(|h| h.zero_count = 0.0, false);
        assert_continues_without_reset(|h| h.positive_buckets[1] = 2.0, false);
        assert_continues_without_reset(|h| h.schema = 1, false);
        assert_continues_without_reset(|h| h.zero_threshold = 0.5, false);
        assert_continues_without_reset(|h| h.integer = true, false);

        let spans = |first, second| {
            vec![
                Span {
                    offset: first,
                    length: 1,
                },
                Span {
                    offset: second,
                    length: 2,
                },
            ]
        };
        assert_continues_without_reset(
            |h| (h.positive_spans, h.positive_buckets) = (spans(-1, 1), vec![9.0, 2.0, 3.0]),
            true,
        );
        assert_continues_without_reset(
            |h| (h.positive_spans, h.positive_buckets) = (spans(0, 1), vec![9.0, 2.0, 3.0]),
            false,
        );
        assert_continues_without_reset(
            |h| (h.positive_spans, h.positive_buckets) = (vec![], vec![]),
            false,
        );
    }

    #[test]
    fn sample_equality_ignores_counter_reset_hints() {
        let with_hint = |reset_hint| Histogram {
            reset_hint,
            ..two_bucket_histogram()
        };
        assert!(with_hint(ResetHint::Unknown).is_same_sample(&with_hint(ResetHint::NotReset)));
        assert!(!with_hint(ResetHint::Unknown).is_same_sample(&with_hint(ResetHint::Gauge)));
        assert!(!with_hint(ResetHint::Unknown).is_same_sample(&Histogram {
            sum: -0.0,
            ..two_bucket_histogram()
        }));
    }
}
