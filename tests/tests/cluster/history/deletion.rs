//! Tests the deletion of samples as a last resort: the retention size limit, full disks and
//! reverted retention rules.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use testkit::node::Node;
use testkit::power::{self, Disk};
use tests::cluster::{self};
use tests::launcher::Launcher;

use crate::history::support::*;

/// Writes a configuration with one retention rule, and returns the flag that loads it.
fn write_retention_rule(dir: &Path, metric: &str, time: &str) -> Result<String> {
    let file = dir.join("config.yml");
    std::fs::write(
        &file,
        format!("isobar: {{retention: [{{match: {metric}, time: {time}}}]}}"),
    )?;
    Ok(format!("--config.file={}", file.display()))
}

fn count_stored_samples_of_metric(node: &Node, metric: &str) -> Result<f64> {
    Ok(node
        .query_value(&format!("sum(count_over_time({metric}[30d]))"), None)?
        .unwrap_or(0.0))
}

fn day_file_bytes(data: &Path) -> Result<u64> {
    day_file_names(data)
        .iter()
        .map(|name| Ok(std::fs::metadata(data.join("db/days").join(name))?.len()))
        .sum()
}

#[test]
fn the_size_limit_deletes_series_with_the_shortest_retention_and_reports_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let mut node = History::new(8).start_node_with_day_files(
        &data,
        &[
            &write_retention_rule(dir.path(), "latency", "2y")?,
            ADMIN,
            TWO_SHARDS,
        ],
    )?;
    let long_retention_samples = count_stored_samples_of_metric(&node, "latency")?;
    let short_retention_samples = count_stored_samples_of_metric(&node, "temperature")?;

    let limit = day_file_bytes(&data)? * 3 / 4;
    cluster::run_cluster_command(&node, &["settings", &format!("retention-size={limit}B")])?;
    wait_for_ui_banner(&mut node, "A deletion is pending")?;
    ensure!(
        scrape_node_metric_value(&node, "isobar_retention_pending_deletion{cause=\"size\"}")?
            == 1.0
    );
    ensure!(count_stored_samples_of_metric(&node, "temperature")? == short_retention_samples);

    cluster::run_cluster_command(&node, &["settings", "retention-delay=0s"])?;
    wait_for_ui_banner(&mut node, "of series with a retention of up to 15d")?;
    node.wait_for_some("the data is within the limit", |node| {
        Ok(
            (scrape_node_metric_value(node, "isobar_retention_size_used_bytes")? <= limit as f64)
                .then_some(()),
        )
    })?;
    ensure!(scrape_node_metric_value(&node, "isobar_retention_size_deletions_total")? >= 1.0);
    ensure!(count_stored_samples_of_metric(&node, "latency")? == long_retention_samples);
    let remaining = count_stored_samples_of_metric(&node, "temperature")?;
    ensure!(
        short_retention_samples / 3.0 < remaining && remaining < short_retention_samples,
        "{remaining} of {short_retention_samples}"
    );
    Ok(())
}

#[test]
fn a_shorter_retention_frees_a_completely_full_disk() -> Result<()> {
    if !testkit::has_test_prerequisites("root", power::missing_loop_mount_prerequisite()) {
        return Ok(());
    }
    // If `latency` has the short retention too, whole day files expire. If it has the long one, the
    // day files must be rewritten.
    for (initial, time) in [("15d", "3d"), ("2y", "2y")] {
        let dir = tempfile::tempdir()?;
        let mut disk = Disk::new(256)?;
        let data = disk.mount_point().join("data");
        let config = write_retention_rule(dir.path(), "latency", initial)?;
        let mut node =
            History::new(8).start_node_with_day_files(&data, &[&config, ADMIN, TWO_SHARDS])?;
        let before = day_file_bytes(&data)?;

        disk.fill_disk_completely()?;
        node.wait_for_some("the disk is full", |node| {
            Ok(
                (scrape_node_metric_value(node, "isobar_replication_disk_free_bytes")? < 1e6)
                    .then_some(()),
            )
        })?;
        write_retention_rule(dir.path(), "latency", time)?;
        node.send_signal("HUP")?;
        cluster::run_cluster_command(&node, &["settings", "retention=3d", "retention-delay=0s"])?;
        node.wait_for_some("space is freed", |_| {
            Ok((day_file_bytes(&data)? < before / 2).then_some(()))
        })?;

        disk.cut_power(node.pid())?;
        drop(node);
        disk.remount()?;
        disk.remove_filler_file()?;
        let node = Node::start(&data, &[&config, TWO_SHARDS])?;
        ensure!(
            count_stored_samples_of_metric(&node, "temperature")? > 6.0 * 1440.0
                && count_stored_samples_of_metric(&node, "latency")? > 0.0
        );
        ensure!(scrape_node_metric_value(&node, "isobar_storage_corruptions_total")? == 0.0);
    }
    Ok(())
}

#[test]
fn moving_to_a_smaller_disk_lowers_a_percentage_size_limit_only_after_the_delay() -> Result<()> {
    if !testkit::has_test_prerequisites("root", power::missing_loop_mount_prerequisite()) {
        return Ok(());
    }
    let large = Disk::new(1024)?;
    let small = Disk::new(256)?;
    let flags = [NO_CONFIG, ADMIN, TWO_SHARDS];
    let data = large.mount_point().join("data");
    let mut node = History::new(8).start_node_with_day_files(&data, &flags)?;
    let samples = count_stored_samples_of_metric(&node, "temperature")?;

    // Choose a percentage that allows twice the data on the large disk, but only half of it on the
    // small one.
    let percent = 200.0 * day_file_bytes(&data)? as f64 / f64::from(1 << 30);
    cluster::run_cluster_command(
        &node,
        &["settings", &format!("retention-size={percent:.5}%")],
    )?;
    node.wait_for_some("the limit applies", |node| {
        Ok(
            (scrape_node_metric_value(node, "isobar_retention_size_limit_bytes")? > 0.0)
                .then_some(()),
        )
    })?;
    node.stop()?;
    ensure!(
        Command::new("cp")
            .arg("--archive")
            .arg(&data)
            .arg(small.mount_point())
            .status()?
            .success()
    );

    let mut node = Node::start(&small.mount_point().join("data"), &flags)?;
    wait_for_ui_banner(&mut node, "this node's disk has")?;
    ensure!(
        scrape_node_metric_value(&node, "isobar_retention_pending_deletion{cause=\"disk\"}")?
            == 1.0
    );
    ensure!(count_stored_samples_of_metric(&node, "temperature")? == samples);

    cluster::run_cluster_command(&node, &["settings", "retention-delay=0s"])?;
    wait_for_ui_banner(&mut node, "has deleted")
}

#[test]
fn replica_that_missed_a_reverted_retention_change_has_the_same_samples() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(6);
    let flags = [
        &write_retention_rule(dir.path(), "temperature", "2y")?,
        ADMIN,
        TWO_SHARDS,
        QUICK_MAINTENANCE,
    ];
    let (mut nodes, cluster) = Launcher::new(dir.path(), &flags).start()?;
    history.write_samples(&nodes[0])?;
    cluster::run_cluster_command(&nodes[0], &["settings", "retention-delay=0s"])?;
    nodes.remove(2).stop()?;

    let count_first_day_samples = |node: &Node| {
        node.query_value(
            "sum(count_over_time(temperature[1d]))",
            Some(history.start as f64 / 1e3 + 86_000.0),
        )
    };
    write_retention_rule(dir.path(), "temperature", "3d")?;
    nodes.iter().try_for_each(|node| node.send_signal("HUP"))?;
    nodes[0].wait_for_some("old samples expire", |node| {
        Ok(count_first_day_samples(node)?.is_none().then_some(()))
    })?;

    write_retention_rule(dir.path(), "temperature", "2y")?;
    nodes.iter().try_for_each(|node| node.send_signal("HUP"))?;
    let old_samples = Vec::from_iter((0..6).map(|target| {
        let labels = [
            ("__name__", "temperature"),
            ("job", "history"),
            ("instance", &format!("host-{target}")),
        ];
        tests::remote_write::Series::from_labels(&labels).with_float(history.start + 30_000, 1.0)
    }));
    nodes[0].wait_for_some("old samples are accepted again", |node| {
        remote_write_series_to_node(node, &old_samples).map(Some)
    })?;

    nodes.push(cluster.member("c").spawn()?);
    nodes[2].wait_until_ready()?;
    for node in &mut nodes {
        let found = node.wait_for_some("the query succeeds", count_first_day_samples)?;
        ensure!(found == 6.0, "{found} samples");
    }
    Ok(())
}
