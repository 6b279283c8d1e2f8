//! The syntax of the file patterns under `templates`, as Go's `filepath.Glob` checks it.

use std::iter::Peekable;
use std::str::CharIndices;

/// Rejects a malformed glob pattern. As in Go, a syntax error after a `*` counts only if some file
/// matches the pattern up to that point.
pub(super) fn check_glob_pattern(pattern: &str) -> Result<(), String> {
    let Some(error_offset) = first_glob_syntax_error_offset(pattern) else {
        return Ok(());
    };
    let valid = &pattern[..error_offset];
    if valid.contains('*') {
        let reached = &valid[..valid.rfind(['*', '/']).map_or(0, |at| at + 1)];
        if golang::glob::expand_file_glob(&format!("{reached}*"))
            .is_ok_and(|paths| paths.is_empty())
        {
            return Ok(());
        }
    }
    Err(format!("templates: {pattern}: syntax error in pattern"))
}

/// Returns the offset of the first malformed character class or escape.
fn first_glob_syntax_error_offset(pattern: &str) -> Option<usize> {
    let mut chars = pattern.char_indices().peekable();
    while let Some((at, c)) = chars.next() {
        let is_valid = match c {
            '\\' => chars.next().is_some(),
            '[' => skip_glob_character_class(&mut chars).is_some(),
            _ => true,
        };
        if !is_valid {
            return Some(at);
        }
    }
    None
}

/// Skips a character class after its opening bracket. Returns `None` if it is malformed.
fn skip_glob_character_class(chars: &mut Peekable<CharIndices<'_>>) -> Option<()> {
    let skip_bound = |chars: &mut Peekable<CharIndices<'_>>| match chars.next()?.1 {
        '-' | ']' => None,
        '\\' => chars.next().map(drop),
        _ => Some(()),
    };
    chars.next_if(|(_, c)| *c == '^');
    loop {
        skip_bound(chars)?;
        if chars.next_if(|(_, c)| *c == '-').is_some() {
            skip_bound(chars)?;
        }
        if chars.next_if(|(_, c)| *c == ']').is_some() {
            return Some(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_glob_patterns_are_rejected_as_in_go() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("a.tmpl"), "").unwrap();
        let check = |pattern: &str| {
            check_glob_pattern(&format!("{}/{pattern}", directory.path().display()))
        };
        for pattern in ["*.tmpl", r"[^a-c\]x].?", r"\[", "a]", "missing/*.[", "b*["] {
            assert_eq!(check(pattern), Ok(()), "{pattern}");
        }
        for pattern in [
            "[",
            "[]",
            "[^]",
            "[a-]",
            "[-a]",
            "[a",
            "a\\",
            "*.[tmpl",
            "missing/[.tmpl",
        ] {
            assert!(
                check(pattern).is_err_and(|error| error.ends_with("syntax error in pattern")),
                "{pattern}"
            );
        }
    }
}
