//! The table of results, each beside its limit and its target.
#![allow(clippy::print_stdout, reason = "the table goes to standard output")]

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::json;

#[derive(Debug)]
struct Row {
    name: String,
    value: f64,
    limit: Option<f64>,
    target: Option<f64>,
}

/// The results of a benchmark.
#[derive(Debug, Default)]
pub struct Report(Vec<Row>);

impl Report {
    /// Adds a result that must be at most `limit`, and should be at most `target`.
    pub fn add(&mut self, name: &str, value: f64, limit: Option<f64>, target: Option<f64>) {
        self.0.push(Row {
            name: name.to_owned(),
            value,
            limit,
            target,
        });
    }

    /// Adds a result that has no limit.
    pub fn note(&mut self, name: &str, value: f64) {
        self.add(name, value, None, None);
    }

    /// Prints the table and writes it to `out` as JSON. Fails if a result exceeds its `limit`.
    pub fn print_and_check(&self, out: &Path) -> Result<()> {
        println!("\n| | result | limit | target |\n|---|---:|---:|---:|");
        let (mut rows, mut missed) = (Vec::new(), Vec::new());
        for row in &self.0 {
            let is_missed = |limit: f64| row.value > limit || row.value.is_nan();
            let cell = |limit: Option<f64>| match limit {
                Some(limit) if is_missed(limit) => format!("{limit} (missed)"),
                Some(limit) => limit.to_string(),
                None => String::new(),
            };
            let (name, value) = (&row.name, (row.value * 1000.0).round() / 1000.0);
            println!(
                "| {name} | {value} | {} | {} |",
                cell(row.limit),
                cell(row.target)
            );
            rows.push(
                json!({"name": name, "value": row.value, "limit": row.limit, "target": row.target}),
            );
            missed.extend(row.limit.is_some_and(is_missed).then_some(name.as_str()));
        }
        std::fs::write(out, serde_json::to_string_pretty(&rows)?)?;
        ensure!(missed.is_empty(), "missed: {}", missed.join("; "));
        Ok(())
    }
}
