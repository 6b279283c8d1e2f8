//! Tests what an operator sees and can do while rules wait after an outage.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::node::Node;
use tests::remote_write::{Series, Version, encode_remote_write_v2, send_write_request};

fn read_rule(node: &Node) -> Result<Value> {
    Ok(node.get_api_data("/api/v1/rules")?["groups"][0]["rules"][0].clone())
}

#[test]
fn an_operator_sees_until_when_rules_wait_and_can_end_the_wait() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let rules = "groups: [{name: g, interval: 1s, rules: [{record: copy, expr: sent}]}]";
    std::fs::write(dir.path().join("rules.yml"), rules)?;
    let config = dir.path().join("prometheus.yml");
    std::fs::write(&config, "rule_files: [rules.yml]")?;
    let flag = format!("--config.file={}", config.display());
    let mut node = Node::start(&dir.path().join("data"), &[&flag])?;

    let series =
        Series::from_labels(&[("__name__", "sent")]).with_float(SystemClock::new().now_ms(), 1.0);
    send_write_request(
        &mut node.client(),
        Version::V2,
        None,
        &encode_remote_write_v2(&[series]),
    )?;
    node.wait_for_some("the rule has recorded", |node| {
        node.query_value("copy", None)
    })?;

    node.send_signal("STOP")?;
    #[allow(
        clippy::disallowed_methods,
        reason = "the length of the outage sets that of the wait"
    )]
    std::thread::sleep(Duration::from_secs(12));
    node.send_signal("CONT")?;
    let until = node.wait_for_some("the rule waits", |node| {
        let rule = read_rule(node)?;
        let rest = (rule["held"].as_str()).and_then(|it| it.split_once("wait for senders until "));
        Ok(rest.and_then(|(_, rest)| Some(rest.split_once(',')?.0.to_owned())))
    })?;

    let (status, _) =
        (node.client()).fetch_status_and_body("POST", "/api/v1/rules_end_wait", &[], &[])?;
    ensure!(status == 200, "{status}");
    let rule = node.wait_for_some("the rule runs", |node| {
        Ok(Some(read_rule(node)?).filter(|rule| rule["held"].is_null()))
    })?;
    let evaluated_at = rule["lastEvaluation"].as_str().context("no evaluation")?;
    ensure!(
        evaluated_at < until.as_str(),
        "the wait lasted until {evaluated_at}"
    );
    Ok(())
}
