//! Tests real processes with several days of samples: sealing into day files, retention rules, backups and cold storage.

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
use tests::cluster;
use tests::launcher::Launcher;

#[test]
fn query_results_stay_bit_identical_through_day_file_writing_and_power_cuts() -> Result<()> {
    if !testkit::has_test_prerequisites("root", power::missing_loop_mount_prerequisite()) {
        return Ok(());
    }

    let mut disk = Disk::new(1024)?;
    let history = History::new(8);
    let data = disk.mount_point().join("data");
    let node = Node::start(&data, &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    history.write_samples(&node)?;
    history.delete_ten_minutes_of_samples(&node, 3)?;
    let before = history.run_range_queries(&node)?;
    node.stop()?;
    ensure!(day_file_names(&data).is_empty());

    for cut in 0..4 {
        let mut node = Node::spawn(&data, &[NO_CONFIG, TWO_SHARDS])?;
        node.wait_for_log("wrote a day file")?;
        disk.cut_power(node.pid())?;
        drop(node);
        disk.remount()?;
        ensure!(!day_file_names(&data).is_empty(), "after cut {cut}");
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
fn replicas_write_identical_day_files_and_get_a_lost_one_back() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let flags = [TWO_SHARDS, QUICK_SEALING, QUICK_MAINTENANCE];
    let (mut nodes, cluster) = Launcher::new(dir.path(), &flags).start()?;
    history.write_samples(&nodes[0])?;
    let before = history.run_range_queries(&nodes[0])?;
    let data = ["a", "b", "c"].map(|name| dir.path().join(name));

    for (node, data) in nodes.iter_mut().zip(&data) {
        wait_for_day_file_count(node, data, 6)?;
        history.verify_query_results_unchanged(node, &before)?;
    }
    let files = day_file_names(&data[0]);
    ensure!(data.iter().all(|data| day_file_names(data) == files));

    // A replica that has lost a day file is rebuilt from the other replicas.
    nodes.remove(2).stop()?;
    std::fs::remove_file(data[2].join("db/days").join(&files[0]))?;
    let mut node = cluster.member("c").start()?;
    node.wait_for_some("the file is back", |_| {
        Ok((day_file_names(&data[2]) == files).then_some(()))
    })?;
    node.wait_for_some("the results are the same", |node| {
        history
            .verify_query_results_unchanged(node, &before)
            .map(Some)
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
