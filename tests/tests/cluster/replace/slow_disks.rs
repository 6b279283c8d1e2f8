//! Tests of real nodes that respond but make no progress. The simulation checks the timing.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::has_test_prerequisites;
use testkit::node::Node;
use tests::cluster::fetch_status;
use tests::oracle::Writer;
use tests::receivers::Receivers;
use tests::trace::{SyscallInjector, reason_fault_injection_is_unavailable};

use super::{describe_cluster, write_until_requests_acknowledged};

fn find_member(node: &Node, matches: impl Fn(&Value) -> bool) -> Result<Option<Value>> {
    let status = fetch_status(node)?;
    let members = status["members"].as_array().context("members")?;
    Ok(members.iter().find(|it| matches(it)).cloned())
}

fn meta_leader(node: &mut Node) -> Result<usize> {
    let leader = node.wait_for_some("the meta group has a leader", |node| {
        find_member(node, |it| it["metaLeader"] == true)
    })?;
    (["a", "b", "c"].iter().position(|it| leader["name"] == *it)).context("a founder")
}

fn delay_fsyncs(node: &Node, ms: u64) -> Result<SyscallInjector> {
    let injection = format!("fdatasync:delay_enter={}", ms * 1000);
    SyscallInjector::attach_strace_to_process(node.pid(), &injection)
}

/// Returns the flag for a configuration that pages `receivers` while `expr` has a result.
fn write_config(dir: &Path, receivers: &Receivers, expr: &str) -> Result<String> {
    let config = "global: {evaluation_interval: 2s}\nrule_files: [rules.yml]\n\
                  isobar: {alertmanager_file: alertmanager.yml, built_in_alerts: {for: 0s}}";
    std::fs::write(dir.join("prometheus.yml"), config)?;
    let rules = format!("groups: [{{name: g, rules: [{{alert: Written, expr: '{expr}'}}]}}]");
    std::fs::write(dir.join("rules.yml"), rules)?;
    let routes = format!(
        "route: {{receiver: team, group_by: [alertname], group_wait: 0s, group_interval: 1s}}\n\
         receivers: [{{name: team, webhook_configs: [{{url: 'http://{}/team'}}]}}]",
        receivers.address
    );
    std::fs::write(dir.join("alertmanager.yml"), routes)?;
    Ok(format!(
        "--config.file={}",
        dir.join("prometheus.yml").display()
    ))
}

fn wait_for_page(receivers: &Receivers, name: &str) -> Result<String> {
    testkit::eventually(&format!("{name} pages"), || {
        let pages = receivers.notifications_at("/team");
        let page = pages
            .iter()
            .find(|it| it.body["groupLabels"]["alertname"] == name);
        Ok(page.context("no such page")?.body.to_string())
    })
}

/// Stores a sample of the metric `written`.
fn start_incident(node: &Node) -> Result<()> {
    let point = serde_json::json!({"timeUnixNano": format!("{}000000", SystemClock::new().now_ms()), "asDouble": 1});
    let metric = serde_json::json!({"name": "written", "gauge": {"dataPoints": [point]}});
    let body = serde_json::json!({"resourceMetrics": [{"scopeMetrics": [{"metrics": [metric]}]}]})
        .to_string();
    testkit::eventually("the sample is stored", || {
        let headers = [("Content-Type", "application/json")];
        let (status, body) = (node.client()).fetch_status_and_body(
            "POST",
            "/v1/metrics",
            &headers,
            body.as_bytes(),
        )?;
        ensure!(status == 200, "{}", String::from_utf8_lossy(&body));
        Ok(())
    })
}

#[test]
fn a_stalled_leader_gives_up_its_work_and_is_named() -> Result<()> {
    if !has_test_prerequisites("tools", reason_fault_injection_is_unavailable()) {
        return Ok(());
    }
    let (dir, receivers) = (tempfile::tempdir()?, Receivers::start()?);
    let config = write_config(dir.path(), &receivers, "written")?;
    let (mut nodes, _) = describe_cluster(dir.path(), &[&config])?.start()?;
    let leader = meta_leader(&mut nodes[0])?;
    let (name, mut stalled) = (["a", "b", "c"][leader], nodes.remove(leader));

    let injector = delay_fsyncs(&stalled, 5000)?;
    stalled.wait_for_log("other nodes do its work")?;
    ensure!(injector.injected_fault_count()? > 0);
    let (status, reason) = stalled.http_get("/-/ready")?;
    ensure!(
        status == 503 && reason.contains("an fsync has taken"),
        "{reason}"
    );
    nodes[0].wait_for_some("the status names a node that leads nothing", |node| {
        find_member(node, |it| {
            it["name"] == name
                && it["stalled"] == true
                && it["leads"] == 0
                && it["metaLeader"] == false
        })
    })?;
    let page = wait_for_page(&receivers, "IsobarNodeStalled")?;
    ensure!(page.contains(&format!("node {name} is stalled")), "{page}");
    drop(injector);

    // It stays out of service for another minute, and forwards what it still receives.
    start_incident(&stalled)?;
    wait_for_page(&receivers, "Written").map(drop)
}

#[test]
fn a_cluster_of_slow_disks_elects_leaders_and_pages() -> Result<()> {
    if !has_test_prerequisites("tools", reason_fault_injection_is_unavailable()) {
        return Ok(());
    }
    let (dir, receivers) = (tempfile::tempdir()?, Receivers::start()?);
    let config = write_config(dir.path(), &receivers, "written")?;
    let (mut nodes, _) = describe_cluster(dir.path(), &[&config])?.start()?;
    let leader = meta_leader(&mut nodes[0])?;
    let leader = nodes.remove(leader);
    let injectors = [
        delay_fsyncs(&nodes[0], 1000)?,
        delay_fsyncs(&nodes[1], 1000)?,
    ];
    testkit::eventually("both disks are slow", || {
        for injector in &injectors {
            ensure!(injector.injected_fault_count()? > 0);
        }
        Ok(())
    })?;

    leader.kill()?;
    start_incident(&nodes[0])?;
    wait_for_page(&receivers, "Written").map(drop)
}

#[test]
fn the_replicas_of_a_running_node_with_a_failed_wal_are_rebuilt_elsewhere() -> Result<()> {
    if !has_test_prerequisites("tools", reason_fault_injection_is_unavailable()) {
        return Ok(());
    }
    let flags = ["--cluster.repair-after=5s", "--cluster.rebalance-after=1h"];
    let dir = tempfile::tempdir()?;
    let (mut nodes, cluster) = describe_cluster(dir.path(), &flags)?.start()?;
    let mut spare = cluster.member("d").serve()?;
    spare.wait_until_ready()?;

    let injector =
        SyscallInjector::attach_strace_to_process(nodes[1].pid(), "fdatasync:error=EIO")?;
    let mut writer = Writer::new(1, 60);
    testkit::eventually("an fsync fails", || {
        write_until_requests_acknowledged(&mut writer, &spare.address, 1)?;
        ensure!(injector.injected_fault_count()? > 0);
        Ok(())
    })?;
    for (name, replicas) in [("d", 3), ("b", 0)] {
        spare.wait_for_some(&format!("{name} has {replicas} replicas"), |node| {
            find_member(node, |it| {
                it["name"] == name && it["answers"] == true && it["replicas"] == replicas
            })
        })?;
    }
    let notes = fetch_status(&spare)?["notes"].to_string();
    ensure!(
        notes.contains("the WAL or database of node b has failed"),
        "{notes}"
    );
    nodes.remove(1).kill()?;
    writer.check_stored_samples(&spare).map(drop)
}

#[test]
fn a_node_whose_evaluations_all_fail_pages() -> Result<()> {
    let (dir, receivers) = (tempfile::tempdir()?, Receivers::start()?);
    let config = write_config(
        dir.path(),
        &receivers,
        "sum_over_time(vector(time())[10d:1s])",
    )?;
    let mut node = Node::spawn(&dir.path().join("data"), &[&config, "--query.timeout=1ms"])?;
    node.wait_until_ready()?;
    node.wait_for_log("failed to evaluate a rule")?;
    let page = wait_for_page(&receivers, "IsobarNoProgress")?;
    ensure!(
        page.contains("no rule is evaluated") && page.contains("group g"),
        "{page}"
    );
    Ok(())
}
