//! Renders the cluster status as text: nodes, shards, then problems. A small cluster fits on one screen.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::Value;

pub(super) fn text<'a>(value: &'a Value, key: &str) -> &'a str {
    value[key].as_str().unwrap_or("")
}

fn number(value: &Value, key: &str) -> u64 {
    value[key].as_u64().unwrap_or(0)
}

pub(super) fn list<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().map_or(&[], Vec::as_slice)
}

/// Lines of cells under a head, in columns.
pub(crate) fn table(head: &[&str], rows: &[Vec<String>]) -> String {
    let mut widths: Vec<usize> = head.iter().map(|cell| cell.chars().count()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let mut out = String::new();
    let head: Vec<String> = head.iter().map(|cell| (*cell).to_owned()).collect();
    for row in std::iter::once(&head).chain(rows) {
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

/// To two digits or three.
pub(super) fn size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut unit = 0;
    let mut left = bytes;
    while left >= 10 * 1024 && unit + 1 < units.len() {
        left /= 1024;
        unit += 1;
    }
    format!("{left} {}", units[unit])
}

/// What the node has to say beside.
fn notes(status: &Value) -> String {
    let notes = list(status, "notes").iter().filter_map(Value::as_str);
    notes.map(|note| format!("NOTE: {note}\n")).collect()
}

/// The settings, a line each.
pub(super) fn settings(status: &Value) -> String {
    let mut out = format!("version {}\n", number(status, "settingsVersion"));
    for (key, value) in status["settings"].as_object().into_iter().flatten() {
        out += &format!("{key}={}\n", value.as_str().unwrap_or(""));
    }
    out + &notes(status)
}

fn member_row(member: &Value) -> Vec<String> {
    let meta = match (&member["metaLeader"], &member["metaVoter"]) {
        (Value::Bool(true), _) => "leader",
        (_, Value::Bool(true)) => "voter",
        _ => "learner",
    };
    vec![
        text(member, "name").to_owned(),
        text(member, "zone").to_owned(),
        text(member, "address").to_owned(),
        match (&member["answers"], &member["diskFull"]) {
            (Value::Bool(true), Value::Bool(true)) => "DISK FULL",
            (Value::Bool(true), _) if member["drained"] == true && number(member, "replicas") > 0 => {
                "draining"
            }
            (Value::Bool(true), _) if member["drained"] == true => "drained",
            (Value::Bool(true), _) => "up",
            _ => "UNREACHABLE",
        }
        .to_owned(),
        meta.to_owned(),
        // Of a version that does not say it, all store.
        if member["stores"] == false { "-".to_owned() } else { number(member, "replicas").to_string() },
        number(member, "leads").to_string(),
    ]
}

fn move_row(m: &Value) -> Vec<String> {
    let or = |name: &str| if name.is_empty() { "-".to_owned() } else { name.to_owned() };
    let (bytes, total) = (number(m, "bytes"), number(m, "total"));
    let came = if total == 0 { "-".to_owned() } else { format!("{} of {}", size(bytes), size(total)) };
    let left = m["secondsLeft"].as_i64().map(|s| model::time::format_duration(s * 1000));
    vec![
        number(m, "shard").to_string(),
        or(text(m, "from")),
        or(text(m, "to")),
        came,
        left.unwrap_or_else(|| "-".to_owned()),
    ]
}

/// The whole status.
pub(super) fn status(status: &Value) -> String {
    let waits = text(status, "waitsFor");
    if !waits.is_empty() {
        return format!("node {} is not in its cluster: {waits}\n", text(status, "node"));
    }
    let members = list(status, "members");
    let shards = list(status, "shards");
    let names: BTreeMap<&str, &str> = members.iter().map(|m| (text(m, "node"), text(m, "name"))).collect();
    let name = |node: &str| names.get(node).map_or_else(|| node.to_owned(), |name| (*name).to_owned());
    let (lost, under) = (number(status, "shardsWithoutLeader"), number(status, "underReplicatedShards"));
    let silent = members.iter().filter(|m| m["answers"] != true).count();
    let health = if lost == 0 && under == 0 && silent == 0 { "healthy" } else { "NOT HEALTHY" };
    let mut out = format!(
        "cluster {} ({health}): {} nodes, {silent} unreachable; {} shards, {lost} without leader, {under} under-replicated\n\n",
        text(status, "name"),
        members.len(),
        shards.len()
    );
    let rows: Vec<_> = members.iter().map(member_row).collect();
    out += &table(&["NODE", "ZONE", "ADDRESS", "STATE", "META", "REPLICAS", "LEADS"], &rows);
    out.push('\n');
    let rows: Vec<Vec<String>> = shards
        .iter()
        .map(|shard| {
            let replicas = list(shard, "replicas").iter().map(|replica| {
                let (state, lag) = (text(replica, "state"), number(replica, "lag"));
                let behind = if lag > 0 { format!(" -{lag}") } else { String::new() };
                let leaves = if replica["leaving"] == true { " leaving" } else { "" };
                format!("{}:{state}{behind}{leaves}", name(text(replica, "node")))
            });
            let leader = shard["leader"].as_str().map_or_else(|| "NONE".to_owned(), name);
            let missing = number(shard, "missing");
            vec![
                number(shard, "shard").to_string(),
                leader,
                if missing == 0 { "ok".to_owned() } else { format!("{missing} MISSING") },
                replicas.collect::<Vec<_>>().join("  "),
            ]
        })
        .collect();
    out += &table(&["SHARD", "LEADER", "REPLICATION", "REPLICAS (entries behind)"], &rows);
    out.push('\n');
    let moves = list(status, "moves");
    if !moves.is_empty() {
        out += &table(
            &["MOVES", "FROM", "TO", "TRANSFERRED", "LEFT"],
            &moves.iter().map(move_row).collect::<Vec<_>>(),
        );
        out.push('\n');
    }
    out += &format!("settings version {}:", number(status, "settingsVersion"));
    for (key, value) in status["settings"].as_object().into_iter().flatten() {
        out += &format!(" {key}={}", value.as_str().unwrap_or(""));
    }
    out.push('\n');
    let scrub = text(status, "scrub");
    if !scrub.is_empty() {
        out += &format!("stored data of {}: {scrub}\n", name(text(status, "node")));
    }
    for member in members {
        for drift in list(member, "drift") {
            out += &format!(
                "DRIFT: {} has {}={}, the cluster {}\n",
                text(member, "name"),
                text(drift, "setting"),
                text(drift, "node"),
                text(drift, "cluster")
            );
        }
    }
    out + &notes(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_cluster_on_one_screen() {
        let member = |node: &str, name: &str, up: bool, leads: u64| {
            json!({"node": node, "name": name, "zone": "z", "address": "h:1", "answers": up, "metaVoter": true,
                   "metaLeader": leads > 0, "replicas": 1, "leads": leads,
                   "drift": [{"setting": "retention", "node": "30d", "cluster": "15d"}]})
        };
        let replica = |node: &str, state: &str, lag: u64| json!({"replica": 4, "node": node, "state": state, "applied": 9, "lag": lag});
        let status_of = json!({
            "name": "eu", "id": "07", "node": "0a", "waitsFor": "", "shardsWithoutLeader": 0,
            "notes": ["a certificate runs out"], "underReplicatedShards": 1, "scrub": "1 of 2 parts read", "settingsVersion": 2, "settings": {"replication-factor": "3"},
            "members": [member("0a", "a", true, 1), member("0b", "b", false, 0)],
            "shards": [{"shard": 1, "leader": "0a", "missing": 1,
                        "replicas": [replica("0a", "leader", 0), replica("0b", "unknown", 7)]}],
            "moves": [{"shard": 1, "from": "b", "to": "a", "bytes": 20 << 20, "total": 1 << 30, "secondsLeft": 90},
                      {"shard": 1, "from": "", "to": "b", "bytes": 0, "total": 0, "secondsLeft": null}],
        });
        let drawn = status(&status_of);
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
stored data of a: 1 of 2 parts read
DRIFT: a has retention=30d, the cluster 15d
DRIFT: b has retention=30d, the cluster 15d
NOTE: a certificate runs out
";
        assert_eq!(drawn, expected);
        assert_eq!(settings(&status_of), "version 2\nreplication-factor=3\nNOTE: a certificate runs out\n");
        let waiting = json!({"node": "0a", "waitsFor": "1 of 3 nodes to form a cluster are here"});
        assert!(status(&waiting).contains("not in its cluster: 1 of 3"));
    }
}
