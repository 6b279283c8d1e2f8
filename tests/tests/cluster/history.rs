//! Tests real processes with several days of samples: sealing into day files, the switch of the
//! storage format, retention rules, backups and cold storage.

mod backup;
mod cold;
mod deletion;
mod operations;
mod paused_follower;
mod restored;
mod s3;
mod split;
mod support;
mod work;

use anyhow::{Result, ensure};
use support::*;
use testkit::node::Node;
use testkit::power::{self, Disk};
use tests::cluster::{self, poll_healthy};
use tests::three_nodes;

#[test]
fn query_results_stay_bit_identical_through_day_file_writing_and_power_cuts() -> Result<()> {
    if !testkit::has_test_prerequisites("root", power::missing_loop_mount_prerequisite()) {
        return Ok(());
    }

    let mut disk = Disk::new(1024)?;
    let history = History::new(8);
    let data = disk.mount_point().join("data");
    let node = Node::start(&data, &[NO_CONFIG, ADMIN, TWO_SHARDS, OLD_FORMAT])?;
    history.write_samples(&node)?;
    history.delete_ten_minutes_of_samples(&node, 3)?;
    let before = history.run_range_queries(&node)?;
    node.stop()?;
    ensure!(day_file_names(&data).is_empty() && data_format_of_dir(&data)? == 2);

    for cut in 0..4 {
        let mut node = Node::spawn(&data, &[NO_CONFIG, TWO_SHARDS])?;
        node.wait_for_log("wrote a day file")?;
        disk.cut_power(node.pid())?;
        drop(node);
        disk.remount()?;
        ensure!(
            data_format_of_dir(&data)? == 7 && !day_file_names(&data).is_empty(),
            "after cut {cut}"
        );
    }

    let mut node = Node::start(&data, &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    history.verify_query_results_unchanged(&node, &before)?;
    wait_for_day_file_count(&mut node, &data, 16)?;
    post_json(&node, "/api/v1/admin/tsdb/clean_tombstones", "")?;
    history.verify_query_results_unchanged(&node, &before)?;

    let snapshot: serde_json::Value =
        serde_json::from_str(&post_json(&node, "/api/v1/admin/tsdb/snapshot", "")?)?;
    let snapshot_dir = data
        .join("snapshots")
        .join(snapshot["data"]["name"].as_str().unwrap_or_default());
    ensure!(
        data_format_of_dir(&snapshot_dir)? == 7
            && day_file_names(&snapshot_dir) == day_file_names(&data)
    );
    history.verify_query_results_unchanged(&Node::start(&snapshot_dir, &[NO_CONFIG])?, &before)
}

#[test]
fn format_upgrade_waits_for_all_nodes_and_yields_identical_day_files() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let (mut nodes, mut address) =
        three_nodes::start_cluster(dir.path(), &[TWO_SHARDS, OLD_FORMAT])?;
    history.write_samples(&nodes[0])?;
    let before = history.run_range_queries(&nodes[0])?;
    let data = ["a", "b", "c"].map(|name| dir.path().join(name));

    for name in ["c", "b", "a"] {
        ensure!(
            cluster::run_cluster_command(&nodes[0], &["status"])?.contains("--storage.format=2")
        );
        for data in &data {
            ensure!(
                day_file_names(data).is_empty() && data_format_of_dir(data)? == 2,
                "before {name} was upgraded"
            );
        }
        nodes.remove(2).stop()?;
        let (mut node, peer_address) = three_nodes::spawn_node_of_three_node_cluster(
            dir.path(),
            name,
            Some(&address),
            &[TWO_SHARDS, QUICK_SEALING, QUICK_MAINTENANCE],
        )?;
        node.wait_until_ready()?;
        node.wait_for_some("the cluster is healthy", poll_healthy)?;
        nodes.insert(0, node);
        address = peer_address;
    }

    for (node, data) in nodes.iter_mut().zip(&data) {
        wait_for_day_file_count(node, data, 6)?;
        history.verify_query_results_unchanged(node, &before)?;
    }
    let files = day_file_names(&data[0]);
    ensure!(data.iter().all(|data| day_file_names(data) == files));

    // A replica that has lost a day file is rebuilt from the other replicas.
    nodes.remove(2).stop()?;
    std::fs::remove_file(data[2].join("db/days").join(&files[0]))?;
    let mut node = three_nodes::spawn_node_of_three_node_cluster(
        dir.path(),
        "c",
        Some(&address),
        &[TWO_SHARDS, QUICK_SEALING, QUICK_MAINTENANCE],
    )?
    .0;
    node.wait_until_ready()?;
    node.wait_for_some("the file is back", |_| {
        Ok((day_file_names(&data[2]) == files).then_some(()))
    })?;
    node.wait_for_some("the results are the same", |node| {
        history
            .verify_query_results_unchanged(node, &before)
            .map(Some)
    })?;

    // The flag cannot undo the switch, so it must not keep a new node out.
    for (name, roles) in [
        ("stateless", Some("--role=scrape,rule,alert")),
        ("new", None),
    ] {
        let flags = Vec::from_iter(roles.into_iter().chain([OLD_FORMAT]));
        let (mut node, _) = three_nodes::spawn_node_of_three_node_cluster(
            dir.path(),
            name,
            Some(&address),
            &flags,
        )?;
        node.wait_until_ready()?;
        nodes.push(node);
    }
    Ok(())
}

#[test]
fn replicas_that_seal_on_both_sides_of_the_switch_to_format_7_agree_and_repair() -> Result<()> {
    const HELD: &str = "--storage.format=6";
    let (dir, history) = (tempfile::tempdir()?, History::new(3));
    let (mut nodes, mut address) = three_nodes::start_cluster(dir.path(), &[TWO_SHARDS, HELD])?;
    let data = ["a", "b", "c"].map(|name| dir.path().join(name));
    let mut start = |name: &str, flags: &[&str]| {
        let flags = [flags, &[TWO_SHARDS, QUICK_MAINTENANCE]].concat();
        let (mut node, peer_address) = three_nodes::spawn_node_of_three_node_cluster(
            dir.path(),
            name,
            Some(&address),
            &flags,
        )?;
        node.wait_until_ready()?;
        node.wait_for_some("the cluster is healthy", poll_healthy)?;
        if name == "b" {
            address = peer_address;
        }
        anyhow::Ok(node)
    };

    for name in ["a", "b"] {
        nodes.remove(0).stop()?;
        nodes.push(start(name, &[QUICK_SEALING])?);
    }
    let status = cluster::run_cluster_command(&nodes[0], &["status"])?;
    ensure!(status.contains("accept data format 7: c"), "{status}");
    nodes.remove(0).stop()?;
    history.write_samples(&nodes[0])?;
    let before = history.run_range_queries(&nodes[0])?;
    for (node, data) in nodes.iter_mut().zip(&data) {
        wait_for_day_file_count(node, data, 6)?;
        ensure!(data_format_of_dir(data)? == 3);
    }

    // With the default delay, it does not seal the last day yet.
    let mut last = start("c", &[])?;
    last.wait_for_some("the format is switched", |_| {
        Ok((data_format_of_dir(&data[2])? == 7).then_some(()))
    })?;
    last.stop()?;
    let mut last = start("c", &[QUICK_SEALING])?;
    wait_for_day_file_count(&mut last, &data[2], 6)?;
    let [old, also_old, new] = data.each_ref().map(|data| {
        let mut names = day_file_names(data).into_iter();
        names
            .find(|name| name.contains(&history.date(2)))
            .unwrap_or_default()
    });
    ensure!(old == also_old && old != new, "{old} {also_old} {new}");
    for node in nodes.iter().chain([&last]) {
        history.verify_query_results_unchanged(node, &before)?;
    }

    // No other replica has this file, so the whole replica is rebuilt from theirs.
    last.stop()?;
    std::fs::remove_file(data[2].join("db/days").join(&new))?;
    start("c", &[QUICK_SEALING])?.wait_for_some("the day is back", |node| {
        ensure!(day_file_names(&data[2]).contains(&old));
        (history.verify_query_results_unchanged(node, &before)).map(Some)
    })
}

#[test]
fn longer_retention_rules_apply_immediately_and_shorter_ones_after_the_delay() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(8);
    let data = dir.path().join("data");
    let config = dir.path().join("config.yml");
    let initial_rules = "{tenant: other, time: 1d}, {match: '{job=\"history\"}', time: 30d}";
    std::fs::write(&config, format!("isobar: {{retention: [{initial_rules}]}}"))?;
    let file = format!("--config.file={}", config.display());
    let flags = [
        &file,
        ADMIN,
        TWO_SHARDS,
        "--storage.tsdb.retention.time=1d",
        "--web.enable-lifecycle",
    ];
    let mut node = history.start_node_with_day_files(&data, &flags)?;

    let rejected = remote_write_series_to_node(
        &node,
        &[
            tests::remote_write::Series::from_labels(&[("__name__", "other")])
                .with_float(history.start, 1.0),
        ],
    );
    ensure!(
        rejected.is_err_and(|error| error.to_string().starts_with("400")
            && error.to_string().contains("isobar.retention")),
        "the default retention applies to other series"
    );
    let old_series = |node: &Node| {
        node.query_value(
            "count({job='history'})",
            Some(history.start as f64 / 1e3 + 60.0),
        )
    };
    ensure!(old_series(&node)? == Some(12.0));

    std::fs::write(
        &config,
        format!("isobar: {{retention: [{{match: temperature, time: 3d}}, {initial_rules}]}}"),
    )?;
    post_json(&node, "/-/reload", "")?;
    node.wait_for_log("the change of isobar.retention deletes")?;
    ensure!(
        cluster::run_cluster_command(&node, &["status"])?.contains("restoring the previous rules")
    );
    ensure!(old_series(&node)? == Some(12.0));

    cluster::run_cluster_command(&node, &["settings", "retention-delay=0s"])?;
    node.wait_for_some("the gauges have expired", |node| {
        Ok(old_series(node)?.filter(|count| *count == 6.0))
    })?;
    let removed = |node: &Node| {
        Ok(
            (scrape_node_metric_value(node, "isobar_storage_expired_samples_total")?
                > 6.0 * 6.0 * 1440.0)
                .then_some(()),
        )
    };
    node.wait_for_some("the expired samples are removed from disk", removed)
}
