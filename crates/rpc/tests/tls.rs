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
    BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, KeyUsagePurpose, date_time_ymd,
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
    let mut params = CertificateParams::new(Vec::default()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    let key = KeyPair::generate().unwrap();
    let pem = params.self_signed(&key).unwrap().pem();
    Ca {
        issuer: Issuer::new(params, key),
        pem,
    }
}

/// Writes a certificate for `name`, its key, and the trusted CA certificate to `dir`.
fn write_tls_files(dir: &Path, signer: &Ca, trusted: &Ca, name: &str, expiry_year: i32) {
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(expiry_year, 1, 1);
    let key = KeyPair::generate().unwrap();
    let cert = params.signed_by(&key, &signer.issuer).unwrap();

    for (file, text) in [
        ("cert.pem", cert.pem()),
        ("key.pem", key.serialize_pem()),
        ("ca.pem", trusted.pem.clone()),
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

fn load_peer_tls_settings_from_dir(dir: &TempDir) -> Security {
    Security {
        tls: Some(Tls::from_files(tls_file_paths(dir), "eu").unwrap()),
        ..peer_security_without_tls()
    }
}

/// Starts a node with a new certificate for `name`, issued by `signer`.
async fn start_tls_node(
    id: u64,
    signer: &Ca,
    trusted: &Ca,
    name: &str,
    expiry_year: i32,
) -> (Node, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    write_tls_files(dir.path(), signer, trusted, name, expiry_year);
    (
        Node::start(
            id,
            load_peer_tls_settings_from_dir(&dir),
            EchoService::default(),
        )
        .await,
        dir,
    )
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
    let foreign_ca = generate_ca();
    let (a, _dir) = start_tls_node(1, &cluster_ca, &cluster_ca, "eu", 4000).await;
    let (b, _dir) = start_tls_node(2, &cluster_ca, &cluster_ca, "eu", 4000).await;
    assert_eq!(call_peer(&a, &b).await.unwrap(), "1 x");

    for (case, signer, name, expiry_year) in [
        ("another CA", &foreign_ca, "eu", 4000),
        ("another cluster of the same CA", &cluster_ca, "us", 4000),
        ("an expired certificate", &cluster_ca, "eu", 2021),
    ] {
        // Node `c` trusts the cluster's CA, so when it is the client, only the server's check of
        // its certificate can fail.
        let (c, _dir) = start_tls_node(3, signer, &cluster_ca, name, expiry_year).await;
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
    write_tls_files(dir.path(), &cluster_ca, &cluster_ca, "eu", 4000);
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
    assert!(load("eu").contains("ca.pem: it holds no certificate"));
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_under_load() {
    let old_ca = generate_ca();
    let new_ca = generate_ca();
    let (a, dir_a) = start_tls_node(1, &old_ca, &old_ca, "eu", 4000).await;
    let (b, dir_b) = start_tls_node(2, &old_ca, &old_ca, "eu", 4000).await;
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
    write_tls_files(dir_a.path(), &new_ca, &new_ca, "eu", 4000);
    write_tls_files(dir_b.path(), &new_ca, &new_ca, "eu", 4000);
    a.peers
        .send_cluster_management_request_to_address(&b.address, Bytes::new(), TIMEOUT)
        .await
        .expect("both use the new certificates");

    // A node that still has a certificate from the old CA is rejected.
    let (c, _dir) = start_tls_node(3, &old_ca, &old_ca, "eu", 4000).await;
    assert!(call_peer(&c, &b).await.is_err());

    stop.store(true, Ordering::Relaxed);
    let calls = load.await.unwrap().expect("no call failed");
    assert!(calls > 0);
}
