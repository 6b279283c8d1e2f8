//! Peer authentication: secret rotation, expiring certificates, and the secret generated when
//! passwords are configured.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, date_time_ymd};
use testkit::node::Node;
use tests::cluster::{
    CLUSTER_TIMEOUT, fetch_status, poll_healthy, run_cluster_command, shard_leaders,
};
use tests::oracle::Writer;
use tests::remote_write::{self, Series, Version, encode_remote_write_v1};

use super::{describe_cluster, wait_for_not_ready_reason, write_until_requests_acknowledged};

#[test]
fn the_cluster_secret_is_rotated_without_downtime() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = describe_cluster(dir.path(), &[])?;
    let old_secret = "the old secret of the cluster\n";
    let new_secret = "the new secret of the cluster, a longer one\n";
    let secret_file = |name: &str| dir.path().join(format!("secret-{name}"));
    let serve = |name: &str| {
        let flag = format!("--cluster.secret-file={}", secret_file(name).display());
        cluster.member(name).flag(flag).serve()
    };

    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        std::fs::write(secret_file(name), old_secret)?;
        nodes.push(serve(name)?);
    }
    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
    let mut writer = Writer::new(1, 60);
    write_until_requests_acknowledged(&mut writer, &nodes[0].address, 5)?;

    for text in [format!("{old_secret}\n{new_secret}"), new_secret.to_owned()] {
        for (name, node) in ["a", "b", "c"].into_iter().zip(&mut nodes) {
            std::fs::write(secret_file(name), &text)?;
            node.wait_for_log("reloaded the cluster secret file")?;
            write_until_requests_acknowledged(&mut writer, &node.address, 5)?;
        }
    }

    nodes[0].wait_for_some("the cluster is healthy", poll_healthy)?;
    for node in &nodes {
        writer.check_stored_samples(node)?;
    }

    nodes[0].wait_for_some("the closed connections are counted", |node| {
        let metrics = node.http_get("/metrics")?.1;
        let count = (metrics.lines())
            .find_map(|line| line.strip_prefix("isobar_peer_revoked_connections_total "));
        Ok((count.context("the metric")? != "0").then_some(()))
    })?;

    // A node that has only the old secret can no longer connect.
    nodes.remove(2).kill()?;
    std::fs::write(secret_file("c"), old_secret)?;
    let mut c = serve("c")?;
    wait_for_not_ready_reason(&mut c, "waiting for a response from a, b")?;
    wait_for_not_ready_reason(&mut c, "does not know the cluster's secret")?;
    std::fs::write(secret_file("c"), new_secret)?;
    c.wait_until_ready()
}

const DAY: i64 = 86_400;

fn now_seconds() -> i64 {
    SystemClock::new().now_ms() / 1000
}

/// A certificate authority: the issuer, and its own certificate as PEM.
struct CertificateAuthority(Issuer<'static, KeyPair>, String);

impl CertificateAuthority {
    fn new() -> Result<Self> {
        let mut params = CertificateParams::new(Vec::default())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate()?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Self(Issuer::new(params, key), pem))
    }

    /// Writes a certificate for the node `name` that expires in `days` and a half days. Returns the
    /// flags that make a node use it.
    fn write_node_certificate(&self, dir: &Path, name: &str, days: i64) -> Result<Vec<String>> {
        self.write_certificate_until(dir, name, now_seconds() + days * DAY + DAY / 2)
    }

    fn write_certificate_until(&self, dir: &Path, name: &str, expiry: i64) -> Result<Vec<String>> {
        let mut params = CertificateParams::new(vec!["eu".to_owned()])?;
        let not_after = expiry.unsigned_abs();
        params.not_after = date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(not_after);
        let key = KeyPair::generate()?;
        let cert = params.signed_by(&key, &self.0)?.pem();

        let mut flags = Vec::new();
        for (kind, text) in [
            ("key", key.serialize_pem()),
            ("cert", cert),
            ("ca", self.1.clone()),
        ] {
            let file = dir.join(format!("{name}-{kind}.pem"));
            let temp_file = dir.join("new");
            // Replace the file atomically, as certificate renewal tools do.
            std::fs::write(&temp_file, text)?;
            std::fs::rename(temp_file, &file)?;
            flags.push(format!("--cluster.tls.{kind}-file={}", file.display()));
        }
        Ok(flags)
    }
}

#[test]
fn an_expiring_certificate_is_reported_until_it_is_renewed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = describe_cluster(dir.path(), &[])?;
    let authority = CertificateAuthority::new()?;
    let mut nodes = Vec::new();
    for (name, days) in ["a", "b", "c"].into_iter().zip([1000, 12, 1000]) {
        let flags = authority.write_node_certificate(dir.path(), name, days)?;
        nodes.push(cluster.member(name).flags(&flags).serve()?);
    }
    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;

    let warning = "the peer certificate of this node expires on";
    if !nodes[1]
        .read_log()
        .iter()
        .any(|line| line.contains(warning))
    {
        nodes[1].wait_for_log(warning)?;
    }

    let metric = "isobar_peer_certificate_not_after_timestamp_seconds ";
    let (_, metrics) = nodes[1].http_get("/metrics")?;
    let not_after = metrics
        .lines()
        .find_map(|line| line.strip_prefix(metric))
        .context("the expiry metric")?;
    let seconds_left = not_after.parse::<f64>()? - SystemClock::new().now_ms() as f64 / 1e3;
    ensure!(
        (12.0..13.0).contains(&(seconds_left / DAY as f64)),
        "{seconds_left} s are left according to the metric"
    );

    // The cluster status on another node also reports the expiring certificate.
    let status_warning = "the peer certificate of node b expires on";
    let status_contains = |node: &Node, text: &str| {
        Ok(run_cluster_command(node, &["status"])?
            .contains(text)
            .then_some(()))
    };
    nodes[0].wait_for_some("the status names the expiring certificate", |node| {
        status_contains(node, status_warning)
    })?;
    nodes[0].wait_for_some("the status shows the days left", |node| {
        status_contains(node, "in 12 days: replace the certificate files")
    })?;

    authority.write_node_certificate(dir.path(), "b", 1000)?;
    nodes[1].wait_for_log("reloaded the peer certificate files")?;
    nodes[0].wait_for_some("the status shows the renewed certificate", |node| {
        status_contains(node, "it is the first to expire")
    })?;
    ensure!(
        !run_cluster_command(&nodes[0], &["status"])?.contains("replace the certificate files"),
        "the status no longer asks for a replacement"
    );
    Ok(())
}

/// After a peer certificate expires, existing connections stay open and new ones are rejected.
#[test]
fn shards_stay_available_when_a_peer_certificate_expires() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = describe_cluster(dir.path(), &[])?;
    let authority = CertificateAuthority::new()?;
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        let flags = authority.write_node_certificate(dir.path(), name, 1000)?;
        nodes.push(cluster.member(name).flags(&flags).serve()?);
    }
    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;

    let b_id = fetch_status(&nodes[1])?["node"]
        .as_str()
        .context("a node id")?
        .to_owned();
    let b_leads_a_shard = |node: &Node| {
        Ok(shard_leaders(node)?
            .is_some_and(|leader_ids| leader_ids.contains(&b_id))
            .then_some(()))
    };
    nodes[0].wait_for_some("b leads a shard", b_leads_a_shard)?;

    // A node takes no certificate that has expired, so a slow one is offered another.
    let mut expiry = 0;
    nodes[1].wait_for_some("the certificate of b has expired", |node| {
        if now_seconds() <= expiry {
            return Ok(None);
        }
        let loaded = format!("isobar_peer_certificate_not_after_timestamp_seconds {expiry}\n");
        if node.http_get("/metrics")?.1.contains(&loaded) {
            return Ok(Some(()));
        }
        expiry = now_seconds() + 3;
        authority.write_certificate_until(dir.path(), "b", expiry)?;
        Ok(None)
    })?;
    // Peer connections for requests may have been open since startup. Those for large log entries
    // are not open yet, so this large write needs a new connection.
    let now = SystemClock::new().now_ms();
    let series = |n| {
        Series::from_labels(&[("__name__", "large"), ("instance", &format!("{n:0>100}"))])
            .with_float(now, 1.0)
    };
    let body = encode_remote_write_v1(&(0..6000).map(series).collect::<Vec<_>>());
    let response = remote_write::send_write_request(
        &mut nodes[0].client().with_read_timeout(CLUSTER_TIMEOUT),
        Version::V1,
        None,
        &body,
    )?;
    ensure!(
        matches!(response.status, 204 | 503),
        "{} {}",
        response.status,
        response.text
    );
    nodes[0].wait_for_some("other nodes lead all shards", |node| {
        Ok(shard_leaders(node)?
            .is_some_and(|leader_ids| !leader_ids.contains(&b_id))
            .then_some(()))
    })?;

    let mut writer = Writer::new(1, 60);
    for node in [&nodes[0], &nodes[2]] {
        write_until_requests_acknowledged(&mut writer, &node.address, 5)?;
        writer.check_stored_samples(node)?;
    }
    nodes[0].wait_for_some("the status reports the broken connections", |node| {
        Ok(run_cluster_command(node, &["status"])?
            .contains(" cannot reach each other")
            .then_some(()))
    })?;

    authority.write_node_certificate(dir.path(), "b", 1000)?;
    nodes[0].wait_for_some("b leads a shard again", b_leads_a_shard)?;
    write_until_requests_acknowledged(&mut writer, &nodes[1].address, 5)?;
    writer.check_stored_samples(&nodes[1])?;
    Ok(())
}

#[test]
fn a_member_of_another_cluster_logs_that_it_does_not_join() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let builder =
        |name: &str| Node::builder(&dir.path().join(name)).flag("--config.file=/dev/null");
    let (mut a, peers) = builder("a").spawn_member()?;
    a.wait_until_ready()?;
    ensure!(builder("b").start()?.stop()?.0.success());

    let join = format!("--cluster.join={peers}");
    let (mut b, _) = builder("b").flag(join).spawn_member()?;
    let line = b.wait_for_log("stays in the cluster of its data directory")?;
    ensure!(line.contains(&peers), "{line}");
    Ok(())
}

#[test]
fn joining_requires_the_cluster_secret_when_basic_auth_is_enabled() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let web = dir.path().join("web.yml");
    std::fs::write(
        &web,
        format!(
            "basic_auth_users: {{alice: {}}}\n",
            bcrypt::hash("first", 4)?
        ),
    )?;
    let config = "--config.file=/dev/null".to_owned();
    let flags_with_password = [
        config.clone(),
        "--node.name=a".to_owned(),
        format!("--web.config.file={}", web.display()),
    ];
    let (mut a, peers) = Node::builder(&dir.path().join("a"))
        .flags(&flags_with_password)
        .spawn_member()?;
    a.wait_until_ready()?;

    let flags_without_secret = [
        config,
        "--node.name=b".to_owned(),
        format!("--cluster.join={peers}"),
    ];
    let (mut b, _) = Node::builder(&dir.path().join("b"))
        .flags(&flags_without_secret)
        .spawn_member()?;
    b.wait_for_http()?;
    wait_for_not_ready_reason(&mut b, "does not know the cluster's secret")?;
    b.kill()?;

    let secret = format!(
        "--cluster.secret-file={}",
        dir.path().join("a/cluster.secret").display()
    );
    let (mut b, _) = Node::builder(&dir.path().join("b"))
        .flags(&[&flags_without_secret[..], &[secret]].concat())
        .spawn_member()?;
    b.wait_until_ready()?;
    ensure!(
        fetch_status(&b)?["members"]
            .as_array()
            .is_some_and(|members| members.len() == 2),
        "node b has joined"
    );
    Ok(())
}
