//! Nodes whose identity or state changed: an outdated data directory, a lost node, a removed one. The
//! submodule covers peer authentication.

#[path = "replace/security.rs"]
mod security;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use tests::cluster::{PATIENCE, command, is_whole, status};
use tests::faults::folders::copy;
use tests::node::{Launch, Node, free_address};
use tests::oracle::Writer;

/// Where a node is: its folder and its peer port stay, whoever runs there.
struct Site {
    name: &'static str,
    data: PathBuf,
    peers: String,
    join: String,
}

/// Places for nodes that find each other.
fn sites(folder: &Path, names: &[&'static str]) -> Result<Vec<Site>> {
    let addresses = names.iter().map(|_| free_address()).collect::<Result<Vec<_>>>()?;
    let join = addresses.join(",");
    let site = |(name, peers): (&&'static str, &String)| Site {
        name,
        data: folder.join(name),
        peers: peers.clone(),
        join: join.clone(),
    };
    Ok(names.iter().zip(&addresses).map(site).collect())
}

impl Site {
    fn spawn(&self, more: &[&str]) -> Result<Node> {
        let (name, join) = (format!("--node.name={}", self.name), format!("--cluster.join={}", self.join));
        let mut flags = vec![
            "--config.file=/dev/null",
            "--cluster.name=eu",
            "--cluster.bootstrap-expect=3",
            "--cluster.shards=3",
            "--web.enable-admin-api",
            &name,
            &join,
        ];
        flags.extend(more);
        let listen = Some(("127.0.0.1:0".to_owned(), self.peers.clone()));
        let mut node = Node::launch(&self.data, &flags, &Launch { listen, ..Launch::default() })?;
        node.wait_for_http()?;
        Ok(node)
    }
}

fn start(sites: &[Site], more: &[&str]) -> Result<Vec<Node>> {
    let mut nodes = sites.iter().map(|site| site.spawn(more)).collect::<Result<Vec<_>>>()?;
    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
    nodes[0].eventually(PATIENCE, "the cluster is whole", is_whole)?;
    Ok(nodes)
}

/// Sends until `count` more rounds are acknowledged; what failed is sent again.
fn send(writer: &mut Writer, address: &str, count: usize) -> Result<()> {
    let enough = writer.acked() + count;
    for _ in 0..1000 {
        if writer.unknown() > 0 {
            writer.retry_unknown(address)?;
        } else if writer.acked() >= enough {
            return Ok(());
        } else {
            // A refusal is remembered by the writer as unknown, and sent again above.
            let _ = writer.send(address);
        }
    }
    anyhow::bail!("{} of {enough} rounds acknowledged", writer.acked())
}

fn waits_for(node: &mut Node, text: &str) -> Result<()> {
    node.eventually(PATIENCE, &format!("its status says {text:?}"), |node| {
        let status = status(node)?;
        Ok(status["waitsFor"].as_str().is_some_and(|waits| waits.contains(text)).then_some(()))
    })?;
    node.eventually(PATIENCE, &format!("its readiness says {text:?}"), |node| {
        let (ready, why) = node.get("/-/ready")?;
        Ok((ready == 503 && why.contains(text)).then_some(()))
    })
}

#[test]
fn a_folder_from_before_is_known_and_loses_nothing() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let sites = sites(folder.path(), &["a", "b", "c"])?;
    let mut nodes = start(&sites, &[])?;
    let mut writer = Writer::new(1, 60);
    send(&mut writer, &nodes[0].address, 5)?;
    let backup = folder.path().join("backup");
    nodes.remove(1).stop()?;
    copy(&sites[1].data, &backup)?;
    let mut b = sites[1].spawn(&[])?;
    b.wait_until_ready()?;
    // What a and b acknowledge while c is away, b forgets; then a goes and c comes.
    nodes.remove(1).kill()?;
    send(&mut writer, &b.address, 30)?;
    b.kill()?;
    nodes.remove(0).kill()?;
    std::fs::remove_dir_all(&sites[1].data)?;
    std::fs::rename(&backup, &sites[1].data)?;
    let (mut b, mut c) = (sites[1].spawn(&[])?, sites[2].spawn(&[])?);
    waits_for(&mut b, "was copied")?;
    let (ready, _) = b.get("/-/ready")?;
    ensure!(ready == 503, "ready: {ready}");
    ensure!(!c.runs()? || c.get("/-/ready")?.0 == 503, "one of three serves nothing");
    let mut a = sites[0].spawn(&[])?;
    b.wait_for("is a stale state of this node")?;
    for node in [&mut a, &mut b, &mut c] {
        node.wait_until_ready()?;
    }
    a.eventually(PATIENCE, "the cluster is whole again", is_whole)?;
    for node in [&a, &b, &c] {
        writer.check(node)?;
    }
    send(&mut writer, &b.address, 5)?;
    // It is one like any other: with a away, its copies count.
    a.kill()?;
    send(&mut writer, &b.address, 5)?;
    writer.check(&c)?;
    Ok(())
}

#[test]
fn a_lost_node_is_replaced_and_never_comes_back() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let sites = sites(folder.path(), &["a", "b", "c"])?;
    let mut nodes = start(&sites, &[])?;
    let mut writer = Writer::new(1, 60);
    send(&mut writer, &nodes[0].address, 5)?;
    let refused = command(&nodes[0], &["replace", "b"]).expect_err("b runs");
    ensure!(refused.to_string().contains("still responds at"), "{refused}");
    nodes.remove(1).kill()?;
    let before = folder.path().join("before");
    std::fs::rename(&sites[1].data, &before)?;
    send(&mut writer, &nodes[0].address, 5)?;
    // With an empty folder it is another node of the same name, until somebody says that the first one is lost.
    let mut b = sites[1].spawn(&[])?;
    waits_for(&mut b, "a node named \"b\" already exists")?;
    command(&nodes[0], &["replace", "b"])?;
    b.wait_until_ready()?;
    nodes[0].eventually(PATIENCE, "the cluster is whole again", is_whole)?;
    writer.check(&b)?;
    b.kill()?;
    // The flag says the same; and what is found again stays out.
    std::fs::remove_dir_all(&sites[1].data)?;
    let mut b = sites[1].spawn(&["--cluster.replace"])?;
    b.wait_until_ready()?;
    nodes[0].eventually(PATIENCE, "the cluster is whole again", is_whole)?;
    let found =
        Site { name: "b", data: before, peers: "127.0.0.1:0".to_owned(), join: sites[0].peers.clone() };
    let mut found = found.spawn(&[])?;
    waits_for(&mut found, "permanently")?;
    ensure!(found.get("/-/ready")?.0 == 503, "it is not ready");
    found.kill()?;
    nodes.remove(0).kill()?;
    send(&mut writer, &b.address, 5)?;
    writer.check(&b)?;
    // Of what is left one can go on alone.
    b.kill()?;
    nodes.remove(0).kill()?;
    let recover = |more: &[&str]| {
        let data = format!("--storage.tsdb.path={}", sites[1].data.display());
        let output = std::process::Command::new(tests::node::binary())
            .args(["cluster", "recover", &data])
            .args(more)
            .output()
            .context("isobar cluster recover")?;
        let told = [output.stdout, output.stderr].concat();
        anyhow::Ok((output.status.success(), String::from_utf8_lossy(&told).into_owned()))
    };
    let (done, told) = recover(&[])?;
    ensure!(!done && told.contains("--accept-data-loss"), "{told}");
    let (done, told) = recover(&["--accept-data-loss"])?;
    ensure!(done && told.contains("node b is now a single-node cluster") && told.contains("a, c"), "{told}");
    let mut b = sites[1].spawn(&[])?;
    b.wait_until_ready()?;
    writer.check(&b)?;
    send(&mut writer, &b.address, 5)?;
    writer.check(&b)?;
    Ok(())
}

#[test]
fn a_removed_node_is_shut_out_and_says_so() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let sites = sites(folder.path(), &["a", "b", "c", "d"])?;
    let nodes = start(&sites[..3], &[])?;
    let mut writer = Writer::new(1, 60);
    send(&mut writer, &nodes[0].address, 5)?;
    let mut d = sites[3].spawn(&[])?;
    d.wait_until_ready()?;
    send(&mut writer, &d.address, 5)?;
    writer.check(&d)?;
    command(&nodes[0], &["remove", "d"])?;
    d.wait_for("no longer participates in its cluster")?;
    waits_for(&mut d, "permanently")?;
    ensure!(d.get("/-/ready")?.0 == 503, "it is not ready");
    ensure!(d.get("/api/v1/query?query=up")?.0 == 503, "it reads nothing");
    ensure!(writer.send(&d.address).is_err() || writer.unknown() > 0, "it writes nothing");
    let drawn = command(&d, &["status"])?;
    ensure!(drawn.contains("was permanently removed"), "{drawn}");
    send(&mut writer, &nodes[0].address, 1)?;
    writer.check(&nodes[1])?;
    Ok(())
}
