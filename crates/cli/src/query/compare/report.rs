//! Prints the outcome of each comparison as soon as it is known, then the totals, and decides
//! whether the run succeeded.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use promql::quote::escape_for_terminal;
use serde_json::{Value, json};

use super::results::Difference;

/// The maximum number of differences per expression in the text output.
const MAX_SHOWN_DIFFERENCES: usize = 5;
/// The names of the outcomes, in the order of the totals.
const OUTCOMES: [&str; 5] = ["equal", "different", "failed", "empty", "skipped"];

/// The kind of comparison.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// An expression from a file.
    Expression,
    /// The number of series of a selector in the past.
    History,
}

impl Subject {
    fn name(self) -> &'static str {
        match self {
            Self::Expression => "expression",
            Self::History => "history",
        }
    }
}

pub(super) enum Outcome {
    Equal,
    Different(Vec<Difference>),
    /// A server returned an error.
    Failed(String),
    /// There is no data to compare, which is no evidence that the servers agree.
    Empty,
    Skipped(String),
}

pub(super) struct Report {
    json: bool,
    totals: BTreeMap<(Subject, &'static str), usize>,
    /// For each server, the label names of the series that the other server lacks.
    unmatched_label_names: BTreeMap<&'static str, BTreeSet<String>>,
}

impl Report {
    pub(super) fn new(json: bool) -> Self {
        Self { json, totals: BTreeMap::new(), unmatched_label_names: BTreeMap::new() }
    }

    pub(super) fn record_outcome(
        &mut self,
        subject: Subject,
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
                for Difference { series, only_on, .. } in &differences {
                    if let Some(server) = only_on {
                        self.unmatched_label_names
                            .entry(server)
                            .or_default()
                            .extend(series.0.keys().cloned());
                    }
                }
                (
                    "different",
                    differences.iter().map(|diff| format!("{}: {}", diff.series, diff.text)).collect(),
                )
            }
        };
        *self.totals.entry((subject, name)).or_default() += 1;

        if self.json {
            let line = json!({"check": subject.name(), "outcome": name, "origin": origin, "expr": expr, "details": details});
            return print_json(&line);
        }

        if name == "equal" || (subject, name) == (Subject::History, "empty") {
            return Ok(());
        }
        print_line(&format!("{name} {}: {origin}", subject.name()))?;
        if !expr.is_empty() {
            print_line(&format!("  {}", expr.lines().map(str::trim).collect::<Vec<_>>().join(" ")))?;
        }
        details
            .iter()
            .take(MAX_SHOWN_DIFFERENCES)
            .try_for_each(|detail| print_line(&format!("    {detail}")))?;
        if details.len() > MAX_SHOWN_DIFFERENCES {
            print_line(&format!(
                "    and {} more; -o json lists all",
                details.len() - MAX_SHOWN_DIFFERENCES
            ))?;
        }
        Ok(())
    }

    /// Prints the totals. Fails unless they show that the servers agree.
    pub(super) fn finish(self) -> Result<(), String> {
        let total = |subject, name| self.totals.get(&(subject, name)).copied().unwrap_or(0);
        for (subject, title) in
            [(Subject::Expression, "expressions"), (Subject::History, "history of metrics")]
        {
            if !self.json && self.totals.keys().any(|(counted, _)| *counted == subject) {
                let counts = OUTCOMES.map(|name| format!("{} {name}", total(subject, name)));
                print_line(&format!("{title}: {}", counts.join(", ")))?;
            }
        }

        let has_outcome = |name| total(Subject::Expression, name) + total(Subject::History, name) > 0;
        if has_outcome("different") {
            Err(format!("the servers differ{}", self.external_labels_hint()))
        } else if has_outcome("failed") {
            Err("some queries failed".to_owned())
        } else if total(Subject::Expression, "equal") == 0 {
            Err("nothing was compared: every expression is empty or skipped".to_owned())
        } else {
            Ok(())
        }
    }

    /// Returns a hint about external labels, the usual reason why both servers seem to lack each
    /// other's series.
    fn external_labels_hint(&self) -> String {
        let (Some(old), Some(new)) =
            (self.unmatched_label_names.get("old"), self.unmatched_label_names.get("new"))
        else {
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

fn print_line(line: &str) -> Result<(), String> {
    write_stdout(&format!("{}\n", escape_for_terminal(line)))
}

fn print_json(value: &Value) -> Result<(), String> {
    write_stdout(&crate::query::print::render_json_line(value))
}

fn write_stdout(text: &str) -> Result<(), String> {
    std::io::stdout()
        .write_all(text.as_bytes())
        .map_err(|error| format!("failed to write the report: {error}"))
}
