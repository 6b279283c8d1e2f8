//! Replicas move between real nodes under load: one node is drained and removed, one fails permanently (F11,
//! I19).

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use serde_json::Value;
use tests::cluster::{PATIENCE, command, shows_whole, status};
use tests::node::Node;
use tests::oracle::Writer;
use tests::three;

const FLAGS: &[&str] = &["--cluster.shards=3", "--web.enable-admin-api", "--cluster.repair-after=5s"];

/// Longest time without an acknowledgement while copies move.
const PAUSE: Duration = Duration::from_secs(3);

/// Three nodes that have formed a cluster, and a fourth that has joined it.
fn four(folder: &Path) -> Result<Vec<Node>> {
    let (mut nodes, join) = three::start(folder, FLAGS)?;
    let (mut fourth, _) = three::spawn(folder, "d", Some(&join), FLAGS)?;
    fourth.wait_until_ready()?;
    nodes.push(fourth);
    Ok(nodes)
}

/// Writes to `address` until told to end, and gives the longest time without an acknowledgement.
fn write_until(writer: &mut Writer, address: &str, over: &AtomicBool) -> Duration {
    let clock = SystemClock::new();
    let (mut last, mut longest) = (Duration::ZERO, Duration::ZERO);
    while !over.load(Ordering::Relaxed) || writer.unknown() > 0 && clock.monotonic() < PATIENCE {
        let before = writer.acked();
        // What failed is remembered as unknown, and sent again.
        let _ = writer.send_or_retry(address);
        if writer.acked() > before {
            longest = longest.max(clock.monotonic() - last);
            last = clock.monotonic();
        }
    }
    longest
}

/// Writes until `count` more rounds are acknowledged.
fn rounds(writer: &mut Writer, address: &str, count: usize) -> Result<()> {
    let (clock, enough) = (SystemClock::new(), writer.acked() + count);
    while writer.acked() < enough || writer.unknown() > 0 {
        let _ = writer.send_or_retry(address);
        ensure!(clock.monotonic() < PATIENCE, "{} of {enough} rounds acknowledged", writer.acked());
    }
    Ok(())
}

/// Runs `work` while somebody writes to `address`; gives what it gives, and the longest pause of the writes.
fn under_load<T>(
    writer: &mut Writer,
    address: &str,
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Duration)> {
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| write_until(writer, address, &over));
        let done = work();
        over.store(true, Ordering::Relaxed);
        let pause = writing.join().expect("a writer ends");
        Ok((done?, pause))
    })
}

/// Copies on a node, by its name.
fn copies(status: &Value, name: &str) -> Option<u64> {
    status["members"].as_array()?.iter().find(|member| member["name"] == name)?["replicas"].as_u64()
}

#[test]
fn timed_a_node_is_emptied_under_load_and_taken_out() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let nodes = four(folder.path())?;
    let mut writer = Writer::new(1, 60);
    let (told, pause) = under_load(&mut writer, &nodes[0].address, || {
        let planned = command(&nodes[1], &["rebalance", "--dry-run"])?;
        ensure!(planned.contains("replicas would move"), "{planned}");
        command(&nodes[1], &["rebalance"])?;
        let balanced = status(&nodes[1])?;
        ensure!(copies(&balanced, "d").is_some_and(|copies| copies >= 2), "{balanced}");
        // It can be asked for again, as after an interruption.
        command(&nodes[2], &["drain", "b"])?;
        command(&nodes[3], &["drain", "b"])
    })?;
    println!("longest pause of writes: {pause:?}");
    ensure!(told.contains("b has no replicas any more"), "{told}");
    ensure!(pause <= PAUSE, "writes stood still for {pause:?}");
    let refused = command(&nodes[0], &["drain", "c"]).expect_err("three copies need three nodes");
    ensure!(refused.to_string().contains("need 3 nodes, and 2 would be left"), "{refused}");
    let refused = command(&nodes[0], &["remove", "c"]).expect_err("it has copies");
    ensure!(refused.to_string().contains("isobar cluster drain c"), "{refused}");
    for node in &nodes {
        writer.check(node)?;
    }
    command(&nodes[0], &["remove", "b"])?;
    let mut rest = nodes;
    rest.remove(1).kill()?;
    rest[0].eventually(PATIENCE, "three nodes are left and well", |node| {
        Ok(shows_whole(&status(node)?, 3).then_some(()))
    })?;
    // Any one of them may go.
    rest.remove(0).kill()?;
    rounds(&mut writer, &rest[0].address, 20)?;
    for node in &rest {
        writer.check(node)?;
    }
    Ok(())
}

#[test]
fn copies_of_a_dead_node_come_back_without_a_command() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut nodes = four(folder.path())?;
    let mut writer = Writer::new(1, 60);
    rounds(&mut writer, &nodes[0].address, 20)?;
    let dead = nodes.remove(1);
    let address = nodes[0].address.clone();
    let (took, pause) = under_load(&mut writer, &address, || {
        dead.kill()?;
        let clock = SystemClock::new();
        nodes[1].eventually(PATIENCE, "all shards have three copies again", |node| {
            let status = status(node)?;
            let missing = status["underReplicatedShards"] == 0 && copies(&status, "b") == Some(0);
            Ok(missing.then_some(()))
        })?;
        Ok(clock.monotonic())
    })?;
    println!("copies were back after {took:?}; longest pause of writes: {pause:?}");
    for node in &nodes {
        writer.check(node)?;
    }
    // With an empty folder it is let in under its name, and gets its share.
    std::fs::remove_dir_all(folder.path().join("b"))?;
    let now = status(&nodes[0])?;
    let peer = now["members"].as_array().context("members")?.iter().find(|member| member["answers"] == true);
    let peer = peer.and_then(|member| member["address"].as_str()).context("a member's address")?;
    let (mut back, _) = three::spawn(folder.path(), "b", Some(peer), FLAGS)?;
    back.wait_until_ready()?;
    command(&nodes[0], &["rebalance"])?;
    back.eventually(PATIENCE, "it has copies", |node| {
        Ok(copies(&status(node)?, "b").filter(|copies| *copies > 0).map(drop))
    })?;
    writer.check(&back)?;
    Ok(())
}
