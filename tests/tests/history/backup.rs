//! Backups by command and by schedule, to a directory and to an S3 server, and their restore.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;

use anyhow::{Context as _, Result, ensure};
use tests::cluster::PATIENCE;
use tests::node::{Node, binary};
use tests::three;

use crate::s3::S3Server;
use crate::support::*;

/// The output of `isobar tsdb`, or its error message.
fn tsdb(args: &[&str]) -> Result<String> {
    let output = Command::new(binary()).arg("tsdb").args(args).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

fn fails_with(result: Result<impl Sized>, text: &str) -> Result<()> {
    let error = format!("{:#}", result.err().with_context(|| format!("no error, expected {text:?}"))?);
    ensure!(error.contains(text), "{error}");
    Ok(())
}

fn server(node: &Node) -> String {
    format!("--server=http://{}", node.address)
}

fn restore(data: &Path, source: &[&str]) -> Result<String> {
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
        let mut child = Command::new(binary()).arg("tsdb").args(backup).stdout(Stdio::null()).spawn()?;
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
