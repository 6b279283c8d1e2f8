//! `isobar alert config routes` and `check-config`: where alerts go, without sending any.

use std::path::{Path, PathBuf};

use alert::{Config, Route};
use clap::{Args, Subcommand};
use config::alertmanager;
use model::Labels;

use super::client::Client;
use super::pairs;

#[derive(Args, Debug)]
pub(super) struct Routes {
    /// Alertmanager configuration file to use instead of the server's.
    #[arg(long = "config.file", value_name = "FILE", global = true)]
    file: Option<PathBuf>,
    #[command(subcommand)]
    what: Option<What>,
}

#[derive(Subcommand, Debug)]
enum What {
    /// Show the routing tree.
    Show,
    /// Show the receivers of an alert.
    Test {
        /// Fail unless these are the receivers, separated by commas.
        #[arg(long = "verify.receivers", value_name = "NAMES")]
        verify: Option<String>,
        /// Show the routes that match.
        #[arg(long)]
        tree: bool,
        /// Labels of the alert, as name=value.
        labels: Vec<String>,
    },
}

pub(super) async fn run(routes: Routes, client: &Client, out: &mut String) -> Result<(), String> {
    let config = match &routes.file {
        Some(file) => Config::load(file).map_err(|error| error.to_string())?,
        None => {
            let status = client.get("/api/v2/status").await?;
            let text = status["config"]["original"].as_str().unwrap_or_default();
            Config::parse(text, Path::new("")).map_err(|error| error.to_string())?
        }
    };
    match routes.what.unwrap_or(What::Show) {
        What::Show => {
            out.push_str("Routing tree:\n.\n");
            branch(out, "", true, &config.route, &|route| {
                (slug(route, true, true), route.routes.iter().collect())
            });
            out.push('\n');
            Ok(())
        }
        What::Test { verify, tree, labels } => {
            let labels = pairs(labels, "Labels")?;
            let labels = labels.iter().map(|(name, value)| (name, value.as_str().unwrap_or_default()));
            let labels = Labels::from_pairs(labels).map_err(|error| error.to_string())?;
            if tree {
                out.push_str("Matching routes:\n.\n");
                branch(out, "", true, &config.route, &|route| {
                    let below = matching(route, &labels);
                    (slug(route, false, below.is_empty()), below)
                });
                out.push_str("\n\n");
            }
            let found: Vec<&str> =
                config.route.find(&labels).iter().map(|route| route.receiver.as_str()).collect();
            let found = found.join(",");
            out.push_str(&format!("{found}\n"));
            match verify {
                Some(wanted) if wanted != found => {
                    out.push_str("WARNING: Expected receivers did not match resolved receivers.\n");
                    Err(format!("the receivers are {found}, not {wanted}"))
                }
                _ => Ok(()),
            }
        }
    }
}

/// The routes directly below that an alert with `labels` goes through.
fn matching<'r>(route: &'r Route, labels: &Labels) -> Vec<&'r Route> {
    let mut found = Vec::new();
    for below in route.routes.iter().filter(|below| !below.find(labels).is_empty()) {
        found.push(below);
        if !below.goes_on {
            break;
        }
    }
    found
}

fn slug(route: &Route, goes_on: bool, receiver: bool) -> String {
    let mut text = if route.matchers.is_empty() {
        "default-route".into()
    } else {
        alert::matchers_text(&route.matchers)
    };
    if goes_on && route.goes_on {
        text.push_str("  continue: true");
    }
    if receiver {
        text.push_str("  receiver: ");
        text.push_str(&route.receiver);
    }
    text
}

/// What a route shows, and the routes that are shown below it.
type Shown<'r> = (String, Vec<&'r Route>);

/// A route with those below it, as a tree of lines.
fn branch<'r>(
    out: &mut String,
    indent: &str,
    is_last: bool,
    route: &'r Route,
    show: &dyn Fn(&'r Route) -> Shown<'r>,
) {
    let (text, below) = show(route);
    out.push_str(&format!("{indent}{} {text}\n", if is_last { "└──" } else { "├──" }));
    let indent = format!("{indent}{}", if is_last { "    " } else { "│   " });
    for (at, route) in below.iter().enumerate() {
        branch(out, &indent, at + 1 == below.len(), route, show);
    }
}

/// Checks files with their templates.
pub(super) fn check(files: &[PathBuf], out: &mut String) -> Result<(), String> {
    let mut failed = 0;
    for file in files {
        out.push_str(&format!("Checking '{}'", file.display()));
        match alertmanager::read(Some(file), &[]) {
            Err(error) => {
                failed += 1;
                out.push_str(&format!("  FAILED: {error}\n"));
            }
            Ok((config, _)) => {
                out.push_str(&format!(
                    "  SUCCESS\nFound:\n - global config\n - route\n - {} inhibit rules\n - {} receivers\n - {} templates\n",
                    config.inhibit_rules.len(),
                    config.receivers.len(),
                    config.templates.len()
                ));
                for what in &config.not_active {
                    out.push_str(&format!("  NOTE: {what} is accepted but has no effect yet\n"));
                }
                for warning in &config.warnings {
                    out.push_str(&format!("  WARNING: {warning}\n"));
                }
                if !config.templates.is_empty() {
                    out.push_str("  SUCCESS\n");
                }
            }
        }
        out.push('\n');
    }
    if failed > 0 { Err(format!("failed to validate {failed} file(s)")) } else { Ok(()) }
}
