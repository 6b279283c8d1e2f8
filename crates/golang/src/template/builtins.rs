//! The functions that every template of Go has.

use std::cmp::Ordering;

use super::exec::missing;
use super::{Param, Signature};
use crate::print::{format, show, sprint};
use crate::value::Value;

const ANY: &[Param] = &[Param::Any];
const ANY_MANY: &[Param] = &[Param::Any, Param::Any];

/// What a function takes.
pub(super) fn signature(name: &str) -> Option<Signature> {
    Some(match name {
        "and" | "or" | "eq" | "index" | "slice" => Signature::many(ANY_MANY),
        "ne" | "lt" | "le" | "gt" | "ge" => Signature::of(ANY_MANY),
        "len" | "not" => Signature::of(ANY),
        "html" | "js" | "urlquery" | "print" | "println" => Signature::many(ANY),
        "printf" => Signature::many(&[Param::Text, Param::Any]),
        _ => return None,
    })
}

/// Calls one; `and` and `or` are the executor's matter.
pub(super) fn call(name: &str, arguments: &[Value]) -> Result<Value, String> {
    let bool = |truth: Result<bool, String>| truth.map(Value::Bool);
    match (name, arguments) {
        ("eq", [first, others @ ..]) => bool(equal(first, others)),
        ("ne", [first, second]) => bool(equal(first, std::slice::from_ref(second)).map(|truth| !truth)),
        ("lt", [first, second]) => bool(compare(first, second).map(|o| o == Some(Ordering::Less))),
        ("ge", [first, second]) => bool(compare(first, second).map(|o| o != Some(Ordering::Less))),
        ("le", [first, second]) => bool(compare(first, second).map(is_le)),
        ("gt", [first, second]) => bool(compare(first, second).map(|o| !is_le(o))),
        ("index", [item, indexes @ ..]) => index(item, indexes),
        ("slice", [item, indexes @ ..]) => slice(item, indexes),
        ("len", [item]) => length(item),
        ("not", [value]) => Ok(Value::Bool(!value.is_true())),
        ("html", values) => Ok(super::html::escape(&joined(values)).into()),
        ("js", values) => Ok(escape_js(&joined(values)).into()),
        ("urlquery", values) => Ok(crate::query_escape(&joined(values)).into()),
        ("print", values) => Ok(sprint(values).into()),
        ("println", values) => {
            let words: Vec<String> = values.iter().map(show).collect();
            Ok((words.join(" ") + "\n").into())
        }
        ("printf", [layout, values @ ..]) => Ok(format(layout.as_text().unwrap_or_default(), values).into()),
        _ => Err(format!("{name} does not accept these arguments")),
    }
}

fn is_le(order: Option<Ordering>) -> bool {
    matches!(order, Some(Ordering::Less | Ordering::Equal))
}

/// The text of several values, as the escaping functions take them.
pub(super) fn joined(values: &[Value]) -> String {
    match values {
        [Value::Text(text)] => text.to_string(),
        [Value::Nil] => "<no value>".into(),
        values => sprint(values),
    }
}

fn incompatible(first: &Value, second: &Value) -> String {
    format!("incompatible types for comparison: {} and {}", first.type_name(), second.type_name())
}

fn equal(first: &Value, others: &[Value]) -> Result<bool, String> {
    if others.is_empty() {
        return Err("missing argument for comparison".into());
    }
    for other in others {
        let same = match (first, other) {
            (Value::Nil, Value::Nil) => true,
            (Value::Nil, _) | (_, Value::Nil) => false,
            (Value::Time(first), Value::Time(other)) => first == other,
            (Value::List(_) | Value::Map(_) | Value::Struct(_), _) => {
                return Err(format!("non-comparable type {}: {}", show(first), first.type_name()));
            }
            _ => {
                compare(first, other).or_else(|message| match (first, other) {
                    (Value::Bool(first), Value::Bool(other)) => {
                        Ok((first == other).then_some(Ordering::Equal))
                    }
                    _ => Err(message),
                })? == Some(Ordering::Equal)
            }
        };
        if same {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The order of two values of one basic kind; `None` with a NaN.
fn compare(first: &Value, second: &Value) -> Result<Option<Ordering>, String> {
    use Value::{Duration, Float, Int, Markup, Named, Text};
    let basic = |value: &Value| {
        matches!(value, Value::Bool(_) | Int(_) | Named(..) | Duration(_) | Float(_) | Text(_) | Markup(..))
    };
    match (first, second) {
        (Int(a) | Named(_, a, _) | Duration(a), Int(b) | Named(_, b, _) | Duration(b)) => Ok(Some(a.cmp(b))),
        (Float(a), Float(b)) => Ok(a.partial_cmp(b)),
        (Text(a) | Markup(_, a), Text(b) | Markup(_, b)) => Ok(Some(a.cmp(b))),
        (Value::Bool(_), Value::Bool(_)) => Err("invalid type for comparison".into()),
        _ if !basic(first) || !basic(second) => Err("invalid type for comparison".into()),
        _ => Err(incompatible(first, second)),
    }
}

fn position(index: &Value, most: usize) -> Result<usize, String> {
    match index {
        Value::Int(number) | Value::Named(_, number, _) | Value::Duration(number) => usize::try_from(*number)
            .ok()
            .filter(|n| *n <= most)
            .ok_or_else(|| format!("index out of range: {number}")),
        Value::Nil => Err("cannot index slice/array with nil".into()),
        other => Err(format!("cannot index slice/array with type {}", other.type_name())),
    }
}

fn index(item: &Value, indexes: &[Value]) -> Result<Value, String> {
    if matches!(item, Value::Nil) {
        return Err("index of untyped nil".into());
    }
    let mut item = item.clone();
    for index in indexes {
        item = match &item {
            Value::List(list) => {
                let at = position(index, list.items.len())?;
                list.items.get(at).cloned().ok_or("reflect: slice index out of range")?
            }
            Value::Text(text) => {
                let at = position(index, text.len())?;
                Value::Int(i64::from(*text.as_bytes().get(at).ok_or("reflect: string index out of range")?))
            }
            Value::Map(map) => match index {
                Value::Text(key) => map.entries.get(&**key).cloned().unwrap_or_else(|| missing(map.kind)),
                Value::Nil => return Err("value is nil; should be of type string".into()),
                other => return Err(format!("value has type {}; should be string", other.type_name())),
            },
            Value::Nil => return Err("index of nil pointer".into()),
            other => return Err(format!("can't index item of type {}", other.type_name())),
        };
    }
    Ok(item)
}

fn slice(item: &Value, indexes: &[Value]) -> Result<Value, String> {
    let len = match item {
        Value::Nil => return Err("slice of untyped nil".into()),
        Value::Text(_) if indexes.len() == 3 => return Err("cannot 3-index slice a string".into()),
        Value::Text(text) => text.len(),
        Value::List(list) => list.items.len(),
        other => return Err(format!("can't slice item of type {}", other.type_name())),
    };
    if indexes.len() > 3 {
        return Err(format!("too many slice indexes: {}", indexes.len()));
    }
    let at =
        |number: usize, default: usize| indexes.get(number).map_or(Ok(default), |index| position(index, len));
    let (start, end, most) = (at(0, 0)?, at(1, len)?, at(2, len)?);
    for (first, second) in [(start, end), (end, most)] {
        if first > second {
            return Err(format!("invalid slice index: {first} > {second}"));
        }
    }
    match item {
        Value::List(list) => Ok(Value::list(list.kind, list.items[start..end].to_vec())),
        other => {
            let bytes = &other.as_text().unwrap_or_default().as_bytes()[start..end];
            Ok(String::from_utf8_lossy(bytes).into_owned().into())
        }
    }
}

fn length(item: &Value) -> Result<Value, String> {
    let len = match item {
        Value::List(list) => list.items.len(),
        Value::Map(map) => map.entries.len(),
        Value::Text(text) | Value::Markup(_, text) => text.len(),
        Value::Nil => return Err("len of nil pointer".into()),
        other => return Err(format!("len of type {}", other.type_name())),
    };
    Ok(Value::Int(len as i64))
}

/// `template.JSEscapeString`.
fn escape_js(text: &str) -> String {
    use std::fmt::Write as _;

    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        // Writing into a String cannot fail.
        let _ = match c {
            '\\' => out.write_str("\\\\"),
            '\'' => out.write_str("\\'"),
            '"' => out.write_str("\\\""),
            '<' | '>' | '&' | '=' | '\0'..=' ' if c != ' ' => write!(out, "\\u{:04X}", u32::from(c)),
            _ if c.is_ascii() || model::regex::is_printable(c) => out.write_char(c),
            _ => write!(out, "\\u{:04X}", u32::from(c)),
        };
    }
    out
}
