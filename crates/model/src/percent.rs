//! Percent-encoding of the parts of URLs.

pub use percent_encoding::{AsciiSet, CONTROLS};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// All characters but the unreserved ones of RFC 3986: letters, digits and `-._~`.
pub const NOT_UNRESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Percent-encodes the characters of `escaped`, and all non-ASCII characters.
pub fn percent_encode_set(text: &str, escaped: &'static AsciiSet) -> String {
    utf8_percent_encode(text, escaped).to_string()
}

/// Percent-encodes `text` for use as a path segment or a query value.
pub fn percent_encode(text: &str) -> String {
    percent_encode_set(text, NOT_UNRESERVED)
}

/// Escapes `text` as a name or value of a query string or form, like Go's `url.QueryEscape`.
pub fn query_escape(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NOT_UNRESERVED.remove(b' ');
    percent_encode_set(text, ESCAPED).replace(' ', "+")
}

/// Decodes the `%XX` escapes of `text`. Malformed escapes are kept, and invalid UTF-8 becomes
/// U+FFFD.
pub fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unreserved_characters_stay_unescaped() {
        let text = "aZ9-._~ +/%é";
        assert_eq!(percent_encode(text), "aZ9-._~%20%2B%2F%25%C3%A9");
        assert_eq!(query_escape(text), "aZ9-._~+%2B%2F%25%C3%A9");
        assert_eq!(percent_decode(&percent_encode(text)), text);
        assert_eq!(percent_decode("%zz%4+%ff%"), "%zz%4+\u{fffd}%");
    }
}
