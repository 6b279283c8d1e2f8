//! Prints alerts and silences as tables with the same columns as amtool.

use std::fmt::Write as _;

use model::{MatchOp, Matcher};
use promql::quote::escape_for_terminal;
use serde_json::Value;

use super::{CommonFlags, Output, parse_api_timestamp_ms};

/// Writes `rows` as a table. Each column is as wide as its widest cell plus two spaces.
fn write_table(out: &mut String, rows: &[Vec<String>]) {
    let rows: Vec<Vec<String>> = rows
        .iter()
        .map(|row| {
            row.iter()
                .map(|cell| escape_for_terminal(cell).replace('\n', " "))
                .collect()
        })
        .collect();
    let width = |column: usize| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or(0)
            + 2
    };
    let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len)).map(width).collect();

    for row in &rows {
        for (cell, width) in row.iter().zip(&widths) {
            out.push_str(cell);
            out.extend(std::iter::repeat_n(' ', width - cell.chars().count()));
        }
        out.push('\n');
    }
}

fn build_table_row<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.map(str::to_owned).to_vec()
}

fn json_string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn into_json_array(value: Value) -> Vec<Value> {
    if let Value::Array(items) = value {
        items
    } else {
        Vec::new()
    }
}

fn write_json_line(out: &mut String, value: &Value) {
    out.push_str(&value.to_string());
    out.push('\n');
}

pub(super) fn write_alerts_as_table_or_json(
    out: &mut String,
    common: &CommonFlags,
    alerts: Value,
) -> Result<(), String> {
    let mut alerts = into_json_array(alerts);
    if common.output == Output::Json {
        write_json_line(out, &Value::Array(alerts));
        return Ok(());
    }

    alerts.sort_by_key(|alert| parse_api_timestamp_ms(&alert["startsAt"]));
    let format_pairs = |set: &Value| {
        let pairs = set.as_object().into_iter().flatten();
        let mut pairs: Vec<String> = pairs
            .map(|(name, value)| format!("{name}=\"{}\"", json_string_or_empty(value)))
            .collect();
        pairs.sort();
        pairs.join(" ")
    };

    let mut rows = Vec::new();
    if common.output == Output::Simple {
        rows.push(build_table_row([
            "Alertname",
            "Starts At",
            "Summary",
            "State",
        ]));
    } else {
        rows.push(build_table_row([
            "Labels",
            "Annotations",
            "Starts At",
            "Ends At",
            "Generator URL",
            "State",
        ]));
    }

    for alert in &alerts {
        let starts_at = common.format_api_timestamp(&alert["startsAt"]);
        let state = json_string_or_empty(&alert["status"]["state"]);
        rows.push(match common.output {
            Output::Simple => {
                vec![
                    json_string_or_empty(&alert["labels"]["alertname"]),
                    starts_at,
                    json_string_or_empty(&alert["annotations"]["summary"]),
                    state,
                ]
            }
            _ => vec![
                format_pairs(&alert["labels"]),
                format_pairs(&alert["annotations"]),
                starts_at,
                common.format_api_timestamp(&alert["endsAt"]),
                json_string_or_empty(&alert["generatorURL"]),
                state,
            ],
        });
    }

    write_table(out, &rows);
    Ok(())
}

/// Parses the matchers of a silence, skipping invalid ones.
fn parse_silence_matchers(silence: &Value) -> Vec<Matcher> {
    let parse_matcher = |matcher: &Value| {
        let is_regex = matcher["isRegex"].as_bool().unwrap_or(false);
        let is_equal = matcher["isEqual"].as_bool().unwrap_or(true);
        let op = match (is_equal, is_regex) {
            (true, false) => MatchOp::Equal,
            (false, false) => MatchOp::NotEqual,
            (true, true) => MatchOp::Regex,
            (false, true) => MatchOp::NotRegex,
        };
        Matcher::new(
            json_string_or_empty(&matcher["name"]),
            op,
            json_string_or_empty(&matcher["value"]),
        )
        .ok()
    };
    silence["matchers"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(parse_matcher)
        .collect()
}

/// Formats the time intervals of a recurring silence, such as `sunday 02:00-04:00 Europe/Berlin`.
fn format_time_intervals(intervals: &Value) -> String {
    let format_interval = |interval: &Value| {
        let part = |key: &str| match &interval[key] {
            Value::Array(items) => {
                let time = |item: &Value| {
                    format!(
                        "{}-{}",
                        json_string_or_empty(&item["start_time"]),
                        json_string_or_empty(&item["end_time"])
                    )
                };
                items
                    .iter()
                    .map(|item| item.as_str().map_or_else(|| time(item), str::to_owned))
                    .collect()
            }
            other => vec![json_string_or_empty(other)],
        };
        let parts = [
            "years",
            "months",
            "days_of_month",
            "weekdays",
            "times",
            "location",
        ]
        .map(|key| part(key).join(","));
        parts
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join(" ")
    };
    intervals
        .as_array()
        .into_iter()
        .flatten()
        .map(format_interval)
        .collect::<Vec<_>>()
        .join(" or ")
}

pub(super) fn write_silences(out: &mut String, common: &CommonFlags, mut silences: Vec<Value>) {
    if common.output == Output::Json {
        return write_json_line(out, &Value::Array(silences));
    }

    silences.sort_by_key(|silence| parse_api_timestamp_ms(&silence["endsAt"]));
    let mut rows = Vec::new();
    if common.output == Output::Simple {
        rows.push(build_table_row([
            "ID",
            "Matchers",
            "Ends At",
            "Created By",
            "Comment",
        ]));
    } else {
        rows.push(build_table_row([
            "ID",
            "Matchers",
            "Starts At",
            "Ends At",
            "Updated At",
            "Created By",
            "Comment",
        ]));
    }

    for silence in &silences {
        let id = json_string_or_empty(&silence["id"]);
        let matchers = parse_silence_matchers(silence);
        let author = json_string_or_empty(&silence["createdBy"]);
        let mut comment = json_string_or_empty(&silence["comment"]);
        if !silence["timeIntervals"].is_null() {
            // Writing into a String cannot fail.
            let _ = write!(
                comment,
                " (only {})",
                format_time_intervals(&silence["timeIntervals"])
            );
        }
        let ends_at = common.format_api_timestamp(&silence["endsAt"]);
        rows.push(match common.output {
            Output::Simple => {
                let matchers: Vec<String> = matchers.iter().map(alert::format_matcher).collect();
                vec![id, matchers.join(" "), ends_at, author, comment]
            }
            _ => {
                let starts_at = common.format_api_timestamp(&silence["startsAt"]);
                let updated_at = common.format_api_timestamp(&silence["updatedAt"]);
                vec![
                    id,
                    alert::format_matchers(&matchers),
                    starts_at,
                    ends_at,
                    updated_at,
                    author,
                    comment,
                ]
            }
        });
    }

    write_table(out, &rows);
}

pub(super) fn write_alertmanager_config(out: &mut String, output: Output, status: &Value) {
    if output == Output::Json {
        return write_json_line(out, status);
    }

    out.push_str(&json_string_or_empty(&status["config"]["original"]));
    out.push('\n');
    if output == Output::Extended {
        for name in [
            "buildUser",
            "goVersion",
            "revision",
            "version",
            "branch",
            "buildDate",
        ] {
            let _ = writeln!(
                out,
                "{name} {}",
                json_string_or_empty(&status["versionInfo"][name])
            );
        }
        let _ = writeln!(out, "uptime {}", json_string_or_empty(&status["uptime"]));
    }
}

/// Writes the notification log, one row per delivery attempt.
pub(super) fn write_notification_log(out: &mut String, common: &CommonFlags, log: &Value) {
    if common.output == Output::Json {
        return write_json_line(out, log);
    }

    let mut rows = vec![build_table_row([
        "Time",
        "Receiver",
        "Integration",
        "Group",
        "Why",
        "Alerts",
        "Outcome",
    ])];
    for delivery in log.as_array().into_iter().flatten() {
        let instead_of = json_string_or_empty(&delivery["insteadOf"]);
        let error = json_string_or_empty(&delivery["error"]);
        let receiver = json_string_or_empty(&delivery["receiver"]);
        rows.push(vec![
            common.format_api_timestamp(&delivery["time"]),
            if instead_of.is_empty() {
                receiver
            } else {
                format!("{receiver} (instead of {instead_of})")
            },
            json_string_or_empty(&delivery["integration"]),
            json_string_or_empty(&delivery["groupKey"]),
            json_string_or_empty(&delivery["reason"]),
            format!(
                "{} firing, {} resolved",
                delivery["firing"], delivery["resolved"]
            ),
            if error.is_empty() {
                "delivered".into()
            } else {
                error
            },
        ]);
    }

    write_table(out, &rows);
}
