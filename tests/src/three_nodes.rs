//! A cluster of three processes on loopback, connected directly without a proxy.

use std::path::Path;

use anyhow::Result;
use testkit::node::Node;

use crate::cluster::poll_healthy;

/// Starts node `name` of a three-node cluster, with its data under `dir` and the additional
/// `flags`. `join` is the peer address of a running node. Returns the node, which is not ready yet,
/// and its peer address.
///
/// # Errors
/// Fails if the node does not start. The error includes its log.
pub fn spawn_node_of_three_node_cluster(
    dir: &Path,
    name: &str,
    join: Option<&str>,
    flags: &[&str],
) -> Result<(Node, String)> {
    let mut args = vec![
        "--cluster.name=eu".to_owned(),
        "--cluster.bootstrap-expect=3".to_owned(),
        format!("--node.name={name}"),
    ];
    if !flags.iter().any(|flag| flag.starts_with("--config.file=")) {
        args.push("--config.file=/dev/null".to_owned());
    }
    args.extend(join.map(|address| format!("--cluster.join={address}")));
    args.extend(flags.iter().map(|flag| (*flag).to_owned()));
    Node::builder(&dir.join(name)).flags(&args).spawn_member()
}

/// Starts nodes `a`, `b` and `c` with `flags`, and waits until all are ready and every shard has a
/// leader and all its replicas. Returns the nodes and the peer address of `a`, the only address
/// that `b` and `c` are started with.
///
/// # Errors
/// Fails if a node does not start or the cluster does not become healthy in time. The error
/// includes the node's log.
pub fn start_cluster(dir: &Path, flags: &[&str]) -> Result<(Vec<Node>, String)> {
    let (first, address) = spawn_node_of_three_node_cluster(dir, "a", None, flags)?;
    let mut nodes = vec![first];
    for name in ["b", "c"] {
        nodes.push(spawn_node_of_three_node_cluster(dir, name, Some(&address), flags)?.0);
    }

    for node in &mut nodes {
        node.wait_until_ready()?;
    }
    nodes[0].wait_for_some("the cluster is healthy", poll_healthy)?;
    Ok((nodes, address))
}
