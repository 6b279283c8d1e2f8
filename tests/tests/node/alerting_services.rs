//! Tests notifications from a running node to mocks that are as strict as the real services.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::eventually;
use testkit::node::Node;
use tests::receivers::{ReceiverBehavior, Receivers};

/// Starts a node that notifies the receiver `main`, and `spare` as its fallback.
fn start_node(dir: &Path, receivers: &Value) -> Result<Node> {
    let route = json!({"receiver": "main", "group_by": ["alertname"], "group_wait": "0s", "group_interval": "1s"});
    let routing = json!({"route": route, "receivers": receivers});
    std::fs::write(dir.join("alertmanager.yml"), routing.to_string())?;
    let config = dir.join("prometheus.yml");
    std::fs::write(
        &config,
        "isobar: {alertmanager_file: alertmanager.yml, alerting: {fallback: {main: [spare]}}}",
    )?;
    let flag = format!("--config.file={}", config.display());
    Node::start(&dir.join("data"), &[&flag])
}

/// Posts `count` alerts with long texts, as firing or as resolved.
fn post_alerts(node: &Node, name: &str, count: usize, is_firing: bool) -> Result<()> {
    let ends_at = format!("{}-01-01T00:00:00Z", if is_firing { 2100 } else { 2020 });
    let alert = |index: usize| {
        json!({
            "labels": {"alertname": name, "pod": index.to_string(), "long": "ü".repeat(300)},
            "annotations": {"description": "<ü> ".repeat(1000)},
            "startsAt": "2019-01-01T00:00:00Z",
            "endsAt": ends_at,
        })
    };
    let body = Value::from_iter((0..count).map(alert)).to_string();
    eventually("the alerts are accepted", || {
        let headers = [("content-type", "application/json")];
        let (status, _) = (node.client()).fetch_status_and_body(
            "POST",
            "/api/v2/alerts",
            &headers,
            body.as_bytes(),
        )?;
        ensure!(status == 200, "status {status}");
        Ok(())
    })
}

fn wait_for_incidents(receivers: &Receivers, prefix: &str, expected: &[&str]) -> Result<()> {
    eventually("the right incidents are open", || {
        let open = receivers.open_incidents(prefix);
        ensure!(open == expected, "{prefix} has {open:?}");
        Ok(())
    })
}

fn pagerduty(receivers: &Receivers, name: &str) -> Value {
    let url = format!("http://{}/pagerduty/{name}", receivers.address);
    json!([{"url": url, "routing_key": "k".repeat(32), "description": "{{ .GroupLabels.alertname }}"}])
}

#[test]
fn every_service_accepts_a_huge_group_and_its_end() -> Result<()> {
    let (dir, receivers) = (tempfile::tempdir()?, Receivers::start()?);
    let url = |path: &str| format!("http://{}{path}", receivers.address);
    let main = json!({
        "name": "main",
        "pagerduty_configs": pagerduty(&receivers, "main"),
        "opsgenie_configs": [{"api_url": url("/opsgenie/"), "api_key": "k", "message": "{{ .CommonLabels.team }}"}],
        "slack_configs": [{"api_url": url("/slack"), "send_resolved": true}],
        "msteams_configs": [{"webhook_url": url("/msteams/card")}],
        "msteamsv2_configs": [{"webhook_url": url("/msteams/adaptive")}],
        "sns_configs": [{
            "api_url": url("/sns"), "topic_arn": "arn:aws:sns:eu-west-1:123456789012:pages",
            "sigv4": {"region": "eu-west-1", "access_key": "a", "secret_key": "b"},
            "attributes": {"team": "{{ .CommonLabels.team }}", "status": "{{ .Status }}"},
        }],
    });
    let node = start_node(dir.path(), &json!([main, {"name": "spare"}]))?;
    let throttled =
        ReceiverBehavior::ErrorInBody("Microsoft Teams endpoint returned HTTP error 429");
    receivers.set_mock_receiver_behavior("/msteams/card", throttled);

    for (is_firing, deliveries) in [(true, 6), (false, 12)] {
        post_alerts(&node, "Huge", 100, is_firing)?;
        eventually("a throttled message is sent again", || {
            receivers
                .notifications_at("/msteams/card")
                .get(1)
                .map(drop)
                .context("no retry")
        })?;
        receivers.set_status("/msteams/card", 200);

        let log = eventually("all services are notified", || {
            let log = node.get_api_data("/api/v1/notification_log")?;
            let log = log.as_array().filter(|all| all.len() >= deliveries);
            log.cloned().context("too few deliveries")
        })?;
        ensure!(log.iter().all(|entry| entry["error"] == ""), "{log:?}");
        for pager in ["/pagerduty", "/opsgenie"] {
            ensure!(
                receivers.open_incidents(pager).len() == usize::from(is_firing),
                "{pager}"
            );
        }
    }
    node.stop().map(drop)
}

#[test]
fn each_pager_gets_the_end_of_its_incidents_after_a_fallback_and_a_crash() -> Result<()> {
    let (dir, receivers) = (tempfile::tempdir()?, Receivers::start()?);
    let pagers = Value::from_iter(
        ["main", "spare"]
            .map(|name| json!({"name": name, "pagerduty_configs": pagerduty(&receivers, name)})),
    );
    let node = start_node(dir.path(), &pagers)?;
    post_alerts(&node, "AtMain", 1, true)?;
    post_alerts(&node, "Lasts", 1, true)?;
    wait_for_incidents(&receivers, "/pagerduty/main", &["AtMain", "Lasts"])?;

    receivers.set_status("/pagerduty/main", 400);
    post_alerts(&node, "AtSpare", 1, true)?;
    post_alerts(&node, "AtMain", 1, false)?;
    wait_for_incidents(&receivers, "/pagerduty/spare", &["AtSpare"])?;
    eventually("the fallback takes the end", || {
        let is_end = |event: &Value| event["event_action"] == "resolve";
        (receivers.find_notification_body("/pagerduty/spare", is_end)).context("no end")
    })?;
    node.kill()?;

    receivers.set_status("/pagerduty/main", 200);
    let node = start_node(dir.path(), &pagers)?;
    post_alerts(&node, "AtSpare", 1, false)?;
    wait_for_incidents(&receivers, "/pagerduty", &["Lasts"])?;
    node.stop().map(drop)
}
