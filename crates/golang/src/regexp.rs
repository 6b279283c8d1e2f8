//! Go's `regexp` as templates use it: searching and replacing anywhere in a text.

use model::regex::RegexError;
use regex::{Captures, Regex};

/// Compiles a regular expression that finds `pattern` anywhere in a string. Errors use Go's
/// wording.
pub fn compile_unanchored(pattern: &str) -> Result<Regex, RegexError> {
    model::regex::Regex::compile_unanchored(pattern)
}

/// Replaces all matches, like Go's `ReplaceAllString`. `$1`, `$name` and `${name}` in `replacement`
/// refer to capture groups.
pub fn replace_all_regex_matches(regex: &Regex, text: &str, replacement: &str) -> String {
    regex
        .replace_all(text, |captures: &Captures<'_>| {
            expand_capture_references(replacement, captures)
        })
        .into_owned()
}

fn expand_capture_references(replacement: &str, captures: &Captures<'_>) -> String {
    let mut out = String::new();
    let mut rest = replacement;
    while let Some((before, after)) = rest.split_once('$') {
        out.push_str(before);
        if let Some(after) = after.strip_prefix('$') {
            out.push('$');
            rest = after;
            continue;
        }
        let Some((name, after)) = parse_group_reference(after) else {
            out.push('$');
            rest = after;
            continue;
        };

        let is_number =
            name.bytes().all(|b| b.is_ascii_digit()) && (name.len() == 1 || !name.starts_with('0'));
        let group = if is_number {
            name.parse().ok().and_then(|n| captures.get(n))
        } else {
            captures.name(name)
        };
        out.push_str(group.map_or("", |group| group.as_str()));
        rest = after;
    }
    out.push_str(rest);
    out
}

/// Parses the group name at the start of `text`, which follows a `$`. Returns the name and the rest
/// of the text.
fn parse_group_reference(text: &str) -> Option<(&str, &str)> {
    let inner = text.strip_prefix('{');
    let name = inner.unwrap_or(text);
    let end = name
        .find(|c: char| !c.is_alphanumeric() && c != '_')
        .unwrap_or(name.len());
    let (name, after) = name.split_at(end);
    let after = if inner.is_some() {
        after.strip_prefix('}')?
    } else {
        after
    };
    (!name.is_empty()).then_some((name, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regex_replace_all_matches_go() {
        let check = |pattern: &str, text: &str, replacement: &str, expected: &str| {
            assert_eq!(
                replace_all_regex_matches(&compile_unanchored(pattern).unwrap(), text, replacement),
                expected,
                "{pattern} {replacement}"
            );
        };
        check("(a+)(?P<x>b)", "aab ab", "$2-${1}$x$$", "b-aab$ b-ab$");
        check("a", "banana", "$1x", "bnn");
        check("^a", "aaa", "", "aa");
        check("x*", "abc", "-", "-a-b-c-");
        check("b", "abc", "$", "a$c");
        assert!(
            compile_unanchored("a**")
                .unwrap_err()
                .0
                .contains("invalid nested repetition operator")
        );
        assert!(compile_unanchored("(a{1000}){1000}").is_err());
    }
}
