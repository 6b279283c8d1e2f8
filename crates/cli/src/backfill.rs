//! `isobar backfill rules`: makes a server evaluate recording rules over a past time range, like promtool's
//! `tsdb create-blocks-from rules`. Existing samples are kept. Exit codes: 0 success, 1 failure, 2 usage error.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use http::Method;
use http_client::api::escape;
use model::seam::{Clock, SystemClock};
use model::{number, time};
use promql::ParseOptions;
use serde_json::Value;

use crate::query::Server;

/// Evaluations of a rule in one request: servers answer queries of up to 11,000 points.
const POINTS: i64 = 10_000;
/// How far back the end lies when none is given, ms: what is younger the running rules record.
const MARGIN: i64 = 3 * 3_600_000;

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
        default_value = "http://localhost:9090"
    )]
    url: String,
    /// Header to send, name=value; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's http_config.
    #[arg(long = "http.config.file", value_name = "FILE")]
    http_config: Option<PathBuf>,
    /// Start (RFC 3339 or unix seconds).
    #[arg(long, value_parser = moment)]
    start: i64,
    /// End (RFC 3339 or unix seconds); defaults to 3 hours ago.
    #[arg(long, value_parser = moment)]
    end: Option<i64>,
    /// Evaluation interval of groups that do not set one.
    #[arg(long = "eval-interval", value_name = "DURATION", default_value = "60s", value_parser = interval)]
    interval: i64,
    /// Evaluate the files as global rules, over all regions of the server.
    #[arg(long)]
    global: bool,
    /// The rule files.
    #[arg(required = true)]
    files: Vec<PathBuf>,
}

/// Parses a flag in RFC 3339 or Unix seconds.
pub(crate) fn moment(text: &str) -> Result<i64, String> {
    let seconds = number::parse_float(text).ok().filter(|seconds| seconds.abs() < 9e15);
    let ms = seconds.map(|seconds| (seconds * 1000.0).round() as i64).or_else(|| time::parse_rfc3339(text));
    ms.ok_or_else(|| format!("cannot parse {text:?} to a valid timestamp"))
}

/// Parses a flag that is a positive duration.
pub(crate) fn interval(text: &str) -> Result<i64, String> {
    let ms = time::parse_duration(text).map_err(|error| error.to_string())?;
    if ms > 0 { Ok(ms) } else { Err("must be positive".to_owned()) }
}

/// Runs the command with the arguments after it.
#[allow(clippy::print_stderr, reason = "this is the command line")]
pub fn run(args: Vec<String>) -> ExitCode {
    let command: Backfill = match crate::parse("isobar backfill rules", args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    match crate::block_on(carry_out(command)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("isobar: {error}");
            ExitCode::FAILURE
        }
    }
}

#[allow(clippy::print_stdout, reason = "this is the command line")]
async fn carry_out(command: Backfill) -> Result<(), String> {
    let end = command.end.unwrap_or_else(|| SystemClock::new().now_ms() - MARGIN);
    if end <= command.start {
        return Err("the start time is not before the end time".to_owned());
    }
    let server = Server { http_config: command.http_config, server: command.url, headers: command.headers };
    for file in &command.files {
        let name = file.to_string_lossy();
        let text = std::fs::read_to_string(file).map_err(|error| format!("{name}: {error}"))?;
        let rules = ruler::parse(&text, false, &ParseOptions::default())
            .map_err(|e| format!("{name}: {}", e.join("; ")))?;
        let intervals = rules
            .groups
            .iter()
            .map(|group| if group.interval > 0 { group.interval } else { command.interval });
        let span = intervals.min().unwrap_or(command.interval).saturating_mul(POINTS);
        let mut from = command.start;
        while from <= end {
            let until = from.saturating_add(span).min(end);
            // A parameter of its own, so that an earlier server does not backfill them as local rules.
            let rules = (if command.global { "global_rules" } else { "rules" }, text.as_str());
            let done = ask(&server, &name, rules, command.interval, from, until).await?;
            let count = |key: &str| done[key].as_u64().unwrap_or_default();
            let (samples, rejected) = (count("samples"), count("rejected"));
            let why = match done["firstReason"].as_str() {
                Some(reason) if rejected > 0 => format!(", {rejected} not stored: {reason}"),
                _ => String::new(),
            };
            println!(
                "{name}: {} to {}: {samples} samples of {} rules{why}",
                time::format_rfc3339(from),
                time::format_rfc3339(until),
                count("rules")
            );
            from = until + 1;
        }
    }
    Ok(())
}

async fn ask(
    server: &Server,
    file: &str,
    rules: (&str, &str),
    interval: i64,
    from: i64,
    until: i64,
) -> Result<Value, String> {
    let base = server.server.trim_end_matches('/');
    let base = if base.contains("://") { base.to_owned() } else { format!("http://{base}") };
    let seconds = |ms: i64| number::format_float(ms as f64 / 1000.0);
    let pairs = [
        rules,
        ("file", file),
        ("start", &seconds(from)),
        ("end", &seconds(until)),
        ("interval", &seconds(interval)),
    ];
    let form = pairs.map(|(name, value)| format!("{name}={}", escape(value))).join("&");
    let (status, body) = server.send(&Method::POST, &format!("{base}/api/v1/rules_backfill"), &form).await?;
    let answer: Value = serde_json::from_slice(&body)
        .map_err(|_| format!("the server returned {status}: {}", String::from_utf8_lossy(&body).trim()))?;
    if answer["status"] != "success" {
        return Err(answer["error"].as_str().unwrap_or("the server failed").to_owned());
    }
    Ok(answer["data"].clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_checked() {
        let parse =
            |args: &[&str]| Backfill::try_parse_from([&["x"], args].concat()).map_err(|e| e.to_string());
        let command = parse(&["--start=2026-01-01T00:00:00Z", "--eval-interval=30s", "r.yml"]).unwrap();
        assert_eq!((command.start, command.end, command.interval), (1_767_225_600_000, None, 30_000));
        for wrong in [
            &["r.yml"][..],
            &["--start=x", "r.yml"],
            &["--start=1"],
            &["--start=1", "--eval-interval=0s", "r"],
        ] {
            assert!(parse(wrong).is_err(), "{wrong:?}");
        }
    }
}
