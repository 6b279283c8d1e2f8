//! Expands file patterns with `*`, `?` and `[a-z]` in any part of a path, as Go's `filepath.Glob`
//! does.

use std::io;
use std::path::{Path, PathBuf};

/// Returns the existing paths that match `pattern`, sorted. A directory that does not exist matches
/// nothing.
pub fn expand_file_glob(pattern: &str) -> io::Result<Vec<PathBuf>> {
    if !has_glob_metacharacter(pattern) {
        let exists = Path::new(pattern).try_exists()?;
        return Ok(if exists {
            vec![PathBuf::from(pattern)]
        } else {
            Vec::new()
        });
    }

    let path = Path::new(pattern);
    let (Some(name), parent) = (path.file_name().and_then(|n| n.to_str()), path.parent()) else {
        return Ok(Vec::new());
    };
    let parent = parent
        .map(|p| p.to_string_lossy().into_owned())
        .unwrap_or_default();
    let dirs = if has_glob_metacharacter(&parent) {
        expand_file_glob(&parent)?
    } else {
        vec![PathBuf::from(&parent)]
    };

    let mut paths = Vec::new();
    for dir in dirs {
        let listed = if dir.as_os_str().is_empty() {
            Path::new(".")
        } else {
            dir.as_path()
        };
        let entries = match std::fs::read_dir(listed) {
            Ok(entries) => entries,
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                continue;
            }
            Err(e) => return Err(e),
        };
        for entry in entries {
            let entry = entry?;
            if entry
                .file_name()
                .to_str()
                .is_some_and(|n| glob_matches_path_component(name, n))
            {
                paths.push(dir.join(entry.file_name()));
            }
        }
    }

    paths.sort();
    Ok(paths)
}

/// Whether `pattern` contains a glob metacharacter.
pub fn has_glob_metacharacter(pattern: &str) -> bool {
    pattern.contains(['*', '?', '['])
}

/// Whether one path component matches one pattern component.
fn glob_matches_path_component(pattern: &str, name: &str) -> bool {
    let pattern: Vec<char> = pattern.chars().collect();
    let name: Vec<char> = name.chars().collect();

    // On a mismatch, backtrack only to the last `*`, so that the time is bounded by the product of
    // the pattern and name lengths.
    let mut p = 0;
    let mut n = 0;
    let mut star: Option<(usize, usize)> = None;
    while n < name.len() {
        let step = match pattern.get(p) {
            Some('*') => {
                star = Some((p, n));
                p += 1;
                continue;
            }
            Some('?') => Some(1),
            Some('[') => match_character_class(&pattern[p..], name[n]),
            Some('\\') if p + 1 < pattern.len() => (pattern[p + 1] == name[n]).then_some(2),
            Some(c) => (*c == name[n]).then_some(1),
            None => None,
        };
        match (step, star) {
            (Some(len), _) => {
                p += len;
                n += 1;
            }
            (None, Some((star_index, name_index))) => {
                star = Some((star_index, name_index + 1));
                p = star_index + 1;
                n = name_index + 1;
            }
            (None, None) => return false,
        }
    }
    pattern[p..].iter().all(|c| *c == '*')
}

/// Returns the length of the character class at the start of `pattern` if the class matches `c`.
fn match_character_class(pattern: &[char], c: char) -> Option<usize> {
    let end = pattern
        .iter()
        .skip(2)
        .position(|c| *c == ']')
        .map(|at| at + 2)?;
    let (negated, mut set) = match pattern.get(1) {
        Some('^') => (true, &pattern[2..end]),
        _ => (false, &pattern[1..end]),
    };

    let mut found = false;
    while let [low, rest @ ..] = set {
        if let ['-', high, rest @ ..] = rest {
            found |= (*low..=*high).contains(&c);
            set = rest;
        } else {
            found |= *low == c;
            set = rest;
        }
    }
    (found != negated).then_some(end + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_patterns_match_path_components_as_in_go() {
        let matching = [
            ("*.json", "a.json"),
            ("a*b*c", "axxbyyc"),
            ("?.yml", "x.yml"),
            ("[a-c]1", "b1"),
            ("[^a]1", "b1"),
            ("*", "x"),
        ];
        let non_matching = [
            ("*.json", "a.yml"),
            ("a*b", "abc"),
            ("?.yml", "xx.yml"),
            ("[a-c]1", "d1"),
            ("[^a]1", "a1"),
            ("", "x"),
            ("[", "["),
        ];

        for (pattern, name) in matching {
            assert!(
                glob_matches_path_component(pattern, name),
                "{pattern} {name}"
            );
        }
        for (pattern, name) in non_matching {
            assert!(
                !glob_matches_path_component(pattern, name),
                "{pattern} {name}"
            );
        }
    }

    #[test]
    fn glob_returns_matching_paths_sorted() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["b.json", "a.json", "c.yml"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let list = |pattern: &str| {
            let found = expand_file_glob(&format!("{}/{pattern}", dir.path().display())).unwrap();
            found
                .iter()
                .map(|p| p.file_name().unwrap().to_str().unwrap().to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(list("*.json"), ["a.json", "b.json"]);
        assert_eq!(list("c.yml"), ["c.yml"]);
        assert!(list("d.yml").is_empty());
        assert!(list("none/*.yml").is_empty());
    }
}
