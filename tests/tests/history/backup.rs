//! Backups by command and by schedule, to a directory and to an S3 server, and their restore.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::time::format_rfc3339;
use tests::cluster::PATIENCE;
use tests::node::{Node, binary};
use tests::three;

use crate::s3::S3Server;
use crate::support::*;

fn tsdb_command() -> Command {
    let mut command = Command::new(binary());
    command.arg("tsdb").env("AWS_EC2_METADATA_DISABLED", "true");
    command
}

/// The output of `isobar tsdb`, or its error message.
pub(crate) fn tsdb(args: &[&str]) -> Result<String> {
    let output = tsdb_command().args(args).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

pub(crate) fn fails_with(result: Result<impl Sized>, text: &str) -> Result<()> {
    let error = format!("{:#}", result.err().with_context(|| format!("no error, expected {text:?}"))?);
    ensure!(error.contains(text), "{error}");
    Ok(())
}

pub(crate) fn server(node: &Node) -> String {
    format!("--server=http://{}", node.address)
}

pub(crate) fn restore(data: &Path, source: &[&str]) -> Result<String> {
    tsdb(&[&["restore", &format!("--storage.tsdb.path={}", data.display())], source].concat())
}

#[test]
fn a_backup_to_s3_that_is_killed_at_any_request_leaves_a_complete_one() -> Result<()> {
    let weed = tests::peer::seaweedfs();
    if !tests::tier("peers", weed.clone().err()) {
        return Ok(());
    }
    let (dir, history) = (tempfile::tempdir()?, History::new(3));
    let s3 = S3Server::spawn(&weed.unwrap_or_default(), &dir.path().join("s3"))?;
    let mut node = history.sealed_node(&dir.path().join("data"), &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    node.eventually(PATIENCE, "the S3 server is ready", |_| s3.create_bucket().map(Some))?;
    let (config, server) = (dir.path().join("bucket.yml"), server(&node));
    let objstore = format!("--objstore.config-file={}", config.display());
    std::fs::write(&config, s3.config("wrong"))?;
    fails_with(tsdb(&["backup", &server, &objstore]), "SignatureDoesNotMatch")?;
    std::fs::write(&config, s3.config("secret"))?;

    let mut outcomes = Vec::new();
    for requests in 0..100 {
        let location = format!("s3://backups/a b+{requests}");
        let backup = ["backup", &server, &objstore, "--keep=1", &location];
        let newest = || {
            anyhow::Ok(
                tsdb(&["restore", "--list", &objstore, &location])?
                    .lines()
                    .last()
                    .context("a backup")?
                    .to_owned(),
            )
        };
        ensure!(tsdb(&backup)?.contains("6 day files transferred"));
        let (first, before) = (newest()?, history.results(&node)?);
        history.delete(&node, requests + 1)?;
        post(&node, "/api/v1/admin/tsdb/clean_tombstones", "")?;
        let after = history.results(&node)?;
        ensure!(before != after);

        s3.requests_left.store(requests, Ordering::SeqCst);
        let mut child = tsdb_command().args(backup).stdout(Stdio::null()).spawn()?;
        let is_held = || s3.requests_left.load(Ordering::SeqCst) < 0;
        let stopped = node.eventually(PATIENCE, "the backup stops", |_| {
            Ok((is_held() || child.try_wait()?.is_some()).then_some(()))
        });
        child.kill()?;
        let is_complete = child.wait()?.success();
        ensure!(stopped.is_ok() && is_complete != is_held());
        s3.requests_left.store(i64::MAX, Ordering::SeqCst);

        let (restored, is_new) = (tempfile::tempdir()?, newest()? != first);
        restore(restored.path(), &[&objstore, &location])?;
        history.check(&Node::start(restored.path(), &[NO_CONFIG])?, if is_new { &after } else { &before })?;
        let next = tsdb(&backup)?;
        ensure!(
            next.contains("6 day files unchanged") || !is_new && next.contains("5 day files unchanged"),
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
fn a_scheduled_backup_has_the_shards_of_all_nodes_with_silences_and_stored_rules() -> Result<()> {
    let (dir, history) = (tempfile::tempdir()?, History::new(3));
    let location = format!("file://{}/backups", dir.path().display());
    let configure = |backup: &str| {
        std::fs::write(
            dir.path().join("config.yml"),
            format!("isobar: {{alertmanager_file: am.yml, {backup}}}"),
        )
    };
    std::fs::write(dir.path().join("am.yml"), "{route: {receiver: none}, receivers: [{name: none}]}")?;
    configure("")?;
    let config = format!("--config.file={}/config.yml", dir.path().display());
    let flags =
        [&config, "--cluster.shards=3", "--cluster.replication-factor=1", "--web.enable-lifecycle", ADMIN];
    let (mut nodes, _) = three::start(dir.path(), &flags)?;
    history.write(&nodes[0])?;
    let before = history.results(&nodes[0])?;
    let silence = r#"{"matchers": [{"name": "job", "value": "history", "isRegex": false}], "createdBy": "test",
        "comment": "planned work", "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z"}"#;
    nodes[1].eventually(PATIENCE, "a silence is created", |node| {
        post(node, "/api/v2/silences", silence).map(Some)
    })?;
    post(&nodes[2], "/config/v1/rules/team", "{name: stored, rules: [{record: answer, expr: vector(42)}]}")?;

    configure(&format!("backup: {{destination: '{location}', interval: 1s, keep: 1}}"))?;
    nodes.iter().try_for_each(|node| post(node, "/-/reload", "").map(drop))?;
    let list = || tsdb(&["restore", "--list", &location]);
    let first = nodes[0]
        .eventually(PATIENCE, "a backup is complete", |_| Ok(list()?.lines().next().map(str::to_owned)))?;
    nodes[0].eventually(PATIENCE, "it is replaced", |_| Ok((!list()?.contains(&first)).then_some(())))?;
    for node in &mut nodes {
        let success = "isobar_backup_last_success_timestamp_seconds{trigger=\"schedule\"}";
        node.eventually(PATIENCE, "the success is reported", |node| {
            Ok((metric(node, success)? > 0.0).then_some(()))
        })?;
    }
    drop(nodes);

    configure("")?;
    let data = dir.path().join("restored");
    restore(&data, &[&location])?;
    let mut node = Node::start(&data, &[&config, ADMIN])?;
    history.check(&node, &before)?;
    ensure!(node.get("/config/v1/rules")?.1.contains("answer"));
    node.eventually(PATIENCE, "the silence is back", |node| {
        Ok(node.get("/api/v2/silences")?.1.contains("planned work").then_some(()))
    })?;
    fails_with(tsdb(&["backup", &server(&node), &location]), "backups of another cluster")
}

#[test]
fn a_restore_rejects_corrupt_objects_and_used_directories_and_can_be_repeated() -> Result<()> {
    let (dir, history) = (tempfile::tempdir()?, History::new(3));
    let (data, restored) = (dir.path().join("data"), dir.path().join("restored"));
    let node = history.sealed_node(&data, &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    let location = format!("file://{}/backups", dir.path().display());
    tsdb(&["backup", &server(&node), &location])?;
    fails_with(restore(&data, &[&location]), "it is not empty")?;
    fails_with(restore(&restored, &["--backup=none", &location]), "no complete backup called none")?;
    for kind in ["days", "records"] {
        let object = std::fs::read_dir(dir.path().join("backups/groups/2").join(kind))?
            .next()
            .context("an object")??;
        let bytes = std::fs::read(object.path())?;
        for corrupt in [&bytes[..9], &[&bytes[1..], &[0]].concat()] {
            std::fs::write(object.path(), corrupt)?;
            fails_with(restore(&restored, &[&location]), &object.file_name().to_string_lossy())?;
        }
        std::fs::write(object.path(), bytes)?;
    }
    fails_with(Node::start(&restored, &[NO_CONFIG]), "a restore into it is incomplete")?;
    ensure!(restore(&restored, &[&location])?.contains("3 day files unchanged"), "those of the first shard");
    let copy = Node::start(&restored, &[NO_CONFIG])?;
    history.check(&copy, &history.results(&node)?)?;
    fails_with(tsdb(&["backup", &server(&copy), &location]), "--web.enable-admin-api")
}

/// The objects of one kind of the first shard, largest first.
fn objects(backups: &Path, kind: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(backups.join("groups/2").join(kind))? {
        let entry = entry?;
        found.push((entry.metadata()?.len(), entry.path()));
    }
    found.sort();
    Ok(found.into_iter().rev().map(|(_, path)| path).collect())
}

fn flip_bit(path: &Path) -> Result<()> {
    let mut bytes = std::fs::read(path)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    Ok(std::fs::write(path, bytes)?)
}

/// The dates of a history of three days on which two nodes have different numbers of samples.
fn differing_days(history: &History, nodes: [&Node; 2]) -> Result<Vec<String>> {
    let mut dates = Vec::new();
    for day in 1..=3 {
        let end = format_rfc3339(history.start + day * 86_400_000 - 1);
        let path = format!("/api/v1/query?query=sum(count_over_time(temperature%5B1d%5D))&time={end}");
        if nodes[0].api(&path)? != nodes[1].api(&path)? {
            dates.push(end[..10].to_owned());
        }
    }
    Ok(dates)
}

#[test]
fn a_corrupt_day_is_skipped_on_request_and_repaired_by_a_verification() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let node = history.sealed_node(&dir.path().join("data"), &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    let backups = dir.path().join("backups");
    let location = format!("file://{}", backups.display());
    tsdb(&["backup", &server(&node), "--header=X-Test=1", &location])?;
    let first = format!("--backup={}", tsdb(&["restore", "--list", &location])?.trim());
    flip_bit(&objects(&backups, "days")?[0])?;

    let partial = dir.path().join("partial");
    fails_with(restore(&partial, &[&location]), "--skip-corrupt")?;
    let output = restore(&partial, &["--skip-corrupt", &location])?;
    let lost = differing_days(&history, [&node, &Node::start(&partial, &[NO_CONFIG])?])?;
    ensure!(
        lost.len() == 1 && output.contains(&format!("shard 1: the day file of {}", lost[0])),
        "{lost:?} {output}"
    );

    let output = tsdb(&["backup", &server(&node), "--verify", &location])?;
    ensure!(
        output.contains("1 corrupt objects replaced") && output.contains("all backups are intact"),
        "{output}"
    );
    let repaired = dir.path().join("repaired");
    restore(&repaired, &[&first, &location])?;
    history.check(&Node::start(&repaired, &[NO_CONFIG])?, &history.results(&node)?)
}

#[test]
fn a_corrupt_piece_costs_at_most_its_day_or_fails_the_restore() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let history = History::new(3);
    let node = Node::start(&dir.path().join("data"), &[NO_CONFIG, ADMIN, TWO_SHARDS, OLD_FORMAT])?;
    history.write(&node)?;
    let backups = dir.path().join("backups");
    let location = format!("file://{}", backups.display());
    tsdb(&["backup", &server(&node), &location])?;

    let mut lost_days = 0;
    let mut failures = 0;
    for piece in objects(&backups, "records")? {
        let restored = tempfile::tempdir()?;
        flip_bit(&piece)?;
        match restore(restored.path(), &["--skip-corrupt", &location]) {
            Ok(output) => {
                let lost = differing_days(&history, [&node, &Node::start(restored.path(), &[NO_CONFIG])?])?;
                ensure!(lost.len() <= 1 && output.contains("not in a day file yet"), "{lost:?} {output}");
                lost_days += lost.len();
            }
            failed => {
                fails_with(failed, "state that cannot be skipped")?;
                failures += 1;
            }
        }
        flip_bit(&piece)?;
    }
    ensure!(lost_days == 3 && failures == 1, "{lost_days} days, {failures} failures");
    Ok(())
}

#[test]
fn a_new_destination_gets_a_backup_at_once_unless_it_is_in_the_data_directory() -> Result<()> {
    const SUCCESS: &str = "isobar_backup_last_success_timestamp_seconds{trigger=\"schedule\"}";
    let dir = tempfile::tempdir()?;
    let config = dir.path().join("config.yml");
    std::fs::write(&config, "{}")?;
    let flag = format!("--config.file={}", config.display());
    let mut node = Node::start(&dir.path().join("data"), &[&flag, "--web.enable-lifecycle"])?;

    for (name, is_valid) in [("first", true), ("second", true), ("data/backups", false)] {
        let location = format!("file://{}/{name}", dir.path().display());
        std::fs::write(&config, format!("isobar: {{backup: {{destination: '{location}'}}}}"))?;
        post(&node, "/-/reload", "")?;
        node.eventually(PATIENCE, "the metrics describe the destination", |node| {
            let is_reported = if is_valid {
                metric(node, SUCCESS)? > 0.0 && !tsdb(&["restore", "--list", &location])?.is_empty()
            } else {
                metric(node, SUCCESS)? == 0.0 && metric(node, "isobar_backup_failures_total")? > 0.0
            };
            Ok(is_reported.then_some(()))
        })?;
    }
    Ok(())
}

#[test]
fn a_snapshot_fails_if_a_day_file_is_missing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = History::new(3).sealed_node(dir.path(), &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    post(&node, "/api/v1/admin/tsdb/snapshot", "")?;

    let name = day_files(dir.path()).remove(0);
    std::fs::remove_file(dir.path().join("db/days").join(&name))?;
    fails_with(post(&node, "/api/v1/admin/tsdb/snapshot", ""), &name)
}

#[test]
fn a_clock_jump_does_not_delete_a_backup_that_is_being_restored() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(&dir.path().join("data"), &[NO_CONFIG, ADMIN, TWO_SHARDS])?;
    let backups = dir.path().join("repository/backups");
    let location = format!("file://{}/repository", dir.path().display());
    let back_up = || tsdb(&["backup", &server(&node), "--keep=1", &location]);
    let list = || tsdb(&["restore", "--list", &location]);
    back_up()?;
    let name = list()?.trim().to_owned();

    let age_by = |path: &Path, seconds: u64| -> Result<()> {
        let file = std::fs::File::options().write(true).open(path)?;
        Ok(file.set_modified(file.metadata()?.modified()? - Duration::from_secs(seconds))?)
    };
    // The marker of a restore, as it looks after the clock has jumped a day ahead.
    let marker = backups.join(format!("0123456789abcdef.restore.{name}.running"));
    std::fs::write(&marker, "\n")?;
    age_by(&marker, 86_400)?;
    for _ in 0..2 {
        back_up()?;
        ensure!(list()?.contains(&name), "the backup was pruned before its restore could renew the marker");
    }

    // Ten minutes pass without a renewal, so the restore has died.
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
