//! `isobar query instant|range|series|labels`: queries a server through its HTTP API. Arguments, output and exit codes are
//! promtool's (`cmd/promtool/query.go`).
//!
//! This module has the command line and the requests; `query/print.rs` prints the results.

mod print;

use std::fmt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Parser, Subcommand, ValueEnum};
use config::load_client_file;
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, Method, StatusCode};
use http_client::api::escape;
use http_client::{HttpConfig, OutboundRequest, RequestClient, Secret};
use model::seam::{Clock, SystemClock};
use model::text::without_passwords;
use model::{number, time};
use promql::quote::printable;
use serde_json::Value;

/// How long a server may take, as promtool waits.
const PATIENCE: Duration = Duration::from_secs(120);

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
    what: What,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Promql,
    Json,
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
    let subcommand = args.iter().position(|arg| <What as Subcommand>::has_subcommand(arg));
    args.insert(subcommand.map_or(args.len(), |at| at + 1), url);
    args
}

/// Runs the command with the arguments after `query`. Exit codes: 0 done, 1 failed or wrong usage.
#[allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the command line")]
pub fn run(args: Vec<String>) -> ExitCode {
    let mut command: QueryCommand = match crate::parse("isobar query", with_positional_server(args), 1) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    let (What::Instant { server, .. }
    | What::Range { server, .. }
    | What::Series { server, .. }
    | What::Labels { server, .. }) = &mut command.what;
    server.http_config = command.http_config.take();
    match crate::block_on(ask(&command, SystemClock::new().now_ms())) {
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

async fn ask(command: &QueryCommand, now_ms: i64) -> Result<Shown, String> {
    let json = command.format == Format::Json;
    let mut form = Form::default();
    let (server, path, method) = match &command.what {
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
    let answer = server.call(method, &path, &form.0).await?;
    let data = answer.get("data").unwrap_or(&Value::Null);
    let text = match &command.what {
        What::Instant { .. } | What::Range { .. } => print::value(data, json),
        What::Series { .. } => print::series(data, json),
        What::Labels { .. } => print::label_values(data, json),
    };
    // promtool shows warnings of this call alone.
    let warned = matches!(command.what, What::Labels { .. }).then(|| answer["warnings"].as_array()).flatten();
    let warnings = warned.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect();
    Ok(Shown { text, warnings })
}

/// Percent-encoded parameters.
#[derive(Default)]
struct Form(String);

impl Form {
    fn add(&mut self, name: &str, value: &str) {
        if !self.0.is_empty() {
            self.0.push('&');
        }
        self.0.push_str(&escape(name));
        self.0.push('=');
        self.0.push_str(&escape(value));
    }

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

fn seconds(ms: i64) -> String {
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
    /// The parsed answer, or the message that promtool would print.
    async fn call(&self, method: Method, path: &str, form: &str) -> Result<Value, String> {
        let base = self.server.trim_end_matches('/');
        let base = if base.contains("://") { base.to_owned() } else { format!("http://{base}") };
        let url = format!("{base}/api/v1/{path}");
        let (mut status, mut body) = self.send(&method, &url, form).await?;
        let refused = matches!(status, StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED);
        if refused && method == Method::POST {
            (status, body) = self.send(&Method::GET, &url, form).await?;
        }
        let detail = |kind: &str| {
            let text = String::from_utf8_lossy(&body).trim().to_owned();
            let kind = format!("{kind}_error: {kind} error: {}", status.as_u16());
            if text.is_empty() {
                format!("query error: {kind}")
            } else {
                format!("query error: {kind} (detail: {text})")
            }
        };
        if status.is_client_error() && !matches!(status.as_u16(), 400 | 422) {
            return Err(detail("client"));
        }
        if status.is_server_error() {
            return Err(detail("server"));
        }
        let answer: Value = serde_json::from_slice(&body)
            .map_err(|e| format!("query error: bad_response: {e} (status {})", status.as_u16()))?;
        if answer["status"] != "success" {
            let text = |name: &str| answer[name].as_str().unwrap_or("").to_owned();
            return Err(format!("query error: {}: {}", text("errorType"), text("error")));
        }
        Ok(answer)
    }

    /// Sends the form and gives status and body; the error is promtool's text.
    pub(crate) async fn send(
        &self,
        method: &Method,
        url: &str,
        form: &str,
    ) -> Result<(StatusCode, Bytes), String> {
        let name = if *method == Method::POST { "Post" } else { "Get" };
        let failed =
            |why: &dyn fmt::Display| format!("query error: {name} {:?}: {why}", without_passwords(url));
        let posted = *method == Method::POST;
        let target = if posted || form.is_empty() { url.to_owned() } else { format!("{url}?{form}") };
        let form_type = HeaderValue::from_static("application/x-www-form-urlencoded");
        let mut headers: Vec<_> = posted.then_some((CONTENT_TYPE, form_type)).into_iter().collect();
        for header in &self.headers {
            let pair = header.split_once('=').and_then(|(name, value)| {
                Some((HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?))
            });
            headers.push(pair.ok_or_else(|| format!("header {header:?} is not of the form name=value"))?);
        }
        let config = match &self.http_config {
            None => HttpConfig::default(),
            Some(file) => load_client_file(file).map_err(|error| error.to_string())?,
        };
        let call = OutboundRequest {
            method: method.clone(),
            url: &Secret::new(target),
            headers,
            body: if posted { Bytes::copy_from_slice(form.as_bytes()) } else { Bytes::new() },
            answer_limit: usize::MAX,
            timeout: PATIENCE,
        };
        let caller = RequestClient::new(&config, http_client::USER_AGENT, Arc::new(SystemClock::new()));
        let reply = caller.call(call).await.map_err(|error| failed(&error.reason))?;
        let status = StatusCode::from_u16(reply.status).map_err(|error| failed(&error))?;
        Ok((status, reply.body.into()))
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
            matches!(&instant.what, What::Instant { expr, time: Some(t), .. } if expr == "up" && t == "5")
        );
        let negative = parse(&["instant", "http://x:9090", "-up"]).unwrap();
        assert!(matches!(&negative.what, What::Instant { expr, .. } if expr == "-up"));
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
