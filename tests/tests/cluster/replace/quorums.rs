//! Tests that changes of replicas wait for the quorums on which they depend.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testkit::node::Node;
use tests::cluster::{fetch_status, run_cluster_command};
use tests::faults::stale_directory::copy_dir;
use tests::launcher::Launcher;
use tests::oracle::Writer;

use super::{describe_cluster, wait_for_not_ready_reason, write_until_requests_acknowledged};

/// Keeps all shards on the founders.
const FLAGS: &[&str] = &["--cluster.rebalance-after=1h"];

fn members(node: &Node) -> Result<Vec<Value>> {
    Ok(fetch_status(node)?["members"]
        .as_array()
        .context("members")?
        .clone())
}

fn wait_for_meta_voters(node: &mut Node, count: usize) -> Result<()> {
    node.wait_for_some(&format!("the meta group has {count} voters"), |node| {
        let voters = members(node)?
            .into_iter()
            .filter(|it| it["metaVoter"] == true);
        Ok((voters.count() == count).then_some(()))
    })
}

fn start_three_founders_and_two_more(dir: &Path) -> Result<(Launcher, Vec<Node>)> {
    let (mut nodes, cluster) = describe_cluster(dir, FLAGS)?.start()?;
    for name in ["d", "e"] {
        nodes.push(cluster.member(name).start()?);
    }
    for node in &mut nodes {
        wait_for_meta_voters(node, 5)?;
    }
    Ok((cluster, nodes))
}

#[test]
fn a_stale_node_keeps_its_replicas_until_their_shards_have_a_quorum_without_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (cluster, mut nodes) = start_three_founders_and_two_more(dir.path())?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    let backup = dir.path().join("backup");
    nodes.remove(1).stop()?;
    copy_dir(&cluster.data_dir("b"), &backup)?;
    let mut b = cluster.member("b").serve()?;
    b.wait_until_ready()?;
    nodes.remove(1).kill()?;
    write_until_requests_acknowledged(&mut writer, &b.address, 5)?;
    b.kill()?;
    std::fs::remove_dir_all(cluster.data_dir("b"))?;
    std::fs::rename(&backup, cluster.data_dir("b"))?;

    let mut b = cluster.member("b").serve()?;
    b.wait_for_log("have no quorum without node")?;
    wait_for_not_ready_reason(&mut b, "requires quorums without it")?;

    let _c = cluster.member("c").serve()?;
    b.wait_until_ready()?;
    writer.check_stored_samples(&b).map(drop)
}

#[test]
fn a_stale_sole_voter_waits_if_another_node_stores_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = Launcher::new(dir.path(), super::FLAGS).founders(&["a"]);
    let first = cluster.member("a");
    let a = cluster.start_founders(|_, member| member)?.remove(0);
    let mut b = cluster.member("b").start()?;
    let [data, backup, latest] = ["a", "backup", "latest"].map(|name| dir.path().join(name));
    a.stop()?;
    copy_dir(&data, &backup)?;

    let a = first.clone().start()?;
    run_cluster_command(&a, &["settings", "retention=20d"])?;
    b.wait_for_some("the other node has the change", |node| {
        Ok((fetch_status(node)?["settings"]["retention"] == "20d").then_some(()))
    })?;
    a.stop()?;
    std::fs::rename(&data, &latest)?;
    std::fs::rename(&backup, &data)?;

    let mut a = first.clone().serve()?;
    wait_for_not_ready_reason(&mut a, "put back its latest directory")?;
    a.stop()?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&latest, &data)?;
    let a = first.start()?;
    ensure!(fetch_status(&a)?["settings"]["retention"] == "20d");
    Ok(())
}
