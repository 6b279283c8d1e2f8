//! `isobar alert`: alerts, silences and routes from the command line. Subcommands, flags, output
//! and exit codes are amtool's (`amtool alert query` is `isobar alert query`), against Isobar or an
//! Alertmanager.

mod client;
mod compare;
mod print;
mod routes;
mod silences;
mod template;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand, ValueEnum};
use golang::Time;
use http::Method;
use http_client::api::percent_encode;
use model::MatchOp;
use model::seam::{Clock as _, SystemClock};
use model::time::parse_rfc3339;
use promql::quote::escape_for_terminal;
use serde_json::{Map, Value, json};

use self::client::Client;

#[derive(Parser, Debug)]
#[command(
    name = "isobar alert",
    about = "View and change alerts, silences and routes",
    disable_version_flag = true
)]
struct AlertCommand {
    #[command(flatten)]
    common: CommonFlags,
    #[command(subcommand)]
    what: AlertSubcommand,
}

/// Flags of all subcommands.
#[derive(Args, Clone, Debug)]
struct CommonFlags {
    /// URL of an Isobar node or an Alertmanager.
    #[arg(
        long = "server",
        visible_alias = "alertmanager.url",
        value_name = "URL",
        default_value_t = crate::connection::default_server(),
        global = true
    )]
    url: String,
    /// Output format.
    #[arg(short = 'o', long, value_enum, default_value_t = Output::Simple, global = true)]
    output: Output,
    /// Time format, as a Go layout.
    #[arg(
        long = "date.format",
        value_name = "LAYOUT",
        default_value = "2006-01-02 15:04:05 MST",
        global = true
    )]
    date_format: String,
    /// Timeout for requests to the server.
    #[arg(long, default_value = "30s", global = true)]
    timeout: String,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's
    /// http_config.
    #[arg(long = "http.config.file", value_name = "FILE", global = true)]
    http_config: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    Simple,
    Extended,
    Json,
}

#[derive(Subcommand, Debug)]
enum AlertSubcommand {
    /// Show alerts; only active ones unless flags select others.
    Query {
        /// Show inhibited alerts.
        #[arg(short, long)]
        inhibited: bool,
        /// Show silenced alerts.
        #[arg(short, long)]
        silenced: bool,
        /// Show active alerts.
        #[arg(short, long)]
        active: bool,
        /// Show alerts whose receiver matches this regular expression.
        #[arg(short, long, default_value = "")]
        receiver: String,
        /// Matchers such as severity=critical; the first may be an alert name.
        matchers: Vec<String>,
    },
    /// Send an alert.
    Add {
        /// URL of the alert's source.
        #[arg(long, default_value = "")]
        generator_url: String,
        /// Start time of the alert (RFC 3339).
        #[arg(long)]
        start: Option<String>,
        /// End time of the alert (RFC 3339).
        #[arg(long)]
        end: Option<String>,
        /// An annotation, as name=value; may be repeated.
        #[arg(long)]
        annotation: Vec<String>,
        /// Labels as name=value; the first may be the alert name.
        #[arg(required = true)]
        labels: Vec<String>,
    },
    /// Show and change silences.
    #[command(subcommand)]
    Silence(silences::SilenceCommand),
    /// Show the active configuration and its routes.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Show and test routes: short for `config routes`.
    #[command(alias = "route")]
    Routes(routes::Routes),
    /// Check Alertmanager configuration files and their templates.
    CheckConfig {
        /// The files to check.
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// List the alerts and rules that Isobar would notify differently from an Alertmanager. Sends
    /// nothing.
    Compare(compare::Compare),
    /// Render templates.
    #[command(subcommand)]
    Template(template::TemplateCommand),
    /// Show the notification log, latest first.
    Log {
        /// Show only failed notifications.
        #[arg(long)]
        failed: bool,
        /// Maximum number of entries.
        #[arg(long, default_value_t = 100)]
        limit: usize,
        /// Words that an entry must all contain: receivers, groups, reasons, errors.
        words: Vec<String>,
    },
}

#[derive(Subcommand, Debug)]
enum ConfigCommand {
    /// Show the configuration.
    Show,
    /// Show and test routes.
    Routes(routes::Routes),
}

/// Runs `isobar alert` with the arguments that follow the command name. Exits with 0 on success,
/// and with 1 on a failure or usage error.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
pub fn run_alert_command(args: Vec<String>) -> ExitCode {
    let command: AlertCommand = match crate::parse_command_args("isobar alert", args, 1) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };

    let mut out = String::new();
    let result = crate::block_on(execute_alert_subcommand(command, &mut out));
    print!("{out}");

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("isobar alert: error: {}", escape_for_terminal(&message));
            ExitCode::FAILURE
        }
    }
}

async fn execute_alert_subcommand(command: AlertCommand, out: &mut String) -> Result<(), String> {
    let AlertCommand {
        common,
        what: subcommand,
    } = command;
    let client = Client::new(&common)?;
    match subcommand {
        AlertSubcommand::Query {
            inhibited,
            silenced,
            active,
            receiver,
            matchers,
        } => {
            let active = active || !(inhibited || silenced);
            let mut path = format!(
                "/api/v2/alerts?active={active}&inhibited={inhibited}&silenced={silenced}&unprocessed=false&receiver={}",
                percent_encode(&receiver)
            );
            append_filter_params(&mut path, matchers);
            let alerts = client.get_json(&path).await?;
            print::write_alerts_as_table_or_json(out, &common, alerts)?;
        }
        AlertSubcommand::Add {
            generator_url,
            start,
            end,
            annotation,
            labels,
        } => {
            let alert = json!({
                "labels": parse_key_value_pairs(convert_bare_alert_name_to_matcher(labels), "labels")?,
                "annotations": parse_key_value_pairs(annotation, "annotations")?,
                "startsAt": format_api_time(start.as_deref())?,
                "endsAt": format_api_time(end.as_deref())?,
                "generatorURL": generator_url,
            });
            client
                .send_json_request(Method::POST, "/api/v2/alerts", Some(&json!([alert])))
                .await?;
        }
        AlertSubcommand::Silence(silences) => {
            silences::run_silence_command(silences, &client, &common, out).await?
        }
        AlertSubcommand::Config(ConfigCommand::Show) => {
            let status = client.get_json("/api/v2/status").await?;
            print::write_alertmanager_config(out, common.output, &status);
        }
        AlertSubcommand::Config(ConfigCommand::Routes(routes))
        | AlertSubcommand::Routes(routes) => {
            routes::run_alert_routes_command(routes, &client, out).await?;
        }
        AlertSubcommand::CheckConfig { files } => {
            routes::validate_alertmanager_config_files(&files, out)?
        }
        AlertSubcommand::Compare(compare) => {
            compare::run_compare_command(compare, &common, out).await?
        }
        AlertSubcommand::Template(command) => {
            template::run_template_command(command, now_ms(), out)?
        }
        AlertSubcommand::Log {
            failed,
            limit,
            words,
        } => {
            let search = percent_encode(&words.join(" "));
            let path =
                format!("/api/v1/notification_log?limit={limit}&failed={failed}&search={search}");
            let log = client.get_json(&path).await?;
            print::write_notification_log(out, &common, &log["data"]);
        }
    }
    Ok(())
}

/// Appends `matchers` to the URL `path` as `filter` parameters. The first matcher may be a bare
/// alert name.
fn append_filter_params(path: &mut String, matchers: Vec<String>) {
    for matcher in convert_bare_alert_name_to_matcher(matchers) {
        path.push_str("&filter=");
        path.push_str(&percent_encode(&matcher));
    }
}

/// Turns a bare alert name in the first argument into an `alertname` matcher. An argument with an
/// operator counts as a matcher, even if it is invalid.
fn convert_bare_alert_name_to_matcher(mut args: Vec<String>) -> Vec<String> {
    if let Some(first) = args.first_mut()
        && !first.contains(['=', '~'])
        && alert::parse_matcher(first).is_err()
    {
        *first = format!("alertname={}", golang::quote_go_string(first));
    }
    args
}

/// Parses arguments such as `a=b` into a JSON object. `kind`, such as "labels", names the arguments
/// in the error message.
fn parse_key_value_pairs(texts: Vec<String>, kind: &str) -> Result<Map<String, Value>, String> {
    let mut pairs = Map::new();
    for text in texts {
        let matcher = alert::parse_matcher(&text)?;
        if matcher.match_op() != MatchOp::Equal {
            return Err(format!("{kind} must be specified as key=value pairs"));
        }
        pairs.insert(matcher.name().to_owned(), matcher.value().into());
    }
    Ok(pairs)
}

/// Normalizes an RFC 3339 time for the API. `None` becomes Go's zero time.
fn format_api_time(text: Option<&str>) -> Result<String, String> {
    let Some(text) = text else {
        return Ok("0001-01-01T00:00:00.000Z".into());
    };
    parse_rfc3339(text)
        .map(model::time::format_rfc3339)
        .ok_or_else(|| format!("cannot parse {text:?} as an RFC 3339 time"))
}

/// Parses a timestamp of an API response into milliseconds. Returns 0 if it is missing or invalid.
fn parse_api_timestamp_ms(value: &Value) -> i64 {
    value.as_str().and_then(parse_rfc3339).unwrap_or_default()
}

fn now_ms() -> i64 {
    SystemClock::new().now_ms()
}

impl CommonFlags {
    fn format_api_timestamp(&self, value: &Value) -> String {
        Time::from_ms(parse_api_timestamp_ms(value)).format(&self.date_format)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alert_command_accepts_amtool_arguments() {
        let parse = |args: &[&str]| {
            AlertCommand::try_parse_from(
                std::iter::once("isobar alert").chain(args.iter().copied()),
            )
        };

        for args in [
            &[
                "query", "-s", "-r", "team.*", "Down", "job=~a.*", "-o", "extended",
            ][..],
            &[
                "add",
                "Down",
                "job=a",
                "--annotation=summary=it is",
                "--end=2030-01-01T00:00:00Z",
            ],
            &[
                "silence",
                "add",
                "-c",
                "work",
                "-d",
                "2h",
                "Down",
                "--alertmanager.url=http://x",
            ],
            &["silence", "query", "--expired", "--within=2h", "-q"],
            &["silence", "expire", "a", "b"],
            &["silence", "update", "-d", "1h", "a"],
            &["silence", "import", "-f", "file"],
            &["config", "show"],
            &["config", "routes", "show", "--config.file=a.yml"],
            &[
                "config",
                "routes",
                "test",
                "--tree",
                "--verify.receivers=a,b",
                "job=a",
            ],
            &["route", "test", "job=a"],
            &["check-config", "a.yml"],
            &[
                "template",
                "render",
                "--template.glob=a/*.tmpl",
                "--template.text={{ .Status }}",
                "--template.type=html",
            ],
            &["log", "--failed", "pager"],
        ] {
            if let Err(error) = parse(args) {
                panic!("{args:?}: {error}");
            }
        }

        assert!(parse(&["add"]).is_err() && parse(&["silence", "nothing"]).is_err());
        assert_eq!(
            convert_bare_alert_name_to_matcher(vec!["Down".into(), "a=b".into()]),
            ["alertname=\"Down\"", "a=b"]
        );
        assert!(parse_key_value_pairs(vec!["a=~b".into()], "labels").is_err());
    }
}
