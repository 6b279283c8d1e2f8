//! `isobar cluster move|drain|rebalance`: starts replica moves and waits for them. They continue without the client, and
//! repeating a request is harmless.

use std::time::Duration;

use http::Method;
use http_client::api::escape;
use model::message_markers::{UNSENT_SAMPLES, WAITING_FOR_SPACE};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;

use super::render::{list, size, table, text};
use super::{At, call};

/// Between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// How long nothing may change before that is said.
const STANDS: Duration = Duration::from_secs(60);

/// How long a remote write queue may make no progress before `drain` fails.
const QUEUE_STANDS: Duration = Duration::from_secs(15);

/// Moves a copy.
pub(super) async fn move_copy(at: &At, shard: u32, from: &str, to: &str) -> Result<String, String> {
    let form = format!("shard={shard}&from={}&to={}", escape(from), escape(to));
    call(at, &Method::POST, "cluster/move", &form).await?;
    let left = |status: &Value| {
        let here = copies_on(status, from).into_iter().filter(|(of, _)| *of == u64::from(shard));
        here.map(|(shard, _)| format!("shard {shard}")).collect()
    };
    wait(at, &format!("the replica on {from}"), left).await?;
    Ok(format!("moved the replica of shard {shard} from {from} to {to}\n"))
}

/// Empties a node of its copies and its remote write queue.
pub(super) async fn drain(at: &At, node: &str, fewer_zones: bool) -> Result<String, String> {
    let form = format!("node={}&fewer_zones={fewer_zones}", escape(node));
    unsent(at, &form).await?;
    let left = |status: &Value| {
        copies_on(status, node).into_iter().map(|(shard, _)| format!("shard {shard}")).collect()
    };
    wait(at, node, left).await?;
    let clock = SystemClock::new();
    let (mut before, mut progressed) = (u64::MAX, clock.monotonic());
    while let Some((samples, message)) = unsent(at, &form).await? {
        if samples < before {
            say(&format!("{node}: {samples} samples left to send to remote write\n"));
            progressed = clock.monotonic();
        } else if clock.monotonic().saturating_sub(progressed) >= QUEUE_STANDS {
            let state = message.split("; ").next().unwrap_or_default();
            return Err(format!(
                "{state}, and the queue is not shrinking. Its replicas have moved. Check the endpoint, then run drain again"
            ));
        }
        before = samples;
    }
    let caveat = unchecked_queue(at, node).await?;
    Ok(format!(
        "{node} has no replicas any more, and gets no new ones. To remove it: isobar cluster remove {node}; to use it again: \
         isobar cluster undrain {node}\n{caveat}"
    ))
}

/// Asks for a drain. While the node's queue is not empty the server waits a few seconds, and this gives its samples and the message.
async fn unsent(at: &At, form: &str) -> Result<Option<(u64, String)>, String> {
    let Err(message) = call(at, &Method::POST, "cluster/drain", form).await else { return Ok(None) };
    let before = message.split_once(UNSENT_SAMPLES).map(|(before, _)| before);
    match before.and_then(|before| before.rsplit(' ').next()?.parse().ok()) {
        Some(samples) => Ok(Some((samples, message))),
        None => Err(message),
    }
}

/// Takes a node out of the cluster.
pub(super) async fn remove(at: &At, node: &str) -> Result<String, String> {
    let caveat = unchecked_queue(at, node).await?;
    call(at, &Method::POST, "cluster/remove", &format!("node={}", escape(node))).await?;
    Ok(format!("{node} is permanently removed\n{caveat}"))
}

/// A warning where the node cannot be asked for its queue.
async fn unchecked_queue(at: &At, node: &str) -> Result<String, String> {
    let status = call(at, &Method::GET, "cluster/status", "").await?;
    Ok(match member(&status, node).is_some_and(|member| member["answers"] == false) {
        true => format!(
            "{node} does not respond: samples in its remote write queue, if it has any, have not been sent\n"
        ),
        false => String::new(),
    })
}

/// A member, given by name or id.
fn member<'s>(status: &'s Value, node: &str) -> Option<&'s Value> {
    list(status, "members").iter().find(|m| text(m, "name") == node || text(m, "node") == node)
}

/// Has load made even, or says what would move for that.
pub(super) async fn rebalance(at: &At, dry_run: bool) -> Result<String, String> {
    if dry_run {
        let answer = call(at, &Method::POST, "cluster/rebalance", "dry_run=true").await?;
        return Ok(plan(list(&answer, "moves")));
    }
    loop {
        let answer = call(at, &Method::POST, "cluster/rebalance", "").await?;
        say(&plan_lines(list(&answer, "moves")));
        let left = |status: &Value| {
            let shards = list(status, "shards").iter().filter(|shard| moves(shard));
            shards.map(|shard| format!("shard {}", shard["shard"])).collect()
        };
        let status = call(at, &Method::GET, "cluster/status", "").await?;
        let moving: Vec<String> = left(&status);
        if list(&answer, "moves").is_empty() && moving.is_empty() {
            return match space_note(&status) {
                Some(note) => Err(note.to_owned()),
                None => Ok("load is balanced\n".to_owned()),
            };
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// The note of the status about shards that wait for space.
fn space_note(status: &Value) -> Option<&str> {
    list(status, "notes").iter().filter_map(Value::as_str).find(|note| note.contains(WAITING_FOR_SPACE))
}

fn moves(shard: &Value) -> bool {
    list(shard, "replicas").iter().any(|replica| replica["leaving"] == true)
}

/// The shards with a copy on a node, given by name or id, and whether it leaves.
fn copies_on(status: &Value, node: &str) -> Vec<(u64, bool)> {
    let id = member(status, node).map_or("", |member| text(member, "node"));
    let shards = list(status, "shards").iter().filter_map(|shard| {
        let here = list(shard, "replicas").iter().find(|replica| text(replica, "node") == id)?;
        Some((shard["shard"].as_u64()?, here["leaving"] == true))
    });
    shards.collect()
}

fn plan_lines(moves: &[Value]) -> String {
    let or = |name: &str, none: &str| if name.is_empty() { none.to_owned() } else { name.to_owned() };
    let line = |m: &Value| {
        format!(
            "shard {}: {} -> {}\n",
            m["shard"],
            or(text(m, "from"), "(new)"),
            or(text(m, "to"), "(deleted)")
        )
    };
    moves.iter().map(line).collect()
}

fn plan(moves: &[Value]) -> String {
    if moves.is_empty() {
        return "load is balanced: nothing would move\n".to_owned();
    }
    let or = |name: &str| if name.is_empty() { "-".to_owned() } else { name.to_owned() };
    let bytes = |m: &Value| m["bytes"].as_u64().unwrap_or(0);
    let row =
        |m: &Value| vec![m["shard"].to_string(), or(text(m, "from")), or(text(m, "to")), size(bytes(m))];
    let rows: Vec<Vec<String>> = moves.iter().map(row).collect();
    let sum = size(moves.iter().map(bytes).sum());
    format!("{}{} replicas would move, {sum}\n", table(&["SHARD", "FROM", "TO", "SIZE"], &rows), moves.len())
}

#[allow(clippy::print_stderr, reason = "this is the command line")]
pub(super) fn say(text: &str) {
    eprint!("{text}");
}

/// Waits until `left` gives nothing; says how far it is whenever that changes.
async fn wait(at: &At, what: &str, left: impl Fn(&Value) -> Vec<String>) -> Result<(), String> {
    let clock = SystemClock::new();
    let (mut first, mut before, mut changed) = (None, usize::MAX, clock.monotonic());
    let mut last_note = String::new();
    loop {
        // A node that does not answer just now may do so later, and the cluster goes on.
        let status = call(at, &Method::GET, "cluster/status", "").await;
        let now = clock.monotonic();
        match status {
            Err(message) => say(&format!("{message}; retrying\n")),
            Ok(status) => {
                let left = left(&status);
                if left.is_empty() {
                    return Ok(());
                }
                if let Some(note) = space_note(&status).filter(|note| *note != last_note) {
                    say(&format!("{note}\n"));
                    last_note = note.to_owned();
                }
                let first = *first.get_or_insert(left.len());
                if left.len() != before {
                    let done = first.saturating_sub(left.len());
                    let time = remaining(now, done, left.len());
                    say(&format!("{what}: {} of {first} replicas left to move{time}\n", left.len()));
                    (before, changed) = (left.len(), now);
                } else if now.saturating_sub(changed) >= STANDS {
                    say(&format!(
                        "{what}: no progress for {} s ({}); isobar cluster status shows the progress of each replica\n",
                        STANDS.as_secs(),
                        left.join(", ")
                    ));
                    changed = now;
                }
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// How long the rest takes at the pace so far.
fn remaining(elapsed: Duration, done: usize, left: usize) -> String {
    if done == 0 {
        return String::new();
    }
    let seconds = elapsed.as_secs_f64() / done as f64 * left as f64;
    format!(", about {}", model::time::format_duration((seconds.ceil() as i64).max(1) * 1000))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_is_left_and_what_would_move() {
        let replica = |node: &str, leaving: bool| json!({"node": node, "leaving": leaving});
        let status = json!({
            "members": [{"node": "0a", "name": "a"}, {"node": "0b", "name": "b"}],
            "shards": [{"shard": 1, "replicas": [replica("0a", true), replica("0b", false)]},
                       {"shard": 2, "replicas": [replica("0b", false)]}],
        });
        assert_eq!(copies_on(&status, "a"), [(1, true)]);
        assert_eq!(copies_on(&status, "0b"), [(1, false), (2, false)]);
        assert_eq!(copies_on(&status, "c"), []);
        assert_eq!(list(&status, "shards").iter().filter(|shard| moves(shard)).count(), 1);
        let planned = json!([{"shard": 1, "from": "a", "to": "c", "bytes": 1 << 20}, {"shard": 2, "from": "b", "to": "", "bytes": 0}]);
        let drawn = plan(planned.as_array().unwrap());
        assert!(
            drawn.starts_with("SHARD  FROM  TO  SIZE\n1      a     c   1024 KiB\n2      b     -   0 B\n"),
            "{drawn}"
        );
        assert!(drawn.ends_with("2 replicas would move, 1024 KiB\n"), "{drawn}");
        assert_eq!(plan(&[]), "load is balanced: nothing would move\n");
        assert_eq!(plan_lines(planned.as_array().unwrap()), "shard 1: a -> c\nshard 2: b -> (deleted)\n");
    }

    #[test]
    fn time_left_follows_the_pace() {
        assert_eq!(remaining(Duration::from_secs(9), 0, 3), "");
        assert_eq!(remaining(Duration::from_secs(60), 2, 3), ", about 1m30s");
    }
}
