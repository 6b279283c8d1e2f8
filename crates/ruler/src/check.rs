//! `promtool check rules`: its output, its lint, its exit codes.

use std::fmt::Write as _;

use model::Labels;
use promql::ParseOptions;

use crate::file::{RuleFile, parse};

/// What a check says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// For standard output.
    pub out: String,
    /// For standard error.
    pub err: String,
    /// A file cannot be used.
    pub broken: bool,
    /// The lint found something.
    pub linted: bool,
}

/// Checks `text`; `name` stands before its findings, `shown` is what is being checked.
pub fn check_text(
    shown: &str,
    name: &str,
    text: Result<String, String>,
    lint: bool,
    lenient: bool,
    options: &ParseOptions,
) -> CheckReport {
    let mut checked = CheckReport { out: format!("Checking {shown}\n"), ..CheckReport::default() };
    let before = if name.is_empty() { String::new() } else { format!("{name}: ") };
    if let Some(warning) = text.as_deref().ok().and_then(crate::file::ignored_content) {
        checked.err = format!("  WARNING: {warning}\n");
    }
    let parsed = text.map_err(|error| vec![error]).and_then(|text| parse(&text, lenient, options));
    // Writing into a String cannot fail.
    match parsed {
        Err(errors) => {
            checked.err.push_str("  FAILED:\n");
            for error in errors {
                let _ = writeln!(checked.err, "{before}{error}");
            }
            checked.broken = true;
        }
        Ok(file) => {
            match problems(&file).filter(|_| lint) {
                Some(problem) => {
                    let _ = write!(checked.err, "  FAILED:\n{problem}\n");
                    checked.linted = true;
                }
                None => {
                    let count: usize = file.groups.iter().map(|group| group.rules.len()).sum();
                    let _ = writeln!(checked.out, "  SUCCESS: {count} rules found");
                }
            }
            checked.out.push('\n');
        }
    }
    checked
}

/// Checks files one after the other; `None` instead of a text is what could not be read.
pub fn check_files<'a>(
    files: impl IntoIterator<Item = (&'a str, Result<String, String>)>,
    lint: bool,
    lenient: bool,
    options: &ParseOptions,
) -> Vec<CheckReport> {
    files.into_iter().map(|(name, text)| check_text(name, name, text, lint, lenient, options)).collect()
}

/// What the lint finds: rules that give the same series.
pub fn problems(file: &RuleFile) -> Option<String> {
    let rules = file.groups.iter().flat_map(|group| {
        group.rules.iter().map(|rule| {
            let mut labels = group.labels.clone();
            labels.extend(rule.labels.clone());
            (rule.name().to_owned(), Labels::from_pairs(&labels).unwrap_or_default())
        })
    });
    let mut rules: Vec<(String, Labels)> = rules.collect();
    rules.sort();
    let mut found: Vec<&(String, Labels)> =
        rules.windows(2).filter(|pair| pair[0] == pair[1]).map(|pair| &pair[0]).collect();
    found.dedup();
    if found.is_empty() {
        return None;
    }
    let mut out = format!("lint error {} duplicate rule(s) found.\n", found.len());
    for (name, labels) in found {
        let _ = write!(out, "Metric: {name}\nLabel(s):\n");
        for (name, value) in labels {
            let _ = writeln!(out, "\t{name}: {value}");
        }
    }
    out.push_str("Might cause inconsistency while recording expressions");
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn says_what_promtool_says() {
        let check =
            |text: &str| check_text("f", "f", Ok(text.to_owned()), true, false, &ParseOptions::default());
        let good = check("groups: [{name: a, rules: [{record: a, expr: b}]}]");
        assert_eq!((good.out.as_str(), good.err.as_str()), ("Checking f\n  SUCCESS: 1 rules found\n\n", ""));
        let bad = check("groups: [{name: a, rules: [{record: a}]}]");
        assert_eq!(
            bad.err,
            "  FAILED:\nf: 1:28: group \"a\", rule 1, \"a\": field 'expr' must be set in rule\n"
        );
        assert!(bad.broken && !bad.linted);
        let twice =
            check("groups: [{name: a, labels: {x: y}, rules: [{record: a, expr: b}, {record: a, expr: c}]}]");
        assert!(twice.linted && !twice.broken);
        assert_eq!(
            twice.err,
            "  FAILED:\nlint error 1 duplicate rule(s) found.\nMetric: a\nLabel(s):\n\tx: y\nMight cause inconsistency while \
             recording expressions\n"
        );
    }
}
