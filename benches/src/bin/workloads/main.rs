//! Compares Isobar with its peers on short-lived pods, long labels, native histograms and rules.
//! Prints one table of medians.
//!
//! Usage: `workloads --isobar BIN --prometheus BIN --victoria BIN --vmagent BIN [--baseline BIN]
//! [--parts NAME,...] [--runs N] [--out FILE]`. The baseline is another version of Isobar, for the
//! parts that have no peer.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the report and the progress"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "a benchmark needs the system clock"
)]

mod other_benchmarks;
mod queries;
mod rules;
mod store;
mod writes;

use anyhow::{Context as _, Result, ensure};
use benches::options::Options;
use serde_json::json;

/// The paths of the programs.
#[derive(Default)]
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

fn main() -> Result<()> {
    let (mut programs, mut parts) = (Programs::default(), String::new());
    let options = Options::from_args(1, "benchmark-workloads.json", |flag, value| {
        value.clone_into(match flag {
            "--isobar" => &mut programs.isobar,
            "--baseline" => &mut programs.baseline,
            "--prometheus" => &mut programs.prometheus,
            "--victoria" => &mut programs.victoria,
            "--vmagent" => &mut programs.vmagent,
            "--parts" => &mut parts,
            _ => return false,
        });
        true
    })?;
    for (flag, path) in [
        ("--isobar", &programs.isobar),
        ("--prometheus", &programs.prometheus),
        ("--victoria", &programs.victoria),
        ("--vmagent", &programs.vmagent),
    ] {
        ensure!(!path.is_empty(), "{flag} is required");
    }
    ensure!(options.runs > 0, "--runs must be positive");
    let known = PARTS.map(|(name, _)| name).join(",");
    let selected = if parts.is_empty() { &known } else { &parts };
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
    Ok(std::fs::write(
        options.out,
        serde_json::to_string_pretty(&results)?,
    )?)
}
