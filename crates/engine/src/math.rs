//! Arithmetic where Go's rules for NaN, infinities and signed zeros differ from Rust's, and
//! hyperbolic functions that Rust's library rounds badly or lets overflow.

use std::f64::consts::LN_2;

/// The magnitude (2^28) from which `asinh` and `acosh` use an approximation: the square root of
/// `x² ± 1` then rounds to `x`, and `x²` may eventually overflow.
const LARGE_ARGUMENT: f64 = 268_435_456.0;

/// The inverse hyperbolic sine, which is finite for every finite argument.
pub(crate) fn asinh(x: f64) -> f64 {
    let magnitude = x.abs();
    let result = if magnitude >= LARGE_ARGUMENT {
        magnitude.ln() + LN_2
    } else {
        let square = magnitude * magnitude;
        (magnitude + square / (1.0 + (square + 1.0).sqrt())).ln_1p()
    };
    result.copysign(x)
}

/// The inverse hyperbolic cosine; NaN below 1.
pub(crate) fn acosh(x: f64) -> f64 {
    if x < 1.0 {
        f64::NAN
    } else if x >= LARGE_ARGUMENT {
        x.ln() + LN_2
    } else {
        let above = x - 1.0;
        (above + (2.0 * above + above * above).sqrt()).ln_1p()
    }
}

/// The inverse hyperbolic tangent; NaN beyond ±1.
pub(crate) fn atanh(x: f64) -> f64 {
    let magnitude = x.abs();
    // `atanh` is computed on `|x|`, because the formula would suffer cancellation close to −1.
    (0.5 * (2.0 * magnitude / (1.0 - magnitude)).ln_1p()).copysign(x)
}

/// `x^y`, where `1^NaN` and `(−1)^±Inf` are 1 as in C and Go.
pub(crate) fn pow_like_go(x: f64, y: f64) -> f64 {
    x.powf(y)
}

/// Returns the larger value, like Go's `math.Max`: NaN if one is NaN, unless the other is +Inf.
pub(crate) fn max_like_go(x: f64, y: f64) -> f64 {
    if x == f64::INFINITY || y == f64::INFINITY {
        return f64::INFINITY;
    }
    if x.is_nan() || y.is_nan() {
        return f64::NAN;
    }
    if x == 0.0 && y == 0.0 {
        return if x.is_sign_negative() { y } else { x };
    }
    if x > y { x } else { y }
}

/// Returns the smaller value, like Go's `math.Min`: NaN if one is NaN, unless the other is −Inf.
pub(crate) fn min_like_go(x: f64, y: f64) -> f64 {
    if x == f64::NEG_INFINITY || y == f64::NEG_INFINITY {
        return f64::NEG_INFINITY;
    }
    if x.is_nan() || y.is_nan() {
        return f64::NAN;
    }
    if x == 0.0 && y == 0.0 {
        return if x.is_sign_negative() { x } else { y };
    }
    if x < y { x } else { y }
}

/// Returns −1 or 1 with the sign of `x`. Zeros and NaN are returned unchanged.
pub(crate) fn signum_preserving_zero_and_nan(x: f64) -> f64 {
    if x < 0.0 {
        -1.0
    } else if x > 0.0 {
        1.0
    } else {
        x
    }
}

/// Converts like Go's `int64(value)` on amd64: truncates towards zero, and returns `i64::MIN` for
/// NaN and out-of-range values.
pub(crate) fn go_int64(value: f64) -> i64 {
    let fits = (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&value);
    if fits { value as i64 } else { i64::MIN }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares `asinh`, `acosh` and `atanh` with the results of Go 1.26 on amd64.
    #[test]
    fn inverse_hyperbolic_functions_match_go() {
        let check = |name: &str, f: fn(f64) -> f64, x: f64, expected: f64| {
            let actual = f(x);
            let same = actual == expected
                && actual.is_sign_negative() == expected.is_sign_negative()
                || actual.is_nan() && expected.is_nan()
                || ((actual - expected) / expected).abs() < 1e-15;
            assert!(same, "{name}({x:e}): {actual:e}, not {expected:e}");
        };

        for (x, expected) in [
            (f64::MAX, 710.4758600739439),
            (9e307, 709.7839953070682),
            (268_435_457.0, 20.1012682399637),
            (1.0, 0.881373587019543),
            (5e-324, 5e-324),
            (0.0, 0.0),
            (f64::INFINITY, f64::INFINITY),
            (f64::NAN, f64::NAN),
        ] {
            check("asinh", asinh, x, expected);
            check("asinh", asinh, -x, -expected);
        }

        for (x, expected) in [
            (f64::MAX, 710.4758600739439),
            (1e308, 709.889355822726),
            (1.0000000000000002, 2.1073424255447017e-8),
            (1.0, 0.0),
            (0.9999999999999999, f64::NAN),
            (-1e308, f64::NAN),
            (f64::INFINITY, f64::INFINITY),
        ] {
            check("acosh", acosh, x, expected);
        }

        for (x, expected) in [
            (0.9999999999999999, 18.714973875118524),
            (0.5, 0.5493061443340548),
            (1.0, f64::INFINITY),
            (1.0000000000000002, f64::NAN),
            (f64::MAX, f64::NAN),
            (0.0, 0.0),
        ] {
            check("atanh", atanh, x, expected);
            check("atanh", atanh, -x, -expected);
        }
    }
}
