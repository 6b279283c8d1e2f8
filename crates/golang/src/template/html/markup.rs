//! Context transitions in HTML text, tags and attributes.

use super::context::{Attr, Comment, Context, Delim, Element, State, UrlPart};
use super::{script, style};
use crate::print::sprintf;
use crate::value::Value;

/// The result of advancing the HTML context over text: the number of bytes consumed, or an error
/// message.
pub(super) type TransitionResult = Result<usize, String>;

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

fn leading_whitespace_len(text: &str) -> usize {
    text.len() - text.trim_ascii_start().len()
}

pub(super) fn starts_with_ignoring_case(text: &str, prefix: &str) -> bool {
    text.as_bytes()
        .get(..prefix.len())
        .is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

/// Returns the start of `text`, quoted for an error message.
pub(super) fn quoted_excerpt(text: &str) -> String {
    sprintf("%.32q", &[Value::new_text(text)])
}

/// Consumes `text` up to the next change of the HTML context, or to its end, and updates `context`.
/// Returns the number of bytes consumed.
pub(super) fn scan_to_next_html_context(context: &mut Context, text: &str) -> TransitionResult {
    match context.state {
        State::Text => Ok(scan_to_next_html_tag_or_comment(context, text)),
        State::Tag => scan_attribute_name_or_tag_end(context, text),
        State::AttrName => {
            let len = attribute_name_end(text, 0)?;
            if len < text.len() {
                context.state = State::AfterName;
            }
            Ok(len)
        }
        State::AfterName | State::BeforeValue => {
            Ok(scan_attribute_equals_sign_or_quote(context, text))
        }
        State::Rcdata => Ok(find_end_tag(context, text)
            .inspect(|_| *context = Context::default())
            .unwrap_or(text.len())),
        State::Attr | State::Dead => Ok(text.len()),
        State::Url | State::Srcset => {
            track_url_query_or_fragment_start(context, text);
            Ok(text.len())
        }
        State::MetaContent => {
            let value = text.match_indices(['u', 'U']).find_map(|(offset, _)| {
                starts_with_ignoring_case(&text[offset..], "url")
                    .then(|| text[offset + 3..].trim_ascii_start())?
                    .strip_prefix('=')
            });
            Ok(switch_html_parser_state_at_offset(
                context,
                State::MetaContentUrl,
                value.map(|value| text.len() - value.len()),
                text,
            ))
        }
        State::MetaContentUrl => Ok(switch_html_parser_state_at_offset(
            context,
            State::MetaContent,
            text.find(';').map(|offset| offset + 1),
            text,
        )),
        State::Js => script::advance_escaping_context_over_js_code(context, text),
        State::JsString(_) | State::JsTemplate | State::JsRegexp => {
            script::advance_escaping_context_over_js_literal(context, text)
        }
        State::Css => Ok(style::update_escape_context_in_css(context, text)),
        State::CssString(_) | State::CssUrl(_) => {
            style::update_escape_context_in_css_string(context, text)
        }
        State::Comment(kind) => {
            let after = |end: &str| text.find(end).map(|offset| offset + end.len());
            let (state, end) = match kind {
                Comment::Html => (State::Text, after("-->")),
                Comment::JsBlock => (State::Js, after("*/")),
                Comment::CssBlock => (State::Css, after("*/")),
                Comment::CssLine => (State::Css, text.find(['\n', '\x0c', '\r'])),
                Comment::JsLine | Comment::JsHtmlOpen | Comment::JsHtmlClose => {
                    (State::Js, text.find(script::LINE_ENDS))
                }
            };
            Ok(switch_html_parser_state_at_offset(
                context, state, end, text,
            ))
        }
    }
}

/// Sets the parser state to `state` and returns `offset` as the number of bytes consumed. If
/// `offset` is `None`, keeps the state and consumes all of `text`.
fn switch_html_parser_state_at_offset(
    context: &mut Context,
    state: State,
    offset: Option<usize>,
    text: &str,
) -> usize {
    offset
        .inspect(|_| context.state = state)
        .unwrap_or(text.len())
}

fn scan_to_next_html_tag_or_comment(context: &mut Context, text: &str) -> usize {
    for (offset, _) in text.match_indices('<') {
        if text[offset..].starts_with("<!--") {
            *context = Context::from_parser_state(State::Comment(Comment::Html));
            return offset + 4;
        }

        let is_end_tag = text[offset + 1..].starts_with('/');
        let start = offset + 1 + usize::from(is_end_tag);
        let name = leading_tag_name(&text[start..]);
        if !name.is_empty() {
            let element = match name.to_ascii_lowercase().as_str() {
                _ if is_end_tag => Element::None,
                "script" => Element::Script,
                "style" => Element::Style,
                "textarea" => Element::Textarea,
                "title" => Element::Title,
                "meta" => Element::Meta,
                _ => Element::None,
            };
            *context = Context::from_parser_state_and_element(State::Tag, element);
            return start + name.len();
        }
    }
    text.len()
}

/// Returns the tag name at the start of `text`: a letter, then letters and digits with single `-`
/// or `:` between them.
fn leading_tag_name(text: &str) -> &str {
    let bytes = text.as_bytes();
    let continues = |index: &usize| match bytes[*index] {
        byte if *index == 0 => byte.is_ascii_alphabetic(),
        b':' | b'-' => bytes.get(index + 1).is_some_and(u8::is_ascii_alphanumeric),
        byte => byte.is_ascii_alphanumeric(),
    };
    &text[..(0..bytes.len()).take_while(continues).count()]
}

fn scan_attribute_name_or_tag_end(context: &mut Context, text: &str) -> TransitionResult {
    let start = leading_whitespace_len(text);
    if start == text.len() {
        return Ok(start);
    }

    let element = context.element;
    if text[start..].starts_with('>') {
        *context = match element {
            Element::None | Element::Meta => Context::default(),
            Element::Script => Context::from_parser_state_and_element(State::Js, element),
            Element::Style => Context::from_parser_state_and_element(State::Css, element),
            Element::Textarea | Element::Title => {
                Context::from_parser_state_and_element(State::Rcdata, element)
            }
        };
        return Ok(start + 1);
    }

    let end = attribute_name_end(text, start)?;
    if end == start {
        return Err(format!(
            "expected space, attr name, or end of tag, but got {}",
            crate::quote_go_string(&text[start..])
        ));
    }

    let attr = match (element, text[start..end].to_lowercase().as_str()) {
        (Element::Script, "type") => Attr::ScriptType,
        (Element::Meta, "content") => Attr::MetaContent,
        (_, name) => attribute_content_type(name),
    };
    let state = if end == text.len() {
        State::AttrName
    } else {
        State::AfterName
    };
    *context = Context {
        attr,
        ..Context::from_parser_state_and_element(state, element)
    };
    Ok(end)
}

/// Returns the end offset of the attribute name at `start`.
fn attribute_name_end(text: &str, start: usize) -> TransitionResult {
    let end = text[start..]
        .find(|c| is_space(c) || "=>'\"<".contains(c))
        .map_or(text.len(), |len| start + len);
    if text[end..].starts_with(['\'', '"', '<']) {
        return Err(format!(
            "{} in attribute name: {}",
            crate::quote_go_string(&text[end..=end]),
            quoted_excerpt(text)
        ));
    }
    Ok(end)
}

/// Returns the content type (script, style, URL, …) of the value of the HTML attribute `name`,
/// which must be in lower case.
pub(super) fn attribute_content_type(name: &str) -> Attr {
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

fn scan_attribute_equals_sign_or_quote(context: &mut Context, text: &str) -> usize {
    let start = leading_whitespace_len(text);
    let (state, delim, len) = match (context.state, text[start..].chars().next()) {
        (_, None) => return start,
        (State::AfterName, Some('=')) => (State::BeforeValue, Delim::None, 1),
        (State::AfterName, _) => (State::Tag, Delim::None, 0),
        (_, Some('"')) => (
            context.attr.parser_state_at_attribute_value(),
            Delim::DoubleQuote,
            1,
        ),
        (_, Some('\'')) => (
            context.attr.parser_state_at_attribute_value(),
            Delim::SingleQuote,
            1,
        ),
        _ => (
            context.attr.parser_state_at_attribute_value(),
            Delim::SpaceOrTagEnd,
            0,
        ),
    };
    (context.state, context.delim) = (state, delim);
    start + len
}

pub(super) fn track_url_query_or_fragment_start(context: &mut Context, text: &str) {
    if text.contains(['#', '?']) {
        context.url_part = UrlPart::QueryOrFrag;
    } else if context.url_part == UrlPart::None && !text.trim_ascii_start().is_empty() {
        context.url_part = UrlPart::PreQuery;
    }
}

/// Whether an end tag is ignored in `context`, as it is in the literals and comments of a script.
pub(super) fn is_end_tag_ignored(context: &Context) -> bool {
    context.element == Element::Script
        && (context.state.is_in_javascript_literal() || matches!(context.state, State::Comment(_)))
}

/// Returns the offset in `text` of the end tag of `context.element`, such as `</script>`.
pub(super) fn find_end_tag(context: &Context, text: &str) -> Option<usize> {
    let name = match context.element {
        Element::None => return None,
        Element::Script => "script",
        Element::Style => "style",
        Element::Textarea => "textarea",
        Element::Title => "title",
        Element::Meta => "",
    };
    text.match_indices("</")
        .map(|(offset, _)| offset)
        .find(|offset| {
            let rest = &text[offset + 2..];
            starts_with_ignoring_case(rest, name)
                && rest[name.len()..].starts_with(['>', ' ', '\t', '\n', '\x0c', '/'])
        })
}
