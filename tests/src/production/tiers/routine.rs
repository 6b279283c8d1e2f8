//! Routine operations, during which neither a shipped nor a built-in alert may page.

use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::json;
use testkit::node::binary_path;

use super::hosts::{MEMBERS, RULE_NODE, SPARES};
use super::installation::Installation;
use super::samples::Expected;
use crate::cluster::run_cluster_command;
use crate::production::client::json_array_items;
use crate::production::placement::find_member;
use crate::production::wait::now_ms;

pub(super) fn run_routine_operations(it: &mut Installation) -> Result<()> {
    let start_ms = now_ms();
    for name in MEMBERS {
        it.hosts.restart(name)?;
        it.wait_until_healthy()?;
    }
    reload_with_new_rule(it)?;
    split_shard(it)?;
    grow_and_shrink(it)?;
    back_up(it)?;

    let expected = Expected::since(start_ms);
    it.check_new_incidents_page()?;
    it.wait_until_normal()?;
    it.wait_for("the raw samples are complete", |it| {
        expected.check_raw_samples(it)
    })?;
    if it.timers.are_short {
        // The ranges and `for` durations of the shipped rules outlast a short run.
        return Ok(());
    }
    it.wait_for("no shipped page is pending", |it| {
        for alert in it.active_alerts()? {
            let labels = &alert["labels"];
            let is_shipped = labels["alertname"]
                .as_str()
                .is_some_and(|name| name.starts_with("Isobar"));
            ensure!(!is_shipped || labels["severity"] != "page", "{labels}");
        }
        Ok(())
    })
}

fn reload_with_new_rule(it: &mut Installation) -> Result<()> {
    let version = now_ms() as f64;
    let rule = json!({"record": "rules:version", "expr": format!("vector({version})")});
    it.load_rules(
        RULE_NODE,
        "version",
        &json!({"groups": [{"name": "version", "rules": [rule]}]}),
    )?;
    MEMBERS.iter().try_for_each(|name| it.reload(name))?;
    it.wait_for("the reload has taken effect", |it| {
        ensure!(it.api().query_value("rules:version", now_ms())? == Some(version));
        Ok(())
    })
}

fn run_command(it: &Installation, arguments: &[&str]) -> Result<()> {
    let token = it.hosts.path(RULE_NODE, "data/operator.token");
    let token = format!("--token-file={}", token.display());
    run_cluster_command(it.hosts.node(RULE_NODE)?, &[arguments, &[&token]].concat()).map(drop)
}

fn split_shard(it: &mut Installation) -> Result<()> {
    let wanted = json_array_items(&it.api().cluster_status()?["shards"]).len() + 1;
    run_command(it, &["settings", &format!("shards={wanted}")])?;
    it.wait_for("a shard is split", |it| {
        let status = it.api().cluster_status()?;
        ensure!(
            json_array_items(&status["shards"]).len() == wanted && status["splits"] == "",
            "{status}"
        );
        Ok(())
    })
}

fn grow_and_shrink(it: &mut Installation) -> Result<()> {
    let [storage, scraper] = SPARES;
    it.hosts.start(&SPARES)?;
    it.wait_for("the new nodes have replicas and targets", |it| {
        run_command(it, &["rebalance"])?;
        ensure!(find_member(&it.api().cluster_status()?, storage)?["replicas"] != 0);
        ensure!(
            it.hosts
                .api(scraper)
                .scrape_node_metric_value("isobar_scrape_buckets")?
                > 0.0
        );
        Ok(())
    })?;

    it.wait_for("a fourth node makes a repair possible", |it| {
        let capacity = it.api().cluster_status()?["capacity"].to_string();
        ensure!(
            capacity.contains("the loss of any one node can be repaired"),
            "{capacity}"
        );
        Ok(())
    })?;

    it.hosts.stop(scraper)?;
    run_command(it, &["drain", storage])?;
    run_command(it, &["remove", storage])?;
    it.hosts.stop(storage)?;
    Ok(std::fs::remove_dir_all(it.hosts.path(storage, "data"))?)
}

fn back_up(it: &Installation) -> Result<()> {
    let destination = tempfile::tempdir()?;
    let name = it.hosts.storage[0];
    let token = it.hosts.path(name, "data/operator.token");
    let output = Command::new(binary_path())
        .args(["tsdb", "backup", "--verify"])
        .arg(format!("--server=http://{}", it.hosts.api(name).address))
        .arg(format!("--token-file={}", token.display()))
        .arg(format!("file://{}", destination.path().display()))
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
