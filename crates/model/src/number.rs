//! Formats and parses numbers as Go does, which the HTTP API, PromQL and the exposition formats
//! require.
//!
//! Formatting produces the shortest digits that parse back to the same bits, in Go's `'f'`, `'e'`
//! and `'g'` layouts. Parsing accepts the syntax that `strconv.ParseFloat` and
//! `strconv.ParseInt(…, 0, 64)` accept: digit separators, hexadecimal floats, `Inf`, `NaN`.
//!
//! The callers (`api`, `formats`, `promql`) choose the layout.

use std::fmt::Write;

/// An error from parsing a number. The messages are those of Go's `strconv.ErrSyntax` and
/// `ErrRange`.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum NumberError {
    /// The text is not a valid number.
    #[error("invalid syntax")]
    Syntax,
    /// The number is too large for a float. Holds the infinity with the number's sign.
    #[error("value out of range")]
    Range(f64),
}

/// Formats `value` with the shortest exact digits and no exponent (Go:
/// `FormatFloat(v, 'f', -1, 64)`): `1`, `0.1`, `+Inf`, `-Inf`, `NaN`, `-0`.
pub fn format_float(value: f64) -> String {
    let mut out = String::new();
    append_formatted_float(&mut out, value);
    out
}

/// Appends `value` in the format of [`format_float`].
pub fn append_formatted_float(out: &mut String, value: f64) {
    if append_float_if_non_finite(out, value) {
        return;
    }
    // Most printed values are integers that a float represents exactly, and integers print much
    // faster.
    if value.abs() < 1e15 && value.trunc() == value && (value != 0.0 || value.is_sign_positive()) {
        append_decimal_integer(out, value as i64);
        return;
    }
    if value == 0.0 {
        out.push_str("-0");
        return;
    }

    let (digits, point) = shortest_round_trip_float_digits(out, value);
    let digits = digits.as_slice();
    let text = |part: &[u8]| std::str::from_utf8(part).unwrap_or_default().to_owned();
    match usize::try_from(point) {
        Err(_) | Ok(0) => {
            out.push_str("0.");
            out.extend(std::iter::repeat_n('0', point.unsigned_abs() as usize));
            out.push_str(&text(digits));
        }
        Ok(point) if point >= digits.len() => {
            out.push_str(&text(digits));
            out.extend(std::iter::repeat_n('0', point - digits.len()));
        }
        Ok(point) => {
            out.push_str(&text(&digits[..point]));
            out.push('.');
            out.push_str(&text(&digits[point..]));
        }
    }
}

/// Returns the shortest digits that parse back to the finite `value`, and the position of the
/// decimal point among them. Like Go, it picks the nearest candidate and rounds half to even.
/// Appends the sign to `out`.
fn shortest_round_trip_float_digits(out: &mut String, value: f64) -> (Vec<u8>, i32) {
    if value.is_sign_negative() {
        out.push('-');
    }

    let mut buffer = zmij::Buffer::new();
    let text = buffer.format_finite(value.abs());
    let (mantissa, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let integer_digits = mantissa.find('.').unwrap_or(mantissa.len());

    let mut digits: Vec<u8> = mantissa.bytes().filter(u8::is_ascii_digit).collect();
    let leading_zeros = digits
        .iter()
        .take_while(|digit| **digit == b'0')
        .count()
        .min(digits.len() - 1);
    digits.drain(..leading_zeros);
    while digits.len() > 1 && digits.last() == Some(&b'0') {
        digits.pop();
    }
    (
        digits,
        integer_digits as i32 - leading_zeros as i32 + exponent,
    )
}

/// Appends `value` as upstream's HTTP API prints sample values: as [`format_float`], but with an
/// exponent below 1e-6 and from 1e21 (Go's `'e'`: at least two digits in the exponent).
pub fn append_float_in_api_format(out: &mut String, value: f64) {
    let magnitude = value.abs();
    if magnitude != 0.0 && magnitude.is_finite() && !(1e-6..1e21).contains(&magnitude) {
        append_float_in_scientific_notation(out, value);
    } else {
        append_formatted_float(out, value);
    }
}

/// Formats `value` in Go's `'g'` layout with the shortest exact digits
/// (`FormatFloat(v, 'g', -1, 64)`, also `%v`), which uses an exponent below 1e-4 and from 1e6. The
/// exposition formats use this layout.
pub fn format_float_in_go_g_format(value: f64) -> String {
    let mut out = String::new();
    append_float_in_go_g_format(&mut out, value);
    out
}

/// Appends `value` in the format of [`format_float_in_go_g_format`].
pub fn append_float_in_go_g_format(out: &mut String, value: f64) {
    let magnitude = value.abs();
    if magnitude != 0.0 && magnitude.is_finite() && !(1e-4..1e6).contains(&magnitude) {
        append_float_in_scientific_notation(out, value);
    } else {
        append_formatted_float(out, value);
    }
}

/// Formats `value` with `decimals` digits after the point (Go: `%.3f`), rounding the exact decimal
/// expansion half to even.
pub fn format_float_with_fixed_decimals(value: f64, decimals: usize) -> String {
    let mut out = String::new();
    if !append_float_if_non_finite(&mut out, value) {
        let _ = write!(out, "{value:.decimals$}");
    }
    out
}

fn append_float_if_non_finite(out: &mut String, value: f64) -> bool {
    if value.is_finite() {
        return false;
    }
    out.push_str(match value {
        v if v.is_nan() => "NaN",
        v if v > 0.0 => "+Inf",
        _ => "-Inf",
    });
    true
}

/// Appends a finite number in Go's `'e'` layout: `1.5e+21`, `1e-07`.
fn append_float_in_scientific_notation(out: &mut String, value: f64) {
    let (digits, point) = shortest_round_trip_float_digits(out, value);
    for (index, digit) in digits.into_iter().enumerate() {
        if index == 1 {
            out.push('.');
        }
        out.push(char::from(digit));
    }

    let exponent = point - 1;
    out.push_str(if exponent < 0 { "e-" } else { "e+" });
    if exponent.unsigned_abs() < 10 {
        out.push('0');
    }
    append_decimal_integer(out, i64::from(exponent.unsigned_abs()));
}

fn append_decimal_integer(out: &mut String, value: i64) {
    let mut buffer = [0u8; 20];
    let mut start = buffer.len();
    let mut rest = value.unsigned_abs();
    loop {
        start -= 1;
        buffer[start] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }

    if value < 0 {
        out.push('-');
    }
    out.extend(buffer[start..].iter().map(|b| char::from(*b)));
}

/// Parses a float like Go's `strconv.ParseFloat(text, 64)`: decimal and hexadecimal floats, `_`
/// between digits, and, case-insensitively, `Inf` and `Infinity` with an optional sign and `NaN`
/// without one.
pub fn parse_float(text: &str) -> Result<f64, NumberError> {
    match text.parse::<f64>() {
        Ok(value) if value.is_finite() => Ok(value),
        Ok(value) if value.is_nan() => {
            if text.starts_with(['+', '-']) {
                Err(NumberError::Syntax)
            } else {
                Ok(f64::NAN)
            }
        }
        Ok(value) => {
            if text.bytes().any(|b| b.is_ascii_digit()) {
                Err(NumberError::Range(value))
            } else {
                Ok(value)
            }
        }
        Err(_) => parse_hex_or_separated_float(text),
    }
}

/// Like [`parse_float`], but rejects hexadecimal floats and `_`, which Prometheus's exposition
/// formats forbid.
pub fn parse_exposition_float(text: &str) -> Result<f64, NumberError> {
    match text.parse::<f64>() {
        Ok(value) if value.is_finite() => Ok(value),
        Ok(_) => parse_float(text),
        Err(_) => Err(NumberError::Syntax),
    }
}

/// Parses an integer like Go's `strconv.ParseInt(text, 0, 64)`: `0x`, `0o`, `0b` or a leading `0`
/// (octal) selects the base, and `_` may separate digits. Returns `None` if the text is invalid or
/// out of range.
pub fn parse_int_with_base_prefix(text: &str) -> Option<i64> {
    let (negative, unsigned) = match text.as_bytes().first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    let bytes = unsigned.as_bytes();
    let (base, digits) = match bytes {
        [b'0', b'x' | b'X', ..] if bytes.len() > 2 => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] if bytes.len() > 2 => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] if bytes.len() > 2 => (2, &unsigned[2..]),
        [b'0', _, ..] => (8, &unsigned[1..]),
        _ => (10, unsigned),
    };

    let mut magnitude: u64 = 0;
    let mut has_digit = false;
    for c in digits.chars() {
        if c == '_' {
            continue;
        }
        let digit = c.to_digit(base)?;
        magnitude = magnitude
            .checked_mul(u64::from(base))?
            .checked_add(u64::from(digit))?;
        has_digit = true;
    }

    if !has_digit
        || (digits.len() < text.len() || text.contains('_'))
            && !has_valid_digit_separators(unsigned)
    {
        return None;
    }
    if negative {
        0i64.checked_sub_unsigned(magnitude)
    } else {
        i64::try_from(magnitude).ok()
    }
}

/// Parses the forms that `parse::<f64>` rejects: digit separators and hexadecimal floats.
fn parse_hex_or_separated_float(text: &str) -> Result<f64, NumberError> {
    let (negative, unsigned) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };

    let stripped;
    let plain = if unsigned.contains('_') {
        if !has_valid_digit_separators(unsigned) {
            return Err(NumberError::Syntax);
        }
        stripped = unsigned.replace('_', "");
        &stripped
    } else {
        unsigned
    };

    let magnitude = match plain.as_bytes() {
        [b'0', b'x' | b'X', ..] => parse_hex_float(&plain[2..])?,
        _ if plain.len() == unsigned.len() => return Err(NumberError::Syntax),
        [b'0'..=b'9' | b'.', ..] => match parse_float(plain) {
            Err(NumberError::Range(magnitude)) => magnitude,
            other => other?,
        },
        _ => return Err(NumberError::Syntax),
    };

    let value = if negative { -magnitude } else { magnitude };
    if magnitude.is_infinite() {
        Err(NumberError::Range(value))
    } else {
        Ok(value)
    }
}

/// Whether every `_` is between digits, as Go requires. A base prefix counts as a digit.
fn has_valid_digit_separators(unsigned: &str) -> bool {
    let bytes = unsigned.as_bytes();
    let mut start = 0;
    let mut is_hex = false;
    let mut last = b'^';
    if let [b'0', letter @ (b'b' | b'B' | b'o' | b'O' | b'x' | b'X'), ..] = bytes {
        (start, last, is_hex) = (2, b'0', letter.eq_ignore_ascii_case(&b'x'));
    }

    for byte in &bytes[start..] {
        last = match byte {
            b'0'..=b'9' => b'0',
            b'a'..=b'f' | b'A'..=b'F' if is_hex => b'0',
            b'_' if last != b'0' => return false,
            b'_' => b'_',
            _ if last == b'_' => return false,
            _ => b'!',
        };
    }
    last != b'_'
}

/// Parses a hexadecimal mantissa and its `p` exponent (which Go requires), rounding half to even.
fn parse_hex_float(text: &str) -> Result<f64, NumberError> {
    let (mantissa_text, exponent_text) = text.split_once(['p', 'P']).ok_or(NumberError::Syntax)?;
    let mut mantissa: u64 = 0;
    let mut exponent: i64 = 0;
    let mut seen_digit = false;
    let mut seen_point = false;
    let mut is_truncated = false;

    for byte in mantissa_text.bytes() {
        if byte == b'.' {
            if seen_point {
                return Err(NumberError::Syntax);
            }
            seen_point = true;
            continue;
        }
        let digit = char::from(byte).to_digit(16).ok_or(NumberError::Syntax)?;
        seen_digit = true;
        if mantissa >> 60 == 0 {
            mantissa = mantissa << 4 | u64::from(digit);
            exponent -= if seen_point { 4 } else { 0 };
        } else {
            is_truncated |= digit != 0;
            exponent += if seen_point { 0 } else { 4 };
        }
    }

    let digits = exponent_text
        .strip_prefix(['+', '-'])
        .unwrap_or(exponent_text);
    if !seen_digit || digits.is_empty() || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return Err(NumberError::Syntax);
    }
    // Exponents far outside the range of floats all give the same result, so they can be clamped.
    let magnitude: i64 = digits.parse::<i64>().unwrap_or(i64::MAX).min(1 << 40);
    exponent += if exponent_text.starts_with('-') {
        -magnitude
    } else {
        magnitude
    };
    Ok(round_mantissa_and_exponent_to_float(
        mantissa,
        exponent,
        is_truncated,
    ))
}

/// Returns `mantissa × 2^exponent` rounded half to even. `is_truncated` means that non-zero bits
/// below the mantissa were dropped.
fn round_mantissa_and_exponent_to_float(mantissa: u64, exponent: i64, is_truncated: bool) -> f64 {
    if mantissa == 0 {
        return 0.0;
    }

    let shift = mantissa.leading_zeros();
    let normalized = mantissa << shift;
    // The value is `normalized` × 2^(`exponent` − `shift`), and its leading bit is worth
    // 2^`top_exponent`.
    let top_exponent = exponent - i64::from(shift) + 63;
    if top_exponent > 1023 {
        return f64::INFINITY;
    }

    // How many of the 64 mantissa bits a float of this magnitude can keep.
    let kept = if top_exponent >= -1022 {
        53
    } else {
        53 + (top_exponent + 1022)
    };
    if kept < 0 {
        return 0.0;
    }

    let dropped = (64 - kept) as u32;
    let (high, low) = if dropped == 64 {
        (0, normalized)
    } else {
        (normalized >> dropped, normalized << (64 - dropped))
    };
    let half = 1u64 << 63;
    let rounds_up = low > half || low == half && (is_truncated || high & 1 == 1);
    let rounded = high + u64::from(rounds_up);
    // For normal floats, the implicit leading bit adds one to the exponent field.
    let bits = if top_exponent >= -1022 {
        (((top_exponent + 1022) as u64) << 52) + rounded
    } else {
        rounded
    };
    f64::from_bits(bits)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn floats_are_formatted_as_in_go() {
        let check = |value: f64, f: &str, api: &str, g: &str| {
            let mut text = String::new();
            append_float_in_api_format(&mut text, value);
            assert_eq!(
                (
                    format_float(value).as_str(),
                    text.as_str(),
                    format_float_in_go_g_format(value).as_str()
                ),
                (f, api, g)
            );
        };

        check(1.0, "1", "1", "1");
        check(-12.0, "-12", "-12", "-12");
        check(0.1, "0.1", "0.1", "0.1");
        check(-0.0, "-0", "-0", "-0");
        check(f64::INFINITY, "+Inf", "+Inf", "+Inf");
        check(f64::NEG_INFINITY, "-Inf", "-Inf", "-Inf");
        check(f64::NAN, "NaN", "NaN", "NaN");
        check(1e-7, "0.0000001", "1e-07", "1e-07");
        check(2.5e-5, "0.000025", "0.000025", "2.5e-05");
        check(
            1e20,
            "100000000000000000000",
            "100000000000000000000",
            "1e+20",
        );
        check(2_829_424.0, "2829424", "2829424", "2.829424e+06");
        check(123_456.5, "123456.5", "123456.5", "123456.5");
        check(1.5e21, "1500000000000000000000", "1.5e+21", "1.5e+21");
        check(
            -1e-120,
            &format!("-0.{}1", "0".repeat(119)),
            "-1e-120",
            "-1e-120",
        );
        assert_eq!(
            format_float_with_fixed_decimals(1603774568.0, 3),
            "1603774568.000"
        );
        assert_eq!(format_float_with_fixed_decimals(f64::INFINITY, 6), "+Inf");
    }

    #[test]
    fn floats_are_parsed_as_in_go() {
        let check = |text: &str, expected: Result<f64, NumberError>| {
            assert_eq!(
                parse_float(text).map(f64::to_bits),
                expected.map(f64::to_bits),
                "{text}"
            );
        };

        for (text, value) in [
            ("1", 1.0),
            ("1.", 1.0),
            (".5", 0.5),
            ("+1e3", 1000.0),
            ("Inf", f64::INFINITY),
            ("-iNfinity", f64::NEG_INFINITY),
            ("NaN", f64::NAN),
            ("1_23.50_0_0e+1_2", 1.235e14),
            ("0x1p-2", 0.25),
            ("-0X_1FFFP-16", -0.1249847412109375),
            ("0x1.fffffffffffffp1023", f64::MAX),
            ("0x1p-1074", 5e-324),
            ("0x1.8p-1075", 5e-324),
            ("0x1p-1075", 0.0),
            ("0x.8p1", 1.0),
            ("0x1.00000000000008p0", 1.0),
            ("0x1.000000000000080001p0", 1.0 + f64::EPSILON),
        ] {
            check(text, Ok(value));
        }

        for text in [
            "",
            "+",
            "1__0",
            "_1",
            "1_",
            "1_.5",
            "0x1",
            "0xp1",
            "+nan",
            "-NaN",
            "1e",
            "e1",
            ".",
            "0x1.1.1p1",
            "1 ",
            "in",
            "_inf",
            "i_nf",
        ] {
            check(text, Err(NumberError::Syntax));
        }

        check("1e309", Err(NumberError::Range(f64::INFINITY)));
        check("-1_0e3_09", Err(NumberError::Range(f64::NEG_INFINITY)));
        check("0x1p1024", Err(NumberError::Range(f64::INFINITY)));
        assert_eq!(parse_exposition_float("1_0"), Err(NumberError::Syntax));
        assert_eq!(parse_exposition_float("0x1p1"), Err(NumberError::Syntax));
        assert_eq!(parse_exposition_float("+Inf"), Ok(f64::INFINITY));
    }

    #[test]
    fn integer_prefix_selects_the_base() {
        for (text, value) in [
            ("0", Some(0)),
            ("-1_000_000", Some(-1_000_000)),
            ("0x_ff", Some(255)),
            ("0755", Some(493)),
            ("0_7", Some(7)),
            ("0o17", Some(15)),
            ("0b101", Some(5)),
            ("08", None),
            ("1__0", None),
            ("0x", None),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("", None),
            ("-", None),
            ("1.0", None),
        ] {
            assert_eq!(parse_int_with_base_prefix(text), value, "{text}");
        }
    }

    proptest! {
        #[test]
        fn floats_round_trip_through_every_text_format(bits: u64) {
            let value = f64::from_bits(bits);
            prop_assume!(!value.is_nan());
            let mut api = String::new();
            append_float_in_api_format(&mut api, value);
            for text in [format_float(value), format_float_in_go_g_format(value), api] {
                prop_assert_eq!(parse_float(&text).unwrap().to_bits(), bits);
            }
        }

        #[test]
        fn hex_floats_are_parsed_exactly(bits in 1u64..(0x7ff << 52)) {
            let value = f64::from_bits(bits);
            let fraction = bits & ((1 << 52) - 1);
            let field = (bits >> 52) as i64;
            let (mantissa, exponent) = if field == 0 { (fraction, -1074) } else { (fraction | 1 << 52, field - 1075) };
            prop_assert_eq!(parse_float(&format!("0x{mantissa:x}p{exponent}")), Ok(value));
        }
    }
}
