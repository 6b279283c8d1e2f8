//! `isobar cluster status|targets|settings|move|drain|rebalance|…`: manages a cluster through a node's HTTP API.
//! `isobar cluster recover` without `--lost` works on the data directory of a stopped node.
//! Exit codes: 0 success, 1 failure, 2 usage error.
//!
//! This module has the command line and the requests. `cluster/render.rs` and `cluster/targets.rs` format responses, and
//! `cluster/moves.rs` waits for replica moves.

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
use http_client::api::escape;
use model::seam::{Clock as _, SystemClock};
use replication::{Replication, ReplicationConfig};
use serde_json::Value;

use crate::query::Server;

/// Between two pictures of `--watch`.
const WATCH: Duration = Duration::from_secs(1);

#[derive(Parser, Debug)]
#[command(name = "isobar cluster", about = "Inspect and manage a cluster", disable_version_flag = true)]
struct ClusterCommand {
    #[command(subcommand)]
    what: What,
}

#[derive(Args, Debug, Clone)]
struct At {
    /// A node of the cluster.
    #[arg(long, value_name = "URL", default_value = "http://localhost:9090")]
    server: String,
    /// HTTP client configuration file (TLS, credentials, headers), in the format of Prometheus's http_config.
    #[arg(long = "http.config.file", value_name = "FILE")]
    http_config: Option<PathBuf>,
    /// Header to send, name=value; may be repeated.
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
}

#[derive(Subcommand, Debug)]
enum What {
    /// Show nodes, shards, leaders, replicas, lag and settings.
    Status {
        #[command(flatten)]
        at: At,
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
        at: At,
        /// Show only targets whose last scrape failed or lost samples, or that have not been scraped yet.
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
        at: At,
        /// Settings to change, as KEY=VALUE.
        #[arg(value_name = "KEY=VALUE", value_parser = assignment)]
        changes: Vec<(String, String)>,
    },
    /// Transfer the leadership of a shard to a node.
    TransferLeader {
        #[command(flatten)]
        at: At,
        /// Shard number.
        shard: u32,
        /// Name or ID of the node.
        node: String,
    },
    /// Move a shard replica from one node to another, and wait until it has moved.
    Move {
        #[command(flatten)]
        at: At,
        /// Shard number.
        shard: u32,
        /// Name or ID of the source node.
        from: String,
        /// Name or ID of the destination node.
        to: String,
    },
    /// Move all replicas off a node, and wait for the moves and for its remote write queue. The node gets no new replicas until
    /// it is undrained. Can be interrupted and repeated.
    Drain {
        #[command(flatten)]
        at: At,
        /// Name or ID of the node.
        node: String,
        /// Allow the replicas of a shard to span fewer zones afterwards.
        #[arg(long)]
        fewer_zones: bool,
    },
    /// Allow replicas on a drained node again.
    Undrain {
        #[command(flatten)]
        at: At,
        /// Name or ID of the node.
        node: String,
    },
    /// Rebalance replicas now; the cluster does so automatically a minute after it changes.
    Rebalance {
        #[command(flatten)]
        at: At,
        /// Only print the planned moves.
        #[arg(long)]
        dry_run: bool,
    },
    /// Pause automatic rebalancing and repair for a duration (2h), or resume them with `off`.
    Maintenance {
        #[command(flatten)]
        at: At,
        /// A duration, or `off`.
        #[arg(value_name = "DURATION", value_parser = maintenance)]
        duration: i64,
    },
    /// Allow a node that starts with this name and an empty data directory to replace the lost node.
    Replace {
        #[command(flatten)]
        at: At,
        /// Name or ID of the node.
        node: String,
    },
    /// Recover from the permanent loss of nodes. With --lost, the running cluster continues from its surviving replicas; without
    /// it, a stopped node becomes a single-node cluster. Data that only the other nodes had is lost.
    #[command(group = clap::ArgGroup::new("online").args(["server", "allow_empty_shards"]).multiple(true).requires("lost"))]
    Recover {
        #[command(flatten)]
        at: At,
        /// Names or IDs of all lost nodes.
        #[arg(long, value_name = "NODE,NODE", value_delimiter = ',', conflicts_with = "data_dir")]
        lost: Vec<String>,
        /// With --lost: start shards that have no surviving replica without their data.
        #[arg(long)]
        allow_empty_shards: bool,
        /// Data directory of the stopped node.
        #[arg(long = "storage.tsdb.path", value_name = "DIR", default_value = "data/")]
        data_dir: PathBuf,
        /// Required: confirms that the other nodes can never rejoin with their data.
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Create a Kubernetes Secret with a cluster secret and a ten-year peer certificate, unless it exists.
    CreateSecret(secret::SecretOptions),
    /// Permanently remove a drained node; it can never rejoin with the same ID.
    Remove {
        #[command(flatten)]
        at: At,
        /// Name or ID of the node.
        node: String,
    },
}

/// Milliseconds; 0 = none.
fn maintenance(text: &str) -> Result<i64, String> {
    match text {
        "off" => Ok(0),
        _ => model::time::parse_duration(text).map_err(|error| error.to_string()),
    }
}

fn assignment(text: &str) -> Result<(String, String), String> {
    let (key, value) =
        text.split_once('=').ok_or_else(|| format!("{text:?} is not of the form KEY=VALUE"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Runs `isobar cluster` with the arguments after it.
pub fn run(args: Vec<String>) -> ExitCode {
    run_as("isobar cluster", args, async |command: ClusterCommand| carry_out(&command.what).await)
}

/// Reads the arguments of command `name`, and prints what `work` gives.
#[allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the command line")]
fn run_as<C: Parser>(
    name: &str,
    args: Vec<String>,
    work: impl AsyncFnOnce(C) -> Result<String, String>,
) -> ExitCode {
    let command: C = match crate::parse(name, args, 2) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    match crate::block_on(work(command)) {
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
async fn carry_out(what: &What) -> Result<String, String> {
    match what {
        What::Status { at, watch: true, .. } => loop {
            let picture = match call(at, &Method::GET, "cluster/status", "").await {
                Ok(status) => render::status(&status),
                Err(message) => format!("{message}\n"),
            };
            // Clears the screen and goes to its beginning.
            print!("\x1b[2J\x1b[H{picture}");
            tokio::time::sleep(WATCH).await;
        },
        What::Status { at, json, .. } => {
            let status = call(at, &Method::GET, "cluster/status", "").await?;
            Ok(if *json { format!("{status:#}\n") } else { render::status(&status) })
        }
        What::Targets { at, unhealthy, job, json } => {
            let query = format!("targets?own=true&state=active&scrapePool={}", escape(job));
            let answer = ask(at, &Method::GET, &query, "").await?;
            Ok(if *json { format!("{:#}\n", answer["data"]) } else { targets::draw(&answer, *unhealthy) })
        }
        What::Settings { at, changes } if changes.is_empty() => {
            let status = call(at, &Method::GET, "cluster/status", "").await?;
            Ok(render::settings(&status))
        }
        What::Settings { at, changes } => {
            let form: Vec<_> = changes.iter().map(|(k, v)| format!("{}={}", escape(k), escape(v))).collect();
            call(at, &Method::POST, "cluster/settings", &form.join("&")).await?;
            let status = call(at, &Method::GET, "cluster/status", "").await?;
            Ok(render::settings(&status))
        }
        What::TransferLeader { at, shard, node } => {
            let form = format!("shard={shard}&node={}", escape(node));
            call(at, &Method::POST, "cluster/transfer_leader", &form).await?;
            Ok(format!("transferred the leadership of shard {shard}\n"))
        }
        What::Move { at, shard, from, to } => moves::move_copy(at, *shard, from, to).await,
        What::Drain { at, node, fewer_zones } => moves::drain(at, node, *fewer_zones).await,
        What::Undrain { at, node } => {
            call(at, &Method::POST, "cluster/undrain", &format!("node={}", escape(node))).await?;
            Ok(format!("{node} accepts replicas again\n"))
        }
        What::Rebalance { at, dry_run } => moves::rebalance(at, *dry_run).await,
        What::Maintenance { at, duration } => {
            let until = match duration {
                0 => "0".to_owned(),
                ms => model::time::format_rfc3339(SystemClock::new().now_ms().saturating_add(*ms)),
            };
            call(at, &Method::POST, "cluster/settings", &format!("maintenance-until={}", escape(&until)))
                .await?;
            Ok(match duration {
                0 => "automatic rebalancing and repair are resumed\n".to_owned(),
                _ => format!("automatic rebalancing and repair are paused until {until}\n"),
            })
        }
        What::Replace { at, node } => {
            call(at, &Method::POST, "cluster/replace", &format!("node={}", escape(node))).await?;
            Ok(format!(
                "{node} is considered lost: a node that joins with an empty data directory and --node.name={node} replaces it\n"
            ))
        }
        What::Recover { lost, data_dir, accept_data_loss, .. } if lost.is_empty() => {
            recover(data_dir, *accept_data_loss).await
        }
        What::Recover { at, lost, accept_data_loss, allow_empty_shards, .. } => {
            let lost = escape(&lost.join(","));
            let form = format!(
                "lost={lost}&accept_data_loss={accept_data_loss}&allow_empty_shards={allow_empty_shards}"
            );
            moves::say("checking the surviving replicas; a recovery can take a minute\n");

            let response = call(at, &Method::POST, "cluster/recover", &form).await?;
            let steps = render::list(&response, "steps").iter().filter_map(Value::as_str);
            Ok(steps.map(|step| format!("{step}\n")).collect())
        }
        What::CreateSecret(options) => secret::create(options).await.map_err(|error| error.to_string()),
        What::Remove { at, node } => moves::remove(at, node).await,
    }
}

async fn recover(data_dir: &Path, accepted: bool) -> Result<String, String> {
    let dir = data_dir.display();
    if !accepted {
        return Err(format!(
            "this turns the node on {dir} into a single-node cluster: data that only other nodes have is lost, and they can \
             never rejoin with it. Nothing was changed. If they are permanently lost, repeat the command with \
             --accept-data-loss. If several nodes have survived, use --lost=NODE,NODE instead, which keeps the data of all"
        ));
    }
    crate::logging::init("warn", "logfmt");
    let config = ReplicationConfig { data_dir: data_dir.to_path_buf(), ..ReplicationConfig::default() };
    let recovered = tokio::task::spawn_blocking(move || Replication::recover(&config)).await;
    let told = recovered.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    Ok(told.iter().map(|line| format!("{line}\n")).collect())
}

/// The `data` of the answer, or what the server says is wrong.
async fn call(at: &At, method: &Method, path: &str, form: &str) -> Result<Value, String> {
    Ok(ask(at, method, path, form).await?["data"].take())
}

/// The answer, or what the server says is wrong.
async fn ask(at: &At, method: &Method, path: &str, form: &str) -> Result<Value, String> {
    let server = Server {
        server: at.server.clone(),
        headers: at.headers.clone(),
        http_config: at.http_config.clone(),
    };
    let base = at.server.trim_end_matches('/');
    let base = if base.contains("://") { base.to_owned() } else { format!("http://{base}") };
    let url = format!("{base}/api/v1/{path}");
    let (status, body) = server.send(method, &url, form).await?;
    let answer: Value = serde_json::from_slice(&body)
        .map_err(|_| format!("{url}: {status}: {}", String::from_utf8_lossy(&body).trim()))?;
    if status != StatusCode::OK {
        return Err(answer["error"].as_str().unwrap_or("the server gave no reason").to_owned());
    }
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<ClusterCommand, String> {
        let all = std::iter::once("isobar cluster").chain(args.iter().copied());
        ClusterCommand::try_parse_from(all).map_err(|e| e.to_string())
    }

    #[test]
    fn arguments() {
        assert!(matches!(parse(&["status", "--watch"]).unwrap().what, What::Status { watch: true, .. }));
        let settings = parse(&["settings", "replication-factor=3", "--server=http://x:1"]).unwrap();
        assert!(matches!(&settings.what, What::Settings { changes, at }
            if changes[0].1 == "3" && at.server == "http://x:1"));
        assert!(parse(&["settings", "replication-factor"]).is_err());
        assert!(matches!(
            parse(&["transfer-leader", "3", "b"]).unwrap().what,
            What::TransferLeader { shard: 3, .. }
        ));
        assert!(parse(&["transfer-leader", "x", "b"]).is_err());
        let targets = parse(&["targets", "--unhealthy", "--job=node"]).unwrap().what;
        assert!(matches!(targets, What::Targets { unhealthy: true, json: false, job, .. } if job == "node"));
        assert!(parse(&["remove"]).is_err());
        assert!(matches!(parse(&["move", "3", "a", "d"]).unwrap().what, What::Move { shard: 3, .. }));
        assert!(matches!(parse(&["drain", "b"]).unwrap().what, What::Drain { fewer_zones: false, .. }));
        assert!(matches!(
            parse(&["rebalance", "--dry-run"]).unwrap().what,
            What::Rebalance { dry_run: true, .. }
        ));
        let quiet = |text: &str| match parse(&["maintenance", text])?.what {
            What::Maintenance { duration, .. } => Ok(duration),
            other => Err(format!("{other:?}")),
        };
        assert_eq!((quiet("2h"), quiet("off")), (Ok(7_200_000), Ok(0)));
        assert!(quiet("soon").is_err());
        assert!(matches!(parse(&["replace", "b"]).unwrap().what, What::Replace { node, .. } if node == "b"));
        let recover = parse(&["recover", "--storage.tsdb.path=x", "--accept-data-loss"]).unwrap();
        assert!(matches!(recover.what, What::Recover { accept_data_loss: true, .. }));
        let online = parse(&["recover", "--lost=a,b"]).unwrap();
        assert!(matches!(online.what, What::Recover { lost, .. } if lost == ["a", "b"]));
        assert!(parse(&["recover", "--lost=a", "--storage.tsdb.path=x"]).is_err());
        assert!(parse(&["recover", "--server=x", "--accept-data-loss"]).is_err());
    }
}
