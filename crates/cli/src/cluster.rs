//! `isobar cluster status|targets|settings|move|drain|rebalance|…`: manages a cluster through a
//! node's HTTP API. `isobar cluster recover` without `--lost` works on the data directory of a
//! stopped node. Exit codes: 0 success, 1 failure, 2 usage error.
//!
//! This module defines the command-line arguments and sends the requests. `cluster/render.rs` and
//! `cluster/targets.rs` format responses, and `cluster/moves.rs` waits for replica moves.

mod erasure;
pub mod federation;
mod moves;
pub(crate) mod render;
mod secret;
mod targets;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use http::{Method, StatusCode};
use http_client::api::percent_encode;
use model::seam::{Clock as _, SystemClock};
use replication::{Replication, ReplicationConfig};
use serde_json::Value;

use crate::query::Server;

/// The refresh interval of `isobar cluster status --watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Parser, Debug)]
#[command(
    name = "isobar cluster",
    about = "Inspect and manage a cluster",
    disable_version_flag = true
)]
struct ClusterCommand {
    #[command(subcommand)]
    what: ClusterSubcommand,
}

#[derive(Args, Debug, Clone)]
struct ServerFlags {
    /// A node of the cluster.
    #[arg(long, value_name = "URL", default_value_t = crate::connection::default_server())]
    server: String,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's
    /// http_config.
    #[arg(long = "http.config.file", value_name = "FILE")]
    http_config: Option<PathBuf>,
    /// Header to send, name=value; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// The file operator.token in the node's data directory. It allows changes without
    /// --web.enable-admin-api, except those that delete data.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

#[derive(Subcommand, Debug)]
enum ClusterSubcommand {
    /// Show nodes, shards, leaders, replicas, lag and settings.
    Status {
        #[command(flatten)]
        at: ServerFlags,
        /// Refresh every second.
        #[arg(long)]
        watch: bool,
        /// Print the API response as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show scrape targets with their health, their node and the reason for the assignment.
    Targets {
        #[command(flatten)]
        at: ServerFlags,
        /// Show only targets whose last scrape failed or lost samples, or that have not been
        /// scraped yet.
        #[arg(long)]
        unhealthy: bool,
        /// Show only the targets of this job.
        #[arg(long, value_name = "NAME", default_value = "")]
        job: String,
        /// Print the API response as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show the cluster-wide settings, or change them with KEY=VALUE.
    Settings {
        #[command(flatten)]
        at: ServerFlags,
        /// Settings to change, as KEY=VALUE.
        #[arg(value_name = "KEY=VALUE", value_parser = parse_key_value_argument)]
        changes: Vec<(String, String)>,
    },
    /// Transfer the leadership of a shard to a node.
    TransferLeader {
        #[command(flatten)]
        at: ServerFlags,
        /// Shard number.
        shard: u32,
        /// Name or ID of the node.
        node: String,
    },
    /// Move a shard replica from one node to another, and wait until it has moved.
    Move {
        #[command(flatten)]
        at: ServerFlags,
        /// Shard number.
        shard: u32,
        /// Name or ID of the source node.
        from: String,
        /// Name or ID of the destination node.
        to: String,
    },
    /// Move all replicas off a node, and wait for the moves and for its remote write queue. The
    /// node gets no new replicas until it is undrained. Can be interrupted and repeated.
    Drain {
        #[command(flatten)]
        at: ServerFlags,
        /// Name or ID of the node.
        node: String,
        /// Allow the replicas of a shard to span fewer zones afterwards.
        #[arg(long)]
        fewer_zones: bool,
    },
    /// Allow replicas on a drained node again.
    Undrain {
        #[command(flatten)]
        at: ServerFlags,
        /// Name or ID of the node.
        node: String,
    },
    /// Rebalance replicas now; the cluster does so automatically a minute after it changes.
    Rebalance {
        #[command(flatten)]
        at: ServerFlags,
        /// Only print the planned moves.
        #[arg(long)]
        dry_run: bool,
    },
    /// Pause automatic rebalancing and repair for a duration (2h), or resume them with `off`.
    Maintenance {
        #[command(flatten)]
        at: ServerFlags,
        /// A duration, or `off`.
        #[arg(value_name = "DURATION", value_parser = parse_maintenance_duration)]
        duration: i64,
    },
    /// Allow a node that starts with this name and an empty data directory to replace the lost
    /// node.
    Replace {
        #[command(flatten)]
        at: ServerFlags,
        /// Name or ID of the node.
        node: String,
    },
    /// Show whether deleted samples have left the cluster's files, and which copies may still hold
    /// them.
    Erasure {
        #[command(flatten)]
        at: ServerFlags,
        /// Wait until all deletions so far are erased, and print the progress meanwhile.
        #[arg(long)]
        wait: bool,
    },
    /// Stop keeping objects in cold storage for a snapshot that is no longer needed. Its cold days
    /// may become unreadable.
    ReleaseSnapshot {
        #[command(flatten)]
        at: ServerFlags,
        /// Name of the snapshot, as `isobar cluster status` lists it.
        name: String,
    },
    /// Recover from the permanent loss of nodes. With --lost, the running cluster continues from
    /// its surviving replicas; without it, a stopped node becomes a single-node cluster. Data that
    /// only the other nodes had is lost.
    #[command(group = clap::ArgGroup::new("online").args(["server", "allow_empty_shards"]).multiple(true).requires("lost"))]
    Recover {
        #[command(flatten)]
        at: ServerFlags,
        /// Names or IDs of all lost nodes.
        #[arg(
            long,
            value_name = "NODE,NODE",
            value_delimiter = ',',
            conflicts_with = "data_dir"
        )]
        lost: Vec<String>,
        /// With --lost: start shards that have no surviving replica without their data.
        #[arg(long)]
        allow_empty_shards: bool,
        /// Data directory of the stopped node.
        #[arg(
            long = "storage.tsdb.path",
            value_name = "DIR",
            default_value = "data/"
        )]
        data_dir: PathBuf,
        /// Required: confirms that the other nodes can never rejoin with their data.
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Create a Kubernetes Secret with a cluster secret and a ten-year peer certificate, unless it
    /// exists.
    CreateSecret(secret::SecretOptions),
    /// Permanently remove a drained node; it can never rejoin with the same ID.
    Remove {
        #[command(flatten)]
        at: ServerFlags,
        /// Name or ID of the node.
        node: String,
    },
}

/// Parses the duration argument of `isobar cluster maintenance` into milliseconds. Returns 0 for
/// `off`.
fn parse_maintenance_duration(text: &str) -> Result<i64, String> {
    match text {
        "off" => Ok(0),
        _ => model::time::parse_duration(text).map_err(|error| error.to_string()),
    }
}

fn parse_key_value_argument(text: &str) -> Result<(String, String), String> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| format!("{text:?} is not of the form KEY=VALUE"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Runs `isobar cluster` with the arguments that follow the command name.
pub fn run_cluster_command(args: Vec<String>) -> ExitCode {
    parse_and_run_cli_command("isobar cluster", args, async |command: ClusterCommand| {
        execute_subcommand(&command.what).await
    })
}

/// Parses the arguments of the command `name`, passes them to `execute`, and prints the output or
/// error that it returns.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
fn parse_and_run_cli_command<C: Parser>(
    name: &str,
    args: Vec<String>,
    execute: impl AsyncFnOnce(C) -> Result<String, String>,
) -> ExitCode {
    let command: C = match crate::parse_command_args(name, args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    match crate::block_on(execute(command)) {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(message) => {
            eprintln!("isobar: {message}");
            ExitCode::FAILURE
        }
    }
}

#[allow(clippy::print_stdout, reason = "this is the command line")]
async fn execute_subcommand(subcommand: &ClusterSubcommand) -> Result<String, String> {
    match subcommand {
        ClusterSubcommand::Status {
            at: server,
            watch: true,
            ..
        } => loop {
            let screen = match request_api_data(server, &Method::GET, "cluster/status", "").await {
                Ok(status) => render::render_cluster_status(&status),
                Err(message) => format!("{message}\n"),
            };
            // Clears the screen and moves the cursor to the top left.
            print!("\x1b[2J\x1b[H{screen}");
            tokio::time::sleep(WATCH_INTERVAL).await;
        },
        ClusterSubcommand::Status {
            at: server, json, ..
        } => {
            let status = request_api_data(server, &Method::GET, "cluster/status", "").await?;
            Ok(if *json {
                format!("{status:#}\n")
            } else {
                render::render_cluster_status(&status)
            })
        }
        ClusterSubcommand::Targets {
            at: server,
            unhealthy,
            job,
            json,
        } => {
            let query = format!(
                "targets?own=true&state=active&scrapePool={}",
                percent_encode(job)
            );
            let response = request_api_json(server, &Method::GET, &query, "").await?;
            Ok(if *json {
                format!("{:#}\n", response["data"])
            } else {
                targets::render_targets(&response, *unhealthy)
            })
        }
        ClusterSubcommand::Settings {
            at: server,
            changes,
        } if changes.is_empty() => {
            let status = request_api_data(server, &Method::GET, "cluster/status", "").await?;
            Ok(render::render_cluster_settings(&status))
        }
        ClusterSubcommand::Settings {
            at: server,
            changes,
        } => {
            let form: Vec<_> = changes
                .iter()
                .map(|(k, v)| format!("{}={}", percent_encode(k), percent_encode(v)))
                .collect();
            request_api_data(server, &Method::POST, "cluster/settings", &form.join("&")).await?;
            let status = request_api_data(server, &Method::GET, "cluster/status", "").await?;
            Ok(render::render_cluster_settings(&status))
        }
        ClusterSubcommand::TransferLeader {
            at: server,
            shard,
            node,
        } => {
            let form = format!("shard={shard}&node={}", percent_encode(node));
            request_api_data(server, &Method::POST, "cluster/transfer_leader", &form).await?;
            Ok(format!("transferred the leadership of shard {shard}\n"))
        }
        ClusterSubcommand::Move {
            at: server,
            shard,
            from,
            to,
        } => moves::move_replica(server, *shard, from, to).await,
        ClusterSubcommand::Drain {
            at: server,
            node,
            fewer_zones,
        } => moves::drain_node(server, node, *fewer_zones).await,
        ClusterSubcommand::Undrain { at: server, node } => {
            request_api_data(
                server,
                &Method::POST,
                "cluster/undrain",
                &format!("node={}", percent_encode(node)),
            )
            .await?;
            Ok(format!("{node} accepts replicas again\n"))
        }
        ClusterSubcommand::Rebalance {
            at: server,
            dry_run,
        } => moves::rebalance_replicas(server, *dry_run).await,
        ClusterSubcommand::Maintenance {
            at: server,
            duration,
        } => {
            let until = match duration {
                0 => "0".to_owned(),
                ms => model::time::format_rfc3339(SystemClock::new().now_ms().saturating_add(*ms)),
            };
            request_api_data(
                server,
                &Method::POST,
                "cluster/settings",
                &format!("maintenance-until={}", percent_encode(&until)),
            )
            .await?;
            Ok(match duration {
                0 => "automatic rebalancing and repair are resumed\n".to_owned(),
                _ => format!("automatic rebalancing and repair are paused until {until}\n"),
            })
        }
        ClusterSubcommand::Replace { at: server, node } => {
            request_api_data(
                server,
                &Method::POST,
                "cluster/replace",
                &format!("node={}", percent_encode(node)),
            )
            .await?;
            Ok(format!(
                "{node} is considered lost: a node that joins with an empty data directory and --node.name={node} replaces it\n"
            ))
        }
        ClusterSubcommand::Erasure { at: server, wait } => erasure::show(server, *wait).await,
        ClusterSubcommand::ReleaseSnapshot { at: server, name } => {
            let form = format!("name={}", percent_encode(name));
            request_api_data(server, &Method::POST, "cluster/release_snapshot", &form).await?;
            Ok(format!(
                "cold storage no longer keeps objects for the snapshot {name}\n"
            ))
        }
        ClusterSubcommand::Recover {
            lost,
            data_dir,
            accept_data_loss,
            ..
        } if lost.is_empty() => recover_stopped_node(data_dir, *accept_data_loss).await,
        ClusterSubcommand::Recover {
            at: server,
            lost,
            accept_data_loss,
            allow_empty_shards,
            ..
        } => {
            let lost = percent_encode(&lost.join(","));
            let form = format!(
                "lost={lost}&accept_data_loss={accept_data_loss}&allow_empty_shards={allow_empty_shards}"
            );
            moves::print_progress_to_stderr(
                "checking the surviving replicas; a recovery can take a minute\n",
            );

            let response =
                request_api_data(server, &Method::POST, "cluster/recover", &form).await?;
            let steps = render::json_array_field(&response, "steps")
                .iter()
                .filter_map(Value::as_str);
            Ok(steps.map(|step| format!("{step}\n")).collect())
        }
        ClusterSubcommand::CreateSecret(options) => secret::create_secret(options)
            .await
            .map_err(|error| error.to_string()),
        ClusterSubcommand::Remove { at: server, node } => {
            moves::remove_node_from_cluster(server, node).await
        }
    }
}

async fn recover_stopped_node(data_dir: &Path, accept_data_loss: bool) -> Result<String, String> {
    let dir = data_dir.display();
    if !accept_data_loss {
        return Err(format!(
            "this turns the node on {dir} into a single-node cluster: data that only other nodes have is lost, and they can \
             never rejoin with it. Nothing was changed. If they are permanently lost, repeat the command with \
             --accept-data-loss. If several nodes have survived, use --lost=NODE,NODE instead, which keeps the data of all"
        ));
    }

    crate::logging::init_logging("warn", "logfmt");
    let config = ReplicationConfig {
        data_dir: data_dir.to_path_buf(),
        ..ReplicationConfig::default()
    };
    let recovered =
        tokio::task::spawn_blocking(move || Replication::recover_as_single_node_cluster(&config))
            .await;
    let steps = recovered
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())?;
    Ok(steps.iter().map(|line| format!("{line}\n")).collect())
}

/// Sends an API request and returns the `data` of the response, or the server's error message.
async fn request_api_data(
    server: &ServerFlags,
    method: &Method,
    path: &str,
    form: &str,
) -> Result<Value, String> {
    Ok(request_api_json(server, method, path, form).await?["data"].take())
}

/// Sends an API request and returns the whole JSON response, or the server's error message.
async fn request_api_json(
    flags: &ServerFlags,
    method: &Method,
    path: &str,
    form: &str,
) -> Result<Value, String> {
    let mut headers = flags.headers.clone();
    if method == Method::POST {
        let file = flags.token_file.as_deref();
        headers.extend(crate::connection::token_header(&flags.server, file)?);
    }
    let server = Server {
        server: flags.server.clone(),
        headers,
        http_config: flags.http_config.clone(),
    };
    let base = flags.server.trim_end_matches('/');
    let base = if base.contains("://") {
        base.to_owned()
    } else {
        format!("http://{base}")
    };
    let url = format!("{base}/api/v1/{path}");

    let (status, body) = server.send_form(method, &url, form).await?;
    let response: Value = serde_json::from_slice(&body)
        .map_err(|_| format!("{url}: {status}: {}", String::from_utf8_lossy(&body).trim()))?;
    if status != StatusCode::OK {
        return Err(match response["error"].as_str() {
            Some(error)
                if error == "admin APIs disabled" || error.contains("lacks the role admin") =>
            {
                format!(
                    "{error}; pass --token-file with operator.token from the node's data directory"
                )
            }
            error => error.unwrap_or("the server gave no reason").to_owned(),
        });
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_cluster_args(args: &[&str]) -> Result<ClusterCommand, String> {
        let argv = std::iter::once("isobar cluster").chain(args.iter().copied());
        ClusterCommand::try_parse_from(argv).map_err(|e| e.to_string())
    }

    #[test]
    fn cluster_cli_arguments_are_parsed_and_validated() {
        assert!(matches!(
            parse_cluster_args(&["status", "--watch"]).unwrap().what,
            ClusterSubcommand::Status { watch: true, .. }
        ));
        let settings =
            parse_cluster_args(&["settings", "replication-factor=3", "--server=http://x:1"])
                .unwrap();
        assert!(
            matches!(&settings.what, ClusterSubcommand::Settings { changes, at }
            if changes[0].1 == "3" && at.server == "http://x:1")
        );
        assert!(parse_cluster_args(&["settings", "replication-factor"]).is_err());

        assert!(matches!(
            parse_cluster_args(&["transfer-leader", "3", "b"])
                .unwrap()
                .what,
            ClusterSubcommand::TransferLeader { shard: 3, .. }
        ));
        assert!(parse_cluster_args(&["transfer-leader", "x", "b"]).is_err());

        let targets = parse_cluster_args(&["targets", "--unhealthy", "--job=node"])
            .unwrap()
            .what;
        assert!(
            matches!(targets, ClusterSubcommand::Targets { unhealthy: true, json: false, job, .. } if job == "node")
        );
        assert!(parse_cluster_args(&["remove"]).is_err());
        assert!(matches!(
            parse_cluster_args(&["move", "3", "a", "d"]).unwrap().what,
            ClusterSubcommand::Move { shard: 3, .. }
        ));
        assert!(matches!(
            parse_cluster_args(&["drain", "b"]).unwrap().what,
            ClusterSubcommand::Drain {
                fewer_zones: false,
                ..
            }
        ));
        assert!(matches!(
            parse_cluster_args(&["rebalance", "--dry-run"])
                .unwrap()
                .what,
            ClusterSubcommand::Rebalance { dry_run: true, .. }
        ));

        let maintenance_ms = |text: &str| match parse_cluster_args(&["maintenance", text])?.what {
            ClusterSubcommand::Maintenance { duration, .. } => Ok(duration),
            other => Err(format!("{other:?}")),
        };
        assert_eq!(
            (maintenance_ms("2h"), maintenance_ms("off")),
            (Ok(7_200_000), Ok(0))
        );
        assert!(maintenance_ms("soon").is_err());

        assert!(
            matches!(parse_cluster_args(&["replace", "b"]).unwrap().what, ClusterSubcommand::Replace { node, .. } if node == "b")
        );
        let recover =
            parse_cluster_args(&["recover", "--storage.tsdb.path=x", "--accept-data-loss"])
                .unwrap();
        assert!(matches!(
            recover.what,
            ClusterSubcommand::Recover {
                accept_data_loss: true,
                ..
            }
        ));
        let online = parse_cluster_args(&["recover", "--lost=a,b"]).unwrap();
        assert!(
            matches!(online.what, ClusterSubcommand::Recover { lost, .. } if lost == ["a", "b"])
        );
        assert!(parse_cluster_args(&["recover", "--lost=a", "--storage.tsdb.path=x"]).is_err());
        assert!(parse_cluster_args(&["recover", "--server=x", "--accept-data-loss"]).is_err());
    }
}
