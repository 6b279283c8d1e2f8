//! Quotes strings as Go's `strconv.Quote` does.

use std::fmt::Write as _;

use crate::regex::is_printable;

/// Returns `text` in double quotes with Go's escapes (`strconv.Quote`). Printable characters are
/// unchanged.
pub fn quote_go_string(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    push_go_quoted_string(&mut out, text);
    out
}

/// Appends `text` to `out`, in double quotes with Go's escapes (`strconv.Quote`).
pub fn push_go_quoted_string(out: &mut String, text: &str) {
    out.push('"');
    text.chars()
        .for_each(|c| push_escaped_char(out, c, '"', false));
    out.push('"');
}

/// Makes `text` safe to print to a terminal. Unprintable characters, such as control and
/// bidirectional formatting characters, become Go's escapes. Everything else, including
/// backslashes, is unchanged.
pub fn escape_for_terminal(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c == ' ' || is_printable(c) {
            out.push(c)
        } else {
            push_escaped_char(&mut out, c, '"', false)
        }
    }
    out
}

/// Returns the bytes in double quotes with Go's escapes (`strconv.Quote`). Bytes that are not valid
/// UTF-8 become `\xNN`.
pub fn quote_bytes(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len() + 2);
    out.push('"');
    for chunk in bytes.utf8_chunks() {
        chunk
            .valid()
            .chars()
            .for_each(|c| push_escaped_char(&mut out, c, '"', false));
        for byte in chunk.invalid() {
            // Writing into a String cannot fail.
            let _ = write!(out, "\\x{byte:02x}");
        }
    }
    out.push('"');
    out
}

/// Returns `c` in single quotes with Go's escapes (`strconv.QuoteRune`).
pub fn quote_char(c: char) -> String {
    quote_go_string_with_delimiter(c.encode_utf8(&mut [0; 4]), '\'', false)
}

/// Returns `text` between two `quote` characters. With `ascii`, all non-ASCII characters are
/// escaped.
pub fn quote_go_string_with_delimiter(text: &str, quote: char, ascii: bool) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push(quote);
    for c in text.chars() {
        push_escaped_char(&mut out, c, quote, ascii);
    }
    out.push(quote);
    out
}

fn push_escaped_char(out: &mut String, c: char, quote: char, ascii: bool) {
    if matches!(c, ' '..='~') && c != '\\' && c != quote {
        return out.push(c);
    }

    let named = match c {
        '\\' => "\\\\",
        '\x07' => "\\a",
        '\x08' => "\\b",
        '\x0c' => "\\f",
        '\n' => "\\n",
        '\r' => "\\r",
        '\t' => "\\t",
        '\x0b' => "\\v",
        _ => "",
    };

    let code = u32::from(c);
    // Writing into a String cannot fail.
    let _ = match code {
        _ if !named.is_empty() => out.write_str(named),
        _ if c == quote => write!(out, "\\{c}"),
        _ if is_printable(c) && (c.is_ascii() || !ascii) => out.write_char(c),
        0..0x80 => write!(out, "\\x{code:02x}"),
        0x80..0x10000 => write!(out, "\\u{code:04x}"),
        _ => write!(out, "\\U{code:08x}"),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_control_characters_are_escaped() {
        let text = "a\"b\\ é 世 \x1b[2J\n\u{9b}\u{202e}\u{7f}";
        assert_eq!(
            escape_for_terminal(text),
            "a\"b\\ é 世 \\x1b[2J\\n\\u009b\\u202e\\x7f"
        );
    }

    #[test]
    fn string_quoting_matches_go_strconv() {
        for (text, quoted) in [
            ("", r#""""#),
            ("a\"b\\c", r#""a\"b\\c""#),
            (
                "\u{7}\u{8}\u{c}\n\r\t\u{b}\u{1}\u{7f}",
                r#""\a\b\f\n\r\t\v\x01\x7f""#,
            ),
            ("é 温 ö o\u{308}", "\"é 温 ö o\u{308}\""),
            ("\u{a0}\u{feff}\u{10ffff}", r#""\u00a0\ufeff\U0010ffff""#),
        ] {
            assert_eq!(quote_go_string(text), quoted);
        }
        assert_eq!(quote_bytes(b"a\xc5z"), r#""a\xc5z""#);
        assert_eq!(quote_char('\''), r"'\''");
    }
}
