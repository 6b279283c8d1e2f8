//! Compares Isobar with its peers on short-lived pods, long labels, native histograms and rules.
//! Prints one table of medians.
//!
//! The baseline is another version of Isobar, for the parts that have no peer.

mod other_benchmarks;
mod queries;
mod rules;
mod store;
mod writes;

use anyhow::{Context as _, Result};
use serde_json::json;

use crate::options::Options;

/// The paths of the programs.
struct Programs {
    isobar: String,
    baseline: String,
    prometheus: String,
    victoria: String,
    vmagent: String,
}

/// One figure of Isobar, and the name and figure of what it is compared with.
struct Row {
    name: String,
    isobar: f64,
    other: Option<(&'static str, f64)>,
}

impl Row {
    fn new(name: impl Into<String>, isobar: f64, other: Option<(&'static str, f64)>) -> Self {
        Self {
            name: name.into(),
            isobar,
            other,
        }
    }
}

type Part = fn(&Programs) -> Result<Vec<Row>>;

const PARTS: [(&str, Part); 11] = [
    ("pods", queries::join_over_short_lived_pods),
    ("restarts", queries::join_across_restarts),
    ("churn", queries::history_with_churn),
    ("year", queries::maximum_by_day_over_a_year),
    ("shard", queries::large_query_of_one_shard),
    ("rule", rules::rule_against_query),
    ("histograms", writes::native_histograms),
    ("labels", writes::long_labels),
    ("rules", other_benchmarks::ten_thousand_rules),
    ("agent", other_benchmarks::agent),
    ("sender", other_benchmarks::real_sender),
];

fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Formats a figure with three significant digits, or as an integer.
fn format_figure(value: f64) -> String {
    let decimals = (2.0 - value.log10().floor()).clamp(0.0, 3.0) as usize;
    format!("{value:.decimals$}")
}

/// Prints the medians of the rows at `position` in all runs.
fn print_row(runs: &[Vec<Row>], position: usize) {
    let rows = Vec::from_iter(runs.iter().map(|run| &run[position]));
    let isobar = format_figure(median(rows.iter().map(|row| row.isobar)));
    let comparison = rows[0].other.map_or("| |".into(), |(name, _)| {
        let pairs = || rows.iter().filter_map(|r| Some((r.isobar, r.other?.1)));
        let other = format_figure(median(pairs().map(|(_, other)| other)));
        let ratio = format_figure(median(pairs().map(|(isobar, other)| isobar / other)));
        format!("{name} | {other} | {ratio}")
    });
    println!("| {} | {isobar} | {comparison} |", rows[0].name);
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let programs = Programs {
        isobar: options.get("isobar")?,
        baseline: options.optional("baseline").unwrap_or_default().to_owned(),
        prometheus: options.get("prometheus")?,
        victoria: options.get("victoria")?,
        vmagent: options.get("vmagent")?,
    };
    let known = PARTS.map(|(name, _)| name).join(",");
    let selected = options.optional("parts").unwrap_or(&known);
    let find = |name| {
        (PARTS.iter().find(|part| part.0 == name))
            .with_context(|| format!("there is no part {name}, only {known}"))
    };
    let selected = selected.split(',').map(find).collect::<Result<Vec<_>>>()?;

    let mut runs = Vec::new();
    for run in 1..=options.runs {
        let mut rows = Vec::new();
        for (name, measure) in &selected {
            eprintln!("run {run} of {}: {name}", options.runs);
            rows.extend(measure(&programs).with_context(|| format!("the part {name} failed"))?);
        }
        runs.push(rows);
    }

    println!("| | Isobar | compared with | | ratio |\n|---|---:|---|---:|---:|");
    (0..runs[0].len()).for_each(|position| print_row(&runs, position));
    let to_json = |row: &Row| json!({"name": row.name, "isobar": row.isobar, "other": row.other});
    let results = Vec::from_iter(
        runs.iter()
            .map(|run| Vec::from_iter(run.iter().map(to_json))),
    );
    options.write_results(results)
}
