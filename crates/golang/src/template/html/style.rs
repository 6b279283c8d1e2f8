//! Tracks the escaping context of an HTML template through CSS text, and decodes CSS escape
//! sequences.

use super::context::{Comment, Context, State};
use super::markup::{TransitionResult, is_space, track_url_query_or_fragment_start};

pub(super) fn is_css_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_') || !c.is_ascii()
}

pub(super) fn update_escape_context_in_css(context: &mut Context, text: &str) -> usize {
    for (offset, found) in text.match_indices(['(', '"', '\'', '/']) {
        let rest = &text[offset + 1..];
        let (state, rest) = match found {
            "\"" => (State::CssString('"'), rest),
            "'" => (State::CssString('\''), rest),
            "/" if rest.starts_with('/') => (State::Comment(Comment::CssLine), &rest[1..]),
            "/" if rest.starts_with('*') => (State::Comment(Comment::CssBlock), &rest[1..]),
            "(" if ends_with_css_url_keyword(text[..offset].trim_ascii_end()) => {
                let rest = rest.trim_ascii_start();
                let quote = rest.chars().next().filter(|c| matches!(c, '"' | '\''));
                (State::CssUrl(quote), &rest[usize::from(quote.is_some())..])
            }
            _ => continue,
        };
        context.state = state;
        return text.len() - rest.len();
    }
    text.len()
}

fn ends_with_css_url_keyword(text: &str) -> bool {
    text[text.trim_end_matches(is_css_name_char).len()..].eq_ignore_ascii_case("url")
}

/// Updates the template's escaping context for text in a CSS string or `url(…)`. Any string may be
/// a URL, so the context tracks which part of the URL has been reached.
pub(super) fn update_escape_context_in_css_string(
    context: &mut Context,
    text: &str,
) -> TransitionResult {
    let state = context.state;
    let is_terminator = |c: char| match state {
        State::CssString(quote) | State::CssUrl(Some(quote)) => c == quote,
        _ => is_space(c) || c == ')',
    };

    let mut after_escape = 0;
    let mut chars = text.char_indices();
    while let Some((offset, c)) = chars.next() {
        if is_terminator(c) {
            // As in Go, when a CSS string closes, only the text up to its last escape sequence
            // determines which part of a URL the escaping context is in.
            track_url_query_or_fragment_start(context, &decode_css_escapes(&text[..after_escape]));
            context.state = State::Css;
            return Ok(offset + 1);
        }
        if c == '\\' {
            let unfinished = || {
                format!(
                    "unfinished escape sequence in CSS string: {}",
                    crate::quote_go_string(text)
                )
            };
            after_escape = offset + 1 + chars.next().ok_or_else(unfinished)?.1.len_utf8();
        }
    }

    track_url_query_or_fragment_start(context, &decode_css_escapes(&text[..after_escape]));
    track_url_query_or_fragment_start(context, &decode_css_escapes(&text[after_escape..]));
    Ok(text.len())
}

/// Decodes CSS escape sequences such as `\"` and `\3c `.
pub(super) fn decode_css_escapes(mut text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    while let Some((before, after)) = text.split_once('\\') {
        out.push_str(before);
        let digits = after
            .bytes()
            .take(6)
            .take_while(u8::is_ascii_hexdigit)
            .count();
        let Ok(code) = u32::from_str_radix(&after[..digits], 16) else {
            let mut chars = after.chars();
            out.extend(chars.next());
            text = chars.as_str();
            continue;
        };

        let (code, rest) = if code > 0x10_ffff {
            (code / 16, &after[digits - 1..])
        } else {
            (code, &after[digits..])
        };
        out.push(char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER));
        text = rest
            .strip_prefix("\r\n")
            .or_else(|| rest.strip_prefix(is_space))
            .unwrap_or(rest);
    }
    out + text
}
