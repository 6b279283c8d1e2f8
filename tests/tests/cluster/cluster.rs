//! Tests a cluster of three processes on loopback: bootstrap, a leader killed under load, an
//! unreachable node, status and readiness (invariants I1, I2, I5 and I12).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use tests::cluster::{
    CLUSTER_TIMEOUT, fetch_status, poll_healthy, run_cluster_command, shard_leaders,
};
use tests::launcher::Launcher;
use tests::oracle::Writer;

const FLAGS: &[&str] = &["--cluster.shards=3", "--web.enable-admin-api"];

/// Sends write requests until `count` more are acknowledged, retrying failed ones. Returns the
/// longest time without an acknowledgement.
fn write_until_acknowledged(writer: &mut Writer, address: &str, count: usize) -> Result<Duration> {
    let target = writer.acked_write_count() + count;
    let clock = SystemClock::new();
    let mut last_ack = Duration::ZERO;
    let mut longest_gap = Duration::ZERO;

    while writer.acked_write_count() < target {
        let before = writer.acked_write_count();
        if writer.unknown_outcome_write_count() > 0 {
            writer.retry_unacknowledged_writes(address)?;
        } else {
            // After a rejection or a broken connection, the writer records the outcome of the write
            // as unknown, and the next iteration retries it.
            let _ = writer.send_next_write(address);
        }
        if writer.acked_write_count() > before {
            longest_gap = longest_gap.max(clock.monotonic_time() - last_ack);
            last_ack = clock.monotonic_time();
        }
        ensure!(
            clock.monotonic_time() < CLUSTER_TIMEOUT,
            "{} of {target} rounds acknowledged",
            writer.acked_write_count()
        );
    }
    Ok(longest_gap)
}

#[test]
fn killing_a_leader_under_load_loses_and_duplicates_no_sample() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut nodes, cluster) = Launcher::new(dir.path(), FLAGS).start()?;
    let mut writers: Vec<Writer> = (1..4).map(|id| Writer::new(id, 60)).collect();
    for (writer, node) in writers.iter_mut().zip(&nodes) {
        write_until_acknowledged(writer, &node.address, 5)?;
    }
    for (writer, node) in writers.iter().zip(nodes.iter().rev()) {
        writer.check_stored_samples(node)?;
    }

    // Choose a node that leads a shard. The writers below connect only to the other two.
    let leader_ids = shard_leaders(&nodes[0])?.context("all shards have leaders")?;
    let ids: Vec<String> = nodes
        .iter()
        .map(|node| {
            Ok(fetch_status(node)?["node"]
                .as_str()
                .context("a node id")?
                .to_owned())
        })
        .collect::<Result<_>>()?;
    let victim = (0..3)
        .find(|i| leader_ids.contains(&ids[*i]))
        .context("a node leads a shard")?;

    let killed = nodes.remove(victim);
    let addresses: Vec<String> = nodes.iter().map(|node| node.address.clone()).collect();
    let write_gaps: Vec<Duration> = std::thread::scope(|scope| {
        let sending: Vec<_> = writers
            .iter_mut()
            .enumerate()
            .map(|(i, writer)| {
                let address = &addresses[i % 2];
                scope.spawn(move || write_until_acknowledged(writer, address, 40))
            })
            .collect();
        killed.kill()?;
        sending
            .into_iter()
            .map(|thread| thread.join().expect("a writer ends"))
            .collect::<Result<_>>()
    })?;
    println!("longest pauses of the writers after the kill: {write_gaps:?}");

    for writer in &writers {
        ensure!(
            writer.unknown_outcome_write_count() == 0,
            "a round is still unknown: {writer:?}"
        );
        for node in &nodes {
            writer.check_stored_samples(node)?;
        }
    }

    let cluster_status = fetch_status(&nodes[0])?;
    ensure!(
        cluster_status["underReplicatedShards"] == 3,
        "the lost replicas are shown: {cluster_status}"
    );
    let name = ["a", "b", "c"][victim];
    let mut lags = Vec::new();
    for shard in cluster_status["shards"].as_array().context("shards")? {
        let replicas = shard["replicas"].as_array().context("replicas")?;
        let lag = replicas
            .iter()
            .find(|replica| replica["node"] == *ids[victim])
            .and_then(|replica| replica["lag"].as_u64());
        let max_applied = replicas
            .iter()
            .filter_map(|replica| replica["applied"].as_u64())
            .max();
        ensure!(
            lag < max_applied,
            "the killed replica lacks only a part of the log: {shard}"
        );
        lags.extend(lag);
    }
    ensure!(
        lags.iter().any(|lag| *lag > 0),
        "the lag of the killed replicas: {lags:?}"
    );

    let output = run_cluster_command(&nodes[1], &["status"])?;
    ensure!(
        output.contains("NOT HEALTHY") && output.contains("1 unreachable") && output.contains(name),
        "{output}"
    );

    // The killed node restarts at another address and catches up.
    let peer = cluster_status["members"]
        .as_array()
        .context("members")?
        .iter()
        .find(|member| member["name"] != name && member["answers"] == true)
        .and_then(|member| member["address"].as_str())
        .context("a member's address")?
        .to_owned();
    let mut restarted = cluster.member(name).join(&[peer]).start()?;
    nodes[0].wait_for_some("the cluster is healthy again", poll_healthy)?;
    restarted.wait_for_some("the restarted node sees a healthy cluster", |node| {
        Ok(run_cluster_command(node, &["status"])?
            .contains("(healthy): 3 nodes")
            .then_some(()))
    })?;

    // Manually transfer the leadership of a shard to the restarted node. Then check that changing
    // to fewer shards is rejected.
    run_cluster_command(&nodes[0], &["transfer-leader", "1", name])?;
    let result = run_cluster_command(&nodes[0], &["settings", "shards=1"]);
    ensure!(
        result.is_err_and(|e| e.to_string().contains("shards cannot be merged")),
        "fewer shards are rejected"
    );

    for writer in &writers {
        writer.check_stored_samples(&restarted)?;
    }
    for node in nodes {
        let (exit_status, log) = node.stop()?;
        ensure!(exit_status.success(), "{exit_status}: {}", log.join("\n"));
    }
    restarted.kill()
}

#[test]
fn first_node_reports_that_bootstrap_waits_for_the_other_two() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut node = Launcher::new(dir.path(), FLAGS).member("a").serve()?;
    node.wait_for_some("the status reports the missing nodes", |node| {
        let status = fetch_status(node)?;
        Ok(status["waitsFor"]
            .as_str()
            .is_some_and(|text| text.contains("1 of 3 nodes"))
            .then_some(()))
    })?;
    let (ready, _) = node.http_get("/-/ready")?;
    ensure!(ready == 503, "ready: {ready}");
    let (exit_status, log) = node.stop()?;
    ensure!(exit_status.success(), "{exit_status}: {}", log.join("\n"));
    Ok(())
}
