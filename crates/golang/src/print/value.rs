//! Formats a template value according to one `fmt` verb, such as `%v` or `%s`.

use super::{MAX_OUTPUT_BYTES, Verb, number};
use crate::quote::quote_go_string_with_delimiter;
use crate::strings::decode_utf8_lossy;
use crate::value::{BYTE, Value};

/// Formats one argument of `Sprintf` according to `verb`, and appends it to `out`.
pub(super) fn push_formatted_sprintf_argument(out: &mut String, value: &Value, verb: Verb) {
    match (value, verb.letter) {
        _ if out.len() > MAX_OUTPUT_BYTES => {}
        (Value::Nil, 'v' | 'T') => verb.append_padded_to_width(out, "<nil>"),
        (Value::Nil, letter) => out.push_str(&format!("%!{letter}(<nil>)")),
        (_, 'T') => push_formatted_string(
            out,
            value.type_name(),
            Verb {
                letter: 's',
                ..verb
            },
        ),
        // Template values have no memory address that `%p` could print.
        (_, 'p' | 'w') => push_bad_verb_error(out, value, verb),
        (Value::List(_), _) if verb.go_syntax && value.as_bytes().is_some() => {
            let start = out.len();
            push_formatted_value(out, value, verb);
            out.replace_range(start..start + value.type_name().len(), "[]byte");
        }
        (Value::Struct(record), _)
            if record.kind.name.starts_with('*') && record.kind.string_method.is_none() =>
        {
            out.push('&');
            push_formatted_value(out, value, verb);
        }
        _ => push_formatted_value(out, value, verb),
    }
}

/// Appends a value, using its `String` method if the verb accepts a string.
pub(super) fn push_formatted_value(out: &mut String, value: &Value, verb: Verb) {
    if !verb.go_syntax
        && matches!(verb.letter, 'v' | 's' | 'q' | 'x' | 'X')
        && out.len() <= MAX_OUTPUT_BYTES
        && let Some(text) = value.call_string_method()
    {
        return push_formatted_string(out, &text, verb);
    }
    push_value_formatted_by_go_type(out, value, verb, push_formatted_value);
}

fn push_value_ignoring_go_stringers(out: &mut String, value: &Value, verb: Verb) {
    push_value_formatted_by_go_type(out, value, verb, push_value_ignoring_go_stringers);
}

fn push_bad_verb_error(out: &mut String, value: &Value, verb: Verb) {
    out.push_str(&format!("%!{}({}=", verb.letter, value.type_name()));
    push_value_ignoring_go_stringers(
        out,
        value,
        Verb {
            letter: 'v',
            ..verb
        },
    );
    out.push(')');
}

/// Formats a value without calling its Go `String` method, and appends it to `out`. The elements of
/// a list, map or struct are formatted by `push_element`.
fn push_value_formatted_by_go_type(
    out: &mut String,
    value: &Value,
    verb: Verb,
    push_element: fn(&mut String, &Value, Verb),
) {
    let is_string_verb = matches!(verb.letter, 's' | 'q' | 'x' | 'X');
    match value {
        _ if out.len() > MAX_OUTPUT_BYTES => {}
        Value::Nil => out.push_str(if verb.go_syntax {
            "interface {}(nil)"
        } else {
            "<nil>"
        }),
        Value::Bool(flag) if matches!(verb.letter, 'v' | 't') => {
            verb.append_padded_to_width(out, &flag.to_string())
        }
        Value::Text(text) | Value::Markup(_, text) if is_string_verb || verb.letter == 'v' => {
            push_formatted_string(out, text, verb);
        }
        Value::Named(BYTE, byte) if verb.go_syntax => {
            number::push_integer(
                out,
                *byte,
                Verb {
                    letter: 'x',
                    sharp: true,
                    ..verb
                },
            );
        }
        Value::Int(number) | Value::Named(_, number) | Value::Duration(number)
            if "vdboOxXcqU".contains(verb.letter) =>
        {
            number::push_integer(out, *number, verb);
        }
        Value::Float(number) if number::is_float_verb(verb) => {
            number::push_float(out, *number, verb)
        }
        Value::Complex(real, imaginary) if number::is_float_verb(verb) => {
            out.push('(');
            number::push_float(out, *real, verb);
            number::push_float(out, *imaginary, Verb { plus: true, ..verb });
            out.push_str("i)");
        }
        // Go would print the private fields of a time or a location here; this prints a readable
        // form instead.
        Value::Time(time) if verb.letter == 'v' => {
            let text = if verb.go_syntax {
                time.to_go_syntax()
            } else {
                time.to_go_string()
            };
            push_formatted_string(
                out,
                &text,
                Verb {
                    letter: 's',
                    ..verb
                },
            );
        }
        Value::Location(location) if verb.letter == 'v' => {
            push_formatted_string(out, location.name(), verb)
        }
        Value::List(_) if is_string_verb && let Some(bytes) = value.as_bytes() => match verb.letter
        {
            'x' | 'X' => push_hex(out, &bytes, verb),
            _ => push_formatted_string(out, &decode_utf8_lossy(&bytes), verb),
        },
        Value::List(list) => {
            push_formatted_collection(out, value, verb, ["[", "]"], &list.items, |out, item| {
                push_element(out, item, verb)
            });
        }
        Value::Map(map) => push_formatted_collection(
            out,
            value,
            verb,
            ["map[", "]"],
            &map.entries,
            |out, (key, item)| {
                push_element(out, &Value::new_text(key), verb);
                out.push(':');
                push_element(out, item, verb);
            },
        ),
        Value::Struct(record) => push_formatted_collection(
            out,
            value,
            verb,
            ["{", "}"],
            &record.fields,
            |out, field| {
                if verb.field_names || verb.go_syntax {
                    out.extend([field.name, ":"]);
                }
                push_element(out, &field.value, verb);
            },
        ),
        _ => push_bad_verb_error(out, value, verb),
    }
}

fn push_formatted_collection<T>(
    out: &mut String,
    collection: &Value,
    verb: Verb,
    [open, close]: [&str; 2],
    parts: impl IntoIterator<Item = T>,
    push_part: impl Fn(&mut String, T),
) {
    let (open, separator, close) = if verb.go_syntax {
        ("{", ", ", "}")
    } else {
        (open, " ", close)
    };
    if verb.go_syntax {
        out.push_str(collection.type_name().trim_start_matches('*'));
    }

    out.push_str(open);
    for (index, part) in parts.into_iter().enumerate() {
        out.push_str(if index > 0 { separator } else { "" });
        push_part(out, part);
    }
    out.push_str(close);
}

fn push_formatted_string(out: &mut String, text: &str, verb: Verb) {
    if matches!(verb.letter, 'x' | 'X') {
        return push_hex(out, text.as_bytes(), verb);
    }

    let end = verb
        .precision
        .and_then(|precision| text.char_indices().nth(precision));
    let text = end.map_or(text, |(end, _)| &text[..end]);
    let needs_escapes =
        |c: char| c.is_ascii_control() && c != '\t' || matches!(c, '`' | '\u{feff}');
    if verb.letter != 'q' && !(verb.letter == 'v' && verb.go_syntax) {
        verb.append_padded_to_width(out, text);
    } else if verb.sharp && !text.contains(needs_escapes) {
        verb.append_padded_to_width(out, &format!("`{text}`"));
    } else {
        verb.append_padded_to_width(out, &quote_go_string_with_delimiter(text, '"', verb.plus));
    }
}

fn push_hex(out: &mut String, bytes: &[u8], verb: Verb) {
    let mut text = String::new();
    for (index, byte) in bytes
        .iter()
        .take(verb.precision.unwrap_or(usize::MAX))
        .enumerate()
    {
        text.push_str(if verb.space && index > 0 { " " } else { "" });
        text.push_str(if verb.sharp && (verb.space || index == 0) {
            "0x"
        } else {
            ""
        });
        text.push_str(&format!("{byte:02x}"));
    }
    if verb.letter == 'X' {
        text.make_ascii_uppercase();
    }
    verb.append_padded_to_width(out, &text);
}
