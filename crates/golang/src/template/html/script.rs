//! Context transitions in JavaScript.

use super::context::{Comment, Context, JsCtx, State};
use super::markup::{Step, excerpt, starts_with_ignoring_case};
use crate::quote::quote;

pub(super) const LINE_ENDS: [char; 4] = ['\n', '\r', '\u{2028}', '\u{2029}'];

/// A `/` after one of these starts a regular expression.
const KEYWORDS: [&str; 14] = [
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
];

pub(super) fn is_identifier_part(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '$' | '_')
}

/// Whether a `<script>` of this `type` holds JavaScript or JSON.
pub(super) fn is_script_type(mime_type: &str) -> bool {
    let mime_type = mime_type.split(';').next().unwrap_or_default().trim().to_lowercase();
    match mime_type.split_once('/') {
        None => matches!(mime_type.as_str(), "" | "module"),
        Some(("application" | "text", "ecmascript" | "javascript" | "x-ecmascript" | "x-javascript"))
        | Some(("application", "json" | "ld+json") | ("text", "jscript" | "livescript")) => true,
        Some((kind, name)) => {
            kind == "text"
                && matches!(name.strip_prefix("javascript1.").map(str::as_bytes), Some([b'0'..=b'5']))
        }
    }
}

/// What a `/` would start after `code`, which has no strings, comments or regular expressions.
fn after(code: &str, before: JsCtx) -> JsCtx {
    let code = code.trim_end_matches(|c: char| c.is_whitespace() && c != '\u{85}' || c == '\u{feff}');
    let Some(last) = code.chars().next_back() else { return before };
    let expects_operand = match last {
        // `++` and `--` end an operand.
        '+' | '-' => (code.len() - code.trim_end_matches(last).len()) % 2 == 1,
        '.' => !code[..code.len() - 1].ends_with(|c: char| c.is_ascii_digit()),
        _ if ",<>=*%&|^?!~([:;{}".contains(last) => true,
        _ => KEYWORDS.contains(&&code[code.trim_end_matches(is_identifier_part).len()..]),
    };
    if expects_operand { JsCtx::Regexp } else { JsCtx::DivOp }
}

pub(super) fn in_code(context: &mut Context, text: &str) -> Step {
    let at = text.find(['"', '\'', '`', '/', '{', '}', '<', '-', '#']).unwrap_or(text.len());
    context.js = after(&text[..at], context.js);
    let rest = &text[at..];
    let comments = [
        ("//", Comment::JsLine),
        ("#!", Comment::JsLine),
        ("/*", Comment::JsBlock),
        ("<!--", Comment::JsHtmlOpen),
        ("-->", Comment::JsHtmlClose),
    ];
    if let Some((start, kind)) = comments.into_iter().find(|(start, _)| rest.starts_with(start)) {
        context.state = State::Comment(kind);
        return Ok(at + start.len());
    }
    match rest.chars().next() {
        None => return Ok(at),
        Some(quote @ ('"' | '\'')) => (context.state, context.js) = (State::JsString(quote), JsCtx::Regexp),
        Some('`') => (context.state, context.js) = (State::JsTemplate, JsCtx::Regexp),
        Some('/') => match context.js {
            JsCtx::Regexp => context.state = State::JsRegexp,
            JsCtx::DivOp => context.js = JsCtx::Regexp,
            JsCtx::Unknown => return Err(format!("'/' could start a division or regexp: {}", excerpt(rest))),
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
        Some(_) => {}
    }
    Ok(at + 1)
}

/// In a string, a template literal or a regular expression.
pub(super) fn in_literal(context: &mut Context, text: &str) -> Step {
    let mut in_class = false;
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match (context.state, c) {
            (_, '\\') if chars.next().is_none() => {
                return Err(format!("unfinished escape sequence in JS string: {}", quote(text)));
            }
            (State::JsTemplate, '$') if text[at..].starts_with("${") => {
                context.braces.push(0);
                context.state = State::Js;
                return Ok(at + 2);
            }
            (State::JsTemplate, '`') => {
                context.state = State::Js;
                return Ok(at + 1);
            }
            (State::JsRegexp, '[' | ']') => in_class = c == '[',
            // `</script` in a literal is escaped later.
            (State::JsRegexp, '/')
                if text[..at].ends_with('<') && starts_with_ignoring_case(&text[at..], "/script") => {}
            (State::JsRegexp, '/') | (State::JsString('"'), '"') | (State::JsString('\''), '\'')
                if !in_class =>
            {
                (context.state, context.js) = (State::Js, JsCtx::DivOp);
                return Ok(at + 1);
            }
            _ => {}
        }
    }
    if in_class { Err(format!("unfinished JS regexp charset: {}", quote(text))) } else { Ok(text.len()) }
}
