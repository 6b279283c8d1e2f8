//! Tests of rule evaluation across several nodes, and of the alerts sent to external Alertmanagers
//! (invariants I22 and I23 of `docs/internals/faults.md`).

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use testkit::node::Node;
use tests::launcher::Launcher;
use tests::receivers::Receivers;

/// The number of rule groups. They are assigned by a hash of the nodes' random IDs, so with 30
/// groups a node gets none in about one run in 60,000.
const GROUPS: usize = 30;

/// Returns a rule file with `GROUPS` groups. `for` is long enough that a node can be killed before
/// the alerts fire.
fn build_rule_file_yaml() -> String {
    let groups = (0..GROUPS).map(|n| {
        format!(
            "- name: g{n}
  rules:
  - {{record: 'r{n}', expr: 'vector({n})'}}
  - {{alert: 'A{n}', expr: 'r{n} >= 0', for: 15s, annotations: {{summary: 'value {{{{ $value }}}}'}}}}
"
        )
    });
    format!("groups:\n{}", groups.collect::<String>())
}

fn write_rules_and_alerting_config(
    dir: &Path,
    alertmanager: &str,
    dropped_alertmanager: &str,
) -> Result<String> {
    std::fs::write(dir.join("rules.yml"), build_rule_file_yaml())?;
    let config = format!(
        "global: {{evaluation_interval: 1s, external_labels: {{region: eu}}}}
rule_files: [rules.yml]
alerting:
  alert_relabel_configs: [{{regex: region, action: labeldrop}}]
  alertmanagers:
  - path_prefix: /outside
    static_configs: [{{targets: ['{alertmanager}', '{dropped_alertmanager}']}}]
    relabel_configs: [{{source_labels: [__address__], regex: '{dropped_alertmanager}', action: drop}}]
"
    );
    std::fs::write(dir.join("prometheus.yml"), config)?;
    Ok(format!(
        "--config.file={}",
        dir.join("prometheus.yml").display()
    ))
}

/// Returns the names of the rule groups that `node` evaluates.
fn rule_groups_evaluated_by_node(node: &Node) -> Result<Vec<String>> {
    let (_, metrics) = node.http_get("/metrics")?;
    let lines = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("prometheus_rule_group_rules{rule_group=\""));
    Ok(lines
        .filter_map(|line| Some(line.split_once("\"}")?.0.rsplit(';').next()?.to_owned()))
        .collect())
}

/// Returns the timestamps, in seconds, of the samples of `series` in the last `seconds`.
fn sample_timestamps(node: &Node, series: &str, seconds: u32) -> Result<Vec<f64>> {
    let result = node.instant_query(&format!("{series}[{seconds}s]"), None)?;
    let values = result[0]["values"].as_array().context("samples")?;
    values
        .iter()
        .map(|pair| pair[0].as_f64().context("a time"))
        .collect()
}

/// Returns the rule groups from the API, without the fields that change with each evaluation.
fn normalized_rule_groups(node: &Node) -> Result<Vec<Value>> {
    let mut groups = node.get_api_data("/api/v1/rules")?["groups"]
        .as_array()
        .cloned()
        .context("groups")?;
    for group in &mut groups {
        for key in ["evaluationTime", "lastEvaluation"] {
            group[key] = Value::Null;
            for rule in group["rules"].as_array_mut().context("rules")? {
                rule[key] = Value::Null;
            }
        }
    }
    Ok(groups)
}

/// This test is timing-sensitive: a rule group that falls three intervals behind skips evaluations,
/// and the interval is one second.
#[test]
fn timed_three_nodes_share_rule_groups_and_miss_no_evaluation_when_one_is_killed() -> Result<()> {
    let external = Receivers::start()?;
    let dropped = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    let config = write_rules_and_alerting_config(dir.path(), &external.address, &dropped.address)?;
    let (mut nodes, _) =
        Launcher::new(dir.path(), &[&config, "--rules.alert.resend-delay=1h"]).start()?;

    let (first, others) = nodes.split_at_mut(1);
    // Wait for a stable assignment: rule groups move while nodes are joining, and a moving group is
    // briefly not evaluated.
    let clock = SystemClock::new();
    let mut last_change = (Duration::ZERO, Vec::new());
    let groups_by_node = first[0].wait_for_some("the assignment of groups is stable", |node| {
        let shares: Vec<Vec<String>> = std::iter::once(node)
            .chain(&*others)
            .map(rule_groups_evaluated_by_node)
            .collect::<Result<_>>()?;
        if shares != last_change.1 {
            last_change = (clock.monotonic_time(), shares.clone());
        }
        let count: usize = shares.iter().map(Vec::len).sum();
        let is_complete = count == GROUPS && shares.iter().all(|share| !share.is_empty());
        Ok(
            (is_complete && clock.monotonic_time() - last_change.0 > Duration::from_secs(2))
                .then_some(shares),
        )
    })?;

    // Every node returns the same alerts and rules, regardless of which node evaluates them.
    nodes[0].wait_for_some("alerts are pending", |node| {
        let alerts = node.get_api_data("/api/v1/alerts")?;
        Ok((alerts["alerts"].as_array().context("alerts")?.len() == GROUPS).then_some(()))
    })?;
    // Wait for `ALERTS_FOR_STATE`, from which a node that takes over a rule group restores its
    // alerts. After a cluster's first start, rules write it only from their third evaluation. A
    // successor reads the state of the last evaluation that is recorded as complete, and only the
    // next sample shows that this has happened.
    nodes[0].wait_for_some("the activation times of the alerts are stored", |node| {
        Ok(node
            .query_value("count(count_over_time(ALERTS_FOR_STATE[10m]) > 1)", None)?
            .filter(|count| *count == GROUPS as f64))
    })?;

    let first = normalized_rule_groups(&nodes[0])?;
    ensure!(first.len() == GROUPS, "{first:?}");
    for group in &first {
        ensure!(group["rules"][1]["state"] == "pending", "{group}");
    }
    for node in &nodes[1..] {
        let other = normalized_rule_groups(node)?;
        ensure!(other == first, "{other:?}\n{first:?}");
    }

    let activation_times = |node: &Node| -> Result<Vec<Value>> {
        let alerts = node.get_api_data("/api/v1/alerts")?;
        let alerts = alerts["alerts"].as_array().context("alerts")?;
        Ok(alerts
            .iter()
            .map(|alert| json!([alert["labels"]["alertname"], alert["activeAt"]]))
            .collect())
    };
    let active_before = activation_times(&nodes[0])?;

    // Kill one node while the alerts of its rule groups are still pending.
    let killed_at = clock.now_ms() as f64 / 1e3;
    nodes.remove(2).kill()?;
    nodes[0].wait_for_some("all alerts fire", |node| {
        let alerts = node.get_api_data("/api/v1/alerts")?;
        let alerts = alerts["alerts"].as_array().context("alerts")?;
        Ok(
            (alerts.len() == GROUPS && alerts.iter().all(|alert| alert["state"] == "firing"))
                .then_some(()),
        )
    })?;
    let active_after = activation_times(&nodes[0])?;
    let restarted: Vec<_> = std::iter::zip(&active_before, &active_after)
        .filter(|(before, after)| before != after)
        .collect();
    ensure!(
        restarted.is_empty(),
        "alerts restarted their pending period: {restarted:?}; killed: {:?}",
        groups_by_node[2]
    );

    for group in &groups_by_node[2] {
        let series = format!("r{}", &group[1..]);
        nodes[1].wait_for_some("evaluation catches up with the clock", |node| {
            let recent = sample_timestamps(node, &series, 20)?;
            ensure!(recent.len() >= 15, "{series}: {recent:?}");
            Ok(Some(()))
        })?;

        // No rule evaluation is missing around the time of the kill, regardless of how long ago
        // that was.
        let mut timestamps = nodes[1].wait_for_some("ten evaluations follow the kill", |node| {
            Ok(Some(sample_timestamps(node, &series, 600)?)
                .filter(|timestamps| timestamps.last() > Some(&(killed_at + 10.0))))
        })?;
        let last_before = timestamps
            .iter()
            .rposition(|timestamp| *timestamp <= killed_at)
            .context("an evaluation before the kill")?;
        timestamps.drain(..last_before.saturating_sub(1));
        let gaps = timestamps
            .windows(2)
            .filter(|pair| (pair[1] - pair[0] - 1.0).abs() > 0.0005)
            .count();
        ensure!(gaps == 0, "{series}: {timestamps:?}");
    }

    // Every alert is sent to the external Alertmanager, in the same form as Prometheus sends it.
    let sent_alerts = nodes[0].wait_for_some("the Alertmanager receives all alerts", |_| {
        let bodies = external.notifications_at("/outside/api/v2/alerts");
        let alerts: Vec<Value> = bodies
            .iter()
            .flat_map(|request| request.body.as_array().cloned().unwrap_or_default())
            .collect();
        let has_alert = |n: usize| {
            alerts
                .iter()
                .any(|alert| alert["labels"]["alertname"] == format!("A{n}"))
        };
        Ok((0..GROUPS).all(has_alert).then_some(alerts))
    })?;
    let alert = sent_alerts
        .iter()
        .find(|alert| alert["labels"]["alertname"] == "A7")
        .context("A7")?;
    ensure!(alert["labels"] == json!({"alertname": "A7"}), "{alert}");
    ensure!(
        alert["annotations"] == json!({"summary": "value 7"}),
        "{alert}"
    );

    let alertmanagers = nodes[0].get_api_data("/api/v1/alertmanagers")?;
    let url = |host: &str| json!([{"url": format!("http://{host}/outside/api/v2/alerts")}]);
    ensure!(
        alertmanagers["activeAlertmanagers"] == url(&external.address),
        "{alertmanagers}"
    );
    ensure!(
        alertmanagers["droppedAlertmanagers"] == url(&dropped.address),
        "{alertmanagers}"
    );
    ensure!(
        dropped
            .notifications_at("/outside/api/v2/alerts")
            .is_empty()
    );
    Ok(())
}

#[test]
fn rule_groups_stored_through_the_config_api_reach_all_nodes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut nodes, _) = Launcher::new(dir.path(), &[]).start()?;
    let group = "name: api\ninterval: 1s\nrules:\n- {record: 'stored', expr: 'vector(5)'}\n";
    let request = |node: &Node, method: &str, path: &str, body: &str| -> Result<(u16, String)> {
        let (status, body) =
            node.client()
                .fetch_status_and_body(method, path, &[], body.as_bytes())?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    };

    let (status, body) = request(&nodes[1], "POST", "/config/v1/rules/team%2Fa", group)?;
    ensure!(status == 202, "{status} {body}");
    let (status, body) = request(
        &nodes[1],
        "POST",
        "/config/v1/rules/team%2Fa",
        "name: api\nrules: [{record: x}]",
    )?;
    ensure!(
        status == 400 && body.contains("field 'expr' must be set in rule"),
        "{status} {body}"
    );

    let listed = "team/a:\n  - name: api\n    interval: 1s\n    rules:\n      - record: stored\n        expr: \"vector(5)\"\n";
    for node in &mut nodes {
        node.wait_for_some("the group is listed", |node| {
            let (_, body) = request(node, "GET", "/config/v1/rules", "")?;
            ensure!(body == listed || body == "{}\n", "{body}");
            Ok((body == listed).then_some(()))
        })?;
    }
    nodes[2].wait_for_some("the group is evaluated", |node| {
        Ok(node
            .query_value("stored", None)?
            .filter(|value| *value == 5.0))
    })?;

    // The rule configuration API is also served under the prefix `/prometheus`, which Mimir's
    // clients use.
    let (status, body) = request(
        &nodes[2],
        "GET",
        "/prometheus/config/v1/rules/team%2Fa/api",
        "",
    )?;
    ensure!(
        status == 200 && body.starts_with("name: api\ninterval: 1s\n"),
        "{status} {body}"
    );
    ensure!(request(&nodes[2], "GET", "/config/v1/rules/team%2Fa/other", "")?.0 == 404);

    let (status, body) = request(&nodes[0], "DELETE", "/config/v1/rules/team%2Fa", "")?;
    ensure!(status == 202, "{status} {body}");
    ensure!(request(&nodes[0], "DELETE", "/config/v1/rules/team%2Fa", "")?.0 == 404);
    nodes[2].wait_for_some("the series of the group end", |node| {
        Ok(node.query_value("stored", None)?.is_none().then_some(()))
    })?;
    Ok(())
}
