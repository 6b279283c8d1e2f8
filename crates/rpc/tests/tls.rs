//! Tests of mutual TLS between nodes: accepted and rejected peers, and certificate renewal under
//! load.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod common;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use common::{EchoService, Node, peer_security_without_tls};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};
use rpc::{Lane, PeerError, Security, Tls, TlsFiles};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A certificate authority and its certificate in PEM.
struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

fn generate_ca() -> Ca {
    build_ca(KeyPair::generate().unwrap(), |_| {})
}

fn build_ca(key: KeyPair, change: fn(&mut CertificateParams)) -> Ca {
    let mut params = CertificateParams::new(Vec::default()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    change(&mut params);
    let pem = params.self_signed(&key).unwrap().pem();
    Ca {
        issuer: Issuer::new(params, key),
        pem,
    }
}

impl Ca {
    /// Returns another certificate for the same name and key.
    fn reissue(&self, change: fn(&mut CertificateParams)) -> Self {
        build_ca(
            KeyPair::from_pem(&self.issuer.key().serialize_pem()).unwrap(),
            change,
        )
    }
}

fn expire(params: &mut CertificateParams) {
    params.not_after = date_time_ymd(2021, 1, 1);
}

fn name_cluster_us(params: &mut CertificateParams) {
    params
        .subject_alt_names
        .push(SanType::DnsName("us".try_into().unwrap()));
}

fn name_only_cluster_us(params: &mut CertificateParams) {
    params.subject_alt_names.clear();
    name_cluster_us(params);
}

/// Writes a certificate for the cluster `eu` with a `change`, its key, and the trusted CAs to `dir`.
fn write_tls_files(dir: &Path, signer: &Ca, trusted: &[&Ca], change: fn(&mut CertificateParams)) {
    let mut params = CertificateParams::new(vec!["eu".to_owned()]).unwrap();
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let cert = params.signed_by(&key, &signer.issuer).unwrap();

    for (file, text) in [
        ("cert.pem", cert.pem()),
        ("key.pem", key.serialize_pem()),
        ("ca.pem", trusted.iter().map(|ca| ca.pem.as_str()).collect()),
    ] {
        // Replace the file atomically, as certificate managers do.
        let new = dir.join(format!("{file}.new"));
        std::fs::write(&new, text).unwrap();
        std::fs::rename(&new, dir.join(file)).unwrap();
    }
}

fn tls_file_paths(dir: &TempDir) -> TlsFiles {
    TlsFiles {
        cert: dir.path().join("cert.pem"),
        key: dir.path().join("key.pem"),
        ca: dir.path().join("ca.pem"),
    }
}

fn load_peer_tls_settings_from_dir(dir: &TempDir, cluster: &str) -> Security {
    Security {
        tls: Some(Tls::from_files(tls_file_paths(dir), cluster).unwrap()),
        ..peer_security_without_tls()
    }
}

/// Starts a node with a new certificate, issued by `signer`.
async fn start_tls_node(id: u64, signer: &Ca, trusted: &[&Ca]) -> (Node, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    write_tls_files(dir.path(), signer, trusted, name_cluster_us);
    let security = load_peer_tls_settings_from_dir(&dir, "eu");
    (Node::start(id, security, EchoService::default()).await, dir)
}

async fn call_peer(client: &Node, server: &Node) -> Result<Bytes, PeerError> {
    client.add_peer(server);
    client
        .peers
        .send_cluster_management_request(server.id(), Bytes::from_static(b"x"), TIMEOUT)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_certificates_of_this_cluster_are_accepted() {
    let cluster_ca = generate_ca();
    let (foreign_ca, renewed_ca, pinned) = (generate_ca(), generate_ca(), generate_ca());
    let expired_ca = renewed_ca.reissue(expire);
    let pinned_leaf = pinned.reissue(|params| params.is_ca = IsCa::ExplicitNoCa);
    let trusted = [&cluster_ca, &expired_ca, &pinned_leaf];
    let (a, _dir) = start_tls_node(1, &cluster_ca, &trusted).await;
    let (b, _dir) = start_tls_node(2, &cluster_ca, &trusted).await;
    assert_eq!(call_peer(&a, &b).await.unwrap(), "1 x");

    for (case, signer, cluster) in [
        ("another CA", &foreign_ca, "eu"),
        ("another cluster of the same CA", &cluster_ca, "us"),
        ("an expired CA", &renewed_ca, "eu"),
        ("a signer that is no CA", &pinned, "eu"),
    ] {
        // Node `c` accepts the certificates of the others, so when it is the client, only the
        // server's check of its certificate can fail.
        let dir = tempfile::tempdir().unwrap();
        let names = if cluster == "us" {
            name_only_cluster_us
        } else {
            name_cluster_us
        };
        write_tls_files(dir.path(), signer, &[&cluster_ca, signer], names);
        let security = load_peer_tls_settings_from_dir(&dir, cluster);
        let c = Node::start(3, security, EchoService::default()).await;
        let as_server = call_peer(&a, &c).await;
        assert!(
            matches!(&as_server, Err(PeerError::Unreachable { reason, .. }) if reason.contains("TLS")),
            "calling {case}: {as_server:?}"
        );
        let as_client = call_peer(&c, &b).await;
        assert!(
            matches!(as_client, Err(PeerError::Unreachable { .. })),
            "called by {case}: {as_client:?}"
        );
    }

    // A plain-text client gets no response from a TLS port, and vice versa.
    let plain = Node::start(4, peer_security_without_tls(), EchoService::default()).await;
    assert!(call_peer(&plain, &b).await.is_err());
    assert!(call_peer(&a, &plain).await.is_err());
    assert_eq!(call_peer(&a, &b).await.unwrap(), "1 x");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_in_transition_uses_plain_text_only_with_peers_without_tls() {
    let (ca, foreign_ca) = (generate_ca(), generate_ca());
    let start_in_transition = async |id, ca: &Ca| {
        let dir = tempfile::tempdir().unwrap();
        write_tls_files(dir.path(), ca, &[ca], |_| {});
        let security = Security {
            is_tls_optional: true,
            ..load_peer_tls_settings_from_dir(&dir, "eu")
        };
        (Node::start(id, security, EchoService::default()).await, dir)
    };
    let plain = Node::start(1, peer_security_without_tls(), EchoService::default()).await;
    let (between, _dir) = start_in_transition(2, &ca).await;
    let (strict, _dir) = start_tls_node(3, &ca, &[&ca]).await;
    let (foreign, _dir) = start_in_transition(4, &foreign_ca).await;

    for (a, b, expected_error) in [
        (&plain, &between, None),
        (&between, &strict, None),
        (&plain, &strict, Some("--cluster.transition=tls")),
        (&between, &foreign, Some("unknown authority")),
    ] {
        for (client, server) in [(a, b), (b, a)] {
            match (call_peer(client, server).await, expected_error) {
                (Ok(_), None) => {}
                (Err(error), Some(text)) if error.to_string().contains(text) => {}
                other => panic!("{} to {}: {other:?}", client.id(), server.id()),
            }
        }
    }
    let warnings = [&plain, &between, &strict].map(|node| node.peers.transition_warnings().len());
    assert_eq!(warnings, [0, 1, 0]);
}

#[test]
fn errors_name_the_invalid_tls_file() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_ca = generate_ca();
    let load = |name: &str| {
        Tls::from_files(tls_file_paths(&dir), name)
            .map(|_| ())
            .unwrap_err()
            .to_string()
    };
    assert!(load("eu").contains("cert.pem"));
    write_tls_files(dir.path(), &cluster_ca, &[&cluster_ca], |_| {});
    Tls::from_files(tls_file_paths(&dir), "eu").unwrap();
    assert!(load("not a DNS name!").contains("must be a DNS name"));

    std::fs::write(
        dir.path().join("key.pem"),
        KeyPair::generate().unwrap().serialize_pem(),
    )
    .unwrap();
    assert!(
        load("eu").contains("cert.pem"),
        "the key belongs to another certificate"
    );
    std::fs::write(dir.path().join("ca.pem"), "nothing").unwrap();
    assert!(load("eu").contains("ca.pem: no certificate"));
}

#[test]
fn a_node_takes_no_certificate_that_its_peers_must_reject() {
    let (ca, foreign_ca) = (generate_ca(), generate_ca());
    let expired_ca = ca.reissue(expire);
    let dir = tempfile::tempdir().unwrap();
    write_tls_files(dir.path(), &ca, &[&ca], |it| {
        it.not_after = date_time_ymd(3000, 1, 1)
    });
    let running = Tls::from_files(tls_file_paths(&dir), "eu").unwrap();

    type Change = fn(&mut CertificateParams);
    let cases: [(&Ca, &Ca, Change, &str); 7] = [
        (&ca, &ca, name_only_cluster_us, "valid for us, not eu"),
        (&foreign_ca, &ca, |_| {}, "unknown authority"),
        (&ca, &expired_ca, |_| {}, "unknown authority"),
        (&ca, &ca, expire, "certificate has expired"),
        (
            &ca,
            &ca,
            |it| it.not_before = date_time_ymd(3000, 1, 1),
            "not yet valid",
        ),
        (
            &ca,
            &ca,
            |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            "key usage",
        ),
        (
            &ca,
            &ca,
            |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            "key usage",
        ),
    ];
    for (signer, trusted, change, reason) in cases {
        write_tls_files(dir.path(), signer, &[trusted], change);
        let at_startup = Tls::from_files(tls_file_paths(&dir), "eu").unwrap_err();
        let on_reload = running.reload_certificates_if_changed().unwrap_err();
        for error in [at_startup, on_reload] {
            assert!(error.reason.contains(reason), "{reason}: {error}");
        }
        assert_eq!(
            running.certificate_expiry(),
            date_time_ymd(3000, 1, 1).unix_timestamp()
        );
    }
}

#[test]
fn a_certificate_expires_with_the_last_ca_that_vouches_for_it() {
    let short = build_ca(KeyPair::generate().unwrap(), |it| {
        it.not_after = date_time_ymd(3000, 1, 1)
    });
    let renewed = short.reissue(|it| it.not_after = date_time_ymd(3100, 1, 1));
    let other = build_ca(KeyPair::generate().unwrap(), |it| {
        it.not_after = date_time_ymd(2900, 1, 1)
    });
    let dir = tempfile::tempdir().unwrap();
    for (trusted, year) in [([&other, &short], 3000), ([&short, &renewed], 3100)] {
        write_tls_files(dir.path(), &short, &trusted, |_| {});
        let tls = Tls::from_files(tls_file_paths(&dir), "eu").unwrap();
        assert_eq!(
            tls.certificate_expiry(),
            date_time_ymd(year, 1, 1).unix_timestamp()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_under_load() {
    let old_ca = generate_ca();
    let new_ca = generate_ca();
    let (a, dir_a) = start_tls_node(1, &old_ca, &[&old_ca]).await;
    let (b, dir_b) = start_tls_node(2, &old_ca, &[&old_ca]).await;
    a.add_peer(&b);

    let peers = Arc::clone(&a.peers);
    let to = b.id();
    let stop = Arc::new(AtomicBool::new(false));
    let load = {
        let stop = Arc::clone(&stop);
        tokio::spawn(async move {
            let mut calls = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                peers
                    .send_raft_message(to, Lane::Data, 1, Bytes::from_static(b"x"), false, TIMEOUT)
                    .await?;
                calls += 1;
            }
            Ok::<_, PeerError>(calls)
        })
    };

    // A partially written file leaves the old certificate in use.
    std::fs::write(dir_a.path().join("cert.pem"), "-----BEGIN CERT").unwrap();
    a.peers
        .send_cluster_management_request_to_address(&b.address, Bytes::new(), TIMEOUT)
        .await
        .expect("the old certificate is still in use");

    // Both nodes switch to a new CA. Open connections stay, and new ones use the new certificates.
    write_tls_files(dir_a.path(), &new_ca, &[&new_ca], |_| {});
    write_tls_files(dir_b.path(), &new_ca, &[&new_ca], |_| {});
    a.peers
        .send_cluster_management_request_to_address(&b.address, Bytes::new(), TIMEOUT)
        .await
        .expect("both use the new certificates");

    // A node that still has a certificate from the old CA is rejected.
    let (c, _dir) = start_tls_node(3, &old_ca, &[&old_ca]).await;
    assert!(call_peer(&c, &b).await.is_err());

    stop.store(true, Ordering::Relaxed);
    let calls = load.await.unwrap().expect("no call failed");
    assert!(calls > 0);
}
