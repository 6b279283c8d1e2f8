//! Tests of nodes whose identity or state changed: a stale data directory and a lost node.
//! The `security` submodule covers peer authentication.

mod memory;
mod quorums;
mod salvage;
mod security;
mod slow_disks;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use testkit::node::Node;
use tests::cluster::{fetch_status, poll_healthy, run_cluster_command};
use tests::faults::stale_directory::copy_dir;
use tests::launcher::Launcher;
use tests::oracle::Writer;

const FLAGS: &[&str] = &["--cluster.shards=3", "--web.enable-admin-api"];

/// Describes a cluster whose nodes keep their peer addresses, as the machines of a real one do.
fn describe_cluster(dir: &Path, extra_flags: &[&str]) -> Result<Launcher> {
    Launcher::new(dir, &[FLAGS, extra_flags].concat()).with_fixed_ports(&["d", "e"])
}

/// Writes until `count` more write requests are acknowledged, retrying those that fail.
fn write_until_requests_acknowledged(
    writer: &mut Writer,
    address: &str,
    count: usize,
) -> Result<()> {
    let target = writer.acked_write_count() + count;
    for _ in 0..1000 {
        if writer.unknown_outcome_write_count() > 0 {
            writer.retry_unacknowledged_writes(address)?;
        } else if writer.acked_write_count() >= target {
            return Ok(());
        } else {
            // Ignore the error: the writer records the outcome of a rejected request as unknown,
            // and the next iteration retries it.
            let _ = writer.send_next_write(address);
        }
    }
    anyhow::bail!(
        "{} of {target} rounds acknowledged",
        writer.acked_write_count()
    )
}

fn wait_for_not_ready_reason(node: &mut Node, text: &str) -> Result<()> {
    node.wait_for_some(&format!("the status contains {text:?}"), |node| {
        let status = fetch_status(node)?;
        Ok(status["waitsFor"]
            .as_str()
            .is_some_and(|reason| reason.contains(text))
            .then_some(()))
    })?;
    node.wait_for_some(
        &format!("the readiness response contains {text:?}"),
        |node| {
            let (ready, reason) = node.http_get("/-/ready")?;
            Ok((ready == 503 && reason.contains(text)).then_some(()))
        },
    )
}

#[test]
fn a_stale_data_directory_is_detected_and_loses_no_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut nodes, cluster) = describe_cluster(dir.path(), &[])?.start()?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    let backup = dir.path().join("backup");
    nodes.remove(1).stop()?;
    copy_dir(&cluster.data_dir("b"), &backup)?;
    // Node `c` must not see the restart, or it could tell that the backup is stale.
    nodes.remove(1).kill()?;
    let mut b = cluster.member("b").serve()?;
    b.wait_until_ready()?;

    // Nodes `a` and `b` acknowledge writes while `c` is down. Then `b` reverts to its backup, `a`
    // stops, and `c` restarts.
    write_until_requests_acknowledged(&mut writer, &b.address, 30)?;
    b.kill()?;
    nodes.remove(0).kill()?;
    std::fs::remove_dir_all(cluster.data_dir("b"))?;
    std::fs::rename(&backup, cluster.data_dir("b"))?;

    let mut b = cluster.member("b").serve()?;
    let mut c = cluster.member("c").serve()?;
    wait_for_not_ready_reason(&mut b, "was copied")?;
    let (ready, _) = b.http_get("/-/ready")?;
    ensure!(ready == 503, "ready: {ready}");
    ensure!(
        !c.is_running()? || c.http_get("/-/ready")?.0 == 503,
        "one node of three must not be ready"
    );

    let mut a = cluster.member("a").serve()?;
    b.wait_for_log("is a stale state of this node")?;
    for node in [&mut a, &mut b, &mut c] {
        node.wait_until_ready()?;
    }
    a.wait_for_some("the cluster is healthy again", poll_healthy)?;
    for node in [&a, &b, &c] {
        writer.check_stored_samples(node)?;
    }
    write_until_requests_acknowledged(&mut writer, &b.address, 5)?;

    // Node `b` is a full member again: while node `a` is down, the replicas of `b` count towards
    // the quorum.
    a.kill()?;
    write_until_requests_acknowledged(&mut writer, &b.address, 5)?;
    writer.check_stored_samples(&c)?;
    Ok(())
}

#[test]
fn a_lost_node_is_replaced_and_cannot_rejoin() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut nodes, cluster) = describe_cluster(dir.path(), &[])?.start()?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    let error = run_cluster_command(&nodes[0], &["replace", "b"]).expect_err("b is running");
    ensure!(error.to_string().contains("still responds at"), "{error}");
    nodes.remove(1).kill()?;
    let old_data = dir.path().join("before");
    std::fs::rename(cluster.data_dir("b"), &old_data)?;
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    // A node that starts with an empty data directory counts as a different node with the same
    // name, until an operator declares the original node lost.
    let mut b = cluster.member("b").serve()?;
    wait_for_not_ready_reason(&mut b, "a node named \"b\" already exists")?;
    run_cluster_command(&nodes[0], &["replace", "b"])?;
    b.wait_until_ready()?;
    nodes[0].wait_for_some("the cluster is healthy again", poll_healthy)?;
    writer.check_stored_samples(&b)?;
    b.kill()?;

    // `--cluster.replace` has the same effect as `isobar cluster replace`. A node with the old data
    // directory cannot rejoin.
    std::fs::remove_dir_all(cluster.data_dir("b"))?;
    let mut b = cluster.member("b").flag("--cluster.replace").serve()?;
    b.wait_until_ready()?;
    nodes[0].wait_for_some("the cluster is healthy again", poll_healthy)?;

    let old_node = cluster.member("b").data_dir(old_data);
    let old_node = old_node.peer_address("127.0.0.1:0");
    let mut old_node = old_node.join(&cluster.join[..1]).serve()?;
    wait_for_not_ready_reason(&mut old_node, "permanently")?;
    ensure!(
        old_node.http_get("/-/ready")?.0 == 503,
        "the replaced node is not ready"
    );
    let status = run_cluster_command(&old_node, &["status"])?;
    ensure!(status.contains("permanently"), "{status}");
    old_node.kill()?;

    nodes.remove(0).kill()?;
    write_until_requests_acknowledged(&mut writer, &b.address, 5)?;
    writer.check_stored_samples(&b)?;

    // One surviving node can be recovered as a single-node cluster.
    b.kill()?;
    nodes.remove(0).kill()?;
    let recover = |extra_flags: &[&str]| {
        let data = format!("--storage.tsdb.path={}", cluster.data_dir("b").display());
        let output = std::process::Command::new(testkit::node::binary_path())
            .args(["cluster", "recover", &data])
            .args(extra_flags)
            .output()
            .context("isobar cluster recover")?;
        let text = [output.stdout, output.stderr].concat();
        anyhow::Ok((
            output.status.success(),
            String::from_utf8_lossy(&text).into_owned(),
        ))
    };

    let (succeeded, text) = recover(&[])?;
    ensure!(!succeeded && text.contains("--accept-data-loss"), "{text}");
    let (succeeded, text) = recover(&["--accept-data-loss"])?;
    ensure!(
        succeeded && text.contains("node b is now a single-node cluster") && text.contains("a, c"),
        "{text}"
    );

    let mut b = cluster.member("b").serve()?;
    b.wait_until_ready()?;
    writer.check_stored_samples(&b)?;
    write_until_requests_acknowledged(&mut writer, &b.address, 5)?;
    writer.check_stored_samples(&b)?;
    Ok(())
}
