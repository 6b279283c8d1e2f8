//! Checks rule files with the output, lints and exit codes of `promtool check rules`.

use std::fmt::Write as _;

use model::Labels;
use promql::ParseOptions;

use crate::file::{RuleFile, parse_rule_file};

/// The result of checking one rule file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// The text that the rule check prints to standard output.
    pub stdout: String,
    /// The text that the rule check prints to standard error.
    pub stderr: String,
    /// Whether the file is unreadable or invalid.
    pub is_invalid: bool,
    /// Whether the lint found duplicate rules.
    pub has_lint_errors: bool,
}

/// Checks the text of a rule file. `display_name` appears in the heading, and `name` prefixes each
/// error.
pub fn check_rule_file_text(
    display_name: &str,
    name: &str,
    text: Result<String, String>,
    lint: bool,
    lenient: bool,
    options: &ParseOptions,
) -> CheckReport {
    let mut report = CheckReport {
        stdout: format!("Checking {display_name}\n"),
        ..CheckReport::default()
    };
    let prefix = if name.is_empty() {
        String::new()
    } else {
        format!("{name}: ")
    };
    if let Some(warning) = text
        .as_deref()
        .ok()
        .and_then(crate::file::ignored_content_warning)
    {
        report.stderr = format!("  WARNING: {warning}\n");
    }

    let parsed = text
        .map_err(|error| vec![error])
        .and_then(|text| parse_rule_file(&text, lenient, options));
    // Writing into a String cannot fail.
    match parsed {
        Err(errors) => {
            report.stderr.push_str("  FAILED:\n");
            for error in errors {
                let _ = writeln!(report.stderr, "{prefix}{error}");
            }
            report.is_invalid = true;
        }
        Ok(file) => {
            match lint_duplicate_rules(&file).filter(|_| lint) {
                Some(problem) => {
                    let _ = write!(report.stderr, "  FAILED:\n{problem}\n");
                    report.has_lint_errors = true;
                }
                None => {
                    let count: usize = file.groups.iter().map(|group| group.rules.len()).sum();
                    let _ = writeln!(report.stdout, "  SUCCESS: {count} rules found");
                }
            }
            report.stdout.push('\n');
        }
    }
    report
}

/// Checks files in order. Each item is a file name with its text, or with the error from reading
/// it.
pub fn check_rule_files<'a>(
    files: impl IntoIterator<Item = (&'a str, Result<String, String>)>,
    lint: bool,
    lenient: bool,
    options: &ParseOptions,
) -> Vec<CheckReport> {
    files
        .into_iter()
        .map(|(name, text)| check_rule_file_text(name, name, text, lint, lenient, options))
        .collect()
}

/// Lints a rule file. Returns a message that lists the rules with the same name and labels, if
/// there are any.
pub fn lint_duplicate_rules(file: &RuleFile) -> Option<String> {
    let rules = file.groups.iter().flat_map(|group| {
        group.rules.iter().map(|rule| {
            let mut labels = group.labels.clone();
            labels.extend(rule.labels.clone());
            (
                rule.name().to_owned(),
                Labels::from_pairs(&labels).unwrap_or_default(),
            )
        })
    });
    let mut rules: Vec<(String, Labels)> = rules.collect();
    rules.sort();

    let mut duplicates: Vec<&(String, Labels)> = rules
        .windows(2)
        .filter(|pair| pair[0] == pair[1])
        .map(|pair| &pair[0])
        .collect();
    duplicates.dedup();
    if duplicates.is_empty() {
        return None;
    }

    let mut out = format!("lint error {} duplicate rule(s) found.\n", duplicates.len());
    for (name, labels) in duplicates {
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
    fn rule_check_output_matches_promtool() {
        let check = |text: &str| {
            check_rule_file_text(
                "f",
                "f",
                Ok(text.to_owned()),
                true,
                false,
                &ParseOptions::default(),
            )
        };

        let good = check("groups: [{name: a, rules: [{record: a, expr: b}]}]");
        assert_eq!(
            (good.stdout.as_str(), good.stderr.as_str()),
            ("Checking f\n  SUCCESS: 1 rules found\n\n", "")
        );

        let bad = check("groups: [{name: a, rules: [{record: a}]}]");
        assert_eq!(
            bad.stderr,
            "  FAILED:\nf: 1:28: group \"a\", rule 1, \"a\": field 'expr' must be set in rule\n"
        );
        assert!(bad.is_invalid && !bad.has_lint_errors);

        let twice = check(
            "groups: [{name: a, labels: {x: y}, rules: [{record: a, expr: b}, {record: a, expr: c}]}]",
        );
        assert!(twice.has_lint_errors && !twice.is_invalid);
        assert_eq!(
            twice.stderr,
            "  FAILED:\nlint error 1 duplicate rule(s) found.\nMetric: a\nLabel(s):\n\tx: y\nMight cause inconsistency while \
             recording expressions\n"
        );
    }
}
