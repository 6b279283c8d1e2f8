//! Renders the cluster's targets as text: the count per node, then each target, unhealthy ones first.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::Value;

use super::render::{list, table, text};

/// How ill a target is: what comes first has the lowest number.
fn rank(target: &Value) -> u8 {
    match (text(target, "health"), text(target, "lastWarning")) {
        ("down", _) => 0,
        ("up", "") => 3,
        ("up", _) => 1,
        _ => 2,
    }
}

/// Draws an answer of `/api/v1/targets`.
pub(super) fn draw(answer: &Value, unhealthy: bool) -> String {
    let all = list(&answer["data"], "activeTargets");
    let up = all.iter().filter(|target| rank(target) == 3).count();
    let mut out = format!("{} targets, {up} up", all.len());
    let mut nodes: BTreeMap<&str, usize> = BTreeMap::new();
    for target in all {
        *nodes.entry(text(target, "node")).or_default() += 1;
    }
    let shared = nodes.keys().any(|node| !node.is_empty());
    if shared {
        let of = |(node, count): (&&str, &usize)| match *node {
            "" => format!("unassigned {count}"),
            node => format!("{node} {count}"),
        };
        // Writing to a string does not fail, here and below.
        let _ = write!(out, "; by node: {}", nodes.iter().map(of).collect::<Vec<_>>().join(", "));
    }
    out.push('\n');
    for note in list(answer, "warnings").iter().filter_map(Value::as_str) {
        let _ = writeln!(out, "NOTE: {note}");
    }
    let mut shown: Vec<&Value> = all.iter().filter(|target| !unhealthy || rank(target) < 3).collect();
    shown.sort_by_key(|target| (rank(target), text(target, "scrapePool"), text(target, "scrapeUrl")));
    if shown.is_empty() {
        return out;
    }
    let rows: Vec<Vec<String>> = shown
        .into_iter()
        .map(|target| {
            let said = [text(target, "lastError"), text(target, "lastWarning")];
            let said = said.into_iter().find(|text| !text.is_empty());
            let cells = [text(target, "health"), text(target, "scrapePool"), text(target, "scrapeUrl")];
            let mut row: Vec<String> = cells.map(str::to_owned).into();
            if shared {
                row.extend([text(target, "node"), text(target, "nodeReason")].map(str::to_owned));
            }
            row.push(said.unwrap_or("").to_owned());
            row
        })
        .collect();
    let head: &[&str] = match shared {
        true => &["STATE", "JOB", "TARGET", "NODE", "ASSIGNMENT", "LAST ERROR OR WARNING"],
        false => &["STATE", "JOB", "TARGET", "LAST ERROR OR WARNING"],
    };
    out + "\n" + &table(head, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn targets_by_node_with_the_ill_ones_first() {
        let target = |url: &str, health: &str, error: &str, node: &str| {
            json!({"scrapePool": "j", "scrapeUrl": url, "health": health, "lastError": error, "node": node,
                   "nodeReason": "has bucket 7"})
        };
        let answer = json!({"warnings": ["node c does not answer"], "data": {"activeTargets": [
            target("http://x/m", "up", "", "a"), target("http://y/m", "down", "refused", "b"),
            target("http://z/m", "up", "", "a"),
        ]}});
        let expected = "\
3 targets, 2 up; by node: a 2, b 1
NOTE: node c does not answer

STATE  JOB  TARGET      NODE  ASSIGNMENT    LAST ERROR OR WARNING
down   j    http://y/m  b     has bucket 7  refused
up     j    http://x/m  a     has bucket 7
up     j    http://z/m  a     has bucket 7
";
        assert_eq!(draw(&answer, false), expected);
        assert_eq!(draw(&answer, true).lines().count(), 5);
        let alone =
            json!({"data": {"activeTargets": [{"health": "up", "scrapePool": "j", "scrapeUrl": "u"}]}});
        assert_eq!(
            draw(&alone, false),
            "1 targets, 1 up\n\nSTATE  JOB  TARGET  LAST ERROR OR WARNING\nup     j    u\n"
        );
    }
}
