//! Tests that replicas wait for memory, and leave a node that has too little.

use anyhow::{Result, ensure};
use testkit::node::Node;
use tests::cluster::{fetch_status, is_healthy_status, run_cluster_command};
use tests::oracle::Writer;

use super::{describe_cluster, write_until_requests_acknowledged};

const NO_MEMORY: &[&str] = &["--ingest.memory-limit=1MiB"];

fn wait_for_status_text(node: &mut Node, text: &str) -> Result<()> {
    node.wait_for_some(text, |node| {
        Ok(fetch_status(node)?.to_string().contains(text).then_some(()))
    })
}

fn replica_count(node: &Node, name: &str) -> Result<Option<u64>> {
    let status = fetch_status(node)?;
    let mut members = status["members"].as_array().into_iter().flatten();
    Ok(members
        .find(|it| it["name"] == name)
        .and_then(|it| it["replicas"].as_u64()))
}

#[test]
fn drains_moves_splits_and_replacements_wait_for_memory_and_a_full_node_is_relieved() -> Result<()>
{
    let dir = tempfile::tempdir()?;
    let (mut nodes, cluster) = describe_cluster(dir.path(), &[])?.start()?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    nodes.remove(2).kill()?;
    std::fs::remove_dir_all(cluster.data_dir("c"))?;
    let mut c = cluster
        .member("c")
        .flags(&[NO_MEMORY[0], "--cluster.replace"])
        .serve()?;
    wait_for_status_text(&mut c, "do not fit within its --ingest.memory-limit")?;
    c.kill()?;
    let mut c = cluster.member("c").flag("--cluster.replace").serve()?;
    c.wait_until_ready()?;

    let mut d = cluster.member("d").flags(NO_MEMORY).serve()?;
    d.wait_until_ready()?;
    let a = &mut nodes[0];
    let wait_until_healthy = |node: &mut Node| {
        node.wait_for_some("the cluster is healthy", |node| {
            Ok(is_healthy_status(&fetch_status(node)?, 4).then_some(()))
        })
    };
    wait_until_healthy(a)?;
    wait_for_status_text(a, "node d runs out of memory first")?;
    let error = run_cluster_command(a, &["move", "1", "c", "d"]).expect_err("d is full");
    ensure!(error.to_string().contains("memory is full"), "{error}");
    let (code, _) =
        (a.client()).fetch_status_and_body("POST", "/api/v1/cluster/drain?node=c", &[], &[])?;
    ensure!(code == 200, "{code}");
    wait_for_status_text(a, "waiting for space")?;
    ensure!(replica_count(a, "d")? == Some(0));

    d.stop()?;
    let mut d = cluster.member("d").serve()?;
    d.wait_until_ready()?;
    run_cluster_command(a, &["drain", "c"])?;
    ensure!(replica_count(a, "d")? == Some(3));

    d.stop()?;
    let mut d = cluster.member("d").flags(NO_MEMORY).serve()?;
    d.wait_until_ready()?;
    wait_until_healthy(a)?;
    run_cluster_command(a, &["settings", "shards=4"])?;
    wait_for_status_text(a, "more memory within --ingest.memory-limit")?;
    run_cluster_command(a, &["settings", "shards=3"])?;
    run_cluster_command(a, &["undrain", "c"])?;
    a.wait_for_some("the full node is relieved", |node| {
        run_cluster_command(node, &["rebalance"])?;
        Ok((replica_count(node, "d")? == Some(0)).then_some(()))
    })?;
    writer.check_stored_samples(a).map(drop)
}
