//! Tracks the escaping context of an HTML template through JavaScript code.

use super::context::{Comment, Context, JsCtx, State};
use super::markup::{TransitionResult, quoted_excerpt, starts_with_ignoring_case};
use crate::quote::quote_go_string;

pub(super) const LINE_ENDS: [char; 4] = ['\n', '\r', '\u{2028}', '\u{2029}'];

/// A `/` after one of these keywords starts a regular expression.
const KEYWORDS_BEFORE_REGEXP: [&str; 15] = [
    "break",
    "case",
    "continue",
    "delete",
    "do",
    "else",
    "finally",
    "in",
    "instanceof",
    "return",
    "throw",
    "try",
    "typeof",
    "void",
    "yield",
];

pub(super) fn is_js_identifier_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '$' | '_')
}

fn is_js_whitespace(c: char) -> bool {
    c.is_whitespace() && c != '\u{85}' || c == '\u{feff}'
}

/// Whether a `<script>` of this `type` holds JavaScript or JSON.
pub(super) fn is_js_mime_type(mime_type: &str) -> bool {
    let mime_type = mime_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_lowercase();
    match mime_type.split_once('/') {
        None => matches!(mime_type.as_str(), "" | "module"),
        Some((
            "application" | "text",
            "ecmascript" | "javascript" | "x-ecmascript" | "x-javascript",
        ))
        | Some(("application", "json" | "ld+json") | ("text", "jscript" | "livescript")) => true,
        Some((kind, name)) => {
            kind == "text"
                && matches!(
                    name.strip_prefix("javascript1.").map(str::as_bytes),
                    Some([b'0'..=b'5'])
                )
        }
    }
}

/// Returns whether a `/` after the JavaScript `code` starts a regular expression or is a division.
/// `code` must have no strings, comments or regular expressions.
fn classify_js_slash_as_regex_or_division(code: &str, before: JsCtx) -> JsCtx {
    let code = code.trim_end_matches(is_js_whitespace);
    let Some(last) = code.chars().next_back() else {
        return before;
    };
    let expects_operand = match last {
        // A single `+` or `-` expects an operand, whereas `++` and `--` end one.
        '+' | '-' => (code.len() - code.trim_end_matches(last).len()) % 2 == 1,
        '.' => !code[..code.len() - 1].ends_with(|c: char| c.is_ascii_digit()),
        _ if ",<>=*%&|^?!~([:;{}".contains(last) => true,
        _ => {
            let before = code.trim_end_matches(is_js_identifier_char);
            // After a dot, a keyword is the name of a property.
            KEYWORDS_BEFORE_REGEXP.contains(&&code[before.len()..])
                && !before.trim_end_matches(is_js_whitespace).ends_with('.')
        }
    };
    if expects_operand {
        JsCtx::Regexp
    } else {
        JsCtx::DivOp
    }
}

pub(super) fn advance_escaping_context_over_js_code(
    context: &mut Context,
    text: &str,
) -> TransitionResult {
    let offset = text
        .find(['"', '\'', '`', '/', '{', '}', '<', '-', '#'])
        .unwrap_or(text.len());
    context.js = classify_js_slash_as_regex_or_division(&text[..offset], context.js);
    let rest = &text[offset..];

    let comments = [
        ("//", Comment::JsLine),
        ("#!", Comment::JsLine),
        ("/*", Comment::JsBlock),
        ("<!--", Comment::JsHtmlOpen),
        ("-->", Comment::JsHtmlClose),
    ];
    if let Some((start, kind)) = comments
        .into_iter()
        .find(|(start, _)| rest.starts_with(start))
    {
        context.state = State::Comment(kind);
        return Ok(offset + start.len());
    }

    match rest.chars().next() {
        None => return Ok(offset),
        Some(quote @ ('"' | '\'')) => {
            (context.state, context.js) = (State::JsString(quote), JsCtx::Regexp)
        }
        Some('`') => (context.state, context.js) = (State::JsTemplate, JsCtx::Regexp),
        Some('/') => match context.js {
            JsCtx::Regexp => context.state = State::JsRegexp,
            JsCtx::DivOp => context.js = JsCtx::Regexp,
            JsCtx::Unknown => {
                return Err(format!(
                    "'/' could start a division or regexp: {}",
                    quoted_excerpt(rest)
                ));
            }
        },
        Some('}') if context.braces.last() == Some(&0) => {
            context.braces.pop();
            context.state = State::JsTemplate;
        }
        Some(brace @ ('{' | '}')) => {
            if let Some(open) = context.braces.last_mut() {
                *open = if brace == '{' { *open + 1 } else { *open - 1 };
            }
            context.js = JsCtx::Regexp;
        }
        // The name of a private member is no keyword either.
        Some('#') => {
            context.js = JsCtx::DivOp;
            return Ok(text.len() - rest[1..].trim_start_matches(is_js_identifier_char).len());
        }
        Some(_) => {}
    }
    Ok(offset + 1)
}

/// Advances the template's escaping context over a JavaScript string, template literal or regular
/// expression.
pub(super) fn advance_escaping_context_over_js_literal(
    context: &mut Context,
    text: &str,
) -> TransitionResult {
    let mut in_char_class = false;
    let mut chars = text.char_indices();
    while let Some((offset, c)) = chars.next() {
        match (context.state, c) {
            (_, '\\') if chars.next().is_none() => {
                return Err(format!(
                    "unfinished escape sequence in JS string: {}",
                    quote_go_string(text)
                ));
            }
            (State::JsTemplate, '$') if text[offset..].starts_with("${") => {
                context.braces.push(0);
                context.state = State::Js;
                return Ok(offset + 2);
            }
            (State::JsTemplate, '`') => {
                context.state = State::Js;
                return Ok(offset + 1);
            }
            (State::JsRegexp, '[' | ']') => in_char_class = c == '[',
            // The `/` of `</script` does not end the regular expression; its `<` is escaped when
            // the text node is rewritten.
            (State::JsRegexp, '/')
                if text[..offset].ends_with('<')
                    && starts_with_ignoring_case(&text[offset..], "/script") => {}
            (State::JsRegexp, '/')
            | (State::JsString('"'), '"')
            | (State::JsString('\''), '\'')
                if !in_char_class =>
            {
                (context.state, context.js) = (State::Js, JsCtx::DivOp);
                return Ok(offset + 1);
            }
            _ => {}
        }
    }
    if in_char_class {
        Err(format!(
            "unfinished JS regexp charset: {}",
            quote_go_string(text)
        ))
    } else {
        Ok(text.len())
    }
}
