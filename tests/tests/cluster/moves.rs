//! Tests replica moves between real nodes: one node joins, and one is drained and removed
//! (fault F11, invariant I19).

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use testkit::node::Node;
use tests::cluster::{CLUSTER_TIMEOUT, fetch_status, is_healthy_status, run_cluster_command};
use tests::launcher::Launcher;
use tests::oracle::Writer;

const FLAGS: &[&str] = &[
    "--cluster.shards=3",
    "--web.enable-admin-api",
    "--cluster.repair-after=5s",
];

/// The longest allowed time without an acknowledged write while replicas move.
const MAX_WRITE_PAUSE: Duration = Duration::from_secs(3);

/// Bootstraps a cluster of three nodes and joins a fourth node to it.
fn start_four_nodes(dir: &Path, flags: &[&str]) -> Result<Vec<Node>> {
    let (mut nodes, cluster) = Launcher::new(dir, flags).start()?;
    nodes.push(cluster.member("d").start()?);
    Ok(nodes)
}

/// Writes to `address` until `stop` is set. Returns the longest time without an acknowledgement.
fn write_until_stopped(writer: &mut Writer, address: &str, stop: &AtomicBool) -> Duration {
    let clock = SystemClock::new();
    let mut last_ack = Duration::ZERO;
    let mut longest = Duration::ZERO;
    while !stop.load(Ordering::Relaxed)
        || writer.unknown_outcome_write_count() > 0 && clock.monotonic_time() < CLUSTER_TIMEOUT
    {
        let before = writer.acked_write_count();
        // Ignore errors: the writer records the outcome of a failed write as unknown and retries
        // it.
        let _ = writer.retry_or_send_next_write(address);
        if writer.acked_write_count() > before {
            longest = longest.max(clock.monotonic_time() - last_ack);
            last_ack = clock.monotonic_time();
        }
    }
    longest
}

/// Writes until `count` more write requests are acknowledged.
fn write_until_acknowledged(writer: &mut Writer, address: &str, count: usize) -> Result<()> {
    let clock = SystemClock::new();
    let target = writer.acked_write_count() + count;
    while writer.acked_write_count() < target || writer.unknown_outcome_write_count() > 0 {
        let _ = writer.retry_or_send_next_write(address);
        ensure!(
            clock.monotonic_time() < CLUSTER_TIMEOUT,
            "{} of {target} rounds acknowledged",
            writer.acked_write_count()
        );
    }
    Ok(())
}

/// Runs `work` while `writer` writes to `address`. Returns the result of `work` and the longest
/// write pause.
fn run_during_continuous_writes<T>(
    writer: &mut Writer,
    address: &str,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Duration)> {
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| write_until_stopped(writer, address, &stop));
        let result = work();
        stop.store(true, Ordering::Relaxed);
        let pause = writing.join().expect("the writer does not panic");
        Ok((result?, pause))
    })
}

/// Returns the number of replicas on the node `name`.
fn count_replicas_on_node(status: &Value, name: &str) -> Option<u64> {
    status["members"]
        .as_array()?
        .iter()
        .find(|member| member["name"] == name)?["replicas"]
        .as_u64()
}

#[test]
fn a_new_node_gets_replicas_without_a_command() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = ["--cluster.shards=3", "--cluster.rebalance-after=1s"];
    let mut nodes = start_four_nodes(dir.path(), &flags)?;
    let mut writer = Writer::new(1, 60);
    write_until_acknowledged(&mut writer, &nodes[0].address, 5)?;

    nodes[0].wait_for_some("the new node has its share of the replicas", |node| {
        Ok(count_replicas_on_node(&fetch_status(node)?, "d").filter(|count| *count >= 2))
    })?;
    writer.check_stored_samples(&nodes[3])?;
    Ok(())
}

#[test]
fn timed_a_node_is_drained_under_load_and_removed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let nodes = start_four_nodes(dir.path(), FLAGS)?;
    let mut writer = Writer::new(1, 60);

    let (drain_output, pause) =
        run_during_continuous_writes(&mut writer, &nodes[0].address, || {
            let planned = run_cluster_command(&nodes[1], &["rebalance", "--dry-run"])?;
            ensure!(planned.contains("replicas would move"), "{planned}");
            run_cluster_command(&nodes[1], &["rebalance"])?;
            let balanced = fetch_status(&nodes[1])?;
            ensure!(
                count_replicas_on_node(&balanced, "d").is_some_and(|count| count >= 2),
                "{balanced}"
            );
            // A drain can be requested again, as after an interruption.
            run_cluster_command(&nodes[2], &["drain", "b"])?;
            run_cluster_command(&nodes[3], &["drain", "b"])
        })?;
    println!("longest pause of writes: {pause:?}");
    ensure!(
        drain_output.contains("b has no replicas any more"),
        "{drain_output}"
    );
    ensure!(pause <= MAX_WRITE_PAUSE, "writes stalled for {pause:?}");

    let error = run_cluster_command(&nodes[0], &["drain", "c"])
        .expect_err("three replicas need three nodes");
    ensure!(
        error
            .to_string()
            .contains("need 3 nodes, and 2 would be left"),
        "{error}"
    );
    let error =
        run_cluster_command(&nodes[0], &["remove", "c"]).expect_err("the node has replicas");
    ensure!(
        error.to_string().contains("isobar cluster drain c"),
        "{error}"
    );
    for node in &nodes {
        writer.check_stored_samples(node)?;
    }

    run_cluster_command(&nodes[0], &["remove", "b"])?;
    let mut remaining = nodes;
    remaining.remove(1).kill()?;
    remaining[0].wait_for_some("three healthy nodes remain", |node| {
        Ok(is_healthy_status(&fetch_status(node)?, 3).then_some(()))
    })?;

    // The cluster tolerates the loss of any remaining node.
    remaining.remove(0).kill()?;
    write_until_acknowledged(&mut writer, &remaining[0].address, 20)?;
    for node in &remaining {
        writer.check_stored_samples(node)?;
    }
    Ok(())
}
