//! Tests that a storage node starts with its last good configuration when any of its configuration
//! files has become invalid.

use anyhow::{Result, ensure};
use testkit::node::Node;
use tests::cluster::run_cluster_command;

const FILES: [(&str, &str); 5] = [
    (
        "prometheus.yml",
        "rule_files: ['rules*.yml']\nscrape_config_files: [jobs.yml]\nisobar: {alertmanager_file: am.yml, query: {timeout: 77s}}\n",
    ),
    ("jobs.yml", "scrape_configs: [{job_name: kept}]\n"),
    (
        "rules.yml",
        "groups: [{name: kept, rules: [{record: a, expr: up}]}]\n",
    ),
    (
        "am.yml",
        "route: {receiver: kept}\nreceivers: [{name: kept}]\ntemplates: [a.tmpl]\n",
    ),
    ("a.tmpl", "{{ define \"a\" }}{{ end }}"),
];

fn is_config_loaded(node: &Node) -> Result<bool> {
    let is_loaded = node
        .http_get("/metrics")?
        .1
        .contains("\nprometheus_config_last_reload_successful 1");
    let has_warning =
        run_cluster_command(node, &["status"])?.contains("are invalid and not in effect");
    ensure!(
        is_loaded != has_warning,
        "the metric and the status disagree"
    );
    Ok(is_loaded)
}

#[test]
fn invalid_files_do_not_keep_a_storage_node_from_starting() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let write_file = |(name, text): (&str, &str)| std::fs::write(dir.path().join(name), text);
    let data = dir.path().join("data");
    let file = format!("--config.file={}/prometheus.yml", dir.path().display());
    let flags = [
        &file,
        "--config.auto-reload",
        "--config.auto-reload-interval=100ms",
    ];

    FILES.into_iter().try_for_each(write_file)?;
    Node::start(&data, &flags)?.kill()?;

    for good @ (name, _) in FILES.into_iter().chain([("rules-new.yml", "groups: []\n")]) {
        write_file((name, "{{ ["))?;
        let mut node = Node::start(&data, &flags)?;

        let is_fallback_message =
            |line: &String| line.contains("starting with the last good one") && line.contains(name);
        ensure!(
            node.read_log().iter().any(is_fallback_message) && !is_config_loaded(&node)?,
            "{name}: {:#?}",
            node.read_log()
        );
        ensure!(
            node.get_api_data("/api/v1/status/flags")?["query.timeout"] == "1m17s",
            "{name}"
        );
        for path in ["/api/v1/scrape_pools", "/api/v1/rules", "/api/v2/receivers"] {
            node.wait_for_some(path, |node| {
                Ok(node.http_get(path)?.1.contains("kept").then_some(()))
            })?;
        }

        // Replace the file atomically, or the empty file could become the last good configuration.
        write_file(("next", good.1))?;
        std::fs::rename(dir.path().join("next"), dir.path().join(name))?;
        node.wait_for_some("the fixed file is loaded", |node| {
            Ok(is_config_loaded(node)?.then_some(()))
        })?;
        node.kill()?;
    }

    // There is no last good configuration for a new node or for a different file path.
    write_file(("prometheus.yml", "{{ ["))?;
    ensure!(
        !Node::spawn(&dir.path().join("new"), &flags)?
            .wait_for_exit()?
            .0
            .success()
    );
    ensure!(
        !Node::spawn(&data, &[&format!("{file}.typo")])?
            .wait_for_exit()?
            .0
            .success()
    );
    Ok(())
}
