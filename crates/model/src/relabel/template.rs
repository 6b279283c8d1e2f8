//! Replacement templates with Go's `Regexp.Expand` rules: `$1`, `$name`, `${name}`, `$$`.
//!
//! Used by relabelling and by PromQL's `label_replace`. The source of the rules is Go's `regexp`
//! package (`extract` and `expand_captures`).

use regex::Captures;

/// One piece of a replacement template: literal text, or a reference to a capture group by number
/// or name.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Text(String),
    Group(usize),
    Name(String),
}

/// A parsed replacement template. Every string is a valid template: text that does not form a
/// variable is literal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template {
    pieces: Vec<Piece>,
}

impl Template {
    /// Parses a replacement template. Parsing never fails.
    pub fn parse(text: &str) -> Self {
        let mut pieces = Vec::new();
        let mut literal = String::new();
        let mut rest = text;

        while let Some(at) = rest.find('$') {
            literal.push_str(&rest[..at]);
            rest = &rest[at + 1..];
            if let Some(after) = rest.strip_prefix('$') {
                literal.push('$');
                rest = after;
                continue;
            }
            let Some((name, after)) = parse_replacement_variable_name(rest) else {
                literal.push('$');
                continue;
            };

            if !literal.is_empty() {
                pieces.push(Piece::Text(std::mem::take(&mut literal)));
            }
            pieces.push(
                parse_group_number(name).map_or_else(|| Piece::Name(name.to_owned()), Piece::Group),
            );
            rest = after;
        }

        literal.push_str(rest);
        if !literal.is_empty() {
            pieces.push(Piece::Text(literal));
        }
        Self { pieces }
    }

    /// Appends the template to `out`, replacing its variables with the groups of a match. Groups
    /// that do not exist or did not participate expand to nothing.
    pub fn expand_captures(&self, captures: &Captures<'_>, out: &mut String) {
        for piece in &self.pieces {
            let text = match piece {
                Piece::Text(text) => text.as_str(),
                Piece::Group(number) => captures.get(*number).map_or("", |m| m.as_str()),
                Piece::Name(name) => captures.name(name).map_or("", |m| m.as_str()),
            };
            out.push_str(text);
        }
    }

    /// Returns the template's text if it has no variables.
    pub fn as_literal(&self) -> Option<&str> {
        match self.pieces.as_slice() {
            [] => Some(""),
            [Piece::Text(text)] => Some(text),
            _ => None,
        }
    }
}

/// Parses the variable name at the start of `text`, which follows a `$`. Returns the name and the
/// remaining text.
fn parse_replacement_variable_name(text: &str) -> Option<(&str, &str)> {
    let (inner, braced) = match text.strip_prefix('{') {
        Some(inner) => (inner, true),
        None => (text, false),
    };
    let is_word = |c: char| c.is_alphabetic() || c.is_numeric() || c == '_';
    let end = inner.find(|c| !is_word(c)).unwrap_or(inner.len());
    let (name, after) = inner.split_at(end);
    if name.is_empty() {
        return None;
    }

    match braced {
        true => after.strip_prefix('}').map(|after| (name, after)),
        false => Some((name, after)),
    }
}

/// Returns the group number if `name` is a decimal number without leading zeros.
fn parse_group_number(name: &str) -> Option<usize> {
    let leading_zero = name.len() > 1 && name.starts_with('0');
    if leading_zero || name.len() > 8 || !name.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    name.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_template_expands_to(pattern: &str, text: &str, template: &str, want: &str) {
        let regex = regex::Regex::new(pattern).unwrap();
        let mut out = String::new();
        Template::parse(template).expand_captures(&regex.captures(text).unwrap(), &mut out);
        assert_eq!(out, want, "{template:?} on {text:?}");
    }

    #[test]
    fn regex_replacement_variables_expand_as_in_go() {
        assert_template_expands_to("(.*)-(.*)", "a-b", "$2/$1", "b/a");
        assert_template_expands_to("(.*)-(.*)", "a-b", "${1}x", "ax");
        assert_template_expands_to("(.*)-(.*)", "a-b", "$1x", "");
        assert_template_expands_to("(?P<left>.*)-(.*)", "a-b", "$left.${left}$right", "a.a");
        assert_template_expands_to("(.*)-(.*)", "a-b", "$0|$3|$01|$$1", "a-b|||$1");
        assert_template_expands_to("(.*)-(.*)", "a-b", "$ ${} ${1 $-", "$ ${} ${1 $-");
        assert_template_expands_to("(a)|(b)", "a", "<$2>", "<>");
        assert_template_expands_to("(.*)", "x", "100%$", "100%$");
    }

    #[test]
    fn replacement_templates_without_variables_are_detected_as_literals() {
        assert_eq!(Template::parse("plain").as_literal(), Some("plain"));
        assert_eq!(Template::parse("").as_literal(), Some(""));
        assert_eq!(Template::parse("a$$b").as_literal(), Some("a$b"));
        assert_eq!(Template::parse("a$1").as_literal(), None);
    }
}
