//! The verbs of integers and floats.

use model::number::{format_fixed, format_float_g};
use model::regex::is_printable;

use super::Verb;
use crate::quote::quote_with;

/// All digits of a float beyond this many are zero. Rust's formatting does not accept every precision that Go's does.
const MAX_DIGITS: usize = 1100;

fn sign(negative: bool, verb: Verb) -> &'static str {
    match (negative, verb.plus, verb.space) {
        (true, ..) => "-",
        (false, true, _) => "+",
        (false, false, true) => " ",
        _ => "",
    }
}

fn zeros(wanted: usize, present: usize) -> String {
    "0".repeat(wanted.saturating_sub(present))
}

pub(super) fn push_integer(out: &mut String, number: i64, verb: Verb) {
    let size = number.unsigned_abs();
    let valid = u32::try_from(number).ok().and_then(char::from_u32);
    let character = || valid.unwrap_or(char::REPLACEMENT_CHARACTER).to_string();
    let (digits, prefix) = match verb.letter {
        'c' => return verb.pad(out, &character()),
        'q' => return verb.pad(out, &quote_with(&character(), '\'', verb.plus)),
        'U' => {
            let digits = format!("{number:04X}");
            let shown = valid.filter(|c| verb.sharp && is_printable(*c)).map(|c| format!(" '{c}'"));
            let zeros = zeros(verb.precision.unwrap_or(0), digits.len());
            return verb.pad_with_spaces(out, &format!("U+{zeros}{digits}{}", shown.unwrap_or_default()));
        }
        _ if number == 0 && verb.precision == Some(0) => return verb.pad_with_spaces(out, ""),
        'b' => (format!("{size:b}"), "0b"),
        'o' | 'O' => (format!("{size:o}"), "0"),
        'x' => (format!("{size:x}"), "0x"),
        'X' => (format!("{size:X}"), "0X"),
        _ => (size.to_string(), ""),
    };
    let sign = sign(number < 0, verb);
    let filled = if verb.zero && !verb.minus { verb.width.saturating_sub(sign.len()) } else { 0 };
    let digits = zeros(verb.precision.unwrap_or(filled), digits.len()) + &digits;
    let prefix = if verb.sharp && !(prefix == "0" && digits.starts_with('0')) { prefix } else { "" };
    let octal = if verb.letter == 'O' { "0o" } else { "" };
    verb.pad_with_spaces(out, &format!("{sign}{octal}{prefix}{digits}"));
}

pub(super) fn is_float_verb(verb: Verb) -> bool {
    "vbgGxXfFeE".contains(verb.letter)
}

pub(super) fn push_float(out: &mut String, number: f64, verb: Verb) {
    if number.is_nan() {
        return verb.pad_with_spaces(out, &format!("{}NaN", sign(false, verb)));
    }
    if number.is_infinite() {
        let sign = sign(number < 0.0, Verb { plus: verb.plus || !verb.space, ..verb });
        return verb.pad_with_spaces(out, &format!("{sign}Inf"));
    }
    let size = number.abs();
    let decimals = verb.precision.unwrap_or(6);
    let padding = || zeros(decimals, MAX_DIGITS);
    let mut text = match (verb.letter, verb.precision) {
        ('f' | 'F', _) => format_fixed(size, decimals.min(MAX_DIGITS)) + &padding(),
        ('e' | 'E', _) => {
            let (digits, power) = scientific(size, decimals);
            format!("{digits}{}e{power:+03}", padding())
        }
        ('b', _) => {
            let (mantissa, power) = binary_parts(size);
            format!("{mantissa}p{:+}", power - 52)
        }
        ('x' | 'X', precision) => hexadecimal(size, precision),
        (_, None) => format_float_g(size),
        (_, Some(precision)) => significant(size, precision.max(1)),
    };
    if verb.sharp && verb.letter != 'b' {
        text = with_point(&text, verb);
    }
    if verb.letter.is_ascii_uppercase() {
        text.make_ascii_uppercase();
    }
    let sign = sign(number.is_sign_negative(), verb);
    let zeros = zeros(if verb.zero && !verb.minus { verb.width } else { 0 }, sign.len() + text.len());
    verb.pad(out, &format!("{sign}{zeros}{text}"));
}

/// Applies the `#` flag: always a point, and for `%g` and `%x` trailing zeros up to the precision.
fn with_point(text: &str, verb: Verb) -> String {
    let exponent = if matches!(verb.letter, 'x' | 'X') { 'p' } else { 'e' };
    let (digits, exponent) = text.split_at(text.find(exponent).unwrap_or(text.len()));
    let wanted = if "vgGx".contains(verb.letter) { verb.precision.unwrap_or(6) } else { 0 };
    let present = digits.trim_start_matches(['0', '.']).replace('.', "").len() + usize::from(digits == "0");
    let point = if digits.contains('.') { "" } else { "." };
    format!("{digits}{point}{}{exponent}", zeros(wanted, present))
}

/// The digits and the power of ten of a number that is not negative.
fn scientific(size: f64, decimals: usize) -> (String, i64) {
    let text = format!("{size:.*e}", decimals.min(MAX_DIGITS));
    let (digits, power) = text.split_once('e').unwrap_or((&text, "0"));
    (digits.to_owned(), power.parse().unwrap_or(0))
}

/// `%.{precision}g` of a number that is not negative.
pub(crate) fn significant(size: f64, precision: usize) -> String {
    let precision = precision.min(MAX_DIGITS);
    let trim = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    let (digits, power) = scientific(size, precision - 1);
    if power < -4 || power >= precision as i64 {
        return format!("{}e{power:+03}", trim(&digits));
    }
    trim(&format_fixed(size, (precision as i64 - 1 - power) as usize))
}

/// The 53-bit mantissa, and the power of two of its highest bit.
fn binary_parts(size: f64) -> (u64, i64) {
    let (exponent, fraction) = ((size.to_bits() >> 52) as i64, size.to_bits() & ((1 << 52) - 1));
    if exponent == 0 { (fraction, -1022) } else { (fraction | 1 << 52, exponent - 1023) }
}

/// `0x1.8p+01`.
fn hexadecimal(size: f64, precision: Option<usize>) -> String {
    let (mut mantissa, mut power) = binary_parts(size);
    if mantissa == 0 {
        power = 0;
    } else {
        let shift = mantissa.leading_zeros() - 11;
        (mantissa, power) = (mantissa << shift, power - i64::from(shift));
    }
    if let Some(digits @ 0..13) = precision {
        // Round half to even.
        let dropped = 52 - 4 * digits;
        mantissa = (mantissa + (1 << (dropped - 1)) - 1 + (mantissa >> dropped & 1)) >> dropped << dropped;
        if mantissa >> 53 == 1 {
            (mantissa, power) = (mantissa >> 1, power + 1);
        }
    }
    let digits = format!("{:013x}", mantissa & ((1 << 52) - 1));
    let digits = digits.trim_end_matches('0');
    let digits = format!("{digits}{}", zeros(precision.unwrap_or(0), digits.len()));
    format!("0x{}{}{digits}p{power:+03}", mantissa >> 52, if digits.is_empty() { "" } else { "." })
}
