//! The predefined functions of Go templates.

use std::cmp::Ordering;
use std::sync::Arc;

use super::eval::zero_value_for_missing_map_key;
use super::node::Word;
use super::{Param, Signature};
use crate::print::{format_value, sprint, sprintf, sprintln};
use crate::strings::decode_utf8_lossy;
use crate::value::{BYTE, Value};

const ANY: &[Param] = &[Param::Any];
const TWO_ANY: &[Param] = &[Param::Any, Param::Any];

/// Returns the signature of the built-in function `name`, if there is one.
pub(super) fn builtin_signature(name: &str) -> Option<Signature> {
    Some(match name {
        "and" | "or" | "call" | "eq" | "index" | "slice" => {
            Signature::with_variadic_params(TWO_ANY)
        }
        "ne" | "lt" | "le" | "gt" | "ge" => Signature::with_fixed_params(TWO_ANY),
        "len" | "not" => Signature::with_fixed_params(ANY),
        "html" | "js" | "urlquery" | "print" | "println" => Signature::with_variadic_params(ANY),
        "printf" => Signature::with_variadic_params(&[Param::Text, Param::Any]),
        _ => return None,
    })
}

/// Returns the error message of the built-in function `call`, which always fails because no
/// template value is a function. `word` is the callee as written in the template, or `None` if it
/// was piped in.
pub(super) fn template_call_of_non_function_error(word: Option<&Word>, callee: &Value) -> String {
    let name = match (word, callee.as_text()) {
        _ if matches!(callee, Value::Nil) => return "call of nil".into(),
        (Some(word), _) => word.to_string(),
        (None, Some(text)) => text.to_owned(),
        (None, None) => format!("<{} Value>", callee.type_name()),
    };
    format!("non-function {name} of type {}", callee.type_name())
}

/// Calls a built-in function other than `and`, `or` and `call`.
pub(super) fn call_template_builtin_function(
    name: &str,
    arguments: &[Value],
) -> Result<Value, String> {
    let bool = |result: Result<bool, String>| result.map(Value::Bool);
    match (name, arguments) {
        ("eq", [first, others @ ..]) => bool(evaluate_template_eq_function(first, others)),
        ("ne", [first, second]) => bool(
            evaluate_template_eq_function(first, std::slice::from_ref(second))
                .map(|result| !result),
        ),
        ("lt", [first, second]) => {
            bool(compare_template_values(first, second).map(|o| o == Some(Ordering::Less)))
        }
        ("ge", [first, second]) => {
            bool(compare_template_values(first, second).map(|o| o != Some(Ordering::Less)))
        }
        ("le", [first, second]) => {
            bool(compare_template_values(first, second).map(is_less_or_equal))
        }
        ("gt", [first, second]) => {
            bool(compare_template_values(first, second).map(|o| !is_less_or_equal(o)))
        }
        ("index", [item, indexes @ ..]) => builtin_index(item, indexes),
        ("slice", [item, indexes @ ..]) => builtin_slice(item, indexes),
        ("len", [item]) => builtin_len(item),
        ("not", [value]) => Ok(Value::Bool(!value.is_truthy())),
        ("html", values) => Ok(escape_html(&join_template_args_for_escaping(values)).into()),
        ("js", values) => Ok(escape_js(&join_template_args_for_escaping(values)).into()),
        ("urlquery", values) => {
            Ok(crate::query_escape(&join_template_args_for_escaping(values)).into())
        }
        ("print", values) => Ok(sprint(values).into()),
        ("println", values) => Ok(sprintln(values).into()),
        ("printf", [layout, values @ ..]) => {
            Ok(sprintf(layout.as_text().unwrap_or_default(), values).into())
        }
        _ => Err(format!("{name} does not accept these arguments")),
    }
}

fn is_less_or_equal(order: Option<Ordering>) -> bool {
    matches!(order, Some(Ordering::Less | Ordering::Equal))
}

/// Joins the arguments of `html`, `js` and `urlquery` into the string to escape.
pub(super) fn join_template_args_for_escaping(values: &[Value]) -> String {
    let printable = |value: &Value| {
        if matches!(value, Value::Nil) {
            "<no value>".into()
        } else {
            value.clone()
        }
    };
    match values {
        [value] => format_value(&printable(value)),
        _ => sprint(&values.iter().map(printable).collect::<Vec<_>>()),
    }
}

fn incompatible_comparison_types_error(first: &Value, second: &Value) -> String {
    format!(
        "incompatible types for comparison: {} and {}",
        first.type_name(),
        second.type_name()
    )
}

fn evaluate_template_eq_function(first: &Value, others: &[Value]) -> Result<bool, String> {
    if others.is_empty() {
        return Err("missing argument for comparison".into());
    }
    for other in others {
        if are_template_values_equal(first, other)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_bool_number_or_string(value: &Value) -> bool {
    matches!(value, Value::Bool(_) | Value::Float(_) | Value::Complex(..))
        || value.as_integer().is_some()
        || value.as_text().is_some()
}

fn are_template_values_equal(first: &Value, second: &Value) -> Result<bool, String> {
    use Value::{Bool, Complex, List, Location, Map, Nil, Struct, Time};
    let is_comparable =
        |value: &Value| matches!(value, Time(_) | Location(_)) || is_bool_number_or_string(value);
    Ok(match (first, second) {
        (Nil, _) | (_, Nil) => matches!((first, second), (Nil, Nil)),
        (Bool(a), Bool(b)) => a == b,
        (Complex(a, b), Complex(c, d)) => (a, b) == (c, d),
        (Time(a), Time(b)) => a == b,
        (Location(a), Location(b)) => a == b,
        _ if is_bool_number_or_string(first) && is_bool_number_or_string(second) => {
            compare_template_values(first, second)? == Some(Ordering::Equal)
        }
        _ if is_bool_number_or_string(first) || is_bool_number_or_string(second) => {
            return Err(incompatible_comparison_types_error(first, second));
        }
        (Struct(a), Struct(b)) if a.kind.name.starts_with('*') && b.kind.name.starts_with('*') => {
            Arc::ptr_eq(a, b)
        }
        (Struct(a), Struct(b)) if b.fields.iter().all(|field| is_comparable(&field.value)) => {
            a.kind == b.kind
                && a.fields
                    .iter()
                    .zip(&b.fields)
                    .all(|(a, b)| are_template_values_equal(&a.value, &b.value) == Ok(true))
        }
        (List(_), List(_)) | (Map(_), Map(_)) | (Struct(_), Struct(_)) => {
            return Err(format!(
                "non-comparable type {}: {}",
                format_with_go_string_verb(second),
                second.type_name()
            ));
        }
        _ => {
            let a = first.type_name();
            let b = second.type_name();
            return Err(format!(
                "non-comparable types {}: {a}, {b}: {}",
                format_with_go_string_verb(first),
                format_value(second)
            ));
        }
    })
}

fn format_with_go_string_verb(value: &Value) -> String {
    sprintf("%s", std::slice::from_ref(value))
}

/// Orders two values of the same basic kind. Returns `None` if either is NaN.
fn compare_template_values(first: &Value, second: &Value) -> Result<Option<Ordering>, String> {
    use Value::{Bool, Complex, Float};
    if let (Some(a), Some(b)) = (first.as_integer(), second.as_integer()) {
        return Ok(Some(a.cmp(&b)));
    }
    if let (Some(a), Some(b)) = (first.as_text(), second.as_text()) {
        return Ok(Some(a.cmp(b)));
    }
    match (first, second) {
        (Float(a), Float(b)) => Ok(a.partial_cmp(b)),
        (Bool(_), Bool(_)) | (Complex(..), Complex(..)) => {
            Err("invalid type for comparison".into())
        }
        _ if !is_bool_number_or_string(first) || !is_bool_number_or_string(second) => {
            Err("invalid type for comparison".into())
        }
        _ => Err(incompatible_comparison_types_error(first, second)),
    }
}

fn template_value_to_slice_index(index: &Value, max: usize) -> Result<usize, String> {
    match index {
        Value::Int(number) | Value::Named(_, number) | Value::Duration(number) => {
            usize::try_from(*number)
                .ok()
                .filter(|n| *n <= max)
                .ok_or_else(|| format!("index out of range: {number}"))
        }
        Value::Nil => Err("cannot index slice/array with nil".into()),
        other => Err(format!(
            "cannot index slice/array with type {}",
            other.type_name()
        )),
    }
}

fn builtin_index(item: &Value, indexes: &[Value]) -> Result<Value, String> {
    if matches!(item, Value::Nil) {
        return Err("index of untyped nil".into());
    }

    let mut item = item.clone();
    for index in indexes {
        item = match &item {
            Value::List(list) => {
                let position = template_value_to_slice_index(index, list.items.len())?;
                list.items
                    .get(position)
                    .cloned()
                    .ok_or("reflect: slice index out of range")?
            }
            Value::Text(text) | Value::Markup(_, text) => {
                let position = template_value_to_slice_index(index, text.len())?;
                Value::Named(
                    BYTE,
                    i64::from(
                        *text
                            .as_bytes()
                            .get(position)
                            .ok_or("reflect: string index out of range")?,
                    ),
                )
            }
            Value::Map(map) => match index {
                Value::Text(key) => map
                    .entries
                    .get(&**key)
                    .cloned()
                    .unwrap_or_else(|| zero_value_for_missing_map_key(map.kind)),
                Value::Nil => return Err("value is nil; should be of type string".into()),
                other => {
                    return Err(format!(
                        "value has type {}; should be string",
                        other.type_name()
                    ));
                }
            },
            Value::Nil => return Err("index of nil pointer".into()),
            other => return Err(format!("can't index item of type {}", other.type_name())),
        };
    }
    Ok(item)
}

fn builtin_slice(item: &Value, indexes: &[Value]) -> Result<Value, String> {
    let len = match item {
        Value::Nil => return Err("slice of untyped nil".into()),
        _ if indexes.len() > 3 => return Err(format!("too many slice indexes: {}", indexes.len())),
        Value::Text(_) | Value::Markup(..) if indexes.len() == 3 => {
            return Err("cannot 3-index slice a string".into());
        }
        Value::Text(text) | Value::Markup(_, text) => text.len(),
        Value::List(list) => list.items.len(),
        other => return Err(format!("can't slice item of type {}", other.type_name())),
    };

    let bound = |number: usize, default: usize| {
        indexes.get(number).map_or(Ok(default), |index| {
            template_value_to_slice_index(index, len)
        })
    };
    let start = bound(0, 0)?;
    let end = bound(1, len)?;
    let capacity = bound(2, len)?;
    for (first, second) in [(start, end), (end, capacity)] {
        if first > second {
            return Err(format!("invalid slice index: {first} > {second}"));
        }
    }

    match item {
        Value::List(list) => Ok(Value::new_list(list.kind, list.items[start..end].to_vec())),
        other => {
            let text =
                decode_utf8_lossy(&other.as_text().unwrap_or_default().as_bytes()[start..end]);
            Ok(if let Value::Markup(kind, _) = other {
                Value::Markup(*kind, text.into())
            } else {
                text.into()
            })
        }
    }
}

fn builtin_len(item: &Value) -> Result<Value, String> {
    let len = match item {
        Value::List(list) => list.items.len(),
        Value::Map(map) => map.entries.len(),
        Value::Text(text) | Value::Markup(_, text) => text.len(),
        Value::Nil => return Err("len of nil pointer".into()),
        other => return Err(format!("len of type {}", other.type_name())),
    };
    Ok(Value::Int(len as i64))
}

/// Escapes `text` for HTML like Go's `template.HTMLEscapeString`.
pub(super) fn escape_html(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\0' => out.push('\u{fffd}'),
            '"' => out.push_str("&#34;"),
            '\'' => out.push_str("&#39;"),
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            c => out.push(c),
        }
    }
    out
}

/// Escapes `text` for JavaScript like Go's `template.JSEscapeString`.
fn escape_js(text: &str) -> String {
    use std::fmt::Write as _;

    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        // Writing into a String cannot fail.
        let _ = match c {
            '\\' => out.write_str("\\\\"),
            '\'' => out.write_str("\\'"),
            '"' => out.write_str("\\\""),
            '<' | '>' | '&' | '=' | '\0'..=' ' if c != ' ' => {
                write!(out, "\\u{:04X}", u32::from(c))
            }
            _ if c.is_ascii() || model::regex::is_printable(c) => out.write_char(c),
            _ => write!(out, "\\u{:04X}", u32::from(c)),
        };
    }
    out
}
