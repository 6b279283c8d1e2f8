//! Prints the outcome of each comparison as soon as it is known, then the totals, and decides
//! whether the run succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use promql::quote::escape_for_terminal;
use serde_json::{Value, json};

use super::results::Difference;

/// The maximum number of differences per expression in the text output.
const MAX_SHOWN_DIFFERENCES: usize = 5;
/// The names of the comparison outcomes, in the order in which their totals are printed.
const OUTCOMES: [&str; 5] = ["equal", "different", "failed", "empty", "skipped"];

/// The kind of comparison between the two servers: expression results or metric history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ComparisonKind {
    /// Compares the results of an expression from a rule file or dashboard.
    Expression,
    /// Compares how many series matched a selector over the history range.
    History,
}

impl ComparisonKind {
    fn display_name(self) -> &'static str {
        match self {
            Self::Expression => "expression",
            Self::History => "history",
        }
    }
}

pub(super) enum Outcome {
    Equal,
    Different(Vec<Difference>),
    /// At least one of the servers returned an error for the query.
    Failed(String),
    /// There is no data to compare, which is no evidence that the servers agree.
    Empty,
    Skipped(String),
}

pub(super) struct Report {
    json: bool,
    totals: BTreeMap<(ComparisonKind, &'static str), usize>,
    /// For each server, the label names of the series that the other server lacks.
    unmatched_label_names: BTreeMap<&'static str, BTreeSet<String>>,
}

impl Report {
    pub(super) fn new(json: bool) -> Self {
        Self {
            json,
            totals: BTreeMap::new(),
            unmatched_label_names: BTreeMap::new(),
        }
    }

    pub(super) fn record_comparison_outcome(
        &mut self,
        subject: ComparisonKind,
        origin: &str,
        expr: &str,
        outcome: Outcome,
    ) -> Result<(), String> {
        let (name, details) = match outcome {
            Outcome::Equal => ("equal", Vec::new()),
            Outcome::Empty => ("empty", Vec::new()),
            Outcome::Failed(reason) => ("failed", vec![reason]),
            Outcome::Skipped(reason) => ("skipped", vec![reason]),
            Outcome::Different(differences) => {
                for Difference {
                    series, only_on, ..
                } in &differences
                {
                    if let Some(server) = only_on {
                        self.unmatched_label_names
                            .entry(server)
                            .or_default()
                            .extend(series.0.keys().cloned());
                    }
                }
                (
                    "different",
                    differences
                        .iter()
                        .map(|diff| format!("{}: {}", diff.series, diff.text))
                        .collect(),
                )
            }
        };
        *self.totals.entry((subject, name)).or_default() += 1;

        if self.json {
            let line = json!({"check": subject.display_name(), "outcome": name, "origin": origin, "expr": expr, "details": details});
            return print_json_line(&line);
        }

        if name == "equal" || (subject, name) == (ComparisonKind::History, "empty") {
            return Ok(());
        }
        print_escaped_line(&format!("{name} {}: {origin}", subject.display_name()))?;
        if !expr.is_empty() {
            print_escaped_line(&format!(
                "  {}",
                expr.lines().map(str::trim).collect::<Vec<_>>().join(" ")
            ))?;
        }
        details
            .iter()
            .take(MAX_SHOWN_DIFFERENCES)
            .try_for_each(|detail| print_escaped_line(&format!("    {detail}")))?;
        if details.len() > MAX_SHOWN_DIFFERENCES {
            print_escaped_line(&format!(
                "    and {} more; -o json lists all",
                details.len() - MAX_SHOWN_DIFFERENCES
            ))?;
        }
        Ok(())
    }

    /// Prints the total of each comparison outcome. Returns an error unless the totals show that
    /// the servers agree.
    pub(super) fn print_totals_and_require_agreement(self) -> Result<(), String> {
        let total = |subject, name| self.totals.get(&(subject, name)).copied().unwrap_or(0);
        for (subject, title) in [
            (ComparisonKind::Expression, "expressions"),
            (ComparisonKind::History, "history of metrics"),
        ] {
            if !self.json && self.totals.keys().any(|(counted, _)| *counted == subject) {
                let counts = OUTCOMES.map(|name| format!("{} {name}", total(subject, name)));
                print_escaped_line(&format!("{title}: {}", counts.join(", ")))?;
            }
        }

        let has_outcome = |name| {
            total(ComparisonKind::Expression, name) + total(ComparisonKind::History, name) > 0
        };
        if has_outcome("different") {
            Err(format!("the servers differ{}", self.external_labels_hint()))
        } else if has_outcome("failed") {
            Err("some queries failed".to_owned())
        } else if total(ComparisonKind::Expression, "equal") == 0 {
            Err("nothing was compared: every expression is empty or skipped".to_owned())
        } else {
            Ok(())
        }
    }

    /// Returns a hint about external labels, the usual reason why both servers seem to lack each
    /// other's series.
    fn external_labels_hint(&self) -> String {
        let (Some(old), Some(new)) = (
            self.unmatched_label_names.get("old"),
            self.unmatched_label_names.get("new"),
        ) else {
            return String::new();
        };
        let names: Vec<&str> = old
            .symmetric_difference(new)
            .map(String::as_str)
            .filter(|name| *name != model::METRIC_NAME)
            .collect();
        if names.is_empty() {
            return String::new();
        }

        format!(
            "; if these labels of one server are external labels, use --ignore-label or --new.match: {}",
            names.join(", ")
        )
    }
}

fn print_escaped_line(line: &str) -> Result<(), String> {
    write_stdout(&format!("{}\n", escape_for_terminal(line)))
}

fn print_json_line(value: &Value) -> Result<(), String> {
    write_stdout(&crate::query::print::render_json_line(value))
}

fn write_stdout(text: &str) -> Result<(), String> {
    std::io::stdout()
        .write_all(text.as_bytes())
        .map_err(|error| format!("failed to write the report: {error}"))
}
