//! Processes literal HTML: rewrites the text of a template, and strips the tags from a value.

use super::context::{Attr, Comment, Context, Delim, Element, State};
use super::markup::{self, TransitionResult, is_space, starts_with_ignoring_case};
use super::script;
use crate::quote::quote_go_string;

/// The named HTML character references, such as `&quot;`, that can change the escaping context
/// inside an attribute value.
const CHARACTER_REFERENCES: [(&str, char); 32] = [
    ("quot", '"'),
    ("QUOT", '"'),
    ("amp", '&'),
    ("AMP", '&'),
    ("lt", '<'),
    ("LT", '<'),
    ("gt", '>'),
    ("GT", '>'),
    ("nbsp", '\u{a0}'),
    ("apos;", '\''),
    ("grave;", '`'),
    ("num;", '#'),
    ("quest;", '?'),
    ("sol;", '/'),
    ("bsol;", '\\'),
    ("lpar;", '('),
    ("rpar;", ')'),
    ("lbrack;", '['),
    ("lsqb;", '['),
    ("rbrack;", ']'),
    ("rsqb;", ']'),
    ("lbrace;", '{'),
    ("lcub;", '{'),
    ("rbrace;", '}'),
    ("rcub;", '}'),
    ("ast;", '*'),
    ("dollar;", '$'),
    ("equals;", '='),
    ("excl;", '!'),
    ("semi;", ';'),
    ("Tab;", '\t'),
    ("NewLine;", '\n'),
];

/// Advances `context` over a text node, and returns the text without comments and with stray `<`
/// escaped.
pub(super) fn rewrite_text_node(context: &mut Context, text: &str) -> Result<String, String> {
    let mut out = String::with_capacity(text.len());
    let mut end_tag = None;
    let mut position = 0;

    while position < text.len() {
        let state = context.state;
        let in_attribute = context.delim != Delim::None;
        let len = if in_attribute {
            advance_context_over_attribute_value(context, &text[position..])?
        } else {
            // Cache the offset of the element's end tag, and search again only once it has been
            // passed, so that a long script takes linear time.
            let end = match end_tag {
                _ if markup::is_end_tag_ignored(context) || context.element == Element::None => {
                    text.len()
                }
                Some((element, end)) if element == context.element && end >= position => end,
                _ => {
                    let end = markup::find_end_tag(context, &text[position..])
                        .map_or(text.len(), |len| position + len);
                    end_tag = Some((context.element, end));
                    end
                }
            };
            if end == position {
                out.push_str(
                    if position > 0 && state == State::Comment(Comment::CssBlock) {
                        " "
                    } else {
                        ""
                    },
                );
                *context = Context::default();
                continue;
            }
            markup::scan_to_next_html_context(context, &text[position..end])?
        };

        let mut piece = &text[position..position + len];
        if let State::Comment(kind) = context.state
            && state != context.state
            && !in_attribute
        {
            let comment_opener_len = match kind {
                Comment::Html | Comment::JsHtmlOpen => "<!--".len(),
                Comment::JsHtmlClose => "-->".len(),
                _ => "/*".len(),
            };
            piece = &piece[..piece.len() - comment_opener_len];
        }

        match state {
            State::Text | State::Rcdata => {
                let tag_start = piece
                    .rfind('<')
                    .filter(|_| context.state == State::Tag)
                    .unwrap_or(piece.len());
                replace_selected_less_than_signs(&mut out, piece, "&lt;", |offset| {
                    offset < tag_start
                        && !starts_with_ignoring_case(&text[position + offset..], "<!DOCTYPE")
                });
            }
            State::Comment(_) if in_attribute => out.push_str(piece),
            // Replace a block comment with white space: it separates tokens, and in a script its
            // line breaks may separate statements.
            State::Comment(Comment::JsBlock) if piece.contains(script::LINE_ENDS) => out.push('\n'),
            State::Comment(Comment::JsBlock | Comment::CssBlock) => out.push(' '),
            State::Comment(_) => {}
            _ if state.is_in_javascript_literal() => {
                replace_selected_less_than_signs(&mut out, piece, "\\x3C", |offset| {
                    ["<script", "</script", "<!--"]
                        .iter()
                        .any(|tag| starts_with_ignoring_case(&piece[offset..], tag))
                })
            }
            _ => out.push_str(piece),
        }
        position += len;
    }
    Ok(out)
}

/// Appends `text` to `out`, writing `replacement` for each `<` whose offset satisfies
/// `should_replace`.
fn replace_selected_less_than_signs(
    out: &mut String,
    text: &str,
    replacement: &str,
    should_replace: impl Fn(usize) -> bool,
) {
    let mut written = 0;
    for (offset, _) in text
        .match_indices('<')
        .filter(|(offset, _)| should_replace(*offset))
    {
        out.extend([&text[written..offset], replacement]);
        written = offset + 1;
    }
    out.push_str(&text[written..]);
}

/// Returns the end of the current attribute value, and the offset after its delimiter.
fn find_attribute_value_end(delim: Delim, text: &str) -> Option<(usize, usize)> {
    match delim {
        Delim::DoubleQuote => text.find('"').map(|end| (end, end + 1)),
        Delim::SingleQuote => text.find('\'').map(|end| (end, end + 1)),
        Delim::SpaceOrTagEnd | Delim::None => {
            text.find(|c| is_space(c) || c == '>').map(|end| (end, end))
        }
    }
}

fn advance_context_over_attribute_value(context: &mut Context, text: &str) -> TransitionResult {
    let end = find_attribute_value_end(context.delim, text);
    let value = end.map_or(text, |(end, _)| &text[..end]);
    if context.delim == Delim::SpaceOrTagEnd
        && let Some(bad) = value.matches(['"', '\'', '<', '=', '`']).next()
    {
        return Err(format!(
            "{} in unquoted attr: {}",
            quote_go_string(bad),
            quote_go_string(value)
        ));
    }

    let Some((_, len)) = end else {
        let decoded = decode_character_references(text);
        let mut rest = decoded.as_str();
        while !rest.is_empty() {
            rest = &rest[markup::scan_to_next_html_context(context, rest)?..];
        }
        return Ok(text.len());
    };

    let holds_data = context.attr == Attr::ScriptType && !script::is_js_mime_type(value);
    *context = Context::from_parser_state_and_element(
        State::Tag,
        if holds_data {
            Element::None
        } else {
            context.element
        },
    );
    Ok(len)
}

fn decode_character_references(text: &str) -> String {
    let mut parts = text.split('&');
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (c, rest) = parse_character_reference(part).unwrap_or(('&', part));
        out.push(c);
        out.push_str(rest);
    }
    out
}

/// Parses the character reference after a `&`. Returns the character and the rest of the text.
fn parse_character_reference(text: &str) -> Option<(char, &str)> {
    let (c, rest) = match text.strip_prefix('#') {
        Some(number) => {
            let (base, digits) = number
                .strip_prefix(['x', 'X'])
                .map_or((10, number), |digits| (16, digits));
            let rest = digits.trim_start_matches(|c: char| c.is_digit(base));
            let code = u32::from_str_radix(&digits[..digits.len() - rest.len()], base).ok()?;
            (
                char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER),
                rest,
            )
        }
        None => {
            let (name, c) = CHARACTER_REFERENCES
                .iter()
                .find(|(name, _)| text.starts_with(name))?;
            (*c, &text[name.trim_end_matches(';').len()..])
        }
    };
    Some((c, rest.strip_prefix(';').unwrap_or(rest)))
}

/// Returns the text of an HTML fragment without its tags, comments, scripts and styles.
pub(super) fn strip_tags(html: &str) -> String {
    let mut out = String::new();
    let mut context = Context::default();
    let mut rest = html;
    let mut is_all_text = true;
    while !rest.is_empty() {
        if context.delim != Delim::None {
            let Some((_, len)) = find_attribute_value_end(context.delim, rest) else {
                break;
            };
            (context, rest) = (
                Context::from_parser_state_and_element(State::Tag, context.element),
                &rest[len..],
            );
            continue;
        }

        let state = context.state;
        let len = if matches!(state, State::Js | State::Css) {
            markup::find_end_tag(&context, rest)
                .inspect(|_| context = Context::default())
                .unwrap_or(rest.len())
        } else if let Ok(len) = markup::scan_to_next_html_context(&mut context, rest) {
            len
        } else {
            return out;
        };

        let piece;
        (piece, rest) = rest.split_at(len);
        if matches!(state, State::Text | State::Rcdata) {
            out.push_str(
                &piece[..piece
                    .rfind('<')
                    .filter(|_| context.state != state)
                    .unwrap_or(len)],
            );
        } else {
            is_all_text = false;
        }
    }
    if is_all_text { html.to_owned() } else { out }
}
