//! Nodes whose configurations differ: rejected requests, reported drift, and the assignment of work.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use tests::cluster::{self, PATIENCE, command};
use tests::node::Node;
use tests::receivers::Receivers;
use tests::remote_write::{Series, Version, body_v1, send};
use tests::three;

/// Three nodes, each in a directory of its own with `files` and its own `prometheus.yml`.
fn start(root: &Path, files: &[(&str, &str)], configs: [&str; 3]) -> Result<Vec<Node>> {
    let (mut nodes, mut join) = (Vec::new(), None);
    for (name, config) in ["a", "b", "c"].into_iter().zip(configs) {
        let dir = root.join(format!("{name}-config"));
        std::fs::create_dir(&dir)?;
        for (file, text) in files.iter().chain(&[("prometheus.yml", config)]) {
            std::fs::write(dir.join(file), text)?;
        }
        let flag = format!("--config.file={}", dir.join("prometheus.yml").display());
        let (node, address) = three::spawn(root, name, join.as_deref(), &[&flag])?;
        nodes.push(node);
        join.get_or_insert(address);
    }
    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
    Ok(nodes)
}

fn has_line(node: &Node, line: &str) -> Result<bool> {
    Ok(node.get("/metrics")?.1.lines().any(|found| found == line))
}

fn wait_for_banner(node: &mut Node, text: &str) -> Result<()> {
    node.eventually(PATIENCE, text, |node| {
        Ok(node.api("/api/v1/notifications")?.to_string().contains(text).then_some(()))
    })
}

#[test]
fn the_alerting_lease_goes_to_the_node_with_the_file_and_the_difference_is_drift() -> Result<()> {
    let (root, receivers) = (tempfile::tempdir()?, Receivers::start()?);
    let alertmanager = format!(
        "route: {{receiver: r, group_wait: 0s}}\nreceivers: [{{name: r, webhook_configs: [{{url: 'http://{}/r'}}]}}]",
        receivers.address
    );
    let files = [
        ("am.yml", &*alertmanager),
        ("r.yml", "groups: [{name: g, interval: 1s, rules: [{alert: A, expr: vector(1)}]}]"),
    ];
    let plain = "rule_files: [r.yml]\n";
    let mut nodes = start(root.path(), &files, [plain; 3])?;
    nodes[0].eventually(PATIENCE, "a node has the lease", |node| {
        Ok((node.get("/api/v2/silences")?.0 == 200).then_some(()))
    })?;
    let holds = |node: &Node| has_line(node, "isobar_alerting_here 1");
    let other = nodes
        .iter()
        .position(|node| holds(node).is_ok_and(|holds| !holds))
        .context("a node without the lease")?;
    let name = ["a", "b", "c"][other];
    let config =
        format!("{plain}global: {{external_labels: {{replica: x}}}}\nisobar: {{alertmanager_file: am.yml}}");
    std::fs::write(root.path().join(format!("{name}-config/prometheus.yml")), config)?;
    nodes[other].signal("HUP")?;
    nodes[other].eventually(PATIENCE, "it gets the lease", |node| Ok(holds(node)?.then_some(())))?;
    nodes[other].eventually(PATIENCE, "it notifies", |_| {
        Ok(receivers.find("/r", |body| body["status"] == "firing"))
    })?;
    for node in &mut nodes {
        wait_for_banner(node, &format!("alertmanager-config differs on node {name}"))?;
        wait_for_banner(node, &format!("external-labels differs on node {name}"))?;
    }
    let status = command(&nodes[0], &["status"])?;
    ensure!(
        status.contains(&format!("DRIFT: {name} has external-labels={{replica=\"x\"}}, the cluster {{}}")),
        "{status}"
    );
    ensure!(!status.contains("rule-files"), "the same file in another directory is drift: {status}");
    nodes[other].eventually(PATIENCE, "its metric counts both", |node| {
        Ok(has_line(node, "isobar_cluster_settings_drift 2")?.then_some(()))
    })
}

#[test]
fn a_node_with_another_default_tenant_writes_nothing_to_it() -> Result<()> {
    let root = tempfile::tempdir()?;
    let config = |default: &str| {
        let targets: Vec<String> =
            (1..=20).map(|n| format!("{{targets: ['127.0.0.1:1'], labels: {{instance: i{n}}}}}")).collect();
        format!(
            "global: {{scrape_interval: 1s}}\nscrape_configs: [{{job_name: j, static_configs: [{}]}}]\n\
             isobar: {{tenancy: {{enabled: true, default: {default}}}}}",
            targets.join(",")
        )
    };
    let mut nodes = start(root.path(), &[], [&config("house"), &config("house"), &config("team-b")])?;
    wait_for_banner(&mut nodes[2], "default-tenant differs on node c")?;
    let body = body_v1(&[Series::of(&[("__name__", "x")]).float(SystemClock::new().now_ms(), 1.0)]);
    ensure!(send(&mut nodes[2].client(), Version::V1, None, &body)?.status == 503);
    ensure!(nodes[2].get("/api/v1/query?query=up")?.0 == 503);
    ensure!(
        command(&nodes[2], &["status"])?.contains("DRIFT: c has default-tenant=team-b, the cluster house")
    );
    nodes[2].eventually(PATIENCE, "a named tenant is served", |node| {
        Ok((send(&mut node.client(), Version::V1, Some("house"), &body)?.status == 204).then_some(()))
    })?;
    nodes[0].eventually(PATIENCE, "the others scrape all targets", |node| {
        Ok(node.value("count(count_over_time(up[1m]) > 3)", None)?.filter(|count| *count == 20.0))
    })?;
    let (_, of_b) = nodes[0].client().request(
        "GET",
        "/api/v1/label/__name__/values",
        &[("X-Scope-OrgID", "team-b")],
        &[],
    )?;
    let of_b = String::from_utf8_lossy(&of_b).into_owned();
    ensure!(of_b.contains(r#""data":[]"#), "{of_b}");
    Ok(())
}

#[test]
fn work_that_no_node_has_the_role_for_is_reported_until_one_joins() -> Result<()> {
    let root = tempfile::tempdir()?;
    std::fs::write(root.path().join("r.yml"), "groups: [{name: g, rules: [{record: r, expr: vector(1)}]}]")?;
    std::fs::write(root.path().join("p.yml"), "rule_files: [r.yml]")?;
    let config = format!("--config.file={}", root.path().join("p.yml").display());
    let (mut store, address) =
        cluster::spawn(&root.path().join("a"), &[config.clone(), "--role=store".to_owned()])?;
    store.wait_until_ready()?;
    wait_for_banner(&mut store, "No running node has both the role rule")?;
    ensure!(cluster::status(&store)?["notes"].to_string().contains("the role rule"));
    ensure!(has_line(&store, r#"isobar_cluster_role_unassigned{role="rule"} 1"#)?);
    let _ruler = cluster::spawn(
        &root.path().join("b"),
        &[config, "--role=rule".to_owned(), format!("--cluster.join={address}")],
    )?;
    store.eventually(PATIENCE, "the banner is gone", |node| {
        Ok(node.api("/api/v1/notifications")?.as_array().is_some_and(Vec::is_empty).then_some(()))
    })
}

#[test]
fn alerts_stay_firing_while_the_only_node_that_evaluates_rules_is_down() -> Result<()> {
    let root = tempfile::tempdir()?;
    let config = "--config.file=/dev/null".to_owned();
    let (mut store, address) =
        cluster::spawn(&root.path().join("a"), &[config.clone(), "--role=store,alert".to_owned()])?;
    store.wait_until_ready()?;
    let flags =
        ["--role=rule", "--rules.alert.resend-delay=2s", &format!("--cluster.join={address}"), &config]
            .map(str::to_owned);
    let (ruler, _) = cluster::spawn(&root.path().join("b"), &flags)?;
    let group = b"{name: g, interval: 1s, rules: [{alert: Incident, expr: vector(1)}]}";
    ensure!(store.client().request("POST", "/config/v1/rules/n", &[], group)?.0 == 202);
    let fires = |node: &Node| Ok(node.get("/api/v2/alerts")?.1.contains("Incident").then_some(()));
    store.eventually(PATIENCE, "it fires", fires)?;
    ruler.kill()?;
    wait_for_banner(&mut store, "No running node has both the role rule")?;
    // It was valid for 8 s, and expires 5 s after that.
    let clock = SystemClock::new();
    store.eventually(PATIENCE, "it would have expired", |_| {
        Ok((clock.monotonic() > Duration::from_secs(15)).then_some(()))
    })?;
    fires(&store)?.context("the alert was resolved")
}

#[test]
fn a_group_runs_once_however_its_file_is_spelled_and_beside_a_stored_one_of_its_name() -> Result<()> {
    let root = tempfile::tempdir()?;
    let files = [("r.yml", "groups: [{name: g, interval: 1s, rules: [{record: of_file, expr: vector(1)}]}]")];
    let configs =
        ["rule_files: [r.yml]", "rule_files: [./r.yml, '*r.yml']", "rule_files: [../c-config/r.yml]"];
    let mut nodes = start(root.path(), &files, configs)?;
    let groups = |node: &Node| {
        Ok::<_, anyhow::Error>(node.api("/api/v1/rules")?["groups"].as_array().context("groups")?.len())
    };
    let samples = nodes[0].eventually(PATIENCE, "it is evaluated", |node| {
        Ok(node.query("of_file[1m]", None)?[0]["values"].as_array().filter(|all| all.len() >= 6).cloned())
    })?;
    let phase = |sample: &serde_json::Value| sample[0].as_f64().map(|at| (at * 1e3).round() as i64 % 1_000);
    ensure!(samples.iter().all(|sample| phase(sample) == phase(&samples[0])), "evaluated twice: {samples:?}");
    ensure!(nodes.iter().all(|node| groups(node).is_ok_and(|count| count == 1)));

    // A namespace can be called like a file that is named by a relative path.
    let dir = root.path().join("a-config");
    let under = ["env".to_owned(), format!("--chdir={}", dir.display())].into();
    let launch = tests::node::Launch { under, ..Default::default() };
    let mut node = Node::launch(&root.path().join("alone"), &["--config.file=prometheus.yml"], &launch)?;
    node.wait_until_ready()?;
    let stored = b"{name: g, interval: 1s, rules: [{record: of_api, expr: vector(1)}]}";
    ensure!(node.client().request("POST", "/config/v1/rules/r.yml", &[], stored)?.0 == 202);
    node.eventually(PATIENCE, "both run", |node| {
        Ok((groups(node)? == 2).then_some(()).and(node.value("of_api + of_file", None)?))
    })?;
    ensure!(node.client().request("DELETE", "/config/v1/rules/r.yml", &[], &[])?.0 == 202);
    node.eventually(PATIENCE, "that of the file is left", |node| {
        Ok((groups(node)? == 1 && node.value("of_api", None)?.is_none()).then_some(()))
    })?;
    ensure!(node.api("/api/v1/rules")?["groups"][0]["rules"][0]["name"] == "of_file");
    Ok(())
}

#[test]
fn a_frozen_node_makes_up_no_evaluation() -> Result<()> {
    let root = tempfile::tempdir()?;
    let mut node = Node::start(root.path(), &["--config.file=/dev/null"])?;
    let group = b"{name: g, interval: 1s, rules: [{record: r, expr: vector(time())}]}";
    ensure!(node.client().request("POST", "/config/v1/rules/n", &[], group)?.0 == 202);
    node.eventually(PATIENCE, "it is evaluated", |node| node.value("r", None))?;
    let clock = SystemClock::new();
    node.signal("STOP")?;
    let frozen = clock.now_ms() as f64 / 1e3;
    // Nothing is logged meanwhile: this only lets the time pass.
    node.eventually(PATIENCE, "it is frozen for a while", |_| {
        Ok((clock.monotonic() > Duration::from_secs(9)).then_some(()))
    })?;
    let thawed = clock.now_ms() as f64 / 1e3;
    node.signal("CONT")?;
    node.eventually(PATIENCE, "it goes on", |node| node.value(&format!("r > {thawed}"), None))?;
    let made_up = node.value("count_over_time(r[6s])", Some(frozen + 7.0))?;
    ensure!(made_up.is_none(), "{made_up:?} evaluations were made up");
    ensure!(node.log().iter().any(|line| line.contains("evaluations were skipped")));
    Ok(())
}

/// A node that takes longer than 29 s exits with 1.
#[test]
fn all_nodes_exit_in_order_when_they_get_sigterm_at_once() -> Result<()> {
    let root = tempfile::tempdir()?;
    let group = |n| {
        format!(
            "- {{name: g{n}, interval: 1s, rules: [{{record: r{n}, expr: vector(1)}}, {{alert: A{n}, expr: r{n}}}]}}\n"
        )
    };
    let rules = format!("groups:\n{}", (0..40).map(group).collect::<String>());
    let config = "rule_files: [r.yml]\nglobal: {scrape_interval: 1s}\nscrape_configs: [{job_name: j, static_configs: [{targets: ['127.0.0.1:1']}]}]";
    let mut nodes = start(root.path(), &[("r.yml", &rules)], [config; 3])?;
    nodes[0].eventually(PATIENCE, "all alerts fire", |node| {
        Ok(node.value("count(ALERTS)", None)?.filter(|n| *n == 40.0))
    })?;
    // The last one has taken over the groups of the others, and has no quorum, when it hears.
    nodes[..2].iter().try_for_each(|node| node.signal("TERM"))?;
    let mut ended = vec![nodes[0].wait()?, nodes[1].wait()?];
    nodes[2].signal("TERM")?;
    ended.push(nodes[2].wait()?);
    for (status, log) in ended {
        ensure!(status.success(), "{status}:\n{}", log.join("\n"));
    }
    Ok(())
}
