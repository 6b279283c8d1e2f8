//! The operators `</` and `>/`: cutting off the part of a native histogram above or below a value.

use model::Histogram;

use super::buckets::{
    Bucket, compact_histogram, fraction_of_bucket_below_value, iter_negative_histogram_buckets,
    iter_positive_histogram_buckets, zero_bucket_of_histogram,
};

/// Keeps the observations below `cutoff` if `trim_upper` is set, or else those above it,
/// interpolating within the bucket that contains it. If anything was removed, count and sum are
/// recomputed from the remaining buckets.
pub(crate) fn trim_histogram(h: &mut Histogram, cutoff: f64, trim_upper: bool) {
    let custom = h.has_custom_buckets();
    let mut count = 0.0;
    let mut sum = 0.0;
    let mut was_trimmed = false;
    let mut trim_side = |buckets: Vec<Bucket>, kept: &mut Vec<f64>, positive: bool| {
        let mut populated = false;
        for (slot, bucket) in kept.iter_mut().zip(buckets).filter(|(_, b)| b.count != 0.0) {
            populated = true;
            let keeps_whole = if trim_upper {
                bucket.upper <= cutoff
            } else {
                bucket.lower >= cutoff
            };
            let keeps_part = if trim_upper {
                bucket.lower < cutoff
            } else {
                bucket.upper > cutoff
            };
            let (keep, middle) = if keeps_whole {
                (
                    bucket.count,
                    bucket_midpoint(bucket.lower, bucket.upper, positive, custom),
                )
            } else if keeps_part {
                trim_bucket_at_cutoff(&bucket, cutoff, trim_upper, positive, custom)
            } else {
                (0.0, 0.0)
            };

            count += keep;
            sum += middle * keep;
            if keeps_whole {
                continue;
            }
            if *slot != keep || !keeps_part {
                *slot = keep;
                was_trimmed = true;
            }
        }
        populated
    };

    let positive = iter_positive_histogram_buckets(h).collect();
    let has_positive = trim_side(positive, &mut h.positive_buckets, true);
    let negative = iter_negative_histogram_buckets(h).collect();
    let has_negative = trim_side(negative, &mut h.negative_buckets, false);

    if h.zero_count > 0.0 {
        let (keep, middle) = trim_histogram_zero_bucket_at_cutoff(
            &zero_bucket_of_histogram(h),
            cutoff,
            trim_upper,
            has_negative,
            has_positive,
        );
        if h.zero_count != keep {
            h.zero_count = keep;
            was_trimmed = true;
        }
        sum += middle * keep;
        count += keep;
    }

    if was_trimmed {
        h.integer = false;
        h.count = count;
        h.sum = sum;
        compact_histogram(h);
    }
}

/// Returns the count and midpoint of the remaining part of a bucket that contains `cutoff`.
fn trim_bucket_at_cutoff(
    bucket: &Bucket,
    cutoff: f64,
    trim_upper: bool,
    positive: bool,
    custom: bool,
) -> (f64, f64) {
    if bucket.lower == f64::NEG_INFINITY || bucket.upper == f64::INFINITY {
        return trim_infinite_bucket(bucket, cutoff, trim_upper);
    }

    let count_below = if cutoff <= bucket.lower {
        0.0
    } else if cutoff >= bucket.upper {
        bucket.count
    } else {
        bucket.count * fraction_of_bucket_below_value(bucket, cutoff, custom)
    };
    if trim_upper {
        (
            count_below,
            bucket_midpoint(bucket.lower, cutoff, positive, custom),
        )
    } else {
        (
            bucket.count - count_below,
            bucket_midpoint(cutoff, bucket.upper, positive, custom),
        )
    }
}

/// Like [`trim_bucket_at_cutoff`], for an infinitely wide bucket, in which the distribution of
/// observations is unknown.
fn trim_infinite_bucket(bucket: &Bucket, cutoff: f64, trim_upper: bool) -> (f64, f64) {
    let finite_or_zero = |x: f64| if x.is_infinite() { 0.0 } else { x };
    let Bucket {
        lower,
        upper: end,
        count,
        ..
    } = *bucket;
    let end_is_finite = end != f64::INFINITY;

    if lower == f64::NEG_INFINITY {
        if trim_upper {
            return if cutoff >= end {
                (count, 0.0)
            } else if cutoff > 0.0 && end > 0.0 && end_is_finite {
                (count * cutoff / end, cutoff / 2.0)
            } else if end <= 0.0 {
                (count, cutoff)
            } else {
                (0.0, finite_or_zero(end))
            };
        }
        return if cutoff <= lower {
            (count, 0.0)
        } else if cutoff >= 0.0 && end > cutoff && end_is_finite {
            (count * (1.0 - cutoff / end), (cutoff + end) / 2.0)
        } else {
            (0.0, finite_or_zero(end))
        };
    }

    if !trim_upper && cutoff >= lower {
        (count, cutoff)
    } else {
        (0.0, finite_or_zero(lower))
    }
}

fn trim_histogram_zero_bucket_at_cutoff(
    zero: &Bucket,
    cutoff: f64,
    trim_upper: bool,
    has_negative: bool,
    has_positive: bool,
) -> (f64, f64) {
    let end = if has_negative && !has_positive {
        0.0
    } else {
        zero.upper
    };
    let start = if has_positive && !has_negative {
        0.0
    } else {
        zero.lower
    };
    let untrimmed = (zero.count, (start + end) / 2.0);
    match (trim_upper, cutoff <= start, cutoff >= end) {
        (true, true, _) => (0.0, 0.0),
        (true, false, true) => untrimmed,
        (true, false, false) => (
            zero.count * ((cutoff - start) / (end - start)),
            (start + cutoff) / 2.0,
        ),
        (false, true, _) => untrimmed,
        (false, false, true) => (0.0, 0.0),
        (false, false, false) => (
            zero.count * ((end - cutoff) / (end - start)),
            (cutoff + end) / 2.0,
        ),
    }
}

/// Returns the midpoint of an interval: arithmetic if `linear`, else geometric.
fn bucket_midpoint(lower: f64, upper: f64, positive: bool, linear: bool) -> f64 {
    match (lower.is_infinite(), upper.is_infinite()) {
        (true, true) => 0.0,
        (true, false) => {
            if upper > 0.0 {
                upper / 2.0
            } else {
                upper
            }
        }
        (false, true) => lower,
        (false, false) if linear => (lower + upper) / 2.0,
        (false, false) => {
            let mean = (lower * upper).abs().sqrt();
            if positive { mean } else { -mean }
        }
    }
}
