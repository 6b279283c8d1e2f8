//! Tests that changes of replicas and voters wait for the quorums on which they depend.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use testkit::node::Node;
use tests::cluster::{fetch_status, node_flags, run_cluster_command};
use tests::faults::stale_directory::copy_dir;
use tests::oracle::Writer;

use super::{
    NodeSite, allocate_node_dirs_and_addresses, start_cluster, wait_for_not_ready_reason,
    write_until_requests_acknowledged,
};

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

fn start_three_founders_and_two_more(dir: &Path) -> Result<(Vec<NodeSite>, Vec<Node>)> {
    let mut sites = allocate_node_dirs_and_addresses(dir, &["a", "b", "c"])?;
    let mut nodes = start_cluster(&sites, FLAGS)?;
    for name in ["d", "e"] {
        let site = sites[0].add_site(name)?;
        let mut node = site.spawn_node(FLAGS)?;
        node.wait_until_ready()?;
        nodes.push(node);
        sites.push(site);
    }
    for node in &mut nodes {
        wait_for_meta_voters(node, 5)?;
    }
    Ok((sites, nodes))
}

#[test]
fn a_stale_node_keeps_its_replicas_until_their_shards_have_a_quorum_without_it() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (sites, mut nodes) = start_three_founders_and_two_more(dir.path())?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    let backup = dir.path().join("backup");
    nodes.remove(1).stop()?;
    copy_dir(&sites[1].data, &backup)?;
    let mut b = sites[1].spawn_node(FLAGS)?;
    b.wait_until_ready()?;
    nodes.remove(1).kill()?;
    write_until_requests_acknowledged(&mut writer, &b.address, 5)?;
    b.kill()?;
    std::fs::remove_dir_all(&sites[1].data)?;
    std::fs::rename(&backup, &sites[1].data)?;

    let mut b = sites[1].spawn_node(FLAGS)?;
    b.wait_for_log("have no quorum without node")?;
    wait_for_not_ready_reason(&mut b, "requires quorums without it")?;

    let _c = sites[2].spawn_node(FLAGS)?;
    b.wait_until_ready()?;
    writer.check_stored_samples(&b).map(drop)
}

#[test]
fn a_stale_sole_voter_waits_if_another_node_stores_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let spawn = |name: &str, extra_flags: &[String]| {
        let builder = Node::builder(&dir.path().join(name));
        builder
            .flags(&node_flags(name, 1, extra_flags))
            .spawn_member()
    };
    let (mut a, address) = spawn("a", &[])?;
    a.wait_until_ready()?;
    let (mut b, _) = spawn("b", &[format!("--cluster.join={address}")])?;
    b.wait_until_ready()?;
    let [data, backup, latest] = ["a", "backup", "latest"].map(|name| dir.path().join(name));
    a.stop()?;
    copy_dir(&data, &backup)?;

    let (mut a, _) = spawn("a", &[])?;
    a.wait_until_ready()?;
    run_cluster_command(&a, &["settings", "retention=20d"])?;
    b.wait_for_some("the other node has the change", |node| {
        Ok((fetch_status(node)?["settings"]["retention"] == "20d").then_some(()))
    })?;
    a.stop()?;
    std::fs::rename(&data, &latest)?;
    std::fs::rename(&backup, &data)?;

    let (mut a, _) = spawn("a", &[])?;
    a.wait_for_http()?;
    wait_for_not_ready_reason(&mut a, "put back its latest directory")?;
    a.stop()?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&latest, &data)?;
    let (mut a, _) = spawn("a", &[])?;
    a.wait_until_ready()?;
    ensure!(fetch_status(&a)?["settings"]["retention"] == "20d");
    Ok(())
}

#[test]
fn voters_change_only_if_a_quorum_of_the_new_ones_responds() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (sites, nodes) = start_three_founders_and_two_more(dir.path())?;
    let mut by_id = Vec::new();
    for (site, node) in sites.iter().zip(nodes) {
        by_id.push((fetch_status(&node)?["node"].to_string(), site, node));
    }
    // Of four nodes, the three with the lowest ids vote.
    by_id.sort_by_key(|(id, ..)| id.clone());
    let mut killed = Vec::new();
    for (_, site, node) in by_id.drain(..2) {
        node.kill()?;
        killed.push(site);
    }
    let drained = by_id[2].1.name;
    for (_, _, node) in &mut by_id {
        node.wait_for_some("two nodes are unreachable", |node| {
            let down = members(node)?
                .into_iter()
                .filter(|it| it["answers"] == false);
            Ok((down.count() == 2).then_some(()))
        })?;
    }
    let path = format!("/api/v1/cluster/drain?node={drained}");
    by_id[0].2.wait_for_some("the drain starts", |node| {
        let (status, _) = node
            .client()
            .fetch_status_and_body("POST", &path, &[], &[])?;
        Ok((status < 300).then_some(()))
    })?;

    testkit::eventually("the leader says why the voters stay", || {
        let notes = by_id
            .iter()
            .map(|(.., node)| Ok(fetch_status(node)?["notes"].to_string()));
        let notes = notes.collect::<Result<String>>()?;
        ensure!(
            notes.contains("the voters of meta group do not change until"),
            "{notes}"
        );
        Ok(())
    })?;
    let survivor = &mut by_id[0].2;
    run_cluster_command(survivor, &["settings", "retention=20d"])?;

    let _restarted =
        (killed.iter().map(|site| site.spawn_node(FLAGS))).collect::<Result<Vec<_>>>()?;
    wait_for_meta_voters(survivor, 3)
}
