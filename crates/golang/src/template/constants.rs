//! For [`Mode::Escaped`](super::Mode::Escaped): tracks which `<` come from the template's own
//! string constants, through variables, collections and functions.
//!
//! Such a `<` is represented by a Unicode noncharacter, the mark. Functions always compute their
//! result from the real strings.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Budget;
use crate::print::format_value;
use crate::value::Value;

/// The Unicode noncharacter that marks a `<` as coming from one of the template's string constants.
pub(crate) const CONSTANT_BRACKET: char = '\u{fdd0}';
const MARK: &str = "\u{fdd0}";

pub(super) type Function<'a> = dyn Fn(&[Value]) -> Result<Value, String> + 'a;

/// Returns the value of a string constant, with each `<` replaced by [`CONSTANT_BRACKET`].
pub(super) fn mark_angle_brackets_in_template_constant(constant: &Arc<str>) -> Value {
    if constant.contains('<') {
        constant.replace('<', MARK).into()
    } else {
        Value::Text(constant.clone())
    }
}

/// Applies `escape` to `text`, except for each [`CONSTANT_BRACKET`], which becomes an unescaped
/// `<`.
pub(super) fn escape_except_template_constant_brackets(
    text: &str,
    escape: fn(&str) -> String,
) -> String {
    text.split(CONSTANT_BRACKET)
        .map(escape)
        .collect::<Vec<_>>()
        .join("<")
}

/// Replaces each [`CONSTANT_BRACKET`] in a value that does not come from the template with U+FFFD,
/// so that the value cannot forge an unescaped `<`.
pub(super) fn sanitize_forged_angle_bracket_marks(
    value: &Value,
    budget: &Budget,
) -> Result<Value, String> {
    replace_template_constant_bracket_marks(value, "\u{fffd}", budget)
}

/// Calls a template function with each [`CONSTANT_BRACKET`] (the mark for a `<` from a template
/// constant, which stays unescaped) in its arguments turned back into `<`. The result keeps these
/// marks only if a second call, with the marked arguments, gives the same result apart from the
/// marks.
pub(super) fn call_template_function_keeping_bracket_marks(
    function: &Function<'_>,
    marked: &[Value],
    budget: &Budget,
) -> Result<Value, String> {
    if !marked.iter().any(Value::has_bracket_from_template_constant) {
        return sanitize_forged_angle_bracket_marks(&function(marked)?, budget);
    }

    let unmarked = marked
        .iter()
        .map(|value| replace_template_constant_bracket_marks(value, "<", budget))
        .collect::<Result<Vec<_>, _>>()?;
    let result = function(&unmarked)?;
    let expected = format_value(&result);
    budget.charge_template_execution_steps(expected.len() as u64 / 4)?;

    if expected.contains('<') && !result.has_bracket_from_template_constant() {
        // To carry the marks for unescaped `<` into the result, call the function with the marked
        // arguments. Also try with only the first argument unmarked: it may be a pattern, in which
        // a mark would not match a `<`.
        for arguments in [marked, &[&unmarked[..1], &marked[1..]].concat()] {
            if let Ok(candidate) = function(arguments)
                && format_value(&candidate).replace(CONSTANT_BRACKET, "<") == expected
            {
                return Ok(candidate);
            }
        }
    }
    sanitize_forged_angle_bracket_marks(&result, budget)
}

fn replace_template_constant_bracket_marks(
    value: &Value,
    replacement: &str,
    budget: &Budget,
) -> Result<Value, String> {
    if !value.has_bracket_from_template_constant() {
        return Ok(value.clone());
    }

    budget.charge_template_execution_steps(1 + value.approximate_size() / 8)?;
    let replace_in =
        |value: &Value| replace_template_constant_bracket_marks(value, replacement, budget);
    Ok(match value {
        Value::Text(text) => text.replace(CONSTANT_BRACKET, replacement).into(),
        Value::Markup(kind, text) => {
            Value::Markup(*kind, text.replace(CONSTANT_BRACKET, replacement).into())
        }
        Value::List(list) => Value::new_list(
            list.kind,
            list.items
                .iter()
                .map(replace_in)
                .collect::<Result<_, _>>()?,
        ),
        Value::Map(map) => {
            let entries = map.entries.iter().map(|(key, item)| {
                Ok((
                    key.replace(CONSTANT_BRACKET, replacement),
                    replace_in(item)?,
                ))
            });
            Value::new_map(
                map.kind,
                entries.collect::<Result<BTreeMap<_, _>, String>>()?,
            )
        }
        Value::Struct(record) => {
            let fields = record
                .fields
                .iter()
                .map(|field| Ok((field.name, field.json, replace_in(&field.value)?)));
            Value::new_struct(record.kind, fields.collect::<Result<_, String>>()?)
        }
        _ => value.clone(),
    })
}
