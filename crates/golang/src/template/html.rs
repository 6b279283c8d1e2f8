//! Contextual escaping, as in `html/template`: in text, attributes, URLs and style sheets.
//!
//! The context is derived from the output as it is written. Values inside scripts are rejected, because no notification
//! needs them.

use crate::print::sprint;
use crate::value::{Markup, Value};

/// What stands for a value that would have been unsafe; Go's word.
const UNSAFE: &str = "#ZgotmplZ";

/// Attributes that hold URLs.
const URL_ATTRIBUTES: [&str; 14] = [
    "action",
    "archive",
    "background",
    "cite",
    "classid",
    "codebase",
    "data",
    "formaction",
    "href",
    "icon",
    "longdesc",
    "manifest",
    "poster",
    "src",
];

/// Elements in which no tags are read until they end.
const RAW_ELEMENTS: [&str; 4] = ["script", "style", "textarea", "title"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum HtmlState {
    #[default]
    Text,
    /// Inside a raw element.
    Raw(&'static str),
    Comment,
    /// Behind a `<`: the name of the element.
    TagName,
    /// In a tag, between attributes.
    Tag,
    AttributeName,
    AfterName,
    /// Behind the `=`.
    BeforeValue,
    /// In a value, up to this quote; `None`: up to a blank or `>`.
    Value(Option<char>),
}

/// Where in a page the output has got to.
#[derive(Clone, Debug, Default)]
pub(super) struct Context {
    place: HtmlState,
    /// Of the element, in lower case; with `/` when it closes.
    tag: String,
    attribute: String,
    /// The value of the attribute so far.
    value: String,
    /// The last characters, to notice the end of comments and raw elements.
    tail: String,
}

impl Context {
    /// Writes text of the template, but not its comments.
    pub(super) fn literal(&mut self, text: &str, out: &mut String) {
        for (at, c) in text.char_indices() {
            if self.place == HtmlState::Text && text[at..].starts_with("<!--") {
                self.place = HtmlState::Comment;
                self.tail.clear();
            }
            if self.place != HtmlState::Comment {
                out.push(c);
            }
            self.step(c);
        }
    }

    fn step(&mut self, c: char) {
        match self.place {
            HtmlState::Text if c == '<' => {
                self.place = HtmlState::TagName;
                self.tag.clear();
            }
            HtmlState::Text => {}
            HtmlState::Comment => {
                self.remember(c, 3);
                if self.tail == "-->" {
                    self.place = HtmlState::Text;
                }
            }
            HtmlState::Raw(name) => {
                self.remember(c, name.len() + 2);
                if self.tail.strip_prefix("</").is_some_and(|end| end.eq_ignore_ascii_case(name)) {
                    self.place = HtmlState::Tag;
                    self.tag = format!("/{name}");
                }
            }
            HtmlState::TagName => match c {
                '>' => self.close(),
                _ if c.is_whitespace() && self.tag.is_empty() => self.place = HtmlState::Text,
                _ if c.is_whitespace() => self.place = HtmlState::Tag,
                _ => self.tag.push(c.to_ascii_lowercase()),
            },
            HtmlState::Tag | HtmlState::AfterName => match c {
                '>' => self.close(),
                '=' if self.place == HtmlState::AfterName => self.place = HtmlState::BeforeValue,
                _ if c.is_whitespace() || c == '/' => {}
                _ => {
                    self.place = HtmlState::AttributeName;
                    self.attribute = c.to_ascii_lowercase().to_string();
                }
            },
            HtmlState::AttributeName => match c {
                '>' => self.close(),
                '=' => self.place = HtmlState::BeforeValue,
                _ if c.is_whitespace() => self.place = HtmlState::AfterName,
                _ => self.attribute.push(c.to_ascii_lowercase()),
            },
            HtmlState::BeforeValue => match c {
                '>' => self.close(),
                '"' | '\'' => self.begin_value(Some(c)),
                _ if c.is_whitespace() => {}
                _ => {
                    self.begin_value(None);
                    self.value.push(c);
                }
            },
            HtmlState::Value(Some(quote)) if c == quote => self.place = HtmlState::Tag,
            HtmlState::Value(None) if c == '>' => self.close(),
            HtmlState::Value(None) if c.is_whitespace() => self.place = HtmlState::Tag,
            HtmlState::Value(_) => self.value.push(c),
        }
    }

    fn remember(&mut self, c: char, len: usize) {
        self.tail.push(c);
        while self.tail.chars().count() > len {
            self.tail.remove(0);
        }
    }

    fn begin_value(&mut self, quote: Option<char>) {
        self.place = HtmlState::Value(quote);
        self.value.clear();
    }

    /// Behind the `>` of a tag.
    fn close(&mut self) {
        let raw = RAW_ELEMENTS.into_iter().find(|name| *name == self.tag);
        self.place = raw.map_or(HtmlState::Text, HtmlState::Raw);
        self.tail.clear();
    }

    /// Writes a value, escaped for the place; `escaped` says that it has been escaped as HTML.
    pub(super) fn value(&mut self, value: &Value, escaped: bool, out: &mut String) -> Result<(), String> {
        let text = match value {
            Value::Nil => String::new(),
            Value::Text(text) | Value::Markup(_, text) => text.to_string(),
            other => sprint(std::slice::from_ref(other)),
        };
        let is_html = escaped || matches!(value, Value::Markup(Markup::Html, _));
        match self.place {
            HtmlState::Text if is_html => out.push_str(&text),
            HtmlState::Text | HtmlState::Raw("title" | "textarea") => out.push_str(&escape_all(&text)),
            HtmlState::Raw("style") => out.push_str(css(&text)),
            HtmlState::Raw(_) => return Err("values inside a script are not supported".into()),
            HtmlState::Comment => {}
            HtmlState::BeforeValue | HtmlState::Value(_) => self.attribute_value(value, &text, out)?,
            HtmlState::TagName | HtmlState::Tag | HtmlState::AttributeName | HtmlState::AfterName => {
                // A name could be an event's, or one that holds a URL.
                let harmless = text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
                    && !text.to_lowercase().starts_with("on");
                out.push_str(if harmless { &text } else { "ZgotmplZ" });
                text.chars().filter(|_| harmless).for_each(|c| self.step(c));
            }
        }
        Ok(())
    }

    fn attribute_value(&mut self, value: &Value, text: &str, out: &mut String) -> Result<(), String> {
        if self.place == HtmlState::BeforeValue {
            self.begin_value(None);
        }
        let name = self.attribute.as_str();
        if name.starts_with("on") {
            return Err(format!("values inside the script of {name} are not supported"));
        }
        let text = if name == "style" {
            css(text).to_owned()
        } else if URL_ATTRIBUTES.contains(&name)
            || name.contains("src")
            || name.contains("uri")
            || name.contains("url")
        {
            self.url(value, text)
        } else {
            text.to_owned()
        };
        let escaped = escape_all(&text);
        match self.place {
            HtmlState::Value(None) => {
                for c in escaped.chars() {
                    match c {
                        ' ' | '\t' | '\n' | '\r' | '\x0c' | '=' | '`' => {
                            out.push_str(&format!("&#{};", u32::from(c)))
                        }
                        c => out.push(c),
                    }
                }
            }
            _ => out.push_str(&escaped),
        }
        // So that the next value knows whether the query has begun.
        self.value.push_str(&text);
        Ok(())
    }

    /// A part of a URL: at its start no scheme but the harmless ones, behind `?` or `#` all escaped.
    fn url(&self, value: &Value, text: &str) -> String {
        let known = matches!(value, Value::Markup(Markup::Url, _));
        if self.value.contains(['?', '#']) && !known {
            return percent(text, false);
        }
        if self.value.is_empty() && !known {
            let scheme =
                text.split_once(':').map(|(scheme, _)| scheme).filter(|scheme| !scheme.contains('/'));
            if scheme
                .is_some_and(|s| !["http", "https", "mailto"].iter().any(|good| s.eq_ignore_ascii_case(good)))
            {
                return UNSAFE.to_owned();
            }
        }
        percent(text, true)
    }
}

/// A value in a style sheet, if it can do no harm there.
fn css(text: &str) -> &str {
    let harmless = |c: char| c.is_alphanumeric() || " #.,%+-_!".contains(c);
    let lower = text.to_ascii_lowercase();
    if text.chars().all(harmless) && !lower.contains("expression") && !lower.contains("mozbinding") {
        text
    } else {
        "ZgotmplZ"
    }
}

/// All but letters, digits and `-._~` as `%xx`; of a whole URL also what has a meaning there stays.
fn percent(text: &str, whole: bool) -> String {
    let bytes = text.as_bytes();
    let mut out = String::with_capacity(text.len());
    for (at, byte) in bytes.iter().enumerate() {
        let keep = match byte {
            b'-' | b'.' | b'_' | b'~' => true,
            b'%' => {
                whole && bytes.get(at + 1..at + 3).is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit))
            }
            _ => byte.is_ascii_alphanumeric() || whole && b"!#$&*+,/:;=?@[]".contains(byte),
        };
        if keep {
            out.push(char::from(*byte));
        } else {
            out.push_str(&format!("%{byte:02x}"));
        }
    }
    out
}

/// `url.QueryUnescape`.
pub fn query_unescape(text: &str) -> Result<String, String> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        out.push(match byte {
            b'+' => b' ',
            b'%' => {
                let code = [bytes.next(), bytes.next()].map(|b| b.and_then(|b| char::from(b).to_digit(16)));
                let [Some(high), Some(low)] = code else {
                    return Err(format!("invalid URL escape in {}", crate::quote(text)));
                };
                // Two digits of 4 bits.
                (high << 4 | low) as u8
            }
            byte => byte,
        });
    }
    Ok(String::from_utf8_lossy(&out).into_owned())
}

/// `template.HTMLEscapeString`.
pub(super) fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\0' => out.push('\u{fffd}'),
            '"' => out.push_str("&#34;"),
            '\'' => out.push_str("&#39;"),
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            c => out.push(c),
        }
    }
    out
}

/// As `html/template` escapes values: a `+` too.
fn escape_all(text: &str) -> String {
    escape(text).replace('+', "&#43;")
}
