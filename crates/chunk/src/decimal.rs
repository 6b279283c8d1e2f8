//! Lossless conversion between integers and floats that are short decimals:
//! `value = integer / 10^exponent`.
//!
//! The integers stay below 2^51, so that adding 1.5 × 2^52 rounds to the nearest integer and also
//! converts between integer and float, without instructions that the oldest x86-64 lacks.

/// The largest number of decimal places that is tried when floats are scaled to integers.
pub(crate) const MAX_EXPONENT: u8 = 12;

/// The powers of ten by exponent. All of them are exact as floats.
pub(crate) const POWERS_OF_TEN: [f64; MAX_EXPONENT as usize + 1] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12,
];

const ROUNDER: f64 = 1.5 * (1u64 << 52) as f64;
const INTEGER_LIMIT: f64 = (1u64 << 51) as f64;

/// Returns `value` times `power` as an integer, and whether the conversion is lossless. It is never
/// lossless for NaN, infinities and −0.
#[inline(always)]
fn scale_float_to_decimal_integer(value: f64, power: f64) -> (i64, bool) {
    let shifted = value * power + ROUNDER;
    let restored = (shifted - ROUNDER) / power;
    let exact = (restored.to_bits() == value.to_bits()) & ((value * power).abs() < INTEGER_LIMIT);
    (
        shifted
            .to_bits()
            .wrapping_sub(ROUNDER.to_bits())
            .cast_signed(),
        exact,
    )
}

/// Converts an integer from [`scale_float_to_decimal_integer`] to a float, which the caller still
/// has to divide by the power of ten.
#[inline(always)]
pub(crate) fn scaled_integer_to_float(integer: i64) -> f64 {
    f64::from_bits(ROUNDER.to_bits().wrapping_add(integer.cast_unsigned())) - ROUNDER
}

/// Returns the integer nearest to `value` × 10^`exponent`, and the float that it decodes to.
/// Returns `None` if `value` is not finite or has too many digits.
pub(crate) fn round_to_scaled_decimal_integer(value: f64, exponent: u8) -> Option<(i64, f64)> {
    let power = POWERS_OF_TEN[usize::from(exponent)];
    let shifted = value * power;
    // The range check also rejects NaN, for which every comparison is false.
    (shifted.abs() < INTEGER_LIMIT).then(|| {
        let (int, _) = scale_float_to_decimal_integer(value, power);
        (int, scaled_integer_to_float(int) / power)
    })
}

/// Returns the smallest exponent of at least `min_exponent` at which `value` converts losslessly.
fn smallest_lossless_decimal_exponent(value: f64, min_exponent: u8) -> Option<u8> {
    // Integers need no division.
    if min_exponent == 0 && scale_float_to_decimal_integer(value, 1.0).1 {
        return Some(0);
    }
    if is_zero_or_non_finite(value) {
        return (value.to_bits() == 0).then_some(min_exponent);
    }
    (min_exponent..=MAX_EXPONENT)
        .find(|e| scale_float_to_decimal_integer(value, POWERS_OF_TEN[usize::from(*e)]).1)
}

/// Whether `value` is zero or not finite. Such values are expected in any column, and do not count
/// against the decimal encoding if they cannot be converted.
fn is_zero_or_non_finite(value: f64) -> bool {
    !value.is_finite() || value == 0.0
}

/// Returns eight evenly spaced values, or all if there are fewer.
pub(crate) fn sample_eight(values: &[f64]) -> impl Iterator<Item = f64> {
    (0..values.len().min(8)).map(|i| values[i * values.len().max(8) / 8])
}

/// Finds a power of ten that scales the floats `values` to integers, returns its exponent, and
/// fills `ints` with the integers. The positions of values that cannot be scaled losslessly are
/// listed in `exception_rows`; in `ints` they repeat the previous integer. Returns `None` if more
/// than a quarter of the values are finite, non-zero numbers that cannot be scaled.
pub(crate) fn detect_decimal_exponent(
    values: &[f64],
    ints: &mut Vec<i64>,
    exception_rows: &mut Vec<u32>,
) -> Option<u8> {
    // Sampling eight values nearly always reveals the column's decimal exponent, or that there is
    // none.
    let mut exponent = 0;
    let mut failures = 0;
    for value in sample_eight(values) {
        match smallest_lossless_decimal_exponent(value, exponent) {
            Some(found) => exponent = found,
            None if is_zero_or_non_finite(value) => {}
            None => failures += 1,
        }
    }
    if failures > 2 {
        return None;
    }

    let max_inconvertible = values.len() / 4;
    loop {
        scale_floats_to_decimal_integers(values, exponent, ints, exception_rows);
        let mut higher = exponent;
        let mut inconvertible = 0;
        for &row in exception_rows.iter() {
            let value = values[row as usize];
            match smallest_lossless_decimal_exponent(value, exponent) {
                Some(found) => higher = higher.max(found),
                None => inconvertible += usize::from(!is_zero_or_non_finite(value)),
            }
            if higher > exponent || inconvertible > max_inconvertible {
                break;
            }
        }

        if inconvertible > max_inconvertible {
            return None;
        }
        if higher == exponent {
            break;
        }
        exponent = higher;
    }

    for &row in exception_rows.iter() {
        let row = row as usize;
        ints[row] = if row > 0 { ints[row - 1] } else { 0 };
    }

    // A value that cannot be scaled to an integer repeats the previous integer. At the start there
    // is none, so such values repeat the first scaled integer.
    let leading = exception_rows
        .iter()
        .enumerate()
        .take_while(|(i, row)| *i == **row as usize)
        .count();
    if let Some(&first) = ints.get(leading) {
        ints[..leading].fill(first);
    }
    Some(exponent)
}

#[allow(
    clippy::cast_possible_truncation,
    reason = "columns have at most 2^16 rows"
)]
pub(crate) fn scale_floats_to_decimal_integers(
    values: &[f64],
    exponent: u8,
    ints: &mut Vec<i64>,
    exception_rows: &mut Vec<u32>,
) {
    let power = POWERS_OF_TEN[usize::from(exponent)];
    ints.clear();
    exception_rows.clear();
    ints.resize(values.len(), 0);

    let mut inexact = 0u64;
    if exponent == 0 {
        for (int, &value) in ints.iter_mut().zip(values) {
            let (integer, exact) = scale_float_to_decimal_integer(value, 1.0);
            *int = integer;
            inexact |= u64::from(!exact);
        }
    } else {
        for (int, &value) in ints.iter_mut().zip(values) {
            let (integer, exact) = scale_float_to_decimal_integer(value, power);
            *int = integer;
            inexact |= u64::from(!exact);
        }
    }

    if inexact != 0 {
        exception_rows.extend(
            (0..)
                .zip(values)
                .filter(|(_, v)| !scale_float_to_decimal_integer(**v, power).1)
                .map(|(i, _): (u32, _)| i),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_detected_decimal_exponent_and_integers(
        values: &[f64],
        expected: Option<(u8, &[i64], &[u32])>,
    ) {
        let mut ints = Vec::new();
        let mut exception_rows = Vec::new();
        let found = detect_decimal_exponent(values, &mut ints, &mut exception_rows);
        assert_eq!(
            found.map(|e| (e, &ints[..], &exception_rows[..])),
            expected,
            "{values:?}"
        );
    }

    #[test]
    fn decimal_floats_scale_to_integers_and_nan_or_infinity_are_listed_separately() {
        assert_detected_decimal_exponent_and_integers(&[1.0, 2.0, 0.0], Some((0, &[1, 2, 0], &[])));
        assert_detected_decimal_exponent_and_integers(
            &[0.1, 2.0, 0.25],
            Some((2, &[10, 200, 25], &[])),
        );
        assert_detected_decimal_exponent_and_integers(
            &[f64::NAN, -0.0, 7.0, f64::INFINITY, 8.5],
            Some((1, &[70, 70, 70, 70, 85], &[0, 1, 3])),
        );
        assert_detected_decimal_exponent_and_integers(
            &[1e-12, 1.0],
            Some((12, &[1, 1_000_000_000_000], &[])),
        );
        assert_detected_decimal_exponent_and_integers(
            &[std::f64::consts::PI, std::f64::consts::E, 0.1 + 0.2],
            None,
        );
        assert_detected_decimal_exponent_and_integers(&[1e300, 1e301, 5e-324], None);
        assert_detected_decimal_exponent_and_integers(
            &[2_251_799_813_685_247.0],
            Some((0, &[2_251_799_813_685_247], &[])),
        );
        assert_detected_decimal_exponent_and_integers(
            &[f64::NAN, f64::NAN],
            Some((0, &[0, 0], &[0, 1])),
        );
    }

    #[test]
    fn integers_of_up_to_51_bits_round_trip_through_floats() {
        for integer in [0, 1, -1, 12_345, (1 << 51) - 1, -(1 << 51) + 1] {
            assert_eq!(scaled_integer_to_float(integer), integer as f64);
            assert_eq!(
                scale_float_to_decimal_integer(integer as f64, 1.0),
                (integer, true)
            );
        }
    }
}
