//! Tests that a cluster deletes only its own objects, and only in its own bucket.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::deployment::*;
use super::objects::{day_objects_in_directory, directory_config};
use crate::history::backup::format_server_url_flag;
use crate::history::support::*;

const COPY_PROBLEM: &str = "a copy of this cluster has used";

fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp").arg("-a").args([from, to]).status()?;
    ensure!(status.success(), "cp: {status}");
    Ok(())
}

/// Brings the days of a single node back, and waits until it has had the time to delete their
/// objects, but reports `problem`.
fn switch_off_and_expect_problem(node: &mut Deployment, problem: &str) -> Result<()> {
    node.configure_cold_storage(OFF)?;
    node.wait_for_cold_files(0)?;
    // After a restart, no reader refers to the replaced skeletons.
    node.restart()?;
    node.wait_for_collections()?;
    node.wait_until(problem, |node| {
        Ok(node.http_get("/api/v1/notifications")?.1.contains(problem))
    })
}

#[test]
fn another_cluster_and_restored_ones_delete_only_their_own_objects() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), dir.path().join("bucket"));
    let prepare =
        |name| Deployment::single_node(&dir.path().join(name), &directory_config(&bucket));
    let mut original = prepare("original")?;
    let expected = original.start_with_cold_history(&history)?;
    let objects = day_objects_in_directory(&bucket)?;
    let location = format!("file://{}/backups", dir.path().display());
    original.run_tsdb(&[
        "backup",
        &format_server_url_flag(original.node()),
        &location,
    ])?;
    // The original cannot defend its objects.
    original.stop()?;

    let mut other = prepare("other")?;
    other.start_with_cold_history(&history)?;

    // One restore writes the days to disk, from where they move. The other uploads them itself.
    let (mut through_disk, mut direct) = (prepare("through-disk")?, prepare("direct")?);
    through_disk.restore(&[&location])?;
    let file = direct.bucket_file("a");
    direct.restore(&[
        &format!("--cold-storage.objstore.config-file={}", file.display()),
        "--cold-storage.after=1d",
        &location,
    ])?;
    ensure!(day_objects_in_directory(&bucket)?.len() == 3 * FILES);
    for restored in [&mut through_disk, &mut direct] {
        restored.configure_cold_storage(ON)?;
        restored.start(&["a"])?;
    }
    for restored in [&mut through_disk, &mut direct] {
        restored.wait_for_cold_files(FILES)?;
    }
    direct.wait_for_collections()?;
    ensure!(cold_metric(direct.node(), "requests_total{operation=\"put\"}")? == 0.0);
    ensure!(day_objects_in_directory(&bucket)?.len() == 4 * FILES);
    for restored in [&mut through_disk, &mut direct] {
        restored.verify_results_from_bucket(&history, &expected)?;
    }

    let clusters = [other, through_disk, direct];
    (clusters.iter()).try_for_each(|cluster| cluster.configure_cold_storage(OFF))?;
    for mut cluster in clusters {
        cluster.wait_until("its objects are deleted", |node| {
            Ok(cold_metric(node, "deleted_objects_total")? == FILES as f64)
        })?;
    }
    ensure!(day_objects_in_directory(&bucket)? == objects);
    original.start(&["a"])?;
    original.verify_results(&history, &expected)
}

#[test]
fn nothing_is_deleted_by_a_copy_of_the_disks_or_in_a_wrong_bucket() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), dir.path().join("bucket"));
    let prepare =
        |name| Deployment::single_node(&dir.path().join(name), &directory_config(&bucket));
    let (mut original, mut copy) = (prepare("original")?, prepare("copy")?);
    let expected = original.start_with_cold_history(&history)?;
    let objects = day_objects_in_directory(&bucket)?;
    let key = objects.keys().next().context("an object")?;
    let prefix = String::from_iter(key.split_inclusive('/').take(2));

    // The stopped original writes no token, so only the copied directory gives the copy away.
    original.stop()?;
    copy_directory(&original.data_dir("a"), &copy.data_dir("a"))?;
    copy.configure_cold_storage(ON)?;
    copy.start(&["a"])?;
    switch_off_and_expect_problem(&mut copy, COPY_PROBLEM)?;
    ensure!(day_objects_in_directory(&bucket)? == objects);

    // Like a clone of the block device, the copy no longer knows that it is one.
    copy.stop()?;
    original.start(&["a"])?;
    original.wait_for_collections()?;
    std::fs::remove_file(bucket.join(&prefix).join("conflict"))?;
    copy.start(&["a"])?;
    switch_off_and_expect_problem(&mut copy, COPY_PROBLEM)?;
    drop(copy);
    ensure!(day_objects_in_directory(&bucket)? == objects);
    original.verify_results_from_bucket(&history, &expected)?;
    // The original replaces the last token of the copy.
    original.wait_for_collections()?;

    // The wrong bucket has the same keys, so only the marker keeps them from being deleted.
    original.stop()?;
    std::fs::remove_file(bucket.join(&prefix).join("conflict"))?;
    let wrong = dir.path().join("wrong");
    copy_directory(&bucket, &wrong)?;
    let marker = wrong.join(&prefix).join("marker");
    std::fs::remove_file(&marker)?;
    original.set_bucket(&directory_config(&wrong))?;
    original.start(&["a"])?;
    switch_off_and_expect_problem(&mut original, "it is not the bucket")?;
    ensure!(day_objects_in_directory(&wrong)? == objects && !marker.try_exists()?);

    original.set_bucket(&directory_config(&bucket))?;
    original.wait_until("the objects are deleted in the right bucket", |_| {
        Ok(day_objects_in_directory(&bucket)?.is_empty())
    })?;
    original.verify_results(&history, &expected)
}

#[test]
fn moving_one_node_is_no_conflict_but_copying_all_of_them_is() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (history, bucket) = (History::new(DAYS), dir.path().join("bucket"));
    let mut cluster = Deployment::cluster(&dir.path().join("nodes"), &directory_config(&bucket))?;
    cluster.start_with_cold_history(&history)?;
    let objects = day_objects_in_directory(&bucket)?;
    let key = objects.keys().next().context("an object")?;
    let conflict = bucket.join(String::from_iter(key.split_inclusive('/').take(2)) + "conflict");
    let replace_by_copy = |data: &Path| -> Result<()> {
        let original = data.with_extension("original");
        std::fs::rename(data, &original)?;
        copy_directory(&original, data)?;
        Ok(std::fs::remove_dir_all(original)?)
    };

    cluster.take_node("c")?.kill()?;
    replace_by_copy(&cluster.data_dir("c"))?;
    cluster.start(&["c"])?;
    cluster.wait_for_collections()?;
    ensure!(!conflict.try_exists()?);

    let names = cluster.stop()?;
    (names.iter()).try_for_each(|name| replace_by_copy(&cluster.data_dir(name)))?;
    cluster.start(&names)?;
    cluster.wait_until("the copy is recorded", |_| Ok(conflict.try_exists()?))
}
