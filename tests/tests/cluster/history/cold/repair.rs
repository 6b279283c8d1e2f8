//! Tests the repair of a bad object from a backup, and snapshots that depend on objects.

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use tests::cluster::run_cluster_command;
use tests::remote_write::Series;

use super::deployment::*;
use super::objects::{day_objects_in_directory, directory_config};
use crate::history::backup::{ensure_error_message_contains, format_server_url_flag};
use crate::history::support::*;

#[test]
fn a_truncated_object_is_reported_stops_no_write_and_is_repaired_from_a_backup() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), dir.path().join("bucket"));
    let mut node = Deployment::single_node(dir.path(), &directory_config(&bucket))?;
    let expected = node.start_with_cold_history(&history)?;
    let late = || Series::from_labels(&[("__name__", "late")]);
    let before = day_objects_in_directory(&bucket)?;
    remote_write_series_to_node(node.node(), &[late().with_float(history.start, 1.0)])?;
    node.wait_until("the day is rewritten", |_| {
        let objects = day_objects_in_directory(&bucket)?;
        Ok(objects.len() == FILES && objects != before)
    })?;
    let location = format!("file://{}/backups", dir.path().display());
    node.run_tsdb(&["backup", &format_server_url_flag(node.node()), &location])?;

    let mut keys = Vec::from_iter(day_objects_in_directory(&bucket)?.into_keys());
    keys.retain(|key| key.contains(&history.date(0)));
    (keys.iter()).try_for_each(|key| std::fs::write(bucket.join(key), "truncated"))?;
    node.restart()?;
    let queried = history.run_range_queries(node.node());
    ensure_error_message_contains(queried, "has the wrong size")?;
    node.wait_until("it is reported", |node| has_problem(node, "verification"))?;

    let now = SystemClock::new().now_ms();
    let live = Series::from_labels(&[("__name__", "live")]).with_float(now, 7.0);
    remote_write_series_to_node(
        node.node(),
        &[late().with_float(history.start + 1, 2.0), live],
    )?;
    ensure!(node.node().query_value("live", None)? == Some(7.0));

    let file = node.bucket_file("a");
    let config = format!("--cold-storage.objstore.config-file={}", file.display());
    for key in keys {
        let repair = format!("--cold-storage.repair={key}");
        node.run_tsdb(&["restore", &config, &repair, &location])?;
    }
    node.verify_results(&history, &expected)?;
    let time = Some(history.start as f64 / 1000.0);
    ensure!(node.node().query_value("late", time)? == Some(1.0));
    node.wait_until("the problem has ended", |node| {
        Ok(!has_problem(node, "verification")?)
    })
}

#[test]
fn one_command_names_and_repairs_all_bad_objects() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), dir.path().join("bucket"));
    let mut node = Deployment::single_node(dir.path(), &directory_config(&bucket))?;
    let expected = node.start_with_cold_history(&history)?;
    let location = format!("file://{}/backups", dir.path().display());
    node.run_tsdb(&["backup", &format_server_url_flag(node.node()), &location])?;
    let verify =
        |flags: &[&str]| node.run_tsdb(&[&["cold", "verify", &node.bucket_flag()], flags].concat());
    testkit::Wait::default().until_true("the manifest has all files", || {
        Ok(verify(&[]).is_ok_and(|output| output.contains("all 6 day files exist")))
    })?;

    let objects = Vec::from_iter(day_objects_in_directory(&bucket)?);
    let (lost, (corrupt, size)) = (&objects[..4], &objects[4]);
    (lost.iter()).try_for_each(|(key, _)| std::fs::remove_file(bucket.join(key)))?;
    std::fs::write(bucket.join(corrupt), vec![0; *size as usize])?;
    for (key, _) in lost {
        ensure_error_message_contains(verify(&[]), &format!("{key} is missing"))?;
    }
    ensure_error_message_contains(
        verify(&["--read"]),
        "5 of 6 day files are missing or corrupt",
    )?;

    let output = verify(&["--read", &format!("--repair-from={location}")])?;
    ensure!(output.contains("repaired 5 of 6"), "{output}");
    node.verify_results_from_bucket(&history, &expected)
}

#[test]
fn a_snapshot_keeps_its_objects_without_its_node_until_it_is_released() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), dir.path().join("bucket"));
    let config = directory_config(&bucket);
    let mut original = Deployment::cluster(&dir.path().join("original"), &config)?;
    let mut restored = Deployment::single_node(&dir.path().join("restored"), &config)?;
    let expected = original.start_with_cold_history(&history)?;
    let objects = day_objects_in_directory(&bucket)?;

    let lost = original.take_node("c")?;
    post_json(&lost, "/api/v1/admin/tsdb/snapshot", "")?;
    lost.kill()?;
    let mut snapshots = std::fs::read_dir(original.data_dir("c").join("snapshots"))?;
    let snapshot = snapshots.next().context("a snapshot")??;
    let name = snapshot.file_name().to_string_lossy().into_owned();
    std::fs::rename(snapshot.path(), restored.data_dir("a"))?;
    std::fs::remove_dir_all(original.data_dir("c"))?;
    original.spawn("c", &["--cluster.replace"])?;
    original.wait_until_healthy()?;

    original.configure_cold_storage(OFF)?;
    original.wait_for_cold_files(0)?;
    original.restart()?;
    original.wait_for_collections()?;
    ensure!(day_objects_in_directory(&bucket)? == objects);

    restored.configure_cold_storage(ON)?;
    restored.start(&["a"])?;
    restored.wait_until("it has its own objects", |node| {
        let count = day_objects_in_directory(&bucket)?.len();
        Ok(count == 2 * FILES && !has_problem(node, "ownership")?)
    })?;
    restored.wait_for_cold_files(FILES)?;

    let unknown = run_cluster_command(original.node(), &["release-snapshot", "other"]);
    ensure_error_message_contains(unknown, &name)?;
    run_cluster_command(original.node(), &["release-snapshot", &name])?;
    original.wait_until("its objects are deleted", |_| {
        let left = day_objects_in_directory(&bucket)?;
        Ok(left.len() == FILES && !objects.keys().any(|key| left.contains_key(key)))
    })?;
    restored.verify_results_from_bucket(&history, &expected)
}
