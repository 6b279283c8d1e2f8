//! Context transitions in HTML text, tags and attributes.

use super::context::{Attr, Comment, Context, Delim, Element, State, UrlPart};
use super::{script, style};
use crate::print::format;
use crate::value::Value;

/// The bytes that a transition has consumed, or what is wrong with the text.
pub(super) type Step = Result<usize, String>;

const URL_ATTRIBUTES: [&str; 16] = [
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
    "profile",
    "usemap",
    "xmlns",
];

pub(super) fn is_space(c: char) -> bool {
    c.is_ascii_whitespace()
}

fn leading_space(text: &str) -> usize {
    text.len() - text.trim_ascii_start().len()
}

pub(super) fn starts_with_ignoring_case(text: &str, prefix: &str) -> bool {
    text.as_bytes().get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

/// The start of `text`, quoted for an error message.
pub(super) fn excerpt(text: &str) -> String {
    format("%.32q", &[Value::text(text)])
}

/// Consumes `text` up to the next change of context, or all of it.
pub(super) fn step(context: &mut Context, text: &str) -> Step {
    match context.state {
        State::Text => Ok(in_text(context, text)),
        State::Tag => in_tag(context, text),
        State::AttrName => {
            let len = attribute_name(text, 0)?;
            if len < text.len() {
                context.state = State::AfterName;
            }
            Ok(len)
        }
        State::AfterName | State::BeforeValue => Ok(around_equals_sign(context, text)),
        State::Rcdata => {
            Ok(end_tag(context, text).inspect(|_| *context = Context::default()).unwrap_or(text.len()))
        }
        State::Attr | State::Dead => Ok(text.len()),
        State::Url | State::Srcset => {
            in_url(context, text);
            Ok(text.len())
        }
        State::MetaContent => {
            let value = text.match_indices(['u', 'U']).find_map(|(at, _)| {
                starts_with_ignoring_case(&text[at..], "url")
                    .then(|| text[at + 3..].trim_ascii_start())?
                    .strip_prefix('=')
            });
            Ok(switch(context, State::MetaContentUrl, value.map(|value| text.len() - value.len()), text))
        }
        State::MetaContentUrl => {
            Ok(switch(context, State::MetaContent, text.find(';').map(|at| at + 1), text))
        }
        State::Js => script::in_code(context, text),
        State::JsString(_) | State::JsTemplate | State::JsRegexp => script::in_literal(context, text),
        State::Css => Ok(style::in_code(context, text)),
        State::CssString(_) | State::CssUrl(_) => style::in_string(context, text),
        State::Comment(kind) => {
            let after = |end: &str| text.find(end).map(|at| at + end.len());
            let (state, end) = match kind {
                Comment::Html => (State::Text, after("-->")),
                Comment::JsBlock => (State::Js, after("*/")),
                Comment::CssBlock => (State::Css, after("*/")),
                Comment::CssLine => (State::Css, text.find(['\n', '\x0c', '\r'])),
                Comment::JsLine | Comment::JsHtmlOpen | Comment::JsHtmlClose => {
                    (State::Js, text.find(script::LINE_ENDS))
                }
            };
            Ok(switch(context, state, end, text))
        }
    }
}

/// Enters `state` at the offset `at`, if there is one.
fn switch(context: &mut Context, state: State, at: Option<usize>, text: &str) -> usize {
    at.inspect(|_| context.state = state).unwrap_or(text.len())
}

fn in_text(context: &mut Context, text: &str) -> usize {
    for (at, _) in text.match_indices('<') {
        if text[at..].starts_with("<!--") {
            *context = Context::of(State::Comment(Comment::Html));
            return at + 4;
        }
        let closes = text[at + 1..].starts_with('/');
        let start = at + 1 + usize::from(closes);
        let name = tag_name(&text[start..]);
        if !name.is_empty() {
            let element = match name.to_ascii_lowercase().as_str() {
                _ if closes => Element::None,
                "script" => Element::Script,
                "style" => Element::Style,
                "textarea" => Element::Textarea,
                "title" => Element::Title,
                "meta" => Element::Meta,
                _ => Element::None,
            };
            *context = Context::in_element(State::Tag, element);
            return start + name.len();
        }
    }
    text.len()
}

/// A letter, then letters and digits with single `-` or `:` between them.
fn tag_name(text: &str) -> &str {
    let bytes = text.as_bytes();
    let continues = |at: &usize| match bytes[*at] {
        byte if *at == 0 => byte.is_ascii_alphabetic(),
        b':' | b'-' => bytes.get(at + 1).is_some_and(u8::is_ascii_alphanumeric),
        byte => byte.is_ascii_alphanumeric(),
    };
    &text[..(0..bytes.len()).take_while(continues).count()]
}

fn in_tag(context: &mut Context, text: &str) -> Step {
    let start = leading_space(text);
    if start == text.len() {
        return Ok(start);
    }
    let element = context.element;
    if text[start..].starts_with('>') {
        *context = match element {
            Element::None | Element::Meta => Context::default(),
            Element::Script => Context::in_element(State::Js, element),
            Element::Style => Context::in_element(State::Css, element),
            Element::Textarea | Element::Title => Context::in_element(State::Rcdata, element),
        };
        return Ok(start + 1);
    }
    let end = attribute_name(text, start)?;
    if end == start {
        return Err(format!(
            "expected space, attr name, or end of tag, but got {}",
            crate::quote(&text[start..])
        ));
    }
    let attr = match (element, text[start..end].to_lowercase().as_str()) {
        (Element::Script, "type") => Attr::ScriptType,
        (Element::Meta, "content") => Attr::MetaContent,
        (_, name) => attribute_language(name),
    };
    let state = if end == text.len() { State::AttrName } else { State::AfterName };
    *context = Context { attr, ..Context::in_element(state, element) };
    Ok(end)
}

/// The end of the attribute name at `start`.
fn attribute_name(text: &str, start: usize) -> Step {
    let end =
        text[start..].find(|c| is_space(c) || "=>'\"<".contains(c)).map_or(text.len(), |len| start + len);
    if text[end..].starts_with(['\'', '"', '<']) {
        return Err(format!("{} in attribute name: {}", crate::quote(&text[end..=end]), excerpt(text)));
    }
    Ok(end)
}

/// The language of the value of an attribute, whose name is in lower case.
pub(super) fn attribute_language(name: &str) -> Attr {
    let name = match (name.strip_prefix("data-"), name.split_once(':')) {
        (None, Some(("xmlns", _))) => return Attr::Url,
        (Some(name), _) | (None, Some((_, name))) => name,
        (None, None) => name,
    };
    match name {
        "style" => Attr::Style,
        "srcset" => Attr::Srcset,
        "srcdoc" | "srclang" => Attr::None,
        _ if name.starts_with("on") => Attr::Script,
        _ if URL_ATTRIBUTES.contains(&name)
            || ["src", "uri", "url"].iter().any(|part| name.contains(part)) =>
        {
            Attr::Url
        }
        _ => Attr::None,
    }
}

fn around_equals_sign(context: &mut Context, text: &str) -> usize {
    let start = leading_space(text);
    let (state, delim, len) = match (context.state, text[start..].chars().next()) {
        (_, None) => return start,
        (State::AfterName, Some('=')) => (State::BeforeValue, Delim::None, 1),
        (State::AfterName, _) => (State::Tag, Delim::None, 0),
        (_, Some('"')) => (context.attr.state(), Delim::DoubleQuote, 1),
        (_, Some('\'')) => (context.attr.state(), Delim::SingleQuote, 1),
        _ => (context.attr.state(), Delim::SpaceOrTagEnd, 0),
    };
    (context.state, context.delim) = (state, delim);
    start + len
}

pub(super) fn in_url(context: &mut Context, text: &str) {
    if text.contains(['#', '?']) {
        context.url_part = UrlPart::QueryOrFrag;
    } else if context.url_part == UrlPart::None && !text.trim_ascii_start().is_empty() {
        context.url_part = UrlPart::PreQuery;
    }
}

/// Whether an end tag would not count here: in the literals and comments of a script.
pub(super) fn hides_end_tag(context: &Context) -> bool {
    context.element == Element::Script
        && (context.state.is_script_literal() || matches!(context.state, State::Comment(_)))
}

/// The offset of the end tag of the current special element.
pub(super) fn end_tag(context: &Context, text: &str) -> Option<usize> {
    let name = match context.element {
        Element::None => return None,
        Element::Script => "script",
        Element::Style => "style",
        Element::Textarea => "textarea",
        Element::Title => "title",
        Element::Meta => "",
    };
    text.match_indices("</").map(|(at, _)| at).find(|at| {
        let rest = &text[at + 2..];
        starts_with_ignoring_case(rest, name)
            && rest[name.len()..].starts_with(['>', ' ', '\t', '\n', '\x0c', '/'])
    })
}
