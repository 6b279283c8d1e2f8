//! `isobar tsdb analyze`: prints the report of the cardinality explorer as text. Exit codes: 0
//! success, 1 failure, 2 usage error.
#![allow(clippy::print_stderr, reason = "this is the command line")]

use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use http::Method;
use promql::quote::escape_for_terminal;
use serde_json::Value;

use crate::cluster::render::render_table;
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
    #[arg(long, value_name = "URL", default_value_t = crate::connection::default_server())]
    server: String,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's
    /// http_config.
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

pub(super) fn run_tsdb_analyze_command(args: Vec<String>) -> ExitCode {
    match crate::parse_command_args("isobar tsdb analyze", args, 2)
        .map(|command| crate::block_on(analyze_cardinality(command)))
    {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err(error)) => {
            eprintln!("isobar: {}", escape_for_terminal(&error));
            ExitCode::FAILURE
        }
        Err(code) => code,
    }
}

async fn analyze_cardinality(command: AnalyzeCommand) -> Result<(), String> {
    let AnalyzeCommand {
        server,
        http_config,
        tenant,
        selector,
        label,
        date,
        sort,
        limit,
    } = command;
    let headers = tenant
        .iter()
        .map(|tenant| format!("X-Scope-OrgID={tenant}"))
        .collect();
    let client = Client::new(&Server {
        http_config,
        server,
        headers,
    })?;
    let mut form = Form::default();
    for (name, value) in [
        ("selector", selector),
        ("label", label.clone()),
        ("date", date),
        ("sort", Some(sort)),
        ("limit", Some(limit.to_string())),
    ] {
        form.append_form_parameter(name, &value.unwrap_or_default());
    }

    let response = client
        .call_api(Method::GET, "status/cardinality", &form)
        .await
        .map_err(|error| error.message)?;
    json_array_items(&response["warnings"])
        .for_each(|warning| eprintln!("warning: {}", format_json_value(warning)));
    match std::io::stdout()
        .write_all(render_cardinality_report(&response["data"], label.as_deref()).as_bytes())
    {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.to_string()),
        _ => Ok(()),
    }
}

fn json_array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn format_json_value(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), escape_for_terminal)
}

fn render_cardinality_report(data: &Value, label: Option<&str>) -> String {
    let number = |value: &Value| value.as_f64().unwrap_or(0.0);
    let format_change =
        |row: &Value, key: &str| format!("{:+}", number(&row[key]) - number(&row["previous"]));
    let share = |row: &Value, key: &str| {
        format!(
            "{:.1}%",
            100.0 * number(&row[key]) / number(&data[key]).max(1.0)
        )
    };
    let format_disk_size =
        |row: &Value| format!("{:.2}MiB", number(&row["bytes"]) / f64::from(1 << 20));

    let series_cells = |row: &Value| {
        vec![
            format_json_value(&row["name"]),
            format_json_value(&row["series"]),
            format_change(row, "series"),
            share(row, "series"),
        ]
    };
    let render_metrics_table = |list: &Value| {
        let rows = json_array_items(list).map(|row| {
            [
                series_cells(row),
                vec![
                    format_disk_size(row),
                    share(row, "bytes"),
                    format_json_value(&row["reads"]),
                ],
            ]
            .concat()
        });
        render_table(
            &[
                "METRIC",
                "SERIES",
                "CHANGE",
                "SHARE",
                "DISK",
                "DISK SHARE",
                "READS",
            ],
            &Vec::from_iter(rows),
        )
    };

    let labels = json_array_items(&data["labels"]).map(|row| {
        vec![
            format_json_value(&row["name"]),
            format_json_value(&row["values"]),
            format_change(row, "values"),
            format_json_value(&row["series"]),
        ]
    });
    let jobs = json_array_items(&data["jobs"]).map(|row| {
        series_cells(row)
            .into_iter()
            .chain(label.map(|_| format_json_value(&row["labelValues"])))
            .collect()
    });
    let label_column = label.map(|label| format!("VALUES OF {label}"));
    let job_header = Vec::from_iter(
        ["JOB", "SERIES", "CHANGE", "SHARE"]
            .into_iter()
            .chain(label_column.as_deref()),
    );

    let date = format_json_value(&data["date"]);
    let unread = &data["unread"];
    let mut parts = vec![
        format!(
            "{} series on {date}, {} since the day before. About {} per replica on disk.\n",
            data["series"],
            format_change(data, "series"),
            format_disk_size(data)
        ),
        render_metrics_table(&data["metrics"]),
        render_table(
            &["LABEL", "VALUES", "CHANGE", "SERIES"],
            &Vec::from_iter(labels),
        ),
        render_table(&job_header, &Vec::from_iter(jobs)),
    ];

    if unread["count"] != 0 && json_array_items(&data["metrics"]).count() > 1 {
        let since = format_json_value(&unread["since"]);
        let share = share(unread, "series");
        parts.push(format!(
            "Metrics not read since {since}: {}, with {share} of the series.\n{}",
            unread["count"],
            render_metrics_table(&unread["metrics"])
        ));
    }

    parts.extend(json_array_items(&data["suggestions"]).map(|rule| {
        let lines = rule["yaml"].as_str().unwrap_or_default().lines();
        let yaml: String = lines
            .map(|line| format!("{}\n", escape_for_terminal(line)))
            .collect();
        format!(
            "# {}: saves {} series.\n# {}\n{yaml}",
            format_json_value(&rule["title"]),
            rule["seriesSaved"],
            format_json_value(&rule["note"])
        )
    }));
    parts.join("\n")
}
