//! Formats integers and floats for the verbs of `fmt`.

use model::number::{format_float_in_go_g_format, format_float_with_fixed_decimals};
use model::regex::is_printable;

use super::Verb;
use crate::quote::quote_go_string_with_delimiter;

/// The maximum number of digits computed for a float; all further digits are zero. The limit is
/// needed because Rust's formatting does not accept every precision that Go's does.
const MAX_DIGITS: usize = 1100;

fn sign_prefix(negative: bool, verb: Verb) -> &'static str {
    match (negative, verb.plus, verb.space) {
        (true, ..) => "-",
        (false, true, _) => "+",
        (false, false, true) => " ",
        _ => "",
    }
}

fn zero_padding(wanted: usize, present: usize) -> String {
    "0".repeat(wanted.saturating_sub(present))
}

pub(super) fn push_integer(out: &mut String, number: i64, verb: Verb) {
    let magnitude = number.unsigned_abs();
    let as_char = u32::try_from(number).ok().and_then(char::from_u32);
    let character = || as_char.unwrap_or(char::REPLACEMENT_CHARACTER).to_string();

    let (digits, prefix) = match verb.letter {
        'c' => return verb.append_padded_to_width(out, &character()),
        'q' => {
            return verb.append_padded_to_width(
                out,
                &quote_go_string_with_delimiter(&character(), '\'', verb.plus),
            );
        }
        'U' => {
            let digits = format!("{number:04X}");
            let shown = as_char
                .filter(|c| verb.sharp && is_printable(*c))
                .map(|c| format!(" '{c}'"));
            let zeros = zero_padding(verb.precision.unwrap_or(0), digits.len());
            return verb.push_padded_with_spaces(
                out,
                &format!("U+{zeros}{digits}{}", shown.unwrap_or_default()),
            );
        }
        _ if number == 0 && verb.precision == Some(0) => {
            return verb.push_padded_with_spaces(out, "");
        }
        'b' => (format!("{magnitude:b}"), "0b"),
        'o' | 'O' => (format!("{magnitude:o}"), "0"),
        'x' => (format!("{magnitude:x}"), "0x"),
        'X' => (format!("{magnitude:X}"), "0X"),
        _ => (magnitude.to_string(), ""),
    };

    let sign = sign_prefix(number < 0, verb);
    let filled = if verb.zero && !verb.minus {
        verb.width.saturating_sub(sign.len())
    } else {
        0
    };
    let digits = zero_padding(verb.precision.unwrap_or(filled), digits.len()) + &digits;
    let prefix = if verb.sharp && !(prefix == "0" && digits.starts_with('0')) {
        prefix
    } else {
        ""
    };
    let octal = if verb.letter == 'O' { "0o" } else { "" };
    verb.push_padded_with_spaces(out, &format!("{sign}{octal}{prefix}{digits}"));
}

pub(super) fn is_float_verb(verb: Verb) -> bool {
    "vbgGxXfFeE".contains(verb.letter)
}

pub(super) fn push_float(out: &mut String, number: f64, verb: Verb) {
    if number.is_nan() {
        return verb.push_padded_with_spaces(out, &format!("{}NaN", sign_prefix(false, verb)));
    }
    if number.is_infinite() {
        let sign = sign_prefix(
            number < 0.0,
            Verb {
                plus: verb.plus || !verb.space,
                ..verb
            },
        );
        return verb.push_padded_with_spaces(out, &format!("{sign}Inf"));
    }

    let magnitude = number.abs();
    let decimals = verb.precision.unwrap_or(6);
    let padding = || zero_padding(decimals, MAX_DIGITS);
    let mut text = match (verb.letter, verb.precision) {
        ('f' | 'F', _) => {
            format_float_with_fixed_decimals(magnitude, decimals.min(MAX_DIGITS)) + &padding()
        }
        ('e' | 'E', _) => {
            let (digits, power) = scientific_digits_and_exponent(magnitude, decimals);
            format!("{digits}{}e{power:+03}", padding())
        }
        ('b', _) => {
            let (mantissa, power) = binary_mantissa_and_exponent(magnitude);
            format!("{mantissa}p{:+}", power - 52)
        }
        ('x' | 'X', precision) => format_hex_float(magnitude, precision),
        (_, None) => format_float_in_go_g_format(magnitude),
        (_, Some(precision)) => format_significant_digits(magnitude, precision.max(1)),
    };

    if verb.sharp && verb.letter != 'b' {
        text = apply_go_alternate_format_flag(&text, verb);
    }
    if verb.letter.is_ascii_uppercase() {
        text.make_ascii_uppercase();
    }

    let sign = sign_prefix(number.is_sign_negative(), verb);
    let zeros = zero_padding(
        if verb.zero && !verb.minus {
            verb.width
        } else {
            0
        },
        sign.len() + text.len(),
    );
    verb.append_padded_to_width(out, &format!("{sign}{zeros}{text}"));
}

/// Applies the `#` flag to a formatted float: always adds a decimal point, and for `%g` and `%x`
/// adds trailing zeros up to the precision.
fn apply_go_alternate_format_flag(text: &str, verb: Verb) -> String {
    let exponent = if matches!(verb.letter, 'x' | 'X') {
        'p'
    } else {
        'e'
    };
    let (digits, exponent) = text.split_at(text.find(exponent).unwrap_or(text.len()));
    let wanted = if "vgGx".contains(verb.letter) {
        verb.precision.unwrap_or(6)
    } else {
        0
    };
    let present =
        digits.trim_start_matches(['0', '.']).replace('.', "").len() + usize::from(digits == "0");
    let point = if digits.contains('.') { "" } else { "." };
    format!("{digits}{point}{}{exponent}", zero_padding(wanted, present))
}

/// Returns the digits and the decimal exponent of a non-negative number in scientific notation.
fn scientific_digits_and_exponent(magnitude: f64, decimals: usize) -> (String, i64) {
    let text = format!("{magnitude:.*e}", decimals.min(MAX_DIGITS));
    let (digits, power) = text.split_once('e').unwrap_or((&text, "0"));
    (digits.to_owned(), power.parse().unwrap_or(0))
}

/// Formats a non-negative number like Go's `%.{precision}g`.
pub(crate) fn format_significant_digits(magnitude: f64, precision: usize) -> String {
    let precision = precision.min(MAX_DIGITS);
    let trim = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    let (digits, power) = scientific_digits_and_exponent(magnitude, precision - 1);
    if power < -4 || power >= precision as i64 {
        return format!("{}e{power:+03}", trim(&digits));
    }
    trim(&format_float_with_fixed_decimals(
        magnitude,
        (precision as i64 - 1 - power) as usize,
    ))
}

/// Returns the 53-bit mantissa of a float, and the power of two of its highest bit.
fn binary_mantissa_and_exponent(magnitude: f64) -> (u64, i64) {
    let exponent = (magnitude.to_bits() >> 52) as i64;
    let fraction = magnitude.to_bits() & ((1 << 52) - 1);
    if exponent == 0 {
        (fraction, -1022)
    } else {
        (fraction | 1 << 52, exponent - 1023)
    }
}

/// Formats a non-negative float in hexadecimal, such as `0x1.8p+01`.
fn format_hex_float(magnitude: f64, precision: Option<usize>) -> String {
    let (mut mantissa, mut power) = binary_mantissa_and_exponent(magnitude);
    if mantissa == 0 {
        power = 0;
    } else {
        let shift = mantissa.leading_zeros() - 11;
        (mantissa, power) = (mantissa << shift, power - i64::from(shift));
    }

    if let Some(digits @ 0..13) = precision {
        // Round the mantissa to the requested number of hexadecimal digits, with ties to even.
        let dropped = 52 - 4 * digits;
        mantissa =
            (mantissa + (1 << (dropped - 1)) - 1 + (mantissa >> dropped & 1)) >> dropped << dropped;
        if mantissa >> 53 == 1 {
            (mantissa, power) = (mantissa >> 1, power + 1);
        }
    }

    let digits = format!("{:013x}", mantissa & ((1 << 52) - 1));
    let digits = digits.trim_end_matches('0');
    let digits = format!(
        "{digits}{}",
        zero_padding(precision.unwrap_or(0), digits.len())
    );
    format!(
        "0x{}{}{digits}p{power:+03}",
        mantissa >> 52,
        if digits.is_empty() { "" } else { "." }
    )
}
