//! Decodes text files (UTF-8 with or without a byte-order mark, or UTF-16 with one), and masks or
//! truncates text for display.

use std::borrow::Cow;

/// An error from decoding a text file. The message says how to fix the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// The file is not UTF-8: it has another encoding or is corrupt.
    #[error("line {line} is not UTF-8 (byte 0x{byte:02X}): save the file as UTF-8")]
    NotUtf8 {
        /// The line of the first invalid byte, starting at 1.
        line: usize,
        /// The first byte that is not valid UTF-8.
        byte: u8,
    },
    /// The file has a UTF-16 byte-order mark but is not valid UTF-16.
    #[error("line {line} is not valid UTF-16 despite the byte-order mark: save the file as UTF-8")]
    NotUtf16 {
        /// The line of the invalid UTF-16 sequence, starting at 1.
        line: usize,
    },
    /// The file contains a zero byte, which does not occur in text.
    #[error(
        "line {line} has a zero byte: the file may be UTF-16 without a byte-order mark; save it as UTF-8"
    )]
    Zero {
        /// The line of the zero byte, starting at 1.
        line: usize,
    },
}

/// Decodes `bytes` as text and removes the byte-order mark.
pub fn decode_utf8_or_utf16_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => Cow::Owned(decode_utf16(rest, u16::from_le_bytes)?),
        [0xfe, 0xff, rest @ ..] => Cow::Owned(decode_utf16(rest, u16::from_be_bytes)?),
        _ => {
            let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
            let text = std::str::from_utf8(bytes).map_err(|error| {
                let at = error.valid_up_to();
                TextError::NotUtf8 {
                    line: line_number_at(bytes, at),
                    byte: bytes.get(at).copied().unwrap_or(0),
                }
            });
            Cow::Borrowed(text?)
        }
    };

    match text.find('\0') {
        Some(at) => Err(TextError::Zero {
            line: line_number_at(text.as_bytes(), at),
        }),
        None => Ok(text),
    }
}

fn decode_utf16(bytes: &[u8], read: fn([u8; 2]) -> u16) -> Result<String, TextError> {
    let units = bytes.chunks(2).map(|pair| match pair {
        [a, b] => read([*a, *b]),
        // A trailing odd byte maps to a lone surrogate, so that decoding fails.
        _ => 0xd800,
    });
    let mut text = String::with_capacity(bytes.len() / 2);
    for decoded in char::decode_utf16(units) {
        text.push(decoded.map_err(|_| TextError::NotUtf16 {
            line: line_number_at(text.as_bytes(), text.len()),
        })?);
    }
    Ok(text)
}

fn line_number_at(text: &[u8], offset: usize) -> usize {
    1 + text[..offset].iter().filter(|byte| **byte == b'\n').count()
}

/// Replaces the password of each URL in `text` with `xxxxx`, including URLs that are escaped as
/// parameters of another URL.
pub fn mask_url_passwords(text: &str) -> Cow<'_, str> {
    // The scheme separator, the terminators of the authority, and the `:` and `@` delimiters, in
    // plain and in escaped form.
    const PLAIN: (&str, &[&str], &str, &str) = ("://", &["/", "?", "#", " ", "\"", "'"], ":", "@");
    const ESCAPED: (&str, &[&str], &str, &str) = (
        "%3a%2f%2f",
        &["%2f", "%3f", "%23", "&", "%20", "+", "%22"],
        "%3a",
        "%40",
    );

    let mut text = Cow::Borrowed(text);
    for (scheme_separator, terminators, colon, at_sign) in [PLAIN, ESCAPED] {
        let mut from = 0;
        // Offsets in the lower-case copy are valid in `text`, because only ASCII characters change.
        let mut lower = text.to_ascii_lowercase();
        while let Some(offset) = lower[from..].find(scheme_separator) {
            from += offset + scheme_separator.len();
            let len = terminators
                .iter()
                .filter_map(|end| lower[from..].find(end))
                .min();
            let authority = &lower[from..len.map_or(lower.len(), |len| from + len)];
            let Some(host) = authority.rfind(at_sign) else {
                continue;
            };
            let Some(user) = authority[..host].find(colon) else {
                continue;
            };
            text.to_mut()
                .replace_range(from + user + colon.len()..from + host, "xxxxx");
            lower = text.to_ascii_lowercase();
        }
    }
    text
}

/// Returns the first `max_chars` characters of `text`.
pub fn first_chars(text: &str, max_chars: usize) -> &str {
    text.char_indices()
        .nth(max_chars)
        .map_or(text, |(end, _)| &text[..end])
}

/// Truncates client-supplied text for use in messages.
pub fn truncate_for_message(text: &str) -> &str {
    first_chars(text, 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_are_truncated_at_character_boundaries() {
        assert_eq!(truncate_for_message("ü"), "ü");
        assert_eq!(truncate_for_message(&"ü".repeat(64)), "ü".repeat(64));
        assert_eq!(truncate_for_message(&"ü".repeat(65)), "ü".repeat(64));
    }

    #[test]
    fn url_passwords_are_masked() {
        for (text, want) in [
            ("http://u:p@h/x?y", "http://u:xxxxx@h/x?y"),
            ("http://u:p@q@h", "http://u:xxxxx@h"),
            ("http://h/x@y:z@", "http://h/x@y:z@"),
            ("http://u@h/", "http://u@h/"),
            ("plain", "plain"),
            (
                "a http://u:p@h, b https://v:q@i",
                "a http://u:xxxxx@h, b https://v:xxxxx@i",
            ),
            (
                "http://h/probe?target=https%3A%2F%2Fu%3Ap%40site%2F%3Fq&x=1",
                "http://h/probe?target=https%3A%2F%2Fu%3Axxxxx%40site%2F%3Fq&x=1",
            ),
        ] {
            assert_eq!(mask_url_passwords(text), want);
        }
    }

    #[test]
    fn text_files_decode_only_as_utf8_or_as_utf16_with_byte_order_mark() {
        let utf16 = |text: &str, write: fn(u16) -> [u8; 2]| -> Vec<u8> {
            std::iter::once(0xfeff)
                .chain(text.encode_utf16())
                .flat_map(write)
                .collect()
        };

        let text = "a: München 🦀\n";
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf16(text, u16::to_le_bytes),
            utf16(text, u16::to_be_bytes),
        ] {
            assert_eq!(decode_utf8_or_utf16_text(&bytes).unwrap(), text);
        }

        let problem = |bytes: &[u8]| decode_utf8_or_utf16_text(bytes).unwrap_err().to_string();
        assert_eq!(
            problem(b"a: 1\nb: M\xfcnchen\n"),
            "line 2 is not UTF-8 (byte 0xFC): save the file as UTF-8"
        );
        assert!(problem(b"a\0:\0").contains("may be UTF-16 without a byte-order mark"));
        assert!(problem(b"\xff\xfea\0\n\0b").starts_with("line 2 is not valid UTF-16"));
        assert_eq!(decode_utf8_or_utf16_text(b"").unwrap(), "");
    }
}
