//! `isobar query instant|range|series|labels`: queries a server through its HTTP API. Arguments, output and exit codes are
//! promtool's (`cmd/promtool/query.go`).
//!
//! This module has the command line; `query/client.rs` sends the requests, and `query/print.rs` prints the results.
//! `isobar query compare`, which promtool lacks, is in `query/compare.rs`.

pub(crate) mod client;
mod compare;
mod print;

use std::path::PathBuf;
use std::process::ExitCode;

use bytes::Bytes;
use clap::{Args, Parser, Subcommand, ValueEnum};
use http::{Method, StatusCode};
use http_client::api::escape;
use model::seam::{Clock, SystemClock};
use model::{number, time};
use promql::quote::printable;
use serde_json::Value;

use client::{Client, Form};

/// How far `series` and `labels` look back and ahead when no time is given, ms: 9,999 hours.
const FAR_MS: i64 = 9_999 * 3_600_000;

#[derive(Parser, Debug)]
#[command(name = "isobar query", about = "Run a query against a server", disable_version_flag = true)]
struct QueryCommand {
    /// Output format of the query.
    #[arg(short = 'o', long, value_enum, default_value_t = Format::Promql, global = true)]
    format: Format,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's http_config.
    #[arg(long = "http.config.file", value_name = "FILE", global = true)]
    http_config: Option<PathBuf>,
    /// URL of the server, in place of the SERVER argument.
    // Only for the help text: `with_positional_server` moves the value.
    #[arg(id = "server_flag", long = "server", value_name = "URL", global = true)]
    _server: Option<String>,
    #[command(subcommand)]
    action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Promql,
    Json,
}

#[derive(Subcommand, Debug)]
enum Action {
    #[command(flatten)]
    Query(What),
    /// Compare the results of rule files or dashboards on two servers.
    Compare(Box<compare::Compare>),
}

#[derive(Subcommand, Debug)]
enum What {
    /// Run an instant query.
    Instant {
        #[command(flatten)]
        server: Server,
        /// PromQL expression.
        #[arg(allow_hyphen_values = true)]
        expr: String,
        /// Evaluation time (RFC 3339 or unix seconds).
        #[arg(long, allow_hyphen_values = true)]
        time: Option<String>,
    },
    /// Run a range query.
    Range {
        #[command(flatten)]
        server: Server,
        /// PromQL expression.
        #[arg(allow_hyphen_values = true)]
        expr: String,
        /// Start (RFC 3339 or unix seconds); defaults to 5 minutes before the end.
        #[arg(long, allow_hyphen_values = true)]
        start: Option<String>,
        /// End (RFC 3339 or unix seconds); defaults to now.
        #[arg(long, allow_hyphen_values = true)]
        end: Option<String>,
        /// Step, for example 15s; defaults to about 250 points.
        #[arg(long)]
        step: Option<String>,
    },
    /// List series.
    Series {
        #[command(flatten)]
        server: Server,
        /// Series selector; may be repeated.
        #[arg(long = "match", required = true)]
        selectors: Vec<String>,
        #[command(flatten)]
        range: Range,
    },
    /// List the values of a label.
    Labels {
        #[command(flatten)]
        server: Server,
        /// Label name.
        name: String,
        /// Series selector; may be repeated.
        #[arg(long = "match")]
        selectors: Vec<String>,
        #[command(flatten)]
        range: Range,
    },
}

#[derive(Args, Debug, Default)]
pub(crate) struct Server {
    /// TLS, credentials and headers.
    #[arg(skip)]
    pub(crate) http_config: Option<PathBuf>,
    /// URL of the server, for example http://localhost:9090.
    pub(crate) server: String,
    /// Extra header to send, as name=value; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    pub(crate) headers: Vec<String>,
}

#[derive(Args, Debug)]
struct Range {
    /// Start (RFC 3339 or unix seconds).
    #[arg(long, allow_hyphen_values = true)]
    start: Option<String>,
    /// End (RFC 3339 or unix seconds).
    #[arg(long, allow_hyphen_values = true)]
    end: Option<String>,
}

/// Rewrites `--server URL` as promtool's positional argument. An optional positional before the expression would be ambiguous,
/// because an expression may start with a hyphen.
fn with_positional_server(mut args: Vec<String>) -> Vec<String> {
    let mut flags = args.iter().take_while(|arg| *arg != "--");
    let Some(at) = flags.position(|arg| arg == "--server" || arg.starts_with("--server=")) else {
        return args;
    };
    let (url, words) = match (args[at].split_once('='), args.get(at + 1)) {
        (Some((_, url)), _) => (url.to_owned(), 1),
        (None, Some(url)) => (url.clone(), 2),
        (None, None) => return args,
    };
    args.drain(at..at + words);
    let subcommand = args.iter().position(|arg| <Action as Subcommand>::has_subcommand(arg));
    args.insert(subcommand.map_or(args.len(), |at| at + 1), url);
    args
}

/// Runs the command with the arguments after `query`. Exit codes: 0 done, 1 failed or wrong usage.
#[allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the command line")]
pub fn run(args: Vec<String>) -> ExitCode {
    let command: QueryCommand = match crate::parse("isobar query", with_positional_server(args), 1) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let json = command.format == Format::Json;
    let mut what = match command.action {
        Action::Query(what) => what,
        Action::Compare(compare) => return compare::run(&compare, command.http_config.as_deref(), json),
    };
    let (What::Instant { server, .. }
    | What::Range { server, .. }
    | What::Series { server, .. }
    | What::Labels { server, .. }) = &mut what;
    server.http_config = command.http_config;
    match crate::block_on(ask(&what, json, SystemClock::new().now_ms())) {
        Ok(answer) => {
            for warning in &answer.warnings {
                eprintln!("query warning: {}", printable(warning));
            }
            print!("{}", answer.text);
            ExitCode::SUCCESS
        }
        Err(message) => {
            eprintln!("{}", printable(&message));
            ExitCode::FAILURE
        }
    }
}

/// What goes to the two outputs.
struct Shown {
    text: String,
    warnings: Vec<String>,
}

async fn ask(what: &What, json: bool, now_ms: i64) -> Result<Shown, String> {
    let mut form = Form::default();
    let (server, path, method) = match what {
        What::Instant { server, expr, time } => {
            form.add("query", expr);
            let at = optional_time(time.as_deref(), now_ms, "evaluation time")?;
            form.add("time", &seconds(at));
            (server, "query".to_owned(), Method::POST)
        }
        What::Range { server, expr, start, end, step } => {
            let end = optional_time(end.as_deref(), now_ms, "end time")?;
            let start = optional_time(start.as_deref(), end - 300_000, "start time")?;
            if start >= end {
                return Err("start time is not before end time".into());
            }
            let step_ms = match step {
                Some(text) => time::parse_duration(text).map_err(|e| format!("error parsing step: {e}"))?,
                None => ((end - start) / 1000 / 250).max(1) * 1000,
            };
            form.add("query", expr);
            form.add("start", &seconds(start));
            form.add("end", &seconds(end));
            form.add("step", &seconds(step_ms));
            (server, "query_range".to_owned(), Method::POST)
        }
        What::Series { server, selectors, range } => {
            form.add_selectors(selectors, range, now_ms)?;
            (server, "series".to_owned(), Method::POST)
        }
        What::Labels { server, name, selectors, range } => {
            form.add_selectors(selectors, range, now_ms)?;
            (server, format!("label/{}/values", escape(name)), Method::GET)
        }
    };
    let answer = Client::new(server)?.call(method, &path, &form).await.map_err(|error| error.message)?;
    let data = answer.get("data").unwrap_or(&Value::Null);
    let text = match what {
        What::Instant { .. } | What::Range { .. } => print::value(data, json),
        What::Series { .. } => print::series(data, json),
        What::Labels { .. } => print::label_values(data, json),
    };
    // promtool shows warnings of this call alone.
    let warned = matches!(what, What::Labels { .. }).then(|| answer["warnings"].as_array()).flatten();
    let warnings = warned.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect();
    Ok(Shown { text, warnings })
}

impl Form {
    fn add_selectors(&mut self, selectors: &[String], range: &Range, now_ms: i64) -> Result<(), String> {
        for selector in selectors {
            self.add("match[]", selector);
        }
        let start = optional_time(range.start.as_deref(), now_ms - FAR_MS, "start time")?;
        let end = optional_time(range.end.as_deref(), now_ms + FAR_MS, "end time")?;
        self.add("start", &seconds(start));
        self.add("end", &seconds(end));
        Ok(())
    }
}

pub(crate) fn seconds(ms: i64) -> String {
    number::format_float(ms as f64 / 1000.0)
}

fn optional_time(text: Option<&str>, default: i64, what: &str) -> Result<i64, String> {
    let Some(text) = text.filter(|t| !t.is_empty()) else { return Ok(default) };
    let parsed = match number::parse_float(text) {
        Ok(seconds) if seconds.abs() < 9e15 => Some((seconds * 1000.0).round() as i64),
        Ok(_) => None,
        Err(_) => time::parse_rfc3339(text),
    };
    parsed.ok_or_else(|| format!("error parsing {what}: cannot parse {text:?} to a valid timestamp"))
}

impl Server {
    /// Sends one form and gives status and body; the error is promtool's text.
    pub(crate) async fn send(
        &self,
        method: &Method,
        url: &str,
        form: &str,
    ) -> Result<(StatusCode, Bytes), String> {
        Client::new(self)?.send(method, url, form).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<QueryCommand, String> {
        let all = std::iter::once("isobar query").chain(args.iter().copied());
        QueryCommand::try_parse_from(all).map_err(|e| e.to_string())
    }

    #[test]
    fn arguments_are_promtools() {
        let instant = parse(&["instant", "-o", "json", "http://x:9090", "up", "--time=5"]).unwrap();
        assert_eq!(instant.format, Format::Json);
        assert!(
            matches!(&instant.action, Action::Query(What::Instant { expr, time: Some(t), .. }) if expr == "up" && t == "5")
        );
        let negative = parse(&["instant", "http://x:9090", "-up"]).unwrap();
        assert!(matches!(&negative.action, Action::Query(What::Instant { expr, .. }) if expr == "-up"));
        assert!(
            parse(&["--format=json", "range", "http://x", "up", "--start=1", "--end=2", "--step=15s"])
                .is_ok()
        );
        assert!(parse(&["series", "--match=up", "--match=down", "http://x"]).is_ok());
        assert!(parse(&["labels", "http://x", "job", "--match=up", "--header=a=b"]).is_ok());
        for wrong in
            [&["instant", "http://x"][..], &["series", "http://x"], &["labels", "http://x"], &["nothing"]]
        {
            assert!(parse(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn times_and_forms() {
        assert_eq!(optional_time(Some("1.5"), 0, "t"), Ok(1_500));
        assert_eq!(optional_time(Some("1970-01-01T00:00:01Z"), 0, "t"), Ok(1_000));
        assert_eq!(optional_time(None, 7, "t"), Ok(7));
        assert_eq!(
            optional_time(Some("x"), 0, "start time").unwrap_err(),
            "error parsing start time: cannot parse \"x\" to a valid timestamp"
        );
        let mut form = Form::default();
        form.add("match[]", "up{a=\"é\"}");
        form.add("start", &seconds(1_500));
        assert_eq!(form.0, "match%5B%5D=up%7Ba%3D%22%C3%A9%22%7D&start=1.5");
    }
}
