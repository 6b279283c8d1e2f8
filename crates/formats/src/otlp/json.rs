//! OTLP's JSON encoding, transcoded to protobuf while it is read. There is no intermediate tree,
//! unknown names are skipped, and the JSON reader limits nesting to 128 levels.
//!
//! The result is at most 4.5 times as long as the text: a one-digit number and its comma become 8
//! bytes and a tag.

use std::fmt;

use base64::alphabet;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig};
use base64::engine::{DecodePaddingMode, Engine as _};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

use super::schema::{Field, Kind, REQUEST};
use crate::DecodeError;
use crate::wire::put_varint as varint;

/// The number of bytes reserved for a message's length, which is known only at its end. The varint
/// is padded to this size.
const LENGTH_BYTES: usize = 5;

/// Transcodes the JSON request in `body` to protobuf.
pub(super) fn transcode_to_protobuf(body: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let mut out = Vec::with_capacity(body.len() / 2);
    let mut reader = serde_json::Deserializer::from_slice(body);
    let read = MessageVisitor {
        fields: &REQUEST,
        out: &mut out,
    }
    .deserialize(&mut reader);
    let read = read.and_then(|()| reader.end());
    read.map_err(|error| {
        // Truncate the error message, because it quotes the sender's input.
        DecodeError::Json(error.to_string().chars().take(200).collect())
    })?;
    Ok(out)
}

fn write_protobuf_tag(out: &mut Vec<u8>, number: u32, wire_type: u64) {
    varint(out, u64::from(number) << 3 | wire_type);
}

/// Transcodes a JSON object to the protobuf message with `fields`, appending it without a tag or
/// length.
struct MessageVisitor<'a> {
    fields: &'static [Field],
    out: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for MessageVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for MessageVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(found) = map.next_key_seed(FieldNameVisitor(self.fields))? {
            match found {
                Some(field) => map.next_value_seed(ValueVisitor {
                    field,
                    repeated: field.repeated,
                    out: self.out,
                })?,
                None => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(())
    }
}

/// Looks up an OTLP message field by its JSON name in `camelCase` or `snake_case`.
struct FieldNameVisitor(&'static [Field]);

impl<'de> DeserializeSeed<'de> for FieldNameVisitor {
    type Value = Option<&'static Field>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_identifier(self)
    }
}

impl<'de> Visitor<'de> for FieldNameVisitor {
    type Value = Option<&'static Field>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self
            .0
            .iter()
            .find(|field| matches_field_name(field.name, name)))
    }
}

/// Returns whether the JSON key `name` equals the camel-case field name `camel`, or its snake-case
/// form.
fn matches_field_name(camel: &str, name: &str) -> bool {
    let mut rest = name.bytes();
    camel.bytes().all(|wanted| match rest.next() {
        Some(byte) if byte == wanted => true,
        Some(b'_') => {
            wanted.is_ascii_uppercase() && rest.next() == Some(wanted.to_ascii_lowercase())
        }
        _ => false,
    }) && rest.next().is_none()
}

/// Transcodes the value of `field`, or one element if the field is repeated. Null means absent,
/// unless the field has `null_is_nan`.
struct ValueVisitor<'a> {
    field: &'static Field,
    repeated: bool,
    out: &'a mut Vec<u8>,
}

impl<'de> DeserializeSeed<'de> for ValueVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl ValueVisitor<'_> {
    /// Writes a JSON object as a nested message with `fields`, then fills in its length.
    fn write_nested_protobuf_message<'de, A: MapAccess<'de>>(
        self,
        fields: &'static [Field],
        map: A,
    ) -> Result<(), A::Error> {
        write_protobuf_tag(self.out, self.field.number, 2);
        let start = self.out.len();
        self.out.extend_from_slice(&[0; LENGTH_BYTES]);
        MessageVisitor {
            fields,
            out: &mut *self.out,
        }
        .visit_map(map)?;

        let mut length = self.out.len() - start - LENGTH_BYTES;
        for (position, byte) in self.out[start..start + LENGTH_BYTES].iter_mut().enumerate() {
            let continuation_bit = if position + 1 < LENGTH_BYTES { 0x80 } else { 0 };
            *byte = (length & 0x7f) as u8 | continuation_bit;
            length >>= 7;
        }
        Ok(())
    }

    fn write_bytes(self, bytes: &[u8]) {
        write_protobuf_tag(self.out, self.field.number, 2);
        varint(self.out, bytes.len() as u64);
        self.out.extend_from_slice(bytes);
    }

    fn write_double(self, value: f64) {
        write_protobuf_tag(self.out, self.field.number, 1);
        self.out.extend_from_slice(&value.to_le_bytes());
    }

    /// Writes an integer, passed as its 64 bits in two's complement.
    fn write_integer<E: Error>(self, bits: u64) -> Result<(), E> {
        match self.field.kind {
            Kind::Double => {
                return Err(E::custom("integer for a double"));
            }
            Kind::Fixed64 => {
                write_protobuf_tag(self.out, self.field.number, 1);
                self.out.extend_from_slice(&bits.to_le_bytes());
            }
            Kind::Varint | Kind::Enum(_) => {
                write_protobuf_tag(self.out, self.field.number, 0);
                varint(self.out, bits);
            }
            Kind::Zigzag => {
                write_protobuf_tag(self.out, self.field.number, 0);
                let value = bits as i64;
                varint(self.out, (value << 1 ^ value >> 63) as u64);
            }
            _ => return Err(self.unexpected_value_error("a number")),
        }
        Ok(())
    }

    fn unexpected_value_error<E: Error>(&self, found: &str) -> E {
        E::custom(format_args!("{found} as the value of {}", self.field.name))
    }
}

impl<'de> Visitor<'de> for ValueVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value for {}", self.field.name)
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.field.null_is_nan {
            self.write_double(f64::NAN);
        }
        Ok(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        if !matches!(self.field.kind, Kind::Bool) {
            return Err(self.unexpected_value_error("a boolean"));
        }
        write_protobuf_tag(self.out, self.field.number, 0);
        self.out.push(u8::from(value));
        Ok(())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        match self.field.kind {
            Kind::Double => {
                self.write_double(value as f64);
                Ok(())
            }
            _ => self.write_integer(value),
        }
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        match self.field.kind {
            Kind::Double => {
                self.write_double(value as f64);
                Ok(())
            }
            _ => self.write_integer(value as u64),
        }
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        match self.field.kind {
            Kind::Double => {
                self.write_double(value);
                Ok(())
            }
            // JSON numbers such as "1.0" and "1e3" are valid values for an integer field too.
            _ if value.fract() == 0.0 && value.abs() < 9.2e18 => {
                self.write_integer(value as i64 as u64)
            }
            _ => Err(self.unexpected_value_error("a fraction")),
        }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        match self.field.kind {
            Kind::Text => self.write_bytes(text.as_bytes()),
            Kind::Hex => match decode_hex(text) {
                Some(bytes) => self.write_bytes(&bytes),
                None => return Err(self.unexpected_value_error("invalid hexadecimal string")),
            },
            Kind::Base64 => match decode_base64(text) {
                Some(bytes) => self.write_bytes(&bytes),
                None => return Err(self.unexpected_value_error("invalid base64 string")),
            },
            Kind::Double => match text {
                "NaN" => self.write_double(f64::NAN),
                "Infinity" => self.write_double(f64::INFINITY),
                "-Infinity" => self.write_double(f64::NEG_INFINITY),
                _ => match text.parse::<f64>() {
                    Ok(value) if value.is_finite() => self.write_double(value),
                    _ => return Err(self.unexpected_value_error("an invalid number")),
                },
            },
            Kind::Enum(names) => match names.iter().position(|name| *name == text) {
                Some(number) => return self.write_integer(number as u64),
                None => return Err(self.unexpected_value_error("an unknown name")),
            },
            Kind::Fixed64 | Kind::Varint | Kind::Zigzag => {
                let bits = text
                    .parse::<u64>()
                    .or_else(|_| text.parse::<i64>().map(|value| value as u64));
                return match bits {
                    Ok(bits) => self.write_integer(bits),
                    Err(_) => Err(self.unexpected_value_error("an invalid integer")),
                };
            }
            Kind::Bool | Kind::Message(_) => return Err(self.unexpected_value_error("a string")),
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        match self.field.kind {
            Kind::Message(fields) if !self.repeated => {
                self.write_nested_protobuf_message(fields, map)
            }
            _ => Err(self.unexpected_value_error("an object")),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if !self.repeated {
            return Err(self.unexpected_value_error("a list"));
        }
        while list
            .next_element_seed(ValueVisitor {
                field: self.field,
                repeated: false,
                out: self.out,
            })?
            .is_some()
        {}
        Ok(())
    }
}

fn decode_hex(text: &str) -> Option<Vec<u8>> {
    let digits: Option<Vec<u8>> = text
        .chars()
        .map(|c| c.to_digit(16).map(|digit| digit as u8))
        .collect();
    let digits = digits.filter(|digits| digits.len().is_multiple_of(2))?;
    Some(
        digits
            .as_chunks::<2>()
            .0
            .iter()
            .map(|pair| pair[0] << 4 | pair[1])
            .collect(),
    )
}

/// Decodes base64 in the standard or the URL-safe alphabet, with or without padding.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    const LENIENT: GeneralPurpose = GeneralPurpose::new(
        &alphabet::STANDARD,
        GeneralPurposeConfig::new()
            .with_decode_allow_trailing_bits(true)
            .with_decode_padding_mode(DecodePaddingMode::Indifferent),
    );
    LENIENT
        .decode(text.replace('-', "+").replace('_', "/"))
        .ok()
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn field_names_match_in_camel_and_snake_case() {
        assert!(matches_field_name("resourceMetrics", "resourceMetrics"));
        assert!(matches_field_name("resourceMetrics", "resource_metrics"));
        assert!(!matches_field_name("resourceMetrics", "resourcemetrics"));
        assert!(!matches_field_name("resourceMetrics", "resourceMetricsX"));
        assert!(!matches_field_name("resourceMetrics", "resource"));
    }

    #[test]
    fn hex_and_base64_are_decoded() {
        assert_eq!(decode_hex("0aFf"), Some(vec![10, 255]));
        assert_eq!(
            (decode_hex("0"), decode_hex("0g"), decode_hex("")),
            (None, None, Some(vec![]))
        );
        for text in ["", "f", "fo", "foo", "foob"] {
            let encoded = STANDARD.encode(text);
            for form in [encoded.as_str(), encoded.trim_end_matches('=')] {
                assert_eq!(
                    decode_base64(form).as_deref(),
                    Some(text.as_bytes()),
                    "{form}"
                );
            }
        }

        assert_eq!((decode_base64("A"), decode_base64("é")), (None, None));
        assert_eq!(
            (decode_base64("-_8="), decode_base64("+/8")),
            (Some(vec![251, 255]), Some(vec![251, 255]))
        );
    }
}
