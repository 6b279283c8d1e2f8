//! Tests `isobar tsdb salvage` on a node whose groups have other replicas.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use testkit::node::binary_path;
use tests::cluster::{fetch_status, poll_healthy, run_cluster_command};
use tests::launcher::Launcher;
use tests::oracle::Writer;

use super::{describe_cluster, write_until_requests_acknowledged};

/// The three founders have the first replica ids in the meta group.
const LAST_META_REPLICA: u64 = 3;

/// Corrupts the last entries with a body, of the meta group or of the shards.
fn corrupt_last_entries(data: &Path, of_meta_group: bool, count: usize) -> Result<()> {
    let path = data.join("log/0000000000000001.log");
    let mut bytes = std::fs::read(&path)?;
    let number = |at: usize, len: usize| {
        (bytes[at..at + len].iter().rev()).fold(0, |n, byte| n << 8 | u64::from(*byte))
    };
    let mut entries = Vec::new();
    let mut at = 32;
    while bytes[at..].starts_with(b"iREC") {
        let (body, kind, group) = (
            number(at + 8, 4) as usize,
            number(at + 16, 1),
            number(at + 36, 8),
        );
        if kind == 1 && body > 0 && (group <= LAST_META_REPLICA) == of_meta_group {
            entries.push(at + 72);
        }
        at += 72
            + if body > 0 {
                (body + 1).next_multiple_of(8)
            } else {
                0
            };
    }
    // The very last ones could pass for a torn write.
    let first = entries
        .len()
        .checked_sub(count + 3)
        .context("too few entries")?;
    entries[first..first + count]
        .iter()
        .for_each(|at| bytes[*at] ^= 0x10);
    Ok(std::fs::write(path, bytes)?)
}

fn run_offline(arguments: &[&str], data: &Path) -> Result<String> {
    let output = Command::new(binary_path())
        .args(arguments)
        .arg(data)
        .output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Lets `a` and `b` acknowledge writes without `c`, stops them, and salvages the corrupt WAL of `b`.
fn salvage_after_writes_that_one_node_missed(
    cluster: &Launcher,
    of_meta_group: bool,
) -> Result<Writer> {
    let (mut nodes, _) = cluster.clone().start()?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;
    nodes.remove(2).kill()?;
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 30)?;
    for seconds in 1..=5 {
        nodes[0].wait_for_some("the meta group commits", |node| {
            run_cluster_command(node, &["maintenance", &format!("{seconds}s")]).map(Some)
        })?;
    }
    nodes.into_iter().try_for_each(testkit::node::Node::kill)?;

    corrupt_last_entries(
        &cluster.data_dir("b"),
        of_meta_group,
        if of_meta_group { 1 } else { 20 },
    )?;
    let report = run_offline(&["tsdb", "salvage"], &cluster.data_dir("b"))?;
    ensure!(
        report.contains("are discarded") && report.contains("does not vote"),
        "{report}"
    );
    Ok(writer)
}

fn check_salvaged_wal(of_meta_group: bool) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = describe_cluster(dir.path(), &[])?;
    let writer = salvage_after_writes_that_one_node_missed(&cluster, of_meta_group)?;
    check_salvaged_node_waits_for_the_intact_one(&cluster, &writer, of_meta_group)
}

/// An earlier wait may have consumed the log line that `wait_until_ready` needs.
fn poll_until_ready(node: &mut testkit::node::Node) -> Result<()> {
    node.wait_for_some("the node is ready", |node| {
        Ok((node.http_get("/-/ready")?.0 == 200).then_some(()))
    })
}

fn check_salvaged_node_waits_for_the_intact_one(
    cluster: &Launcher,
    writer: &Writer,
    includes_meta_group: bool,
) -> Result<()> {
    let (mut b, mut c) = (cluster.member("b").serve()?, cluster.member("c").serve()?);
    b.wait_for_some("the status says why it waits", |node| {
        Ok(fetch_status(node)?
            .to_string()
            .contains("was salvaged")
            .then_some(()))
    })?;
    if includes_meta_group {
        ensure!(b.http_get("/-/ready")?.0 == 503);
    } else {
        // The node serves its other groups, but must not return what is left of this shard.
        poll_until_ready(&mut b)?;
        let (status, body) =
            b.http_get("/api/v1/query?query=count(%7Bjob!%3D%22%22%7D)&timeout=3s")?;
        ensure!(status == 503, "{status} {body}");
    }

    let mut a = cluster.member("a").serve()?;
    for node in [&mut a, &mut b, &mut c] {
        poll_until_ready(node)?;
    }
    a.wait_for_some("the cluster is healthy again", poll_healthy)?;
    [&a, &b, &c]
        .into_iter()
        .try_for_each(|node| writer.check_stored_samples(node).map(drop))
}

#[test]
fn a_salvaged_shard_replica_does_not_overrule_an_intact_one() -> Result<()> {
    check_salvaged_wal(false)
}

#[test]
fn a_salvaged_meta_replica_does_not_overrule_an_intact_one() -> Result<()> {
    check_salvaged_wal(true)
}

#[test]
fn a_replica_with_a_salvaged_database_does_not_overrule_an_intact_one() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut nodes, cluster) = describe_cluster(dir.path(), &[])?.start()?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;
    nodes.remove(2).kill()?;
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 30)?;
    // A clean shutdown moves the samples from the WAL to the database.
    nodes.remove(1).stop()?;
    nodes.remove(0).kill()?;

    let mut tables = Vec::new();
    for entry in cluster.data_dir("b").join("db").read_dir()? {
        let path = entry?.path();
        if path.extension().is_some_and(|it| it == "sst") {
            tables.push((std::fs::read(&path)?, path));
        }
    }
    let largest = tables.into_iter().max_by_key(|(bytes, _)| bytes.len());
    let (mut bytes, path) = largest.context("a table")?;
    bytes[10] ^= 0x10;
    std::fs::write(path, bytes)?;
    let report = run_offline(&["tsdb", "salvage"], &cluster.data_dir("b"))?;
    ensure!(
        report.contains("database") && report.contains("does not vote"),
        "{report}"
    );

    check_salvaged_node_waits_for_the_intact_one(&cluster, &writer, true)
}

#[test]
fn offline_recovery_continues_from_salvaged_replicas() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = describe_cluster(dir.path(), &[])?;
    let writer = salvage_after_writes_that_one_node_missed(&cluster, false)?;
    run_offline(
        &[
            "cluster",
            "recover",
            "--accept-data-loss",
            "--storage.tsdb.path",
        ],
        &cluster.data_dir("b"),
    )?;

    let mut b = cluster.member("b").serve()?;
    b.wait_until_ready()?;
    let loss = format!(
        "{:#}",
        writer
            .check_stored_samples(&b)
            .expect_err("entries were discarded")
    );
    ensure!(
        loss.contains("I1 lost") && !loss.contains("I3 phantom"),
        "{loss}"
    );
    write_until_requests_acknowledged(&mut Writer::new(2, 60), &b.address, 1)
}
