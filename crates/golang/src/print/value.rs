//! Formats a value by one verb.

use super::{MAX_OUTPUT_BYTES, Verb, number};
use crate::quote::quote_with;
use crate::strings::lossy_utf8;
use crate::value::{BYTE, Value};

/// Appends an operand of `Sprintf`.
pub(super) fn push_operand(out: &mut String, value: &Value, verb: Verb) {
    match (value, verb.letter) {
        _ if out.len() > MAX_OUTPUT_BYTES => {}
        (Value::Nil, 'v' | 'T') => verb.pad(out, "<nil>"),
        (Value::Nil, letter) => out.push_str(&format!("%!{letter}(<nil>)")),
        (_, 'T') => push_text(out, value.type_name(), Verb { letter: 's', ..verb }),
        // Values have no addresses.
        (_, 'p' | 'w') => push_bad_verb(out, value, verb),
        (Value::List(_), _) if verb.go_syntax && value.as_bytes().is_some() => {
            let start = out.len();
            push_value(out, value, verb);
            out.replace_range(start..start + value.type_name().len(), "[]byte");
        }
        (Value::Struct(record), _) if record.kind.name.starts_with('*') && record.kind.show.is_none() => {
            out.push('&');
            push_value(out, value, verb);
        }
        _ => push_value(out, value, verb),
    }
}

/// Appends a value, using its `String` method if the verb accepts a string.
pub(super) fn push_value(out: &mut String, value: &Value, verb: Verb) {
    if !verb.go_syntax
        && matches!(verb.letter, 'v' | 's' | 'q' | 'x' | 'X')
        && out.len() <= MAX_OUTPUT_BYTES
        && let Some(text) = value.call_string_method()
    {
        return push_text(out, &text, verb);
    }
    push_raw(out, value, verb, push_value);
}

fn push_without_methods(out: &mut String, value: &Value, verb: Verb) {
    push_raw(out, value, verb, push_without_methods);
}

fn push_bad_verb(out: &mut String, value: &Value, verb: Verb) {
    out.push_str(&format!("%!{}({}=", verb.letter, value.type_name()));
    push_without_methods(out, value, Verb { letter: 'v', ..verb });
    out.push(')');
}

/// Appends a value without calling its own `String` method. `push_element` appends each of its
/// elements.
fn push_raw(out: &mut String, value: &Value, verb: Verb, push_element: fn(&mut String, &Value, Verb)) {
    let is_string_verb = matches!(verb.letter, 's' | 'q' | 'x' | 'X');
    match value {
        _ if out.len() > MAX_OUTPUT_BYTES => {}
        Value::Nil => out.push_str(if verb.go_syntax { "interface {}(nil)" } else { "<nil>" }),
        Value::Bool(flag) if matches!(verb.letter, 'v' | 't') => verb.pad(out, &flag.to_string()),
        Value::Text(text) | Value::Markup(_, text) if is_string_verb || verb.letter == 'v' => {
            push_text(out, text, verb);
        }
        Value::Named(BYTE, byte) if verb.go_syntax => {
            number::push_integer(out, *byte, Verb { letter: 'x', sharp: true, ..verb });
        }
        Value::Int(number) | Value::Named(_, number) | Value::Duration(number)
            if "vdboOxXcqU".contains(verb.letter) =>
        {
            number::push_integer(out, *number, verb);
        }
        Value::Float(number) if number::is_float_verb(verb) => number::push_float(out, *number, verb),
        Value::Complex(real, imaginary) if number::is_float_verb(verb) => {
            out.push('(');
            number::push_float(out, *real, verb);
            number::push_float(out, *imaginary, Verb { plus: true, ..verb });
            out.push_str("i)");
        }
        // For times and locations, Go would print their private fields here.
        Value::Time(time) if verb.letter == 'v' => {
            let text = if verb.go_syntax { time.to_go_syntax() } else { time.to_go_string() };
            push_text(out, &text, Verb { letter: 's', ..verb });
        }
        Value::Location(location) if verb.letter == 'v' => push_text(out, location.name(), verb),
        Value::List(_) if is_string_verb && let Some(bytes) = value.as_bytes() => match verb.letter {
            'x' | 'X' => push_hex(out, &bytes, verb),
            _ => push_text(out, &lossy_utf8(&bytes), verb),
        },
        Value::List(list) => {
            push_collection(out, value, verb, ["[", "]"], &list.items, |out, item| {
                push_element(out, item, verb)
            });
        }
        Value::Map(map) => {
            push_collection(out, value, verb, ["map[", "]"], &map.entries, |out, (key, item)| {
                push_element(out, &Value::text(key), verb);
                out.push(':');
                push_element(out, item, verb);
            })
        }
        Value::Struct(record) => {
            push_collection(out, value, verb, ["{", "}"], &record.fields, |out, field| {
                if verb.field_names || verb.go_syntax {
                    out.extend([field.name, ":"]);
                }
                push_element(out, &field.value, verb);
            })
        }
        _ => push_bad_verb(out, value, verb),
    }
}

fn push_collection<T>(
    out: &mut String,
    collection: &Value,
    verb: Verb,
    [open, close]: [&str; 2],
    parts: impl IntoIterator<Item = T>,
    push_part: impl Fn(&mut String, T),
) {
    let (open, separator, close) = if verb.go_syntax { ("{", ", ", "}") } else { (open, " ", close) };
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

fn push_text(out: &mut String, text: &str, verb: Verb) {
    if matches!(verb.letter, 'x' | 'X') {
        return push_hex(out, text.as_bytes(), verb);
    }

    let end = verb.precision.and_then(|precision| text.char_indices().nth(precision));
    let text = end.map_or(text, |(end, _)| &text[..end]);
    let needs_escapes = |c: char| c.is_ascii_control() && c != '\t' || matches!(c, '`' | '\u{feff}');
    if verb.letter != 'q' && !(verb.letter == 'v' && verb.go_syntax) {
        verb.pad(out, text);
    } else if verb.sharp && !text.contains(needs_escapes) {
        verb.pad(out, &format!("`{text}`"));
    } else {
        verb.pad(out, &quote_with(text, '"', verb.plus));
    }
}

fn push_hex(out: &mut String, bytes: &[u8], verb: Verb) {
    let mut text = String::new();
    for (index, byte) in bytes.iter().take(verb.precision.unwrap_or(usize::MAX)).enumerate() {
        text.push_str(if verb.space && index > 0 { " " } else { "" });
        text.push_str(if verb.sharp && (verb.space || index == 0) { "0x" } else { "" });
        text.push_str(&format!("{byte:02x}"));
    }
    if verb.letter == 'X' {
        text.make_ascii_uppercase();
    }
    verb.pad(out, &text);
}
