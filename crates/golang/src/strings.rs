//! String functions whose results differ between Go and Rust.

use base64::alphabet::{Alphabet, URL_SAFE};
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};
use base64::{DecodeError, Engine as _};

/// Converts `text` to upper case like Go's `strings.ToUpper`: each character maps to exactly one
/// character, so `ß` is unchanged.
pub fn uppercase_like_go(text: &str) -> String {
    let upper = |c: char| {
        let mut full = c.to_uppercase();
        // Greek letters with a subscript iota are the only letters that have both a multi-character
        // and a single-character upper case. Go uses the single character.
        let distance = match c {
            _ if full.len() == 1 => return full.next().unwrap_or(c),
            'ᾀ'..='ᾇ' | 'ᾐ'..='ᾗ' | 'ᾠ'..='ᾧ' => 8,
            'ᾳ' | 'ῃ' | 'ῳ' => 9,
            _ => 0,
        };
        char::from_u32(u32::from(c) + distance).unwrap_or(c)
    };
    text.chars().map(upper).collect()
}

/// Converts `text` to lower case like Go's `strings.ToLower`: each character maps to exactly one
/// character, regardless of its position in a word.
pub fn lowercase_like_go(text: &str) -> String {
    text.chars()
        .map(|c| c.to_lowercase().next().unwrap_or(c))
        .collect()
}

/// Replaces each invalid byte by U+FFFD, as Go does when it encodes a string as JSON.
pub(crate) fn decode_utf8_lossy(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}

/// Parses an unsigned integer like Go's `strconv.ParseUint`, with the base taken from a prefix such
/// as `0x`. The digits must not contain underscores.
pub(crate) fn parse_uint_with_base_prefix(text: &str) -> Option<u64> {
    let (base, digits) = match text.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &text[2..]),
        [b'0', b'o' | b'O', ..] => (8, &text[2..]),
        [b'0', b'b' | b'B', ..] => (2, &text[2..]),
        [b'0', ..] => (8, text),
        _ => (10, text),
    };
    u64::from_str_radix(digits, base)
        .ok()
        .filter(|_| !digits.starts_with('+'))
}

/// Returns a base64 engine that ignores the unused bits of the last character, as Go's decoders do.
pub(crate) fn go_base64_engine(alphabet: &Alphabet) -> GeneralPurpose {
    GeneralPurpose::new(
        alphabet,
        GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
    )
}

/// Decodes URL-safe base64 like Go's `base64.URLEncoding.DecodeString`, which skips line breaks.
pub fn base64_url_decode(text: &str) -> Result<String, String> {
    let text = text.replace(['\r', '\n'], "");
    let offset = match go_base64_engine(&URL_SAFE).decode(&text) {
        Ok(bytes) => return Ok(decode_utf8_lossy(&bytes)),
        Err(DecodeError::InvalidByte(offset, _)) => offset,
        Err(_) => text.len() / 4 * 4,
    };
    Err(format!("illegal base64 data at input byte {offset}"))
}

/// Decodes a URL query component like Go's `url.QueryUnescape`.
pub fn query_unescape(text: &str) -> Result<String, String> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [byte, after @ ..] = rest {
        if *byte != b'%' {
            out.push(if *byte == b'+' { b' ' } else { *byte });
            rest = after;
            continue;
        }

        let digit = |index: usize| {
            after
                .get(index)
                .and_then(|digit| char::from(*digit).to_digit(16))
        };
        let (Some(high), Some(low)) = (digit(0), digit(1)) else {
            return Err(format!(
                "invalid URL escape {}",
                crate::quote_go_string(&decode_utf8_lossy(&rest[..rest.len().min(3)]))
            ));
        };
        out.push((high << 4 | low) as u8);
        rest = &after[2..];
    }
    Ok(decode_utf8_lossy(&out))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_mapping_keeps_the_number_of_characters() {
        assert_eq!(uppercase_like_go("straße ﬁ ᾳ é"), "STRAßE ﬁ ᾼ É");
        assert_eq!(lowercase_like_go("İ ΟΔΟΣ"), "i οδοσ");
    }

    #[test]
    fn base64_and_url_query_decoding_match_go() {
        assert_eq!(base64_url_decode("YT8-\nYR==\n").as_deref(), Ok("a?>a"));
        assert_eq!(
            base64_url_decode("YT8+").unwrap_err(),
            "illegal base64 data at input byte 3"
        );
        assert_eq!(
            query_unescape("a+%3c%e2%82").as_deref(),
            Ok("a <\u{fffd}\u{fffd}")
        );
        assert_eq!(
            query_unescape("100%zzz").unwrap_err(),
            r#"invalid URL escape "%zz""#
        );
    }
}
