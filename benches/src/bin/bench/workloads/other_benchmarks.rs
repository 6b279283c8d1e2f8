//! Figures from the other benchmarks.

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::store::{Kind, MIB};
use super::{Programs, Row};

/// Runs a benchmark once with pairs of flags and values, and returns its results.
fn run(name: &str, flags: &[[&str; 2]]) -> Result<Value> {
    let out = tempfile::NamedTempFile::new()?;
    let status = Command::new(std::env::current_exe()?)
        .arg(name)
        .args(flags.concat())
        .args(["--runs", "1", "--out"])
        .arg(out.path())
        .stdout(Stdio::null())
        .status()?;
    ensure!(status.success(), "{name} ended with {status}");
    Ok(serde_json::from_slice(&std::fs::read(out.path())?)?)
}

fn number(result: &Value, key: &str) -> Result<f64> {
    (result[key].as_f64()).with_context(|| format!("no {key} in {result}"))
}

pub(crate) fn ten_thousand_rules(programs: &Programs) -> Result<Vec<Row>> {
    let flags = [
        ["--only", "evaluation"],
        ["--isobar", &programs.isobar],
        ["--prometheus", &programs.prometheus],
    ];
    let results = run("rules", &flags)?;
    let cpu = |server: usize| number(&results[0][server], "us_per_rule");
    let other = Some((Kind::Prometheus.name(), cpu(1)?));
    Ok(vec![Row::new(
        "10,000 rules: CPU µs per rule",
        cpu(0)?,
        other,
    )])
}

/// Measures two sizes, because the agent's memory grows faster with the series than vmagent's.
pub(crate) fn agent(programs: &Programs) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for (targets, series) in [("293", "100,000"), ("1000", "342,000")] {
        let flags = [
            ["--isobar-agent", &programs.isobar],
            ["--vmagent", &programs.vmagent],
            ["--targets", targets],
        ];
        let results = run("scrape", &flags)?;
        for (name, key, unit) in [
            ("anonymous MiB", "anonymous", MIB),
            ("bytes sent per sample", "sent_per_sample", 1.0),
        ] {
            let name = format!("the agent with {series} series: {name}");
            let other = Some(("vmagent", number(&results[1], key)? / unit));
            rows.push(Row::new(name, number(&results[0], key)? / unit, other));
        }
    }
    Ok(rows)
}

pub(crate) fn real_sender(programs: &Programs) -> Result<Vec<Row>> {
    let flags = [
        ["--only", "main"],
        ["--isobar", &programs.isobar],
        ["--prometheus", &programs.prometheus],
        ["--victoria", &programs.victoria],
    ];
    let results = run("sender", &flags)?;
    let cpu = |receiver: &str| {
        let mut rows = results[0].as_array().into_iter().flatten();
        let row = rows.find(|row| row["receiver"] == receiver);
        let row = row.with_context(|| format!("no result for {receiver}"))?;
        number(&row["cost"], "cpu_s_per_million")
    };
    let other = Some((Kind::Victoria.name(), cpu("VictoriaMetrics")?));
    Result::from_iter(["one node", "three replicas"].map(|layout| {
        let name = format!("a real sender, {layout}: CPU s per million samples");
        Ok(Row::new(name, cpu(&format!("Isobar, {layout}"))?, other))
    }))
}
