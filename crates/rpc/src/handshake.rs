//! The handshake: four messages before any HTTP/2, which identify both nodes and prove that they
//! know the secret.
//!
//! ```text
//! client                                             server
//!   hello: version, lane, cluster, node, nonce  ───►   rejects a newer version, another cluster
//!   ◄─── challenge: version, cluster, node, nonce
//!   proof: HMAC(secret, "caller", hello, challenge) ─► compares in constant time
//!   ◄─── welcome: HMAC(secret, "answerer", hello, challenge)
//! ```
//!
//! During secret rotation a node has two secrets. The client sends a proof for each, and the server
//! responds with a proof for a secret that both share.
//!
//! A node without a secret uses the empty one, which proves nothing. Each side then checks that the
//! other is a process of its own user.
//!
//! Any response may instead be a rejection with its reason. The secret itself is never sent, and
//! since both sides choose a nonce, a proof cannot be replayed on another connection. The client
//! sends its proof first, so an unauthenticated client gets no material for guessing the secret.
//! Each message is a 2-byte length and at most 1 KiB; all numbers are big-endian. The magic, the
//! version field and the format of a rejection are the same in all versions.

use std::io;
use std::time::Duration;

use aws_lc_rs::{hmac, rand};
use model::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::identity::{Identity, Lane, WIRE_VERSION};
use crate::secret::{Key, MAX_SECRETS, Secret, SecretId};

const MAGIC: &[u8; 8] = b"isobarpr";
const NONCE_LEN: usize = 32;
const PROOF_LEN: usize = 32;
const MAX_MESSAGE_LEN: usize = 1024;

/// Marks the rejection of a node whose cluster has the same name, but another id.
pub(crate) const TWO_CLUSTERS: &str = "two clusters that are both named";

const STATUS_OK: u8 = 0;
const STATUS_REJECTED: u8 = 1;

/// Checks that the other end of the connection belongs to this process's user.
pub(crate) trait SameUserCheck: FnOnce() -> Result<(), String> {}

impl<F: FnOnce() -> Result<(), String>> SameUserCheck for F {}

/// The reason why a handshake failed.
#[derive(Debug)]
pub(crate) enum HandshakeError {
    /// The connection broke during the handshake.
    Io(io::Error),
    /// A handshake check failed. The server also sends this reason to the client.
    Rejected(String),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Performs the client side of the handshake. Returns the server's identity, and the secret that it
/// knows. `version` is [`WIRE_VERSION`] except in tests.
pub(crate) async fn client_handshake<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    local: &Identity,
    secret: &Secret,
    lane: Lane,
    version: u16,
    response_timeout: Duration,
    check_same_user: impl SameUserCheck,
) -> Result<(Identity, SecretId), HandshakeError> {
    let hello = build_handshake_hello(local, lane, version)?;
    send_handshake_message(stream, &hello).await?;

    let challenge =
        with_connect_timeout(response_timeout, receive_handshake_response(stream)).await?;
    let (peer_version, peer) = parse_handshake_challenge(&challenge)
        .ok_or_else(|| handshake_rejection_error("failed to decode its challenge"))?;
    check_peer_protocol_version_and_cluster(local, peer_version, &peer)?;

    let keys = secret.valid_keys();
    let proofs: Vec<u8> = keys
        .iter()
        .flat_map(|key| {
            compute_handshake_hmac(key, b"caller", &hello, &challenge)
                .as_ref()
                .to_vec()
        })
        .collect();
    send_handshake_message(stream, &proofs).await?;

    let welcome =
        with_connect_timeout(response_timeout, receive_handshake_response(stream)).await?;
    let key =
        find_secret_that_verifies_handshake_hmac(&keys, b"answerer", &hello, &challenge, &welcome);
    let key = key.ok_or_else(|| {
        handshake_rejection_error("it does not know the cluster's secret (--cluster.secret-file)")
    })?;
    if key.is_empty() {
        check_same_user().map_err(handshake_rejection_error)?;
    }
    Ok((peer, key.id))
}

/// Runs one step of connecting to a peer, and fails after `timeout`.
pub(crate) async fn with_connect_timeout<T, E: From<io::Error>>(
    timeout: Duration,
    step: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    tokio::time::timeout(timeout, step).await.map_err(|_| {
        io::Error::new(
            io::ErrorKind::TimedOut,
            format!("no connection within {timeout:?}"),
        )
    })?
}

/// A client that has completed the handshake: its node identity, the class of traffic (lane) that
/// it requested, and the id of the cluster secret that it authenticated with.
pub(crate) type AcceptedPeer = (Identity, Lane, SecretId);

/// Performs the server side of the handshake. If the client is rejected, sends it the reason.
pub(crate) async fn server_handshake<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    local: &Identity,
    secret: &Secret,
    check_same_user: impl SameUserCheck,
) -> Result<AcceptedPeer, HandshakeError> {
    let result = authenticate_client(stream, local, secret, check_same_user).await;
    if let Err(HandshakeError::Rejected(reason)) = &result {
        send_rejection(stream, reason).await;
    }
    result
}

/// Tells a client why it is rejected, and closes the connection.
pub(crate) async fn send_rejection<S: AsyncWrite + Unpin>(stream: &mut S, reason: &str) {
    let mut message = vec![STATUS_REJECTED];
    message
        .extend_from_slice(&reason.as_bytes()[..reason.floor_char_boundary(MAX_MESSAGE_LEN - 1)]);
    // Ignore errors while sending the rejection: the client may have disconnected already, and is
    // rejected either way.
    let _ = send_handshake_message(stream, &message).await;
    let _ = stream.shutdown().await;
}

async fn authenticate_client<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    local: &Identity,
    secret: &Secret,
    check_same_user: impl SameUserCheck,
) -> Result<AcceptedPeer, HandshakeError> {
    let hello = receive_handshake_message(stream).await?;
    let (version, lane, peer) = parse_handshake_hello(&hello)
        .ok_or_else(|| handshake_rejection_error("this port is for nodes of an Isobar cluster"))?;
    check_peer_protocol_version_and_cluster(local, version, &peer)?;
    let (Some(lane), true) = (lane, peer.node.0 != 0) else {
        return Err(handshake_rejection_error(
            "the handshake names no node or an unknown kind of traffic",
        ));
    };

    let challenge = build_handshake_challenge(local)?;
    let mut message = vec![STATUS_OK];
    message.extend_from_slice(&challenge);
    send_handshake_message(stream, &message).await?;

    let proofs = receive_handshake_message(stream).await?;
    let keys = secret.valid_keys();
    let Some(key) =
        find_secret_that_verifies_handshake_hmac(&keys, b"caller", &hello, &challenge, &proofs)
    else {
        return Err(handshake_rejection_error(
            "the caller does not know the cluster's secret (--cluster.secret-file)",
        ));
    };
    if key.is_empty() {
        check_same_user().map_err(handshake_rejection_error)?;
    }

    let mut message = vec![STATUS_OK];
    message
        .extend_from_slice(compute_handshake_hmac(key, b"answerer", &hello, &challenge).as_ref());
    send_handshake_message(stream, &message).await?;
    Ok((peer, lane, key.id))
}

fn handshake_rejection_error(reason: impl Into<String>) -> HandshakeError {
    HandshakeError::Rejected(reason.into())
}

/// Checks the peer's wire version, cluster name and cluster id. None of these checks needs the
/// secret.
fn check_peer_protocol_version_and_cluster(
    local: &Identity,
    version: u16,
    peer: &Identity,
) -> Result<(), HandshakeError> {
    if version > WIRE_VERSION {
        return Err(handshake_rejection_error(format!(
            "node {} uses peer protocol version {version}, node {} supports up to {WIRE_VERSION}: upgrade that node first",
            peer.node, local.node
        )));
    }
    if version == 0 {
        return Err(handshake_rejection_error(
            "peer protocol version 0 does not exist",
        ));
    }

    if peer.cluster_name != local.cluster_name {
        return Err(handshake_rejection_error(format!(
            "node {} belongs to cluster {:?}, node {} to cluster {:?} (--cluster.name)",
            peer.node, peer.cluster_name, local.node, local.cluster_name
        )));
    }
    if peer.cluster_id != local.cluster_id && peer.cluster_id != 0 && local.cluster_id != 0 {
        return Err(handshake_rejection_error(format!(
            "nodes {} and {} belong to {TWO_CLUSTERS} {:?} (ids {:016x} and {:016x})",
            peer.node, local.node, local.cluster_name, peer.cluster_id, local.cluster_id
        )));
    }
    Ok(())
}

fn random_nonce() -> Result<[u8; NONCE_LEN], HandshakeError> {
    let mut nonce = [0; NONCE_LEN];
    rand::fill(&mut nonce)
        .map_err(|_| io::Error::other("failed to get random numbers from the system"))?;
    Ok(nonce)
}

fn build_handshake_hello(
    local: &Identity,
    lane: Lane,
    version: u16,
) -> Result<Vec<u8>, HandshakeError> {
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&version.to_be_bytes());
    out.push(lane.to_number());
    encode_node_identity(&mut out, local);
    out.extend_from_slice(&random_nonce()?);
    Ok(out)
}

fn build_handshake_challenge(local: &Identity) -> Result<Vec<u8>, HandshakeError> {
    let mut out = WIRE_VERSION.to_be_bytes().to_vec();
    encode_node_identity(&mut out, local);
    out.extend_from_slice(&random_nonce()?);
    Ok(out)
}

fn encode_node_identity(out: &mut Vec<u8>, identity: &Identity) {
    out.extend_from_slice(&identity.cluster_id.to_be_bytes());
    out.extend_from_slice(&identity.node.0.to_be_bytes());
    let name = identity.cluster_name.as_bytes();
    let name = &name[..name.len().min(255)];
    out.push(name.len() as u8);
    out.extend_from_slice(name);
}

/// Parses the client's first handshake message into its protocol version, class of traffic (lane)
/// and node identity. A newer version may have a different format, in which case only the version
/// is meaningful.
fn parse_handshake_hello(bytes: &[u8]) -> Option<(u16, Option<Lane>, Identity)> {
    let rest = bytes.strip_prefix(MAGIC)?;
    let (version, rest) = rest.split_first_chunk()?;
    let version = u16::from_be_bytes(*version);
    let parsed = || {
        let (&lane, rest) = rest.split_first()?;
        Some((Lane::from_number(lane), parse_node_identity(rest)?))
    };
    match parsed() {
        Some((lane, identity)) => Some((version, lane, identity)),
        None if version > WIRE_VERSION => Some((version, None, placeholder_node_identity())),
        None => None,
    }
}

fn parse_handshake_challenge(bytes: &[u8]) -> Option<(u16, Identity)> {
    let (version, rest) = bytes.split_first_chunk()?;
    let version = u16::from_be_bytes(*version);
    match parse_node_identity(rest) {
        Some(identity) => Some((version, identity)),
        None if version > WIRE_VERSION => Some((version, placeholder_node_identity())),
        None => None,
    }
}

fn placeholder_node_identity() -> Identity {
    Identity {
        cluster_name: String::new(),
        cluster_id: 0,
        node: NodeId(0),
    }
}

fn parse_node_identity(bytes: &[u8]) -> Option<Identity> {
    let (cluster_id, rest) = bytes.split_first_chunk()?;
    let (node, rest) = rest.split_first_chunk()?;
    let (&len, rest) = rest.split_first()?;
    let (name, nonce) = rest.split_at_checked(len.into())?;
    (nonce.len() == NONCE_LEN).then_some(())?;
    Some(Identity {
        cluster_name: std::str::from_utf8(name).ok()?.to_owned(),
        cluster_id: u64::from_be_bytes(*cluster_id),
        node: NodeId(u64::from_be_bytes(*node)),
    })
}

/// Builds the input of the HMAC. Each part is length-prefixed, so that different handshakes never
/// sign the same bytes.
fn build_handshake_hmac_input(role: &[u8], hello: &[u8], challenge: &[u8]) -> Vec<u8> {
    let mut text = b"isobar peer ".to_vec();
    for part in [role, hello, challenge] {
        text.extend_from_slice(&(part.len() as u64).to_be_bytes());
        text.extend_from_slice(part);
    }
    text
}

fn compute_handshake_hmac(key: &Key, role: &[u8], hello: &[u8], challenge: &[u8]) -> hmac::Tag {
    hmac::sign(
        &key.hmac,
        &build_handshake_hmac_input(role, hello, challenge),
    )
}

/// Returns the cluster secret key that verifies one of the handshake HMACs in `proofs`, if any.
fn find_secret_that_verifies_handshake_hmac<'a>(
    keys: &'a [Key],
    role: &[u8],
    hello: &[u8],
    challenge: &[u8],
    proofs: &[u8],
) -> Option<&'a Key> {
    let (proofs, rest) = proofs.as_chunks::<PROOF_LEN>();
    if !rest.is_empty() || proofs.len() > MAX_SECRETS {
        return None;
    }
    let text = build_handshake_hmac_input(role, hello, challenge);
    keys.iter().find(|key| {
        proofs
            .iter()
            .any(|proof| hmac::verify(&key.hmac, &text, proof).is_ok())
    })
}

async fn send_handshake_message<S: AsyncWrite + Unpin>(
    stream: &mut S,
    message: &[u8],
) -> io::Result<()> {
    let len = u16::try_from(message.len())
        .map_err(|_| io::Error::other("a handshake message is too long"))?;
    let mut bytes = len.to_be_bytes().to_vec();
    bytes.extend_from_slice(message);
    stream.write_all(&bytes).await?;
    stream.flush().await
}

async fn receive_handshake_message<S: AsyncRead + Unpin>(
    stream: &mut S,
) -> Result<Vec<u8>, HandshakeError> {
    let len = usize::from(stream.read_u16().await?);
    if len > MAX_MESSAGE_LEN {
        return Err(handshake_rejection_error(
            "this port is for nodes of an Isobar cluster",
        ));
    }
    let mut message = vec![0; len];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Receives a response from the server and strips its status byte. Returns an error for a
/// rejection.
async fn receive_handshake_response<S: AsyncRead + Unpin>(
    stream: &mut S,
) -> Result<Vec<u8>, HandshakeError> {
    let mut message = receive_handshake_message(stream).await?;
    match message.first() {
        Some(&STATUS_OK) => {
            message.remove(0);
            Ok(message)
        }
        Some(&STATUS_REJECTED) => Err(handshake_rejection_error(format!(
            "rejected: {}",
            String::from_utf8_lossy(&message[1..])
        ))),
        _ => Err(handshake_rejection_error("it is not an Isobar node")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = testkit::HANG_TIMEOUT;

    fn test_node_identity(cluster: &str, cluster_id: u64, node: u64) -> Identity {
        Identity {
            cluster_name: cluster.into(),
            cluster_id,
            node: NodeId(node),
        }
    }

    fn test_cluster_secret(text: &str) -> Secret {
        Secret::new(text.as_bytes()).unwrap()
    }

    fn other_user() -> Result<(), String> {
        Err("another user".to_owned())
    }

    /// Runs a handshake in memory. Returns the results of the client and the server.
    async fn run_handshake(
        client: (&Identity, &Secret, u16),
        server: (&Identity, &Secret),
    ) -> (Result<Identity, String>, Result<(Identity, Lane), String>) {
        let (mut a, mut b) = tokio::io::duplex(4096);
        let error_text = |error: HandshakeError| match error {
            HandshakeError::Io(error) => error.to_string(),
            HandshakeError::Rejected(reason) => reason,
        };

        let client_side = async {
            let result = client_handshake(
                &mut a,
                client.0,
                client.1,
                Lane::Data,
                client.2,
                TIMEOUT,
                other_user,
            )
            .await;
            drop(a);
            result.map(|(peer, _)| peer).map_err(error_text)
        };
        let server_side = async {
            let result = server_handshake(&mut b, server.0, server.1, other_user).await;
            drop(b);
            result
                .map(|(peer, lane, _)| (peer, lane))
                .map_err(error_text)
        };

        tokio::join!(client_side, server_side)
    }

    /// Runs the client's handshake over a link on which each response takes `round_trip`.
    async fn run_delayed_handshake(round_trip: Duration) -> Result<Identity, HandshakeError> {
        let a = test_node_identity("eu", 7, 1);
        let b = test_node_identity("eu", 7, 2);
        let secret = test_cluster_secret("a secret of 16+ bytes");
        let (mut client, mut to_client) = tokio::io::duplex(4096);
        let (mut server, mut to_server) = tokio::io::duplex(4096);
        let link = async {
            for _ in 0..2 {
                let request = receive_handshake_message(&mut to_client).await.unwrap();
                send_handshake_message(&mut to_server, &request)
                    .await
                    .unwrap();
                let response = receive_handshake_message(&mut to_server).await.unwrap();
                tokio::time::sleep(round_trip).await;
                send_handshake_message(&mut to_client, &response)
                    .await
                    .unwrap();
            }
            std::future::pending::<()>().await;
        };
        let other_side =
            async { tokio::join!(link, server_handshake(&mut server, &b, &secret, other_user)) };
        let connecting = client_handshake(
            &mut client,
            &a,
            &secret,
            Lane::Data,
            WIRE_VERSION,
            TIMEOUT,
            other_user,
        );
        tokio::select! {
            result = connecting => result.map(|(peer, _)| peer),
            _ = other_side => unreachable!("the link stays open"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_applies_to_each_round_trip_of_the_handshake() {
        let peer = run_delayed_handshake(TIMEOUT * 9 / 10).await.unwrap();
        assert_eq!(peer.node, NodeId(2));

        let error = run_delayed_handshake(TIMEOUT * 11 / 10).await.unwrap_err();
        assert!(
            matches!(&error, HandshakeError::Io(error) if error.kind() == io::ErrorKind::TimedOut),
            "{error:?}"
        );
    }

    #[tokio::test]
    async fn nodes_of_the_same_cluster_complete_the_handshake() {
        let a = test_node_identity("eu", 0, 1);
        let b = test_node_identity("eu", 9, 2);
        let s = test_cluster_secret("a secret of 16+ bytes");
        let (client_result, server_result) = run_handshake((&a, &s, WIRE_VERSION), (&b, &s)).await;
        assert_eq!(client_result, Ok(b));
        assert_eq!(server_result, Ok((a, Lane::Data)));
    }

    #[tokio::test]
    async fn peer_handshake_rejects_an_invalid_client_with_the_reason() {
        let eu = test_node_identity("eu", 7, 1);
        let s = test_cluster_secret("a secret of 16+ bytes");
        let wrong = test_cluster_secret("another secret, also long");
        let cases = [
            (
                test_node_identity("us", 0, 2),
                &s,
                WIRE_VERSION,
                "cluster \"us\"",
            ),
            (
                test_node_identity("eu", 8, 2),
                &s,
                WIRE_VERSION,
                "two clusters that are both named",
            ),
            (
                test_node_identity("eu", 7, 2),
                &wrong,
                WIRE_VERSION,
                "does not know the cluster's secret",
            ),
            (
                test_node_identity("eu", 7, 2),
                &s,
                WIRE_VERSION + 1,
                "upgrade that node first",
            ),
            (test_node_identity("eu", 7, 2), &s, 0, "version 0"),
            (
                test_node_identity("eu", 7, 0),
                &s,
                WIRE_VERSION,
                "names no node",
            ),
        ];

        for (caller, secret, version, reason) in cases {
            let (client_result, server_result) =
                run_handshake((&caller, secret, version), (&eu, &s)).await;
            assert!(
                client_result
                    .as_ref()
                    .is_err_and(|text| text.contains(reason)),
                "{client_result:?}"
            );
            assert!(
                server_result
                    .as_ref()
                    .is_err_and(|text| text.contains(reason)),
                "{server_result:?}"
            );
        }
    }

    #[tokio::test]
    async fn without_a_secret_each_side_checks_the_user_of_the_other() {
        let (a, b) = (
            test_node_identity("eu", 7, 1),
            test_node_identity("eu", 7, 2),
        );
        let none = Secret::same_user();
        let check = |is_same: bool| move || if is_same { Ok(()) } else { other_user() };
        for (by_client, by_server) in [(true, true), (true, false), (false, true)] {
            let (mut near, mut far) = tokio::io::duplex(4096);
            let (client, server) = tokio::join!(
                client_handshake(
                    &mut near,
                    &a,
                    &none,
                    Lane::Data,
                    WIRE_VERSION,
                    TIMEOUT,
                    check(by_client)
                ),
                server_handshake(&mut far, &b, &none, check(by_server))
            );
            assert_eq!(
                (client.is_ok(), server.is_ok()),
                (by_client && by_server, by_server)
            );
        }
    }

    #[tokio::test]
    async fn secret_can_be_rotated_node_by_node() {
        let a = test_node_identity("eu", 7, 1);
        let b = test_node_identity("eu", 7, 2);
        let [old, new, both, reversed] = [
            "the old secret, 16+ bytes",
            "the new secret, 16+ bytes",
            "the old secret, 16+ bytes\n\nthe new secret, 16+ bytes",
            "the new secret, 16+ bytes\n\nthe old secret, 16+ bytes",
        ]
        .map(test_cluster_secret);

        for (first, second, succeeds) in [
            (&old, &both, true),
            (&both, &reversed, true),
            (&both, &new, true),
            (&reversed, &old, true),
            (&old, &new, false),
        ] {
            for (client, server) in [(first, second), (second, first)] {
                let (client_result, server_result) =
                    run_handshake((&a, client, WIRE_VERSION), (&b, server)).await;
                assert_eq!(
                    (client_result.is_ok(), server_result.is_ok()),
                    (succeeds, succeeds),
                    "{client_result:?} {server_result:?}"
                );
            }
        }
    }

    #[tokio::test]
    async fn peer_handshake_rejects_a_server_without_the_cluster_secret() {
        // The rogue server accepts any proof but cannot compute a valid one itself.
        let a = test_node_identity("eu", 7, 1);
        let b = test_node_identity("eu", 7, 2);
        let (mut client_stream, mut server_stream) = tokio::io::duplex(4096);
        let rogue = async {
            receive_handshake_message(&mut server_stream).await.unwrap();
            let mut message = vec![STATUS_OK];
            message.extend_from_slice(&build_handshake_challenge(&b).unwrap());
            send_handshake_message(&mut server_stream, &message)
                .await
                .unwrap();
            let mut echoed = vec![STATUS_OK];
            echoed.extend_from_slice(&receive_handshake_message(&mut server_stream).await.unwrap());
            send_handshake_message(&mut server_stream, &echoed)
                .await
                .unwrap();
        };

        let secret = test_cluster_secret("a secret of 16+ bytes");
        let client_result = client_handshake(
            &mut client_stream,
            &a,
            &secret,
            Lane::Control,
            WIRE_VERSION,
            TIMEOUT,
            other_user,
        );
        let (client_result, ()) = tokio::join!(client_result, rogue);
        assert!(
            matches!(client_result, Err(HandshakeError::Rejected(reason)) if reason.contains("does not know"))
        );
    }

    #[tokio::test]
    async fn peer_handshake_fails_on_garbage_input_without_panicking() {
        let eu = test_node_identity("eu", 7, 1);
        let s = test_cluster_secret("a secret of 16+ bytes");
        let mut valid_hello = Vec::new();
        let hello = build_handshake_hello(&eu, Lane::Data, 1).unwrap();
        valid_hello.extend_from_slice(&(hello.len() as u16).to_be_bytes());
        valid_hello.extend_from_slice(&hello);

        let mut inputs: Vec<Vec<u8>> = (0..valid_hello.len())
            .map(|cut| valid_hello[..cut].to_vec())
            .collect();
        inputs.push(b"GET / HTTP/1.1\r\n\r\n".to_vec());
        inputs.push(vec![0xff; 4096]);
        inputs.push(vec![0; 4096]);

        for input in inputs {
            let (mut a, mut b) = tokio::io::duplex(8192);
            a.write_all(&input).await.unwrap();
            drop(a);
            assert!(server_handshake(&mut b, &eu, &s, other_user).await.is_err());
        }
    }
}
