//! `isobar cluster move|drain|rebalance`: starts replica moves and waits for them. The moves
//! continue if the client exits, and repeating a request is harmless.

use std::time::Duration;

use http::Method;
use http_client::api::percent_encode;
use model::message_markers::{UNSENT_SAMPLES, WAITING_FOR_SPACE};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;

use super::render::{format_bytes, json_array_field, json_str_field, render_table};
use super::{ServerFlags, request_api_data};

/// The interval between two polls of the cluster status.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long replica moves may make no progress before a warning is printed.
const STALL_WARNING_AFTER: Duration = Duration::from_secs(60);

/// How long a remote write queue may make no progress before `drain` fails.
const QUEUE_STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Moves the replica of `shard` from node `from` to node `to`, and waits until it has left `from`.
pub(super) async fn move_replica(
    server: &ServerFlags,
    shard: u32,
    from: &str,
    to: &str,
) -> Result<String, String> {
    let form = format!(
        "shard={shard}&from={}&to={}",
        percent_encode(from),
        percent_encode(to)
    );
    request_api_data(server, &Method::POST, "cluster/move", &form).await?;
    let pending_moves = |status: &Value| {
        let replicas = shard_replicas_on_node(status, from)
            .into_iter()
            .filter(|(id, _)| *id == u64::from(shard));
        replicas
            .map(|(shard, _)| format!("shard {shard}"))
            .collect()
    };
    wait_for_replica_moves(server, &format!("the replica on {from}"), pending_moves).await?;
    Ok(format!(
        "moved the replica of shard {shard} from {from} to {to}\n"
    ))
}

/// Moves all replicas off a node, and waits until its remote write queue is empty.
pub(super) async fn drain_node(
    server: &ServerFlags,
    node: &str,
    fewer_zones: bool,
) -> Result<String, String> {
    let form = format!("node={}&fewer_zones={fewer_zones}", percent_encode(node));
    request_node_drain(server, &form).await?;
    let pending_moves = |status: &Value| {
        shard_replicas_on_node(status, node)
            .into_iter()
            .map(|(shard, _)| format!("shard {shard}"))
            .collect()
    };
    wait_for_replica_moves(server, node, pending_moves).await?;

    let clock = SystemClock::new();
    let mut previous_samples = u64::MAX;
    let mut last_progress = clock.monotonic_time();
    while let Some((samples, message)) = request_node_drain(server, &form).await? {
        if samples < previous_samples {
            print_progress_to_stderr(&format!(
                "{node}: {samples} samples left to send to remote write\n"
            ));
            last_progress = clock.monotonic_time();
        } else if clock.monotonic_time().saturating_sub(last_progress) >= QUEUE_STALL_TIMEOUT {
            let state = message.split("; ").next().unwrap_or_default();
            return Err(format!(
                "{state}, and the queue is not shrinking. Its replicas have moved. Check the endpoint, then run drain again"
            ));
        }
        previous_samples = samples;
    }

    let caveat = remote_write_warning_if_unreachable(server, node).await?;
    Ok(format!(
        "{node} has no replicas any more, and gets no new ones. To remove it: isobar cluster remove {node}; to use it again: \
         isobar cluster undrain {node}\n{caveat}"
    ))
}

/// Asks the server to drain a node. If the node's remote write queue is still not empty after the
/// server has waited a few seconds, returns the number of queued samples and the server's message.
async fn request_node_drain(
    server: &ServerFlags,
    form: &str,
) -> Result<Option<(u64, String)>, String> {
    let Err(message) = request_api_data(server, &Method::POST, "cluster/drain", form).await else {
        return Ok(None);
    };
    let before = message.split_once(UNSENT_SAMPLES).map(|(before, _)| before);
    match before.and_then(|before| before.rsplit(' ').next()?.parse().ok()) {
        Some(samples) => Ok(Some((samples, message))),
        None => Err(message),
    }
}

/// Permanently removes a node from the cluster.
pub(super) async fn remove_node_from_cluster(
    server: &ServerFlags,
    node: &str,
) -> Result<String, String> {
    let caveat = remote_write_warning_if_unreachable(server, node).await?;
    request_api_data(
        server,
        &Method::POST,
        "cluster/remove",
        &format!("node={}", percent_encode(node)),
    )
    .await?;
    Ok(format!("{node} is permanently removed\n{caveat}"))
}

/// Returns a warning that the node's remote write queue could not be checked, if the node is
/// unreachable. Otherwise returns an empty string.
async fn remote_write_warning_if_unreachable(
    server: &ServerFlags,
    node: &str,
) -> Result<String, String> {
    let status = request_api_data(server, &Method::GET, "cluster/status", "").await?;
    Ok(
        match find_cluster_member(&status, node).is_some_and(|member| member["answers"] == false) {
            true => format!(
                "{node} does not respond: samples in its remote write queue, if it has any, have not been sent\n"
            ),
            false => String::new(),
        },
    )
}

/// Finds a cluster member by name or ID.
fn find_cluster_member<'s>(status: &'s Value, node: &str) -> Option<&'s Value> {
    json_array_field(status, "members")
        .iter()
        .find(|m| json_str_field(m, "name") == node || json_str_field(m, "node") == node)
}

/// Rebalances replicas and waits for the moves. With `dry_run`, only returns the planned moves.
pub(super) async fn rebalance_replicas(
    server: &ServerFlags,
    dry_run: bool,
) -> Result<String, String> {
    if dry_run {
        let response =
            request_api_data(server, &Method::POST, "cluster/rebalance", "dry_run=true").await?;
        return Ok(render_plan(&response));
    }

    loop {
        let response = request_api_data(server, &Method::POST, "cluster/rebalance", "").await?;
        print_progress_to_stderr(&render_replica_move_lines(json_array_field(
            &response, "moves",
        )));

        let moving_shards = |status: &Value| {
            let shards = json_array_field(status, "shards")
                .iter()
                .filter(|shard| has_leaving_replica(shard));
            shards
                .map(|shard| format!("shard {}", shard["shard"]))
                .collect()
        };
        let status = request_api_data(server, &Method::GET, "cluster/status", "").await?;
        let moving: Vec<String> = moving_shards(&status);
        if json_array_field(&response, "moves").is_empty() && moving.is_empty() {
            return match find_disk_space_warning(&status) {
                Some(note) => Err(note.to_owned()),
                None => {
                    Ok(render_obstacles(&response)
                        .unwrap_or_else(|| "load is balanced\n".to_owned()))
                }
            };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the note in the cluster status about shards that are waiting for disk space, if any.
fn find_disk_space_warning(status: &Value) -> Option<&str> {
    json_array_field(status, "notes")
        .iter()
        .filter_map(Value::as_str)
        .find(|note| note.contains(WAITING_FOR_SPACE))
}

fn has_leaving_replica(shard: &Value) -> bool {
    json_array_field(shard, "replicas")
        .iter()
        .any(|replica| replica["leaving"] == true)
}

/// Returns the shards with a replica on `node` (a name or ID), and whether each of these replicas
/// is leaving.
fn shard_replicas_on_node(status: &Value, node: &str) -> Vec<(u64, bool)> {
    let id = find_cluster_member(status, node).map_or("", |member| json_str_field(member, "node"));
    let shards = json_array_field(status, "shards")
        .iter()
        .filter_map(|shard| {
            let replica = json_array_field(shard, "replicas")
                .iter()
                .find(|replica| json_str_field(replica, "node") == id)?;
            Some((shard["shard"].as_u64()?, replica["leaving"] == true))
        });
    shards.collect()
}

fn render_replica_move_lines(moves: &[Value]) -> String {
    let name_or = |name: &str, fallback: &str| {
        if name.is_empty() {
            fallback.to_owned()
        } else {
            name.to_owned()
        }
    };
    let line = |m: &Value| {
        format!(
            "shard {}: {} -> {}\n",
            m["shard"],
            name_or(json_str_field(m, "from"), "(new)"),
            name_or(json_str_field(m, "to"), "(deleted)")
        )
    };
    moves.iter().map(line).collect()
}

/// Returns a line for each reason why the load stays uneven, or `None` if there is none.
fn render_obstacles(response: &Value) -> Option<String> {
    let obstacles = json_array_field(response, "obstacles")
        .iter()
        .filter_map(Value::as_str);
    let lines = String::from_iter(obstacles.map(|it| format!("load stays uneven: {it}\n")));
    (!lines.is_empty()).then_some(lines)
}

fn render_plan(response: &Value) -> String {
    match (
        json_array_field(response, "moves"),
        render_obstacles(response),
    ) {
        ([], None) => "load is balanced: nothing would move\n".to_owned(),
        ([], Some(obstacles)) => format!("nothing would move\n{obstacles}"),
        (moves, obstacles) => render_planned_moves(moves) + &obstacles.unwrap_or_default(),
    }
}

fn render_planned_moves(moves: &[Value]) -> String {
    let name_or_dash = |name: &str| {
        if name.is_empty() {
            "-".to_owned()
        } else {
            name.to_owned()
        }
    };
    let bytes = |m: &Value| m["bytes"].as_u64().unwrap_or(0);
    let row = |m: &Value| {
        vec![
            m["shard"].to_string(),
            name_or_dash(json_str_field(m, "from")),
            name_or_dash(json_str_field(m, "to")),
            format_bytes(bytes(m)),
        ]
    };

    let rows: Vec<Vec<String>> = moves.iter().map(row).collect();
    let total_size = format_bytes(moves.iter().map(bytes).sum());
    format!(
        "{}{} replicas would move, {total_size}\n",
        render_table(&["SHARD", "FROM", "TO", "SIZE"], &rows),
        moves.len()
    )
}

#[allow(clippy::print_stderr, reason = "this is the command line")]
pub(super) fn print_progress_to_stderr(text: &str) {
    eprint!("{text}");
}

/// Polls the cluster status until `pending_moves` returns an empty list, and prints the progress
/// whenever it changes.
async fn wait_for_replica_moves(
    server: &ServerFlags,
    subject: &str,
    pending_moves: impl Fn(&Value) -> Vec<String>,
) -> Result<(), String> {
    let clock = SystemClock::new();
    let mut total = None;
    let mut previous_count = usize::MAX;
    let mut last_change = clock.monotonic_time();
    let mut last_note = String::new();

    loop {
        // Keep polling after an error: the node may respond again later, and the moves continue in
        // the meantime.
        let status = request_api_data(server, &Method::GET, "cluster/status", "").await;
        let now = clock.monotonic_time();
        match status {
            Err(message) => print_progress_to_stderr(&format!("{message}; retrying\n")),
            Ok(status) => {
                let pending = pending_moves(&status);
                if pending.is_empty() {
                    return Ok(());
                }

                if let Some(note) =
                    find_disk_space_warning(&status).filter(|note| *note != last_note)
                {
                    print_progress_to_stderr(&format!("{note}\n"));
                    last_note = note.to_owned();
                }

                let total = *total.get_or_insert(pending.len());
                if pending.len() != previous_count {
                    let done = total.saturating_sub(pending.len());
                    let estimate = format_time_remaining(now, done, pending.len());
                    print_progress_to_stderr(&format!(
                        "{subject}: {} of {total} replicas left to move{estimate}\n",
                        pending.len()
                    ));
                    (previous_count, last_change) = (pending.len(), now);
                } else if now.saturating_sub(last_change) >= STALL_WARNING_AFTER {
                    print_progress_to_stderr(&format!(
                        "{subject}: no progress for {} s ({}); isobar cluster status shows the progress of each replica\n",
                        STALL_WARNING_AFTER.as_secs(),
                        pending.join(", ")
                    ));
                    last_change = now;
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Formats the estimated time until all replica moves are done, at the rate so far. Returns an
/// empty string until a move has finished.
fn format_time_remaining(elapsed: Duration, done: usize, left: usize) -> String {
    if done == 0 {
        return String::new();
    }
    let seconds = elapsed.as_secs_f64() / done as f64 * left as f64;
    format!(
        ", about {}",
        model::time::format_duration((seconds.ceil() as i64).max(1) * 1000)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn lists_replicas_per_node_and_renders_planned_moves() {
        let replica = |node: &str, leaving: bool| json!({"node": node, "leaving": leaving});
        let status = json!({
            "members": [{"node": "0a", "name": "a"}, {"node": "0b", "name": "b"}],
            "shards": [{"shard": 1, "replicas": [replica("0a", true), replica("0b", false)]},
                       {"shard": 2, "replicas": [replica("0b", false)]}],
        });

        assert_eq!(shard_replicas_on_node(&status, "a"), [(1, true)]);
        assert_eq!(
            shard_replicas_on_node(&status, "0b"),
            [(1, false), (2, false)]
        );
        assert_eq!(shard_replicas_on_node(&status, "c"), []);
        assert_eq!(
            json_array_field(&status, "shards")
                .iter()
                .filter(|shard| has_leaving_replica(shard))
                .count(),
            1
        );

        let planned = json!([{"shard": 1, "from": "a", "to": "c", "bytes": 1 << 20}, {"shard": 2, "from": "b", "to": "", "bytes": 0}]);
        let rendered = render_planned_moves(planned.as_array().unwrap());
        assert!(
            rendered.starts_with(
                "SHARD  FROM  TO  SIZE\n1      a     c   1024 KiB\n2      b     -   0 B\n"
            ),
            "{rendered}"
        );
        assert!(
            rendered.ends_with("2 replicas would move, 1024 KiB\n"),
            "{rendered}"
        );
        assert_eq!(
            render_plan(&json!({"moves": []})),
            "load is balanced: nothing would move\n"
        );
        assert_eq!(
            render_plan(&json!({"moves": [], "obstacles": ["a is full"]})),
            "nothing would move\nload stays uneven: a is full\n"
        );
        assert_eq!(
            render_replica_move_lines(planned.as_array().unwrap()),
            "shard 1: a -> c\nshard 2: b -> (deleted)\n"
        );
    }

    #[test]
    fn remaining_time_of_replica_moves_is_extrapolated_from_progress() {
        assert_eq!(format_time_remaining(Duration::from_secs(9), 0, 3), "");
        assert_eq!(
            format_time_remaining(Duration::from_secs(60), 2, 3),
            ", about 1m30s"
        );
    }
}
