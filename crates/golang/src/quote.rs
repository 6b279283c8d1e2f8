//! Go's quoted strings: `strconv.Unquote`, and `strconv.Quote` from `model`.

pub use model::quote::quote_go_string;
pub(crate) use model::quote::quote_go_string_with_delimiter;

/// Returns the value of a literal in double quotes, single quotes or backticks, or `None` if it is
/// malformed. Invalid UTF-8 bytes become U+FFFD.
pub fn unquote_go_string_literal(literal: &str) -> Option<String> {
    let text = crate::strings::decode_utf8_lossy(&unquote_go_literal_to_bytes(literal)?);
    (!literal.starts_with('\'') || text.chars().count() == 1).then_some(text)
}

/// Returns the numeric value of a Go character literal, such as 255 for `'\xff'`.
pub(crate) fn unquote_go_char_literal(literal: &str) -> Option<u32> {
    match unquote_go_literal_to_bytes(literal)?.as_slice() {
        [byte] => Some(u32::from(*byte)),
        _ => unquote_go_string_literal(literal)?
            .chars()
            .next()
            .map(u32::from),
    }
}

fn unquote_go_literal_to_bytes(literal: &str) -> Option<Vec<u8>> {
    let quote = literal
        .chars()
        .next()
        .filter(|c| matches!(c, '"' | '`' | '\''))?;
    let inner = literal.get(1..)?.strip_suffix(quote)?;
    if quote == '`' {
        return (!inner.contains('`')).then(|| inner.replace('\r', "").into_bytes());
    }

    let mut out = Vec::with_capacity(inner.len());
    let mut chars = inner.chars();
    while let Some(c) = chars.next() {
        if c == quote || c == '\n' {
            return None;
        }
        if c != '\\' {
            out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            continue;
        }

        match chars.next()? {
            'a' => out.push(7),
            'b' => out.push(8),
            'f' => out.push(12),
            'n' => out.push(b'\n'),
            'r' => out.push(b'\r'),
            't' => out.push(b'\t'),
            'v' => out.push(11),
            '\\' => out.push(b'\\'),
            c @ ('"' | '\'') if c == quote => out.push(c as u8),
            'x' => {
                out.push(u8::try_from(parse_numeric_escape_sequence(&mut chars, 2, 16, 0)?).ok()?)
            }
            c @ '0'..='7' => out.push(
                u8::try_from(parse_numeric_escape_sequence(
                    &mut chars,
                    2,
                    8,
                    c.to_digit(8)?,
                )?)
                .ok()?,
            ),
            c @ ('u' | 'U') => {
                let c = char::from_u32(parse_numeric_escape_sequence(
                    &mut chars,
                    if c == 'u' { 4 } else { 8 },
                    16,
                    0,
                )?)?;
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            }
            _ => return None,
        }
    }
    Some(out)
}

fn parse_numeric_escape_sequence(
    chars: &mut std::str::Chars<'_>,
    digits: usize,
    base: u32,
    first: u32,
) -> Option<u32> {
    (0..digits).try_fold(first, |code, _| {
        code.checked_mul(base)?
            .checked_add(chars.next()?.to_digit(base)?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quote_and_unquote_round_trip() {
        for (text, quoted) in [
            ("a\"b'\\\n", r#""a\"b'\\\n""#),
            ("é\u{1}\u{200b}", r#""é\x01\u200b""#),
            ("\u{e0001}", r#""\U000e0001""#),
        ] {
            assert_eq!(quote_go_string(text), quoted);
            assert_eq!(unquote_go_string_literal(quoted).as_deref(), Some(text));
        }

        assert_eq!(unquote_go_string_literal("`a\\n`").as_deref(), Some("a\\n"));
        assert_eq!(
            unquote_go_string_literal(r#""\xe2\x82\xac\101""#).as_deref(),
            Some("€A")
        );
        for bad in [r#""\'""#, r#""\q""#, r#""\u12""#, "'ab'", "\"", "\"a", ""] {
            assert_eq!(unquote_go_string_literal(bad), None, "{bad}");
        }
    }
}
