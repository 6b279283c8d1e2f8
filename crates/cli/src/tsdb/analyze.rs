//! `isobar tsdb analyze`: the cardinality explorer as text. Exit codes: 0 success, 1 failure, 2 usage error.
#![allow(clippy::print_stderr, reason = "this is the command line")]

use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use http::Method;
use promql::quote::printable;
use serde_json::Value;

use crate::cluster::render::table;
use crate::query::Server;
use crate::query::client::{Client, Form};

#[derive(Parser, Debug)]
#[command(
    name = "isobar tsdb analyze",
    about = "Show which metrics, labels and jobs have grown since the day before",
    disable_version_flag = true
)]
struct AnalyzeCommand {
    /// Any node of the cluster.
    #[arg(long, value_name = "URL", default_value = "http://localhost:9090")]
    server: String,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's http_config.
    #[arg(long = "http.config.file", value_name = "FILE")]
    http_config: Option<PathBuf>,
    /// The tenant [default: the server's default tenant].
    #[arg(long)]
    tenant: Option<String>,
    /// Analyze only these series. For one metric, rules that reduce it are printed.
    #[arg(long = "match", value_name = "SELECTOR")]
    selector: Option<String>,
    /// Show the jobs that this label comes from, and what removing it saves.
    #[arg(long)]
    label: Option<String>,
    /// The day in UTC [default: today].
    #[arg(long, value_name = "YYYY-MM-DD")]
    date: Option<String>,
    /// The order of the rows.
    #[arg(long, default_value = "growth", value_parser = ["growth", "series", "disk"])]
    sort: String,
    /// Rows of each table.
    #[arg(long, default_value_t = 20)]
    limit: u16,
}

pub(super) fn run(args: Vec<String>) -> ExitCode {
    match crate::parse("isobar tsdb analyze", args, 2).map(|command| crate::block_on(analyze(command))) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(error)) => {
            eprintln!("isobar: {}", printable(&error));
            ExitCode::FAILURE
        }
        Err(code) => code,
    }
}

async fn analyze(command: AnalyzeCommand) -> Result<(), String> {
    let AnalyzeCommand { server, http_config, tenant, selector, label, date, sort, limit } = command;
    let headers = tenant.iter().map(|tenant| format!("X-Scope-OrgID={tenant}")).collect();
    let (client, mut form) = (Client::new(&Server { http_config, server, headers })?, Form::default());
    for (name, value) in [
        ("selector", selector),
        ("label", label.clone()),
        ("date", date),
        ("sort", Some(sort)),
        ("limit", Some(limit.to_string())),
    ] {
        form.add(name, &value.unwrap_or_default());
    }
    let response =
        client.call(Method::GET, "status/cardinality", &form).await.map_err(|error| error.message)?;
    items(&response["warnings"]).for_each(|warning| eprintln!("warning: {}", text(warning)));
    match std::io::stdout().write_all(render(&response["data"], label.as_deref()).as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.to_string()),
        _ => Ok(()),
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), printable)
}

fn render(data: &Value, label: Option<&str>) -> String {
    let number = |value: &Value| value.as_f64().unwrap_or(0.0);
    let change = |row: &Value, key: &str| format!("{:+}", number(&row[key]) - number(&row["previous"]));
    let share =
        |row: &Value, key: &str| format!("{:.1}%", 100.0 * number(&row[key]) / number(&data[key]).max(1.0));
    let disk = |row: &Value| format!("{:.2}MiB", number(&row["bytes"]) / f64::from(1 << 20));
    let series = |row: &Value| {
        vec![text(&row["name"]), text(&row["series"]), change(row, "series"), share(row, "series")]
    };
    let metrics = |list: &Value| {
        let rows = items(list)
            .map(|row| [series(row), vec![disk(row), share(row, "bytes"), text(&row["reads"])]].concat());
        table(&["METRIC", "SERIES", "CHANGE", "SHARE", "DISK", "DISK SHARE", "READS"], &Vec::from_iter(rows))
    };
    let labels = items(&data["labels"]).map(|row| {
        vec![text(&row["name"]), text(&row["values"]), change(row, "values"), text(&row["series"])]
    });
    let jobs = items(&data["jobs"])
        .map(|row| series(row).into_iter().chain(label.map(|_| text(&row["labelValues"]))).collect());
    let of_label = label.map(|label| format!("VALUES OF {label}"));
    let job_head =
        Vec::from_iter(["JOB", "SERIES", "CHANGE", "SHARE"].into_iter().chain(of_label.as_deref()));
    let (date, unread) = (text(&data["date"]), &data["unread"]);
    let mut parts = vec![
        format!(
            "{} series on {date}, {} since the day before. About {} per replica on disk.\n",
            data["series"],
            change(data, "series"),
            disk(data)
        ),
        metrics(&data["metrics"]),
        table(&["LABEL", "VALUES", "CHANGE", "SERIES"], &Vec::from_iter(labels)),
        table(&job_head, &Vec::from_iter(jobs)),
    ];
    if unread["count"] != 0 && items(&data["metrics"]).count() > 1 {
        let (since, share) = (text(&unread["since"]), share(unread, "series"));
        parts.push(format!(
            "Metrics not read since {since}: {}, with {share} of the series.\n{}",
            unread["count"],
            metrics(&unread["metrics"])
        ));
    }
    parts.extend(items(&data["suggestions"]).map(|rule| {
        let lines = rule["yaml"].as_str().unwrap_or_default().lines();
        let yaml: String = lines.map(|line| format!("{}\n", printable(line))).collect();
        format!(
            "# {}: saves {} series.\n# {}\n{yaml}",
            text(&rule["title"]),
            rule["seriesSaved"],
            text(&rule["note"])
        )
    }));
    parts.join("\n")
}
