//! Lossless conversion between integers and floats that are short decimals:
//! `value = integer / 10^exponent`.
//!
//! The integers stay below 2^51, so that adding 1.5 × 2^52 rounds to the nearest integer and also converts
//! between integer and float, without instructions that the oldest x86-64 lacks.

/// The largest decimal exponent that detection tries.
pub(crate) const MAX_EXPONENT: u8 = 12;

/// The powers of ten by exponent. All of them are exact as floats.
pub(crate) const POWERS_OF_TEN: [f64; MAX_EXPONENT as usize + 1] =
    [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12];

const ROUNDER: f64 = 1.5 * (1u64 << 52) as f64;
const INTEGER_LIMIT: f64 = (1u64 << 51) as f64;

/// Returns `value` times `power` as an integer, and whether the conversion is lossless. It is never
/// lossless for NaN, infinities and −0.
#[inline(always)]
fn to_scaled_integer(value: f64, power: f64) -> (i64, bool) {
    let shifted = value * power + ROUNDER;
    let restored = (shifted - ROUNDER) / power;
    let exact = (restored.to_bits() == value.to_bits()) & ((value * power).abs() < INTEGER_LIMIT);
    (shifted.to_bits().wrapping_sub(ROUNDER.to_bits()).cast_signed(), exact)
}

/// Converts an integer from [`to_scaled_integer`] to a float, which the caller still has to divide
/// by the power of ten.
#[inline(always)]
pub(crate) fn integer_to_float(integer: i64) -> f64 {
    f64::from_bits(ROUNDER.to_bits().wrapping_add(integer.cast_unsigned())) - ROUNDER
}

/// Returns the integer nearest to `value` × 10^`exponent`, and the float that it decodes to.
/// Returns `None` if `value` is not finite or has too many digits.
pub(crate) fn nearest_decimal(value: f64, exponent: u8) -> Option<(i64, f64)> {
    let power = POWERS_OF_TEN[usize::from(exponent)];
    let shifted = value * power;
    // The range check also rejects NaN, for which every comparison is false.
    (shifted.abs() < INTEGER_LIMIT).then(|| {
        let (int, _) = to_scaled_integer(value, power);
        (int, integer_to_float(int) / power)
    })
}

/// Returns the smallest exponent of at least `min_exponent` at which `value` converts losslessly.
fn smallest_exact_exponent(value: f64, min_exponent: u8) -> Option<u8> {
    if value == 0.0 || !value.is_finite() {
        return (value.to_bits() == 0).then_some(min_exponent);
    }
    (min_exponent..=MAX_EXPONENT).find(|e| to_scaled_integer(value, POWERS_OF_TEN[usize::from(*e)]).1)
}

/// Whether `value` is zero or not finite. Such values are expected in any column, and do not count
/// against the decimal encoding if they cannot be converted.
fn is_zero_or_non_finite(value: f64) -> bool {
    !value.is_finite() || value == 0.0
}

/// Finds a common decimal exponent for `values` and fills `ints` with the scaled integers. Values
/// that do not convert are listed in `exception_rows` and repeat the previous integer. Returns
/// `None` if more than a quarter of the values are ordinary numbers that do not convert.
pub(crate) fn detect_decimal_exponent(
    values: &[f64],
    ints: &mut Vec<i64>,
    exception_rows: &mut Vec<u32>,
) -> Option<u8> {
    // Sampling eight values nearly always reveals the column's decimal exponent, or that there is
    // none.
    let mut exponent = 0;
    let mut failures = 0;
    for i in 0..values.len().min(8) {
        let value = values[i * values.len() / values.len().min(8)];
        match smallest_exact_exponent(value, exponent) {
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
        convert_to_scaled_integers(values, exponent, ints, exception_rows);
        let mut higher = exponent;
        let mut inconvertible = 0;
        for &row in exception_rows.iter() {
            let value = values[row as usize];
            match smallest_exact_exponent(value, exponent) {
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

    // Inconvertible values at the start have no previous integer, so they repeat the first
    // convertible one.
    let leading = exception_rows.iter().enumerate().take_while(|(i, row)| *i == **row as usize).count();
    if let Some(&first) = ints.get(leading) {
        ints[..leading].fill(first);
    }
    Some(exponent)
}

#[allow(clippy::cast_possible_truncation, reason = "columns have at most 2^16 rows")]
fn convert_to_scaled_integers(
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
            let (integer, exact) = to_scaled_integer(value, 1.0);
            *int = integer;
            inexact |= u64::from(!exact);
        }
    } else {
        for (int, &value) in ints.iter_mut().zip(values) {
            let (integer, exact) = to_scaled_integer(value, power);
            *int = integer;
            inexact |= u64::from(!exact);
        }
    }

    if inexact != 0 {
        exception_rows.extend(
            (0..).zip(values).filter(|(_, v)| !to_scaled_integer(**v, power).1).map(|(i, _): (u32, _)| i),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_decimal_detection(values: &[f64], expected: Option<(u8, &[i64], &[u32])>) {
        let mut ints = Vec::new();
        let mut exception_rows = Vec::new();
        let found = detect_decimal_exponent(values, &mut ints, &mut exception_rows);
        assert_eq!(found.map(|e| (e, &ints[..], &exception_rows[..])), expected, "{values:?}");
    }

    #[test]
    fn decimals_are_detected_and_special_values_become_exceptions() {
        assert_decimal_detection(&[1.0, 2.0, 0.0], Some((0, &[1, 2, 0], &[])));
        assert_decimal_detection(&[0.1, 2.0, 0.25], Some((2, &[10, 200, 25], &[])));
        assert_decimal_detection(
            &[f64::NAN, -0.0, 7.0, f64::INFINITY, 8.5],
            Some((1, &[70, 70, 70, 70, 85], &[0, 1, 3])),
        );
        assert_decimal_detection(&[1e-12, 1.0], Some((12, &[1, 1_000_000_000_000], &[])));
        assert_decimal_detection(&[std::f64::consts::PI, std::f64::consts::E, 0.1 + 0.2], None);
        assert_decimal_detection(&[1e300, 1e301, 5e-324], None);
        assert_decimal_detection(&[2_251_799_813_685_247.0], Some((0, &[2_251_799_813_685_247], &[])));
        assert_decimal_detection(&[f64::NAN, f64::NAN], Some((0, &[0, 0], &[0, 1])));
    }

    #[test]
    fn integers_of_up_to_51_bits_round_trip_through_floats() {
        for integer in [0, 1, -1, 12_345, (1 << 51) - 1, -(1 << 51) + 1] {
            assert_eq!(integer_to_float(integer), integer as f64);
            assert_eq!(to_scaled_integer(integer as f64, 1.0), (integer, true));
        }
    }
}
