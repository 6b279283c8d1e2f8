//! Tests manual and scheduled backups, to a directory and to an S3 server, and their restore.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::time::format_rfc3339;
use testkit::node::{Node, binary_path};
use tests::launcher::Launcher;

use crate::history::s3::S3Server;
use crate::history::support::*;

pub(crate) fn build_isobar_tsdb_command() -> Command {
    let mut command = Command::new(binary_path());
    command.arg("tsdb").env("AWS_EC2_METADATA_DISABLED", "true");
    command
}

/// Runs `isobar tsdb` and returns its standard output. If the command fails, the error contains its
/// standard error.
pub(crate) fn run_tsdb_command(args: &[&str]) -> Result<String> {
    let output = build_isobar_tsdb_command().args(args).output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

pub(crate) fn ensure_error_message_contains(result: Result<impl Sized>, text: &str) -> Result<()> {
    let error = format!(
        "{:#}",
        result
            .err()
            .with_context(|| format!("no error, expected {text:?}"))?
    );
    ensure!(error.contains(text), "{error}");
    Ok(())
}

pub(crate) fn format_server_url_flag(node: &Node) -> String {
    format!("--server=http://{}", node.address)
}

pub(crate) fn run_tsdb_restore_command(data: &Path, source: &[&str]) -> Result<String> {
    run_tsdb_command(
        &[
            &[
                "restore",
                &format!("--storage.tsdb.path={}", data.display()),
            ],
            source,
        ]
        .concat(),
    )
}

/// Restores with `--skip-corrupt`, and fails unless the exit code says that samples were skipped.
fn restore_in_part(data: &Path, location: &str) -> Result<String> {
    let path = format!("--storage.tsdb.path={}", data.display());
    let args = ["restore", &path, "--skip-corrupt", location];
    let output = build_isobar_tsdb_command().args(args).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(4),
        "{}: {error}",
        output.status
    );
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn killing_an_s3_backup_at_any_request_leaves_a_complete_backup() -> Result<()> {
    let weed = tests::peer::seaweedfs_binary();
    if !testkit::has_test_prerequisites("peers", weed.clone().err()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let s3 = S3Server::spawn_with_relay(&weed.unwrap_or_default(), &dir.path().join("s3"))?;
    let mut node = history
        .start_node_with_day_files(&dir.path().join("data"), &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    node.wait_for_some("the S3 server is ready", |_| s3.create_bucket().map(Some))?;

    let config = dir.path().join("bucket.yml");
    let server = format_server_url_flag(&node);
    let objstore = format!("--objstore.config-file={}", config.display());
    std::fs::write(&config, s3.objstore_config("wrong"))?;
    ensure_error_message_contains(
        run_tsdb_command(&["backup", &server, &objstore]),
        "SignatureDoesNotMatch",
    )?;
    std::fs::write(&config, s3.objstore_config("secret"))?;
    run_tsdb_command(&["check-bucket", &objstore, "s3://backups/a b+"])?;

    let mut outcomes = Vec::new();
    for requests in 0..100 {
        let location = format!("s3://backups/a b+{requests}");
        let backup = ["backup", &server, &objstore, "--keep=1", &location];
        let newest_backup = || {
            anyhow::Ok(
                run_tsdb_command(&["restore", "--list", &objstore, &location])?
                    .lines()
                    .last()
                    .context("a backup")?
                    .to_owned(),
            )
        };

        ensure!(run_tsdb_command(&backup)?.contains("6 day files transferred"));
        let first = newest_backup()?;
        let before = history.run_range_queries(&node)?;
        history.delete_ten_minutes_of_samples(&node, requests + 1)?;
        post_json(&node, "/api/v1/admin/tsdb/clean_tombstones", "")?;
        let after = history.run_range_queries(&node)?;
        ensure!(before != after);

        s3.requests_left.store(requests, Ordering::SeqCst);
        let mut child = build_isobar_tsdb_command()
            .args(backup)
            .stdout(Stdio::null())
            .spawn()?;
        let is_held = || s3.requests_left.load(Ordering::SeqCst) < 0;
        let stopped = node.wait_for_some("the backup stops", |_| {
            Ok((is_held() || child.try_wait()?.is_some()).then_some(()))
        });
        child.kill()?;
        let is_complete = child.wait()?.success();
        ensure!(stopped.is_ok() && is_complete != is_held());
        s3.requests_left.store(i64::MAX, Ordering::SeqCst);

        let restored = tempfile::tempdir()?;
        let is_new = newest_backup()? != first;
        run_tsdb_restore_command(restored.path(), &[&objstore, &location])?;
        history.verify_query_results_unchanged(
            &Node::start(restored.path(), &[NO_CONFIG])?,
            if is_new { &after } else { &before },
        )?;
        let next = run_tsdb_command(&backup)?;
        ensure!(
            next.contains("6 day files unchanged")
                || !is_new && next.contains("5 day files unchanged"),
            "{next}"
        );
        outcomes.push((is_new, is_complete));
        if is_complete {
            break;
        }
    }

    outcomes.dedup();
    ensure!(
        outcomes == [(false, false), (true, false), (true, true)],
        "killed while uploading and pruning: {outcomes:?}"
    );
    Ok(())
}

#[test]
fn scheduled_backup_includes_all_shards_silences_and_stored_rules() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let location = format!("file://{}/backups", dir.path().display());
    let configure = |backup: &str| {
        std::fs::write(
            dir.path().join("config.yml"),
            format!("isobar: {{alertmanager_file: am.yml, {backup}}}"),
        )
    };
    std::fs::write(
        dir.path().join("am.yml"),
        "{route: {receiver: none}, receivers: [{name: none}]}",
    )?;
    configure("")?;

    let config = format!("--config.file={}/config.yml", dir.path().display());
    let flags = [
        &config,
        "--cluster.shards=3",
        "--cluster.replication-factor=1",
        "--web.enable-lifecycle",
        ADMIN,
    ];
    let (mut nodes, _) = Launcher::new(dir.path(), &flags).start()?;
    history.write_samples(&nodes[0])?;
    let before = history.run_range_queries(&nodes[0])?;

    let silence = r#"{"matchers": [{"name": "job", "value": "history", "isRegex": false}], "createdBy": "test",
        "comment": "planned work", "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z"}"#;
    nodes[1].wait_for_some("a silence is created", |node| {
        post_json(node, "/api/v2/silences", silence).map(Some)
    })?;
    post_json(
        &nodes[2],
        "/config/v1/rules/team",
        "{name: stored, rules: [{record: answer, expr: vector(42)}]}",
    )?;

    configure(&format!(
        "backup: {{destination: '{location}', interval: 1s, keep: 1}}"
    ))?;
    nodes
        .iter()
        .try_for_each(|node| post_json(node, "/-/reload", "").map(drop))?;
    let list = || run_tsdb_command(&["restore", "--list", &location]);
    let first = nodes[0].wait_for_some("a backup is complete", |_| {
        Ok(list()?.lines().next().map(str::to_owned))
    })?;
    nodes[0].wait_for_some("a newer backup replaces the first", |_| {
        Ok((!list()?.contains(&first)).then_some(()))
    })?;
    for node in &mut nodes {
        let success = "isobar_backup_last_success_timestamp_seconds{trigger=\"schedule\"}";
        node.wait_for_some("the success is reported", |node| {
            Ok((scrape_node_metric_value(node, success)? > 0.0).then_some(()))
        })?;
    }
    drop(nodes);

    configure("")?;
    let data = dir.path().join("restored");
    run_tsdb_restore_command(&data, &[&location])?;
    let mut node = Node::start(&data, &[&config, ADMIN])?;
    history.verify_query_results_unchanged(&node, &before)?;
    ensure!(node.http_get("/config/v1/rules")?.1.contains("answer"));
    node.wait_for_some("the silence is back", |node| {
        Ok(node
            .http_get("/api/v2/silences")?
            .1
            .contains("planned work")
            .then_some(()))
    })?;
    ensure_error_message_contains(
        run_tsdb_command(&["backup", &format_server_url_flag(&node), &location]),
        "backups of another cluster",
    )
}

#[test]
fn restore_rejects_corrupt_objects_and_non_empty_directories_and_can_be_retried() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let data = dir.path().join("data");
    let restored = dir.path().join("restored");
    let node = history.start_node_with_day_files(&data, &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    let location = format!("file://{}/backups", dir.path().display());
    run_tsdb_command(&["backup", &format_server_url_flag(&node), &location])?;

    ensure_error_message_contains(
        run_tsdb_restore_command(&data, &[&location]),
        "it is not empty",
    )?;
    ensure_error_message_contains(
        run_tsdb_restore_command(&restored, &["--backup=none", &location]),
        "no complete backup called none",
    )?;

    for kind in ["2/days", "3/records"] {
        let object = std::fs::read_dir(dir.path().join("backups/groups").join(kind))?
            .next()
            .context("an object")??;
        let bytes = std::fs::read(object.path())?;
        for corrupt in [&bytes[..9], &[&bytes[1..], &[0]].concat()] {
            std::fs::write(object.path(), corrupt)?;
            ensure_error_message_contains(
                run_tsdb_restore_command(&restored, &[&location]),
                &object.file_name().to_string_lossy(),
            )?;
        }
        std::fs::write(object.path(), bytes)?;
    }

    ensure_error_message_contains(
        Node::start(&restored, &[NO_CONFIG]),
        "a restore into it is incomplete",
    )?;
    ensure!(
        run_tsdb_restore_command(&restored, &[&location])?.contains("3 day files unchanged"),
        "the day files of the first shard are not transferred again"
    );
    let restored_node = Node::start(&restored, &[NO_CONFIG])?;
    history.verify_query_results_unchanged(&restored_node, &history.run_range_queries(&node)?)?;
    ensure_error_message_contains(
        run_tsdb_command(&["backup", &format_server_url_flag(&restored_node), &location]),
        "--token-file",
    )
}

/// Returns the first shard's backup objects of one `kind` (`days` or `records`), largest first.
fn list_backup_files_of_one_shard_by_size(backups: &Path, kind: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(backups.join("groups/2").join(kind))? {
        let entry = entry?;
        found.push((entry.metadata()?.len(), entry.path()));
    }
    found.sort();
    Ok(found.into_iter().rev().map(|(_, path)| path).collect())
}

fn flip_bit_in_middle_of_file(path: &Path) -> Result<()> {
    let mut bytes = std::fs::read(path)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    Ok(std::fs::write(path, bytes)?)
}

/// Returns the dates in a three-day history on which the two nodes have different numbers of
/// samples.
fn days_with_different_sample_counts(history: &History, nodes: [&Node; 2]) -> Result<Vec<String>> {
    let mut dates = Vec::new();
    for day in 1..=3 {
        let end = format_rfc3339(history.start + day * 86_400_000 - 1);
        let path =
            format!("/api/v1/query?query=sum(count_over_time(temperature%5B1d%5D))&time={end}");
        if nodes[0].get_api_data(&path)? != nodes[1].get_api_data(&path)? {
            dates.push(end[..10].to_owned());
        }
    }
    Ok(dates)
}

#[test]
fn corrupt_day_file_can_be_skipped_on_restore_and_is_repaired_by_backup_verify() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let node = history
        .start_node_with_day_files(&dir.path().join("data"), &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    let backups = dir.path().join("backups");
    let location = format!("file://{}", backups.display());
    run_tsdb_command(&[
        "backup",
        &format_server_url_flag(&node),
        "--header=X-Test=1",
        &location,
    ])?;
    let first = format!(
        "--backup={}",
        run_tsdb_command(&["restore", "--list", &location])?.trim()
    );
    flip_bit_in_middle_of_file(&list_backup_files_of_one_shard_by_size(&backups, "days")?[0])?;

    let partial = dir.path().join("partial");
    ensure_error_message_contains(
        run_tsdb_restore_command(&partial, &[&location]),
        "--skip-corrupt",
    )?;
    let output = restore_in_part(&partial, &location)?;
    let lost = days_with_different_sample_counts(
        &history,
        [&node, &Node::start(&partial, &[NO_CONFIG])?],
    )?;
    ensure!(
        lost.len() == 1 && output.contains(&format!("shard 1: the day file of {}", lost[0])),
        "{lost:?} {output}"
    );

    let output = run_tsdb_command(&[
        "backup",
        &format_server_url_flag(&node),
        "--verify",
        &location,
    ])?;
    ensure!(
        output.contains("1 corrupt objects replaced") && output.contains("all backups are intact"),
        "{output}"
    );
    let repaired = dir.path().join("repaired");
    run_tsdb_restore_command(&repaired, &[&first, &location])?;
    history.verify_query_results_unchanged(
        &Node::start(&repaired, &[NO_CONFIG])?,
        &history.run_range_queries(&node)?,
    )
}

#[test]
fn a_corrupt_backup_object_of_shard_records_loses_at_most_one_day_or_fails_the_restore()
-> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let node = Node::start(&dir.path().join("data"), &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    history.write_samples(&node)?;
    let backups = dir.path().join("backups");
    let location = format!("file://{}", backups.display());
    run_tsdb_command(&["backup", &format_server_url_flag(&node), &location])?;

    let mut lost_days = 0;
    let mut failures = 0;
    for object in list_backup_files_of_one_shard_by_size(&backups, "records")? {
        let restored = tempfile::tempdir()?;
        flip_bit_in_middle_of_file(&object)?;
        match restore_in_part(restored.path(), &location) {
            Ok(output) => {
                let lost = days_with_different_sample_counts(
                    &history,
                    [&node, &Node::start(restored.path(), &[NO_CONFIG])?],
                )?;
                ensure!(
                    lost.len() <= 1 && output.contains("not in a day file yet"),
                    "{lost:?} {output}"
                );
                lost_days += lost.len();
            }
            failed => {
                ensure_error_message_contains(failed, "state that cannot be skipped")?;
                failures += 1;
            }
        }
        flip_bit_in_middle_of_file(&object)?;
    }
    ensure!(
        lost_days == 3 && failures == 1,
        "{lost_days} days, {failures} failures"
    );
    Ok(())
}

#[test]
fn new_backup_destination_is_used_immediately_unless_inside_the_data_directory() -> Result<()> {
    const LAST_SUCCESS_METRIC: &str =
        "isobar_backup_last_success_timestamp_seconds{trigger=\"schedule\"}";
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("config.yml");
    std::fs::write(&config, "{}")?;
    let flag = format!("--config.file={}", config.display());
    let mut node = Node::start(&dir.path().join("data"), &[&flag, "--web.enable-lifecycle"])?;

    for (name, is_valid) in [("first", true), ("second", true), ("data/backups", false)] {
        let location = format!("file://{}/{name}", dir.path().display());
        std::fs::write(
            &config,
            format!("isobar: {{backup: {{destination: '{location}'}}}}"),
        )?;
        post_json(&node, "/-/reload", "")?;
        node.wait_for_some("the metrics describe the destination", |node| {
            let is_reported = if is_valid {
                scrape_node_metric_value(node, LAST_SUCCESS_METRIC)? > 0.0
                    && !run_tsdb_command(&["restore", "--list", &location])?.is_empty()
            } else {
                scrape_node_metric_value(node, LAST_SUCCESS_METRIC)? == 0.0
                    && scrape_node_metric_value(node, "isobar_backup_failures_total")? > 0.0
            };
            Ok(is_reported.then_some(()))
        })?;
    }
    Ok(())
}

#[test]
fn tsdb_snapshot_api_fails_if_a_day_file_is_missing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node =
        History::new(3).start_node_with_day_files(dir.path(), &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    post_json(&node, "/api/v1/admin/tsdb/snapshot", "")?;

    let name = day_file_names(dir.path()).remove(0);
    std::fs::remove_file(dir.path().join("db/days").join(&name))?;
    ensure_error_message_contains(post_json(&node, "/api/v1/admin/tsdb/snapshot", ""), &name)
}

#[test]
fn a_clock_jump_does_not_delete_a_backup_that_is_being_restored() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    let backups = dir.path().join("repository/backups");
    let location = format!("file://{}/repository", dir.path().display());
    let back_up = || {
        run_tsdb_command(&[
            "backup",
            &format_server_url_flag(&node),
            "--keep=1",
            &location,
        ])
    };
    let list = || run_tsdb_command(&["restore", "--list", &location]);
    back_up()?;
    let name = list()?.trim().to_owned();

    let age_by = |path: &Path, seconds: u64| -> Result<()> {
        let file = std::fs::File::options().write(true).open(path)?;
        Ok(file.set_modified(file.metadata()?.modified()? - Duration::from_secs(seconds))?)
    };
    // Create the marker file of a running restore as it would look after the clock has jumped a day
    // ahead.
    let marker = backups.join(format!("0123456789abcdef.restore.{name}.running"));
    std::fs::write(&marker, "\n")?;
    age_by(&marker, 86_400)?;
    for _ in 0..2 {
        back_up()?;
        ensure!(
            list()?.contains(&name),
            "the backup was pruned before its restore could renew the marker"
        );
    }

    // Simulate ten minutes without a renewal of the restore marker, after which the restore counts
    // as dead.
    for entry in std::fs::read_dir(&backups)? {
        let path = entry?.path();
        if path != marker {
            age_by(&path, 600)?;
        }
    }
    back_up()?;
    ensure!(!list()?.contains(&name) && std::fs::read_dir(&backups)?.count() == 1);
    Ok(())
}
