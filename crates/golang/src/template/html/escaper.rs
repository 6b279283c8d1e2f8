//! The escapers of `html/template`, each of which escapes or filters a value for one HTML context.

use super::context::Attr;
use super::markup::{attribute_content_type, is_space};
use super::{script, style, text};
use crate::template::builtins;
use crate::value::{Markup, Value};

/// The placeholder that Go's `html/template` outputs instead of an unsafe value.
const UNSAFE_VALUE_PLACEHOLDER: &str = "ZgotmplZ";

/// HTML attribute names that a template action may not output, in addition to those that hold
/// scripts, styles and URLs.
const SENSITIVE_ATTRIBUTES: [&str; 20] = [
    "async",
    "challenge",
    "charset",
    "content",
    "crossorigin",
    "defer",
    "enctype",
    "form",
    "formenctype",
    "formmethod",
    "formnovalidate",
    "keytype",
    "language",
    "method",
    "novalidate",
    "pattern",
    "rel",
    "sandbox",
    "type",
    "value",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::template) enum Escaper {
    Text,
    Rcdata,
    Attr,
    /// Escapes an unquoted HTML attribute value.
    BareAttr,
    AttrName,
    Comment,
    /// Replaces a URL that has an unsafe scheme with a placeholder.
    UrlFilter,
    UrlNormalize,
    UrlQuery,
    Srcset,
    JsValue,
    JsString,
    JsTemplate,
    JsRegexp,
    CssValue,
    CssString,
    BuiltinHtml,
    BuiltinUrlQuery,
}

impl Escaper {
    /// Returns the built-in function that can replace this escaper.
    pub(super) fn equivalent_builtin_escaper(self) -> Option<Self> {
        match self {
            Self::Text | Self::Rcdata | Self::Attr => Some(Self::BuiltinHtml),
            Self::UrlNormalize | Self::UrlQuery => Some(Self::BuiltinUrlQuery),
            _ => None,
        }
    }

    pub(in crate::template) fn escape_value(self, value: &Value) -> String {
        let is_html = matches!(value, Value::Markup(Markup::Html, _));
        let is_url = matches!(value, Value::Markup(Markup::Url, _));
        let text = match value {
            Value::Nil if matches!(self, Self::BuiltinHtml | Self::BuiltinUrlQuery) => {
                "<no value>".to_owned()
            }
            Value::Nil => String::new(),
            _ if matches!(self, Self::JsValue | Self::Comment) => String::new(),
            _ => crate::format_value(value),
        };

        match self {
            Self::Text if is_html => text,
            Self::BareAttr if text.is_empty() => UNSAFE_VALUE_PLACEHOLDER.into(),
            Self::Attr | Self::BareAttr if is_html => {
                escape_html_text(&text::strip_tags(&text), true, self == Self::BareAttr)
            }
            Self::Text | Self::Rcdata | Self::Attr | Self::BareAttr => {
                escape_html_text(&text, is_html, self == Self::BareAttr)
            }
            Self::AttrName => filter_attribute_name(&text),
            Self::Comment => String::new(),
            Self::UrlFilter if is_url || has_safe_scheme(&text) => text,
            Self::UrlFilter => format!("#{UNSAFE_VALUE_PLACEHOLDER}"),
            Self::UrlNormalize | Self::UrlQuery => {
                percent_encode(&text, is_url || self == Self::UrlNormalize)
            }
            Self::Srcset if is_url => percent_encode(&text, true).replace(',', "%2c"),
            Self::Srcset => text
                .split(',')
                .map(escape_srcset_entry)
                .collect::<Vec<_>>()
                .join(","),
            Self::JsValue => encode_js_value(value),
            Self::JsString => escape_js_literal(&text, "`", ""),
            Self::JsTemplate => escape_js_literal(&text, "`${}", ""),
            Self::JsRegexp if text.is_empty() => "(?:)".into(),
            Self::JsRegexp => escape_js_literal(&text, "", "$()*-.?[]^{|}"),
            Self::CssValue => filter_css_value(&text),
            Self::CssString => escape_css_string(&text),
            Self::BuiltinHtml => builtins::escape_html(&text),
            Self::BuiltinUrlQuery => crate::query_escape(&text),
        }
    }
}

/// Escapes text for HTML. With `keeps_references`, a `&` is not escaped. With `is_unquoted`, the
/// characters that would end an unquoted attribute are escaped too.
fn escape_html_text(text: &str, keeps_references: bool, is_unquoted: bool) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        let code = u32::from(c);
        match c {
            '\0' => out.push_str(if is_unquoted { "&#xfffd;" } else { "\u{fffd}" }),
            '&' if !keeps_references => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' | '\'' | '+' => out.push_str(&format!("&#{code};")),
            '\t'..='\r' | ' ' | '=' | '`' if is_unquoted => out.push_str(&format!("&#{code};")),
            '\u{fdd0}'..='\u{fdef}' | '\u{fff0}'..='\u{ffff}' if is_unquoted => {
                out.push_str(&format!("&#x{code:x};"))
            }
            _ => out.push(c),
        }
    }
    out
}

fn filter_attribute_name(text: &str) -> String {
    let name = crate::lowercase_like_go(text);
    let is_harmless = !name.is_empty()
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && attribute_content_type(&name) == Attr::None
        && name != "srcdoc"
        && !SENSITIVE_ATTRIBUTES.contains(&name.as_str());
    if is_harmless {
        name
    } else {
        UNSAFE_VALUE_PLACEHOLDER.into()
    }
}

fn has_safe_scheme(url: &str) -> bool {
    let scheme = url
        .split_once(':')
        .map(|(scheme, _)| scheme)
        .filter(|scheme| !scheme.contains('/'));
    scheme.is_none_or(|scheme| {
        ["http", "https", "mailto"]
            .iter()
            .any(|safe| scheme.eq_ignore_ascii_case(safe))
    })
}

/// Percent-encodes `text`. With `is_whole_url`, reserved characters and existing escapes are kept.
fn percent_encode(text: &str, is_whole_url: bool) -> String {
    let bytes = text.as_bytes();
    let mut out = String::with_capacity(text.len());
    for (index, byte) in bytes.iter().enumerate() {
        let is_kept = match byte {
            b'-' | b'.' | b'_' | b'~' => true,
            b'%' => {
                is_whole_url
                    && bytes
                        .get(index + 1..index + 3)
                        .is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit))
            }
            _ => byte.is_ascii_alphanumeric() || is_whole_url && b"!#$&*+,/:;=?@[]".contains(byte),
        };
        if is_kept {
            out.push(char::from(*byte));
        } else {
            out.push_str(&format!("%{byte:02x}"));
        }
    }
    out
}

/// Escapes one entry of a `srcset`: a URL and a descriptor such as `2x`.
fn escape_srcset_entry(entry: &str) -> String {
    let rest = entry.trim_ascii_start();
    let (address, descriptor) = rest.split_at(rest.find(is_space).unwrap_or(rest.len()));
    if has_safe_scheme(address)
        && descriptor
            .chars()
            .all(|c| is_space(c) || c.is_ascii_alphanumeric())
    {
        format!(
            "{}{}{descriptor}",
            &entry[..entry.len() - rest.len()],
            percent_encode(address, true)
        )
    } else {
        format!("#{UNSAFE_VALUE_PLACEHOLDER}")
    }
}

/// Encodes a value as a JavaScript expression.
fn encode_js_value(value: &Value) -> String {
    let as_string = value
        .call_string_method()
        .filter(|_| !matches!(value, Value::Time(_)))
        .map(Value::from);
    match crate::encode_go_value_as_json(as_string.as_ref().unwrap_or(value)) {
        // Spaces keep a number or keyword apart from adjacent words.
        Ok(json) if json.ends_with(script::is_js_identifier_char) => format!(" {json} "),
        Ok(json) => json,
        // The error message contains no text from the value, so it is safe inside a JavaScript
        // comment.
        Err(error) => format!(" /* {error} */null "),
    }
}

/// Escapes text for a JavaScript literal. In addition to the standard escapes, the characters in
/// `unicode_escaped` become `\u…`, and those in `backslash_escaped` get a backslash.
fn escape_js_literal(text: &str, unicode_escaped: &str, backslash_escaped: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\t' => out.push_str("\\t"),
            '\n' => out.push_str("\\n"),
            '\x0c' => out.push_str("\\f"),
            '\r' => out.push_str("\\r"),
            _ if matches!(c, '/' | '\\') || backslash_escaped.contains(c) => out.extend(['\\', c]),
            _ if c < ' '
                || "\"&'+<>\u{2028}\u{2029}".contains(c)
                || unicode_escaped.contains(c) =>
            {
                out.push_str(&format!("\\u{:04x}", u32::from(c)));
            }
            _ => out.push(c),
        }
    }
    out
}

/// Passes a CSS keyword, colour or quantity through. Rejects a value that could change the
/// structure of the style sheet or run code.
fn filter_css_value(text: &str) -> String {
    let value = style::decode_css_escapes(text);
    let letters = value
        .replace(
            |c: char| !c.is_ascii() || !style::is_css_name_char(c) || c == '-',
            "",
        )
        .to_lowercase();
    let is_unsafe = value.contains(|c| "\0\"'()/;@[\\]`{}<>".contains(c))
        || value.contains("--")
        || letters.contains("expression")
        || letters.contains("mozbinding");
    if is_unsafe {
        UNSAFE_VALUE_PLACEHOLDER.into()
    } else {
        value
    }
}

fn escape_css_string(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if c == '\\' {
            out.push_str("\\\\");
        } else if "\0\t\n\x0c\r\"&'()+/:;<>{}".contains(c) {
            // Terminate the CSS hex escape with a space if the next character could be read as part
            // of it.
            let needs_space = chars
                .peek()
                .is_none_or(|next| next.is_ascii_hexdigit() || is_space(*next));
            out.push_str(&format!(
                "\\{:x}{}",
                u32::from(c),
                if needs_space { " " } else { "" }
            ));
        } else {
            out.push(c);
        }
    }
    out
}
