//! `isobar alert config routes` and `check-config`: show how alerts are routed, without sending
//! any.

use std::path::{Path, PathBuf};

use alert::{Config, Route};
use clap::{Args, Subcommand};
use config::alertmanager;
use model::Labels;

use super::client::Client;
use super::parse_key_value_pairs;

#[derive(Args, Debug)]
pub(super) struct Routes {
    /// Alertmanager configuration file to use instead of the server's.
    #[arg(long = "config.file", value_name = "FILE", global = true)]
    file: Option<PathBuf>,
    #[command(subcommand)]
    what: Option<RoutesSubcommand>,
}

#[derive(Subcommand, Debug)]
enum RoutesSubcommand {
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

pub(super) async fn run_alert_routes_command(
    routes: Routes,
    client: &Client,
    out: &mut String,
) -> Result<(), String> {
    let config = match &routes.file {
        Some(file) => Config::load_file(file).map_err(|error| error.to_string())?,
        None => {
            let status = client.get_json("/api/v2/status").await?;
            let text = status["config"]["original"].as_str().unwrap_or_default();
            Config::parse(text, Path::new("")).map_err(|error| error.to_string())?
        }
    };

    match routes.what.unwrap_or(RoutesSubcommand::Show) {
        RoutesSubcommand::Show => {
            out.push_str("Routing tree:\n.\n");
            write_route_tree(out, "", true, &config.route, &|route| {
                (
                    format_alert_route(route, true, true),
                    route.routes.iter().collect(),
                )
            });
            out.push('\n');
            Ok(())
        }
        RoutesSubcommand::Test {
            verify,
            tree,
            labels,
        } => {
            let labels = parse_key_value_pairs(labels, "Labels")?;
            let labels = labels
                .iter()
                .map(|(name, value)| (name, value.as_str().unwrap_or_default()));
            let labels = Labels::from_pairs(labels).map_err(|error| error.to_string())?;

            if tree {
                out.push_str("Matching routes:\n.\n");
                write_route_tree(out, "", true, &config.route, &|route| {
                    let children = matching_child_routes(route, &labels);
                    (
                        format_alert_route(route, false, children.is_empty()),
                        children,
                    )
                });
                out.push_str("\n\n");
            }

            let receivers: Vec<&str> = config
                .route
                .matching_routes(&labels)
                .iter()
                .map(|route| route.receiver.as_str())
                .collect();
            let receivers = receivers.join(",");
            out.push_str(&format!("{receivers}\n"));
            match verify {
                Some(expected) if expected != receivers => {
                    out.push_str("WARNING: Expected receivers did not match resolved receivers.\n");
                    Err(format!("the receivers are {receivers}, not {expected}"))
                }
                _ => Ok(()),
            }
        }
    }
}

/// Returns the direct children of `route` that an alert with `labels` is routed through.
fn matching_child_routes<'r>(route: &'r Route, labels: &Labels) -> Vec<&'r Route> {
    let mut children = Vec::new();
    for child in route
        .routes
        .iter()
        .filter(|child| !child.matching_routes(labels).is_empty())
    {
        children.push(child);
        if !child.continue_matching {
            break;
        }
    }
    children
}

fn format_alert_route(route: &Route, show_continue: bool, show_receiver: bool) -> String {
    let mut text = if route.matchers.is_empty() {
        "default-route".into()
    } else {
        alert::format_matchers(&route.matchers)
    };
    if show_continue && route.continue_matching {
        text.push_str("  continue: true");
    }
    if show_receiver {
        text.push_str("  receiver: ");
        text.push_str(&route.receiver);
    }
    text
}

/// A node of the printed routing tree: the text of a route, and the child routes to show below it.
type TreeNode<'r> = (String, Vec<&'r Route>);

/// Writes `route` and its descendants as a tree, one route per line.
fn write_route_tree<'r>(
    out: &mut String,
    indent: &str,
    is_last: bool,
    route: &'r Route,
    describe_node: &dyn Fn(&'r Route) -> TreeNode<'r>,
) {
    let (text, children) = describe_node(route);
    out.push_str(&format!(
        "{indent}{} {text}\n",
        if is_last { "└──" } else { "├──" }
    ));
    let indent = format!("{indent}{}", if is_last { "    " } else { "│   " });
    for (index, route) in children.iter().enumerate() {
        write_route_tree(
            out,
            &indent,
            index + 1 == children.len(),
            route,
            describe_node,
        );
    }
}

/// Validates Alertmanager configuration files and their templates.
pub(super) fn validate_alertmanager_config_files(
    files: &[PathBuf],
    out: &mut String,
) -> Result<(), String> {
    let mut failed_count = 0;
    for file in files {
        out.push_str(&format!("Checking '{}'", file.display()));
        match alertmanager::load_alertmanager_config(Some(file), &[]) {
            Err(error) => {
                failed_count += 1;
                out.push_str(&format!("  FAILED: {error}\n"));
            }
            Ok((config, templates)) => {
                out.push_str(&format!(
                    "  SUCCESS\nFound:\n - global config\n - route\n - {} inhibit rules\n - {} receivers\n - {} templates\n",
                    config.inhibit_rules.len(),
                    config.receivers.len(),
                    config.templates.len()
                ));
                for setting in &config.inactive_settings {
                    out.push_str(&format!(
                        "  NOTE: {setting} is accepted but has no effect yet\n"
                    ));
                }
                for warning in config
                    .warnings
                    .iter()
                    .chain(&config.references.find_missing(&templates))
                {
                    out.push_str(&format!("  WARNING: {warning}\n"));
                }
                if !config.templates.is_empty() {
                    out.push_str("  SUCCESS\n");
                }
            }
        }
        out.push('\n');
    }

    if failed_count > 0 {
        Err(format!("failed to validate {failed_count} file(s)"))
    } else {
        Ok(())
    }
}
