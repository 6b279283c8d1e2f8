//! Renders the cluster status as text: nodes, shards, then problems. A small cluster fits on one
//! screen.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::Value;

pub(super) fn json_str_field<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or("")
}

fn json_u64_field(value: &Value, key: &str) -> u64 {
    value[key].as_u64().unwrap_or(0)
}

pub(super) fn json_array_field<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().map_or(&[], Vec::as_slice)
}

/// Renders a header and rows as aligned columns.
pub(crate) fn render_table(header: &[&str], rows: &[Vec<String>]) -> String {
    let mut widths: Vec<usize> = header.iter().map(|cell| cell.chars().count()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }

    let mut out = String::new();
    let header: Vec<String> = header.iter().map(|cell| (*cell).to_owned()).collect();
    for row in std::iter::once(&header).chain(rows) {
        let mut line = String::new();
        for (width, cell) in widths.iter().zip(row) {
            // Writing to a string does not fail.
            let _ = write!(line, "{cell:<width$}  ", width = *width);
        }
        out.push_str(line.trim_end());
        out.push('\n');
    }
    out
}

/// Formats a byte count in the largest binary unit that leaves at least two digits.
pub(super) fn format_bytes(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut unit = 0;
    let mut scaled = bytes;
    while scaled >= 10 * 1024 && unit + 1 < units.len() {
        scaled /= 1024;
        unit += 1;
    }
    format!("{scaled} {}", units[unit])
}

/// Renders the notes in the cluster status, one per line.
fn render_status_notes(status: &Value) -> String {
    let notes = json_array_field(status, "notes")
        .iter()
        .filter_map(Value::as_str);
    notes.map(|note| format!("NOTE: {note}\n")).collect()
}

/// Renders the cluster settings, one per line.
pub(super) fn render_cluster_settings(status: &Value) -> String {
    let mut out = format!("version {}\n", json_u64_field(status, "settingsVersion"));
    for (key, value) in status["settings"].as_object().into_iter().flatten() {
        out += &format!("{key}={}\n", value.as_str().unwrap_or(""));
    }
    out + &render_status_notes(status)
}

fn build_cluster_member_table_row(member: &Value) -> Vec<String> {
    let meta_group_role = match (&member["metaLeader"], &member["metaVoter"]) {
        (Value::Bool(true), _) => "leader",
        (_, Value::Bool(true)) => "voter",
        _ => "learner",
    };
    vec![
        json_str_field(member, "name").to_owned(),
        json_str_field(member, "zone").to_owned(),
        json_str_field(member, "address").to_owned(),
        match (&member["answers"], &member["diskFull"]) {
            _ if member["stalled"] == true => "STALLED",
            (Value::Bool(true), Value::Bool(true)) => "DISK FULL",
            (Value::Bool(true), _)
                if member["drained"] == true && json_u64_field(member, "replicas") > 0 =>
            {
                "draining"
            }
            (Value::Bool(true), _) if member["drained"] == true => "drained",
            (Value::Bool(true), _) => "up",
            _ => "UNREACHABLE",
        }
        .to_owned(),
        meta_group_role.to_owned(),
        // If the server's version does not report `stores`, every node stores data.
        if member["stores"] == false {
            "-".to_owned()
        } else {
            json_u64_field(member, "replicas").to_string()
        },
        json_u64_field(member, "leads").to_string(),
    ]
}

fn build_replica_move_table_row(replica_move: &Value) -> Vec<String> {
    let name_or_dash = |name: &str| {
        if name.is_empty() {
            "-".to_owned()
        } else {
            name.to_owned()
        }
    };
    let bytes = json_u64_field(replica_move, "bytes");
    let total = json_u64_field(replica_move, "total");
    let transferred = if total == 0 {
        "-".to_owned()
    } else {
        format!("{} of {}", format_bytes(bytes), format_bytes(total))
    };
    let time_left = replica_move["secondsLeft"]
        .as_i64()
        .map(|s| model::time::format_duration(s * 1000));
    vec![
        json_u64_field(replica_move, "shard").to_string(),
        name_or_dash(json_str_field(replica_move, "from")),
        name_or_dash(json_str_field(replica_move, "to")),
        transferred,
        time_left.unwrap_or_else(|| "-".to_owned()),
    ]
}

/// Renders the cold storage of the members that use it, with their problems.
fn render_cold_storage(members: &[Value]) -> String {
    let (mut rows, mut problems) = (Vec::new(), String::new());
    for member in members {
        let Some(cold) = member.get("coldStorage") else {
            continue;
        };
        let name = json_str_field(member, "name");
        rows.push(vec![
            name.to_owned(),
            json_u64_field(cold, "files").to_string(),
            format_bytes(json_u64_field(cold, "bytes")),
            json_u64_field(cold, "waitingFiles").to_string(),
            format_bytes(json_u64_field(cold, "cacheBytes")),
        ]);
        for problem in json_array_field(cold, "problems") {
            problems += &format!("PROBLEM on {name}: {}\n", problem.as_str().unwrap_or(""));
        }
    }
    if rows.is_empty() {
        return String::new();
    }
    let header = ["COLD STORAGE", "DAY FILES", "SIZE", "WAITING", "CACHE"];
    render_table(&header, &rows) + &problems + "\n"
}

/// Renders the output of `isobar cluster status`.
pub(super) fn render_cluster_status(status: &Value) -> String {
    let waiting_reason = json_str_field(status, "waitsFor");
    if !waiting_reason.is_empty() {
        return format!(
            "node {} is not in its cluster: {waiting_reason}\n",
            json_str_field(status, "node")
        );
    }

    let members = json_array_field(status, "members");
    let shards = json_array_field(status, "shards");
    let names: BTreeMap<&str, &str> = members
        .iter()
        .map(|m| (json_str_field(m, "node"), json_str_field(m, "name")))
        .collect();
    let node_name = |node: &str| {
        names
            .get(node)
            .map_or_else(|| node.to_owned(), |node_name| (*node_name).to_owned())
    };

    let leaderless = json_u64_field(status, "shardsWithoutLeader");
    let under_replicated = json_u64_field(status, "underReplicatedShards");
    let unreachable = members.iter().filter(|m| m["answers"] != true).count();
    let has_bad_disk = members
        .iter()
        .any(|m| m["diskFull"] == true || m["stalled"] == true);
    let health = if leaderless == 0 && under_replicated == 0 && unreachable == 0 && !has_bad_disk {
        "healthy"
    } else {
        "NOT HEALTHY"
    };
    let mut out = format!(
        "cluster {} ({health}): {} nodes, {unreachable} unreachable; {} shards, {leaderless} without leader, {under_replicated} under-replicated\n\n",
        json_str_field(status, "name"),
        members.len(),
        shards.len()
    );

    let rows: Vec<_> = members.iter().map(build_cluster_member_table_row).collect();
    out += &render_table(
        &[
            "NODE", "ZONE", "ADDRESS", "STATE", "META", "REPLICAS", "LEADS",
        ],
        &rows,
    );
    out.push('\n');

    let rows: Vec<Vec<String>> = shards
        .iter()
        .map(|shard| {
            let replicas = json_array_field(shard, "replicas").iter().map(|replica| {
                let state = json_str_field(replica, "state");
                let lag = json_u64_field(replica, "lag");
                let lag_suffix = if lag > 0 {
                    format!(" -{lag}")
                } else {
                    String::new()
                };
                let leaving_suffix = if replica["leaving"] == true {
                    " leaving"
                } else {
                    ""
                };
                format!(
                    "{}:{state}{lag_suffix}{leaving_suffix}",
                    node_name(json_str_field(replica, "node"))
                )
            });
            let leader = shard["leader"]
                .as_str()
                .map_or_else(|| "NONE".to_owned(), node_name);
            let missing = json_u64_field(shard, "missing");
            vec![
                json_u64_field(shard, "shard").to_string(),
                leader,
                if missing == 0 {
                    "ok".to_owned()
                } else {
                    format!("{missing} MISSING")
                },
                replicas.collect::<Vec<_>>().join("  "),
            ]
        })
        .collect();
    out += &render_table(
        &[
            "SHARD",
            "LEADER",
            "REPLICATION",
            "REPLICAS (entries behind)",
        ],
        &rows,
    );
    out.push('\n');

    let moves = json_array_field(status, "moves");
    if !moves.is_empty() {
        out += &render_table(
            &["MOVES", "FROM", "TO", "TRANSFERRED", "LEFT"],
            &moves
                .iter()
                .map(build_replica_move_table_row)
                .collect::<Vec<_>>(),
        );
        out.push('\n');
    }

    out += &render_cold_storage(members);
    out += &format!(
        "settings version {}:",
        json_u64_field(status, "settingsVersion")
    );
    for (key, value) in status["settings"].as_object().into_iter().flatten() {
        out += &format!(" {key}={}", value.as_str().unwrap_or(""));
    }
    out.push('\n');

    let splits = json_str_field(status, "splits");
    if !splits.is_empty() {
        out += &format!("splits: {splits}\n");
    }
    for line in json_array_field(status, "capacity") {
        out += &format!("capacity: {}\n", line.as_str().unwrap_or(""));
    }
    let scrub = json_str_field(status, "scrub");
    if !scrub.is_empty() {
        out += &format!(
            "stored data of {}: {scrub}\n",
            node_name(json_str_field(status, "node"))
        );
    }
    for member in members {
        for drift in json_array_field(member, "drift") {
            out += &format!(
                "DRIFT: {} has {}={}, the cluster {}\n",
                json_str_field(member, "name"),
                json_str_field(drift, "setting"),
                json_str_field(drift, "node"),
                json_str_field(drift, "cluster")
            );
        }
    }

    out + &render_status_notes(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn cluster_status_shows_nodes_shards_replica_moves_and_problems() {
        let member = |node: &str, name: &str, is_reachable: bool, led_shards: u64| {
            json!({"node": node, "name": name, "zone": "z", "address": "h:1", "answers": is_reachable, "metaVoter": true,
                   "metaLeader": led_shards > 0, "replicas": 1, "leads": led_shards,
                   "drift": [{"setting": "retention", "node": "30d", "cluster": "15d"}]})
        };
        let replica = |node: &str, state: &str, lag: u64| json!({"replica": 4, "node": node, "state": state, "applied": 9, "lag": lag});
        let response = json!({
            "name": "eu", "id": "07", "node": "0a", "waitsFor": "", "shardsWithoutLeader": 0,
            "notes": ["a certificate runs out"], "capacity": ["add a node"], "underReplicatedShards": 1, "scrub": "1 of 2 parts read", "settingsVersion": 2, "settings": {"replication-factor": "3"},
            "members": [member("0a", "a", true, 1), member("0b", "b", false, 0)],
            "shards": [{"shard": 1, "leader": "0a", "missing": 1,
                        "replicas": [replica("0a", "leader", 0), replica("0b", "unknown", 7)]}],
            "moves": [{"shard": 1, "from": "b", "to": "a", "bytes": 20 << 20, "total": 1 << 30, "secondsLeft": 90},
                      {"shard": 1, "from": "", "to": "b", "bytes": 0, "total": 0, "secondsLeft": null}],
        });

        let rendered = render_cluster_status(&response);
        let expected = "\
cluster eu (NOT HEALTHY): 2 nodes, 1 unreachable; 1 shards, 0 without leader, 1 under-replicated

NODE  ZONE  ADDRESS  STATE        META    REPLICAS  LEADS
a     z     h:1      up           leader  1         1
b     z     h:1      UNREACHABLE  voter   1         0

SHARD  LEADER  REPLICATION  REPLICAS (entries behind)
1      a       1 MISSING    a:leader  b:unknown -7

MOVES  FROM  TO  TRANSFERRED         LEFT
1      b     a   20 MiB of 1024 MiB  1m30s
1      -     b   -                   -

settings version 2: replication-factor=3
capacity: add a node
stored data of a: 1 of 2 parts read
DRIFT: a has retention=30d, the cluster 15d
DRIFT: b has retention=30d, the cluster 15d
NOTE: a certificate runs out
";
        assert_eq!(rendered, expected);
        assert_eq!(
            render_cluster_settings(&response),
            "version 2\nreplication-factor=3\nNOTE: a certificate runs out\n"
        );

        let waiting = json!({"node": "0a", "waitsFor": "1 of 3 nodes to form a cluster are here"});
        assert!(render_cluster_status(&waiting).contains("not in its cluster: 1 of 3"));
    }

    #[test]
    fn cluster_with_a_full_disk_is_not_healthy() {
        for (is_full, health) in [(false, "(healthy)"), (true, "(NOT HEALTHY)")] {
            let status = json!({"members": [{"answers": true, "diskFull": is_full}]});
            assert!(render_cluster_status(&status).contains(health));
        }
    }

    #[test]
    fn cluster_status_shows_the_cold_storage_of_the_nodes_that_use_it() {
        let cold = json!({"files": 40, "bytes": 20 << 20, "waitingFiles": 2, "cacheBytes": 0,
                          "problems": ["days cannot move"]});
        let response = json!({"members": [{"name": "a"}, {"name": "b", "coldStorage": cold}]});
        let expected = "
COLD STORAGE  DAY FILES  SIZE    WAITING  CACHE
b             40         20 MiB  2        0 B
PROBLEM on b: days cannot move

settings";
        let rendered = render_cluster_status(&response);
        assert!(rendered.contains(expected), "{rendered}");
    }
}
