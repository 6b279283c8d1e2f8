//! Decodes request bodies as Go's `encoding/json` does. Scripts rely on its leniency: keys match in
//! any case and may repeat, `null` is accepted for every value, invalid Unicode becomes U+FFFD, and
//! whatever follows the first value is ignored.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{Deserialize, DeserializeOwned, Deserializer, IgnoredAny, MapAccess, Visitor};

/// Decodes the first JSON value of `body`, as leniently as Go's `encoding/json`.
pub(crate) fn decode_lenient_json<T: DeserializeOwned>(body: &[u8]) -> serde_json::Result<T> {
    let text = replace_invalid_utf8(body);
    T::deserialize(&mut serde_json::Deserializer::from_str(
        &replace_lone_surrogates(&text),
    ))
}

/// Replaces each invalid byte with U+FFFD. The standard library would replace several bytes with
/// one character.
fn replace_invalid_utf8(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text.into()
}

fn replace_lone_surrogates(json: &str) -> Cow<'_, str> {
    const ESCAPE_LEN: usize = r"\ufffd".len();
    let code_unit_at = |offset: usize| {
        u16::from_str_radix(
            json.get(offset..offset + ESCAPE_LEN)?.strip_prefix(r"\u")?,
            16,
        )
        .ok()
    };
    let mut out = Cow::Borrowed(json);
    let mut next = 0;

    for (offset, _) in json.match_indices('\\') {
        if offset < next {
            continue;
        }
        // Skip the character after the backslash, which may itself be a backslash.
        next = offset + 2;
        match code_unit_at(offset) {
            Some(0xd800..0xdc00)
                if matches!(code_unit_at(offset + ESCAPE_LEN), Some(0xdc00..0xe000)) =>
            {
                next += ESCAPE_LEN
            }
            Some(0xd800..0xe000) => out
                .to_mut()
                .replace_range(offset..offset + ESCAPE_LEN, r"\ufffd"),
            _ => {}
        }
    }
    out
}

/// A type that is decoded like a Go struct, through [`Object`].
pub(crate) trait Fields: Default {
    /// Reads the value of the key `name`, which is in lower case, from `map`.
    fn read_json_field<'de, A: MapAccess<'de>>(
        &mut self,
        name: &str,
        map: &mut A,
    ) -> Result<(), A::Error>;
}

/// Deserializes a `T` from a JSON object like a Go struct. `null` gives the default value.
pub(crate) struct Object<T>(pub(crate) T);

impl<'de, T: Fields> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer
            .deserialize_any(ObjectVisitor(PhantomData))
            .map(Self)
    }
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Fields> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_unit<E>(self) -> Result<T, E> {
        Ok(T::default())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<T, A::Error> {
        let mut object = T::default();
        while let Some(name) = map.next_key::<String>()? {
            object.read_json_field(&name.to_lowercase(), &mut map)?;
        }
        Ok(object)
    }
}

/// Skips the value of an unknown JSON key.
pub(super) fn skip_unknown_json_field<'de, A: MapAccess<'de>>(map: &mut A) -> Result<(), A::Error> {
    map.next_value::<IgnoredAny>().map(drop)
}

/// Reads a map of strings, in which `null` is the empty string. A repeated key adds to the map.
pub(super) fn read_json_string_map<'de, A: MapAccess<'de>>(
    into: &mut Option<BTreeMap<String, String>>,
    map: &mut A,
) -> Result<(), A::Error> {
    match map.next_value::<Option<BTreeMap<String, Option<String>>>>()? {
        Some(pairs) => {
            into.get_or_insert_default().extend(
                pairs
                    .into_iter()
                    .map(|(name, value)| (name, value.unwrap_or_default())),
            );
        }
        None => *into = None,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_unicode_in_json_is_replaced_as_in_go() {
        for (json, expected) in [
            (&b"\"St\xf6rung\""[..], "St\u{fffd}rung"),
            (
                b"\"\xf0\x9f\x98\" trailing \xff",
                "\u{fffd}\u{fffd}\u{fffd}",
            ),
            (br#""\ud83d""#, "\u{fffd}"),
            (
                br#""\uDE00\ud83d\ud83d\ude00\ud83d\n""#,
                "\u{fffd}\u{fffd}\u{1f600}\u{fffd}\n",
            ),
            (br#""\\ud83d \\\ud83d\u0041""#, "\\ud83d \\\u{fffd}A"),
        ] {
            assert_eq!(decode_lenient_json::<String>(json).unwrap(), expected);
        }
        for json in ["\"\\ud83\"", "\"\\uéé\"", "\"a\nb\"", "\"\\"] {
            assert!(
                decode_lenient_json::<String>(json.as_bytes()).is_err(),
                "{json}"
            );
        }
    }
}
