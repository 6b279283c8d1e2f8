//! The Go methods that templates can call on values, including those of the types in package
//! `time`.

use super::Param;
use crate::time::{Location, Time};
use crate::value::{BYTES, MONTH, Method, Value, WEEKDAY};

/// Looks up the method `name` of `receiver`, and returns its parameter types and its
/// implementation.
pub(super) fn find_go_template_method(
    receiver: &Value,
    name: &str,
) -> Option<(&'static [Param], Method)> {
    let table = match receiver {
        Value::Time(_)
        | Value::Duration(_)
        | Value::Location(_)
        | Value::Named(MONTH | WEEKDAY, _)
            if name == "String" =>
        {
            return Some((&[], |value, _| Ok(crate::format_value(value).into())));
        }
        Value::Time(_) => TIME_METHODS,
        Value::Duration(_) => DURATION_METHODS,
        other => other.go_type()?.methods,
    };
    table
        .iter()
        .find(|(method_name, ..)| *method_name == name)
        .map(|(_, params, method)| (*params, *method))
}

/// Returns Go's error for a method that a template cannot call, because it has several results.
pub(super) fn uncallable_template_method_error(receiver: &Value, name: &str) -> Option<String> {
    let second = match (receiver, name) {
        (Value::Time(_), "Date" | "Clock") => {
            return Some(format!(
                "function {name} has 3 return values; should be 1 or 2"
            ));
        }
        (Value::Time(_), "ISOWeek" | "Zone") => "int",
        (Value::Time(_), "ZoneBounds") => "time.Time",
        _ => return None,
    };
    Some(format!(
        "invalid function signature for {name}: second return value should be error; is {second}"
    ))
}

fn template_value_as_time(value: &Value) -> &Time {
    match value {
        Value::Time(time) => time,
        _ => &Time::ZERO,
    }
}

fn template_value_as_int(value: &Value) -> i64 {
    value.as_integer().unwrap_or(0)
}

fn new_int64_template_value(number: i64) -> Value {
    Value::Named("int64", number)
}

/// Returns the `[]byte` value `bytes` with `suffix` appended.
fn append_to_go_byte_slice(bytes: &Value, suffix: impl AsRef<[u8]>) -> Value {
    Value::from_bytes(
        bytes
            .as_bytes()
            .into_iter()
            .flatten()
            .chain(suffix.as_ref().iter().copied()),
    )
}

fn marshal_rfc3339(value: &Value, method: &str) -> Result<String, String> {
    match template_value_as_time(value).to_civil().year {
        0..10_000 => Ok(template_value_as_time(value).to_rfc3339()),
        _ => Err(format!("Time.{method}: year outside of range [0,9999]")),
    }
}

type MethodTable = &'static [(&'static str, &'static [Param], Method)];

static TIME_METHODS: MethodTable = &[
    ("Format", &[Param::Text], |t, args| {
        Ok(template_value_as_time(t)
            .format(args[0].as_text().unwrap_or_default())
            .into())
    }),
    ("GoString", &[], |t, _| {
        Ok(template_value_as_time(t).to_go_syntax().into())
    }),
    ("UTC", &[], |t, _| {
        Ok(Value::Time(
            template_value_as_time(t).in_location(Location::UTC),
        ))
    }),
    ("Local", &[], |t, _| {
        Ok(Value::Time(
            template_value_as_time(t).in_location(Location::local()),
        ))
    }),
    ("In", &[Param::Location], |t, args| match &args[0] {
        Value::Location(location) => Ok(Value::Time(
            template_value_as_time(t).in_location(location.clone()),
        )),
        _ => Err("time: missing Location in call to Time.In".into()),
    }),
    ("Location", &[], |t, _| {
        Ok(Value::Location(template_value_as_time(t).location.clone()))
    }),
    ("IsDST", &[], |t, _| {
        Ok(Value::Bool(
            template_value_as_time(t)
                .location
                .is_dst(template_value_as_time(t).seconds),
        ))
    }),
    ("Unix", &[], |t, _| {
        Ok(new_int64_template_value(template_value_as_time(t).seconds))
    }),
    // `UnixMilli`, `UnixMicro` and `UnixNano` wrap on overflow, as in Go.
    ("UnixMilli", &[], |t, _| {
        Ok(new_int64_template_value(
            template_value_as_time(t).unix_nanos().div_euclid(1_000_000) as i64,
        ))
    }),
    ("UnixMicro", &[], |t, _| {
        Ok(new_int64_template_value(
            template_value_as_time(t).unix_nanos().div_euclid(1_000) as i64,
        ))
    }),
    ("UnixNano", &[], |t, _| {
        Ok(new_int64_template_value(
            template_value_as_time(t).unix_nanos() as i64,
        ))
    }),
    ("Year", &[], |t, _| {
        Ok(Value::Int(template_value_as_time(t).to_civil().year))
    }),
    ("Month", &[], |t, _| {
        Ok(Value::Named(
            MONTH,
            i64::from(template_value_as_time(t).to_civil().month),
        ))
    }),
    ("Day", &[], |t, _| {
        Ok(Value::Int(i64::from(
            template_value_as_time(t).to_civil().day,
        )))
    }),
    ("YearDay", &[], |t, _| {
        Ok(Value::Int(i64::from(
            template_value_as_time(t).to_civil().day_of_year,
        )))
    }),
    ("Weekday", &[], |t, _| {
        Ok(Value::Named(
            WEEKDAY,
            i64::from(template_value_as_time(t).to_civil().weekday),
        ))
    }),
    ("Hour", &[], |t, _| {
        Ok(Value::Int(i64::from(
            template_value_as_time(t).to_civil().hour,
        )))
    }),
    ("Minute", &[], |t, _| {
        Ok(Value::Int(i64::from(
            template_value_as_time(t).to_civil().minute,
        )))
    }),
    ("Second", &[], |t, _| {
        Ok(Value::Int(i64::from(
            template_value_as_time(t).to_civil().second,
        )))
    }),
    ("Nanosecond", &[], |t, _| {
        Ok(Value::Int(i64::from(template_value_as_time(t).nanos)))
    }),
    ("IsZero", &[], |t, _| {
        Ok(Value::Bool(template_value_as_time(t).is_zero()))
    }),
    ("Add", &[Param::Duration], |t, args| {
        Ok(Value::Time(
            template_value_as_time(t).add_nanos(template_value_as_int(&args[0])),
        ))
    }),
    ("Sub", &[Param::Time], |t, args| {
        Ok(Value::Duration(
            template_value_as_time(t).nanos_since(template_value_as_time(&args[0])),
        ))
    }),
    ("Before", &[Param::Time], |t, args| {
        Ok(Value::Bool(
            template_value_as_time(t).nanos_since(template_value_as_time(&args[0])) < 0,
        ))
    }),
    ("After", &[Param::Time], |t, args| {
        Ok(Value::Bool(
            template_value_as_time(t).nanos_since(template_value_as_time(&args[0])) > 0,
        ))
    }),
    ("Equal", &[Param::Time], |t, args| {
        Ok(Value::Bool(
            template_value_as_time(t).nanos_since(template_value_as_time(&args[0])) == 0,
        ))
    }),
    ("Compare", &[Param::Time], |t, args| {
        Ok(Value::Int(
            template_value_as_time(t)
                .nanos_since(template_value_as_time(&args[0]))
                .signum(),
        ))
    }),
    ("AddDate", &[Param::Int; 3], |t, args| {
        Ok(Value::Time(template_value_as_time(t).add_date(
            template_value_as_int(&args[0]),
            template_value_as_int(&args[1]),
            template_value_as_int(&args[2]),
        )))
    }),
    ("Truncate", &[Param::Duration], |t, args| {
        Ok(Value::Time(template_value_as_time(t).add_nanos(
            -template_value_as_time(t).truncation_remainder_nanos(template_value_as_int(&args[0])),
        )))
    }),
    ("Round", &[Param::Duration], |t, args| {
        let unit = template_value_as_int(&args[0]).max(1);
        let rest = template_value_as_time(t).truncation_remainder_nanos(unit);
        Ok(Value::Time(template_value_as_time(t).add_nanos(
            if rest < unit - rest {
                -rest
            } else {
                unit - rest
            },
        )))
    }),
    ("MarshalText", &[], |t, _| {
        Ok(Value::from_bytes(
            marshal_rfc3339(t, "MarshalText")?.bytes(),
        ))
    }),
    ("MarshalJSON", &[], |t, _| {
        Ok(Value::from_bytes(
            format!("\"{}\"", marshal_rfc3339(t, "MarshalJSON")?).bytes(),
        ))
    }),
    ("MarshalBinary", &[], |t, _| {
        Ok(Value::from_bytes(template_value_as_time(t).to_binary()))
    }),
    ("GobEncode", &[], |t, _| {
        Ok(Value::from_bytes(template_value_as_time(t).to_binary()))
    }),
    ("AppendText", &[Param::Of(&BYTES)], |t, args| {
        Ok(append_to_go_byte_slice(
            &args[0],
            marshal_rfc3339(t, "AppendText")?,
        ))
    }),
    ("AppendBinary", &[Param::Of(&BYTES)], |t, args| {
        Ok(append_to_go_byte_slice(
            &args[0],
            template_value_as_time(t).to_binary(),
        ))
    }),
    (
        "AppendFormat",
        &[Param::Of(&BYTES), Param::Text],
        |t, args| {
            Ok(append_to_go_byte_slice(
                &args[0],
                template_value_as_time(t).format(args[1].as_text().unwrap_or_default()),
            ))
        },
    ),
];

/// Rounds the duration `value` to a multiple of `unit`, half away from zero, like Go's
/// `Duration.Round`.
fn round_duration(value: i64, unit: i64) -> i64 {
    if unit <= 0 {
        return value;
    }
    let rest = value % unit;
    let whole = value - rest;
    if rest.unsigned_abs() * 2 < unit.unsigned_abs() {
        whole
    } else {
        whole.saturating_add(unit * rest.signum())
    }
}

/// Converts nanoseconds to a float in `unit`. Whole units and the fraction are converted
/// separately, which rounds as Go does.
fn nanoseconds_to_fractional_units(nanos: i64, unit: i64) -> Value {
    Value::Float((nanos / unit) as f64 + (nanos % unit) as f64 / unit as f64)
}

const DURATION_METHODS: MethodTable = &[
    ("Hours", &[], |d, _| {
        Ok(nanoseconds_to_fractional_units(
            template_value_as_int(d),
            3_600_000_000_000,
        ))
    }),
    ("Minutes", &[], |d, _| {
        Ok(nanoseconds_to_fractional_units(
            template_value_as_int(d),
            60_000_000_000,
        ))
    }),
    ("Seconds", &[], |d, _| {
        Ok(nanoseconds_to_fractional_units(
            template_value_as_int(d),
            1_000_000_000,
        ))
    }),
    ("Milliseconds", &[], |d, _| {
        Ok(new_int64_template_value(
            template_value_as_int(d) / 1_000_000,
        ))
    }),
    ("Microseconds", &[], |d, _| {
        Ok(new_int64_template_value(template_value_as_int(d) / 1_000))
    }),
    ("Nanoseconds", &[], |d, _| {
        Ok(new_int64_template_value(template_value_as_int(d)))
    }),
    ("Abs", &[], |d, _| {
        Ok(Value::Duration(template_value_as_int(d).saturating_abs()))
    }),
    ("Round", &[Param::Duration], |d, args| {
        Ok(Value::Duration(round_duration(
            template_value_as_int(d),
            template_value_as_int(&args[0]),
        )))
    }),
    ("Truncate", &[Param::Duration], |d, args| {
        let value = template_value_as_int(d);
        let unit = template_value_as_int(&args[0]);
        Ok(Value::Duration(if unit <= 0 {
            value
        } else {
            value - value % unit
        }))
    }),
];
