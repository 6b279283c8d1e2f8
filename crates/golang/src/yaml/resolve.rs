//! Determines the type and value of a YAML scalar.

use base64::Engine as _;
use model::number::{parse_float, parse_int_with_base_prefix};

use super::syntax::Tag;
use super::{Kind, Version};

/// Resolves the type and value of a scalar. The error does not include the text, which may be a
/// secret.
pub(super) fn resolve_scalar(
    text: &str,
    plain: bool,
    tag: Option<Tag>,
    version: Version,
) -> Result<Kind, &'static str> {
    let expect =
        |fits: fn(&Kind) -> bool, error| Some(resolve_plain_scalar(text)).filter(fits).ok_or(error);
    match tag {
        None if plain => Ok(resolve_plain_scalar(text)),
        Some(Tag::NonSpecific) if plain && version == Version::V3 => Ok(resolve_plain_scalar(text)),
        None | Some(Tag::NonSpecific | Tag::Text | Tag::Merge) => Ok(Kind::Text(text.to_owned())),
        Some(Tag::Null) => expect(
            |kind| *kind == Kind::Null,
            "cannot decode the value as a !!null",
        ),
        Some(Tag::Bool) => expect(
            |kind| matches!(kind, Kind::Bool(..)),
            "cannot decode the value as a !!bool",
        ),
        Some(Tag::Int | Tag::Float) => expect(
            |kind| matches!(kind, Kind::Number(_)),
            "cannot decode the value as a number",
        ),
        Some(Tag::Binary) => {
            let bytes = crate::strings::go_base64_engine(&base64::alphabet::STANDARD)
                .decode(text.replace(['\r', '\n'], ""));
            let bytes = bytes.map_err(|_| "!!binary value contains invalid base64 data")?;
            Ok(Kind::Text(crate::strings::decode_utf8_lossy(&bytes)))
        }
    }
}

/// Resolves the type of an untagged plain YAML scalar. go-yaml v3 also accepts the YAML 1.1
/// booleans, such as `yes` and `off`, wherever a boolean is expected.
fn resolve_plain_scalar(text: &str) -> Kind {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Kind::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            Kind::Bool(true, text.to_owned())
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            Kind::Bool(false, text.to_owned())
        }
        _ if parse_float_literal(text).is_some() => Kind::Number(text.to_owned()),
        _ => Kind::Text(text.to_owned()),
    }
}

fn starts_like_a_number(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-'))
}

/// Parses an integer literal that fits `int64` or `uint64`. Underscores may be anywhere.
pub(super) fn parse_integer_literal(text: &str) -> Option<i128> {
    let digits = starts_like_a_number(text).then(|| text.replace('_', ""))?;
    parse_int_with_base_prefix(&digits)
        .map(i128::from)
        .or_else(|| crate::strings::parse_uint_with_base_prefix(&digits).map(i128::from))
}

/// Parses any number literal as a float.
pub(super) fn parse_float_literal(text: &str) -> Option<f64> {
    match text {
        ".nan" | ".NaN" | ".NAN" => Some(f64::NAN),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => Some(f64::INFINITY),
        "-.inf" | "-.Inf" | "-.INF" => Some(f64::NEG_INFINITY),
        _ if text.starts_with('.') => parse_float(text).ok(),
        _ if starts_like_a_number(text) => {
            parse_integer_literal(text)
                .map(|number| number as f64)
                .or_else(|| {
                    // A commit hash such as 12e4567 overflows a float, and is therefore treated as a
                    // string.
                    text.replace('_', "")
                        .parse()
                        .ok()
                        .filter(|number: &f64| number.is_finite())
                })
        }
        _ => None,
    }
}
