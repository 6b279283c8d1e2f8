//! For [`Mode::Escaped`](super::Mode::Escaped): tracks which `<` come from the template's own string constants, through
//! variables, collections and functions.
//!
//! Such a `<` is represented by a Unicode noncharacter, the mark. Functions always compute their result from the real strings.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Budget;
use crate::print::format_value;
use crate::value::Value;

/// The mark that stands for a `<` from one of the template's string constants.
pub(crate) const CONSTANT_BRACKET: char = '\u{fdd0}';
const MARK: &str = "\u{fdd0}";

pub(super) type Function<'a> = dyn Fn(&[Value]) -> Result<Value, String> + 'a;

/// Returns the value of a string constant, with each `<` replaced by the mark.
pub(super) fn mark_brackets(constant: &Arc<str>) -> Value {
    if constant.contains('<') { constant.replace('<', MARK).into() } else { Value::Text(constant.clone()) }
}

/// Turns the marks in `text` back into `<`, and escapes everything between them.
pub(super) fn escape_between_marks(text: &str, escape: fn(&str) -> String) -> String {
    text.split(CONSTANT_BRACKET).map(escape).collect::<Vec<_>>().join("<")
}

/// Replaces the marks in a value that does not come from the template with U+FFFD, so that it
/// cannot forge one.
pub(super) fn without_marks(value: &Value, budget: &Budget) -> Result<Value, String> {
    replace_marks(value, "\u{fffd}", budget)
}

/// Calls `function` with the real strings. The result keeps its marks only if a second call with
/// the marked arguments differs in nothing else.
pub(super) fn call_preserving_marks(
    function: &Function<'_>,
    marked: &[Value],
    budget: &Budget,
) -> Result<Value, String> {
    if !marked.iter().any(Value::has_constant_bracket) {
        return without_marks(&function(marked)?, budget);
    }

    let real = marked.iter().map(|value| replace_marks(value, "<", budget)).collect::<Result<Vec<_>, _>>()?;
    let result = function(&real)?;
    let expected = format_value(&result);
    budget.charge(expected.len() as u64 / 4)?;

    if expected.contains('<') && !result.has_constant_bracket() {
        // The first argument may be a pattern, which matches only without marks.
        for arguments in [marked, &[&real[..1], &marked[1..]].concat()] {
            if let Ok(candidate) = function(arguments)
                && format_value(&candidate).replace(CONSTANT_BRACKET, "<") == expected
            {
                return Ok(candidate);
            }
        }
    }
    without_marks(&result, budget)
}

fn replace_marks(value: &Value, replacement: &str, budget: &Budget) -> Result<Value, String> {
    if !value.has_constant_bracket() {
        return Ok(value.clone());
    }

    budget.charge(1 + value.approximate_size() / 8)?;
    let replace_in = |value: &Value| replace_marks(value, replacement, budget);
    Ok(match value {
        Value::Text(text) => text.replace(CONSTANT_BRACKET, replacement).into(),
        Value::Markup(kind, text) => Value::Markup(*kind, text.replace(CONSTANT_BRACKET, replacement).into()),
        Value::List(list) => {
            Value::list(list.kind, list.items.iter().map(replace_in).collect::<Result<_, _>>()?)
        }
        Value::Map(map) => {
            let entries = map
                .entries
                .iter()
                .map(|(key, item)| Ok((key.replace(CONSTANT_BRACKET, replacement), replace_in(item)?)));
            Value::map(map.kind, entries.collect::<Result<BTreeMap<_, _>, String>>()?)
        }
        Value::Struct(record) => {
            let fields =
                record.fields.iter().map(|field| Ok((field.name, field.json, replace_in(&field.value)?)));
            Value::new_struct(record.kind, fields.collect::<Result<_, String>>()?)
        }
        _ => value.clone(),
    })
}
