//! Quantiles: of plain values, of classic histograms (with monotonicity fixing), of native
//! histograms; and the inverse, the fraction of observations between two values.

use model::Histogram;

use crate::histogram::{
    Bucket, fraction_of_bucket_below_value, histogram_buckets_in_ascending_order,
};

/// The relative difference between the counts of neighbouring classic buckets below which it is
/// treated as a rounding error.
const SMALL_DELTA: f64 = 1e-12;

/// Returns the `q` quantile of `values`, and reorders them. NaN sorts first. Returns NaN if
/// `values` is empty or `q` is NaN.
pub(crate) fn quantile_of_values(q: f64, values: &mut [f64]) -> f64 {
    if values.is_empty() || q.is_nan() {
        return f64::NAN;
    }
    if q < 0.0 {
        return f64::NEG_INFINITY;
    }
    if q > 1.0 {
        return f64::INFINITY;
    }

    let last = (values.len() - 1) as f64;
    let rank = q * last;
    let lower = rank.floor().max(0.0);
    let upper = (lower + 1.0).min(last);
    let weight = rank - rank.floor();
    let (_, lower_value, above) =
        values.select_nth_unstable_by(lower as usize, |a, b| compare_nan_first(*a, *b));
    if weight == 0.0 {
        // Skip the interpolation: multiplying an infinite neighbouring value by a weight of zero
        // would yield NaN.
        return *lower_value;
    }

    // The values in `above` are all at least `lower_value`, so their minimum is the next value in
    // sorted order.
    let next = above
        .iter()
        .copied()
        .min_by(|a, b| compare_nan_first(*a, *b))
        .filter(|_| upper > lower);
    *lower_value * (1.0 - weight) + next.unwrap_or(*lower_value) * weight
}

fn compare_nan_first(a: f64, b: f64) -> std::cmp::Ordering {
    match (a.is_nan(), b.is_nan()) {
        (true, true) => std::cmp::Ordering::Equal,
        (true, false) => std::cmp::Ordering::Less,
        (false, true) => std::cmp::Ordering::Greater,
        // Distinguishes −0 from 0, so that the input order does not matter.
        (false, false) => a.total_cmp(&b),
    }
}

/// A cumulative bucket of a classic histogram: the count of observations up to and including
/// `upper`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ClassicBucket {
    pub(crate) upper: f64,
    pub(crate) count: f64,
}

/// The range of bucket bounds whose counts were raised to make a classic histogram monotonic, and
/// the largest correction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ForcedMonotonicity {
    pub(crate) lowest: f64,
    pub(crate) highest: f64,
    pub(crate) largest_difference: f64,
}

/// Returns the `q` quantile of a classic histogram. Sorts and merges `buckets`, which must not be
/// empty, and makes them monotonic.
pub(crate) fn classic_histogram_quantile(
    q: f64,
    buckets: &mut Vec<ClassicBucket>,
) -> (f64, Option<ForcedMonotonicity>) {
    if q.is_nan() {
        return (f64::NAN, None);
    }
    if q < 0.0 {
        return (f64::NEG_INFINITY, None);
    }
    if q > 1.0 {
        return (f64::INFINITY, None);
    }

    sort_by_upper_bound(buckets);
    if buckets.last().is_none_or(|b| b.upper != f64::INFINITY) {
        return (f64::NAN, None);
    }
    coalesce_buckets(buckets);
    let forced = force_monotonic_counts(buckets);

    let last = buckets.len() - 1;
    let observations = buckets[last].count;
    if buckets.len() < 2 || observations == 0.0 {
        return (f64::NAN, forced);
    }

    let mut rank = q * observations;
    let index =
        buckets[..last].partition_point(|b| b.count < rank || b.count.is_nan() || rank.is_nan());
    if index == last {
        return (buckets[last - 1].upper, forced);
    }
    let ClassicBucket {
        upper: end,
        mut count,
    } = buckets[index];
    if index == 0 && end <= 0.0 {
        return (end, forced);
    }

    let mut start = 0.0;
    if index > 0 {
        let previous = buckets[index - 1];
        start = previous.upper;
        count -= previous.count;
        rank -= previous.count;
    }
    (start + (end - start) * (rank / count), forced)
}

fn sort_by_upper_bound(buckets: &mut [ClassicBucket]) {
    buckets.sort_by(|a, b| {
        a.upper
            .partial_cmp(&b.upper)
            .unwrap_or(std::cmp::Ordering::Equal)
    });
}

/// Merges buckets with the same bound.
fn coalesce_buckets(buckets: &mut Vec<ClassicBucket>) {
    buckets.dedup_by(|next, kept| {
        let same = next.upper == kept.upper;
        if same {
            kept.count += next.count;
        }
        same
    });
}

fn force_monotonic_counts(buckets: &mut [ClassicBucket]) -> Option<ForcedMonotonicity> {
    let mut forced: Option<ForcedMonotonicity> = None;
    let mut previous = buckets.first()?.count;
    for bucket in buckets.iter_mut().skip(1) {
        let count = bucket.count;
        if count == previous {
            continue;
        }
        if almost_equal(previous, count, SMALL_DELTA) {
            bucket.count = previous;
            continue;
        }
        if count < previous {
            bucket.count = previous;
            let difference = previous - count;
            forced = Some(match forced {
                None => ForcedMonotonicity {
                    lowest: bucket.upper,
                    highest: bucket.upper,
                    largest_difference: difference.max(0.0),
                },
                Some(f) => ForcedMonotonicity {
                    lowest: f.lowest.min(bucket.upper),
                    highest: f.highest.max(bucket.upper),
                    largest_difference: f.largest_difference.max(difference),
                },
            });
            continue;
        }
        previous = count;
    }
    forced
}

/// Whether two floats are equal up to a relative difference of `tolerance`; NaNs are equal.
pub(crate) fn almost_equal(a: f64, b: f64, tolerance: f64) -> bool {
    if (a.is_nan() && b.is_nan()) || a == b {
        return true;
    }
    let sum = a.abs() + b.abs();
    let difference = (a - b).abs();
    if a == 0.0 || b == 0.0 || sum < f64::MIN_POSITIVE {
        return difference < tolerance * f64::MIN_POSITIVE;
    }
    difference / sum.min(f64::MAX) < tolerance
}

/// The effect of a native histogram's NaN observations on a result, which determines the
/// annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NanEffect {
    /// NaN observations did not affect the result.
    None,
    /// The quantile falls above all buckets: the result is NaN.
    ResultIsNan,
    /// The histogram's NaN observations skew a quantile higher, or are excluded from a fraction.
    Skewed,
}

/// Returns the `q` quantile of a native histogram.
pub(crate) fn native_histogram_quantile(q: f64, h: &Histogram) -> (f64, NanEffect) {
    if q < 0.0 {
        return (f64::NEG_INFINITY, NanEffect::None);
    }
    if q > 1.0 {
        return (f64::INFINITY, NanEffect::None);
    }
    if h.count == 0.0 || q.is_nan() {
        return (f64::NAN, NanEffect::None);
    }

    let custom = h.has_custom_buckets();
    let mut buckets = histogram_buckets_in_ascending_order(h);
    let forward = h.sum.is_nan() || q < 0.5;
    let rank = if forward {
        q * h.count
    } else {
        (1.0 - q) * h.count
    };
    if !forward {
        buckets.reverse();
    }

    let mut bucket = Bucket {
        lower: 0.0,
        upper: 0.0,
        lower_inclusive: false,
        upper_inclusive: false,
        count: 0.0,
    };
    let mut count = 0.0;
    let mut rest = buckets.iter();
    for next in rest.by_ref() {
        bucket = *next;
        if bucket.count == 0.0 {
            continue;
        }
        count += bucket.count;
        if count >= rank {
            break;
        }
    }

    if !custom && bucket.lower < 0.0 && bucket.upper > 0.0 {
        clamp_zero_bucket(h, &mut bucket);
    } else if custom {
        if bucket.lower == f64::NEG_INFINITY {
            if bucket.upper <= 0.0 {
                return (bucket.upper, NanEffect::None);
            }
            bucket.lower = 0.0;
        } else if bucket.upper == f64::INFINITY {
            return (bucket.lower, NanEffect::None);
        }
    }

    let cumulative = if count > h.count { h.count } else { count };
    if cumulative < rank {
        return if h.sum.is_nan() {
            (f64::NAN, NanEffect::ResultIsNan)
        } else {
            (bucket.upper, NanEffect::None)
        };
    }

    let mut nan_effect = NanEffect::None;
    let rank_in_bucket = if forward {
        rank - (cumulative - bucket.count)
    } else {
        cumulative - rank
    };
    if h.sum.is_nan() {
        let bucket_total: f64 = cumulative + rest.map(|b| b.count).sum::<f64>();
        if bucket_total < h.count {
            nan_effect = NanEffect::Skewed;
        }
    }

    let fraction = rank_in_bucket / bucket.count;
    if custom || (bucket.lower <= 0.0 && bucket.upper >= 0.0) {
        return (
            bucket.lower + (bucket.upper - bucket.lower) * fraction,
            nan_effect,
        );
    }
    let lower = bucket.lower.abs().log2();
    let upper = bucket.upper.abs().log2();
    let value = if bucket.lower > 0.0 {
        f64::exp2(lower + (upper - lower) * fraction)
    } else {
        -f64::exp2(upper + (lower - upper) * (1.0 - fraction))
    };
    (value, nan_effect)
}

/// Clamps the zero bucket at zero if the histogram has only positive or only negative buckets.
fn clamp_zero_bucket(h: &Histogram, bucket: &mut Bucket) {
    match (h.negative_buckets.is_empty(), h.positive_buckets.is_empty()) {
        (true, false) => bucket.lower = 0.0,
        (false, true) => bucket.upper = 0.0,
        _ => {}
    }
}

/// Returns the fraction of a native histogram's observations between `lower` and `upper`.
pub(crate) fn native_histogram_fraction(lower: f64, upper: f64, h: &Histogram) -> (f64, NanEffect) {
    if h.count == 0.0 || lower.is_nan() || upper.is_nan() {
        return (f64::NAN, NanEffect::None);
    }
    if lower >= upper {
        return (0.0, NanEffect::None);
    }

    let custom = h.has_custom_buckets();
    let mut count = 0.0;
    let mut rank = 0.0;
    let mut low: Option<f64> = None;
    let mut high: Option<f64> = None;
    let buckets = histogram_buckets_in_ascending_order(h);
    let mut rest = buckets.iter();
    for bucket in rest.by_ref() {
        let mut b = *bucket;
        count += b.count;
        let is_zero_bucket = !custom && b.lower <= 0.0 && b.upper >= 0.0;
        if is_zero_bucket {
            clamp_zero_bucket(h, &mut b);
        } else if custom && b.lower == f64::NEG_INFINITY && b.upper > 0.0 {
            b.lower = 0.0;
        }

        let rank_at = |value: f64| {
            if custom || is_zero_bucket {
                if b.lower == f64::NEG_INFINITY {
                    b.count
                } else {
                    rank + b.count * fraction_of_bucket_below_value(&b, value, true)
                }
            } else {
                rank + b.count * fraction_of_bucket_below_value(&b, value, false)
            }
        };

        for (slot, value) in [(&mut low, lower), (&mut high, upper)] {
            if slot.is_none() && b.lower >= value {
                *slot = Some(rank);
            } else if slot.is_none() && b.lower < value && b.upper > value {
                *slot = Some(rank_at(value));
            }
        }
        if low.is_some() && high.is_some() {
            break;
        }
        rank += b.count;
    }

    let mut nan_effect = NanEffect::None;
    if h.sum.is_nan() {
        count += rest.map(|b| b.count).sum::<f64>();
        if count < h.count {
            nan_effect = NanEffect::Skewed;
        }
    } else {
        count = h.count;
    }

    let cap = |rank: Option<f64>| rank.filter(|r| r.is_nan() || *r <= count).unwrap_or(count);
    ((cap(high) - cap(low)) / h.count, nan_effect)
}

/// Returns the fraction of a classic histogram's observations between `lower` and `upper`. Sorts
/// and merges `buckets`.
pub(crate) fn classic_histogram_fraction(
    lower: f64,
    upper: f64,
    buckets: &mut Vec<ClassicBucket>,
) -> f64 {
    sort_by_upper_bound(buckets);
    if buckets.last().is_none_or(|b| b.upper != f64::INFINITY) {
        return f64::NAN;
    }
    coalesce_buckets(buckets);

    let count = buckets[buckets.len() - 1].count;
    if count == 0.0 || lower.is_nan() || upper.is_nan() {
        return f64::NAN;
    }
    if lower >= upper {
        return 0.0;
    }

    let mut rank = 0.0;
    let mut low: Option<f64> = None;
    let mut high: Option<f64> = None;
    let mut start = if buckets[0].upper <= 0.0 {
        f64::NEG_INFINITY
    } else {
        0.0
    };
    for b in buckets.iter() {
        let rank_at = |value: f64| {
            if start == f64::NEG_INFINITY {
                b.count
            } else {
                rank + (b.count - rank) * (value - start) / (b.upper - start)
            }
        };

        for (slot, value) in [(&mut low, lower), (&mut high, upper)] {
            if slot.is_none() && start >= value {
                *slot = Some(rank);
            } else if slot.is_none() && start < value && b.upper > value {
                *slot = Some(rank_at(value));
            }
        }
        if low.is_some() && high.is_some() {
            break;
        }
        rank = b.count;
        start = b.upper;
    }

    let cap = |rank: Option<f64>| rank.filter(|r| r.is_nan() || *r <= count).unwrap_or(count);
    (cap(high) - cap(low)) / count
}
