//! Tests alerts from the expression to the receiver: without a quorum, if some are rejected, and with
//! the fallback receivers that replace an unreachable receiver.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::node::Node;
use tests::launcher::Launcher;
use tests::receivers::{ReceiverBehavior, Receivers};

/// The number of rule groups, each with one alert. It is large enough that every node evaluates
/// some.
const GROUPS: usize = 9;

/// Returns a rule file with the alerts `A0`, `A1`, …, which always fire.
fn alert_rules() -> String {
    let group = |n: usize| format!("- name: g{n}\n  rules: [{{alert: A{n}, expr: vector(1)}}]\n");
    format!("groups:\n{}", (0..GROUPS).map(group).collect::<String>())
}

/// Returns the idempotency keys of the notifications with `status`, by alert name.
fn notification_idempotency_keys(
    receivers: &Receivers,
    status: &str,
) -> BTreeMap<String, Vec<String>> {
    let mut keys: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for request in receivers
        .notifications_at("/team")
        .into_iter()
        .filter(|request| request.body["status"] == status)
    {
        let name = request.body["groupLabels"]["alertname"]
            .as_str()
            .unwrap_or_default()
            .to_owned();
        keys.entry(name)
            .or_default()
            .push(request.headers["idempotency-key"].clone());
    }
    keys
}

fn holds_alerting_lease(node: &Node) -> Result<bool> {
    Ok(node
        .http_get("/metrics")?
        .1
        .lines()
        .any(|line| line == "isobar_alerting_here 1"))
}

#[test]
fn a_fallback_receiver_is_notified_when_the_primary_is_unreachable() -> Result<()> {
    let receivers = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    let address = &receivers.address;
    let path = |name: &str| dir.path().join(name);
    std::fs::write(
        path("prometheus.yml"),
        "isobar:
  alertmanager_file: alertmanager.yml
  alerting: {fallback: {pager: [broken, mail, never], after: 2s}}
",
    )?;
    std::fs::write(
        path("alertmanager.yml"),
        format!(
            "route: {{receiver: pager, group_by: [alertname], group_wait: 0s, group_interval: 5s}}
receivers:
- {{name: pager, webhook_configs: [{{url: 'http://{address}/pager'}}]}}
- {{name: broken, webhook_configs: [{{url: 'http://{address}/broken'}}]}}
- {{name: mail, webhook_configs: [{{url: 'http://{address}/mail'}}]}}
- {{name: never, webhook_configs: [{{url: 'http://{address}/never'}}]}}
"
        ),
    )?;

    receivers.set_status("/pager", 503);
    receivers.set_status("/broken", 400);
    let config = format!("--config.file={}", path("prometheus.yml").display());
    let mut node = Node::start(&path("data"), &[&config])?;
    let post_alert = |node: &Node, name: &str, i: &str| -> Result<()> {
        let body = json!([{"labels": {"alertname": name, "i": i}}]).to_string();
        let headers = [("content-type", "application/json")];
        let (status, response) = node.client().fetch_status_and_body(
            "POST",
            "/api/v2/alerts",
            &headers,
            body.as_bytes(),
        )?;
        ensure!(
            status == 200,
            "{status} {}",
            String::from_utf8_lossy(&response)
        );
        Ok(())
    };

    node.wait_for_some("the node holds the alerting lease", |node| {
        Ok(holds_alerting_lease(node)?.then_some(()))
    })?;
    post_alert(&node, "First", "1")?;
    node.wait_for_some("the fallback receiver is notified", |_| {
        Ok(receivers.notifications_at("/mail").pop())
    })?;
    ensure!(
        receivers.notifications_at("/pager").len() > 1
            && receivers.notifications_at("/broken").len() == 1,
        "receivers are tried in order"
    );

    receivers.set_status("/pager", 200);
    // A notification delivered to a fallback receiver is not repeated. The primary receiver (the
    // pager) gets the first alert only when its alert group changes.
    let before = receivers.notifications_at("/pager").len();
    post_alert(&node, "Second", "1")?;
    node.wait_for_some("the pager", |_| {
        Ok(receivers.find_notification_body("/pager", |body| {
            body["groupLabels"]["alertname"] == "Second"
        }))
    })?;

    post_alert(&node, "First", "2")?;
    node.wait_for_some("an update of the first group", |_| {
        Ok(receivers.find_notification_body("/pager", |body| {
            body["alerts"]
                .as_array()
                .is_some_and(|alerts| alerts.len() == 2)
        }))
    })?;
    ensure!(
        receivers.notifications_at("/pager").len() == before + 2,
        "{:?}",
        receivers.notifications_at("/pager")
    );
    ensure!(
        receivers.notifications_at("/mail").len() == 1
            && receivers.notifications_at("/never").is_empty()
    );

    ensure!(receivers.open_incidents("/mail") == [r#"{}:{alertname="First"}"#]);

    let notification_log = node.get_api_data("/api/v1/notification_log")?;
    let fallback_entry = notification_log
        .as_array()
        .context("a list")?
        .iter()
        .find(|line| line["receiver"] == "mail");
    ensure!(
        fallback_entry.is_some_and(|line| line["insteadOf"] == "pager" && line["error"] == ""),
        "{notification_log}"
    );
    node.stop()?;
    Ok(())
}

/// The path at which the mock receivers act as an external Alertmanager.
const EXTERNAL_ALERTS_PATH: &str = "/api/v2/alerts";

/// Writes a configuration with `rules`, an external label, and the mock at `address` as a receiver
/// and as an external Alertmanager. Returns its flag.
fn write_config_with_external_alertmanager(
    dir: &Path,
    address: &str,
    rules: &str,
) -> Result<String> {
    let routes = format!(
        "route: {{receiver: team, group_by: [alertname], group_wait: 0s, group_interval: 1s}}
receivers: [{{name: team, webhook_configs: [{{url: 'http://{address}/team'}}]}}]
"
    );
    std::fs::write(dir.join("alertmanager.yml"), routes)?;
    std::fs::write(dir.join("rules.yml"), rules)?;
    let config = format!(
        "global: {{evaluation_interval: 1s, external_labels: {{region: eu}}}}
rule_files: [rules.yml]
alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{address}']}}]}}]}}
isobar: {{alertmanager_file: alertmanager.yml}}
"
    );
    let file = dir.join("prometheus.yml");
    std::fs::write(&file, config)?;
    Ok(format!("--config.file={}", file.display()))
}

fn alert_names(alerts: &Value) -> BTreeSet<String> {
    let name = |alert: &Value| alert["labels"]["alertname"].as_str().map(str::to_owned);
    alerts
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(name)
        .collect()
}

/// Returns the names of the alerts that the external Alertmanager has accepted, starting at request
/// number `first_request`.
fn externally_accepted_alerts(receivers: &Receivers, first_request: usize) -> BTreeSet<String> {
    let requests = receivers
        .notifications_at(EXTERNAL_ALERTS_PATH)
        .into_iter()
        .skip(first_request)
        .filter(|got| got.status == 200);
    requests.flat_map(|got| alert_names(&got.body)).collect()
}

fn fetch_alert_names(node: &Node) -> Result<BTreeSet<String>> {
    Ok(alert_names(&serde_json::from_str(
        &node.http_get("/api/v2/alerts")?.1,
    )?))
}

fn check_alerting_after_quorum_loss(holder_survives: bool) -> Result<()> {
    const QUORUM_LOST: &str = "IsobarQuorumLost";
    let receivers = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    let config =
        write_config_with_external_alertmanager(dir.path(), &receivers.address, &alert_rules())?;
    // With a resend delay of 1 s, an alert that is not resent expires after 4 s, long before the
    // built-in `IsobarQuorumLost` alert fires.
    let flags = [
        config.as_str(),
        "--rules.alert.resend-delay=1s",
        "--cluster.shards=2",
    ];

    let cluster = Launcher::new(dir.path(), &flags);
    let (first, address) = cluster.member("a").spawn_with_address()?;
    let mut nodes = vec![("a", first, address.clone())];
    for name in ["b", "c"] {
        let member = cluster.member(name).join(&[&address]);
        let (node, address) = member.spawn_with_address()?;
        nodes.push((name, node, address));
    }
    nodes
        .iter_mut()
        .try_for_each(|(_, node, _)| node.wait_until_ready())?;

    nodes[0]
        .1
        .wait_for_some("all alerts fire and are stored", |node| {
            let stored = node.instant_query("count_over_time(ALERTS_FOR_STATE[5m]) > 2", None)?;
            Ok((stored.as_array().map(Vec::len) == Some(GROUPS)
                && notification_idempotency_keys(&receivers, "firing").len() == GROUPS)
                .then_some(()))
        })?;

    let survivor_index = nodes
        .iter()
        .position(|(_, node, _)| holds_alerting_lease(node).ok() == Some(holder_survives));
    let (name, mut survivor, address) = nodes.remove(survivor_index.context("a survivor")?);
    let killed: Vec<&str> = nodes.iter().map(|(name, ..)| *name).collect();
    nodes.into_iter().try_for_each(|(_, node, _)| node.kill())?;
    let before = receivers.notifications_at(EXTERNAL_ALERTS_PATH).len();

    let notification = survivor.wait_for_some("the built-in alert", |_| {
        Ok(receivers.find_notification_body("/team", |body| {
            body["groupLabels"]["alertname"] == QUORUM_LOST
        }))
    })?;
    ensure!(
        notification["commonLabels"]
            == json!({"alertname": QUORUM_LOST, "region": "eu", "severity": "critical"}),
        "{notification}"
    );
    let summary = notification["commonAnnotations"]["summary"]
        .as_str()
        .context("a summary")?;
    ensure!(
        summary.contains(&format!("node {name} cannot reach")),
        "{summary}"
    );

    ensure!(
        fetch_alert_names(&survivor)?.len() == GROUPS + 1,
        "{:?}",
        fetch_alert_names(&survivor)?
    );
    survivor.wait_for_some(
        "all alerts are renewed in the external Alertmanager",
        |_| Ok((externally_accepted_alerts(&receivers, before).len() == GROUPS + 1).then_some(())),
    )?;

    let restart = |name: &&str| cluster.member(name).join(&[&address]).spawn();
    let _others = killed.iter().map(restart).collect::<Result<Vec<Node>>>()?;
    survivor.wait_for_some("the built-in alert is resolved", |_| {
        Ok(notification_idempotency_keys(&receivers, "resolved").remove(QUORUM_LOST))
    })?;
    survivor.wait_for_some("the rules' alerts are listed", |node| {
        Ok((fetch_alert_names(node)?.len() == GROUPS).then_some(()))
    })?;

    let resolved = notification_idempotency_keys(&receivers, "resolved");
    ensure!(
        resolved.len() == 1
            && notification_idempotency_keys(&receivers, "firing")[QUORUM_LOST].len() == 1,
        "{resolved:?}"
    );
    Ok(())
}

#[test]
fn lease_holder_reports_quorum_loss_without_resolving_alerts() -> Result<()> {
    check_alerting_after_quorum_loss(true)
}

#[test]
fn node_without_the_lease_reports_quorum_loss_without_resolving_alerts() -> Result<()> {
    check_alerting_after_quorum_loss(false)
}

#[test]
fn oversized_and_rejected_alerts_do_not_block_others() -> Result<()> {
    let receivers = Receivers::start()?;
    let dir = tempfile::tempdir()?;
    receivers
        .set_mock_receiver_behavior(EXTERNAL_ALERTS_PATH, ReceiverBehavior::Rejects("Rejected"));
    // Each rule group has an alert that is too large for any receiver, one that the external
    // Alertmanager rejects, and a valid one. The groups are spread over the nodes, so nodes that do
    // not hold the alerting lease also produce all three kinds.
    let group = |n: usize| {
        format!(
            "- name: g{n}
  rules:
  - {{alert: Huge{n}, expr: vector(1), labels: {{text: '{{{{ printf \"%70000d\" 1 }}}}'}}}}
  - {{alert: Rejected{n}, expr: vector(1)}}
  - {{alert: Good{n}, expr: vector(1)}}
"
        )
    };

    let rules = format!("groups:\n{}", (0..GROUPS).map(group).collect::<String>());
    let config = write_config_with_external_alertmanager(dir.path(), &receivers.address, &rules)?;
    let flags = [
        config.as_str(),
        "--web.external-url=isobar.example",
        "--web.anonymous-roles=admin",
        "--cluster.shards=2",
    ];
    let (mut nodes, _) = Launcher::new(dir.path(), &flags).start()?;

    nodes[0].wait_for_some("all other alerts arrive", |_| {
        let accepted_externally = externally_accepted_alerts(&receivers, 0)
            .iter()
            .filter(|name| name.starts_with("Good"))
            .count();
        Ok((accepted_externally == GROUPS
            && notification_idempotency_keys(&receivers, "firing").len() == 2 * GROUPS)
            .then_some(()))
    })?;
    ensure!(
        receivers
            .notifications_at(EXTERNAL_ALERTS_PATH)
            .iter()
            .any(|got| got.status == 422),
        "nothing was rejected"
    );
    let link = receivers.notifications_at("/team")[0].body["alerts"][0]["generatorURL"].to_string();
    ensure!(link.starts_with("\"http://isobar.example/graph"), "{link}");

    let mut dropped = 0;
    for node in &nodes {
        let metrics = node.http_get("/metrics")?.1;
        let counter = "isobar_alerting_dropped_alerts_total{reason=\"invalid\"} ";
        dropped += metrics
            .lines()
            .find_map(|line| line.strip_prefix(counter))
            .context(counter)?
            .parse::<usize>()?;
    }
    ensure!(dropped >= GROUPS, "{dropped}");
    Ok(())
}
