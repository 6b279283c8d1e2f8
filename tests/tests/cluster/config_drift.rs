//! Tests nodes whose configurations differ: rejected requests, reported drift, and the assignment
//! of work.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::node::Node;
use tests::cluster::{self, run_cluster_command};
use tests::launcher::{Launcher, Member};
use tests::receivers::Receivers;
use tests::remote_write::{Series, Version, encode_remote_write_v1, send_write_request};

/// Starts three nodes. Each has a separate configuration directory with `files` and its entry of
/// `configs` as `prometheus.yml`.
fn start_nodes_with_configs(
    root: &Path,
    files: &[(&str, &str)],
    configs: [&str; 3],
) -> Result<Vec<Node>> {
    let mut flags = Vec::new();
    for (name, config) in ["a", "b", "c"].into_iter().zip(configs) {
        let dir = root.join(format!("{name}-config"));
        std::fs::create_dir(&dir)?;
        for (file, text) in files.iter().chain(&[("prometheus.yml", config)]) {
            std::fs::write(dir.join(file), text)?;
        }
        let file = dir.join("prometheus.yml");
        flags.push(format!("--config.file={}", file.display()));
    }
    Launcher::new(root, &[]).start_founders(|index, member| member.flag(&flags[index]))
}

fn node_metrics_contain_line(node: &Node, line: &str) -> Result<bool> {
    Ok(node
        .http_get("/metrics")?
        .1
        .lines()
        .any(|found| found == line))
}

fn wait_for_ui_banner(node: &mut Node, text: &str) -> Result<()> {
    node.wait_for_some(text, |node| {
        Ok(node
            .get_api_data("/api/v1/notifications")?
            .to_string()
            .contains(text)
            .then_some(()))
    })
}

#[test]
fn node_with_an_alertmanager_config_gets_the_alerting_lease_and_drift_is_reported() -> Result<()> {
    let root = tempfile::tempdir()?;
    let receivers = Receivers::start()?;
    let alertmanager = format!(
        "route: {{receiver: r, group_wait: 0s}}\nreceivers: [{{name: r, webhook_configs: [{{url: 'http://{}/r'}}]}}]",
        receivers.address
    );
    let files = [
        ("am.yml", &*alertmanager),
        (
            "r.yml",
            "groups: [{name: g, interval: 1s, rules: [{alert: A, expr: vector(1)}]}]",
        ),
    ];
    let plain = "rule_files: [r.yml]\n";

    let mut nodes = start_nodes_with_configs(root.path(), &files, [plain; 3])?;
    nodes[0].wait_for_some("a node has the lease", |node| {
        Ok((node.http_get("/api/v2/silences")?.0 == 200).then_some(()))
    })?;
    let holds_lease = |node: &Node| node_metrics_contain_line(node, "isobar_alerting_here 1");
    let other = nodes
        .iter()
        .position(|node| holds_lease(node).is_ok_and(|holds| !holds))
        .context("a node without the lease")?;

    let name = ["a", "b", "c"][other];
    let config = format!(
        "{plain}global: {{external_labels: {{replica: x}}}}\nisobar: {{alertmanager_file: am.yml}}"
    );
    std::fs::write(
        root.path().join(format!("{name}-config/prometheus.yml")),
        config,
    )?;
    nodes[other].send_signal("HUP")?;
    nodes[other].wait_for_some("the node with the file gets the lease", |node| {
        Ok(holds_lease(node)?.then_some(()))
    })?;
    nodes[other].wait_for_some("the new lease holder notifies", |_| {
        Ok(receivers.find_notification_body("/r", |body| body["status"] == "firing"))
    })?;

    for node in &mut nodes {
        wait_for_ui_banner(node, &format!("alertmanager-config differs on node {name}"))?;
        wait_for_ui_banner(node, &format!("external-labels differs on node {name}"))?;
    }

    let status = run_cluster_command(&nodes[0], &["status"])?;
    ensure!(
        status.contains(&format!(
            "DRIFT: {name} has external-labels={{replica=\"x\"}}, the cluster {{}}"
        )),
        "{status}"
    );
    ensure!(
        !status.contains("rule-files"),
        "the same file in another directory is drift: {status}"
    );
    nodes[other].wait_for_some("the drift metric counts both settings", |node| {
        Ok(node_metrics_contain_line(node, "isobar_cluster_settings_drift 2")?.then_some(()))
    })
}

#[test]
fn node_with_a_mismatched_default_tenant_only_serves_explicit_tenants() -> Result<()> {
    let root = tempfile::tempdir()?;
    let config = |default: &str| {
        let targets: Vec<String> = (1..=20)
            .map(|n| format!("{{targets: ['127.0.0.1:1'], labels: {{instance: i{n}}}}}"))
            .collect();
        format!(
            "global: {{scrape_interval: 1s}}\nscrape_configs: [{{job_name: j, static_configs: [{}]}}]\n\
             isobar: {{tenancy: {{enabled: true, default: {default}}}}}",
            targets.join(",")
        )
    };

    let mut nodes = start_nodes_with_configs(
        root.path(),
        &[],
        [&config("house"), &config("house"), &config("team-b")],
    )?;
    wait_for_ui_banner(&mut nodes[2], "default-tenant differs on node c")?;

    let body = encode_remote_write_v1(&[
        Series::from_labels(&[("__name__", "x")]).with_float(SystemClock::new().now_ms(), 1.0)
    ]);
    ensure!(send_write_request(&mut nodes[2].client(), Version::V1, None, &body)?.status == 503);
    ensure!(nodes[2].http_get("/api/v1/query?query=up")?.0 == 503);
    ensure!(
        run_cluster_command(&nodes[2], &["status"])?
            .contains("DRIFT: c has default-tenant=team-b, the cluster house")
    );

    nodes[2].wait_for_some("a named tenant is served", |node| {
        Ok(
            (send_write_request(&mut node.client(), Version::V1, Some("house"), &body)?.status
                == 204)
                .then_some(()),
        )
    })?;
    nodes[0].wait_for_some("the other nodes scrape all targets", |node| {
        Ok(node
            .query_value("count(count_over_time(up[1m]) > 3)", None)?
            .filter(|count| *count == 20.0))
    })?;

    let (_, team_b_names) = nodes[0].client().fetch_status_and_body(
        "GET",
        "/api/v1/label/__name__/values",
        &[("X-Scope-OrgID", "team-b")],
        &[],
    )?;
    let team_b_names = String::from_utf8_lossy(&team_b_names).into_owned();
    ensure!(team_b_names.contains(r#""data":[]"#), "{team_b_names}");
    Ok(())
}

/// Describes a node that has the default name, in a cluster that has the default name.
fn unnamed_member(root: &Path, dir: &str, flags: &[&str]) -> Member {
    let member = Launcher::without_defaults(root, flags).member(dir);
    member.without("--node.name")
}

#[test]
fn an_unassigned_role_is_reported_until_a_node_with_that_role_joins() -> Result<()> {
    let root = tempfile::tempdir()?;
    std::fs::write(
        root.path().join("r.yml"),
        "groups: [{name: g, rules: [{record: r, expr: vector(1)}]}]",
    )?;
    std::fs::write(root.path().join("p.yml"), "rule_files: [r.yml]")?;
    let config = format!("--config.file={}", root.path().join("p.yml").display());

    let (mut store, address) =
        unnamed_member(root.path(), "a", &[&config, "--role=store"]).spawn_with_address()?;
    store.wait_until_ready()?;

    wait_for_ui_banner(&mut store, "No running node has both the role rule")?;
    ensure!(
        cluster::fetch_status(&store)?["notes"]
            .to_string()
            .contains("the role rule")
    );
    ensure!(node_metrics_contain_line(
        &store,
        r#"isobar_cluster_role_unassigned{role="rule"} 1"#
    )?);

    let member = unnamed_member(root.path(), "b", &[&config, "--role=rule"]);
    let _ruler = member.join(&[address]).spawn()?;
    store.wait_for_some("the banner is gone", |node| {
        Ok(node
            .get_api_data("/api/v1/notifications")?
            .as_array()
            .is_some_and(Vec::is_empty)
            .then_some(()))
    })
}

#[test]
fn rule_file_with_several_paths_is_loaded_once_and_is_distinct_from_an_api_rule_namespace()
-> Result<()> {
    let root = tempfile::tempdir()?;
    let files = [(
        "r.yml",
        "groups: [{name: g, interval: 1s, rules: [{record: of_file, expr: vector(1)}]}]",
    )];
    let configs = [
        "rule_files: [r.yml]",
        "rule_files: [./r.yml, '*r.yml']",
        "rule_files: [../c-config/r.yml]",
    ];
    let mut nodes = start_nodes_with_configs(root.path(), &files, configs)?;
    let count_groups = |node: &Node| {
        Ok::<_, anyhow::Error>(
            node.get_api_data("/api/v1/rules")?["groups"]
                .as_array()
                .context("groups")?
                .len(),
        )
    };

    let samples = nodes[0].wait_for_some("the group is evaluated", |node| {
        Ok(node.instant_query("of_file[1m]", None)?[0]["values"]
            .as_array()
            .filter(|all| all.len() >= 6)
            .cloned())
    })?;
    let phase = |sample: &serde_json::Value| {
        sample[0]
            .as_f64()
            .map(|at| (at * 1e3).round() as i64 % 1_000)
    };
    ensure!(
        samples
            .iter()
            .all(|sample| phase(sample) == phase(&samples[0])),
        "evaluated twice: {samples:?}"
    );
    ensure!(
        nodes
            .iter()
            .all(|node| count_groups(node).is_ok_and(|count| count == 1))
    );

    // A rule namespace created through the API can have the same name as the relative path of a
    // rule file.
    let dir = root.path().join("a-config");
    let wrapper = ["env".to_owned(), format!("--chdir={}", dir.display())].into();
    let launch = testkit::node::LaunchOptions {
        wrapper,
        ..Default::default()
    };
    let mut node = Node::builder(&root.path().join("alone"))
        .flags(&["--config.file=prometheus.yml"])
        .launch(&launch)
        .start()?;

    let stored = b"{name: g, interval: 1s, rules: [{record: of_api, expr: vector(1)}]}";
    ensure!(
        node.client()
            .fetch_status_and_body("POST", "/config/v1/rules/r.yml", &[], stored)?
            .0
            == 202
    );
    node.wait_for_some("both groups run", |node| {
        Ok((count_groups(node)? == 2)
            .then_some(())
            .and(node.query_value("of_api + of_file", None)?))
    })?;

    ensure!(
        node.client()
            .fetch_status_and_body("DELETE", "/config/v1/rules/r.yml", &[], &[])?
            .0
            == 202
    );
    node.wait_for_some("only the group from the file is left", |node| {
        Ok((count_groups(node)? == 1 && node.query_value("of_api", None)?.is_none()).then_some(()))
    })?;
    ensure!(node.get_api_data("/api/v1/rules")?["groups"][0]["rules"][0]["name"] == "of_file");
    Ok(())
}

#[test]
fn a_frozen_node_skips_missed_evaluations_and_fills_only_recorded_series() -> Result<()> {
    let root = tempfile::tempdir()?;
    let mut node = Node::start(root.path(), &["--config.file=/dev/null"])?;
    let group = b"{name: g, interval: 1s, rules: [{record: r, expr: vector(time())}, {alert: A, expr: vector(1)}]}";
    ensure!(
        node.client()
            .fetch_status_and_body("POST", "/config/v1/rules/n", &[], group)?
            .0
            == 202
    );
    node.wait_for_some("the rule is evaluated", |node| node.query_value("r", None))?;

    let clock = SystemClock::new();
    node.send_signal("STOP")?;
    let frozen_at = clock.now_ms() as f64 / 1e3;
    // Let 9 s pass while the node is frozen. Only the clock is polled, because a frozen node logs
    // nothing.
    node.wait_for_some("the node has been frozen for a while", |_| {
        Ok((clock.monotonic_time() > Duration::from_secs(9)).then_some(()))
    })?;
    let resumed_at = clock.now_ms() as f64 / 1e3;
    node.send_signal("CONT")?;

    node.wait_for_some("evaluation resumes", |node| {
        node.query_value(&format!("r > {resumed_at}"), None)
    })?;
    node.wait_for_some("the gap is filled", |node| {
        node.query_value("count_over_time(r[6s]) == 6", Some(frozen_at + 7.0))
    })?;
    let backfilled = node.query_value("count_over_time(ALERTS[6s])", Some(frozen_at + 7.0))?;
    ensure!(
        backfilled.is_none(),
        "{backfilled:?} evaluations of the alert were repeated"
    );
    ensure!(
        node.read_log()
            .iter()
            .any(|line| line.contains("evaluations were skipped"))
    );
    Ok(())
}

/// A node whose shutdown takes longer than 29 s exits with status 1, so a successful exit also
/// shows that it did not hang.
#[test]
fn all_nodes_exit_cleanly_when_they_get_sigterm_at_once() -> Result<()> {
    let root = tempfile::tempdir()?;
    let group = |n| {
        format!(
            "- {{name: g{n}, interval: 1s, rules: [{{record: r{n}, expr: vector(1)}}, {{alert: A{n}, expr: r{n}}}]}}\n"
        )
    };
    let rules = format!("groups:\n{}", (0..40).map(group).collect::<String>());
    let config = "rule_files: [r.yml]\nglobal: {scrape_interval: 1s}\nscrape_configs: [{job_name: j, static_configs: [{targets: ['127.0.0.1:1']}]}]";

    let mut nodes = start_nodes_with_configs(root.path(), &[("r.yml", &rules)], [config; 3])?;
    nodes[0].wait_for_some("all alerts fire", |node| {
        Ok(node
            .query_value("count(ALERTS)", None)?
            .filter(|n| *n == 40.0))
    })?;

    // By the time the last node gets SIGTERM, it has taken over the other nodes' rule groups and
    // has lost the quorum.
    nodes[..2]
        .iter()
        .try_for_each(|node| node.send_signal("TERM"))?;
    let mut exits = vec![nodes[0].wait_for_exit()?, nodes[1].wait_for_exit()?];
    nodes[2].send_signal("TERM")?;
    exits.push(nodes[2].wait_for_exit()?);

    for (status, log) in exits {
        ensure!(status.success(), "{status}:\n{}", log.join("\n"));
    }
    Ok(())
}
