//! How alerts and silences are printed: amtool's columns.

use std::fmt::Write as _;

use model::{MatchOp, Matcher};
use promql::quote::printable;
use serde_json::Value;

use super::{Common, Output, ms_of};

/// Lines of cells; each column is as wide as its widest cell, and two blanks.
fn table(out: &mut String, rows: &[Vec<String>]) {
    let rows: Vec<Vec<String>> =
        rows.iter().map(|row| row.iter().map(|cell| printable(cell).replace('\n', " ")).collect()).collect();
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0) + 2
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

fn row<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.map(str::to_owned).to_vec()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn items(value: Value) -> Vec<Value> {
    if let Value::Array(items) = value { items } else { Vec::new() }
}

fn json(out: &mut String, value: &Value) {
    out.push_str(&value.to_string());
    out.push('\n');
}

pub(super) fn alerts(out: &mut String, common: &Common, alerts: Value) -> Result<(), String> {
    let mut alerts = items(alerts);
    if common.output == Output::Json {
        json(out, &Value::Array(alerts));
        return Ok(());
    }
    alerts.sort_by_key(|alert| ms_of(&alert["startsAt"]));
    let pairs = |set: &Value| {
        let pairs = set.as_object().into_iter().flatten();
        let mut pairs: Vec<String> =
            pairs.map(|(name, value)| format!("{name}=\"{}\"", text(value))).collect();
        pairs.sort();
        pairs.join(" ")
    };
    let mut rows = Vec::new();
    if common.output == Output::Simple {
        rows.push(row(["Alertname", "Starts At", "Summary", "State"]));
    } else {
        rows.push(row(["Labels", "Annotations", "Starts At", "Ends At", "Generator URL", "State"]));
    }
    for alert in &alerts {
        let (starts, state) = (common.date(&alert["startsAt"]), text(&alert["status"]["state"]));
        rows.push(match common.output {
            Output::Simple => {
                vec![
                    text(&alert["labels"]["alertname"]),
                    starts,
                    text(&alert["annotations"]["summary"]),
                    state,
                ]
            }
            _ => vec![
                pairs(&alert["labels"]),
                pairs(&alert["annotations"]),
                starts,
                common.date(&alert["endsAt"]),
                text(&alert["generatorURL"]),
                state,
            ],
        });
    }
    table(out, &rows);
    Ok(())
}

/// The matchers of a silence.
fn matchers(silence: &Value) -> Vec<Matcher> {
    let matcher = |matcher: &Value| {
        let (is_regex, is_equal) =
            (matcher["isRegex"].as_bool().unwrap_or(false), matcher["isEqual"].as_bool().unwrap_or(true));
        let op = match (is_equal, is_regex) {
            (true, false) => MatchOp::Equal,
            (false, false) => MatchOp::NotEqual,
            (true, true) => MatchOp::Regex,
            (false, true) => MatchOp::NotRegex,
        };
        Matcher::new(text(&matcher["name"]), op, text(&matcher["value"])).ok()
    };
    silence["matchers"].as_array().into_iter().flatten().filter_map(matcher).collect()
}

/// The hours of a silence that comes again, such as `sunday 02:00-04:00 Europe/Berlin`.
fn hours(intervals: &Value) -> String {
    let one = |interval: &Value| {
        let part = |key: &str| match &interval[key] {
            Value::Array(items) => {
                let time =
                    |item: &Value| format!("{}-{}", text(&item["start_time"]), text(&item["end_time"]));
                items.iter().map(|item| item.as_str().map_or_else(|| time(item), str::to_owned)).collect()
            }
            other => vec![text(other)],
        };
        let parts = ["years", "months", "days_of_month", "weekdays", "times", "location"]
            .map(|key| part(key).join(","));
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
    };
    intervals.as_array().into_iter().flatten().map(one).collect::<Vec<_>>().join(" or ")
}

pub(super) fn silences(out: &mut String, common: &Common, mut silences: Vec<Value>) {
    if common.output == Output::Json {
        return json(out, &Value::Array(silences));
    }
    silences.sort_by_key(|silence| ms_of(&silence["endsAt"]));
    let mut rows = Vec::new();
    if common.output == Output::Simple {
        rows.push(row(["ID", "Matchers", "Ends At", "Created By", "Comment"]));
    } else {
        rows.push(row(["ID", "Matchers", "Starts At", "Ends At", "Updated At", "Created By", "Comment"]));
    }
    for silence in &silences {
        let (id, matchers) = (text(&silence["id"]), matchers(silence));
        let (by, mut comment) = (text(&silence["createdBy"]), text(&silence["comment"]));
        if !silence["timeIntervals"].is_null() {
            // Writing into a String cannot fail.
            let _ = write!(comment, " (only {})", hours(&silence["timeIntervals"]));
        }
        let ends = common.date(&silence["endsAt"]);
        rows.push(match common.output {
            Output::Simple => {
                let matchers: Vec<String> = matchers.iter().map(alert::matcher_text).collect();
                vec![id, matchers.join(" "), ends, by, comment]
            }
            _ => {
                let (starts, updated) =
                    (common.date(&silence["startsAt"]), common.date(&silence["updatedAt"]));
                vec![id, alert::matchers_text(&matchers), starts, ends, updated, by, comment]
            }
        });
    }
    table(out, &rows);
}

pub(super) fn config(out: &mut String, output: Output, status: &Value) {
    if output == Output::Json {
        return json(out, status);
    }
    out.push_str(&text(&status["config"]["original"]));
    out.push('\n');
    if output == Output::Extended {
        for name in ["buildUser", "goVersion", "revision", "version", "branch", "buildDate"] {
            let _ = writeln!(out, "{name} {}", text(&status["versionInfo"][name]));
        }
        let _ = writeln!(out, "uptime {}", text(&status["uptime"]));
    }
}

/// Who was told of which alerts.
pub(super) fn log(out: &mut String, common: &Common, log: &Value) {
    if common.output == Output::Json {
        return json(out, log);
    }
    let mut rows = vec![row(["Time", "Receiver", "Integration", "Group", "Why", "Alerts", "Outcome"])];
    for delivery in log.as_array().into_iter().flatten() {
        let (instead, error) = (text(&delivery["insteadOf"]), text(&delivery["error"]));
        let receiver = text(&delivery["receiver"]);
        rows.push(vec![
            common.date(&delivery["time"]),
            if instead.is_empty() { receiver } else { format!("{receiver} (instead of {instead})") },
            text(&delivery["integration"]),
            text(&delivery["groupKey"]),
            text(&delivery["reason"]),
            format!("{} firing, {} resolved", delivery["firing"], delivery["resolved"]),
            if error.is_empty() { "delivered".into() } else { error },
        ]);
    }
    table(out, &rows);
}
