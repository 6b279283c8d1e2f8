//! The escapes of PromQL's string literals, which are Go's.
//!
//! Not here: finding where a literal ends and whether its escapes are well formed (`lex.rs`).

pub use model::quote::{
    escape_for_terminal, push_go_quoted_string, quote_bytes, quote_char, quote_go_string,
};

/// Returns the bytes that a string literal denotes. `literal` includes its quotes: `"`, `'`, or
/// backticks, within which there are no escapes. The lexer has validated the escapes; an unknown
/// one yields its character.
pub(crate) fn unquote_promql_string_literal(literal: &str) -> Vec<u8> {
    let inner = &literal[1..literal.len() - 1];
    if literal.starts_with('`') || !inner.contains('\\') {
        return inner.as_bytes().to_vec();
    }

    let mut out = Vec::with_capacity(inner.len());
    let mut chars = inner.chars();
    while let Some(c) = chars.next() {
        if c != '\\' {
            push_char(&mut out, c);
            continue;
        }
        let Some(escape) = chars.next() else { break };
        match escape {
            'a' => out.push(7),
            'b' => out.push(8),
            'f' => out.push(12),
            'n' => out.push(b'\n'),
            'r' => out.push(b'\r'),
            't' => out.push(b'\t'),
            'v' => out.push(11),
            'x' => out.push(read_escape_digits(&mut chars, 2, 16) as u8),
            '0'..='7' => {
                let first = escape.to_digit(8).unwrap_or(0);
                out.push((first << 6 | read_escape_digits(&mut chars, 2, 8)) as u8);
            }
            'u' => push_char(
                &mut out,
                char::from_u32(read_escape_digits(&mut chars, 4, 16)).unwrap_or('\u{fffd}'),
            ),
            'U' => push_char(
                &mut out,
                char::from_u32(read_escape_digits(&mut chars, 8, 16)).unwrap_or('\u{fffd}'),
            ),
            other => push_char(&mut out, other),
        }
    }
    out
}

fn read_escape_digits(chars: &mut std::str::Chars<'_>, digits: usize, base: u32) -> u32 {
    chars.take(digits).fold(0, |code, c| {
        code.wrapping_mul(base) | c.to_digit(base).unwrap_or(0)
    })
}

fn push_char(out: &mut Vec<u8>, c: char) {
    out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unquoting_matches_go() {
        for (literal, bytes) in [
            (r#""double \" ' \\ \n""#, "double \" ' \\ \n".as_bytes()),
            (r#"'single \' "" é'"#, "single ' \"\" é".as_bytes()),
            (r"`raw \n \' `", r"raw \n \' ".as_bytes()),
            (r#""\x41\101\u00e9\U0001F600""#, "AAé😀".as_bytes()),
            (r#""a\xc5z""#, b"a\xc5z"),
        ] {
            assert_eq!(unquote_promql_string_literal(literal), bytes, "{literal}");
        }
    }
}
