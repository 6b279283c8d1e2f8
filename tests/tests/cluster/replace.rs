//! Tests of nodes whose identity or state changed: a stale data directory, a lost node and a
//! removed node. The `security` submodule covers peer authentication.

mod memory;
mod quorums;
mod salvage;
mod security;
mod slow_disks;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use testkit::node::{Node, free_loopback_address};
use tests::cluster::{fetch_status, poll_healthy, run_cluster_command};
use tests::faults::stale_directory::copy_dir;
use tests::oracle::Writer;

/// The location of a node: a data directory and a peer address that successive processes reuse.
struct NodeSite {
    name: &'static str,
    data: PathBuf,
    peer_address: String,
    join: String,
}

/// Creates a data directory path and a peer address for each node name. Every node joins the peer
/// addresses of all nodes.
fn allocate_node_dirs_and_addresses(dir: &Path, names: &[&'static str]) -> Result<Vec<NodeSite>> {
    let addresses = names
        .iter()
        .map(|_| free_loopback_address())
        .collect::<Result<Vec<_>>>()?;
    let join = addresses.join(",");
    let site = |(name, peer_address): (&&'static str, &String)| NodeSite {
        name,
        data: dir.join(name),
        peer_address: peer_address.clone(),
        join: join.clone(),
    };
    Ok(names.iter().zip(&addresses).map(site).collect())
}

impl NodeSite {
    /// Returns the site of a further node, which joins the same addresses.
    fn add_site(&self, name: &'static str) -> Result<Self> {
        Ok(Self {
            name,
            data: self.data.with_file_name(name),
            peer_address: free_loopback_address()?,
            join: self.join.clone(),
        })
    }

    fn spawn_node(&self, extra_flags: &[&str]) -> Result<Node> {
        let name = format!("--node.name={}", self.name);
        let join = format!("--cluster.join={}", self.join);
        let mut flags = vec![
            "--cluster.name=eu",
            "--cluster.bootstrap-expect=3",
            "--cluster.shards=3",
            "--web.enable-admin-api",
            &name,
            &join,
        ];
        if !extra_flags.iter().any(|it| it.starts_with("--config.file")) {
            flags.push("--config.file=/dev/null");
        }
        flags.extend(extra_flags);

        let mut node = Node::builder(&self.data)
            .flags(&flags)
            .peer_address(&self.peer_address)
            .spawn()?;
        node.wait_for_http()?;
        Ok(node)
    }
}

fn start_cluster(sites: &[NodeSite], extra_flags: &[&str]) -> Result<Vec<Node>> {
    let mut nodes = sites
        .iter()
        .map(|site| site.spawn_node(extra_flags))
        .collect::<Result<Vec<_>>>()?;
    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
    nodes[0].wait_for_some("the cluster is healthy", poll_healthy)?;
    Ok(nodes)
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
    let sites = allocate_node_dirs_and_addresses(dir.path(), &["a", "b", "c"])?;
    let mut nodes = start_cluster(&sites, &[])?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    let backup = dir.path().join("backup");
    nodes.remove(1).stop()?;
    copy_dir(&sites[1].data, &backup)?;
    // Node `c` must not see the restart, or it could tell that the backup is stale.
    nodes.remove(1).kill()?;
    let mut b = sites[1].spawn_node(&[])?;
    b.wait_until_ready()?;

    // Nodes `a` and `b` acknowledge writes while `c` is down. Then `b` reverts to its backup, `a`
    // stops, and `c` restarts.
    write_until_requests_acknowledged(&mut writer, &b.address, 30)?;
    b.kill()?;
    nodes.remove(0).kill()?;
    std::fs::remove_dir_all(&sites[1].data)?;
    std::fs::rename(&backup, &sites[1].data)?;

    let mut b = sites[1].spawn_node(&[])?;
    let mut c = sites[2].spawn_node(&[])?;
    wait_for_not_ready_reason(&mut b, "was copied")?;
    let (ready, _) = b.http_get("/-/ready")?;
    ensure!(ready == 503, "ready: {ready}");
    ensure!(
        !c.is_running()? || c.http_get("/-/ready")?.0 == 503,
        "one node of three must not be ready"
    );

    let mut a = sites[0].spawn_node(&[])?;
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
    let sites = allocate_node_dirs_and_addresses(dir.path(), &["a", "b", "c"])?;
    let mut nodes = start_cluster(&sites, &[])?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    let error = run_cluster_command(&nodes[0], &["replace", "b"]).expect_err("b is running");
    ensure!(error.to_string().contains("still responds at"), "{error}");
    nodes.remove(1).kill()?;
    let old_data = dir.path().join("before");
    std::fs::rename(&sites[1].data, &old_data)?;
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    // A node that starts with an empty data directory counts as a different node with the same
    // name, until an operator declares the original node lost.
    let mut b = sites[1].spawn_node(&[])?;
    wait_for_not_ready_reason(&mut b, "a node named \"b\" already exists")?;
    run_cluster_command(&nodes[0], &["replace", "b"])?;
    b.wait_until_ready()?;
    nodes[0].wait_for_some("the cluster is healthy again", poll_healthy)?;
    writer.check_stored_samples(&b)?;
    b.kill()?;

    // `--cluster.replace` has the same effect as `isobar cluster replace`. A node with the old data
    // directory cannot rejoin.
    std::fs::remove_dir_all(&sites[1].data)?;
    let mut b = sites[1].spawn_node(&["--cluster.replace"])?;
    b.wait_until_ready()?;
    nodes[0].wait_for_some("the cluster is healthy again", poll_healthy)?;

    let old_node = NodeSite {
        name: "b",
        data: old_data,
        peer_address: "127.0.0.1:0".to_owned(),
        join: sites[0].peer_address.clone(),
    };
    let mut old_node = old_node.spawn_node(&[])?;
    wait_for_not_ready_reason(&mut old_node, "permanently")?;
    ensure!(
        old_node.http_get("/-/ready")?.0 == 503,
        "the replaced node is not ready"
    );
    old_node.kill()?;

    nodes.remove(0).kill()?;
    write_until_requests_acknowledged(&mut writer, &b.address, 5)?;
    writer.check_stored_samples(&b)?;

    // One surviving node can be recovered as a single-node cluster.
    b.kill()?;
    nodes.remove(0).kill()?;
    let recover = |extra_flags: &[&str]| {
        let data = format!("--storage.tsdb.path={}", sites[1].data.display());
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

    let mut b = sites[1].spawn_node(&[])?;
    b.wait_until_ready()?;
    writer.check_stored_samples(&b)?;
    write_until_requests_acknowledged(&mut writer, &b.address, 5)?;
    writer.check_stored_samples(&b)?;
    Ok(())
}

#[test]
fn a_removed_node_rejects_requests_and_reports_its_removal() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let sites = allocate_node_dirs_and_addresses(dir.path(), &["a", "b", "c"])?;
    let nodes = start_cluster(&sites, &[])?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    let mut d = sites[0].add_site("d")?.spawn_node(&[])?;
    d.wait_until_ready()?;
    write_until_requests_acknowledged(&mut writer, &d.address, 5)?;
    writer.check_stored_samples(&d)?;

    run_cluster_command(&nodes[0], &["remove", "d"])?;
    d.wait_for_log("no longer participates in its cluster")?;
    wait_for_not_ready_reason(&mut d, "permanently")?;
    ensure!(
        d.http_get("/-/ready")?.0 == 503,
        "the removed node is not ready"
    );
    ensure!(
        d.http_get("/api/v1/query?query=up")?.0 == 503,
        "the removed node rejects queries"
    );
    ensure!(
        writer.send_next_write(&d.address).is_err() || writer.unknown_outcome_write_count() > 0,
        "the removed node rejects writes"
    );
    let status_output = run_cluster_command(&d, &["status"])?;
    ensure!(
        status_output.contains("was permanently removed"),
        "{status_output}"
    );

    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 1)?;
    writer.check_stored_samples(&nodes[1])?;
    Ok(())
}
