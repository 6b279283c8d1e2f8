//! Parses and formats the matchers of alertmanager.yml, silences and filters, in the classic syntax
//! and in the UTF-8 syntax with quoted names. Input that is valid in both is parsed as classic.

use model::regex::Regex;
use model::{Labels, MatchOp, Matcher};

const OPERATORS: [(&str, MatchOp); 4] = [
    ("=~", MatchOp::Regex),
    ("!~", MatchOp::NotRegex),
    ("!=", MatchOp::NotEqual),
    ("=", MatchOp::Equal),
];

/// Parses a list such as `{a="b", c=~"d.*"}` and returns the matchers sorted. The braces are
/// optional.
pub fn parse_matchers(text: &str) -> Result<Vec<Matcher>, String> {
    let mut matchers = match parse_classic_matcher_list(text) {
        Ok(matchers) => matchers,
        Err(error) => parse_utf8_matcher_list(text).ok_or(error)?,
    };
    sort_matchers(&mut matchers);
    Ok(matchers)
}

/// Parses a single matcher without braces.
pub fn parse_matcher(text: &str) -> Result<Matcher, String> {
    if text.starts_with('{') || text.ends_with('}') {
        return Err(format!("unexpected open or close brace: {text}"));
    }
    parse_classic_matcher(text).or_else(|error| match parse_utf8_matcher_list(text).as_deref() {
        Some([matcher]) => Ok(matcher.clone()),
        _ => Err(error),
    })
}

/// Sorts matchers as Alertmanager does: by name, value and operator.
pub(crate) fn sort_matchers(matchers: &mut [Matcher]) {
    let operator_rank = |m: &Matcher| match m.match_op() {
        MatchOp::Equal => 0,
        MatchOp::NotEqual => 1,
        MatchOp::Regex => 2,
        MatchOp::NotRegex => 3,
    };
    matchers.sort_by(|a, b| {
        (a.name(), a.value(), operator_rank(a)).cmp(&(b.name(), b.value(), operator_rank(b)))
    });
}

/// Whether all `matchers` match `labels`. A missing label counts as empty.
pub(crate) fn all_matchers_match(matchers: &[Matcher], labels: &Labels) -> bool {
    matchers
        .iter()
        .all(|matcher| matches_label_value(matcher, labels.get(matcher.name()).unwrap_or("")))
}

/// Whether a label's value matches. Unlike in PromQL, `.` does not match a line feed.
pub fn matches_label_value(matcher: &Matcher, value: &str) -> bool {
    let Some(regex) = matcher.regex() else {
        return matcher.matches(value);
    };
    let mut is_match = regex.is_match(value);
    // In Alertmanager `.` does not match a line feed, unlike in the PromQL regex used above. That
    // matters only for a matching value with a line feed, so only then match again with
    // Alertmanager's rule.
    if is_match && value.contains('\n') && matcher.value().contains('.') {
        // Wrapping the regex in a group fails only for an unterminated `\Q`, which Alertmanager
        // rejects.
        let strict = Regex::compile_without_captures(&format!("(?-s:{})", matcher.value()));
        is_match = strict.map_or(true, |strict| strict.is_match(value));
    }
    is_match == (matcher.match_op() == MatchOp::Regex)
}

/// Formats matchers as `{a="b",c=~"d"}`, the form used in route keys.
pub fn format_matchers(matchers: &[Matcher]) -> String {
    format!(
        "{{{}}}",
        matchers
            .iter()
            .map(format_matcher)
            .collect::<Vec<_>>()
            .join(",")
    )
}

/// Formats a matcher as `a="b"`.
pub fn format_matcher(matcher: &Matcher) -> String {
    let name = matcher.name();
    let operator = matcher.match_op().as_str();
    let value = matcher.value();
    if name.contains(is_reserved_char) {
        return format!(
            "{}{operator}{}",
            golang::quote_go_string(name),
            golang::quote_go_string(value)
        );
    }
    let value = value
        .replace('\\', "\\\\")
        .replace('\n', "\\n")
        .replace('"', "\\\"");
    format!("{name}{operator}\"{value}\"")
}

fn is_reserved_char(c: char) -> bool {
    c.is_whitespace() || "{}!=~,\\\"'`".contains(c)
}

fn parse_classic_matcher_list(text: &str) -> Result<Vec<Matcher>, String> {
    let text = text.strip_prefix('{').unwrap_or(text);
    let text = text.strip_suffix('}').unwrap_or(text);

    let mut parts = Vec::new();
    let mut start = 0;
    let mut in_quotes = false;
    let mut is_escaped = false;
    for (offset, c) in text.char_indices() {
        match c {
            ',' if !in_quotes => {
                parts.push(&text[start..offset]);
                start = offset + 1;
            }
            '"' if !is_escaped => in_quotes = !in_quotes,
            _ => {}
        }
        is_escaped = c == '\\' && !is_escaped;
    }

    if !text[start..].trim().is_empty() {
        parts.push(text[start..].trim());
    }
    parts.into_iter().map(parse_classic_matcher).collect()
}

fn parse_classic_matcher(text: &str) -> Result<Matcher, String> {
    let format_error = || format!("bad matcher format: {text}");
    let trimmed = text.trim();
    let name_len = trimmed
        .find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':')
        .unwrap_or(trimmed.len());
    let (name, rest) = trimmed.split_at(name_len);
    if name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit()) {
        return Err(format_error());
    }

    let rest = rest.trim_start();
    let found = OPERATORS
        .iter()
        .find_map(|(text, op)| Some((*op, rest.strip_prefix(text)?.trim_start())));
    let (op, raw) = found.ok_or_else(format_error)?;

    let quote_error = || format!("matcher value contains unescaped double quote: {raw}");
    let mut inner = raw;
    let mut is_quote_open = false;
    if let Some(rest) = raw.strip_prefix('"') {
        (inner, is_quote_open) = (rest, true);
    }

    let mut value = String::new();
    let mut chars = inner.char_indices().peekable();
    while let Some((_, c)) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some((_, 'n')) => value.push('\n'),
                Some((_, c @ ('"' | '\\'))) => value.push(c),
                Some((_, c)) => value.extend(['\\', c]),
                None => value.push('\\'),
            },
            '"' if is_quote_open && chars.peek().is_none() => is_quote_open = false,
            '"' => return Err(quote_error()),
            c => value.push(c),
        }
    }

    if is_quote_open {
        return Err(quote_error());
    }
    Matcher::new(name, op, value).map_err(|error| error.to_string())
}

/// Parses a list of matchers in the UTF-8 syntax. Returns `None` if it is invalid.
fn parse_utf8_matcher_list(text: &str) -> Option<Vec<Matcher>> {
    let mut rest = text.trim();
    let has_braces = rest.starts_with('{');
    if has_braces {
        rest = rest[1..].trim_start();
    }

    let mut matchers = Vec::new();
    while !rest.is_empty() && !rest.starts_with('}') {
        let (name, after) = parse_matcher_name_or_value(rest)?;
        let (op, after) = OPERATORS.iter().find_map(|(text, op)| {
            Some((*op, after.trim_start().strip_prefix(text)?.trim_start()))
        })?;
        let (value, after) = parse_matcher_name_or_value(after)?;
        matchers.push(Matcher::new(name, op, value).ok()?);

        rest = after.trim_start();
        match rest.strip_prefix(',') {
            Some(after) => rest = after.trim_start(),
            None if rest.is_empty() || rest == "}" => {}
            None => return None,
        }
    }

    (rest == if has_braces { "}" } else { "" }).then_some(matchers)
}

/// Parses a quoted string or a run of unreserved characters. Returns it and the remaining input.
fn parse_matcher_name_or_value(text: &str) -> Option<(String, &str)> {
    if text.starts_with('"') {
        let mut is_escaped = false;
        let end = text.char_indices().skip(1).find(|(_, c)| {
            let is_closing_quote = *c == '"' && !is_escaped;
            is_escaped = *c == '\\' && !is_escaped;
            is_closing_quote
        })?;
        let (quoted, rest) = text.split_at(end.0 + 1);
        return Some((golang::unquote_go_string_literal(quoted)?, rest));
    }
    let len = text.find(is_reserved_char).unwrap_or(text.len());
    (len > 0).then(|| (text[..len].to_owned(), &text[len..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classic_and_utf8_matcher_syntaxes_are_parsed() {
        for (text, expected) in [
            (r#"{foo="bar", baz=~"a|b"}"#, r#"{baz=~"a|b",foo="bar"}"#),
            ("foo = bar", r#"{foo="bar"}"#),
            (r#"foo!="a,b",x!~y"#, r#"{foo!="a,b",x!~"y"}"#),
            (r#"a="x\"y\\z\n""#, r#"{a="x\"y\\z\n"}"#),
            ("", "{}"),
            ("{}", "{}"),
            // A matcher list without its closing brace is accepted.
            (r#"{foo="bar""#, r#"{foo="bar"}"#),
            (r#""my label"="ü",b=2"#, r#"{b="2","my label"="ü"}"#),
            ("ünicode=x", r#"{ünicode="x"}"#),
            (r"a=\d", r#"{a="\\d"}"#),
        ] {
            assert_eq!(
                format_matchers(&parse_matchers(text).unwrap()),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn regex_dot_does_not_match_a_line_feed() {
        let labels = Labels::from_pairs([("a", "x\ny")]).unwrap();
        for (text, expected) in [
            ("a=~.*", false),
            ("a=~.+", false),
            ("a=~x.*", false),
            ("a=~.*y", false),
            ("a=~x.y|z", false),
            ("a!~.*", true),
            ("a=~(?s).*", true),
            (r"a=~.\s.", true),
            ("a=~[^z]+", true),
        ] {
            assert_eq!(
                all_matchers_match(&parse_matchers(text).unwrap(), &labels),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn matcher_parse_errors_equal_those_of_amtool() {
        for (text, expected) in [
            ("foo", "bad matcher format: foo"),
            (
                r#"foo="a"b""#,
                r#"matcher value contains unescaped double quote: "a"b""#,
            ),
            (
                r#"foo="a"#,
                r#"matcher value contains unescaped double quote: "a"#,
            ),
            ("foo=~(", "error parsing regexp: missing closing ): `(`"),
        ] {
            assert_eq!(parse_matchers(text).unwrap_err(), expected, "{text}");
        }
        assert_eq!(
            parse_matcher("{a=b}").unwrap_err(),
            "unexpected open or close brace: {a=b}"
        );
        assert!(parse_matcher("a=b,c=d").is_ok_and(|m| m.value() == "b,c=d"));
    }
}
