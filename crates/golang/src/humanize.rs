//! Human-readable numbers, formatted as by the template functions of Prometheus and Alertmanager.

use model::number::{NumberError, format_float_in_go_g_format, parse_float};

use crate::print::format_significant_digits;
use crate::time::Time;
use crate::value::Value;

/// Formats a number like Go's `%.4g`.
fn format_four_significant_digits(value: f64) -> String {
    if !value.is_finite() {
        return format_float_in_go_g_format(value);
    }
    let sign = if value.is_sign_negative() { "-" } else { "" };
    format!("{sign}{}", format_significant_digits(value.abs(), 4))
}

/// Converts a template argument to a float. Accepts numbers, numeric strings, and durations (as
/// seconds).
pub fn template_value_to_float(value: &Value) -> Result<f64, String> {
    match value {
        Value::Float(number) => Ok(*number),
        Value::Int(number) | Value::Named("int64", number) => Ok(*number as f64),
        Value::Duration(nanos) => Ok(*nanos as f64 / 1e9),
        Value::Text(text) => parse_float(text).map_err(|error| {
            let reason = if matches!(error, NumberError::Range(_)) {
                "value out of range"
            } else {
                "invalid syntax"
            };
            format!(
                "strconv.ParseFloat: parsing {}: {reason}",
                crate::quote_go_string(text)
            )
        }),
        other => Err(format!("can't convert {} to float", other.type_name())),
    }
}

/// Converts Unix seconds to a time, truncated to whole milliseconds.
pub fn unix_seconds_to_time(seconds: f64) -> Result<Time, String> {
    if !seconds.is_finite() {
        return Err("value is NaN or Inf".into());
    }
    let nanos = seconds * 1e9;
    if !(-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&nanos) {
        let shown = format_float_in_go_g_format(seconds);
        return Err(format!(
            "{shown} cannot be represented as a nanoseconds timestamp since it overflows int64"
        ));
    }
    Ok(Time::from_ms((nanos as i64) / 1_000_000))
}

const LARGE_PREFIXES: [&str; 8] = ["k", "M", "G", "T", "P", "E", "Z", "Y"];
const BINARY_PREFIXES: [&str; 8] = ["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"];
const SMALL_PREFIXES: [&str; 8] = ["m", "u", "n", "p", "f", "a", "z", "y"];

/// Scales `value` and returns it with the matching unit prefix, such as `k` or `m`. If `unit` is
/// above 1, divides by `unit` until the value is below it; otherwise multiplies by 1000 until the
/// value is at least 1.
fn scale_to_unit_prefix(
    mut value: f64,
    unit: f64,
    prefixes: &[&'static str],
) -> (f64, &'static str) {
    let mut prefix = "";
    for next in prefixes {
        let done = if unit > 1.0 {
            value.abs() < unit
        } else {
            value.abs() >= 1.0
        };
        if done {
            break;
        }
        prefix = next;
        value = if unit > 1.0 {
            value / unit
        } else {
            value * 1000.0
        };
    }
    (value, prefix)
}

/// Formats a number with an SI prefix, such as `1.235M` or `12.3m`.
pub fn humanize_with_si_prefix(value: f64) -> String {
    if value == 0.0 || !value.is_finite() {
        return format_four_significant_digits(value);
    }
    let (value, prefix) = if value.abs() >= 1.0 {
        scale_to_unit_prefix(value, 1000.0, &LARGE_PREFIXES)
    } else {
        scale_to_unit_prefix(value, 0.001, &SMALL_PREFIXES)
    };
    format!("{}{prefix}", format_four_significant_digits(value))
}

/// Formats a number with a binary prefix, such as `1.5Mi`.
pub fn humanize_1024(value: f64) -> String {
    if value.abs() <= 1.0 || !value.is_finite() {
        return format_four_significant_digits(value);
    }
    let (value, prefix) = scale_to_unit_prefix(value, 1024.0, &BINARY_PREFIXES);
    format!("{}{prefix}", format_four_significant_digits(value))
}

/// Formats a ratio as a percentage, such as `12.5%`.
pub fn humanize_percentage(value: f64) -> String {
    format!("{}%", format_four_significant_digits(value * 100.0))
}

/// Formats seconds as a duration, such as `1d 2h 3m 4s` or `12.5ms`.
pub fn humanize_duration(seconds: f64) -> String {
    if !seconds.is_finite() {
        return format_four_significant_digits(seconds);
    }
    if seconds == 0.0 || seconds.abs() < 1.0 {
        let (value, prefix) = if seconds == 0.0 {
            (seconds, "")
        } else {
            scale_to_unit_prefix(seconds, 0.001, &SMALL_PREFIXES)
        };
        return format!("{}{prefix}s", format_four_significant_digits(value));
    }

    let sign = if seconds < 0.0 { "-" } else { "" };
    let whole = seconds.abs() as i64;
    let days = whole / 86_400;
    let hours = whole / 3600 % 24;
    let minutes = whole / 60 % 60;
    let rest = whole % 60;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{sign}{}s", format_four_significant_digits(seconds.abs())),
        (0, 0, _) => format!("{sign}{minutes}m {rest}s"),
        (0, ..) => format!("{sign}{hours}h {minutes}m {rest}s"),
        _ => format!("{sign}{days}d {hours}h {minutes}m {rest}s"),
    }
}

/// Formats Unix seconds as Go prints a time. `NaN` and infinities are printed as numbers.
pub fn humanize_timestamp(seconds: f64) -> Result<String, String> {
    if !seconds.is_finite() {
        return Ok(format_four_significant_digits(seconds));
    }
    unix_seconds_to_time(seconds).map(|time| crate::format_value(&Value::Time(time)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatting_matches_upstream_test_cases() {
        for (value, decimal, binary, duration) in [
            (0.0, "0", "0", "0s"),
            (1.0, "1", "1", "1s"),
            (1_234_567.0, "1.235M", "1.177Mi", "14d 6h 56m 7s"),
            (0.12, "120m", "0.12", "120ms"),
            (899.99, "900", "900", "14m 59s"),
            (-3600.0, "-3.6k", "-3.516ki", "-1h 0m 0s"),
            (4.2, "4.2", "4.2", "4.2s"),
            (f64::INFINITY, "+Inf", "+Inf", "+Inf"),
        ] {
            assert_eq!(
                (
                    humanize_with_si_prefix(value).as_str(),
                    humanize_1024(value).as_str()
                ),
                (decimal, binary),
                "{value}"
            );
            assert_eq!(humanize_duration(value), duration, "{value}");
        }

        assert_eq!(humanize_percentage(0.1234), "12.34%");
        assert_eq!(
            humanize_timestamp(1_435_065_584.128).unwrap(),
            "2015-06-23 13:19:44.128 +0000 UTC"
        );
        assert!(humanize_timestamp(1e300).is_err());
    }
}
