//! Rules over several nodes, and the alerts that they send to external Alertmanagers (I22, I23).

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::{Value, json};
use tests::node::Node;
use tests::receivers::Receivers;
use tests::three;

const PATIENCE: Duration = Duration::from_secs(90);

/// Nodes get groups by a hash of their random ids: with so many, one without any is a matter of one run in 60,000.
const GROUPS: usize = 30;

/// `for` is long enough that a node can die before the alert fires.
fn rules() -> String {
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

fn write_config(folder: &Path, alertmanager: &str, unwanted: &str) -> Result<String> {
    std::fs::write(folder.join("rules.yml"), rules())?;
    let config = format!(
        "global: {{evaluation_interval: 1s, external_labels: {{region: eu}}}}
rule_files: [rules.yml]
alerting:
  alert_relabel_configs: [{{regex: region, action: labeldrop}}]
  alertmanagers:
  - path_prefix: /outside
    static_configs: [{{targets: ['{alertmanager}', '{unwanted}']}}]
    relabel_configs: [{{source_labels: [__address__], regex: '{unwanted}', action: drop}}]
"
    );
    std::fs::write(folder.join("prometheus.yml"), config)?;
    Ok(format!("--config.file={}", folder.join("prometheus.yml").display()))
}

/// Names of the groups that a node evaluates itself.
fn evaluated(node: &Node) -> Result<Vec<String>> {
    let (_, metrics) = node.get("/metrics")?;
    let lines =
        metrics.lines().filter_map(|line| line.strip_prefix("prometheus_rule_group_rules{rule_group=\""));
    Ok(lines.filter_map(|line| Some(line.split_once("\"}")?.0.rsplit(';').next()?.to_owned())).collect())
}

/// Timestamps, s, of the samples of `series` in the last `seconds`.
fn stamps(node: &Node, series: &str, seconds: u32) -> Result<Vec<f64>> {
    let result = node.query(&format!("{series}[{seconds}s]"), None)?;
    let values = result[0]["values"].as_array().context("samples")?;
    values.iter().map(|pair| pair[0].as_f64().context("a time")).collect()
}

/// The rules as they are shown, without what changes with each evaluation.
fn shown(node: &Node) -> Result<Vec<Value>> {
    let mut groups = node.api("/api/v1/rules")?["groups"].as_array().cloned().context("groups")?;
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

/// Timed: a group that falls three intervals behind skips evaluations, and the interval is a second.
#[test]
fn timed_three_nodes_share_groups_and_go_on_without_a_gap_when_one_is_killed() -> Result<()> {
    let (outside, unwanted) = (Receivers::start()?, Receivers::start()?);
    let folder = tempfile::tempdir()?;
    let config = write_config(folder.path(), &outside.address, &unwanted.address)?;
    let (mut nodes, _) = three::start(folder.path(), &[&config, "--rules.alert.resend-delay=1h"])?;
    let (first, others) = nodes.split_at_mut(1);
    // Groups move as long as nodes come, and what moves is not evaluated for a moment.
    let clock = SystemClock::new();
    let mut settled = (Duration::ZERO, Vec::new());
    let shares = first[0].eventually(PATIENCE, "each group has its node for good", |node| {
        let shares: Vec<Vec<String>> =
            std::iter::once(node).chain(&*others).map(evaluated).collect::<Result<_>>()?;
        if shares != settled.1 {
            settled = (clock.monotonic(), shares.clone());
        }
        let count: usize = shares.iter().map(Vec::len).sum();
        let good = count == GROUPS && shares.iter().all(|share| !share.is_empty());
        Ok((good && clock.monotonic() - settled.0 > Duration::from_secs(2)).then_some(shares))
    })?;
    // The same from every node, whoever evaluates.
    nodes[0].eventually(PATIENCE, "alerts are pending", |node| {
        let alerts = node.api("/api/v1/alerts")?;
        Ok((alerts["alerts"].as_array().context("alerts")?.len() == GROUPS).then_some(()))
    })?;
    // Others go on from what rules have written; at the very first start that begins with the third slot.
    nodes[0].eventually(PATIENCE, "since when they hold is stored", |node| {
        Ok(node.value("count(ALERTS_FOR_STATE)", None)?.filter(|count| *count == GROUPS as f64))
    })?;
    let first = shown(&nodes[0])?;
    ensure!(first.len() == GROUPS, "{first:?}");
    for group in &first {
        ensure!(group["rules"][1]["state"] == "pending", "{group}");
    }
    for node in &nodes[1..] {
        let other = shown(node)?;
        ensure!(other == first, "{other:?}\n{first:?}");
    }
    let since = |node: &Node| -> Result<Vec<Value>> {
        let alerts = node.api("/api/v1/alerts")?;
        let alerts = alerts["alerts"].as_array().context("alerts")?;
        Ok(alerts.iter().map(|alert| json!([alert["labels"]["alertname"], alert["activeAt"]])).collect())
    };
    let began = since(&nodes[0])?;
    // One dies before its alerts fire.
    let killed = clock.now_ms() as f64 / 1e3;
    nodes.remove(2).kill()?;
    nodes[0].eventually(PATIENCE, "all alerts fire", |node| {
        let alerts = node.api("/api/v1/alerts")?;
        let alerts = alerts["alerts"].as_array().context("alerts")?;
        Ok((alerts.len() == GROUPS && alerts.iter().all(|alert| alert["state"] == "firing")).then_some(()))
    })?;
    let now = since(&nodes[0])?;
    let lost: Vec<_> = std::iter::zip(&began, &now).filter(|(before, after)| before != after).collect();
    ensure!(lost.is_empty(), "alerts wait anew: {lost:?}; killed: {:?}", shares[2]);
    for group in &shares[2] {
        let series = format!("r{}", &group[1..]);
        nodes[1].eventually(PATIENCE, "evaluation catches up with the clock", |node| {
            let recent = stamps(node, &series, 20)?;
            ensure!(recent.len() >= 15, "{series}: {recent:?}");
            Ok(Some(()))
        })?;
        // No slot is missing around the kill, however long ago that is.
        let mut stamps = nodes[1].eventually(PATIENCE, "ten slots follow the kill", |node| {
            Ok(Some(stamps(node, &series, 600)?).filter(|all| all.last() > Some(&(killed + 10.0))))
        })?;
        let last_before =
            stamps.iter().rposition(|stamp| *stamp <= killed).context("a slot before the kill")?;
        stamps.drain(..last_before.saturating_sub(1));
        let gaps = stamps.windows(2).filter(|pair| (pair[1] - pair[0] - 1.0).abs() > 0.0005).count();
        ensure!(gaps == 0, "{series}: {stamps:?}");
    }
    // Each is told outside, as Prometheus tells it.
    let told = nodes[0].eventually(PATIENCE, "the alertmanager is told", |_| {
        let bodies = outside.got("/outside/api/v2/alerts");
        let alerts: Vec<Value> =
            bodies.iter().flat_map(|got| got.body.as_array().cloned().unwrap_or_default()).collect();
        let named = |n: usize| alerts.iter().any(|alert| alert["labels"]["alertname"] == format!("A{n}"));
        Ok((0..GROUPS).all(named).then_some(alerts))
    })?;
    let alert = told.iter().find(|alert| alert["labels"]["alertname"] == "A7").context("A7")?;
    ensure!(alert["labels"] == json!({"alertname": "A7"}), "{alert}");
    ensure!(alert["annotations"] == json!({"summary": "value 7"}), "{alert}");
    let known = nodes[0].api("/api/v1/alertmanagers")?;
    let url = |host: &str| json!([{"url": format!("http://{host}/outside/api/v2/alerts")}]);
    ensure!(known["activeAlertmanagers"] == url(&outside.address), "{known}");
    ensure!(known["droppedAlertmanagers"] == url(&unwanted.address), "{known}");
    ensure!(unwanted.got("/outside/api/v2/alerts").is_empty());
    Ok(())
}

#[test]
fn rule_groups_are_stored_over_http_for_all_nodes() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut nodes, _) = three::start(folder.path(), &[])?;
    let group = "name: api\ninterval: 1s\nrules:\n- {record: 'stored', expr: 'vector(5)'}\n";
    let ask = |node: &Node, method: &str, path: &str, body: &str| -> Result<(u16, String)> {
        let (status, body) = node.client().request(method, path, &[], body.as_bytes())?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    };
    let (status, body) = ask(&nodes[1], "POST", "/config/v1/rules/team%2Fa", group)?;
    ensure!(status == 202, "{status} {body}");
    let (status, body) =
        ask(&nodes[1], "POST", "/config/v1/rules/team%2Fa", "name: api\nrules: [{record: x}]")?;
    ensure!(status == 400 && body.contains("field 'expr' must be set in rule"), "{status} {body}");
    let listed = "team/a:\n  - name: api\n    interval: 1s\n    rules:\n      - record: stored\n        expr: \"vector(5)\"\n";
    for node in &mut nodes {
        node.eventually(PATIENCE, "it is listed", |node| {
            let (_, body) = ask(node, "GET", "/config/v1/rules", "")?;
            ensure!(body == listed || body == "{}\n", "{body}");
            Ok((body == listed).then_some(()))
        })?;
    }
    nodes[2].eventually(PATIENCE, "it is evaluated", |node| {
        Ok(node.value("stored", None)?.filter(|value| *value == 5.0))
    })?;
    // Below the prefix that Mimir's clients have.
    let (status, body) = ask(&nodes[2], "GET", "/prometheus/config/v1/rules/team%2Fa/api", "")?;
    ensure!(status == 200 && body.starts_with("name: api\ninterval: 1s\n"), "{status} {body}");
    ensure!(ask(&nodes[2], "GET", "/config/v1/rules/team%2Fa/other", "")?.0 == 404);
    let (status, body) = ask(&nodes[0], "DELETE", "/config/v1/rules/team%2Fa", "")?;
    ensure!(status == 202, "{status} {body}");
    ensure!(ask(&nodes[0], "DELETE", "/config/v1/rules/team%2Fa", "")?.0 == 404);
    nodes[2].eventually(PATIENCE, "its series end", |node| {
        Ok(node.value("stored", None)?.is_none().then_some(()))
    })?;
    Ok(())
}
