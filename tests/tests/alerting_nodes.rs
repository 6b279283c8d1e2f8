//! Alerts of rules on three nodes, from the expression to the receiver, while nodes die (I23, I24); and
//! fallback receivers for an unreachable one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tests::node::Node;
use tests::receivers::{Manner, Receivers};
use tests::three;

const PATIENCE: Duration = Duration::from_secs(90);
/// Groups, each with an alert; enough that every node has some.
const GROUPS: usize = 9;
/// How long an alert holds before it fires, and how often it is looked at, s.
const HOLD: f64 = 15.0;
const INTERVAL: f64 = 1.0;

/// Alerts `A0`, `A1`, … that hold while `on` is above 0.
fn rules(on: u32) -> String {
    let group = |n: usize| {
        format!("- name: g{n}\n  rules: [{{alert: A{n}, expr: 'vector({on}) > 0', for: {HOLD}s}}]\n")
    };
    format!("groups:\n{}", (0..GROUPS).map(group).collect::<String>())
}

fn write_files(folder: &Path, to: &str) -> Result<String> {
    std::fs::write(
        folder.join("prometheus.yml"),
        "global: {evaluation_interval: 1s}\nrule_files: [rules.yml]\nisobar: {alertmanager_file: alertmanager.yml}\n",
    )?;
    std::fs::write(folder.join("rules.yml"), rules(1))?;
    std::fs::write(
        folder.join("alertmanager.yml"),
        format!(
            "route: {{receiver: team, group_by: [alertname], group_wait: 0s, group_interval: 1s}}
receivers: [{{name: team, webhook_configs: [{{url: 'http://{to}/team'}}]}}]
"
        ),
    )?;
    Ok(format!("--config.file={}", folder.join("prometheus.yml").display()))
}

/// What was told of each alert with this status: the keys by which a receiver recognises what it knows.
fn told(receivers: &Receivers, status: &str) -> BTreeMap<String, Vec<String>> {
    let mut told: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for got in receivers.got("/team").into_iter().filter(|got| got.body["status"] == status) {
        let name = got.body["groupLabels"]["alertname"].as_str().unwrap_or_default().to_owned();
        told.entry(name).or_default().push(got.headers["idempotency-key"].clone());
    }
    told
}

fn does_the_alerting(node: &Node) -> Result<bool> {
    Ok(node.get("/metrics")?.1.lines().any(|line| line == "isobar_alerting_here 1"))
}

/// Since when the alerts hold, by name, as the node shows them; `None` while there are not all.
fn began(node: &Node) -> Result<Option<BTreeMap<String, String>>> {
    let alerts = node.api("/api/v1/alerts")?;
    let pair = |alert: &Value| {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        Some((text(&alert["labels"]["alertname"])?, text(&alert["activeAt"])?))
    };
    let found: BTreeMap<String, String> =
        alerts["alerts"].as_array().context("alerts")?.iter().filter_map(pair).collect();
    Ok((found.len() == GROUPS).then_some(found))
}

fn seconds(time: &str) -> Result<f64> {
    Ok(model::time::parse_rfc3339(time).context("a time")? as f64 / 1000.0)
}

#[test]
fn each_alert_fires_in_time_and_is_told_once_whatever_dies() -> Result<()> {
    let receivers = Receivers::start()?;
    let folder = tempfile::tempdir()?;
    let config = write_files(folder.path(), &receivers.address)?;
    let (mut nodes, address) = three::start(folder.path(), &[&config])?;
    // A new group shows its alerts two slots before it stores them, as upstream; only what is stored outlives its node.
    nodes[0].eventually(PATIENCE, "all alerts are stored", |node| {
        let stored = node.query("count_over_time(ALERTS_FOR_STATE[5m]) > 1", None)?;
        Ok(stored.as_array().filter(|all| all.len() == GROUPS).map(drop))
    })?;
    let began = nodes[0].eventually(PATIENCE, "all alerts are pending", began)?;
    // The node that does the alerting, and a share of the rules, dies while they wait.
    let mut names = vec!["a", "b", "c"];
    let (first, others) = nodes.split_first_mut().context("a node")?;
    let holder = first.eventually(PATIENCE, "a node does the alerting", |first| {
        let all = [first].into_iter().chain(&*others).map(does_the_alerting).collect::<Result<Vec<_>>>()?;
        Ok(all.iter().position(|does| *does))
    })?;
    let gone = names.remove(holder);
    nodes.remove(holder).kill()?;
    nodes[0].eventually(PATIENCE, "all are told", |_| {
        Ok((told(&receivers, "firing").len() == GROUPS).then_some(()))
    })?;
    for got in receivers.got("/team") {
        let alert = &got.body["alerts"][0];
        let name = alert["labels"]["alertname"].as_str().context("a name")?;
        let fired = seconds(alert["startsAt"].as_str().context("a time")?)?;
        let waited = fired - seconds(&began[name])?;
        let in_time = HOLD..=HOLD + 2.0 * INTERVAL;
        ensure!(in_time.contains(&waited), "I23: {name} fired after {waited} s");
    }
    // The other two die as well; all come back, at other addresses.
    for node in nodes.drain(..) {
        node.kill()?;
    }
    drop(address);
    let (first, address) = three::spawn(folder.path(), gone, None, &[&config])?;
    nodes.push(first);
    for name in names {
        nodes.push(three::spawn(folder.path(), name, Some(&address), &[&config])?.0);
    }
    for node in &mut nodes {
        node.wait_until_ready()?;
    }
    nodes[0].eventually(PATIENCE, "all alerts fire on", |node| {
        let alerts = node.api("/api/v1/alerts")?;
        let alerts = alerts["alerts"].as_array().context("alerts")?;
        Ok((alerts.len() == GROUPS && alerts.iter().all(|alert| alert["state"] == "firing")).then_some(()))
    })?;
    std::fs::write(folder.path().join("rules.yml"), rules(0))?;
    for node in &nodes {
        node.signal("HUP")?;
    }
    nodes[0].eventually(PATIENCE, "all ends are told", |node| {
        let ended = told(&receivers, "resolved");
        ensure!(ended.len() == GROUPS, "only {:?}; {}", ended.keys(), node.api("/api/v1/alerts")?);
        Ok(Some(()))
    })?;
    ensure!(told(&receivers, "resolved").values().all(|keys| keys.len() == 1), "I24: each end is told once");
    for (name, mut keys) in told(&receivers, "firing") {
        // All nodes were killed at once: a message whose outcome nobody could write down comes once more, and says so.
        ensure!(keys.len() <= 2, "I24: {name} was told {} times", keys.len());
        keys.dedup();
        ensure!(keys.len() == 1, "I24: {name} was told under several keys");
    }
    for node in nodes {
        node.stop()?;
    }
    Ok(())
}

#[test]
fn another_receiver_is_told_when_one_cannot_be_reached() -> Result<()> {
    let receivers = Receivers::start()?;
    let folder = tempfile::tempdir()?;
    let to = &receivers.address;
    let path = |name: &str| folder.path().join(name);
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
- {{name: pager, webhook_configs: [{{url: 'http://{to}/pager'}}]}}
- {{name: broken, webhook_configs: [{{url: 'http://{to}/broken'}}]}}
- {{name: mail, webhook_configs: [{{url: 'http://{to}/mail'}}]}}
- {{name: never, webhook_configs: [{{url: 'http://{to}/never'}}]}}
"
        ),
    )?;
    receivers.refuse("/pager", 503);
    receivers.refuse("/broken", 400);
    let config = format!("--config.file={}", path("prometheus.yml").display());
    let mut node = Node::start(&path("data"), &[&config])?;
    let send = |node: &Node, name: &str, i: &str| -> Result<()> {
        let body = json!([{"labels": {"alertname": name, "i": i}}]).to_string();
        let headers = [("content-type", "application/json")];
        let (status, answer) = node.client().request("POST", "/api/v2/alerts", &headers, body.as_bytes())?;
        ensure!(status == 200, "{status} {}", String::from_utf8_lossy(&answer));
        Ok(())
    };
    node.eventually(PATIENCE, "it does the alerting", |node| Ok(does_the_alerting(node)?.then_some(())))?;
    send(&node, "First", "1")?;
    node.eventually(PATIENCE, "the one that stands in", |_| Ok(receivers.got("/mail").pop()))?;
    ensure!(
        receivers.got("/pager").len() > 1 && receivers.got("/broken").len() == 1,
        "they are tried in order"
    );
    receivers.refuse("/pager", 200);
    // What was told is not told again: the pager hears of the first one when there is news of its group.
    let before = receivers.got("/pager").len();
    send(&node, "Second", "1")?;
    node.eventually(PATIENCE, "the pager", |_| {
        Ok(receivers.find("/pager", |body| body["groupLabels"]["alertname"] == "Second"))
    })?;
    send(&node, "First", "2")?;
    node.eventually(PATIENCE, "news of the first", |_| {
        Ok(receivers.find("/pager", |body| body["alerts"].as_array().is_some_and(|alerts| alerts.len() == 2)))
    })?;
    ensure!(receivers.got("/pager").len() == before + 2, "{:?}", receivers.got("/pager"));
    ensure!(receivers.got("/mail").len() == 1 && receivers.got("/never").is_empty());
    let journal = node.api("/api/v1/notification_log")?;
    let stood_in = journal.as_array().context("a list")?.iter().find(|line| line["receiver"] == "mail");
    ensure!(stood_in.is_some_and(|line| line["insteadOf"] == "pager" && line["error"] == ""), "{journal}");
    node.stop()?;
    Ok(())
}

/// Where the receivers play an external Alertmanager.
const EXTERNAL: &str = "/api/v2/alerts";

/// As [`write_files`], with these rules, an external label and an external Alertmanager.
fn write_files_with(folder: &Path, to: &str, rules: &str) -> Result<String> {
    let flag = write_files(folder, to)?;
    std::fs::write(folder.join("rules.yml"), rules)?;
    let config = format!(
        "global: {{evaluation_interval: 1s, external_labels: {{region: eu}}}}
rule_files: [rules.yml]
alerting: {{alertmanagers: [{{static_configs: [{{targets: ['{to}']}}]}}]}}
isobar: {{alertmanager_file: alertmanager.yml}}
"
    );
    std::fs::write(folder.join("prometheus.yml"), config)?;
    Ok(flag)
}

fn names(alerts: &Value) -> BTreeSet<String> {
    let name = |alert: &Value| alert["labels"]["alertname"].as_str().map(str::to_owned);
    alerts.as_array().into_iter().flatten().filter_map(name).collect()
}

/// The alerts that the external Alertmanager has accepted, from its request number `from` on.
fn accepted_outside(receivers: &Receivers, from: usize) -> BTreeSet<String> {
    let requests = receivers.got(EXTERNAL).into_iter().skip(from).filter(|got| got.status == 200);
    requests.flat_map(|got| names(&got.body)).collect()
}

fn listed(node: &Node) -> Result<BTreeSet<String>> {
    Ok(names(&serde_json::from_str(&node.get("/api/v2/alerts")?.1)?))
}

fn loss_of_quorum(holder_survives: bool) -> Result<()> {
    const LOST: &str = "IsobarQuorumLost";
    let (receivers, folder) = (Receivers::start()?, tempfile::tempdir()?);
    let config = write_files_with(folder.path(), &receivers.address, &rules(1).replace("15s", "0s"))?;
    // Alerts are valid for 4 s, far less than it takes the built-in alert to fire.
    let flags = [config.as_str(), "--rules.alert.resend-delay=1s", "--cluster.shards=2"];
    let (first, address) = three::spawn(folder.path(), "a", None, &flags)?;
    let mut nodes = vec![("a", first, address.clone())];
    for name in ["b", "c"] {
        let (node, address) = three::spawn(folder.path(), name, Some(&address), &flags)?;
        nodes.push((name, node, address));
    }
    nodes.iter_mut().try_for_each(|(_, node, _)| node.wait_until_ready())?;
    nodes[0].1.eventually(PATIENCE, "all alerts fire and are stored", |node| {
        let stored = node.query("count_over_time(ALERTS_FOR_STATE[5m]) > 2", None)?;
        Ok((stored.as_array().map(Vec::len) == Some(GROUPS) && told(&receivers, "firing").len() == GROUPS)
            .then_some(()))
    })?;
    let at = nodes.iter().position(|(_, node, _)| does_the_alerting(node).ok() == Some(holder_survives));
    let (name, mut survivor, address) = nodes.remove(at.context("a survivor")?);
    let gone: Vec<&str> = nodes.iter().map(|(name, ..)| *name).collect();
    nodes.into_iter().try_for_each(|(_, node, _)| node.kill())?;
    let before = receivers.got(EXTERNAL).len();

    let page = survivor.eventually(PATIENCE, "the built-in alert", |_| {
        Ok(receivers.find("/team", |body| body["groupLabels"]["alertname"] == LOST))
    })?;
    ensure!(
        page["commonLabels"] == json!({"alertname": LOST, "region": "eu", "severity": "critical"}),
        "{page}"
    );
    let summary = page["commonAnnotations"]["summary"].as_str().context("a summary")?;
    ensure!(summary.contains(&format!("node {name} cannot reach")), "{summary}");
    ensure!(listed(&survivor)?.len() == GROUPS + 1, "{:?}", listed(&survivor)?);
    survivor.eventually(PATIENCE, "all alerts are renewed outside", |_| {
        Ok((accepted_outside(&receivers, before).len() == GROUPS + 1).then_some(()))
    })?;

    let restart = |name: &&str| Ok(three::spawn(folder.path(), name, Some(&address), &flags)?.0);
    let _others = gone.iter().map(restart).collect::<Result<Vec<Node>>>()?;
    survivor.eventually(PATIENCE, "the built-in alert is resolved", |_| {
        Ok(told(&receivers, "resolved").remove(LOST))
    })?;
    survivor.eventually(PATIENCE, "the rules' alerts are listed", |node| {
        Ok((listed(node)?.len() == GROUPS).then_some(()))
    })?;
    let resolved = told(&receivers, "resolved");
    ensure!(resolved.len() == 1 && told(&receivers, "firing")[LOST].len() == 1, "{resolved:?}");
    Ok(())
}

#[test]
fn the_lease_holder_reports_a_lost_quorum_and_resolves_nothing() -> Result<()> {
    loss_of_quorum(true)
}

#[test]
fn a_node_without_the_lease_reports_a_lost_quorum_and_nothing_is_resolved() -> Result<()> {
    loss_of_quorum(false)
}

#[test]
fn large_and_rejected_alerts_hold_up_no_others() -> Result<()> {
    let (receivers, folder) = (Receivers::start()?, tempfile::tempdir()?);
    receivers.set(EXTERNAL, Manner::Rejects("Rejected"));
    // In each group, so that nodes without the lease have some: an alert that is too large for any receiver, one that the
    // external Alertmanager rejects, and a good one.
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
    let config = write_files_with(folder.path(), &receivers.address, &rules)?;
    let flags = [config.as_str(), "--web.external-url=isobar.example", "--cluster.shards=2"];
    let (mut nodes, _) = three::start(folder.path(), &flags)?;
    nodes[0].eventually(PATIENCE, "all other alerts arrive", |_| {
        let outside = accepted_outside(&receivers, 0).iter().filter(|name| name.starts_with("Good")).count();
        Ok((outside == GROUPS && told(&receivers, "firing").len() == 2 * GROUPS).then_some(()))
    })?;
    ensure!(receivers.got(EXTERNAL).iter().any(|got| got.status == 422), "nothing was rejected");
    let link = receivers.got("/team")[0].body["alerts"][0]["generatorURL"].to_string();
    ensure!(link.starts_with("\"http://isobar.example/graph"), "{link}");
    let mut dropped = 0;
    for node in &nodes {
        let metrics = node.get("/metrics")?.1;
        let counter = "isobar_alerting_dropped_alerts_total{reason=\"invalid\"} ";
        dropped +=
            metrics.lines().find_map(|line| line.strip_prefix(counter)).context(counter)?.parse::<usize>()?;
    }
    ensure!(dropped >= GROUPS, "{dropped}");
    Ok(())
}

#[test]
fn a_node_that_restarts_alone_reports_the_lost_quorum() -> Result<()> {
    let (receivers, folder) = (Receivers::start()?, tempfile::tempdir()?);
    let config = write_files_with(folder.path(), &receivers.address, "groups: []")?;
    let flags = [config.as_str(), "--cluster.shards=1"];
    three::start(folder.path(), &flags)?.0.into_iter().try_for_each(Node::kill)?;
    let (mut node, _) = three::spawn(folder.path(), "a", None, &flags)?;
    // It first gives the others a minute to start.
    let page =
        node.eventually(2 * PATIENCE, "the built-in alert", |_| Ok(receivers.find("/team", |_| true)))?;
    let summary = page["commonAnnotations"]["summary"].to_string();
    ensure!(summary.contains("has lost its quorum: node a cannot reach"), "{page}");
    Ok(())
}
