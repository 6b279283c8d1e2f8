//! `isobar query instant|range|series|labels`: queries a server through its HTTP API. Arguments,
//! output and exit codes are promtool's (`cmd/promtool/query.go`).
//!
//! This module defines the command-line arguments; `query/client.rs` sends the requests, and
//! `query/print.rs` prints the results. `isobar query changes` and `isobar query compare`, which
//! promtool lacks, are in `query/changes.rs` and `query/compare.rs`.

mod changes;
pub(crate) mod client;
mod compare;
mod print;

use std::path::PathBuf;
use std::process::ExitCode;

use bytes::Bytes;
use clap::{Args, Parser, Subcommand, ValueEnum};
use http::{Method, StatusCode};
use http_client::api::percent_encode;
use model::seam::{Clock, SystemClock};
use model::{number, time};
use promql::quote::escape_for_terminal;
use serde_json::Value;

use client::{Client, Form};

/// How far the default time range of `isobar query series` and `isobar query labels` extends into
/// the past and the future: 9,999 hours.
const DEFAULT_RANGE_OFFSET_MS: i64 = 9_999 * 3_600_000;

#[derive(Parser, Debug)]
#[command(
    name = "isobar query",
    about = "Run a query against a server",
    disable_version_flag = true
)]
struct QueryCommand {
    /// Output format of the query.
    #[arg(short = 'o', long, value_enum, default_value_t = Format::Promql, global = true)]
    format: Format,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's
    /// http_config.
    #[arg(long = "http.config.file", value_name = "FILE", global = true)]
    http_config: Option<PathBuf>,
    /// URL of the server, in place of the SERVER argument.
    // This field exists only for the help text: `move_server_flag_to_positional` removes the flag
    // before the arguments are parsed.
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
    Query(QueryKind),
    /// Compare the results of rule files or dashboards on two servers.
    Compare(Box<compare::Compare>),
}

#[derive(Subcommand, Debug)]
enum QueryKind {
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
        range: TimeRangeFlags,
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
        range: TimeRangeFlags,
    },
    /// List what changed in a period, by default in the last 30 minutes.
    Changes {
        #[command(flatten)]
        server: Server,
        #[command(flatten)]
        search: Box<changes::Search>,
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
struct TimeRangeFlags {
    /// Start (RFC 3339 or unix seconds).
    #[arg(long, allow_hyphen_values = true)]
    start: Option<String>,
    /// End (RFC 3339 or unix seconds).
    #[arg(long, allow_hyphen_values = true)]
    end: Option<String>,
}

/// Rewrites `--server URL` as promtool's positional argument. An optional positional before the
/// expression would be ambiguous, because an expression may start with a hyphen.
fn move_server_flag_to_positional(mut args: Vec<String>) -> Vec<String> {
    let mut flags = args.iter().take_while(|arg| *arg != "--");
    let Some(index) = flags.position(|arg| arg == "--server" || arg.starts_with("--server="))
    else {
        return args;
    };
    let (url, arg_count) = match (args[index].split_once('='), args.get(index + 1)) {
        (Some((_, url)), _) => (url.to_owned(), 1),
        (None, Some(url)) => (url.clone(), 2),
        (None, None) => return args,
    };

    args.drain(index..index + arg_count);
    let subcommand = args
        .iter()
        .position(|arg| <Action as Subcommand>::has_subcommand(arg));
    args.insert(subcommand.map_or(args.len(), |index| index + 1), url);
    args
}

/// Runs `isobar query` with the arguments that follow the command name. Exits with 0 on success,
/// and with 1 on a failure or usage error.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
pub fn run_query_command(args: Vec<String>) -> ExitCode {
    let args = move_server_flag_to_positional(args);
    if let [kind, only] = &args[..]
        && ["instant", "range"].contains(&kind.as_str())
        && !only.starts_with('-')
        && !only.contains("://")
    {
        eprintln!("isobar query: the server is missing: isobar query {kind} SERVER EXPR");
        return ExitCode::FAILURE;
    }
    let command: QueryCommand = match crate::parse_command_args("isobar query", args, 1) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let json = command.format == Format::Json;
    let mut query = match command.action {
        Action::Query(query) => query,
        Action::Compare(compare) => {
            return compare::run_query_compare_command(
                &compare,
                command.http_config.as_deref(),
                json,
            );
        }
    };

    let (QueryKind::Instant { server, .. }
    | QueryKind::Range { server, .. }
    | QueryKind::Series { server, .. }
    | QueryKind::Labels { server, .. }
    | QueryKind::Changes { server, .. }) = &mut query;
    server.http_config = command.http_config;

    match crate::block_on(send_cli_query_to_server(
        &query,
        json,
        SystemClock::new().now_ms(),
    )) {
        Ok(output) => {
            for warning in &output.warnings {
                eprintln!("query warning: {}", escape_for_terminal(warning));
            }
            print!("{}", output.text);
            ExitCode::SUCCESS
        }
        Err(message) => {
            eprintln!("{}", escape_for_terminal(&message));
            ExitCode::FAILURE
        }
    }
}

/// The output of a query: `text` for standard output and `warnings` for standard error.
struct QueryOutput {
    text: String,
    warnings: Vec<String>,
}

async fn send_cli_query_to_server(
    query: &QueryKind,
    json: bool,
    now_ms: i64,
) -> Result<QueryOutput, String> {
    let mut form = Form::default();
    let (server, path, method) = match query {
        QueryKind::Instant { server, expr, time } => {
            form.append_form_parameter("query", expr);
            let eval_time = parse_time_or_default(time.as_deref(), now_ms, "evaluation time")?;
            form.append_form_parameter("time", &format_ms_as_seconds(eval_time));
            (server, "query".to_owned(), Method::POST)
        }
        QueryKind::Range {
            server,
            expr,
            start,
            end,
            step,
        } => {
            let end = parse_time_or_default(end.as_deref(), now_ms, "end time")?;
            let start = parse_time_or_default(start.as_deref(), end - 300_000, "start time")?;
            if start >= end {
                return Err("start time is not before end time".into());
            }
            let step_ms = match step {
                Some(text) => {
                    time::parse_duration(text).map_err(|e| format!("error parsing step: {e}"))?
                }
                None => ((end - start) / 1000 / 250).max(1) * 1000,
            };
            form.append_form_parameter("query", expr);
            form.append_form_parameter("start", &format_ms_as_seconds(start));
            form.append_form_parameter("end", &format_ms_as_seconds(end));
            form.append_form_parameter("step", &format_ms_as_seconds(step_ms));
            (server, "query_range".to_owned(), Method::POST)
        }
        QueryKind::Series {
            server,
            selectors,
            range,
        } => {
            form.add_selectors_and_time_range(selectors, range, now_ms)?;
            (server, "series".to_owned(), Method::POST)
        }
        QueryKind::Labels {
            server,
            name,
            selectors,
            range,
        } => {
            form.add_selectors_and_time_range(selectors, range, now_ms)?;
            (
                server,
                format!("label/{}/values", percent_encode(name)),
                Method::GET,
            )
        }
        QueryKind::Changes { server, search } => {
            search.add_parameters(&mut form, now_ms)?;
            (server, "changes".to_owned(), Method::POST)
        }
    };

    let response = Client::new(server)?
        .call_api(method, &path, &form)
        .await
        .map_err(|error| error.message)?;
    let data = response.get("data").unwrap_or(&Value::Null);
    let text = match query {
        QueryKind::Instant { .. } | QueryKind::Range { .. } => {
            print::render_query_result(data, json)
        }
        QueryKind::Series { .. } => print::render_label_sets(data, json),
        QueryKind::Labels { .. } => print::render_label_values(data, json),
        QueryKind::Changes { .. } if json => print::render_json_line(data),
        QueryKind::Changes { .. } => changes::render_changes(data),
    };

    // promtool shows warnings only for label queries, but here they may say that a region is missing.
    let warnings = response["warnings"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect();
    Ok(QueryOutput { text, warnings })
}

impl Form {
    fn add_selectors_and_time_range(
        &mut self,
        selectors: &[String],
        range: &TimeRangeFlags,
        now_ms: i64,
    ) -> Result<(), String> {
        for selector in selectors {
            self.append_form_parameter("match[]", selector);
        }
        let start = parse_time_or_default(
            range.start.as_deref(),
            now_ms - DEFAULT_RANGE_OFFSET_MS,
            "start time",
        )?;
        let end = parse_time_or_default(
            range.end.as_deref(),
            now_ms + DEFAULT_RANGE_OFFSET_MS,
            "end time",
        )?;
        self.append_form_parameter("start", &format_ms_as_seconds(start));
        self.append_form_parameter("end", &format_ms_as_seconds(end));
        Ok(())
    }
}

pub(crate) fn format_ms_as_seconds(ms: i64) -> String {
    number::format_float(ms as f64 / 1000.0)
}

fn parse_time_or_default(
    text: Option<&str>,
    default: i64,
    description: &str,
) -> Result<i64, String> {
    let Some(text) = text.filter(|t| !t.is_empty()) else {
        return Ok(default);
    };
    let parsed = match number::parse_float(text) {
        Ok(seconds) if seconds.abs() < 9e15 => Some((seconds * 1000.0).round() as i64),
        Ok(_) => None,
        Err(_) => time::parse_rfc3339(text),
    };
    parsed.ok_or_else(|| {
        format!("error parsing {description}: cannot parse {text:?} to a valid timestamp")
    })
}

impl Server {
    /// Sends URL-encoded parameters to `url` and returns the HTTP status and the response body.
    /// Errors use promtool's wording.
    pub(crate) async fn send_form(
        &self,
        method: &Method,
        url: &str,
        form: &str,
    ) -> Result<(StatusCode, Bytes), String> {
        Client::new(self)?.send_form(method, url, form).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_query_args(args: &[&str]) -> Result<QueryCommand, String> {
        let argv = std::iter::once("isobar query").chain(args.iter().copied());
        QueryCommand::try_parse_from(argv).map_err(|e| e.to_string())
    }

    #[test]
    fn accepts_promtool_arguments() {
        let instant =
            parse_query_args(&["instant", "-o", "json", "http://x:9090", "up", "--time=5"])
                .unwrap();
        assert_eq!(instant.format, Format::Json);
        assert!(
            matches!(&instant.action, Action::Query(QueryKind::Instant { expr, time: Some(t), .. }) if expr == "up" && t == "5")
        );

        let negative = parse_query_args(&["instant", "http://x:9090", "-up"]).unwrap();
        assert!(
            matches!(&negative.action, Action::Query(QueryKind::Instant { expr, .. }) if expr == "-up")
        );
        assert!(
            parse_query_args(&[
                "--format=json",
                "range",
                "http://x",
                "up",
                "--start=1",
                "--end=2",
                "--step=15s"
            ])
            .is_ok()
        );
        assert!(parse_query_args(&["series", "--match=up", "--match=down", "http://x"]).is_ok());
        assert!(
            parse_query_args(&["labels", "http://x", "job", "--match=up", "--header=a=b"]).is_ok()
        );

        for invalid in [
            &["instant", "http://x"][..],
            &["series", "http://x"],
            &["labels", "http://x"],
            &["nothing"],
        ] {
            assert!(parse_query_args(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn query_command_parses_time_flags_and_percent_encodes_parameters() {
        assert_eq!(parse_time_or_default(Some("1.5"), 0, "t"), Ok(1_500));
        assert_eq!(
            parse_time_or_default(Some("1970-01-01T00:00:01Z"), 0, "t"),
            Ok(1_000)
        );
        assert_eq!(parse_time_or_default(None, 7, "t"), Ok(7));
        assert_eq!(
            parse_time_or_default(Some("x"), 0, "start time").unwrap_err(),
            "error parsing start time: cannot parse \"x\" to a valid timestamp"
        );

        let mut form = Form::default();
        form.append_form_parameter("match[]", "up{a=\"é\"}");
        form.append_form_parameter("start", &format_ms_as_seconds(1_500));
        assert_eq!(form.0, "match%5B%5D=up%7Ba%3D%22%C3%A9%22%7D&start=1.5");
    }
}
