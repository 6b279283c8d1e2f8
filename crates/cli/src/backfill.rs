//! `isobar backfill rules`: makes a server evaluate recording rules over a past time range, like
//! promtool's `tsdb create-blocks-from rules`. Existing samples are kept. Exit codes: 0 success, 1
//! failure, 2 usage error.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use http::Method;
use http_client::api::percent_encode;
use model::seam::{Clock, SystemClock};
use model::{number, time};
use promql::ParseOptions;
use serde_json::Value;

use crate::query::Server;

/// The maximum number of evaluations of a rule per request. Servers accept queries of up to 11,000
/// points.
const MAX_POINTS_PER_REQUEST: i64 = 10_000;
/// How far the default end time of a backfill lies in the past, in milliseconds. Newer samples are
/// left to the server's regular rule evaluation.
const DEFAULT_END_OFFSET_MS: i64 = 3 * 3_600_000;

#[derive(Parser, Debug)]
#[command(
    name = "isobar backfill rules",
    about = "Backfill recording rules over a past time range",
    disable_version_flag = true
)]
struct Backfill {
    /// A node of the cluster.
    #[arg(
        long = "server",
        visible_alias = "url",
        value_name = "URL",
        default_value_t = crate::connection::default_server()
    )]
    url: String,
    /// Header to send, name=value; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's
    /// http_config.
    #[arg(long = "http.config.file", value_name = "FILE")]
    http_config: Option<PathBuf>,
    /// Start (RFC 3339 or unix seconds).
    #[arg(long, value_parser = parse_timestamp_flag)]
    start: i64,
    /// End (RFC 3339 or unix seconds); defaults to 3 hours ago.
    #[arg(long, value_parser = parse_timestamp_flag)]
    end: Option<i64>,
    /// Evaluation interval of groups that do not set one.
    #[arg(long = "eval-interval", value_name = "DURATION", default_value = "60s", value_parser = parse_interval_flag)]
    interval: i64,
    /// Evaluate the files as global rules, over all regions of the server.
    #[arg(long)]
    global: bool,
    /// The rule files.
    #[arg(required = true)]
    files: Vec<PathBuf>,
}

/// Parses a timestamp flag, in RFC 3339 or Unix seconds, into milliseconds.
pub(crate) fn parse_timestamp_flag(text: &str) -> Result<i64, String> {
    let seconds = number::parse_float(text)
        .ok()
        .filter(|seconds| seconds.abs() < 9e15);
    let ms = seconds
        .map(|seconds| (seconds * 1000.0).round() as i64)
        .or_else(|| time::parse_rfc3339(text));
    ms.ok_or_else(|| format!("cannot parse {text:?} to a valid timestamp"))
}

/// Parses a flag that must be a positive duration into milliseconds.
pub(crate) fn parse_interval_flag(text: &str) -> Result<i64, String> {
    let ms = time::parse_duration(text).map_err(|error| error.to_string())?;
    if ms > 0 {
        Ok(ms)
    } else {
        Err("must be positive".to_owned())
    }
}

/// Runs `isobar backfill rules` with the arguments that follow the command name.
#[allow(clippy::print_stderr, reason = "this is the command line")]
pub fn run_backfill_command(args: Vec<String>) -> ExitCode {
    let command: Backfill = match crate::parse_command_args("isobar backfill rules", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    match crate::block_on(backfill_rules(command)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("isobar: {error}");
            ExitCode::FAILURE
        }
    }
}

#[allow(clippy::print_stdout, reason = "this is the command line")]
async fn backfill_rules(command: Backfill) -> Result<(), String> {
    let end = command
        .end
        .unwrap_or_else(|| SystemClock::new().now_ms() - DEFAULT_END_OFFSET_MS);
    if end <= command.start {
        return Err("the start time is not before the end time".to_owned());
    }

    let server = Server {
        http_config: command.http_config,
        server: command.url,
        headers: command.headers,
    };
    for file in &command.files {
        let name = file.to_string_lossy();
        let text = std::fs::read_to_string(file).map_err(|error| format!("{name}: {error}"))?;
        let rules = ruler::parse_rule_file(&text, false, &ParseOptions::default())
            .map_err(|e| format!("{name}: {}", e.join("; ")))?;

        let intervals = rules.groups.iter().map(|group| {
            if group.interval > 0 {
                group.interval
            } else {
                command.interval
            }
        });
        let max_request_range_ms = intervals
            .min()
            .unwrap_or(command.interval)
            .saturating_mul(MAX_POINTS_PER_REQUEST);

        let mut from = command.start;
        while from <= end {
            let until = from.saturating_add(max_request_range_ms).min(end);
            let rules = (
                if command.global {
                    "global_rules"
                } else {
                    "rules"
                },
                text.as_str(),
            );
            let summary =
                send_rule_backfill_request(&server, &name, rules, command.interval, from, until)
                    .await?;

            let count = |key: &str| summary[key].as_u64().unwrap_or_default();
            let samples = count("samples");
            let rejected = count("rejected");
            let rejection = match summary["firstReason"].as_str() {
                Some(reason) if rejected > 0 => format!(", {rejected} not stored: {reason}"),
                _ => String::new(),
            };
            println!(
                "{name}: {} to {}: {samples} samples of {} rules{rejection}",
                time::format_rfc3339(from),
                time::format_rfc3339(until),
                count("rules")
            );
            from = until + 1;
        }
    }
    Ok(())
}

async fn send_rule_backfill_request(
    server: &Server,
    file: &str,
    rules: (&str, &str),
    interval: i64,
    from: i64,
    until: i64,
) -> Result<Value, String> {
    let base = server.server.trim_end_matches('/');
    let base = if base.contains("://") {
        base.to_owned()
    } else {
        format!("http://{base}")
    };

    let seconds = |ms: i64| number::format_float(ms as f64 / 1000.0);
    let pairs = [
        rules,
        ("file", file),
        ("start", &seconds(from)),
        ("end", &seconds(until)),
        ("interval", &seconds(interval)),
    ];
    let form = pairs
        .map(|(name, value)| format!("{name}={}", percent_encode(value)))
        .join("&");

    let (status, body) = server
        .send_form(
            &Method::POST,
            &format!("{base}/api/v1/rules_backfill"),
            &form,
        )
        .await?;
    let response: Value = serde_json::from_slice(&body).map_err(|_| {
        format!(
            "the server returned {status}: {}",
            String::from_utf8_lossy(&body).trim()
        )
    })?;
    if response["status"] != "success" {
        return Err(response["error"]
            .as_str()
            .unwrap_or("the server failed")
            .to_owned());
    }
    Ok(response["data"].clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_backfill_arguments_are_rejected() {
        let parse = |args: &[&str]| {
            Backfill::try_parse_from([&["x"], args].concat()).map_err(|e| e.to_string())
        };
        let command = parse(&[
            "--start=2026-01-01T00:00:00Z",
            "--eval-interval=30s",
            "r.yml",
        ])
        .unwrap();
        assert_eq!(
            (command.start, command.end, command.interval),
            (1_767_225_600_000, None, 30_000)
        );
        for invalid in [
            &["r.yml"][..],
            &["--start=x", "r.yml"],
            &["--start=1"],
            &["--start=1", "--eval-interval=0s", "r"],
        ] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }
}
