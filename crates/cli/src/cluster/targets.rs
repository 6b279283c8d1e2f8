//! Renders the cluster's targets as text: the count per node, then each target, unhealthy ones
//! first.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::Value;

use super::render::{json_array_field, json_str_field, render_table};

/// Returns the sort order of a target by health: 0 down, 1 up with a warning, 2 unknown, 3 up.
fn scrape_target_health_sort_key(target: &Value) -> u8 {
    match (
        json_str_field(target, "health"),
        json_str_field(target, "lastWarning"),
    ) {
        ("down", _) => 0,
        ("up", "") => 3,
        ("up", _) => 1,
        _ => 2,
    }
}

/// Renders a response of `/api/v1/targets`.
pub(super) fn render_targets(response: &Value, only_unhealthy: bool) -> String {
    let targets = json_array_field(&response["data"], "activeTargets");
    let up_count = targets
        .iter()
        .filter(|target| scrape_target_health_sort_key(target) == 3)
        .count();
    let mut out = format!("{} targets, {up_count} up", targets.len());

    let mut targets_per_node: BTreeMap<&str, usize> = BTreeMap::new();
    for target in targets {
        *targets_per_node
            .entry(json_str_field(target, "node"))
            .or_default() += 1;
    }
    let has_assignments = targets_per_node.keys().any(|node| !node.is_empty());
    if has_assignments {
        let format_count = |(node, count): (&&str, &usize)| match *node {
            "" => format!("unassigned {count}"),
            node => format!("{node} {count}"),
        };
        // Writing to a `String` cannot fail, so this function ignores the results of `write!` and
        // `writeln!`.
        let _ = write!(
            out,
            "; by node: {}",
            targets_per_node
                .iter()
                .map(format_count)
                .collect::<Vec<_>>()
                .join(", ")
        );
    }
    out.push('\n');

    for note in json_array_field(response, "warnings")
        .iter()
        .filter_map(Value::as_str)
    {
        let _ = writeln!(out, "NOTE: {note}");
    }

    let mut shown: Vec<&Value> = targets
        .iter()
        .filter(|target| !only_unhealthy || scrape_target_health_sort_key(target) < 3)
        .collect();
    shown.sort_by_key(|target| {
        (
            scrape_target_health_sort_key(target),
            json_str_field(target, "scrapePool"),
            json_str_field(target, "scrapeUrl"),
        )
    });
    if shown.is_empty() {
        return out;
    }

    let rows: Vec<Vec<String>> = shown
        .into_iter()
        .map(|target| {
            let problem = [
                json_str_field(target, "lastError"),
                json_str_field(target, "lastWarning"),
            ];
            let problem = problem.into_iter().find(|text| !text.is_empty());
            let cells = [
                json_str_field(target, "health"),
                json_str_field(target, "scrapePool"),
                json_str_field(target, "scrapeUrl"),
            ];
            let mut row: Vec<String> = cells.map(str::to_owned).into();
            if has_assignments {
                row.extend(
                    [
                        json_str_field(target, "node"),
                        json_str_field(target, "nodeReason"),
                    ]
                    .map(str::to_owned),
                );
            }
            row.push(problem.unwrap_or("").to_owned());
            row
        })
        .collect();

    let header: &[&str] = match has_assignments {
        true => &[
            "STATE",
            "JOB",
            "TARGET",
            "NODE",
            "ASSIGNMENT",
            "LAST ERROR OR WARNING",
        ],
        false => &["STATE", "JOB", "TARGET", "LAST ERROR OR WARNING"],
    };
    out + "\n" + &render_table(header, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn counts_targets_by_node_and_lists_unhealthy_first() {
        let target = |url: &str, health: &str, error: &str, node: &str| {
            json!({"scrapePool": "j", "scrapeUrl": url, "health": health, "lastError": error, "node": node,
                   "nodeReason": "has bucket 7"})
        };
        let response = json!({"warnings": ["node c does not answer"], "data": {"activeTargets": [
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
        assert_eq!(render_targets(&response, false), expected);
        assert_eq!(render_targets(&response, true).lines().count(), 5);

        let single_node = json!({"data": {"activeTargets": [{"health": "up", "scrapePool": "j", "scrapeUrl": "u"}]}});
        assert_eq!(
            render_targets(&single_node, false),
            "1 targets, 1 up\n\nSTATE  JOB  TARGET  LAST ERROR OR WARNING\nup     j    u\n"
        );
    }
}
