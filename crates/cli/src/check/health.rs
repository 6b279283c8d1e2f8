//! `isobar check healthy` and `isobar check ready`, with promtool's arguments. They serve as the
//! health check of a container, whose image has no other HTTP client.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use http::{Method, StatusCode};
use model::text::{first_chars, mask_url_passwords};
use promql::quote::escape_for_terminal;

use crate::query::Server;

/// Check whether a server is healthy or ready
#[derive(Parser, Debug)]
#[command(disable_version_flag = true)]
struct Options {
    /// URL of the server.
    #[arg(long, visible_alias = "url", value_name = "URL", default_value_t = crate::connection::default_server())]
    server: String,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's
    /// http_config.
    #[arg(long = "http.config.file", value_name = "FILE")]
    http_config: Option<PathBuf>,
}

/// Requests `/-/healthy` or `/-/ready`, as `state` says. Fails unless the status is 200.
#[allow(clippy::print_stderr, reason = "this is the command line")]
pub(super) fn run_health_check(state: &str, args: Vec<String>) -> ExitCode {
    let options: Options =
        match crate::parse_command_args(&format!("isobar check {state}"), args, 2) {
            Ok(parsed) => parsed,
            Err(code) => return code,
        };
    match crate::block_on(request_state(state, options)) {
        Ok(()) => {
            eprintln!("  SUCCESS");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("  FAILED: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn request_state(state: &str, options: Options) -> Result<(), String> {
    let base = options.server.trim_end_matches('/');
    let scheme = if base.contains("://") { "" } else { "http://" };
    let url = format!("{scheme}{base}/-/{state}");
    let server = Server {
        http_config: options.http_config,
        server: options.server,
        headers: Vec::new(),
    };

    let (status, body) = server.send_form(&Method::GET, &url, "").await?;
    if status == StatusCode::OK {
        return Ok(());
    }
    let body = String::from_utf8_lossy(&body);
    Err(format!(
        "{} returned {status}: {}",
        mask_url_passwords(&url),
        escape_for_terminal(first_chars(body.trim(), 500))
    ))
}
