//! Floats in exposition formats. Parsing accepts the syntax of Go's `strconv` before Go 1.13 (no
//! underscores, no hexadecimal), and formatting matches Go's shortest `%g`. A fast path parses
//! plain decimals exactly.

/// The canonical NaN. Every NaN in an exposition is replaced with it, so that none is mistaken for
/// the staleness marker.
pub const NORMAL_NAN: f64 = f64::from_bits(0x7ff8_0000_0000_0001);

const POWERS_OF_TEN: [f64; 17] = [
    1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12, 1e13, 1e14, 1e15, 1e16,
];

/// Parses a float, or returns `None` if `text` is invalid. NaNs become [`NORMAL_NAN`]. As in Go,
/// numbers too large for a float are rejected.
pub fn parse_float(text: &[u8]) -> Option<f64> {
    parse_plain_decimal(text).or_else(|| parse_general_float(text))
}

/// The fast path of [`parse_float`]: parses an optional minus sign followed by up to 16 characters
/// of digits and a dot. It divides two exactly representable floats, so the result is rounded only
/// once.
fn parse_plain_decimal(text: &[u8]) -> Option<f64> {
    let (negative, digits) = match text {
        [b'-', rest @ ..] => (true, rest),
        _ => (false, text),
    };
    if digits.is_empty() || digits.len() > 16 {
        return None;
    }

    let mut mantissa = 0u64;
    let mut dot = None;
    for (position, byte) in digits.iter().enumerate() {
        match byte {
            b'0'..=b'9' => mantissa = mantissa * 10 + u64::from(byte - b'0'),
            b'.' if dot.is_none() => dot = Some(position),
            _ => return None,
        }
    }

    let decimals = dot.map_or(0, |at| digits.len() - 1 - at);
    if mantissa > 1 << 53 || (dot.is_some() && digits.len() == 1) {
        return None;
    }
    let value = mantissa as f64 / POWERS_OF_TEN[decimals];
    Some(if negative { -value } else { value })
}

fn parse_general_float(text: &[u8]) -> Option<f64> {
    if text.iter().any(|b| matches!(b, b'p' | b'P' | b'_')) {
        return None;
    }

    let value: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    let (signed, first) = match text {
        [b'+' | b'-', first, ..] => (true, *first),
        [first, ..] => (false, *first),
        [] => return None,
    };

    if value.is_nan() {
        return (!signed).then_some(NORMAL_NAN);
    }
    // Reject a number that overflows to infinity, such as "1e999", but accept a literal "inf".
    if value.is_infinite() && !matches!(first, b'i' | b'I') {
        return None;
    }
    Some(value)
}

/// Formats `value` like Go's `strconv.FormatFloat(value, 'g', -1, 64)`, which is the float syntax
/// of expositions.
pub fn format_float(value: f64) -> String {
    if value.is_nan() {
        return "NaN".into();
    }
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.into();
    }

    let scientific = format!("{value:e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    // With shortest formatting, Go chooses the exponent form as if the precision were 6.
    if !(-4..6).contains(&exponent) {
        let sign = if exponent < 0 { '-' } else { '+' };
        return format!("{mantissa}e{sign}{:02}", exponent.abs());
    }
    format!("{value}")
}

/// Formats a bucket boundary or quantile as OpenMetrics does: [`format_float`], with `.0` appended
/// to integers.
pub(crate) fn format_bucket_boundary(value: f64) -> String {
    let mut text = format_float(value);
    if value.is_finite() && !text.contains(['.', 'e']) {
        text.push_str(".0");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn float_parsing_matches_go() {
        let check = |text: &str, expected: Option<f64>| {
            let got = parse_float(text.as_bytes());
            assert_eq!(
                got.map(f64::to_bits),
                expected.map(f64::to_bits),
                "{text}: {got:?}"
            );
        };

        check("1", Some(1.0));
        check("-0", Some(-0.0));
        check("+3.5", Some(3.5));
        check("1.", Some(1.0));
        check(".5", Some(0.5));
        check("0.1", Some(0.1));
        check("9007199254740993", Some(9007199254740992.0));
        check("1234567890123.4567", Some(1234567890123.4567));
        check("4.9351e-05", Some(4.9351e-05));
        check("1E6", Some(1e6));
        check("5e-324", Some(5e-324));
        check("1e-400", Some(0.0));
        check("Inf", Some(f64::INFINITY));
        check("-inf", Some(f64::NEG_INFINITY));
        check("+Infinity", Some(f64::INFINITY));
        check("nan", Some(NORMAL_NAN));

        for bad in [
            "", "-", "+", ".", "-.", "1e", "e5", "1e999", "-1e999", "+nan", "-NaN", "1_2",
            "0x1p-3", "0x10", "1 ", "true", "１",
        ] {
            check(bad, None);
        }
    }

    #[test]
    fn float_formatting_matches_go() {
        let check = |value: f64, text: &str| assert_eq!(format_float(value), text);
        check(0.0, "0");
        check(-0.0, "-0");
        check(1.0, "1");
        check(123456.0, "123456");
        check(1234567.0, "1.234567e+06");
        check(1e6, "1e+06");
        check(0.0001, "0.0001");
        check(0.00001, "1e-05");
        check(-2.5e-7, "-2.5e-07");
        check(1e300, "1e+300");
        check(f64::INFINITY, "+Inf");
        check(f64::NEG_INFINITY, "-Inf");
        check(f64::NAN, "NaN");

        assert_eq!(format_bucket_boundary(1.0), "1.0");
        assert_eq!(format_bucket_boundary(0.25), "0.25");
        assert_eq!(format_bucket_boundary(1e7), "1e+07");
        assert_eq!(format_bucket_boundary(f64::INFINITY), "+Inf");
    }

    proptest! {
        #[test]
        fn formatted_floats_parse_back_to_the_same_bits(bits in any::<u64>()) {
            let value = f64::from_bits(bits);
            prop_assume!(!value.is_nan());
            prop_assert_eq!(parse_float(format_float(value).as_bytes()).map(f64::to_bits), Some(bits));
        }

        #[test]
        fn plain_decimal_fast_path_agrees_with_std_parsing(text in "-?[0-9]{0,9}\\.?[0-9]{0,9}") {
            if let Some(fast) = parse_plain_decimal(text.as_bytes()) {
                prop_assert_eq!(fast.to_bits(), text.parse::<f64>().unwrap().to_bits());
            }
        }
    }
}
