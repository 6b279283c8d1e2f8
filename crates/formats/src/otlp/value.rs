//! Converts attribute values to label values like the collector's `Value.AsString`: scalars as
//! plain text, bytes as base64, and lists and maps as JSON with sorted keys.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::DecodeError;
use crate::wire::{Kind, WireReader};

/// The maximum nesting depth of lists and maps in an OTLP attribute value.
const MAX_DEPTH: usize = 64;
/// The byte budget for rendering all list and map values of one attribute list as JSON.
const MAX_JSON_BYTES: usize = 4 << 20;
/// The bytes that each entry of a map attribute counts against [`MAX_JSON_BYTES`], in addition to
/// its text.
const ENTRY_COST: usize = 64;

/// An OTLP attribute's original name and its value as a string.
pub(super) type Attribute<'a> = (&'a str, Cow<'a, str>);

/// A list of decoded attributes (`KeyValue`) with bounded size.
#[derive(Debug)]
pub(super) struct Attributes<'a> {
    pub(super) list: Vec<Attribute<'a>>,
    /// The remaining byte budget for rendering lists and maps as JSON.
    remaining_bytes: usize,
}

/// The maximum number of attributes in one list. More indicate a bug or an attack.
const MAX_ATTRIBUTES: usize = 4096;

impl<'a> Attributes<'a> {
    pub(super) fn new() -> Self {
        Self {
            list: Vec::new(),
            remaining_bytes: MAX_JSON_BYTES,
        }
    }

    pub(super) fn clear(&mut self) {
        self.list.clear();
        self.remaining_bytes = MAX_JSON_BYTES;
    }

    /// Returns the value of the attribute `name`.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.list
            .iter()
            .find(|(other, _)| *other == name)
            .map(|(_, value)| value.as_ref())
    }

    /// Decodes one OTLP `KeyValue` message and appends it to the attribute list.
    pub(super) fn read_attribute(&mut self, wire: WireReader<'a>) -> Result<(), DecodeError> {
        let (key, value) = decode_key_value(wire)?;
        let text = match value {
            None => Cow::Borrowed(""),
            Some(value) => self.decode_value_as_string(value)?,
        };
        self.list.push((key, text));
        crate::fail_if_over_decode_limit("attributes of one list", self.list.len(), MAX_ATTRIBUTES)
    }

    fn decode_value_as_string(
        &mut self,
        wire: WireReader<'a>,
    ) -> Result<Cow<'a, str>, DecodeError> {
        let value = decode_otlp_attribute_value(wire)?;
        Ok(match value {
            AnyValue::Empty => Cow::Borrowed(""),
            AnyValue::Text(text) => Cow::Borrowed(text),
            AnyValue::Bool(value) => Cow::Borrowed(if value { "true" } else { "false" }),
            AnyValue::Int(value) => Cow::Owned(value.to_string()),
            AnyValue::Double(value) => Cow::Owned(format_double_as_go_json(value)),
            AnyValue::Bytes(bytes) => Cow::Owned(STANDARD.encode(bytes)),
            AnyValue::List(_) | AnyValue::Map(_) => {
                let mut json = JsonWriter {
                    out: String::new(),
                    remaining_bytes: self.remaining_bytes,
                };
                json.write_value(value, 0)?;
                self.remaining_bytes = json.remaining_bytes;
                Cow::Owned(json.out)
            }
        })
    }
}

enum AnyValue<'a> {
    Empty,
    Text(&'a str),
    Bool(bool),
    Int(i64),
    Double(f64),
    List(WireReader<'a>),
    Map(WireReader<'a>),
    Bytes(&'a [u8]),
}

fn decode_key_value(
    mut wire: WireReader<'_>,
) -> Result<(&str, Option<WireReader<'_>>), DecodeError> {
    let mut key = "";
    let mut value = None;
    while !wire.is_at_end() {
        match wire.read_tag()? {
            (1, Kind::Bytes) => key = wire.read_string()?,
            (2, Kind::Bytes) => value = Some(wire.read_message("attribute value")?),
            (1 | 2, _) => return Err(wire.error_at_position("wrong wire type for the field")),
            (_, kind) => wire.skip_value(kind)?,
        }
    }
    Ok((key, value))
}

fn decode_otlp_attribute_value(mut wire: WireReader<'_>) -> Result<AnyValue<'_>, DecodeError> {
    let mut value = AnyValue::Empty;
    while !wire.is_at_end() {
        value = match wire.read_tag()? {
            (1, Kind::Bytes) => AnyValue::Text(wire.read_string()?),
            (2, Kind::Varint) => AnyValue::Bool(wire.read_varint()? != 0),
            (3, Kind::Varint) => AnyValue::Int(wire.read_varint()? as i64),
            (4, Kind::Fixed64) => AnyValue::Double(wire.read_double()?),
            (5, Kind::Bytes) => AnyValue::List(wire.read_message("list value")?),
            (6, Kind::Bytes) => AnyValue::Map(wire.read_message("map value")?),
            (7, Kind::Bytes) => {
                let range = wire.read_byte_range()?;
                AnyValue::Bytes(&wire.buf[range])
            }
            (1..=7, _) => return Err(wire.error_at_position("wrong wire type for the field")),
            (_, kind) => {
                wire.skip_value(kind)?;
                value
            }
        };
    }
    Ok(value)
}

/// Writes JSON as Go's `encoding/json` does, with `<`, `>` and `&` escaped.
struct JsonWriter {
    out: String,
    remaining_bytes: usize,
}

impl JsonWriter {
    fn consume_byte_budget(&mut self, bytes: usize) -> Result<(), DecodeError> {
        match self.remaining_bytes.checked_sub(bytes) {
            Some(remaining_bytes) => {
                self.remaining_bytes = remaining_bytes;
                Ok(())
            }
            None => Err(DecodeError::TooLarge {
                what: "bytes of list and map attributes",
                found: MAX_JSON_BYTES as u64 + 1,
                limit: MAX_JSON_BYTES as u64,
            }),
        }
    }

    #[allow(
        clippy::needless_pass_by_value,
        reason = "a tag and a slice: as cheap as a reference"
    )]
    fn write_value(&mut self, value: AnyValue<'_>, depth: usize) -> Result<(), DecodeError> {
        let previous_len = self.out.len();
        match value {
            AnyValue::Empty => self.out.push_str("null"),
            AnyValue::Text(text) => self.write_string(text)?,
            AnyValue::Bool(value) => self.out.push_str(if value { "true" } else { "false" }),
            AnyValue::Int(value) => self.out.push_str(&value.to_string()),
            AnyValue::Double(value) if value.is_finite() => {
                self.out.push_str(&format_double_as_go_json(value))
            }
            AnyValue::Double(_) => self.out.push_str("null"),
            AnyValue::Bytes(bytes) => {
                self.consume_byte_budget(bytes.len())?;
                self.write_string(&STANDARD.encode(bytes))?;
            }
            AnyValue::List(wire) => return self.write_list(wire, depth),
            AnyValue::Map(wire) => return self.write_map(wire, depth),
        }
        self.consume_byte_budget(self.out.len() - previous_len)
    }

    fn write_list(&mut self, mut wire: WireReader<'_>, depth: usize) -> Result<(), DecodeError> {
        if depth == MAX_DEPTH {
            return Err(wire.error_at_position("lists and maps nested more than 64 levels deep"));
        }

        self.out.push('[');
        let mut is_first = true;
        while !wire.is_at_end() {
            match wire.read_tag()? {
                (1, Kind::Bytes) => {
                    if !std::mem::take(&mut is_first) {
                        self.out.push(',');
                    }
                    self.consume_byte_budget(1)?;
                    let value = decode_otlp_attribute_value(wire.read_message("list value")?)?;
                    self.write_value(value, depth + 1)?;
                }
                (1, _) => return Err(wire.error_at_position("wrong wire type for the field")),
                (_, kind) => wire.skip_value(kind)?,
            }
        }
        self.out.push(']');
        self.consume_byte_budget(2)
    }

    fn write_map(&mut self, mut wire: WireReader<'_>, depth: usize) -> Result<(), DecodeError> {
        if depth == MAX_DEPTH {
            return Err(wire.error_at_position("lists and maps nested more than 64 levels deep"));
        }

        let mut entries = BTreeMap::new();
        while !wire.is_at_end() {
            match wire.read_tag()? {
                (1, Kind::Bytes) => {
                    self.consume_byte_budget(ENTRY_COST)?;
                    let (key, value) = decode_key_value(wire.read_message("map value")?)?;
                    entries.insert(key, value);
                }
                (1, _) => return Err(wire.error_at_position("wrong wire type for the field")),
                (_, kind) => wire.skip_value(kind)?,
            }
        }

        self.out.push('{');
        for (i, (key, value)) in entries.into_iter().enumerate() {
            if i > 0 {
                self.out.push(',');
            }
            self.write_string(key)?;
            self.out.push(':');
            let value = value.map_or(Ok(AnyValue::Empty), decode_otlp_attribute_value)?;
            self.write_value(value, depth + 1)?;
        }
        self.out.push('}');
        self.consume_byte_budget(2)
    }

    fn write_string(&mut self, text: &str) -> Result<(), DecodeError> {
        // Escaping can expand a character to six bytes, so check the budget before writing.
        self.consume_byte_budget(text.len())?;

        self.out.push('"');
        for c in text.chars() {
            match c {
                '"' => self.out.push_str("\\\""),
                '\\' => self.out.push_str("\\\\"),
                '\n' => self.out.push_str("\\n"),
                '\r' => self.out.push_str("\\r"),
                '\t' => self.out.push_str("\\t"),
                '\u{8}' => self.out.push_str("\\b"),
                '\u{c}' => self.out.push_str("\\f"),
                '<' | '>' | '&' | '\u{2028}' | '\u{2029}' | '\0'..='\u{1f}' => {
                    // Writing into a String cannot fail.
                    let _ = write!(self.out, "\\u{:04x}", u32::from(c));
                }
                _ => self.out.push(c),
            }
        }
        self.out.push('"');
        Ok(())
    }
}

/// Formats a double as Go's `encoding/json` does. NaN and the infinities, which JSON lacks, use
/// Prometheus's format.
fn format_double_as_go_json(value: f64) -> String {
    if !value.is_finite() {
        return crate::format_float(value);
    }
    let magnitude = value.abs();
    if magnitude != 0.0 && !(1e-6..1e21).contains(&magnitude) {
        let text = format!("{value:e}");
        return if text.contains("e-") {
            text
        } else {
            text.replace('e', "e+")
        };
    }
    format!("{value}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_are_formatted_as_in_go() {
        for (value, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (1.0, "1"),
            (0.25, "0.25"),
            (1e20, "100000000000000000000"),
            (1e21, "1e+21"),
            (1.5e-7, "1.5e-7"),
            (f64::NAN, "NaN"),
            (f64::INFINITY, "+Inf"),
        ] {
            assert_eq!(format_double_as_go_json(value), text);
        }
    }
}
