//! The methods of named types, including those of package `time`.

use super::Param;
use crate::time::{Location, Time};
use crate::value::{BYTES, MONTH, Method, Value, WEEKDAY};

/// A method of `receiver` and its parameters.
pub(super) fn find(receiver: &Value, name: &str) -> Option<(&'static [Param], Method)> {
    let table = match receiver {
        Value::Time(_) | Value::Duration(_) | Value::Location(_) | Value::Named(MONTH | WEEKDAY, _)
            if name == "String" =>
        {
            return Some((&[], |value, _| Ok(crate::show(value).into())));
        }
        Value::Time(_) => TIME,
        Value::Duration(_) => DURATION,
        other => other.kind()?.methods,
    };
    table.iter().find(|(known, ..)| *known == name).map(|(_, params, method)| (*params, *method))
}

/// Go's error for a method that a template cannot call, because it has several results.
pub(super) fn not_callable(receiver: &Value, name: &str) -> Option<String> {
    let second = match (receiver, name) {
        (Value::Time(_), "Date" | "Clock") => {
            return Some(format!("function {name} has 3 return values; should be 1 or 2"));
        }
        (Value::Time(_), "ISOWeek" | "Zone") => "int",
        (Value::Time(_), "ZoneBounds") => "time.Time",
        _ => return None,
    };
    Some(format!("invalid function signature for {name}: second return value should be error; is {second}"))
}

fn time(value: &Value) -> &Time {
    match value {
        Value::Time(time) => time,
        _ => &Time::ZERO,
    }
}

fn int(value: &Value) -> i64 {
    value.as_integer().unwrap_or(0)
}

fn int64(number: i64) -> Value {
    Value::Named("int64", number)
}

/// A `[]byte` with `more` appended.
fn append(bytes: &Value, more: impl AsRef<[u8]>) -> Value {
    Value::bytes(bytes.as_bytes().into_iter().flatten().chain(more.as_ref().iter().copied()))
}

fn rfc3339(value: &Value, method: &str) -> Result<String, String> {
    match time(value).civil().year {
        0..10_000 => Ok(time(value).to_rfc3339()),
        _ => Err(format!("Time.{method}: year outside of range [0,9999]")),
    }
}

type Table = &'static [(&'static str, &'static [Param], Method)];

static TIME: Table = &[
    ("Format", &[Param::Text], |t, args| Ok(time(t).format(args[0].as_text().unwrap_or_default()).into())),
    ("GoString", &[], |t, _| Ok(time(t).to_go_syntax().into())),
    ("UTC", &[], |t, _| Ok(Value::Time(time(t).at(Location::UTC)))),
    ("Local", &[], |t, _| Ok(Value::Time(time(t).at(Location::local())))),
    ("In", &[Param::Location], |t, args| match &args[0] {
        Value::Location(location) => Ok(Value::Time(time(t).at(location.clone()))),
        _ => Err("time: missing Location in call to Time.In".into()),
    }),
    ("Location", &[], |t, _| Ok(Value::Location(time(t).location.clone()))),
    ("IsDST", &[], |t, _| Ok(Value::Bool(time(t).location.is_dst(time(t).seconds)))),
    ("Unix", &[], |t, _| Ok(int64(time(t).seconds))),
    // These three wrap on overflow, as in Go.
    ("UnixMilli", &[], |t, _| Ok(int64(time(t).unix_nanos().div_euclid(1_000_000) as i64))),
    ("UnixMicro", &[], |t, _| Ok(int64(time(t).unix_nanos().div_euclid(1_000) as i64))),
    ("UnixNano", &[], |t, _| Ok(int64(time(t).unix_nanos() as i64))),
    ("Year", &[], |t, _| Ok(Value::Int(time(t).civil().year))),
    ("Month", &[], |t, _| Ok(Value::Named(MONTH, i64::from(time(t).civil().month)))),
    ("Day", &[], |t, _| Ok(Value::Int(i64::from(time(t).civil().day)))),
    ("YearDay", &[], |t, _| Ok(Value::Int(i64::from(time(t).civil().day_of_year)))),
    ("Weekday", &[], |t, _| Ok(Value::Named(WEEKDAY, i64::from(time(t).civil().weekday)))),
    ("Hour", &[], |t, _| Ok(Value::Int(i64::from(time(t).civil().hour)))),
    ("Minute", &[], |t, _| Ok(Value::Int(i64::from(time(t).civil().minute)))),
    ("Second", &[], |t, _| Ok(Value::Int(i64::from(time(t).civil().second)))),
    ("Nanosecond", &[], |t, _| Ok(Value::Int(i64::from(time(t).nanos)))),
    ("IsZero", &[], |t, _| Ok(Value::Bool(time(t).is_zero()))),
    ("Add", &[Param::Duration], |t, args| Ok(Value::Time(time(t).plus(int(&args[0]))))),
    ("Sub", &[Param::Time], |t, args| Ok(Value::Duration(time(t).since(time(&args[0]))))),
    ("Before", &[Param::Time], |t, args| Ok(Value::Bool(time(t).since(time(&args[0])) < 0))),
    ("After", &[Param::Time], |t, args| Ok(Value::Bool(time(t).since(time(&args[0])) > 0))),
    ("Equal", &[Param::Time], |t, args| Ok(Value::Bool(time(t).since(time(&args[0])) == 0))),
    ("Compare", &[Param::Time], |t, args| Ok(Value::Int(time(t).since(time(&args[0])).signum()))),
    ("AddDate", &[Param::Int; 3], |t, args| {
        Ok(Value::Time(time(t).add_date(int(&args[0]), int(&args[1]), int(&args[2]))))
    }),
    ("Truncate", &[Param::Duration], |t, args| {
        Ok(Value::Time(time(t).plus(-time(t).remainder(int(&args[0])))))
    }),
    ("Round", &[Param::Duration], |t, args| {
        let unit = int(&args[0]).max(1);
        let rest = time(t).remainder(unit);
        Ok(Value::Time(time(t).plus(if rest < unit - rest { -rest } else { unit - rest })))
    }),
    ("MarshalText", &[], |t, _| Ok(Value::bytes(rfc3339(t, "MarshalText")?.bytes()))),
    ("MarshalJSON", &[], |t, _| Ok(Value::bytes(format!("\"{}\"", rfc3339(t, "MarshalJSON")?).bytes()))),
    ("MarshalBinary", &[], |t, _| Ok(Value::bytes(time(t).to_binary()))),
    ("GobEncode", &[], |t, _| Ok(Value::bytes(time(t).to_binary()))),
    ("AppendText", &[Param::Of(&BYTES)], |t, args| Ok(append(&args[0], rfc3339(t, "AppendText")?))),
    ("AppendBinary", &[Param::Of(&BYTES)], |t, args| Ok(append(&args[0], time(t).to_binary()))),
    ("AppendFormat", &[Param::Of(&BYTES), Param::Text], |t, args| {
        Ok(append(&args[0], time(t).format(args[1].as_text().unwrap_or_default())))
    }),
];

/// `value` rounded to a multiple of `unit`, half away from zero (`Duration.Round`).
fn round(value: i64, unit: i64) -> i64 {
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

/// Whole units and the fraction are converted separately, which rounds as Go does.
fn in_units(nanos: i64, unit: i64) -> Value {
    Value::Float((nanos / unit) as f64 + (nanos % unit) as f64 / unit as f64)
}

const DURATION: Table = &[
    ("Hours", &[], |d, _| Ok(in_units(int(d), 3_600_000_000_000))),
    ("Minutes", &[], |d, _| Ok(in_units(int(d), 60_000_000_000))),
    ("Seconds", &[], |d, _| Ok(in_units(int(d), 1_000_000_000))),
    ("Milliseconds", &[], |d, _| Ok(int64(int(d) / 1_000_000))),
    ("Microseconds", &[], |d, _| Ok(int64(int(d) / 1_000))),
    ("Nanoseconds", &[], |d, _| Ok(int64(int(d)))),
    ("Abs", &[], |d, _| Ok(Value::Duration(int(d).saturating_abs()))),
    ("Round", &[Param::Duration], |d, args| Ok(Value::Duration(round(int(d), int(&args[0]))))),
    ("Truncate", &[Param::Duration], |d, args| {
        let (value, unit) = (int(d), int(&args[0]));
        Ok(Value::Duration(if unit <= 0 { value } else { value - value % unit }))
    }),
];
