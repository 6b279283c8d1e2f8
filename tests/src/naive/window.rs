//! The range functions of the reference evaluator, over the samples of one window.

/// Evaluates the range function `name` over the samples of a window. Returns `None` if the result
/// is empty.
pub(super) fn eval_range_function(
    name: &str,
    params: &[f64],
    window: &[(i64, f64)],
    start: i64,
    end: i64,
) -> Result<Option<f64>, String> {
    let (Some(first), Some(last)) = (window.first(), window.last()) else {
        return Ok(None);
    };
    let values = || window.iter().map(|(_, v)| *v);
    let pairs = || window.windows(2).map(|pair| (pair[0].1, pair[1].1));

    Ok(Some(match name {
        "rate" | "increase" | "delta" => return Ok(extrapolated_rate(name, window, start, end)),
        "sum_over_time" => compensated_sum(values()),
        "avg_over_time" => compensated_sum(values()) / window.len() as f64,
        "min_over_time" => min_or_max_value(values(), |v, best| v < best),
        "max_over_time" => min_or_max_value(values(), |v, best| v > best),
        "count_over_time" => window.len() as f64,
        "last_over_time" => last.1,
        "first_over_time" => first.1,
        "present_over_time" => 1.0,
        "changes" => pairs()
            .filter(|(a, b)| a != b && !(a.is_nan() && b.is_nan()))
            .count() as f64,
        "resets" => pairs().filter(|(a, b)| b < a).count() as f64,
        "irate" | "idelta" => return Ok(instant_delta_or_rate(name == "irate", window)),
        "stddev_over_time" | "stdvar_over_time"
            if values().all(|v| v == first.1 && v.is_finite()) =>
        {
            0.0
        }
        "stddev_over_time" => population_variance(&values().collect::<Vec<_>>()).sqrt(),
        "stdvar_over_time" => population_variance(&values().collect::<Vec<_>>()),
        "quantile_over_time" => interpolated_quantile(params[0], values().collect()),
        "mad_over_time" if values().any(f64::is_nan) => f64::NAN,
        "mad_over_time" => {
            let median = interpolated_quantile(0.5, values().collect());
            interpolated_quantile(0.5, values().map(|v| (v - median).abs()).collect())
        }
        "deriv" if window.len() < 2 => return Ok(None),
        "deriv" => regression_slope(window),
        _ => return Err(format!("{name} of {first:?} is not supported")),
    }))
}

/// Computes `rate`, `increase` or `delta`: the difference between the first and the last sample,
/// corrected for counter resets. It is extrapolated to each end of the window that is within about
/// one sample interval, and otherwise by half an interval.
fn extrapolated_rate(name: &str, window: &[(i64, f64)], start: i64, end: i64) -> Option<f64> {
    let first = window.first()?;
    let last = window.last()?;
    if window.len() < 2 {
        return None;
    }

    let is_counter = name != "delta";
    let mut difference = last.1 - first.1;
    if is_counter {
        for pair in window.windows(2).filter(|pair| pair[1].1 < pair[0].1) {
            difference += pair[0].1;
        }
    }

    let seconds = |ms: i64| ms as f64 / 1000.0;
    let sampled = seconds(last.0 - first.0);
    let average_interval = sampled / (window.len() - 1) as f64;
    let extrapolation = |gap: f64| {
        if gap >= average_interval * 1.1 {
            average_interval / 2.0
        } else {
            gap
        }
    };
    let mut to_start = extrapolation(seconds(first.0 - start));
    let to_end = extrapolation(seconds(end - last.0));
    if is_counter && difference > 0.0 && first.1 >= 0.0 {
        to_start = to_start.min(sampled * (first.1 / difference));
    }

    let mut value = difference * ((sampled + to_start + to_end) / sampled);
    if name == "rate" {
        value /= seconds(end - start);
    }
    Some(value)
}

/// Sums `values` with error compensation, which doubles the precision.
pub(super) fn compensated_sum(values: impl Iterator<Item = f64>) -> f64 {
    let mut high = 0.0f64;
    let mut low = 0.0f64;
    for value in values {
        let sum = high + value;
        let rest = sum - high;
        let lost = (high - (sum - rest)) + (value - rest);
        high = sum;
        if lost.is_finite() {
            low += lost;
        }
    }
    if high.is_finite() { high + low } else { high }
}

/// Returns the minimum or maximum of `values`, as `better` defines it. NaN is returned only if
/// there is no other value.
pub(super) fn min_or_max_value(
    values: impl Iterator<Item = f64>,
    better: impl Fn(f64, f64) -> bool,
) -> f64 {
    values.fold(f64::NAN, |best, v| {
        if best.is_nan() || better(v, best) {
            v
        } else {
            best
        }
    })
}

/// Computes `idelta`, the difference of the last two samples. With `is_counter`, computes `irate`
/// instead, which is per second and corrected for a counter reset.
fn instant_delta_or_rate(is_counter: bool, window: &[(i64, f64)]) -> Option<f64> {
    let [.., previous, last] = window else {
        return None;
    };
    let difference = if is_counter && last.1 < previous.1 {
        last.1
    } else {
        last.1 - previous.1
    };
    Some(if is_counter {
        difference / ((last.0 - previous.0) as f64 / 1000.0)
    } else {
        difference
    })
}

/// Returns the population variance of `values`.
pub(super) fn population_variance(values: &[f64]) -> f64 {
    let count = values.len() as f64;
    let mean = compensated_sum(values.iter().copied()) / count;
    if values.iter().all(|v| *v == values[0] && v.abs() < 1e154) {
        return 0.0;
    }
    // The variance is infinite if the square of any value overflows.
    if values.len() > 1
        && values.iter().all(|v| v.is_finite())
        && values.iter().any(|v| v.abs() > 1e154)
    {
        return f64::INFINITY;
    }
    compensated_sum(values.iter().map(|v| (v - mean) * (v - mean))) / count
}

/// Returns the `q`-quantile of `values`, with linear interpolation. NaN counts as the smallest
/// value.
pub(super) fn interpolated_quantile(q: f64, mut values: Vec<f64>) -> f64 {
    if values.is_empty() || q.is_nan() {
        return f64::NAN;
    }
    if !(0.0..=1.0).contains(&q) {
        return if q < 0.0 {
            f64::NEG_INFINITY
        } else {
            f64::INFINITY
        };
    }

    values.sort_by(|a, b| {
        a.partial_cmp(b)
            .unwrap_or_else(|| b.is_nan().cmp(&a.is_nan()))
    });
    let rank = q * (values.len() - 1) as f64;
    let lower = rank.floor() as usize;
    let weight = rank - rank.floor();
    if weight == 0.0 {
        return values[lower];
    }
    let upper = (lower + 1).min(values.len() - 1);
    values[lower] * (1.0 - weight) + values[upper] * weight
}

/// Returns the per-second slope of the least-squares line through the samples.
fn regression_slope(window: &[(i64, f64)]) -> f64 {
    if window.iter().all(|(_, v)| *v == window[0].1) {
        return if window[0].1.is_infinite() {
            f64::NAN
        } else {
            0.0
        };
    }

    let count = window.len() as f64;
    let x = |t: i64| (t - window[0].0) as f64 / 1000.0;
    let mean_x = compensated_sum(window.iter().map(|(t, _)| x(*t))) / count;
    let mean_y = compensated_sum(window.iter().map(|(_, v)| *v)) / count;
    let covariance = compensated_sum(window.iter().map(|(t, v)| (x(*t) - mean_x) * (v - mean_y)));
    covariance
        / compensated_sum(
            window
                .iter()
                .map(|(t, _)| (x(*t) - mean_x) * (x(*t) - mean_x)),
        )
}
