//! Peer authentication: secret rotation, expiring certificates, and the secret generated when passwords are
//! configured.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use tests::cluster::{PATIENCE, command, is_whole, leaders, spawn, status};
use tests::node::Node;
use tests::oracle::Writer;
use tests::remote_write::{self, Series, Version, body_v1};

use super::{Site, send, sites, waits_for};

#[test]
fn the_secret_is_changed_while_everything_runs() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let sites = sites(folder.path(), &["a", "b", "c"])?;
    let (old, new) = ("the old secret of the cluster\n", "the new secret of the cluster, a longer one\n");
    let file = |site: &Site| folder.path().join(format!("secret-{}", site.name));
    let mut nodes = Vec::new();
    for site in &sites {
        std::fs::write(file(site), old)?;
        nodes.push(site.spawn(&[&format!("--cluster.secret-file={}", file(site).display())])?);
    }
    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
    let mut writer = Writer::new(1, 60);
    send(&mut writer, &nodes[0].address, 5)?;
    for text in [format!("{old}\n{new}"), new.to_owned()] {
        for (site, node) in sites.iter().zip(&mut nodes) {
            std::fs::write(file(site), &text)?;
            node.wait_for("reloaded the cluster secret file")?;
            send(&mut writer, &node.address, 5)?;
        }
    }
    nodes[0].eventually(PATIENCE, "the cluster is whole", is_whole)?;
    for node in &nodes {
        writer.check(node)?;
    }
    // Who has only the old one gets in no more.
    nodes.remove(2).kill()?;
    std::fs::write(file(&sites[2]), old)?;
    let mut c = sites[2].spawn(&[&format!("--cluster.secret-file={}", file(&sites[2]).display())])?;
    waits_for(&mut c, "waiting for a response from a, b")?;
    std::fs::write(file(&sites[2]), new)?;
    c.wait_until_ready()
}

const DAY: i64 = 86_400;

/// Who signs the certificates of a cluster, and its own, PEM.
struct Authority(Issuer<'static, KeyPair>, String);

impl Authority {
    fn new() -> Result<Self> {
        let mut params = CertificateParams::new(Vec::default())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate()?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Self(Issuer::new(params, key), pem))
    }

    /// Gives the node `name` a certificate for so many days and a bit; the flags with which it uses that.
    fn certify(&self, folder: &Path, name: &str, days: i64) -> Result<Vec<String>> {
        let now = SystemClock::new().now_ms() / 1000;
        let mut params = CertificateParams::new(vec!["eu".to_owned()])?;
        let until = (now + days * DAY + DAY / 2).unsigned_abs();
        params.not_after = date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(until);
        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &self.0)?.pem();
        let mut flags = Vec::new();
        for (what, text) in [("key", key.serialize_pem()), ("cert", cert), ("ca", self.1.clone())] {
            let (file, new) = (folder.join(format!("{name}-{what}.pem")), folder.join("new"));
            // Whole or not at all, as those who renew certificates do it.
            std::fs::write(&new, text)?;
            std::fs::rename(new, &file)?;
            flags.push(format!("--cluster.tls.{what}-file={}", file.display()));
        }
        Ok(flags)
    }
}

#[test]
fn a_certificate_that_runs_out_soon_is_told_until_it_is_renewed() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let sites = sites(folder.path(), &["a", "b", "c"])?;
    let authority = Authority::new()?;
    let mut nodes = Vec::new();
    for (site, days) in sites.iter().zip([1000, 12, 1000]) {
        let flags = authority.certify(folder.path(), site.name, days)?;
        nodes.push(site.spawn(&flags.iter().map(String::as_str).collect::<Vec<_>>())?);
    }
    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
    let warning = "the peer certificate of this node expires on";
    if !nodes[1].log().iter().any(|line| line.contains(warning)) {
        nodes[1].wait_for(warning)?;
    }
    let metric = "isobar_peer_certificate_not_after_timestamp_seconds ";
    let (_, metrics) = nodes[1].get("/metrics")?;
    let until = metrics.lines().find_map(|line| line.strip_prefix(metric)).context("its metric")?;
    let left = until.parse::<f64>()? - SystemClock::new().now_ms() as f64 / 1e3;
    ensure!((12.0..13.0).contains(&(left / DAY as f64)), "{left} s are left by its metric");
    // Whoever is asked.
    let told = "the peer certificate of node b expires on";
    let notes = |node: &Node, text: &str| Ok(command(node, &["status"])?.contains(text).then_some(()));
    nodes[0].eventually(PATIENCE, "the status names it", |node| notes(node, told))?;
    nodes[0].eventually(PATIENCE, "it says when", |node| {
        notes(node, "in 12 days: replace the certificate files")
    })?;
    authority.certify(folder.path(), "b", 1000)?;
    nodes[1].wait_for("reloaded the peer certificate files")?;
    nodes[0]
        .eventually(PATIENCE, "nothing is to be done", |node| notes(node, "it is the first to expire"))?;
    ensure!(
        !command(&nodes[0], &["status"])?.contains("replace the certificate files"),
        "nothing is to be done"
    );
    Ok(())
}

/// Connections from before stay, new ones are refused.
#[test]
fn a_certificate_that_has_run_out_stops_no_shard() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let sites = sites(folder.path(), &["a", "b", "c"])?;
    let authority = Authority::new()?;
    let mut nodes = Vec::new();
    for site in &sites {
        let flags = authority.certify(folder.path(), site.name, 1000)?;
        nodes.push(site.spawn(&flags.iter().map(String::as_str).collect::<Vec<_>>())?);
    }
    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
    let b = status(&nodes[1])?["node"].as_str().context("a node id")?.to_owned();
    let leads = |node: &Node| Ok(leaders(node)?.is_some_and(|all| all.contains(&b)).then_some(()));
    nodes[0].eventually(PATIENCE, "b leads a shard", leads)?;
    authority.certify(folder.path(), "b", -1)?;
    nodes[1].wait_for("reloaded the peer certificate files")?;
    // The connections for requests may be open since the start. Those for large entries are not, so this needs a new one.
    let now = SystemClock::new().now_ms();
    let series =
        |n| Series::of(&[("__name__", "large"), ("instance", &format!("{n:0>100}"))]).float(now, 1.0);
    let body = body_v1(&(0..6000).map(series).collect::<Vec<_>>());
    let response =
        remote_write::send(&mut nodes[0].client().with_patience(PATIENCE), Version::V1, None, &body)?;
    ensure!(matches!(response.status, 204 | 503), "{} {}", response.status, response.text);
    nodes[0].eventually(PATIENCE, "others lead", |node| {
        Ok(leaders(node)?.is_some_and(|all| !all.contains(&b)).then_some(()))
    })?;
    let mut writer = Writer::new(1, 60);
    for node in [&nodes[0], &nodes[2]] {
        send(&mut writer, &node.address, 5)?;
        writer.check(node)?;
    }
    nodes[0].eventually(PATIENCE, "it is told", |node| {
        Ok(command(node, &["status"])?.contains(" cannot reach each other").then_some(()))
    })?;
    authority.certify(folder.path(), "b", 1000)?;
    nodes[0].eventually(PATIENCE, "b leads a shard again", leads)?;
    send(&mut writer, &nodes[1].address, 5)?;
    writer.check(&nodes[1])?;
    Ok(())
}

#[test]
fn where_clients_need_passwords_nodes_need_a_secret() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let web = folder.path().join("web.yml");
    std::fs::write(&web, format!("basic_auth_users: {{alice: {}}}\n", bcrypt::hash("first", 4)?))?;
    let config = "--config.file=/dev/null".to_owned();
    let closed = [config.clone(), "--node.name=a".to_owned(), format!("--web.config.file={}", web.display())];
    let (mut a, peers) = spawn(&folder.path().join("a"), &closed)?;
    a.wait_until_ready()?;
    let open = [config, "--node.name=b".to_owned(), format!("--cluster.join={peers}")];
    let (mut b, _) = spawn(&folder.path().join("b"), &open)?;
    b.wait_for_http()?;
    waits_for(&mut b, "does not know the cluster's secret")?;
    b.kill()?;
    let secret = format!("--cluster.secret-file={}", folder.path().join("a/cluster.secret").display());
    let (mut b, _) = spawn(&folder.path().join("b"), &[&open[..], &[secret]].concat())?;
    b.wait_until_ready()?;
    ensure!(status(&b)?["members"].as_array().is_some_and(|all| all.len() == 2), "it has joined");
    Ok(())
}
